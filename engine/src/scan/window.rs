//! Splits sorted timestamps into `GROUP BY time` windows.
//!
//! Timestamps ascend, so the rows of a window are consecutive (a *run*), and an exponential search finds the
//! run's end. No division is needed when a window directly follows the previous one. Window starts below
//! `i64::MIN` are clamped to it, and the arithmetic never overflows.

use std::ops::Range;

use crate::data::Window;

/// The consecutive rows that fall in one window.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Run {
    /// The window's start time. Without windows, this is the `range_start` passed to [`runs`].
    pub start: i64,
    pub rows: Range<usize>,
}

/// Splits ascending `times` into one run per window. Without windows, all rows form one run that starts at
/// `range_start`.
pub(crate) fn runs(window: Option<Window>, range_start: i64, times: &[i64]) -> Runs<'_> {
    Runs { window, range_start, times, at: 0, previous_rows: 0, next_window_start: None }
}

/// The iterator returned by [`runs`].
pub(crate) struct Runs<'a> {
    window: Option<Window>,
    range_start: i64,
    times: &'a [i64],
    /// The index of the first row of the next run.
    at: usize,
    /// The length of the previous run. Rows at regular intervals make runs of equal length.
    previous_rows: usize,
    /// The end of the previous window, which is the start of the following one. The next run starts there
    /// unless the following window has no rows.
    next_window_start: Option<i64>,
}

impl Runs<'_> {
    /// Returns the last time in the window of the previous run.
    pub(crate) fn window_last(&self) -> i64 {
        self.next_window_start.map_or(i64::MAX, |next| next - 1)
    }
}

impl Iterator for Runs<'_> {
    type Item = Run;

    #[inline]
    fn next(&mut self) -> Option<Run> {
        let first = self.at;
        let time = *self.times.get(first)?;
        let Some(window) = self.window else {
            self.at = self.times.len();
            return Some(Run { start: self.range_start, rows: first..self.times.len() });
        };
        let (start, end) = match (window, self.next_window_start) {
            (Window::Fixed { every, .. }, Some(start)) if time < start.saturating_add(every) => {
                (start, start.checked_add(every))
            }
            _ => window_bounds(window, time),
        };
        self.next_window_start = end;
        let (rest, guess) = (&self.times[first..], self.previous_rows);
        self.previous_rows = match end {
            Some(end) if (1..rest.len()).contains(&guess) && rest[guess - 1] < end && end <= rest[guess] => {
                guess
            }
            Some(end) => count_below(rest, end),
            None => rest.len(),
        };
        self.at = first + self.previous_rows;
        Some(Run { start, rows: first..self.at })
    }
}

/// Returns the start and end of the window that contains `time`. The end is `None` if it exceeds `i64::MAX`.
pub(crate) fn window_bounds(window: Window, time: i64) -> (i64, Option<i64>) {
    let (every, offset) = match window {
        Window::Fixed { every, offset } => (every, offset),
        Window::Months(months) => {
            let (start, end) = months.bounds(time);
            return (start, (time < end && end < i64::MAX).then_some(end));
        }
    };
    let fast = time
        .checked_sub(offset)
        .and_then(|shifted| time.checked_sub(shifted.rem_euclid(every)))
        .and_then(|start| Some((start, start.checked_add(every)?)));
    if let Some((start, end)) = fast {
        return (start, Some(end));
    }
    let shifted = i128::from(time) - i128::from(offset);
    let start = i128::from(time) - shifted.rem_euclid(i128::from(every));
    let end = start + i128::from(every);
    (start.max(i128::from(i64::MIN)) as i64, i64::try_from(end).ok())
}

/// Finds the windows of blocks. It remembers the last one, because a month takes longer to compute than a
/// block's statistics take to apply.
#[derive(Default)]
pub(crate) struct BlockWindows(Range<i64>);

impl BlockWindows {
    /// Returns the start of the window that contains both `first` and `last`, if there is one.
    #[inline]
    pub(crate) fn common_start(&mut self, window: Window, first: i64, last: i64) -> Option<i64> {
        if !self.0.contains(&first) {
            let (start, end) = window_bounds(window, first);
            self.0 = start..end.unwrap_or(i64::MAX);
        }
        self.0.contains(&last).then_some(self.0.start)
    }
}

/// Counts the ascending `times` that are less than `end`. `times[0]` must be less than `end`.
fn count_below(times: &[i64], end: i64) -> usize {
    if times.last().is_some_and(|last| *last < end) {
        return times.len();
    }
    let mut step = 1;
    while step < times.len() && times[step] < end {
        step *= 2;
    }
    let low = step / 2;
    low + times[low..step.min(times.len())].partition_point(|time| *time < end)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use tidemark_model::{TIME_MAX, TIME_MIN};

    use super::*;

    #[test]
    fn without_windows_all_rows_are_one_run() {
        let all_runs: Vec<Run> = runs(None, 7, &[1, 2, 3]).collect();
        assert_eq!(all_runs, vec![Run { start: 7, rows: 0..3 }]);
        assert_eq!(runs(None, 7, &[]).count(), 0);
    }

    #[test]
    fn windows_at_the_limits_of_time_do_not_overflow() {
        let window = Window::Fixed { every: i64::MAX, offset: 5 };
        let all_runs: Vec<Run> = runs(Some(window), 0, &[TIME_MIN, 0, 5, TIME_MAX]).collect();
        assert_eq!(all_runs.iter().map(|run| run.rows.len()).collect::<Vec<_>>(), vec![1, 1, 2]);
        assert_eq!(all_runs[0].start, window.start_of(TIME_MIN));
        assert_eq!(BlockWindows::default().common_start(window, 5, TIME_MAX), Some(5));
        assert_eq!(BlockWindows::default().common_start(window, 4, 5), None);
    }

    proptest! {
        #[test]
        fn runs_match_per_row_window_computation(
            mut times in prop::collection::vec(-2000i64..2000, 0..200),
            every in 1i64..700,
            offset in -1000i64..1000,
        ) {
            times.sort();
            times.dedup();
            let window = Window::Fixed { every, offset };
            let mut expected: Vec<Run> = Vec::new();
            for (at, time) in times.iter().enumerate() {
                let start = window.start_of(*time);
                match expected.last_mut() {
                    Some(run) if run.start == start => run.rows.end = at + 1,
                    _ => expected.push(Run { start, rows: at..at + 1 }),
                }
            }
            prop_assert_eq!(runs(Some(window), 0, &times).collect::<Vec<_>>(), expected);
        }
    }
}
