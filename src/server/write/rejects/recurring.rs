//! Limits how often input that is rejected at every scrape is listed, so that it does not push other
//! rejected lines out of their journal.

use hashbrown::HashSet;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// With 100 names, this adds about 500 KB per core to a day's journal of 16 MiB.
const INTERVAL_NS: u64 = 3_600_000_000_000;

/// The names that a core lists in one interval.
const NAMES_MAX: usize = 1_000;

/// The names that a core has listed in the current interval.
#[derive(Default)]
pub(super) struct RecurringNames {
    /// The wall-clock time at which the interval began.
    start_ns: i64,
    hashes: HashSet<u64>,
}

impl RecurringNames {
    /// Returns whether to list a name for the retention policy with this ID. If so, it is suppressed until
    /// the interval ends.
    pub(super) fn admit(&mut self, policy: u64, name: &[u8], now_ns: i64) -> bool {
        if now_ns.abs_diff(self.start_ns) >= INTERVAL_NS {
            self.start_ns = now_ns;
            self.hashes.clear();
        }
        self.hashes.len() < NAMES_MAX && self.hashes.insert(xxh3_64_with_seed(name, policy))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_is_listed_once_per_policy_and_interval() {
        let (mut names, hour) = (RecurringNames::default(), INTERVAL_NS as i64);
        assert!(names.admit(1, b"a", hour) && names.admit(1, b"b", hour) && names.admit(2, b"a", hour));
        assert!(!names.admit(1, b"a", 2 * hour - 1) && names.admit(1, b"a", 2 * hour));
        let listed = (0..2 * NAMES_MAX).filter(|at| names.admit(1, &at.to_le_bytes(), 3 * hour));
        assert_eq!(listed.count(), NAMES_MAX);
    }
}
