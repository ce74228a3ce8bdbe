//! The record of the clients' operations, and the order in which they must take effect.
//!
//! Every write stores its own operation ID as the value, so a stored value identifies its write.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::Range;

use tidemark::write::Consistency;
use tidemark_engine::data::{NodeId, ShardId};
use tidemark_meta::{ClusterMeta, ShardInfo};
use tidemark_model::{SeriesKey, Value};

use super::names::policy;

/// The field of `m` is an integer. That of `t` is an integer in even slots, and a string in odd ones.
pub const MEASUREMENTS: [&str; 2] = ["m", "t"];
pub const SERIES: u64 = 6;
/// The number of timestamps. The first half is in a historical shard group, the second in the current one.
pub const SLOTS: i64 = 64;

const HOUR_NS: i64 = 3_600_000_000_000;
/// The start of the simulated wall clock, 2024-01-01, which is also the start of a shard group.
const START_NS: i64 = 1_704_067_200_000_000_000;

/// Writes through different nodes are ordered if they are at least this far apart.
const WRITE_SPACING_NS: u64 = 10_000_000;

/// An index into [`History::operations`].
pub type OperationId = usize;

/// Stored or returned data: the write that each value came from.
pub type Values = BTreeMap<Key, OperationId>;

/// Identifies a point.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Key {
    pub measurement: &'static str,
    pub series: u64,
    pub slot: i64,
}

pub fn slot_time(slot: i64) -> i64 {
    START_NS + slot * HOUR_NS - if slot < SLOTS / 2 { 28 * 24 * HOUR_NS } else { 0 }
}

impl Key {
    /// Returns the key of a stored row, or `None` if the workload does not write such a row.
    pub fn parse(measurement: &[u8], series: &[u8], time: i64) -> Option<Self> {
        Some(Self {
            measurement: MEASUREMENTS.into_iter().find(|name| name.as_bytes() == measurement)?,
            series: str::from_utf8(series).ok()?.parse().ok()?,
            slot: (0..SLOTS).find(|slot| slot_time(*slot) == time)?,
        })
    }

    pub fn time(self) -> i64 {
        slot_time(self.slot)
    }

    fn is_string(self) -> bool {
        self.measurement == "t" && self.slot % 2 == 1
    }

    pub fn value(self, id: OperationId) -> Value {
        if self.is_string() { Value::String(id.to_string().into_bytes()) } else { Value::Integer(id as i64) }
    }

    pub fn line(self, id: OperationId) -> String {
        let value = if self.is_string() { format!("\"{id}\"") } else { format!("{id}i") };
        format!("{},s={} v={value} {}\n", self.measurement, self.series, self.time())
    }

    /// Returns the shard of this point, if its shard group exists.
    pub fn shard(self, meta: &ClusterMeta) -> Option<&ShardInfo> {
        let group = policy(meta)?.group_at(self.time())?;
        let key =
            SeriesKey::build(self.measurement.as_bytes(), &[(b"s", self.series.to_string().as_bytes())]);
        Some(group.shard_for(key.hash()))
    }
}

impl fmt::Display for Key {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}/{}/{}", self.measurement, self.series, self.slot)
    }
}

/// The kind of fault that destroyed data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cause {
    LostDirectory,
    Rollback,
    /// A rollback that has removed only the writes of the node's last second, which no peer need have seen.
    UnpolledRollback,
    DeletedHints,
    CorruptBlock,
    CorruptWal,
    /// A corrupt last record, which looks like a write that was never completed.
    CorruptWalTail,
    Removal,
}

/// One point of a write.
pub struct Point {
    pub key: Key,
    /// The shard that the coordinator chose, if it is known.
    pub shard: Option<ShardId>,
    /// The nodes that have ever been seen to store the point.
    pub stored_on: BTreeSet<NodeId>,
    /// Set if a fault destroyed the last copy. The point may still come back.
    pub destroyed_by: Option<Cause>,
}

pub enum Action {
    Write {
        level: Consistency,
        core: usize,
        points: Vec<Point>,
    },
    /// A delete, or the drop of a measurement or field. `undone` lists the shards whose every replica may
    /// have forgotten it.
    Delete {
        measurement: &'static str,
        series: Range<u64>,
        slots: Range<i64>,
        undone: BTreeSet<ShardId>,
    },
    DropDatabase,
}

pub struct Operation {
    pub action: Action,
    /// The coordinator's node index and process.
    pub node: usize,
    pub process: u64,
    /// Whether the nodes' hybrid logical clocks were known to agree at the start.
    pub clocks_agree: bool,
    pub start_ns: u64,
    /// The time by which the operation had its version. `None` while it runs, and if it timed out.
    pub end_ns: Option<u64>,
    pub is_acknowledged: bool,
}

impl Operation {
    /// Returns whether this operation certainly has a lower version than `later`.
    pub fn precedes(&self, later: &Self) -> bool {
        self.end_ns.is_some_and(|end_ns| end_ns + WRITE_SPACING_NS <= later.start_ns)
            && (later.clocks_agree || self.process == later.process)
    }

    pub fn acknowledged_by(&self, time_ns: u64) -> bool {
        self.is_acknowledged && self.end_ns.is_some_and(|end_ns| end_ns <= time_ns)
    }

    pub fn points(&self) -> &[Point] {
        if let Action::Write { points, .. } = &self.action { points } else { &[] }
    }

    pub fn points_mut(&mut self) -> &mut [Point] {
        if let Action::Write { points, .. } = &mut self.action { points } else { &mut [] }
    }

    pub fn has_level(&self, expected: Consistency) -> bool {
        matches!(self.action, Action::Write { level, .. } if level == expected)
    }

    /// Returns whether this is an [`Action::Delete`] that selects `key`.
    pub fn deletes(&self, key: Key) -> bool {
        matches!(&self.action, Action::Delete { measurement, series, slots, .. }
            if *measurement == key.measurement && series.contains(&key.series) && slots.contains(&key.slot))
    }
}

/// A point together with its write.
#[derive(Clone, Copy)]
pub struct Written<'a> {
    pub id: OperationId,
    pub write: &'a Operation,
    pub point: &'a Point,
}

impl fmt::Display for Written<'_> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (key, start_ms) = (self.point.key, self.write.start_ns / 1_000_000);
        let shard = self.point.shard.map_or("?".to_owned(), |shard| shard.0.to_string());
        write!(formatter, "{key} (shard {shard}, write #{} at {start_ms} ms)", self.id)
    }
}

#[derive(Default)]
pub struct History {
    pub operations: Vec<Operation>,
    /// The operations that are not writes.
    removals: Vec<OperationId>,
}

impl History {
    pub fn begin(&mut self, operation: Operation) -> OperationId {
        let id = self.operations.len();
        if operation.points().is_empty() {
            self.removals.push(id);
        }
        self.operations.push(operation);
        id
    }

    pub fn removals(&self) -> impl Iterator<Item = (OperationId, &Operation)> {
        self.removals.iter().map(|id| (*id, &self.operations[*id]))
    }

    /// Returns the points of all writes, including those that failed.
    pub fn points(&self) -> impl Iterator<Item = Written<'_>> {
        let operations = self.operations.iter().enumerate();
        operations
            .flat_map(|(id, write)| write.points().iter().map(move |point| Written { id, write, point }))
    }

    /// Returns the point that a stored value came from, or `None` if no client wrote it.
    pub fn origin(&self, key: Key, id: OperationId) -> Option<Written<'_>> {
        let write = self.operations.get(id)?;
        Some(Written { id, write, point: write.points().iter().find(|point| point.key == key)? })
    }

    /// Returns the acknowledged points that no delete or drop may have removed, each with its shard.
    pub fn undeleted<'a>(&'a self, meta: &'a ClusterMeta) -> Vec<(Written<'a>, &'a ShardInfo)> {
        let shards: BTreeMap<_, _> = meta.live_shards().map(|(_, shard)| (shard.id, shard)).collect();
        let may_be_deleted = |written: &Written<'_>| {
            self.removals()
                .any(|(_, delete)| delete.deletes(written.point.key) && !delete.precedes(written.write))
        };
        let kept = self.points().filter(|written| written.write.is_acknowledged && !may_be_deleted(written));
        kept.filter_map(|written| Some((written, *shards.get(&written.point.shard?)?))).collect()
    }

    /// Like [`History::undeleted`], but without the points whose last copy was destroyed.
    pub fn durable<'a>(&'a self, meta: &'a ClusterMeta) -> Vec<(Written<'a>, &'a ShardInfo)> {
        let mut points = self.undeleted(meta);
        points.retain(|(written, _)| written.point.destroyed_by.is_none());
        points
    }

    /// Returns whether `values` has the point, or a value that may have overwritten it.
    pub fn may_contain(&self, values: &Values, written: Written<'_>) -> bool {
        let stored = values.get(&written.point.key).and_then(|id| self.operations.get(*id));
        stored.is_some_and(|stored| !stored.precedes(written.write))
    }

    /// Returns whether `values` has the point, or a value that has certainly overwritten it.
    pub fn contains(&self, values: &Values, written: Written<'_>) -> bool {
        values.get(&written.point.key).is_some_and(|id| {
            *id == written.id || self.operations.get(*id).is_some_and(|stored| written.write.precedes(stored))
        })
    }
}
