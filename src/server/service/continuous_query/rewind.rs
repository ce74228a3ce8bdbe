//! Protects a query's results after the clock has gone back before its last run.
//!
//! Either a fast clock was corrected, and the coming windows need results, or the clock is now wrong, and
//! they have results that may have outlived their source data. The schedule follows the clock in both cases.
//! A window is *kept* if it may have lost points: to a delete, to retention, or before the query existed. In
//! a kept window, a statement only adds the results that the target lacks.
//!
//! A window is *released* from this rule if it had no result, or if a late point would recompute it. The
//! [`Rewind`] is persisted, and lasts until the schedule is back where it was.

use tidemark_engine::data::Version;
use tidemark_meta::{ClusterMeta, Rewind};
use tidemark_model::TimeRange;

use super::limit_catch_up;
use super::progress::Progress;
use super::schedule::Definition;
use crate::cores::LatePointRanges;
use crate::write::late_points::TimeRangeSet;

impl Progress {
    /// Returns the latest run by any clock.
    pub(super) fn furthest_run(&self) -> Option<i64> {
        self.last_run.max(self.rewind.as_ref().map(|rewind| rewind.last_run))
    }

    /// Records that the clock has gone back from `last_run`. Windows that are already due stay so.
    pub(super) fn begin_rewind(&mut self, last_run: i64, definition: &Definition, meta: &ClusterMeta) {
        let mut released = self.all_ranges();
        for range in self.all_ranges().as_slice() {
            self.kept_ranges(*range, definition, meta).into_iter().for_each(|kept| released.remove(kept));
        }
        let expired_before = expired_before(last_run, definition, meta);
        let rewind = self.rewind.get_or_insert(Rewind { last_run, expired_before, released: Vec::new() });
        rewind.last_run = rewind.last_run.max(last_run);
        rewind.expired_before = rewind.expired_before.max(expired_before);
        rewind.released = released.as_slice().to_vec();
    }

    /// Schedules the runs that are due again, or ends the rewind.
    pub(super) fn advance_rewind(&mut self, now: i64, definition: &Definition, name: &str) {
        let (Some(rewind), Some(last_run)) = (self.rewind.clone(), self.last_run) else { return };
        let (run, reached) = (definition.run_after(last_run), definition.last_run(now).min(rewind.last_run));
        let closed = definition.closed_before(reached);
        if last_run >= rewind.last_run {
            let is_done = self.all_ranges().as_slice().first().is_none_or(|range| range.start >= closed);
            self.rewind.take_if(|_| is_done);
        } else if run <= reached {
            self.schedule(limit_catch_up(definition, definition.range(run, reached), name));
            // However far the clock has jumped, the windows with new points are due.
            let due = definition.range(run, run);
            self.schedule(due);
            for released in &rewind.released {
                let jumped = released.intersect(&TimeRange::new(due.end, closed));
                if !jumped.is_empty() {
                    self.pending_ranges
                        .add(TimeRange::new(definition.warm_up_start(jumped.start), jumped.end));
                }
            }
            self.last_run = Some(reached);
        }
    }

    /// Returns the windows in `range` that a rewind or a catch-up keeps.
    pub(super) fn kept_ranges(
        &self,
        range: TimeRange,
        definition: &Definition,
        meta: &ClusterMeta,
    ) -> Vec<TimeRange> {
        let Some(rewind) = &self.rewind else { return self.kept_missed_ranges(range) };
        let closed = range.intersect(&TimeRange::new(i64::MIN, definition.closed_before(rewind.last_run)));
        // A row with the lowest version recomputes exactly the windows that have lost no points.
        let mut whole = Self::default();
        whole.replica_ranges.add(closed, Version::default());
        whole.remove(TimeRange::new(i64::MIN, definition.first_window()));
        whole.remove_lost(rewind, definition, meta);
        let mut kept = TimeRangeSet::new(&[closed]);
        whole.all_ranges().as_slice().iter().chain(&rewind.released).for_each(|range| kept.remove(*range));
        self.kept_missed_ranges(range).into_iter().for_each(|range| kept.add(range));
        kept.as_slice().to_vec()
    }

    pub(super) fn release(&mut self, windows: &[TimeRange]) {
        self.release_missed(windows);
        self.release_rewound(windows);
    }

    fn release_rewound(&mut self, windows: &[TimeRange]) {
        if let Some(rewind) = &mut self.rewind {
            let mut released = TimeRangeSet::new(&rewind.released);
            windows.iter().for_each(|range| released.add(*range));
            rewind.released = released.as_slice().to_vec();
        }
    }

    /// Releases the windows that the reported points would recompute by the old clock. For a query that
    /// ignores late points, these are the open windows with points.
    pub(super) fn release_written(
        &mut self,
        report: &LatePointRanges,
        recomputes: bool,
        definition: &Definition,
        meta: &ClusterMeta,
    ) {
        let (Some(rewind), Some(last_run)) = (&self.rewind, self.last_run) else { return };
        let mut written = Self { last_run: self.furthest_run(), ..Self::default() };
        if recomputes {
            written.add_late(report, definition);
        } else {
            let begun = TimeRange::new(i64::MIN, definition.run_after(last_run));
            let ranges = report.ranges.iter().map(|range| range.intersect(&begun));
            for range in ranges.filter(|range| !range.is_empty()) {
                written.pending_ranges.add(definition.widen(range));
            }
        }
        written.remove_lost(rewind, definition, meta);
        self.release_rewound(written.all_ranges().as_slice());
    }

    /// Applies the rules for deletes and expiry without relying on either clock.
    fn remove_lost(&mut self, rewind: &Rewind, definition: &Definition, meta: &ClusterMeta) {
        self.remove_deleted_in(definition, meta, |_| TimeRange::ALL);
        self.remove_incomplete(definition, meta, |_| rewind.expired_before);
    }
}

/// Returns the time before which source data may have been in shard groups that are now forgotten. Such a
/// group had expired at `now`, and precedes the remembered group that was created first.
fn expired_before(now: i64, definition: &Definition, meta: &ClusterMeta) -> i64 {
    let sources = definition.sources().into_iter();
    let policies = sources.filter_map(|it| meta.retention_policy(&it.database, &it.retention_policy));
    let times = policies.map(|policy| {
        let first = policy.shard_groups.iter().min_by_key(|group| group.id);
        policy.retention_cutoff(now).min(first.map_or(i64::MAX, |group| group.start))
    });
    times.max().unwrap_or(i64::MIN)
}
