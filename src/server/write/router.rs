//! Routes each point to a shard group by time, to a shard by hash, and into that shard's batch. The router
//! does no I/O; it pauses when it needs the caller to create a shard group or to send the batches.
//!
//! The parser numbers the series that it sees, and also the row layouts (a row layout is a measurement with
//! its field names and types). A batch stores each series key and row layout once, and its rows refer to them
//! by position. Series that the parser does not cache all have the number `UNCACHED_SERIES`.
//!
//! Points in one write request usually share series, row layouts and time ranges. The router therefore caches
//! the last location of each series and the last row layout of each batch, so a typical point costs two
//! comparisons and a copy of its values. A router handles one request at a time and reuses its memory.

use std::sync::Arc;

use hashbrown::HashMap;
use tidemark_engine::data::{Batch, BatchBuilder};
use tidemark_engine::index::fields::FieldTypeConflict;
use tidemark_engine::store::{DropReason, ShardWrite, WriteOutcome};
use tidemark_line_protocol::points::SAMPLE_FIELD;
use tidemark_line_protocol::{Point, Rejection, Sink, SinkAction, UNCACHED_SERIES};
use tidemark_meta::data::shard_position;
use tidemark_meta::{ClusterMeta, RetentionPolicyInfo, ShardGroupInfo, ShardInfo};
use tidemark_model::MARKER_FIELD;

use super::durable::Collector;
use super::series_gate::SeriesGate;
use super::window::{Violations, WriteWindow};
use crate::cores::Now;

/// Flush threshold for the number of pending batches. A request may touch any number of shard groups.
pub(super) const BATCHES_MAX: usize = 1_024;
/// Flush threshold for the total size of pending batches, in bytes. A few megabytes amortize a WAL record and
/// leave mailbox capacity for other writes.
const BATCH_BYTES_MAX: usize = 4 << 20;

/// Builds the per-shard batches of one write request.
#[derive(Default)]
pub struct Router {
    policy: Option<Arc<RetentionPolicyInfo>>,
    pub(super) window: WriteWindow,
    /// Set after [`Self::begin`] if a series limit applies.
    pub(super) gate: Option<Box<SeriesGate>>,
    /// Set after [`Self::begin`] if the policy has a durable subscription.
    pub(super) collector: Option<Box<Collector>>,
    /// The shard groups seen since the batches were last taken, in order of appearance.
    routes: Vec<GroupRoute>,
    /// Each group's start time and index in `routes`, sorted by start time.
    routes_by_start: Vec<(i64, u32)>,
    /// Position in `routes` of the last point's group.
    current_route: usize,
    /// The timestamp of the point whose shard group does not exist yet.
    missing_group_time: Option<i64>,
    /// Set after shard group creation fails. Points without a group are then skipped for the rest of the
    /// request.
    skips_points_without_group: bool,
    batches: Vec<PendingBatch>,
    /// The number of entries of `batches` in use. The rest are retained for their allocations.
    batch_count: usize,
    /// Where each series was last added, indexed by the parser's series number.
    last_locations: Vec<SeriesLocation>,
    /// Maps (series number, batch index) to the series' position in that batch. Filled only when a series
    /// moves to another batch because its points span shard groups, so that it is not added twice if it
    /// returns.
    earlier_positions: HashMap<(u32, u32), u32>,
    /// Incremented whenever the batches are taken, which invalidates `last_locations`.
    generation: u32,
    /// Estimated size of the pending batches, and of their collected lines.
    pending_bytes: usize,
    /// Points routed since the start of the request.
    points: u64,
    /// The earliest timestamp in the request.
    earliest_timestamp: i64,
    pub drops: DroppedPoints,
    /// Whether any replica may have stored part of this request.
    pub may_be_stored: bool,
    /// The number of shard groups that this request has created.
    pub groups_created: u64,
    pub has_large_input: bool,
}

/// One shard group and the batches of its shards.
struct GroupRoute {
    start: i64,
    end: i64,
    group: Arc<ShardGroupInfo>,
    /// For each shard, its batch index plus 1, or 0 if it has no batch yet.
    batches: Vec<u32>,
}

/// A batch under construction.
#[derive(Default)]
struct PendingBatch {
    /// The index of the batch's shard group in `routes`.
    route: usize,
    /// The shard's position in its group.
    shard_index: usize,
    builder: BatchBuilder,
    /// The line number of each row.
    lines: Vec<u32>,
    /// The parser's id of the last row layout plus 1 (0 if there is none yet), and that layout's position in
    /// the batch.
    last_layout: (u32, u32),
    /// Maps the parser's row layout id to the layout's position in the batch.
    layouts: HashMap<u32, u32>,
}

/// The most recent location of a series.
#[derive(Clone, Copy, Default)]
struct SeriesLocation {
    /// The location is valid only while this equals `Router::generation`.
    generation: u32,
    /// Index in `Router::routes`.
    route: u32,
    /// Index in `Router::batches`.
    batch: u32,
    /// The series' position in that batch.
    position: u32,
}

/// A finished batch and its destination shard.
pub struct RoutedBatch {
    pub write: ShardWrite,
    /// The shard group as of routing, or as of the last `refresh_owners`.
    pub group: Arc<ShardGroupInfo>,
    /// The shard's position in its group.
    shard_index: usize,
}

impl RoutedBatch {
    pub(crate) fn shard(&self) -> &ShardInfo {
        &self.group.shards[self.shard_index]
    }

    /// Updates the shard's owners from `meta`. Returns `false` if the shard no longer exists.
    pub(crate) fn refresh_owners(&mut self, meta: &ClusterMeta) -> bool {
        let Some(group) = meta.live_group(self.group.id) else { return false };
        let Some(position) = group.shards.iter().position(|shard| shard.id == self.write.shard) else {
            return false;
        };
        (self.group, self.shard_index) = (Arc::clone(group), position);
        true
    }

    pub(crate) fn has_new_owners_in(&self, meta: &ClusterMeta) -> bool {
        let shard = meta.live_group(self.group.id).and_then(|group| group.shard(self.write.shard));
        shard.is_some_and(|shard| shard.epoch != self.shard().epoch)
    }

    /// Returns a copy of this batch for the shard's owners in `meta`, or `None` if the shard was dropped.
    pub(crate) fn for_owners_in(&self, meta: &ClusterMeta) -> Option<Self> {
        let mut copy = self.with_batch(self.write.batch.clone());
        copy.refresh_owners(meta).then_some(copy)
    }

    pub(crate) fn is_dropped_in(&self, meta: &ClusterMeta) -> bool {
        meta.live_group(self.group.id).and_then(|group| group.shard(self.write.shard)).is_none()
    }

    /// Returns another batch for the same shard.
    pub(crate) fn with_batch(&self, batch: Batch) -> Self {
        let write = ShardWrite { shard: self.write.shard, group: self.write.group, batch };
        Self { write, group: Arc::clone(&self.group), shard_index: self.shard_index }
    }

    pub(crate) fn bytes(&self) -> usize {
        self.write.batch.memory_bytes()
    }
}

/// The line number of each row of a sent batch.
pub struct RoutedLines(Vec<u32>);

impl Router {
    /// Starts a new write request. `now` determines its window.
    pub fn begin(&mut self, policy: Arc<RetentionPolicyInfo>, now: Now) {
        self.window = WriteWindow::new(&policy, now);
        self.policy = Some(policy);
        (self.gate, self.collector) = (None, None);
        self.missing_group_time = None;
        self.skips_points_without_group = false;
        self.clear_batches();
        self.points = 0;
        self.earliest_timestamp = i64::MAX;
        self.drops = DroppedPoints::default();
        self.may_be_stored = false;
        self.groups_created = 0;
        self.has_large_input = false;
    }

    /// Takes the timestamp that needs a new shard group before parsing can resume.
    pub(crate) fn take_missing_group_time(&mut self) -> Option<i64> {
        self.missing_group_time.take()
    }

    /// Skips points without a shard group from now on. The caller reports the write as failed.
    pub(crate) fn skip_points_without_group(&mut self) {
        self.skips_points_without_group = true;
    }

    /// Replaces the policy with a newer version that has the missing shard group.
    pub(crate) fn update_policy(&mut self, policy: Arc<RetentionPolicyInfo>) {
        self.policy = Some(policy);
    }

    /// Returns whether the batches should be sent before more input is parsed.
    pub(crate) fn is_full(&self) -> bool {
        self.pending_bytes >= BATCH_BYTES_MAX || self.batch_count >= BATCHES_MAX
    }

    /// Returns the memory that the router holds, plus that of the batches once they are finished.
    pub(crate) fn allocated_bytes(&self) -> usize {
        let batch_bytes = |pending: &PendingBatch| {
            pending.builder.allocated_bytes() + 4 * pending.lines.capacity() + 16 * pending.layouts.capacity()
        };
        self.batches.iter().map(batch_bytes).sum::<usize>()
            + self.batches.capacity()
                * (size_of::<PendingBatch>() + size_of::<RoutedBatch>() + size_of::<GroupRoute>())
            + (self.last_locations.capacity() + self.earlier_positions.capacity())
                * size_of::<SeriesLocation>()
            + self.pending_bytes
            + self.collector.as_ref().map_or(0, |collector| collector.buffer_bytes())
    }

    /// Moves the buffers to a new router, after the batches have been taken. The request's state stays here.
    pub(crate) fn take_buffers(&mut self) -> Self {
        debug_assert_eq!(self.batch_count, 0, "BUG: released batches that were not sent");
        Self {
            routes: std::mem::take(&mut self.routes),
            routes_by_start: std::mem::take(&mut self.routes_by_start),
            batches: std::mem::take(&mut self.batches),
            last_locations: std::mem::take(&mut self.last_locations),
            earlier_positions: std::mem::take(&mut self.earlier_positions),
            generation: self.generation,
            ..Self::default()
        }
    }

    /// Frees the buffers, after the batches have been taken.
    pub(crate) fn release_memory(&mut self) {
        self.take_buffers();
    }

    /// Returns the number of points routed since the start of the request.
    pub(crate) fn points(&self) -> u64 {
        self.points
    }

    /// Returns the earliest timestamp of the routed points, if there are any.
    pub(crate) fn earliest_timestamp(&self) -> Option<i64> {
        (self.points > 0).then_some(self.earliest_timestamp)
    }

    /// Finishes all batches, stamping them with `version` (a hybrid logical clock timestamp) and the
    /// coordinator's `node` id. Also returns their line numbers, for reporting dropped rows.
    pub fn take_batches(&mut self, version: u64, node: u64) -> (Vec<RoutedBatch>, Vec<RoutedLines>) {
        let (mut batches, mut lines) =
            (Vec::with_capacity(self.batch_count), Vec::with_capacity(self.batch_count));
        for pending in &mut self.batches[..self.batch_count] {
            let (group, position) = (Arc::clone(&self.routes[pending.route].group), pending.shard_index);
            let batch = pending.builder.finish(version, node);
            let write = ShardWrite { shard: group.shards[position].id, group: group.id, batch };
            batches.push(RoutedBatch { write, group, shard_index: position });
            lines.push(RoutedLines(std::mem::take(&mut pending.lines)));
        }
        self.clear_batches();
        (batches, lines)
    }

    /// Records the rows that an owner dropped.
    pub(crate) fn record_outcome(&mut self, routed_lines: &RoutedLines, outcome: &WriteOutcome) {
        if let Some((row, reason)) = &outcome.first_dropped {
            let line = routed_lines.0.get(*row as usize).copied().unwrap_or(u32::MAX);
            self.drops.by_owners += u64::from(outcome.dropped);
            self.drops.record(line, u64::from(outcome.dropped), || format_drop_reason(reason));
        }
    }

    fn clear_batches(&mut self) {
        for pending in &mut self.batches[..self.batch_count] {
            pending.builder.clear();
            pending.lines.clear();
            pending.layouts.clear();
            pending.last_layout = (0, 0);
        }
        self.batch_count = 0;
        self.routes.clear();
        self.routes_by_start.clear();
        self.current_route = 0;
        self.earlier_positions.clear();
        self.generation = self.generation.wrapping_add(1);
        if self.generation == 0 {
            self.last_locations.clear();
            self.generation = 1;
        }
        self.pending_bytes = 0;
    }

    /// Returns the index in `routes` of the shard group that contains `timestamp`, adding a route if needed.
    /// Returns `None` if the group does not exist.
    fn find_or_add_route(&mut self, timestamp: i64) -> Option<usize> {
        let after = self.routes_by_start.partition_point(|(start, _)| *start <= timestamp);
        if let Some((_, at)) = after.checked_sub(1).map(|before| self.routes_by_start[before])
            && timestamp < self.routes[at as usize].end
        {
            return Some(at as usize);
        }
        let group = self.policy.as_ref()?.group_at(timestamp).filter(|group| !group.shards.is_empty())?;
        self.routes_by_start.insert(after, (group.start, self.routes.len() as u32));
        self.routes.push(GroupRoute {
            start: group.start,
            end: group.end,
            group: Arc::clone(group),
            batches: vec![0; group.shards.len()],
        });
        Some(self.routes.len() - 1)
    }

    /// Returns the batch for `hash` in the current shard group, and starts it if necessary.
    #[inline]
    fn batch_for(&mut self, hash: u64) -> u32 {
        let route = &self.routes[self.current_route];
        let position = shard_position(hash, route.batches.len());
        route.batches[position].checked_sub(1).unwrap_or_else(|| self.begin_batch(position))
    }

    /// Starts the batch for a shard of the current shard group.
    #[cold]
    fn begin_batch(&mut self, position: usize) -> u32 {
        let route = &mut self.routes[self.current_route];
        if self.batch_count == self.batches.len() {
            self.batches.push(PendingBatch::default());
        }
        let pending = &mut self.batches[self.batch_count];
        (pending.route, pending.shard_index) = (self.current_route, position);
        self.batch_count += 1;
        route.batches[position] = self.batch_count as u32;
        self.batch_count as u32 - 1
    }

    /// Adds a series that the parser did not cache, and returns its batch index and position. Repeats cannot
    /// be detected, so such a series may appear in a batch more than once.
    #[inline]
    fn add_uncached_series(&mut self, point: &Point<'_>) -> (u32, u32) {
        let batch = self.batch_for(point.hash);
        self.pending_bytes += point.key.len() + 10;
        (batch, self.batches[batch as usize].builder.add_series(point.hash, point.key))
    }

    /// Returns the location of the point's series, and adds the series to its batch if necessary.
    #[inline(never)]
    fn locate_series(&mut self, point: &Point<'_>) -> SeriesLocation {
        let series = point.series as usize;
        if self.last_locations.len() <= series {
            self.last_locations.resize(series + 1, SeriesLocation::default());
        }
        let batch = self.batch_for(point.hash);
        let last = self.last_locations[series];
        if last.generation == self.generation {
            self.earlier_positions.insert((point.series, last.batch), last.position);
        }
        let earlier_position = match self.earlier_positions.is_empty() {
            true => None,
            false => self.earlier_positions.get(&(point.series, batch)).copied(),
        };
        let position = earlier_position.unwrap_or_else(|| {
            self.pending_bytes += point.key.len() + 10;
            self.batches[batch as usize].builder.add_series(point.hash, point.key)
        });
        let location =
            SeriesLocation { generation: self.generation, route: self.current_route as u32, batch, position };
        self.last_locations[series] = location;
        location
    }
}

impl Sink for Router {
    #[inline]
    fn point(&mut self, point: &Point<'_>) -> SinkAction {
        let timestamp = point.timestamp;
        if !self.window.contains(timestamp) {
            self.drops.record_outside(&self.window, point.line, timestamp, point.key);
            return SinkAction::Continue;
        }
        if self.gate.as_mut().is_some_and(|gate| !gate.admit(point)) {
            return SinkAction::Continue;
        }
        let is_current =
            self.routes.get(self.current_route).is_some_and(|r| r.start <= timestamp && timestamp < r.end);
        if !is_current {
            // Each group has its own batches and copies of the keys, so the input's size does not limit them.
            if self.is_full() {
                return SinkAction::Pause;
            }
            match self.find_or_add_route(timestamp) {
                Some(at) => self.current_route = at,
                None if self.skips_points_without_group => return SinkAction::Continue,
                None => {
                    self.missing_group_time = Some(timestamp);
                    return SinkAction::Pause;
                }
            }
        }
        let (batch, position) = if point.series == UNCACHED_SERIES {
            self.add_uncached_series(point)
        } else {
            let location = match self.last_locations.get(point.series as usize) {
                Some(location)
                    if location.generation == self.generation
                        && location.route as usize == self.current_route =>
                {
                    *location
                }
                _ => self.locate_series(point),
            };
            (location.batch, location.position)
        };
        let pending = &mut self.batches[batch as usize];
        let layout = pending.find_or_add_layout(point, &mut self.pending_bytes);
        pending.builder.add_row(position, layout, timestamp, point.values);
        pending.lines.push(point.line);
        self.pending_bytes += point.values.len() + 8;
        if let Some(collector) = &mut self.collector {
            self.pending_bytes += collector.push(point, batch);
        }
        self.points += 1;
        self.earliest_timestamp = self.earliest_timestamp.min(timestamp);
        SinkAction::Continue
    }

    fn reject(&mut self, line: u32, reason: &Rejection<'_>) {
        self.drops.record(line, 1, || reason.to_string());
    }
}

impl PendingBatch {
    /// Returns the position of the point's row layout in the batch. The names of a new layout are added to
    /// `bytes`.
    #[inline]
    fn find_or_add_layout(&mut self, point: &Point<'_>, bytes: &mut usize) -> u32 {
        let id = point.layout.id;
        if self.last_layout.0 == id + 1 {
            return self.last_layout.1;
        }
        let builder = &mut self.builder;
        let position = *self.layouts.entry(id).or_insert_with(|| {
            let names_bytes: usize = point.layout.field_refs().map(|(_, name)| name.len() + 2).sum();
            *bytes += point.layout.measurement.len() + names_bytes;
            builder.add_layout(&point.layout.measurement, point.layout.field_refs())
        });
        self.last_layout = (id + 1, position);
        position
    }
}

/// Counts well-formed points that were dropped, and retains the reason for the first such line.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub struct DroppedPoints {
    pub count: u64,
    /// The part of `count` that was routed.
    pub by_owners: u64,
    /// The lowest line number that was dropped, and the reason.
    first_dropped: Option<(u32, String)>,
    violations: Option<Box<Violations>>,
}

impl DroppedPoints {
    pub(crate) fn record(&mut self, line: u32, count: u64, reason: impl FnOnce() -> String) {
        self.count += count;
        if self.first_dropped.as_ref().is_none_or(|(first, _)| line < *first) {
            self.first_dropped = Some((line, reason()));
        }
    }

    #[cold]
    fn record_outside(&mut self, window: &WriteWindow, line: u32, timestamp: i64, key: &[u8]) {
        self.record(line, 1, || window.reason(timestamp).to_owned());
        if window.limits.is_set() {
            self.violations.get_or_insert_with(|| Box::new(Violations::new(*window))).record(timestamp, key);
        }
    }

    /// Returns a summary of the points outside the write limits, or the reason for the first dropped line.
    pub(crate) fn reason(&self) -> Option<String> {
        let (_, first) = self.first_dropped.as_ref()?;
        Some(self.violations.as_ref().map_or_else(|| first.clone(), ToString::to_string))
    }
}

/// Formats a drop reason as InfluxDB's error message.
pub(crate) fn format_drop_reason(reason: &DropReason) -> String {
    let FieldTypeConflict { measurement, field, input_type, existing } = match reason {
        DropReason::FieldTypeConflict(conflict) => conflict,
        DropReason::TooManyNames(new) => {
            return format!(
                "too many measurement and field names in the shard group: cannot add field \"{}\" on \
                 measurement \"{}\"; drop unused ones or raise [engine] memory",
                String::from_utf8_lossy(if new.field == MARKER_FIELD { SAMPLE_FIELD } else { &new.field }),
                String::from_utf8_lossy(&new.measurement)
            );
        }
    };
    format!(
        "field type conflict: input field \"{}\" on measurement \"{}\" is type {}, already exists as type {}",
        String::from_utf8_lossy(field),
        String::from_utf8_lossy(measurement),
        input_type.name(),
        existing.name()
    )
}
