//! Pairs windows with those that lie a fixed or a calendar length earlier.
//!
//! A time has a *counterpart* if moving it there and back returns to it. March 30 has none in February, and
//! neither has a local time that a clock change skips, or repeats for the second time.

use tidemark_calendar::arithmetic::{add_days, add_months};
use tidemark_influxql::duration::{DAY, SECOND};

use crate::window::{Interval, MIN_TIME, Windows};

/// Days and clock changes begin at multiples of this.
const STEP: i64 = 900 * SECOND;
/// Covers the longest time without counterparts: three days and a clock change.
const STEPS_MAX: i64 = 5 * DAY / STEP;

#[derive(Debug, Clone, Copy)]
pub(crate) struct Shift {
    pub length: Interval,
    /// The windows of the result.
    pub windows: Windows,
}

impl Shift {
    /// Returns the distance between all pairs of windows, if it is constant.
    pub(crate) fn distance(&self) -> Option<i64> {
        (self.windows.zone.is_none() && !self.length.is_calendar()).then_some(self.length.every)
    }

    /// `sign` is 1 for later and -1 for earlier.
    fn moved(&self, time: i64, sign: i64) -> Option<i64> {
        match (self.length.months(), self.length.every) {
            (Some(months), _) => add_months(time, sign * months, self.windows.zone),
            (None, every) if every % DAY == 0 => add_days(time, sign * every / DAY, self.windows.zone),
            (None, every) => time.checked_add(sign * every),
        }
    }

    fn counterpart(&self, time: i64, sign: i64) -> Option<i64> {
        self.moved(time, sign).filter(|moved| self.moved(*moved, -sign) == Some(time))
    }

    /// Returns the earlier counterpart of the first time from `bound` on that has one.
    pub(crate) fn earlier_bound(&self, bound: i64) -> i64 {
        let mut times =
            (0..STEPS_MAX).map(|at| (bound.div_euclid(STEP) + at).saturating_mul(STEP).max(bound));
        let earlier = self.moved(bound, -1).and_then(|_| times.find_map(|time| self.counterpart(time, -1)));
        earlier.unwrap_or(MIN_TIME).max(MIN_TIME)
    }

    /// Returns the start of the window that shows the result of the earlier window at `start`.
    pub(crate) fn later_window(&self, start: i64) -> Option<i64> {
        if let Some(window) = self.windows.interval.filter(|it| it.is_calendar()) {
            return Some(self.windows.shift(start, self.length.every / window.every));
        }
        let later = self.moved(start, 1)?;
        let error = self.moved(later, -1)?.abs_diff(start);
        if error == 0 && self.windows.start_of(later) == later {
            return Some(later);
        }
        // Unless the day is missing, a clock change has only moved the start of one of the two windows.
        let middle = start.midpoint(self.windows.bounds(start).1);
        let is_local = self.length.every % DAY == 0;
        let inside = self.counterpart(middle, 1).filter(|_| is_local && error < DAY.unsigned_abs() / 2)?;
        Some(self.windows.start_of(inside))
    }
}
