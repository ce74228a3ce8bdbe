//! Counts the batches that are written to each time range of a shard, so that anti-entropy can tell a range
//! that has not changed from one that has changed back.

use tidemark_model::TimeRange;

/// The number of equal parts into which anti-entropy divides the time range of a shard.
pub const DIGEST_RANGES: usize = 16;

pub(crate) struct RangeWrites {
    start: i64,
    /// The length of each range in nanoseconds.
    width: u64,
    pub counts: [u64; DIGEST_RANGES],
}

impl RangeWrites {
    pub(crate) fn new(time: TimeRange) -> Self {
        let width = time.end.abs_diff(time.start).div_ceil(DIGEST_RANGES as u64).max(1);
        Self { start: time.start, width, counts: [0; DIGEST_RANGES] }
    }

    /// Returns the index of the range that contains `time`, or of the nearest one.
    pub(crate) fn range_of(&self, time: i64) -> usize {
        (time.max(self.start).abs_diff(self.start) / self.width).min(DIGEST_RANGES as u64 - 1) as usize
    }

    /// Counts a batch with this minimum and maximum timestamp.
    pub(crate) fn record(&mut self, (min, max): (i64, i64)) {
        (self.range_of(min)..=self.range_of(max)).for_each(|range| self.counts[range] += 1);
    }
}
