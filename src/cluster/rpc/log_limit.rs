//! Limits each distinct log message to once a minute across all cores.

use tidemark_runtime::Gauges;
use xxhash_rust::xxh3::xxh3_64;

const EVERY_MS: u64 = 60_000;

/// Reasons are hashed into a fixed number of slots, so a peer that provokes many different errors cannot
/// exhaust memory or flood the log. Reasons that collide suppress each other for a minute.
const PLACES: usize = 64;

/// A rate limiter shared by all cores of a node. Cheap to clone.
#[derive(Clone)]
pub struct Told(Gauges);

impl Default for Told {
    fn default() -> Self {
        Self(Gauges::new(PLACES))
    }
}

impl Told {
    /// Returns true if `reason` should be logged now, and if so suppresses it for the next minute.
    pub fn is_new(&self, reason: &str, wall_ns: i64) -> bool {
        let (place, now_ms) = (xxh3_64(reason.as_bytes()) as usize % PLACES, wall_ns as u64 / 1_000_000);
        let is_new = now_ms.abs_diff(self.0.get(place)) >= EVERY_MS;
        if is_new {
            self.0.set(place, now_ms);
        }
        is_new
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reason_is_told_once_a_minute_on_all_cores() {
        let (one, minute_ns) = (Told::default(), 60_000_000_000);
        let other = one.clone();
        assert!(one.is_new("a", 100 * minute_ns) && one.is_new("b", 100 * minute_ns));
        assert!(!other.is_new("a", 101 * minute_ns - 1_000_000) && other.is_new("a", 101 * minute_ns));
    }
}
