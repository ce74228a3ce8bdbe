//! Waits for an address that the previous process of this node may still hold.

use std::io::ErrorKind;
use std::time::{Duration, Instant};

/// How long startup waits for an address that is in use, and how often it retries.
pub(crate) const BIND_TIMEOUT: Duration = Duration::from_secs(3);
const BIND_RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// Retries `check` for up to `wait_max` while the address is in use. The kernel releases a killed process's
/// io_uring instances and their sockets shortly after it exits, so an immediate restart has to wait.
pub(crate) fn wait_until_free<A: Copy, T>(
    check: impl Fn(A) -> std::io::Result<T>,
    address: A,
    wait_max: Duration,
) -> std::io::Result<T> {
    let deadline = Instant::now() + wait_max;
    loop {
        match check(address) {
            Err(error) if error.kind() == ErrorKind::AddrInUse && Instant::now() < deadline => {
                std::thread::sleep(BIND_RETRY_INTERVAL);
            }
            result => return result,
        }
    }
}
