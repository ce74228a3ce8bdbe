//! Timestamps (nanoseconds since the Unix epoch), half-open time ranges and `GROUP BY` windows.

use tidemark_calendar::months::MonthWindows;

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
}

/// The windows of `GROUP BY time()`.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Window {
    /// Windows start at `offset + k * every`. Both are in nanoseconds, and `every` is positive.
    Fixed {
        every: i64,
        offset: i64,
    },
    Months(MonthWindows),
}

impl Window {
    /// Returns the start of the window that contains `timestamp`, saturating at `i64::MIN`.
    #[cfg(test)]
    pub(crate) fn start_of(&self, timestamp: i64) -> i64 {
        let (every, offset) = match *self {
            Self::Fixed { every, offset } => (i128::from(every), i128::from(offset)),
            Self::Months(months) => return months.bounds(timestamp).0,
        };
        let start = (i128::from(timestamp) - offset).div_euclid(every) * every + offset;
        start.max(i64::MIN as i128) as i64
    }
}
