//! `FUTURE LIMIT` and `PAST LIMIT`: how far from the current time a written point may be.

use tidemark_engine::binary_struct;

/// The limits of a retention policy, in nanoseconds. 0 means no limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct WriteLimits {
    pub future: i64,
    pub past: i64,
}

/// The limits that a command sets. `None` leaves a limit as it is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WriteLimitsChange {
    pub future: Option<i64>,
    pub past: Option<i64>,
}

binary_struct!(WriteLimits { future, past });
binary_struct!(WriteLimitsChange { future, past });

impl WriteLimits {
    /// Returns whether there is any limit.
    pub fn is_set(self) -> bool {
        self != Self::default()
    }

    /// Returns the earliest timestamp that may be written at the time `now`.
    pub fn earliest(self, now: i64) -> i64 {
        if self.past > 0 { now.saturating_sub(self.past) } else { i64::MIN }
    }

    /// Returns the latest timestamp that may be written at the time `now`.
    pub fn latest(self, now: i64) -> i64 {
        if self.future > 0 { now.saturating_add(self.future) } else { i64::MAX }
    }

    pub(crate) fn with(self, change: WriteLimitsChange) -> Self {
        Self { future: change.future.unwrap_or(self.future), past: change.past.unwrap_or(self.past) }
    }
}
