//! The windows that a continuous query has yet to compute, and the rules that cancel a recomputation.
//!
//! A replica cannot tell whether the leader has already computed a window with a row that it receives. The
//! row may be a repeat, or the query may have read it from another replica. Recomputing the window is then
//! harmless, unless a delete or drop has removed points since. Such a row therefore causes a recomputation
//! only if it is newer than every [`Removal`] that affects the window, in a source or the target of the
//! query. Removals and the rows' versions are part of the cluster metadata, so the rule depends neither on
//! how the row was delivered, nor on what its replica knew, nor on which node is the leader.

use tidemark_meta::{CatchUp, ClusterMeta, ContinuousQueryRun, Removal, RetentionPolicyInfo, Rewind};
use tidemark_model::TimeRange;

use super::QueryKey;
use super::pass::{Pass, Step};
use super::schedule::{Definition, QualifiedMeasurement};
use crate::cores::{LatePointRanges, Now};
use crate::service::retention::DELETED_GROUP_RETENTION_NS;
use crate::write::late_points::TimeRangeSet;
use crate::write::versioned_ranges::VersionedRanges;

/// The `last_run` value in the metadata for a query that has never run.
const NEVER: i64 = i64::MIN;

/// A shard group that expires within this time could be deleted while a statement runs.
const EXPIRY_MARGIN_NS: i64 = 600_000_000_000;

/// The progress of one continuous query.
#[derive(Debug, Clone, Default)]
pub(super) struct Progress {
    /// The scheduled time of the most recent run, in nanoseconds.
    pub last_run: Option<i64>,
    /// See [`super::rewind`].
    pub rewind: Option<Rewind>,
    /// See [`super::catch_up`].
    pub catch_up: Option<CatchUp>,
    /// The monotonic time from which the missed windows are due. Not persisted.
    pub next_attempt_ns: u64,
    /// The windows that are due, received a late write or failed earlier.
    pub pending_ranges: TimeRangeSet,
    /// The part of `pending_ranges` that the schedule requested. It is computed even if some of its source
    /// data has expired, because otherwise a window as long as the retention period would never be computed.
    /// Not persisted.
    pub scheduled_ranges: TimeRangeSet,
    /// The part of `scheduled_ranges` that no statement has tried since it became due. Only there may a
    /// result be replaced from incomplete input. Not persisted.
    pub fresh_ranges: TimeRangeSet,
    /// Set until the first round of a new leader, whose predecessor may have tried the windows that are due.
    pub is_inherited: bool,
    /// The range of the newest run, until it starts. Not persisted.
    pub due_run: Option<TimeRange>,
    /// The ranges of the pending runs that no later run has touched. Not persisted.
    pub final_runs: Vec<TimeRange>,
    /// The windows to recompute because a replica stored a late row, with the row's version.
    pub replica_ranges: VersionedRanges,
    /// The error of the last statement that failed, or empty if all windows have been computed since.
    pub error: String,
    pub pass: Pass,
}

impl Progress {
    /// Returns the progress that an earlier leader persisted.
    pub(super) fn restore(run: &ContinuousQueryRun) -> Self {
        Self {
            last_run: (run.last_run != NEVER).then_some(run.last_run),
            pending_ranges: TimeRangeSet::new(&run.recompute),
            replica_ranges: VersionedRanges::restore(&run.replica_ranges),
            error: run.error.clone(),
            rewind: run.rewind.clone(),
            catch_up: run.catch_up.clone(),
            is_inherited: true,
            ..Self::default()
        }
    }

    /// Returns the record to persist.
    pub(super) fn to_run(&self, (database, name): &QueryKey) -> ContinuousQueryRun {
        ContinuousQueryRun {
            database: *database,
            name: name.clone(),
            last_run: self.last_run.unwrap_or(NEVER),
            recompute: self.pending_ranges.as_slice().to_vec(),
            replica_ranges: self.replica_ranges.as_slice().to_vec(),
            error: self.error.clone(),
            rewind: self.rewind.clone(),
            catch_up: self.catch_up.clone(),
        }
    }

    /// Returns all windows that are still to compute.
    pub(super) fn all_ranges(&self) -> TimeRangeSet {
        let mut ranges = self.pending_ranges.clone();
        self.replica_ranges.as_slice().iter().for_each(|(range, _)| ranges.add(*range));
        self.missed_ranges().iter().for_each(|range| ranges.add(*range));
        ranges
    }

    /// Adds the windows whose results depend on the reported points.
    pub(super) fn add_late(&mut self, late: &LatePointRanges, definition: &Definition) {
        let Some(last_run) = self.last_run else { return };
        for range in &late.ranges {
            self.pending_ranges.add(definition.recompute_range(*range, last_run));
        }
        for (range, version) in &late.replica_ranges {
            self.replica_ranges.add(definition.recompute_range(*range, last_run), *version);
        }
    }

    pub(super) fn remove_computed(&mut self, range: TimeRange) {
        self.scheduled_ranges.remove(range);
        self.fresh_ranges.remove(range);
        self.remove(range);
    }

    pub(super) fn schedule(&mut self, range: TimeRange) {
        self.pending_ranges.add(range);
        self.scheduled_ranges.add(range);
        self.fresh_ranges.add(range);
        self.pass.reopen(range);
        self.final_runs.retain(|run| self.pending_ranges.as_slice().contains(run) && !run.overlaps(&range));
    }

    /// Schedules one run that is due or was requested.
    pub(super) fn schedule_run(&mut self, range: TimeRange) {
        self.schedule(range);
        self.final_runs.push(range);
        self.due_run = Some(range);
    }

    pub(super) fn record_success(&mut self, step: Step) {
        self.pass.record_success(step).as_slice().iter().for_each(|range| self.remove_computed(*range));
    }

    /// Returns whether the windows of `step` have not been tried since they became due or were missed.
    pub(super) fn is_first_attempt(&self, step: Step) -> bool {
        let covers = |range: &TimeRange| range.intersect(&step.finished) == step.finished;
        let has_not_failed = self.catch_up.as_ref().is_some_and(|catch_up| catch_up.failures == 0);
        !step.finished.is_empty()
            && (self.fresh_ranges.as_slice().iter().any(covers)
                || has_not_failed && self.missed_ranges().iter().any(covers))
    }

    /// Returns the scheduled windows in `range` that were tried before. However that ended, they may have
    /// results.
    pub(super) fn retried_ranges(&self, range: TimeRange) -> TimeRangeSet {
        let mut retried = TimeRangeSet::default();
        self.scheduled_ranges.as_slice().iter().for_each(|windows| retried.add(windows.intersect(&range)));
        self.fresh_ranges.as_slice().iter().for_each(|windows| retried.remove(*windows));
        retried
    }

    /// Returns the [retried](Self::retried_ranges) windows in `range` that may have lost points to retention.
    pub(super) fn expired_retries(
        &self,
        range: TimeRange,
        definition: &Definition,
        meta: &ClusterMeta,
        now: Now,
    ) -> TimeRangeSet {
        let mut expired = self.retried_ranges(range);
        let mut whole = Self { pending_ranges: expired.clone(), ..Self::default() };
        whole.remove_incomplete(definition, meta, |policy| {
            // Points stay readable until their whole group has expired. A time without a group had none,
            // unless it is so old that a deleted group would have been forgotten.
            let cutoff = policy.retention_cutoff(now.possible.earliest.saturating_add(EXPIRY_MARGIN_NS));
            let ends = policy.shard_groups.iter().map(|group| group.end).filter(|end| *end <= cutoff);
            ends.max().unwrap_or(cutoff.saturating_sub(DELETED_GROUP_RETENTION_NS))
        });
        whole.pending_ranges.as_slice().iter().for_each(|windows| expired.remove(*windows));
        expired
    }

    /// Returns the windows that are still to compute and that the current pass has not tried.
    pub(super) fn untried_ranges(&self) -> TimeRangeSet {
        let mut ranges = self.all_ranges();
        self.pass.tried().iter().for_each(|range| ranges.remove(*range));
        ranges
    }

    pub(super) fn end_run(&mut self, has_failed: bool) {
        let is_finished = self.untried_ranges().is_empty();
        self.pass.end_run(is_finished, has_failed);
        if is_finished && !self.pass.has_failed_windows() {
            self.error.clear();
        }
    }

    pub(super) fn remove(&mut self, range: TimeRange) {
        self.remove_missed(range);
        self.remove_pending(range);
    }

    fn remove_pending(&mut self, range: TimeRange) {
        self.pending_ranges.remove(range);
        self.replica_ranges.remove(range, |_| true);
    }

    /// Cancels the recomputations for rows that are older than a delete or drop that affects their window.
    pub(super) fn remove_deleted(&mut self, definition: &Definition, meta: &ClusterMeta) {
        // A window that ends after the removal gets its final result without the removed points anyway.
        self.remove_deleted_in(definition, meta, |removal| {
            definition.windows_ended_at(removal.version.timestamp.try_into().unwrap_or(i64::MAX))
        });
    }

    /// Like [`Self::remove_deleted`], where `limit` gives the windows that a removal can affect.
    pub(super) fn remove_deleted_in(
        &mut self,
        definition: &Definition,
        meta: &ClusterMeta,
        limit: impl Fn(&Removal) -> TimeRange,
    ) {
        let ranges = self.replica_ranges.as_slice().iter().map(|(range, _)| *range);
        let Some(span) = ranges.reduce(|a, b| TimeRange::new(a.start.min(b.start), a.end.max(b.end))) else {
            return;
        };
        let (sources, target) = (definition.sources(), definition.target());
        for removal in meta.removals.iter() {
            let read = sources.iter().any(|source| affects(removal, source));
            let read = read.then(|| definition.windows_depending_on(removal.time, span));
            // A result is stored at the start of its window.
            let written = target.as_ref().is_some_and(|target| affects(removal, target));
            let written = written.then(|| definition.windows_starting_in(removal.time, span));
            let limit = limit(removal);
            for windows in [read, written].into_iter().flatten().flatten() {
                self.replica_ranges.remove(windows.intersect(&limit), |version| version < removal.version);
            }
        }
    }

    /// Returns whether [`Self::remove_deleted`] would cancel the recomputation of a window in `range`.
    pub(super) fn is_overtaken(&self, range: TimeRange, definition: &Definition, meta: &ClusterMeta) -> bool {
        let mut remaining = self.clone();
        remaining.remove_deleted(definition, meta);
        let mut canceled = self.all_ranges();
        remaining.all_ranges().as_slice().iter().for_each(|range| canceled.remove(*range));
        canceled.as_slice().iter().any(|windows| windows.overlaps(&range))
    }

    /// Removes every window whose source data begins before its policy's cutoff, or was in a deleted group.
    pub(super) fn remove_incomplete(
        &mut self,
        definition: &Definition,
        meta: &ClusterMeta,
        cutoff_of: impl Fn(&RetentionPolicyInfo) -> i64,
    ) {
        for source in definition.sources() {
            let Some(policy) = meta.retention_policy(&source.database, &source.retention_policy) else {
                continue;
            };
            let cutoff = cutoff_of(policy);
            if cutoff > i64::MIN {
                let end = definition.windows_reading(TimeRange::new(cutoff - 1, cutoff)).end;
                self.remove(TimeRange::new(i64::MIN, end));
            }
            // Also exclude shard groups that were dropped, or that expired under a shorter retention
            // duration. The stored results include their points, and a recomputation would not.
            for group in
                policy.shard_groups.iter().filter(|group| group.deleted_at.is_some() && group.end > cutoff)
            {
                let windows = definition.windows_reading(group.range());
                // A restore may have brought the group back, for the sake of the missed windows.
                match policy.groups_in(group.range()).next() {
                    Some(_) => self.remove_pending(windows),
                    None => self.remove(windows),
                }
            }
        }
    }

    /// Cancels the recomputation of every window whose source data may be incomplete, and the computation of
    /// every window whose result is too old for the target.
    pub(super) fn remove_expired(&mut self, definition: &Definition, meta: &ClusterMeta, now: Now) {
        self.remove_incomplete(definition, meta, |policy| policy.retention_cutoff(now.possible.earliest));
        self.scheduled_ranges.as_slice().iter().for_each(|range| self.pending_ranges.add(*range));
        let target = definition.target();
        let policy =
            target.and_then(|target| meta.retention_policy(&target.database, &target.retention_policy));
        if let Some(cutoff) = policy.map(|policy| now.write_cutoff(policy)).filter(|at| *at > i64::MIN) {
            // A result is stored at the start of its window.
            let expired = TimeRange::new(i64::MIN, definition.widen(TimeRange::new(cutoff - 1, cutoff)).end);
            if self.scheduled_ranges.as_slice().iter().any(|range| range.overlaps(&expired)) {
                tracing::warn!(
                    before = expired.end,
                    "continuous query skips windows that are beyond the retention policy of its target"
                );
            }
            self.remove_computed(expired);
        }
    }
}

/// Returns whether `removal` may have removed points of `source`, which may also be the query's target.
fn affects(removal: &Removal, source: &QualifiedMeasurement) -> bool {
    removal.database == source.database
        && removal.retention_policy.as_ref().is_none_or(|name| *name == source.retention_policy)
        && removal.measurement.as_ref().zip(source.measurement.as_ref()).is_none_or(|(a, b)| a == b)
}

#[cfg(test)]
mod tests {
    use tidemark_engine::data::{DatabaseId, NodeId, Version};
    use tidemark_meta::apply::apply;
    use tidemark_meta::{Command, ContinuousQueryInfo};

    use super::*;
    use crate::service::precreate::tests::{HOUR, meta_with_group};

    const SUM: &str = "SELECT sum(v) INTO db.rp.n FROM db.rp.m GROUP BY time(1h)";

    fn definition(select: &str) -> Definition {
        let query = format!("CREATE CONTINUOUS QUERY cq ON db BEGIN {select} END");
        Definition::parse(&ContinuousQueryInfo { name: "cq".into(), query, created_at: None }, 0)
            .expect("failed to parse the continuous query")
    }

    fn hours(start: i64, end: i64) -> TimeRange {
        TimeRange::new(start * HOUR, end * HOUR)
    }

    /// Returns a cluster in which `time` was deleted from a measurement of `db` at hour `at`.
    fn meta_with_delete(measurement: &str, time: TimeRange, at: i64) -> ClusterMeta {
        let mut meta = ClusterMeta::default();
        for id in [1, 2].map(NodeId) {
            let (http_address, tcp_address) = Default::default();
            let node =
                Command::SetNode { id, http_address, tcp_address, is_meta: true, is_data: true, cores: 1 };
            apply(&mut meta, &node).expect("failed to apply the command");
        }
        let (database, measurement, version) =
            ("db".into(), Some(measurement.into()), Version::new((at * HOUR) as u64, 1));
        meta.removals =
            vec![Removal { database, retention_policy: None, measurement, time, version, last_shard: None }]
                .into();
        meta
    }

    #[test]
    fn replica_rows_do_not_recompute_the_windows_of_a_newer_delete() {
        // A replica reports rows from hour 50 in the first ten windows.
        let check = |field: &str, meta: ClusterMeta, expected: &[TimeRange]| {
            let query = definition(&format!("SELECT {field} INTO db.rp.n FROM db.rp.m GROUP BY time(1h)"));
            let mut progress = Progress::default();
            progress.replica_ranges.add(hours(0, 10), Version::new(50 * HOUR as u64, 1));
            progress.remove_deleted(&query, &meta);
            assert_eq!(progress.all_ranges().as_slice(), expected, "{field} {:?}", meta.removals);
        };
        let point = TimeRange::new(4 * HOUR + 1, 4 * HOUR + 2);
        check("sum(v)", meta_with_delete("m", point, 51), &[hours(0, 4), hours(5, 10)]);
        check("sum(v)", meta_with_delete("m", point, 49), &[hours(0, 10)]);
        check("sum(v)", meta_with_delete("n", hours(4, 6), 51), &[hours(0, 4), hours(6, 10)]);
        check("sum(v)", meta_with_delete("n", point, 51), &[hours(0, 10)]);
        check("sum(v)", meta_with_delete("other", point, 51), &[hours(0, 10)]);
        check("sum(v)", meta_with_delete("m", TimeRange::ALL, 51), &[]);
        check("moving_average(sum(v), 4)", meta_with_delete("m", point, 51), &[hours(0, 4), hours(8, 10)]);
        check("difference(sum(v))", meta_with_delete("m", hours(-1, 0), 51), &[hours(1, 10)]);
    }

    #[test]
    fn delete_does_not_cancel_windows_that_end_after_it() {
        let mut progress = Progress::default();
        progress.replica_ranges.add(hours(0, 10), Version::new(HOUR as u64, 1));
        progress.remove_deleted(&definition(SUM), &meta_with_delete("m", TimeRange::ALL, 6));
        assert_eq!(progress.all_ranges().as_slice(), [hours(6, 10)]);
    }

    /// Returns a query that last ran at hour 50. It has a late write in window 0, and replica rows from hours
    /// 49 and 52 in windows 1 and 2.
    fn progress_with_late_rows() -> Progress {
        let mut progress = Progress { last_run: Some(50 * HOUR), ..Progress::default() };
        progress.pending_ranges.add(hours(0, 1));
        progress.replica_ranges.add(hours(1, 2), Version::new(49 * HOUR as u64, 1));
        progress.replica_ranges.add(hours(2, 3), Version::new(52 * HOUR as u64, 1));
        progress
    }

    #[test]
    fn new_leader_cancels_the_same_windows_as_its_predecessor() {
        for error in ["", "timeout"] {
            let progress = Progress { error: error.into(), ..progress_with_late_rows() };
            let mut progress = Progress::restore(&progress.to_run(&(DatabaseId(1), "cq".into())));
            progress.remove_deleted(&definition(SUM), &meta_with_delete("m", TimeRange::ALL, 51));
            assert_eq!(progress.all_ranges().as_slice(), [hours(0, 1), hours(2, 3)], "{error}");
        }
    }

    #[test]
    fn delete_overtakes_only_statements_with_a_canceled_window() {
        let (progress, meta) = (progress_with_late_rows(), meta_with_delete("m", TimeRange::ALL, 51));
        for (range, expected) in [(hours(0, 1), false), (hours(0, 3), true), (hours(2, 3), false)] {
            assert_eq!(progress.is_overtaken(range, &definition(SUM), &meta), expected, "{range:?}");
        }
    }

    #[test]
    fn deleted_group_stays_expired_under_a_longer_policy() {
        let (mut meta, group) = meta_with_group(0, 1_000 * HOUR);
        apply(&mut meta, &Command::DeleteShardGroup { id: group.id, now: group.end })
            .expect("failed to apply the command");
        let policy = &meta.retention_policy("db", "").expect("retention policy not found").name;
        let select = format!("SELECT sum(v) INTO db.{policy}.n FROM db.{policy}.m GROUP BY time(2h, 1h)");
        let mut progress = Progress::default();
        progress.pending_ranges.add(TimeRange::new(group.end - 3 * HOUR, group.end + 3 * HOUR));
        progress.remove_expired(&definition(&select), &meta, Now::exactly(group.end));
        assert_eq!(
            progress.all_ranges().as_slice(),
            [TimeRange::new(group.end + HOUR, group.end + 3 * HOUR)]
        );
    }
}
