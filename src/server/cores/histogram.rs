//! A per-core latency histogram with fixed buckets.

use std::cell::Cell;

/// The inclusive upper bounds of the buckets, in microseconds. They range from a cached query to several
/// times the default write timeout.
pub(crate) const BOUNDS_US: [u64; 16] = [
    500, 1_000, 2_500, 5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 500_000, 1_000_000, 2_500_000,
    5_000_000, 10_000_000, 30_000_000, 60_000_000,
];

/// The last bucket has no upper bound.
pub(crate) const BUCKETS: usize = BOUNDS_US.len() + 1;

#[derive(Default)]
pub(crate) struct Histogram([Cell<u64>; BUCKETS]);

impl Histogram {
    pub(crate) fn record(&self, elapsed_ns: u64) {
        let bucket = &self.0[BOUNDS_US.partition_point(|bound_us| bound_us * 1_000 < elapsed_ns)];
        bucket.set(bucket.get() + 1);
    }

    /// Returns the number of values in each bucket. The counts are not cumulative.
    pub(crate) fn counts(&self) -> [u64; BUCKETS] {
        self.0.each_ref().map(Cell::get)
    }
}
