//! The lock that a file's writer holds.

use std::io;
use std::os::fd::RawFd;
use std::path::Path;
use std::time::{Duration, Instant};

use super::Operation;
use super::file_system::disk_error;
use crate::error::Result;

/// How long opening a file for writing waits for a previous writer's lock, and how often it retries.
const WRITE_LOCK_TIMEOUT: Duration = Duration::from_secs(30);
const WRITE_LOCK_RETRY_INTERVAL: Duration = Duration::from_millis(1);

/// Waits until no write through another descriptor can still reach this file.
///
/// A killed process's writes can complete after it exits. After a quick restart, they could overwrite newer
/// data. An exclusive `flock` prevents this because the lock belongs to the open file description, which an
/// in-flight write keeps alive.
///
/// `attempt` must call [`try_lock`], and `sleep` must wait without blocking the core.
pub(super) async fn acquire_write_lock(
    path: &Path,
    attempt: impl AsyncFn() -> io::Result<()>,
    sleep: impl AsyncFn(Duration),
) -> Result<()> {
    let started = Instant::now();
    while let Err(error) = attempt().await {
        if error.kind() != io::ErrorKind::WouldBlock || started.elapsed() > WRITE_LOCK_TIMEOUT {
            return Err(disk_error(Operation::Lock, path, error.raw_os_error().unwrap_or(libc::EIO)));
        }
        sleep(WRITE_LOCK_RETRY_INTERVAL).await;
    }
    Ok(())
}

pub(super) fn try_lock(descriptor: RawFd) -> io::Result<()> {
    // SAFETY: `flock` takes no pointers.
    match unsafe { libc::flock(descriptor, libc::LOCK_EX | libc::LOCK_NB) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}
