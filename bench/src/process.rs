//! Reads the server's CPU time, memory and disk usage from /proc and the file system.

use std::path::Path;
use std::time::Duration;

/// The measured process.
pub struct Process {
    pub pid: u32,
}

/// Sets the nice value of the calling thread. Negative values require root.
pub fn set_thread_nice(nice: i32) -> std::io::Result<()> {
    // SAFETY: `setpriority` takes no pointers. An id of 0 means the calling thread.
    match unsafe { libc::setpriority(libc::PRIO_PROCESS, 0, nice) } {
        0 => Ok(()),
        _ => Err(std::io::Error::last_os_error()),
    }
}

impl Process {
    /// Finds the process that listens on `address` ("host:port"), if it is visible to the current user.
    pub fn listening_on(address: &str) -> Option<Self> {
        let port: u16 = address.rsplit(':').next()?.parse().ok()?;
        let port_suffix = format!(":{port:04X}");
        let inodes: Vec<String> = ["/proc/net/tcp", "/proc/net/tcp6"]
            .iter()
            .filter_map(|file| std::fs::read_to_string(file).ok())
            .flat_map(|text| {
                text.lines()
                    .skip(1)
                    .map(|line| line.split_whitespace().map(str::to_owned).collect::<Vec<_>>())
                    .filter(|fields| {
                        fields.len() > 9 && fields[1].ends_with(&port_suffix) && fields[3] == "0A"
                    })
                    .map(|fields| format!("socket:[{}]", fields[9]))
                    .collect::<Vec<_>>()
            })
            .collect();
        std::fs::read_dir("/proc").ok()?.flatten().find_map(|entry| {
            let pid: u32 = entry.file_name().to_str()?.parse().ok()?;
            let owns_socket = std::fs::read_dir(entry.path().join("fd")).ok()?.flatten().any(|fd| {
                std::fs::read_link(fd.path())
                    .is_ok_and(|link| inodes.iter().any(|inode| link.to_str() == Some(inode)))
            });
            owns_socket.then_some(Self { pid })
        })
    }

    /// Returns the total user and system CPU time, in seconds.
    pub fn cpu_seconds(&self) -> f64 {
        let text = std::fs::read_to_string(format!("/proc/{}/stat", self.pid)).unwrap_or_default();
        let after_name = text.rsplit(')').next().unwrap_or("");
        let fields: Vec<&str> = after_name.split_whitespace().collect();
        let ticks: f64 = [11, 12].iter().filter_map(|at| fields.get(*at)?.parse::<f64>().ok()).sum();
        // SAFETY: `sysconf` only reads a system constant.
        let per_second = unsafe { libc::sysconf(libc::_SC_CLK_TCK) } as f64;
        ticks / per_second
    }

    /// Returns the same time in nanoseconds instead of clock ticks. Fails if the process has ended.
    pub fn cpu_time(&self) -> Result<Duration, String> {
        let (mut clock, mut time) = (0, libc::timespec { tv_sec: 0, tv_nsec: 0 });
        // SAFETY: each call writes only to the variable that it is given.
        let is_read = unsafe {
            libc::clock_getcpuclockid(self.pid as libc::pid_t, &raw mut clock) == 0
                && libc::clock_gettime(clock, &raw mut time) == 0
        };
        let time = is_read.then(|| Duration::new(time.tv_sec as u64, time.tv_nsec as u32));
        time.ok_or_else(|| format!("failed to read the CPU time of process {}", self.pid))
    }

    /// Returns the name and CPU seconds of each thread.
    pub fn cpu_seconds_by_thread(&self) -> Vec<(String, f64)> {
        std::fs::read_dir(format!("/proc/{}/task", self.pid))
            .into_iter()
            .flatten()
            .flatten()
            .filter_map(|task| {
                let text = std::fs::read_to_string(task.path().join("schedstat")).ok()?;
                let nanoseconds: f64 = text.split_whitespace().next()?.parse().ok()?;
                let name = std::fs::read_to_string(task.path().join("comm")).ok()?;
                Some((name.trim().to_owned(), nanoseconds / 1e9))
            })
            .collect()
    }

    /// Returns the bytes that all threads have sent to the disk, or changed in the page cache.
    pub fn written_bytes(&self) -> u64 {
        let text = std::fs::read_to_string(format!("/proc/{}/io", self.pid)).unwrap_or_default();
        text.lines().find_map(|line| line.strip_prefix("write_bytes: ")?.parse().ok()).unwrap_or(0)
    }

    /// Returns the current and peak resident set size, in bytes.
    pub fn memory(&self) -> (u64, u64) {
        let text = std::fs::read_to_string(format!("/proc/{}/status", self.pid)).unwrap_or_default();
        let field = |name: &str| {
            text.lines()
                .find(|line| line.starts_with(name))
                .and_then(|line| line.split_whitespace().nth(1)?.parse::<u64>().ok())
                .unwrap_or(0)
                * 1024
        };
        (field("VmRSS:"), field("VmHWM:"))
    }
}

/// Returns the total steal time of all CPUs, in hundredths of a second.
pub fn stolen_ticks() -> u64 {
    let text = std::fs::read_to_string("/proc/stat").unwrap_or_default();
    let total_line = text.lines().next().unwrap_or("");
    total_line.split_whitespace().nth(8).and_then(|ticks| ticks.parse().ok()).unwrap_or(0)
}

/// Returns the total size of the files under `dir`. Each file counts as the smaller of its length and its
/// allocated size.
pub fn disk_bytes(dir: &Path) -> u64 {
    use std::os::unix::fs::MetadataExt;
    std::fs::read_dir(dir)
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| match entry.metadata() {
            Ok(meta) if meta.is_dir() => disk_bytes(&entry.path()),
            Ok(meta) => meta.len().min(meta.blocks() * 512),
            Err(_) => 0,
        })
        .sum()
}
