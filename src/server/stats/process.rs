//! Reads the process's resource use from `/proc`. A value that cannot be read is zero.

/// Returns a value of `sysconf`, or `None` if the system does not define it.
fn system_constant(name: libc::c_int) -> Option<u64> {
    // SAFETY: `sysconf` takes no pointers, and returns -1 for an unknown name.
    u64::try_from(unsafe { libc::sysconf(name) }).ok().filter(|value| *value > 0)
}

pub(super) fn resident_bytes() -> u64 {
    let text = std::fs::read_to_string("/proc/self/statm").unwrap_or_default();
    let pages = text.split_whitespace().nth(1).and_then(|pages| pages.parse::<u64>().ok());
    pages.unwrap_or_default() * system_constant(libc::_SC_PAGESIZE).unwrap_or_default()
}

/// Counts open file descriptors. Since Linux 6.2 the directory's size is the count; older kernels require
/// listing it.
pub(super) fn open_files() -> u64 {
    const FD_DIR: &str = "/proc/self/fd";
    match std::fs::metadata(FD_DIR).map_or(0, |metadata| metadata.len()) {
        0 => std::fs::read_dir(FD_DIR).map_or(0, Iterator::count) as u64,
        count => count,
    }
}

/// Returns the user and system CPU time in nanoseconds.
pub(super) fn cpu_ns() -> u64 {
    let text = std::fs::read_to_string("/proc/self/stat").unwrap_or_default();
    // Skip the process name, which may contain spaces and parentheses.
    let rest = text.rsplit(')').next().unwrap_or_default();
    let ticks: u64 =
        rest.split_whitespace().skip(11).take(2).filter_map(|ticks| ticks.parse::<u64>().ok()).sum();
    system_constant(libc::_SC_CLK_TCK).map_or(0, |per_second| ticks * (1_000_000_000 / per_second))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn open_files_are_counted() {
        let held: Vec<_> =
            (0..100).map(|_| std::fs::File::open("/dev/null").expect("/dev/null should open")).collect();
        // Concurrent tests also have files open.
        assert!((100..10_000).contains(&open_files()), "{} for {}", open_files(), held.len());
    }

    #[test]
    fn resident_memory_is_a_whole_number_of_pages() {
        let page_bytes = system_constant(libc::_SC_PAGESIZE).expect("Linux has a page size");
        let bytes = resident_bytes();
        assert!(bytes > 1 << 20 && bytes.is_multiple_of(page_bytes), "{bytes}");
    }
}
