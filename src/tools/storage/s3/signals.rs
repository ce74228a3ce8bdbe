//! Releases this process's locks on SIGTERM, SIGINT and SIGHUP, and then lets the signal end the process.
//!
//! No write may follow the release. New writes are blocked for good, and running ones are awaited. If the
//! server may still be executing a write, the locks are left to expire.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock, Mutex, OnceLock, RwLock};
use std::time::{Duration, Instant};
use std::{io, mem, ptr, thread};

use libc::{SIGHUP, SIGINT, SIGTERM, c_int};
use signal_hook::iterator::Signals;
use ureq::http::Method;

use super::client::{Client, Request};
use super::config::locked;
use super::error::{S3Error, S3Result};

/// How long the server may take to execute a request.
pub(super) const REQUEST_TIME_MAX: Duration = Duration::from_secs(300);

/// Less than the 30 s that Kubernetes waits before SIGKILL.
const RELEASE_TIME_MAX: Duration = Duration::from_secs(20);

/// Every write holds it shared. A signal takes it exclusively, and never gives it back.
static WRITES: RwLock<()> = RwLock::new(());
/// Set by the handler itself. Back-to-back writes could otherwise keep `WRITES` from the signal's thread.
static IS_SIGNALED: LazyLock<Arc<AtomicBool>> = LazyLock::new(Arc::default);
static LAST_UNANSWERED_WRITE: Mutex<Option<Instant>> = Mutex::new(None);

/// The keys of the locks that this process may have written.
pub(super) static LOCKS: Mutex<Vec<(Arc<Client>, String)>> = Mutex::new(Vec::new());

/// Runs one attempt of a request that changes the bucket. After a signal, it never returns.
pub(super) fn guard_write<T>(write: impl FnOnce() -> S3Result<T>) -> S3Result<T> {
    while IS_SIGNALED.load(Ordering::SeqCst) {
        thread::park();
    }
    let _running = WRITES.read();
    write().inspect_err(|error| {
        // Bad Gateway and Gateway Timeout.
        if matches!(error, S3Error::Connection(_) | S3Error::Response { status: 502 | 504, .. }) {
            *locked(&LAST_UNANSWERED_WRITE) = Some(Instant::now());
        }
    })
}

/// Installs the handlers on the first call. An ignored signal, such as SIGHUP under `nohup`, stays ignored.
pub(super) fn install() -> S3Result<()> {
    static INSTALLED: OnceLock<io::Result<()>> = OnceLock::new();
    let installed = INSTALLED.get_or_init(|| {
        let handled: Vec<_> = [SIGTERM, SIGINT, SIGHUP].into_iter().filter(|it| !is_ignored(*it)).collect();
        let mut signals = Signals::new(&handled)?;
        thread::Builder::new().spawn(move || signals.forever().next().map(release_and_exit))?;
        handled.iter().try_for_each(|it| signal_hook::flag::register(*it, IS_SIGNALED.clone()).map(drop))
    });
    installed.as_ref().copied().map_err(|error| format!("failed to handle signals: {error}").into())
}

fn is_ignored(signal: c_int) -> bool {
    // SAFETY: all zeros are a valid `sigaction`, and without a new action the call only fills it in.
    unsafe {
        let mut action: libc::sigaction = mem::zeroed();
        libc::sigaction(signal, ptr::null(), &mut action) == 0 && action.sa_sigaction == libc::SIG_IGN
    }
}

fn release_and_exit(signal: c_int) -> ! {
    let _ = thread::Builder::new().spawn(move || {
        thread::sleep(RELEASE_TIME_MAX);
        exit(signal)
    });
    let _blocked = WRITES.write();
    if locked(&LAST_UNANSWERED_WRITE).is_none_or(|time| time.elapsed() > REQUEST_TIME_MAX) {
        for (client, key) in locked(&LOCKS).iter() {
            let _ = client.retry(u32::MAX, || client.send_once(&Request::object(Method::DELETE, key)));
        }
    }
    exit(signal)
}

fn exit(signal: c_int) -> ! {
    // SAFETY: these calls take no pointers.
    unsafe {
        libc::signal(signal, libc::SIG_DFL);
        libc::raise(signal);
        // The first process of a container is immune to the default action.
        libc::_exit(128 + signal)
    }
}
