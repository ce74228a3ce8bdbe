//! Detects the resources available to the process at startup: CPUs, memory, resource limits and io_uring.

use std::fs;
use std::os::fd::{FromRawFd, OwnedFd};
use std::path::PathBuf;

use tidemark_ring::Unavailable;

use crate::{PlainError, locked_memory};

/// The resources available to the process.
#[derive(Debug, Clone)]
pub struct Host {
    /// CPUs the process may run on.
    pub cpus: Vec<usize>,
    /// The CPU quota in whole CPUs, rounded up.
    pub cpu_quota: usize,
    /// The machine's memory or the cgroup's memory limit, whichever is smaller.
    pub memory_bytes: u64,
    /// The locked memory limit.
    pub memlock_bytes: u64,
    /// The locked memory that a core needs on io_uring, which depends on the page size.
    pub memlock_bytes_per_core: u64,
    /// The open file limit.
    pub open_files_max: u64,
}

/// Raises the soft resource limits, disables transparent huge pages, and returns the available resources.
pub fn detect() -> Host {
    disable_huge_pages();
    let cpus = allowed_cpus();
    let groups = ControlGroups::for_process();
    let cpu_quota = groups.cpus().unwrap_or(cpus.len()).clamp(1, cpus.len().max(1));
    Host {
        cpu_quota,
        memory_bytes: machine_memory().min(groups.memory().unwrap_or(u64::MAX)),
        memlock_bytes: raise_limit(libc::RLIMIT_MEMLOCK),
        memlock_bytes_per_core: locked_memory::share_bytes_min(locked_memory::page_bytes()) as u64,
        open_files_max: raise_limit(libc::RLIMIT_NOFILE),
        cpus,
    }
}

/// Minimum number of free file descriptors. Each connection needs one, and each query needs several.
pub(crate) const FILES_FREE_MIN: usize = 8;

/// Returns an error message if the process has almost run out of file descriptors.
pub fn descriptor_shortage() -> Option<String> {
    let is_exhausted = probe_descriptors(FILES_FREE_MIN).is_err();
    is_exhausted.then(|| "too many open files and connections: raise the limit with ulimit -n".to_owned())
}

/// Briefly opens `count` file descriptors. The error includes how many could be opened.
pub(crate) fn probe_descriptors(count: usize) -> Result<(), (usize, std::io::Error)> {
    let mut opened = Vec::with_capacity(count);
    while opened.len() < count {
        // SAFETY: `eventfd` takes no pointers.
        let descriptor = unsafe { libc::eventfd(0, libc::EFD_CLOEXEC) };
        if descriptor < 0 {
            return Err((opened.len(), std::io::Error::last_os_error()));
        }
        // SAFETY: the descriptor is new and has no other owner.
        opened.push(unsafe { OwnedFd::from_raw_fd(descriptor) });
    }
    Ok(())
}

/// Disables transparent huge pages. Request bodies and batches are short-lived, and zeroing 2 MB for each
/// costs more CPU time and memory than the larger pages save.
fn disable_huge_pages() {
    // SAFETY: this `prctl` call only sets a process flag and accesses no memory. A failure changes nothing.
    unsafe { libc::prctl(libc::PR_SET_THP_DISABLE, 1, 0, 0, 0) };
}

/// Nice value for auxiliary threads, which gives them about a tenth of a busy CPU.
const AUXILIARY_NICE: libc::c_int = 10;

/// Lowers the calling thread's priority below that of the cores, and lets it run on all CPUs of the main
/// thread. A thread spawned by a core would otherwise inherit that core's single CPU.
pub(crate) fn deprioritize_thread() {
    // SAFETY: the calls take integers or a CPU set on the stack with its correct size. A failure changes
    // nothing.
    unsafe {
        let mut cpus: libc::cpu_set_t = std::mem::zeroed();
        let bytes = size_of_val(&cpus);
        if libc::sched_getaffinity(libc::getpid(), bytes, &mut cpus) == 0 {
            libc::sched_setaffinity(0, bytes, &cpus);
        }
        // The process may have been started with an even higher nice value. On Linux, 0 is this thread.
        let nice = libc::getpriority(libc::PRIO_PROCESS, 0).max(AUXILIARY_NICE);
        libc::setpriority(libc::PRIO_PROCESS, 0, nice);
    }
}

/// Restricts the calling thread to one of [`Host::cpus`]. If that is not permitted, it stays unpinned.
pub(crate) fn pin_thread(cpu: usize) {
    // SAFETY: an all-zero `cpu_set_t` is valid, and the call receives its correct size.
    unsafe {
        let mut cpus: libc::cpu_set_t = std::mem::zeroed();
        libc::CPU_SET(cpu, &mut cpus);
        libc::sched_setaffinity(0, size_of_val(&cpus), &cpus);
    }
}

/// Minimum locked memory that glommio requires, regardless of the number of cores.
pub(crate) const MEMLOCK_BYTES_MIN: u64 = 512 << 10;

/// Checks that the host can run `cores` cores on io_uring. The error says what is missing and how to fix it.
pub fn check_io_uring(host: &Host, cores: usize) -> Result<(), PlainError> {
    const MINIMUM: &str = "Linux 5.11 or newer is required";
    // glommio panics if it cannot create the small ring with which it probes the kernel.
    let locked_bytes = locked_memory::small_ring_bytes(locked_memory::page_bytes());
    tidemark_ring::probe(locked_bytes).map_err(|reason| match reason {
        Unavailable::Setup(error) => match error.raw_os_error() {
            Some(libc::EPERM | libc::EACCES) => "io_uring is not permitted for this process: set the \
                 sysctl kernel.io_uring_disabled to 0, or allow the io_uring system calls in the container's \
                 seccomp profile"
                .to_owned(),
            Some(libc::ENOSYS) => {
                format!("io_uring is not available: {MINIMUM}, and the seccomp profile must allow io_uring")
            }
            Some(libc::ENOMEM) => format!(
                "the locked memory limit of {} bytes is too low for io_uring: raise it with ulimit -l \
                 or LimitMEMLOCK=infinity",
                host.memlock_bytes
            ),
            _ => format!("failed to set up io_uring: {error}"),
        },
        Unavailable::Probe(error) => format!("failed to probe io_uring operations: {error}; {MINIMUM}"),
        Unavailable::Submit(error) => format!("failed to submit to io_uring: {error}"),
        Unavailable::Operation(name) => format!("io_uring does not support {name:?}: {MINIMUM}"),
        Unavailable::TooOld => format!("this kernel's io_uring is too old: {MINIMUM}"),
    })?;
    let needed = (host.memlock_bytes_per_core * cores as u64).max(MEMLOCK_BYTES_MIN);
    if host.memlock_bytes < needed {
        return Err(format!(
            "the locked memory limit is {} bytes, but {cores} cores need {needed}: raise it with \
             ulimit -l {} or LimitMEMLOCK=infinity, or reduce [engine] cores",
            host.memlock_bytes,
            needed / 1024
        )
        .into());
    }
    Ok(())
}

/// Formats the error for a core that failed to start on io_uring. The locked memory limit applies per user,
/// so other processes can exhaust it.
pub fn core_start_error(host: &Host, core: usize, error: &std::io::Error) -> String {
    format!(
        "failed to start core {core}: {error}; if this user's processes have exhausted the locked \
         memory limit ({} bytes), raise it with ulimit -l or LimitMEMLOCK=infinity, or reduce \
         [engine] cores",
        host.memlock_bytes
    )
}

/// Raises a soft limit to the hard limit and returns the resulting limit.
fn raise_limit(resource: libc::__rlimit_resource_t) -> u64 {
    let mut limit = libc::rlimit { rlim_cur: 0, rlim_max: 0 };
    // SAFETY: both calls receive a pointer to a valid local `rlimit`.
    unsafe {
        if libc::getrlimit(resource, &mut limit) != 0 {
            return 0;
        }
        let raised = libc::rlimit { rlim_cur: limit.rlim_max, rlim_max: limit.rlim_max };
        if libc::setrlimit(resource, &raised) == 0 { raised.rlim_cur } else { limit.rlim_cur }
    }
}

fn allowed_cpus() -> Vec<usize> {
    // SAFETY: an all-zero `cpu_set_t` is valid, and the call receives its correct size.
    let set = unsafe {
        let mut set: libc::cpu_set_t = std::mem::zeroed();
        if libc::sched_getaffinity(0, size_of::<libc::cpu_set_t>(), &mut set) != 0 {
            return vec![0];
        }
        set
    };
    // SAFETY: the index is below `CPU_SETSIZE`.
    (0..libc::CPU_SETSIZE as usize).filter(|&cpu| unsafe { libc::CPU_ISSET(cpu, &set) }).collect()
}

fn machine_memory() -> u64 {
    let text = fs::read_to_string("/proc/meminfo").unwrap_or_default();
    let kib = text
        .lines()
        .find_map(|line| line.strip_prefix("MemTotal:")?.split_whitespace().next()?.parse::<u64>().ok());
    kib.map_or(1 << 30, |kib| kib * 1024)
}

/// Reads the process's cgroup limits. cgroup v1 has one hierarchy per controller, and v2 has a single
/// hierarchy.
struct ControlGroups {
    /// The contents of `/proc/self/cgroup`, with one `id:controllers:path` line per hierarchy. The controller
    /// list is empty for v2.
    membership: String,
    /// The directory that contains all hierarchies, normally `/sys/fs/cgroup`.
    root: PathBuf,
}

impl ControlGroups {
    fn for_process() -> Self {
        let membership = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
        Self { membership, root: PathBuf::from("/sys/fs/cgroup") }
    }

    /// Returns the directories of the process's cgroup and its ancestors, outermost first. In a container the
    /// path may refer to the host's hierarchy, in which case only the root directory exists.
    fn dirs(&self, controller: &str) -> Vec<PathBuf> {
        let mut dirs = Vec::new();
        for line in self.membership.lines() {
            let mut parts = line.splitn(3, ':').skip(1);
            let (Some(controllers), Some(path)) = (parts.next(), parts.next()) else { continue };
            if !controllers.split(',').any(|name| name == controller) {
                continue;
            }
            // A hierarchy is named after all of its controllers, and usually has a symlink for each one.
            let roots = [self.root.join(controllers), self.root.join(controller)];
            let Some(root) = roots.into_iter().find(|root| root.is_dir()) else { continue };
            dirs.push(root.clone());
            let mut dir = root;
            for part in path.split('/').filter(|part| !part.is_empty()) {
                dir.push(part);
                dirs.push(dir.clone());
            }
        }
        dirs
    }

    /// Returns the lowest memory limit of these cgroups. Above `memory.high`, the kernel stalls the process.
    fn memory(&self) -> Option<u64> {
        let number = |file: PathBuf| fs::read_to_string(file).ok()?.trim().parse().ok();
        let v2 = self.dirs("").into_iter().flat_map(|dir| [dir.join("memory.max"), dir.join("memory.high")]);
        let v1 = self.dirs("memory").into_iter().map(|dir| dir.join("memory.limit_in_bytes"));
        v2.chain(v1).filter_map(number).min()
    }

    /// Returns the lowest CPU quota of these cgroups, in whole CPUs, rounded up.
    fn cpus(&self) -> Option<usize> {
        let text = |file: PathBuf| fs::read_to_string(file).ok();
        let v2 = self.dirs("").into_iter().filter_map(|dir| {
            let text = text(dir.join("cpu.max"))?;
            text.trim().split_once(' ').map(|(quota, period)| (quota.to_owned(), period.to_owned()))
        });
        let v1 = self.dirs("cpu").into_iter().filter_map(|dir| {
            Some((text(dir.join("cpu.cfs_quota_us"))?, text(dir.join("cpu.cfs_period_us"))?))
        });
        // An unlimited quota is "max" in v2 and -1 in v1. Neither parses as `u64`.
        let quotas = v2.chain(v1).filter_map(|(quota, period)| {
            let (quota, period): (u64, u64) = (quota.trim().parse().ok()?, period.trim().parse().ok()?);
            Some(quota.div_ceil(period.max(1)) as usize)
        });
        quotas.min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn this_machine_has_a_cpu_and_memory() {
        let host = detect();
        assert!(!host.cpus.is_empty() && host.cpu_quota >= 1);
        assert!(host.memory_bytes > 1 << 20);
        assert!(host.open_files_max > 0);
    }

    #[test]
    fn cgroup_v1_and_v2_limits_are_detected() {
        let check = |membership: &str, files: &[(&str, &str)], expected: (Option<usize>, Option<u64>)| {
            let root = tempfile::tempdir().unwrap();
            for (file, text) in files {
                let file = root.path().join(file);
                fs::create_dir_all(file.parent().unwrap()).unwrap();
                fs::write(file, text).unwrap();
            }
            let groups = ControlGroups { membership: membership.to_owned(), root: root.path().to_owned() };
            assert_eq!((groups.cpus(), groups.memory()), expected, "{membership}");
        };
        let v2 =
            [("cpu.max", "max 100000\n"), ("a/cpu.max", "150000 100000\n"), ("a/b/memory.max", "1000\n")];
        check("0::/a/b\n", &v2, (Some(2), Some(1000)));
        check("0::/a\n", &[("a/memory.max", "1000\n"), ("a/memory.high", "800\n")], (None, Some(800)));
        let v1 = [
            ("cpu,cpuacct/cpu.cfs_quota_us", "-1\n"),
            ("cpu,cpuacct/cpu.cfs_period_us", "100000\n"),
            ("cpu,cpuacct/docker/x/cpu.cfs_quota_us", "200000\n"),
            ("cpu,cpuacct/docker/x/cpu.cfs_period_us", "100000\n"),
            ("memory/memory.limit_in_bytes", "9223372036854771712\n"),
            ("memory/docker/x/memory.limit_in_bytes", "2000\n"),
        ];
        let membership = "5:memory:/docker/x\n4:cpu,cpuacct:/docker/x\n1:name=systemd:/docker/x\n0::/\n";
        check(membership, &v1, (Some(2), Some(2000)));
        // In a container, the process's cgroup is the visible root, and the hierarchy may be named after one
        // controller.
        let container = [("cpu/cpu.cfs_quota_us", "50000\n"), ("cpu/cpu.cfs_period_us", "100000\n")];
        check("4:cpu,cpuacct:/docker/x\n", &container, (Some(1), None));
        check("", &[], (None, None));
    }

    #[test]
    fn deprioritized_thread_may_use_all_cpus() {
        let all_cpus = allowed_cpus();
        let first = all_cpus[0];
        let thread = std::thread::spawn(move || {
            // SAFETY: `getpriority` takes no pointers. ID 0 refers to the calling thread.
            let nice = || unsafe { libc::getpriority(libc::PRIO_PROCESS, 0) };
            pin_thread(first);
            let before = (allowed_cpus(), nice());
            deprioritize_thread();
            (before, (allowed_cpus(), nice()))
        });
        let ((cpus, nice), after) = thread.join().expect("the test thread panicked");
        assert_eq!(cpus, [first]);
        assert_eq!(after, (all_cpus, nice.max(AUXILIARY_NICE)));
    }

    #[test]
    fn low_memlock_limit_error_suggests_a_fix() {
        let host = Host { memlock_bytes: 64 << 10, ..detect() };
        let message = check_io_uring(&host, 4).unwrap_err().to_string();
        assert!(message.contains("ulimit -l") || message.contains("io_uring"), "{message}");
    }
}
