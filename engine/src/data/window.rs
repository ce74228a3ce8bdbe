//! Time windows.

use tidemark_calendar::months::MonthWindows;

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
