//! The clocks of the production backends.

use std::sync::LazyLock;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

/// The origin of monotonic time for all cores.
static STARTED: LazyLock<Instant> = LazyLock::new(Instant::now);

/// The first half of the kernel's random boot id.
static BOOT_ID: LazyLock<Option<u64>> = LazyLock::new(|| {
    let text = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
    u64::from_str_radix(text.replace('-', "").get(..16)?, 16).ok()
});

/// A clock that nobody can set, and that all processes of a machine share until it reboots.
#[derive(Debug, Clone, Copy)]
pub struct Uptime {
    pub boot_id: u64,
    pub ns: u64,
}

pub(crate) fn uptime() -> Option<Uptime> {
    // SAFETY: `timespec` consists of integers, and the call only writes to it.
    let (status, time) = unsafe {
        let mut time: libc::timespec = std::mem::zeroed();
        (libc::clock_gettime(libc::CLOCK_BOOTTIME, &raw mut time), time)
    };
    let elapsed = Duration::new(time.tv_sec as u64, time.tv_nsec as u32);
    BOOT_ID.filter(|_| status == 0).map(|boot_id| Uptime { boot_id, ns: elapsed.as_nanos() as u64 })
}

pub(crate) fn wall_ns() -> i64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_nanos() as i64)
}

pub(crate) fn monotonic_ns() -> u64 {
    STARTED.elapsed().as_nanos() as u64
}
