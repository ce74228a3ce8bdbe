//! Checks at startup that the process can have enough threads and file descriptors. glommio panics if it
//! cannot, and io_uring reports a missing worker thread as an I/O error.
//!
//! The checks briefly acquire the resources, because several limits apply and other processes share them.

use std::path::Path;
use std::sync::RwLock;
use std::thread;
use std::time::{Duration, Instant};

use crate::core_thread::{Features, Io};
use crate::host::{FILES_FREE_MIN, Host, probe_descriptors};
use crate::{PlainError, helper, locked_memory};

/// The core and four I/O threads on epoll. On io_uring, two I/O threads, an idle thread of glommio and at
/// least one of the kernel's workers.
const THREADS_PER_CORE: usize = 5;
/// The clock, access log, helper and purger, and the progress reporter or the shutdown timer.
const SHARED_THREADS: usize = 5;

const PROBE_STACK_BYTES: usize = 128 << 10;
/// Bounds the wait for the kernel to release the probe's threads, which normally takes microseconds.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(1);

/// Checks that the threads for `cores` cores can start on either backend. Also starts the helper thread,
/// because I/O threads may later use up the limit.
pub fn prepare_threads(cores: usize) -> Result<(), PlainError> {
    let needed = cores * THREADS_PER_CORE + SHARED_THREADS;
    let available = available_threads(needed);
    if available < needed {
        return Err(format!(
            "the server needs {needed} more threads, but can start only {available}: raise the limit with \
             ulimit -u, TasksMax or the container's PID limit, or reduce [engine] cores from {cores}"
        )
        .into());
    }
    helper::offload(Box::new(|| ()));
    Ok(())
}

/// Returns how many more threads can run at once, up to `wanted`.
fn available_threads(wanted: usize) -> usize {
    let gate = RwLock::new(());
    let wait = || {
        drop(gate.read());
        // SAFETY: the call takes no arguments. glibc has a wrapper for it only since 2.30.
        unsafe { libc::syscall(libc::SYS_gettid) }
    };
    let ids: Vec<_> = thread::scope(|scope| {
        let closed = gate.write();
        let spawn = |_| thread::Builder::new().stack_size(PROBE_STACK_BYTES).spawn_scoped(scope, wait).ok();
        let threads: Vec<_> = (0..wanted).map_while(spawn).collect();
        drop(closed);
        threads.into_iter().filter_map(|thread| thread.join().ok()).collect()
    });
    // A joined thread counts toward the limits until the kernel has released it.
    let deadline = Instant::now() + RELEASE_TIMEOUT;
    for id in &ids {
        while Path::new(&format!("/proc/self/task/{id}")).exists() && Instant::now() < deadline {
            thread::yield_now();
        }
    }
    ids.len()
}

/// Returns how `cores` cores run on io_uring: with glommio, unless its rings would exceed a limit. Call it
/// after the listeners are bound.
pub fn ring_io(host: &Host, cores: usize) -> Io {
    let features = Features::Deferred;
    let locked_bytes = cores * locked_memory::bytes_with_glommio(locked_memory::page_bytes());
    if locked_bytes as u64 <= host.memlock_bytes && check_descriptors(Io::Ring(features), cores).is_ok() {
        Io::Ring(features)
    } else {
        Io::RingWithoutGlommio(features)
    }
}

/// Checks that `cores` cores can open their descriptors. Call it after the listeners are bound.
pub fn check_descriptors(io: Io, cores: usize) -> Result<(), PlainError> {
    let reactor_descriptors = match io {
        // A ring and an eventfd, and glommio's three rings and eventfd.
        Io::Ring(_) => 6,
        Io::RingWithoutGlommio(_) => 2,
        Io::Epoll => 3,
    };
    // Each core also needs a WAL segment and a data file.
    let needed = cores * (reactor_descriptors + 2) + FILES_FREE_MIN;
    probe_descriptors(needed).map_err(|(available, error)| {
        format!(
            "the server needs {needed} more file descriptors, but can open only {available}: {error}; \
             raise the limit with ulimit -n or LimitNOFILE, or reduce [engine] cores from {cores}"
        )
        .into()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn glommio_is_used_only_if_its_rings_fit_in_locked_memory() {
        let needed = 2 * locked_memory::bytes_with_glommio(locked_memory::page_bytes()) as u64;
        let choose = |memlock_bytes| ring_io(&Host { memlock_bytes, ..crate::host::detect() }, 2);
        assert_eq!(choose(needed), Io::Ring(Features::Deferred));
        assert_eq!(choose(needed - 1), Io::RingWithoutGlommio(Features::Deferred));
    }
}
