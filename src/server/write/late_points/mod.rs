//! Tracks late points: writes to windows that a continuous query has already computed.
//!
//! A [`LatePointsWatch`] identifies a query's source and the time up to which it has been computed. Each core
//! records the earlier time ranges that receive writes. A write is checked only after it is stored, so if a
//! query advances its watch before reading, each point is either visible to the query or recorded as late.
//!
//! When the leader sends new watches, the core responds with a [`LatePointsReport`] of its ranges. It keeps
//! the report in memory and repeats it unchanged until the leader acknowledges it. Ranges that are recorded
//! in the meantime wait for the next report.
//!
//! A query reads one replica of each shard, which may get a point long after it was acknowledged. In a
//! cluster, every replica therefore also checks the rows that it stores, whether they come from a write, a
//! hint or a repair ([`ReplicaRecorder`]). The last replica to get a point causes the final recomputation.
//! A replica may have received a row before, so it reports the row's version, which the leader compares with
//! past deletes.
//!
//! A node that the leader cannot reach keeps outdated watches while the leader computes more windows. A point
//! therefore also counts as late if its window had already ended when it was received. The leader ignores
//! reported windows that it is not due to compute yet.

mod binary;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;

use tidemark_engine::data::{Batch, RetentionPolicyId, ShardGroupId, Version};
use tidemark_line_protocol::{Point, Rejection, Sink, SinkAction};
use tidemark_meta::ClusterMeta;
use tidemark_model::{MARKER_FIELD, TimeRange};

use super::versioned_ranges::VersionedRanges;
use crate::cores::Cores;
use crate::cores::request::{LatePointRanges, LatePointsPoll, LatePointsReport, LatePointsWatch};
use crate::cores::serve::observer::WriteObserver;

/// Beyond this many ranges, the two closest are merged. This bounds memory at the cost of extra
/// recomputation.
pub(super) const RANGES_MAX: usize = 256;

/// A sorted set of at most [`RANGES_MAX`] disjoint time ranges.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct TimeRangeSet(Vec<TimeRange>);

impl TimeRangeSet {
    pub(crate) fn new(ranges: &[TimeRange]) -> Self {
        let mut set = Self::default();
        ranges.iter().for_each(|range| set.add(*range));
        set
    }

    pub(crate) fn as_slice(&self) -> &[TimeRange] {
        &self.0
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Adds a range and merges it with any that it overlaps or touches.
    pub(crate) fn add(&mut self, range: TimeRange) {
        if range.is_empty() {
            return;
        }
        let from = self.0.partition_point(|existing| existing.end < range.start);
        let to = self.0.partition_point(|existing| existing.start <= range.end);
        let overlapping = &self.0[from..to];
        let start = overlapping.first().map_or(range.start, |first| first.start.min(range.start));
        let end = overlapping.last().map_or(range.end, |last| last.end.max(range.end));
        self.0.splice(from..to, [TimeRange::new(start, end)]);
        if self.0.len() > RANGES_MAX {
            self.merge_closest();
        }
    }

    /// Subtracts a range from the set.
    pub(crate) fn remove(&mut self, range: TimeRange) {
        let remaining = self.0.iter().flat_map(|existing| {
            let before = TimeRange::new(existing.start, existing.end.min(range.start));
            let after = TimeRange::new(existing.start.max(range.end), existing.end);
            if existing.overlaps(&range) { [Some(before), Some(after)] } else { [Some(*existing), None] }
        });
        self.0 = remaining.flatten().filter(|range| !range.is_empty()).collect();
    }

    fn merge_closest(&mut self) {
        let gap = |pair: &[TimeRange]| i128::from(pair[1].start) - i128::from(pair[0].end);
        let nearest = (0..self.0.len() - 1).min_by_key(|&at| gap(&self.0[at..at + 2]));
        if let Some(at) = nearest {
            self.0[at].end = self.0[at + 1].end;
            self.0.remove(at + 1);
        }
    }
}

impl LatePointsWatch {
    /// Returns the start of the bucket that contains `time`. Late points are recorded in buckets of
    /// `granularity_ns`, which are aligned to the query's windows.
    fn bucket_start(&self, time: i64) -> i64 {
        // Guard against a non-positive bucket length, because the watch may come from another node.
        let granularity = i128::from(self.granularity_ns.max(1));
        time.saturating_sub((i128::from(time) - i128::from(self.before)).rem_euclid(granularity) as i64)
    }

    /// Returns the time bucket that contains `time`.
    fn bucket(&self, time: i64) -> TimeRange {
        let start = self.bucket_start(time);
        TimeRange::new(start, start.saturating_add(self.granularity_ns.max(1)))
    }

    fn matches_measurement(&self, measurement: &[u8]) -> bool {
        self.measurement.as_ref().is_none_or(|name| name == measurement)
    }

    /// Returns the time before which a point received at `now` is late.
    fn late_before(&self, now: i64) -> i64 {
        self.before.max(self.bucket_start(now))
    }
}

/// Sends `request` to every core of this node, and returns their unacknowledged reports.
pub(crate) async fn exchange_on_all_cores(cores: &Cores, request: &LatePointsPoll) -> Vec<LatePointsReport> {
    let mut reports = Vec::new();
    for core in 0..cores.count() {
        match cores.exchange_late_watches(core, request.clone()).await {
            Ok(report) => reports.extend(report),
            Err(error) => tracing::warn!(core, %error, "failed to collect the late points of a core"),
        }
    }
    reports
}

/// The late ranges of one watch. See [`LatePointRanges`].
#[derive(Default)]
struct Recorded {
    ranges: TimeRangeSet,
    replica_ranges: VersionedRanges,
}

impl Recorded {
    fn into_report(self, watch_id: u32) -> LatePointRanges {
        let replica_ranges = self.replica_ranges.as_slice().to_vec();
        LatePointRanges { watch_id, ranges: self.ranges.0, replica_ranges }
    }
}

/// One core's watches, and the late ranges that the leader has not acknowledged.
#[derive(Default)]
pub struct LateTracker {
    /// Each watch with the ranges recorded since it was installed.
    watches: RefCell<Vec<(LatePointsWatch, Recorded)>>,
    /// Incremented whenever the watches are replaced, which invalidates indexes into `watches`.
    generation: Cell<u64>,
    /// The report that awaits the leader's acknowledgment.
    report: RefCell<Option<LatePointsReport>>,
    /// The ranges of replaced watches that wait for the next report, by watch id.
    unreported: RefCell<BTreeMap<u32, Recorded>>,
    /// Whether a leader has sent watches since this core started.
    is_polled: Cell<bool>,
}

impl LateTracker {
    /// Installs the request's watches and returns the unacknowledged report. If there is none, the ranges
    /// recorded since the last report become a new one with the id `new_report_id`.
    pub(crate) fn exchange(
        &self,
        request: LatePointsPoll,
        new_report_id: Version,
    ) -> Option<LatePointsReport> {
        self.is_polled.set(true);
        self.install(request.watches);
        let (mut report, mut unreported) = (self.report.borrow_mut(), self.unreported.borrow_mut());
        report.take_if(|report| request.acknowledged.contains(&report.id));
        if report.is_none() && !unreported.is_empty() {
            let by_watch = std::mem::take(&mut *unreported).into_iter();
            let by_watch = by_watch.map(|(watch_id, recorded)| recorded.into_report(watch_id)).collect();
            *report = Some(LatePointsReport { id: new_report_id, by_watch });
        }
        // Forget the ranges of dropped queries, so that memory stays bounded without acknowledgments.
        unreported.retain(|id, _| self.watches.borrow().iter().any(|(watch, _)| watch.id == *id));
        report.clone()
    }

    /// Installs the result of `watches`, unless a leader has already sent some.
    pub(crate) fn watch_until_polled(&self, watches: impl FnOnce() -> Vec<LatePointsWatch>) {
        if !self.is_polled.get() {
            self.install(watches());
        }
    }

    /// Looks up the names of the watches whose policy is missing or was dropped, because a query also reads a
    /// source that is created later. An id above `meta.last_id` is only too new for this node's metadata.
    pub(crate) fn resolve_missing_sources(&self, meta: &ClusterMeta) {
        for (watch, _) in self.watches.borrow_mut().iter_mut() {
            if watch.policy.is_none_or(|id| id.0 <= meta.last_id && meta.policy_by_id(id).is_none()) {
                let policy = meta.retention_policy(&watch.database, &watch.retention_policy);
                watch.policy = policy.map(|policy| policy.id);
            }
        }
    }

    /// Replaces the watches, and keeps the ranges of the previous ones for the next report.
    fn install(&self, watches: Vec<LatePointsWatch>) {
        let mut unreported = self.unreported.borrow_mut();
        for LatePointRanges { watch_id, ranges, replica_ranges } in self.replace_watches(watches) {
            let waiting = unreported.entry(watch_id).or_default();
            ranges.into_iter().for_each(|range| waiting.ranges.add(range));
            replica_ranges
                .into_iter()
                .for_each(|(range, version)| waiting.replica_ranges.add(range, version));
        }
    }

    /// Replaces the watches and returns the late ranges recorded for the previous ones.
    pub(super) fn replace_watches(&self, watches: Vec<LatePointsWatch>) -> Vec<LatePointRanges> {
        self.generation.set(self.generation.get() + 1);
        let watches = watches.into_iter().map(|watch| (watch, Recorded::default())).collect();
        let previous = self.watches.replace(watches).into_iter();
        previous
            .filter(|(_, recorded)| !recorded.ranges.is_empty() || !recorded.replica_ranges.is_empty())
            .map(|(watch, recorded)| recorded.into_report(watch.id))
            .collect()
    }

    /// Returns whether any recorded range has yet to be acknowledged by the leader.
    pub(crate) fn has_late_points(&self) -> bool {
        let has_ranges = |it: &Recorded| !it.ranges.is_empty() || !it.replica_ranges.is_empty();
        self.report.borrow().is_some()
            || !self.unreported.borrow().is_empty()
            || self.watches.borrow().iter().any(|(_, recorded)| has_ranges(recorded))
    }

    /// Returns whether there are no watches.
    pub(crate) fn is_empty(&self) -> bool {
        self.watches.borrow().is_empty()
    }

    /// Returns whether a point with timestamp `earliest` may be late for any watch.
    pub(crate) fn may_be_late(&self, policy: RetentionPolicyId, earliest: i64, now: i64) -> bool {
        self.watches
            .borrow()
            .iter()
            .any(|(watch, _)| watch.policy == Some(policy) && earliest < watch.late_before(now))
    }

    /// Returns a sink that records the late points of a write request. The coordinator parses the request
    /// into it after storing the points.
    pub(crate) fn recorder(&self, policy: RetentionPolicyId, now: i64) -> LateRecorder<'_> {
        LateRecorder { tracker: self, policy, now, generation: 0, watches_by_layout: Vec::new() }
    }

    /// Returns a recorder for rows that this core stores in `group`, which contains `time`. Returns `None` if
    /// the group is not watched, and on a single node, where the coordinator sees every write being stored.
    pub fn replica_recorder(
        &self,
        meta: &ClusterMeta,
        group: ShardGroupId,
        time: i64,
    ) -> Option<ReplicaRecorder<'_>> {
        if meta.nodes.len() < 2 {
            return None;
        }
        let reads_group = |watch: &LatePointsWatch| {
            let policy = watch.policy.and_then(|id| meta.policy_by_id(id));
            policy.and_then(|(_, policy)| policy.group_at(time)).is_some_and(|found| found.id == group)
        };
        let watched = self.watches.borrow();
        let watches = watched.iter().map(|(watch, _)| watch).filter(|watch| reads_group(watch));
        let written: Vec<_> = watches.map(|watch| (watch.clone(), VersionedRanges::default())).collect();
        (!written.is_empty()).then_some(ReplicaRecorder { tracker: self, written })
    }
}

/// Records the late points among the rows that a replica stores.
pub struct ReplicaRecorder<'a> {
    tracker: &'a LateTracker,
    /// Each watch with all the time buckets that the write touches. Which of them are late is decided once
    /// the rows are stored, because the watch may advance in the meantime.
    written: Vec<(LatePointsWatch, VersionedRanges)>,
}

/// Adds the time bucket and version of each of `rows` to `buckets`.
fn add_buckets(
    buckets: &mut VersionedRanges,
    watch: &LatePointsWatch,
    rows: impl Iterator<Item = (i64, Version)>,
) {
    let (mut last, mut last_version) = (TimeRange::new(0, 0), Version::default());
    for (time, version) in rows {
        if !last.contains(time) || version > last_version {
            (last, last_version) = (watch.bucket(time), version);
            buckets.add(last, version);
        }
    }
}

impl WriteObserver for ReplicaRecorder<'_> {
    fn add_batch(&mut self, batch: &Batch) {
        let ((earliest, latest), version) = (batch.times(), batch.version());
        for (watch, buckets) in &mut self.written {
            let is_watched = |layout: u32| {
                let layout = batch.layout(layout);
                watch.matches_measurement(layout.measurement())
                    && layout.fields().any(|(_, name)| name != MARKER_FIELD)
            };
            let mut layouts = 0..batch.layout_count() as u32;
            if !layouts.any(is_watched) {
                continue;
            }
            // Most batches fall into one bucket, so their rows need not be read.
            let first = watch.bucket(earliest);
            if first.contains(latest) {
                buckets.add(first, version);
            } else {
                let rows = batch.rows().filter(|row| is_watched(row.layout));
                add_buckets(buckets, watch, rows.map(|row| (row.timestamp, version)));
            }
        }
    }

    fn add_rows(&mut self, measurement: &[u8], rows: &[(i64, Version)]) {
        for (watch, buckets) in &mut self.written {
            if watch.matches_measurement(measurement) {
                add_buckets(buckets, watch, rows.iter().copied());
            }
        }
    }

    fn on_stored(&mut self, now: i64) {
        let mut watched = self.tracker.watches.borrow_mut();
        for (initial_watch, buckets) in &self.written {
            // The watches of one query differ only in their source, so any of them can hold the ranges.
            let current = watched.iter_mut().find(|(watch, _)| watch.id == initial_watch.id);
            let Some((watch, recorded)) = current else { continue };
            let late = TimeRange::new(i64::MIN, watch.late_before(now));
            for (range, version) in buckets.as_slice() {
                recorded.replica_ranges.add(range.intersect(&late), *version);
            }
        }
    }
}

/// Records the late points of one write request, on its coordinator.
pub(crate) struct LateRecorder<'a> {
    tracker: &'a LateTracker,
    policy: RetentionPolicyId,
    /// The time when the request was received, in nanoseconds.
    now: i64,
    /// The tracker's generation when `watches_by_layout` was filled.
    generation: u64,
    /// For each row layout (a measurement with its field names and types), by id: the index of each watch
    /// that matches the measurement, with the bucket of the previous point.
    watches_by_layout: Vec<Option<Vec<(usize, TimeRange)>>>,
}

impl Sink for LateRecorder<'_> {
    fn point(&mut self, point: &Point<'_>) -> SinkAction {
        let mut watched = self.tracker.watches.borrow_mut();
        if self.generation != self.tracker.generation.get() {
            self.generation = self.tracker.generation.get();
            self.watches_by_layout.clear();
        }
        let layout = point.layout.id as usize;
        if self.watches_by_layout.len() <= layout {
            self.watches_by_layout.resize(layout + 1, None);
        }
        let layout_watches = self.watches_by_layout[layout].get_or_insert_with(|| {
            let matching = watched.iter().enumerate().filter(|(_, (watch, _))| {
                watch.policy == Some(self.policy) && watch.matches_measurement(&point.layout.measurement[..])
            });
            matching.map(|(at, _)| (at, TimeRange::new(0, 0))).collect()
        });
        for (at, last_bucket) in layout_watches {
            let (watch, recorded) = &mut watched[*at];
            if last_bucket.contains(point.timestamp) {
                continue;
            }
            *last_bucket = watch.bucket(point.timestamp);
            if point.timestamp < watch.late_before(self.now) {
                recorded.ranges.add(*last_bucket);
            }
        }
        SinkAction::Continue
    }

    fn reject(&mut self, _: u32, _: &Rejection<'_>) {}
}

#[cfg(test)]
pub(crate) mod tests;
