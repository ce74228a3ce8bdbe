//! Timestamps (nanoseconds since the Unix epoch) and half-open time ranges.

use std::ops::Range;

/// The minimum valid timestamp of a point.
pub const TIME_MIN: i64 = i64::MIN + 2;
/// The maximum valid timestamp of a point. It is below `i64::MAX` so that a half-open range can include it.
pub const TIME_MAX: i64 = i64::MAX - 1;

/// `[start, end)` in nanoseconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct TimeRange {
    pub start: i64,
    pub end: i64,
}

impl TimeRange {
    pub const ALL: Self = Self { start: TIME_MIN, end: TIME_MAX + 1 };

    #[inline]
    pub fn new(start: i64, end: i64) -> Self {
        Self { start, end }
    }

    #[inline]
    pub fn is_empty(&self) -> bool {
        self.start >= self.end
    }

    #[inline]
    pub fn contains(&self, timestamp: i64) -> bool {
        self.start <= timestamp && timestamp < self.end
    }

    #[inline]
    pub fn overlaps(&self, other: &Self) -> bool {
        self.start < other.end && other.start < self.end
    }

    #[inline]
    pub fn intersect(&self, other: &Self) -> Self {
        Self { start: self.start.max(other.start), end: self.end.min(other.end) }
    }

    /// Returns the positions of the ascending `times` that are in this range.
    #[inline]
    pub fn rows_of(self, times: &[i64]) -> Range<usize> {
        let rows_before = |bound: i64| match times {
            [first, ..] if bound <= *first => 0,
            [.., last] if bound > *last => times.len(),
            _ => times.partition_point(|time| *time < bound),
        };
        rows_before(self.start)..rows_before(self.end.max(self.start))
    }
}
