//! One core's part of a node's replication status. Timestamps are those of the hybrid logical clock (HLC).

use std::collections::BTreeMap;

use tidemark_engine::data::NodeId;
use tidemark_engine::store::ReplicaChanges;

/// Asks a core for a [`CoreReport`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReportRequest {
    /// Only the replicas of shards that this node also owns are reported.
    pub caller: NodeId,
    /// The core first raises its fence to this timestamp.
    pub fence: u64,
    /// The caller is waiting for this node to promise that it sends nothing below this timestamp.
    pub promise_wanted: u64,
    /// Where the last report ended. If `None`, no replicas are reported.
    pub cursor: Option<u64>,
    /// The spans of coverage that all cores together may report.
    pub spans_max: u64,
}

impl ReportRequest {
    /// Keeps a status near a megabyte.
    pub(crate) const SPANS_MAX: u64 = 32_768;
}

/// What a core has yet to send to other nodes, and what its replicas hold.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CoreReport {
    /// All versions that the core issues later have a greater timestamp.
    pub clock: u64,
    /// The timestamp of the oldest write or delete that the core is still coordinating, or else `clock`.
    pub in_flight_since: u64,
    /// For each node, the timestamp of the oldest write or delete that is in flight or queued as a hint.
    pub pending: BTreeMap<NodeId, u64>,
    /// The core's metadata index.
    pub index: u64,
    pub changes: ReplicaChanges,
    /// All writes and deletes that the core found at startup have a lower timestamp. `u64::MAX` if the node
    /// has lost some, and its peers need not report that.
    pub recovered_until: u64,
    /// Whether the core is ingesting fast enough to write a data file within seconds. If the watermark
    /// advances first, that file need not store row versions.
    pub is_busy: bool,
    pub backlog: Backlog,
}

/// The work of a core that would be lost if its node left the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Backlog {
    /// Whether a write, a delete or a loss report is in flight.
    pub is_coordinating: bool,
    pub hint_targets: Vec<NodeId>,
    pub has_late_points: bool,
}
