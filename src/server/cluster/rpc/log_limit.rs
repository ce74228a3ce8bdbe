//! Limits each distinct log message to once a minute across all cores.

use tidemark_runtime::SharedAtomics;
use xxhash_rust::xxh3::xxh3_64;

const INTERVAL_MS: u64 = 60_000;

/// Reasons are hashed into a fixed number of slots, so a peer that provokes many different errors cannot
/// exhaust memory or flood the log. Reasons that collide suppress each other for a minute.
const SLOTS: usize = 64;

/// A rate limiter shared by all cores of a node. Each slot holds the wall-clock time, in milliseconds, at
/// which it last allowed a message. Cheap to clone.
#[derive(Clone)]
pub struct LogRateLimiter(SharedAtomics);

impl Default for LogRateLimiter {
    fn default() -> Self {
        Self(SharedAtomics::new(SLOTS))
    }
}

impl LogRateLimiter {
    /// Returns true if `reason` should be logged now, and if so suppresses it for the next minute.
    pub(crate) fn try_acquire(&self, reason: &str, wall_ns: i64) -> bool {
        let (slot, now_ms) = (xxh3_64(reason.as_bytes()) as usize % SLOTS, wall_ns as u64 / 1_000_000);
        let is_due = now_ms.abs_diff(self.0.get(slot)) >= INTERVAL_MS;
        if is_due {
            self.0.set(slot, now_ms);
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reason_is_logged_once_a_minute_across_cores() {
        let (limiter, minute_ns) = (LogRateLimiter::default(), 60_000_000_000);
        let other_core_limiter = limiter.clone();
        assert!(limiter.try_acquire("a", 100 * minute_ns) && limiter.try_acquire("b", 100 * minute_ns));
        assert!(
            !other_core_limiter.try_acquire("a", 101 * minute_ns - 1_000_000)
                && other_core_limiter.try_acquire("a", 101 * minute_ns)
        );
    }
}
