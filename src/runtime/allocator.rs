//! Configures how long the allocator retains freed memory.
//!
//! Every snapshot frees the memory of a write cache, and the next writes allocate as much again. By default,
//! mimalloc returns memory to the kernel once it has been free for a few seconds, which is often just before
//! it is needed again. Releasing a page and faulting it back in costs more than filling it.
//!
//! Freed memory is not always reused, because mimalloc keeps size classes apart. So while the cores work, a
//! thread watches the resident heap, and returns all freed memory whenever that exceeds the budget. This
//! needs transparent huge pages to be off ([`crate::host::detect`]), or the kernel would fill the gaps again.
//!
//! mimalloc has no timer, and notices that the delay has passed only within a later call. An idle server
//! makes no such call, so the thread also returns all freed memory once per delay.

use std::ffi::c_long;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, Thread};
use std::time::{Duration, Instant};

use libmimalloc_sys as mi;

use crate::heartbeat::FAST_INTERVAL;
use crate::{ErrorContext, PlainError};

/// Freed memory, such as that of a burst or a large query, is returned to the kernel within this time.
const RETENTION: Duration = Duration::from_secs(300);
/// A shorter `MIMALLOC_PURGE_DELAY` would keep the thread of an idle server busy.
const PURGE_INTERVAL_MIN: Duration = Duration::from_secs(1);

/// The options of mimalloc whose defaults do not suit the server.
const OPTIONS: [(mi::mi_option_t, c_long); 4] = [
    (mi::mi_option_purge_delay, RETENTION.as_millis() as c_long),
    // By default, the actual delay is four times as long.
    (mi::mi_option_arena_purge_mult, 1),
    // By default, blocks of 32 MiB or more are returned without a delay.
    (mi::mi_option_arena_purge_immediate_size, c_long::MAX),
    // By default, only whole huge pages are returned if the host has them, even if this process does not.
    (mi::mi_option_allow_thp, 1),
];

/// About the rate at which the kernel gives new pages to one thread.
const GROWTH_BYTES_PER_MS: u64 = 2 << 20;
/// In this time, a core grows by less than a quarter of its smallest budget.
const CHECK_INTERVAL_MIN_MS: u64 = 5;
/// How long the checks continue after [`expect_growth`], which a working core calls on every heartbeat.
const WATCH_TIME: Duration = FAST_INTERVAL.saturating_mul(2);

static PURGER: OnceLock<Thread> = OnceLock::new();
static IS_EXHAUSTED: AtomicBool = AtomicBool::new(false);

/// Returns whether the resident heap has grown by more than 1.5 times the budget, which is 3/4 of the host's
/// memory by default. That takes several kinds of overload at once, or memory that no pool counts.
#[inline]
pub fn is_exhausted() -> bool {
    IS_EXHAUSTED.load(Ordering::Relaxed)
}

/// Makes the allocator retain freed memory for [`RETENTION`]. The `MIMALLOC_PURGE_DELAY` environment variable
/// takes precedence.
pub fn retain_freed_memory() {
    for (option, value) in OPTIONS {
        // SAFETY: mimalloc accepts any option and value.
        unsafe { mi::mi_option_set_default(option, value) }
    }
}

/// Starts the thread that returns freed memory after the delay, and while the resident heap exceeds
/// `budget_bytes`.
pub fn limit_retention(budget_bytes: u64, cores: usize) -> Result<(), PlainError> {
    let statm = File::open("/proc/self/statm").ok();
    // Without `/proc`, nothing shows that there is room to retain memory.
    let resident_bytes = move || statm.as_ref().and_then(anonymous_bytes).unwrap_or(budget_bytes);
    let bytes_max = resident_bytes().saturating_add(budget_bytes).saturating_add(budget_bytes / 2);
    let check = move || {
        let room_bytes = budget_bytes.saturating_sub(resident_bytes());
        if room_bytes == 0 {
            purge();
        }
        IS_EXHAUSTED.store(room_bytes == 0 && resident_bytes() > bytes_max, Ordering::Relaxed);
        Duration::from_millis((room_bytes / GROWTH_BYTES_PER_MS / cores as u64).max(CHECK_INTERVAL_MIN_MS))
    };
    let interval = purge_interval();
    let watch = move || run_purger(check, interval, purge);
    let purger = thread::Builder::new().name("purger".to_owned()).spawn(watch);
    let purger = purger.context("failed to start the purger thread")?;
    PURGER.get_or_init(|| purger.thread().clone());
    Ok(())
}

/// Calls `purge` once per `interval`. While the cores work, also calls `check`, which returns the time until
/// its next call. Never returns.
fn run_purger(check: impl Fn() -> Duration, interval: Duration, purge: impl Fn()) {
    let mut purged = Instant::now();
    loop {
        let until = Instant::now() + WATCH_TIME;
        while Instant::now() < until {
            thread::sleep(check());
        }
        thread::park_timeout(interval.saturating_sub(purged.elapsed()));
        if purged.elapsed() >= interval {
            purge();
            purged = Instant::now();
        }
    }
}

fn purge_interval() -> Duration {
    // SAFETY: mimalloc accepts any option number.
    match unsafe { mi::mi_option_get(mi::mi_option_purge_delay) } {
        // mimalloc returns memory at once if the delay is 0, and never if it is negative.
        ..=0 => Duration::MAX,
        delay_ms => Duration::from_millis(delay_ms as u64).max(PURGE_INTERVAL_MIN),
    }
}

/// Returns all freed memory to the kernel.
fn purge() {
    // SAFETY: any thread may call these at any time. The second does nothing without the first.
    unsafe {
        mi::mi_thread_init();
        mi::mi_collect(true);
    }
}

/// Resumes the checks of [`limit_retention`], which pause while the server is idle.
pub(crate) fn expect_growth() {
    if let Some(purger) = PURGER.get() {
        purger.unpark();
    }
}

/// Returns the resident memory that no file backs.
fn anonymous_bytes(statm: &File) -> Option<u64> {
    let mut text = [0; 128];
    let length = statm.read_at(&mut text, 0).ok()?;
    let mut pages = str::from_utf8(&text[..length]).ok()?.split(' ').map(str::parse::<u64>);
    let (resident, shared) = (pages.nth(1)?.ok()?, pages.next()?.ok()?);
    // SAFETY: `sysconf` takes no pointers.
    let page_bytes = u64::try_from(unsafe { libc::sysconf(libc::_SC_PAGESIZE) }).ok()?;
    Some(resident.saturating_sub(shared) * page_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_is_exhausted_only_while_far_above_the_budget() {
        let wait_for = |expected: bool| {
            let started = Instant::now();
            while is_exhausted() != expected {
                assert!(started.elapsed() < Duration::from_secs(30), "never became {expected}");
                expect_growth();
                thread::sleep(Duration::from_millis(CHECK_INTERVAL_MIN_MS));
            }
        };
        limit_retention(64 << 20, 1).expect("failed to start");
        let ballast = std::hint::black_box(vec![1_u8; 160 << 20]);
        wait_for(true);
        drop(ballast);
        wait_for(false);
    }

    #[test]
    fn idle_server_purges_after_the_delay() {
        let (interval, started) = (2 * WATCH_TIME, Instant::now());
        let (sender, purges) = std::sync::mpsc::channel();
        thread::spawn(move || run_purger(|| WATCH_TIME, interval, || sender.send(()).unwrap_or_default()));
        purges.recv_timeout(Duration::from_secs(30)).expect("never purged");
        assert!(started.elapsed() >= interval);
    }

    /// Fails if a release of mimalloc changes a default that [`OPTIONS`] describes.
    #[test]
    fn options_replace_the_known_defaults() {
        // SAFETY: mimalloc accepts any option number.
        let values = || OPTIONS.map(|(option, _)| unsafe { mi::mi_option_get(option) });
        assert_eq!(values(), [1_000, 4, 32 << 10, 2]);
        retain_freed_memory();
        assert_eq!(values(), OPTIONS.map(|(_, value)| value));
        assert_eq!(purge_interval(), RETENTION);
    }
}
