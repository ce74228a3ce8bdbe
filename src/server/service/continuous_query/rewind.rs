//! Protects a query's results after the clock has gone back before its last run.
//!
//! Either a fast clock was corrected, and the coming windows need results, or the clock is now wrong, and
//! they have results that may have outlived their source data. The schedule follows the clock in both cases,
//! but in the windows that were already closed, a statement only adds the results that the target lacks.
//!
//! A window is *released* from this rule if it had no result, or if it receives points and none of its source
//! data may have expired. The [`Rewind`] is persisted, and lasts until the schedule is back where it was.

use tidemark_engine::model::TimeRange;
use tidemark_meta::{ClusterMeta, Rewind};

use super::progress::Progress;
use super::schedule::Definition;
use crate::cores::LatePointRanges;
use crate::write::late_points::TimeRangeSet;

/// Runs that are overdue by up to this time may have been delayed, for example by an election. The clock has
/// jumped over any others.
const DELAY_MAX_NS: i64 = 600_000_000_000;

impl Progress {
    /// Returns the latest run by any clock.
    pub(super) fn furthest_run(&self) -> Option<i64> {
        self.last_run.max(self.rewind.as_ref().map(|rewind| rewind.last_run))
    }

    /// Begins or ends a rewind. `reached` is the time that the schedule has reached, or the latest time that
    /// it can be now if that is earlier. Returns whether the clock has gone back.
    pub(super) fn follow_clock(&mut self, definition: &Definition, now: i64, reached: i64) -> bool {
        let reached = definition.last_run(reached);
        if reached > now {
            let mut released = self.all_ranges();
            self.kept_ranges(definition, TimeRange::ALL).into_iter().for_each(|kept| released.remove(kept));
            let last_run = self.rewind.as_ref().map_or(reached, |rewind| rewind.last_run.max(reached));
            self.rewind = Some(Rewind { last_run, released: released.as_slice().to_vec() });
            return true;
        }
        let (Some(rewind), Some(last_run)) = (self.rewind.clone(), self.last_run) else { return false };
        let closed = definition.closed_before(rewind.last_run);
        if last_run >= rewind.last_run {
            let is_done = self.all_ranges().as_slice().first().is_none_or(|range| range.start >= closed);
            self.rewind.take_if(|_| is_done);
        } else if now >= rewind.last_run {
            // The clock has returned. Of the windows that it jumped over, only those with new points are due.
            let run = definition.run_after(last_run);
            let due = definition.range(run, rewind.last_run.min(run.saturating_add(DELAY_MAX_NS)));
            self.schedule(due);
            for released in rewind.released {
                self.pending_ranges.add(released.intersect(&TimeRange::new(due.start, closed)));
            }
            self.last_run = Some(rewind.last_run);
        }
        false
    }

    /// Returns the windows in `range` whose results must not be replaced.
    pub(super) fn kept_ranges(&self, definition: &Definition, range: TimeRange) -> Vec<TimeRange> {
        let Some(rewind) = &self.rewind else { return Vec::new() };
        let closed = TimeRange::new(i64::MIN, definition.closed_before(rewind.last_run));
        let mut kept = TimeRangeSet::new(&[closed.intersect(&range)]);
        rewind.released.iter().for_each(|released| kept.remove(*released));
        kept.as_slice().to_vec()
    }

    pub(super) fn release(&mut self, windows: impl IntoIterator<Item = TimeRange>) {
        if let Some(rewind) = &mut self.rewind {
            let mut released = TimeRangeSet::new(&rewind.released);
            windows.into_iter().for_each(|range| released.add(range));
            rewind.released = released.as_slice().to_vec();
        }
    }

    /// Releases the windows that the reported points would recompute by the old clock. For a query that
    /// ignores late points, these are the open windows with points. `latest` is the latest possible time.
    pub(super) fn release_written(
        &mut self,
        report: &LatePointRanges,
        recomputes: bool,
        definition: &Definition,
        meta: &ClusterMeta,
        latest: i64,
    ) {
        let (Some(_), Some(last_run)) = (&self.rewind, self.last_run) else { return };
        let mut written = Self::default();
        if recomputes {
            written.last_run = self.furthest_run();
            written.add_late(report, definition);
            written.remove_deleted(definition, meta);
        } else {
            let begun = TimeRange::new(i64::MIN, definition.run_after(last_run));
            let ranges = report.ranges.iter().map(|range| range.intersect(&begun));
            ranges
                .filter(|range| !range.is_empty())
                .for_each(|range| written.pending_ranges.add(definition.widen(range)));
        }
        written.remove_incomplete(definition, meta, latest);
        self.release(written.all_ranges().as_slice().iter().copied());
    }
}
