//! Estimates whether series repeat soon enough to be worth caching. It runs while the parser's series cache
//! is disabled, and decides when to enable the cache again.
//!
//! Series are sampled by hash, so a given series is either always or never sampled. The window of recent
//! samples spans about as many series as the cache in `tables` holds, so a repeat within it predicts a cache
//! hit.

use super::tables::MISSES_PER_HIT_MAX;

/// One in this many series is sampled.
const SAMPLE_ONE_IN: u64 = 256;
/// The number of sampled series retained. They represent about 16,000 series.
const WINDOW_LEN: usize = 64;
/// The number of samples needed for a decision.
const SAMPLES_MIN: u32 = 32;
/// Reuse is assumed if this many lines yield fewer than [`SAMPLES_MIN`] samples. Distinct series would have
/// yielded more, so the lines must belong to a few series that repeat.
const LINES_MAX: u32 = 16_384;

/// Samples series hashes to detect reuse.
#[derive(Debug)]
pub(super) struct ReuseSampler {
    /// A ring buffer of sampled hashes. The oldest is at `at`.
    recent: [u64; WINDOW_LEN],
    at: usize,
    /// Counts since the last decision: all lines, sampled lines, and sampled lines whose hash was in
    /// `recent`.
    lines: u32,
    sampled: u32,
    repeats: u32,
}

impl Default for ReuseSampler {
    fn default() -> Self {
        Self { recent: [0; WINDOW_LEN], at: 0, lines: 0, sampled: 0, repeats: 0 }
    }
}

impl ReuseSampler {
    /// Records a line with this series hash.
    #[inline]
    pub(crate) fn record(&mut self, hash: u64) {
        self.lines += 1;
        // Avoid the low bits, which select the shard, because a body may contain series of only one shard.
        if (hash >> 32).is_multiple_of(SAMPLE_ONE_IN) {
            self.sample(hash);
        }
    }

    #[cold]
    fn sample(&mut self, hash: u64) {
        self.sampled += 1;
        if self.recent.contains(&hash) {
            self.repeats += 1;
        } else {
            self.recent[self.at] = hash;
            self.at = (self.at + 1) % WINDOW_LEN;
        }
    }

    /// Returns true if enough series repeat. Resets the counts whenever there were enough samples to decide.
    pub(crate) fn detect_reuse(&mut self) -> bool {
        let is_reused = if self.sampled < SAMPLES_MIN {
            self.lines >= LINES_MAX
        } else {
            self.repeats >= self.sampled / MISSES_PER_HIT_MAX
        };
        if self.sampled >= SAMPLES_MIN {
            (self.lines, self.sampled, self.repeats) = (0, 0, 0);
        }
        is_reused
    }
}

#[cfg(test)]
mod tests {
    use tidemark_model::series_key;

    use super::*;

    fn record(sampler: &mut ReuseSampler, series: std::ops::Range<u32>) {
        series.for_each(|series| sampler.record(series_key::hash(&series.to_le_bytes())));
    }

    #[test]
    fn unique_series_show_no_reuse() {
        let mut sampler = ReuseSampler::default();
        for body in 0..200 {
            record(&mut sampler, 5_000 * body..5_000 * (body + 1));
            assert!(!sampler.detect_reuse(), "reuse was detected after body {body}");
        }
    }

    #[test]
    fn series_repeated_in_later_bodies_show_reuse() {
        let mut sampler = ReuseSampler::default();
        record(&mut sampler, 100_000..200_000);
        assert!(!sampler.detect_reuse());
        let bodies = (0..10).take_while(|_| {
            record(&mut sampler, 0..5_000);
            !sampler.detect_reuse()
        });
        assert!(bodies.count() < 6);
    }

    #[test]
    fn repeats_beyond_the_window_show_no_reuse() {
        let mut sampler = ReuseSampler::default();
        for _ in 0..10 {
            record(&mut sampler, 0..100_000);
            assert!(!sampler.detect_reuse());
        }
    }

    #[test]
    fn few_unsampled_series_show_reuse() {
        let mut sampler = ReuseSampler::default();
        let lines = (0..u64::from(LINES_MAX)).map(|line| (line % 3) << 50 | 1 << 32);
        lines.for_each(|hash| sampler.record(hash));
        assert!(sampler.detect_reuse());
    }
}
