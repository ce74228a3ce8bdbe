//! Estimates whether uncached series repeat soon enough to be worth caching.
//!
//! Series are sampled by hash, so a given series is either always or never sampled. The window of recent
//! samples spans about as many series as the cache in `tables` holds, so a repeat within it predicts a cache
//! hit.

use super::tables::KNOWN_PART_MIN;

/// One in this many series is sampled.
const SAMPLED: u64 = 256;
/// The number of sampled series retained. They represent about 16,000 series.
const KEPT: usize = 64;
/// The number of samples needed for a decision.
const SAMPLES_MIN: u32 = 32;
/// If this many lines yield too few samples, the input must consist of a few series that repeat.
const LINES_MAX: u32 = 16_384;

/// Samples series hashes to detect reuse.
#[derive(Debug)]
pub(super) struct Recurrence {
    /// A ring buffer of sampled hashes. The oldest is at `at`.
    recent: [u64; KEPT],
    at: usize,
    lines: u32,
    sampled: u32,
    again: u32,
}

impl Default for Recurrence {
    fn default() -> Self {
        Self { recent: [0; KEPT], at: 0, lines: 0, sampled: 0, again: 0 }
    }
}

impl Recurrence {
    /// Records a line, given its series hash.
    #[inline]
    pub fn note(&mut self, hash: u64) {
        self.lines += 1;
        // Avoid the low bits, which select the shard, because a body may contain series of only one shard.
        if (hash >> 32).is_multiple_of(SAMPLED) {
            self.sample(hash);
        }
    }

    #[cold]
    fn sample(&mut self, hash: u64) {
        self.sampled += 1;
        if self.recent.contains(&hash) {
            self.again += 1;
        } else {
            self.recent[self.at] = hash;
            self.at = (self.at + 1) % KEPT;
        }
    }

    /// Returns true if enough series repeat. Resets the counts whenever there were enough samples to decide.
    pub fn is_found(&mut self) -> bool {
        let is_found = if self.sampled < SAMPLES_MIN {
            self.lines >= LINES_MAX
        } else {
            self.again >= self.sampled / KNOWN_PART_MIN
        };
        if self.sampled >= SAMPLES_MIN {
            (self.lines, self.sampled, self.again) = (0, 0, 0);
        }
        is_found
    }
}

#[cfg(test)]
mod tests {
    use tidemark_engine::model::series_key;

    use super::*;

    fn note(recurrence: &mut Recurrence, series: std::ops::Range<u32>) {
        series.for_each(|series| recurrence.note(series_key::hash(&series.to_le_bytes())));
    }

    #[test]
    fn series_that_never_come_again_are_not_found() {
        let mut recurrence = Recurrence::default();
        for body in 0..200 {
            note(&mut recurrence, 5_000 * body..5_000 * (body + 1));
            assert!(!recurrence.is_found(), "{body}");
        }
    }

    #[test]
    fn series_that_come_again_with_the_next_bodies_are_found() {
        let mut recurrence = Recurrence::default();
        note(&mut recurrence, 100_000..200_000);
        assert!(!recurrence.is_found());
        let bodies = (0..10).take_while(|_| {
            note(&mut recurrence, 0..5_000);
            !recurrence.is_found()
        });
        assert!(bodies.count() < 6);
    }

    #[test]
    fn series_that_come_again_after_more_than_are_remembered_are_not_found() {
        let mut recurrence = Recurrence::default();
        for _ in 0..10 {
            note(&mut recurrence, 0..100_000);
            assert!(!recurrence.is_found());
        }
    }

    #[test]
    fn a_handful_of_series_is_found_though_none_is_sampled() {
        let mut recurrence = Recurrence::default();
        let lines = (0..u64::from(LINES_MAX)).map(|line| (line % 3) << 50 | 1 << 32);
        lines.for_each(|hash| recurrence.note(hash));
        assert!(recurrence.is_found());
    }
}
