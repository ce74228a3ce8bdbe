//! One pass over a query's pending windows, newest first. It can take several rounds.
//!
//! A window that fails, or that is read from a stale replica, waits for the next pass, so that it neither
//! blocks older windows nor is retried in every round.

use tidemark_model::TimeRange;

use crate::write::late_points::TimeRangeSet;

/// Limit on the windows per statement, so that a long catch-up neither exhausts query memory nor delays other
/// queries.
const WINDOWS_MAX: i64 = 1_000;

/// The delay before the next pass if a replica was stale, unless the query is due earlier.
const STALE_RETRY_NS: i64 = 10_000_000_000;

/// The windows of one statement.
#[derive(Debug, Clone, Copy)]
pub(super) struct Step {
    pub range: TimeRange,
    /// The part of `range` that no other statement needs to compute.
    pub finished: TimeRange,
    /// The windows whose results are stored. Those of a forecast go beyond `range`.
    pub stored: TimeRange,
}

#[derive(Debug, Clone, Default)]
pub(super) struct Pass {
    /// The pending windows that this pass has tried.
    tried: TimeRangeSet,
    /// The windows of the statements to retry. They stay pending even if another statement computes them.
    held: TimeRangeSet,
    has_failed_windows: bool,
    /// Set after a statement over many windows has failed.
    windows_max: Option<i64>,
    is_unfinished: bool,
    /// Whether the next round continues the pass. If nothing succeeded, it waits until the query is due.
    has_backlog: bool,
    /// When to retry after a stale read, in wall-clock nanoseconds.
    retry_at: Option<i64>,
}

impl Pass {
    /// Returns whether the query must run at `now` even if it is not due.
    pub(super) fn continues_at(&self, now: i64) -> bool {
        self.has_backlog || !self.is_unfinished && self.retry_at.is_some_and(|retry_at| retry_at <= now)
    }

    /// Starts the next pass, or continues an unfinished one with larger statements.
    pub(super) fn begin_run(&mut self) {
        match self.is_unfinished {
            true => {
                self.windows_max =
                    self.windows_max.map(|windows| windows * 2).filter(|windows| *windows < WINDOWS_MAX)
            }
            false => *self = Self::default(),
        }
    }

    pub(super) fn end_run(&mut self, is_finished: bool, has_failed: bool) {
        (self.is_unfinished, self.has_backlog) = (!is_finished, !is_finished && !has_failed);
    }

    pub(super) fn has_backlog(&self) -> bool {
        self.has_backlog
    }

    pub(super) fn tried(&self) -> &[TimeRange] {
        self.tried.as_slice()
    }

    pub(super) fn has_failed_windows(&self) -> bool {
        self.has_failed_windows
    }

    pub(super) fn windows_max(&self) -> i64 {
        self.windows_max.unwrap_or(WINDOWS_MAX)
    }

    pub(super) fn record_stale_read(&mut self, step: Step, now: i64) {
        self.postpone(step);
        self.retry_at = Some(now.saturating_add(STALE_RETRY_NS));
    }

    pub(super) fn limit_windows(&mut self, windows: i64) {
        self.windows_max = Some(windows);
    }

    pub(super) fn record_failure(&mut self, step: Step) {
        self.postpone(step);
        self.has_failed_windows = true;
    }

    fn postpone(&mut self, step: Step) {
        self.tried.add(step.finished);
        self.held.add(step.stored);
    }

    /// Returns the finished windows that no retry needs.
    pub(super) fn record_success(&mut self, step: Step) -> TimeRangeSet {
        let mut done = TimeRangeSet::new(&[step.finished]);
        for held in self.held.as_slice().iter().filter(|held| held.overlaps(&step.finished)) {
            self.tried.add(held.intersect(&step.finished));
            done.remove(*held);
        }
        done
    }

    /// Lets a scheduled run cover all of its windows.
    pub(super) fn reopen(&mut self, range: TimeRange) {
        self.tried.remove(range);
    }
}
