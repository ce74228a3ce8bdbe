//! The status that nodes exchange about once a second: what a node may still send, and what its replicas
//! hold. The [`tracker`](super::tracker) derives everything else from it.
//!
//! Timestamps are those of the hybrid logical clock (HLC) that versions writes.

use std::collections::BTreeMap;
use std::time::Duration;

use tidemark_engine::binary_struct;
use tidemark_engine::data::binary::{BinaryCodec, Malformed, decode_prefix, encode};
use tidemark_engine::data::replica_state::ReplicaState;
use tidemark_engine::data::{NodeId, ShardId};
use tidemark_engine::task::join::join_all;

use super::clocks::ClockReading;
use crate::cluster::{Nodes, RpcMethod};
use crate::cores::{Availability, CLOCK_ERROR_MAX_NS, Cores, ReplicaHealth, ReportRequest};

/// A node that takes longer to return its status counts as unreachable.
pub(crate) const STATUS_TIMEOUT: Duration = Duration::from_millis(1_500);

/// The request of [`RpcMethod::ReplicationStatus`]. The default changes nothing and asks for no replicas.
#[derive(Debug, Clone, PartialEq, Default)]
pub(crate) struct StatusRequest {
    /// No node will send a batch below this timestamp, so the responder refuses such batches from now on.
    pub fence: u64,
    /// The caller is waiting for the responder's promise to reach this timestamp.
    pub promise_wanted: u64,
    /// The cursor of the last status. If it is from another incarnation, all replicas are reported.
    pub cursor: Option<Cursor>,
    /// Lowers [`ReportRequest::SPANS_MAX`], for a narrow link.
    pub spans_max: Trailing<Option<u64>>,
}

/// A position in the sequence of changes to a node's replicas.
#[derive(Debug, Clone, PartialEq, Default)]
pub(crate) struct Cursor {
    /// The timestamp at which the node started. It changes with every restart.
    pub incarnation: u64,
    pub by_core: Vec<u64>,
}

/// The response to [`RpcMethod::ReplicationStatus`].
#[derive(Debug, Clone, PartialEq, Default)]
pub(crate) struct ReplicationStatus {
    /// The node's metadata index. If `promise` has passed a delete that some node has not applied, the
    /// metadata at this index lists it as pending.
    pub index: u64,
    /// The members in the node's metadata.
    pub members: Vec<NodeId>,
    pub clock: u64,
    /// The node will send no write or delete below this timestamp, even after a restart.
    pub promise: u64,
    /// The timestamp of the oldest write or delete that the node is still coordinating, or else `clock`.
    pub in_flight_since: u64,
    /// For each node, the timestamp of the oldest write or delete that this node has yet to deliver to it.
    pub pending: Vec<(NodeId, u64)>,
    /// The node's replicas gain no more batches below this timestamp, except by a repair.
    pub fenced_until: u64,
    /// The replicas that changed after the request's cursor, of the shards that the caller also owns.
    pub replicas: Vec<(ShardId, ReplicaState)>,
    pub cursor: Cursor,
    /// False if more replicas have changed than fit into one status.
    pub is_complete: bool,
    pub health: ReplicaHealth,
    /// All serving replicas on the node have every write below this timestamp.
    pub complete_until: u64,
    /// Whether the node is under heavy ingest.
    pub is_busy: bool,
    /// The timestamp just after the newest write or delete that the node has stored, with its shard.
    pub newest: Option<(u64, ShardId)>,
    /// All writes and deletes that the process found at startup have a lower timestamp. It reveals a rollback
    /// if it is below an earlier process's `newest`. `u64::MAX` if peers need not report one.
    pub recovered_until: u64,
    pub time_of_day: ClockReading,
    pub availability: Availability,
    /// The other owners contain all that the node had stored this long ago.
    pub shared_age_ns: Trailing<Option<u64>>,
}

/// A field at the end of a message, which earlier releases omit.
#[derive(Debug, Clone, PartialEq, Default)]
pub(crate) struct Trailing<T>(pub T);

impl<T: BinaryCodec + Default> BinaryCodec for Trailing<T> {
    fn put(&self, out: &mut Vec<u8>) {
        self.0.put(out);
    }

    fn take(bytes: &mut &[u8]) -> Result<Self, Malformed> {
        if bytes.is_empty() { Ok(Self::default()) } else { T::take(bytes).map(Self) }
    }
}

binary_struct!(StatusRequest { fence, promise_wanted, cursor, spans_max });
binary_struct!(Cursor { incarnation, by_core });
binary_struct!(ReplicationStatus {
    index,
    members,
    clock,
    promise,
    in_flight_since,
    pending,
    fenced_until,
    replicas,
    cursor,
    is_complete,
    health,
    complete_until,
    is_busy,
    newest,
    recovered_until,
    time_of_day,
    availability,
    shared_age_ns
});

impl ReplicationStatus {
    /// Returns the timestamp of the oldest write or delete that the reporting node has yet to deliver to
    /// `node`.
    pub(super) fn oldest_pending_for(&self, node: NodeId) -> Option<u64> {
        self.pending.iter().find(|(id, _)| *id == node).map(|(_, timestamp)| *timestamp)
    }
}

/// Returns another node's status, or `None` if it does not respond or is still starting.
pub(crate) async fn peer_status(
    cores: &Cores,
    nodes: &dyn Nodes,
    node: NodeId,
    request: &StatusRequest,
) -> Option<ReplicationStatus> {
    let (requested_at, requested_ns) = (cores.next_version().timestamp, cores.runtime().monotonic_ns());
    // The call's own timeout does not include the time that it takes to connect.
    let call = nodes.call(node, RpcMethod::ReplicationStatus, encode(request), STATUS_TIMEOUT);
    let response = cores.runtime().timeout(STATUS_TIMEOUT, call).await?;
    let status = decode_prefix::<Option<ReplicationStatus>>(&response.ok()?).ok()??;
    cores.observe_timestamp(status.clock);
    let (clock, now_ns) = (cores.clock(), cores.runtime().monotonic_ns());
    let (history, tolerance_ns) = status.time_of_day.hlc().unwrap_or((clock.history(), CLOCK_ERROR_MAX_NS));
    // A peer that was behind either still is, or has recorded a mismatch when it caught up.
    if requested_at.saturating_sub(status.clock) > tolerance_ns {
        clock.record_mismatch(requested_at);
    }
    match cores.has_steady_lease() {
        true => clock.merge_history(history, now_ns),
        false => clock.rejoin(clock.history().generation, history, now_ns),
    }
    clock.record_accuracy(now_ns - requested_ns);
    Some(status)
}

/// Handles [`RpcMethod::ReplicationStatus`]. Returns `None` if the request cannot be decoded.
pub(crate) async fn serve(cores: &Cores, caller: NodeId, body: &[u8]) -> Option<Vec<u8>> {
    Some(encode(&local_status(cores, caller, &decode_prefix(body).ok()?).await))
}

/// Returns this node's status for `caller`, or `None` while the node is starting.
pub(crate) async fn local_status(
    cores: &Cores,
    caller: NodeId,
    request: &StatusRequest,
) -> Option<ReplicationStatus> {
    let StatusRequest { fence, promise_wanted, cursor, spans_max } = request;
    let incarnation = cores.start_timestamp();
    let spans_max = spans_max.0.unwrap_or(u64::MAX).clamp(1, ReportRequest::SPANS_MAX);
    let position = |cursor: &Cursor, core: usize| {
        cursor.by_core.get(core).copied().filter(|_| cursor.incarnation == incarnation).unwrap_or(0)
    };
    let reports = (0..cores.count()).map(|core| {
        let cursor = cursor.as_ref().map(|cursor| position(cursor, core));
        let request =
            ReportRequest { caller, fence: *fence, promise_wanted: *promise_wanted, cursor, spans_max };
        cores.replication_report(core, request)
    });
    let (progress, meta) = (cores.cluster_progress(), cores.view().current());
    let mut status = ReplicationStatus {
        members: meta.nodes.iter().map(|node| node.id).collect(),
        clock: u64::MAX,
        in_flight_since: u64::MAX,
        fenced_until: u64::MAX,
        cursor: Cursor { incarnation, by_core: Vec::new() },
        is_complete: true,
        health: progress.health.get(&NodeId(cores.node())).cloned().unwrap_or_default(),
        complete_until: progress.complete_until,
        availability: cores.availability(),
        shared_age_ns: Trailing(
            progress.shared_ns.map(|ns| cores.runtime().monotonic_ns().saturating_sub(ns)),
        ),
        ..ReplicationStatus::default()
    };
    let mut pending = BTreeMap::new();
    for report in join_all(reports.collect()).await {
        let report = report.ok()??;
        status.index = status.index.max(report.index);
        status.clock = status.clock.min(report.clock);
        status.in_flight_since = status.in_flight_since.min(report.in_flight_since);
        for (node, timestamp) in report.pending {
            pending.entry(node).and_modify(|oldest| *oldest = timestamp.min(*oldest)).or_insert(timestamp);
        }
        status.fenced_until = status.fenced_until.min(report.changes.fenced_until);
        status.replicas.extend(report.changes.states);
        status.cursor.by_core.push(report.changes.cursor);
        status.is_complete &= report.changes.is_complete;
        status.is_busy |= report.is_busy;
        status.newest = status.newest.max(report.changes.newest);
        status.recovered_until = status.recovered_until.max(report.recovered_until);
    }
    // This follows the cores' reports, so that it covers any jump of the clock that they include.
    status.time_of_day = ClockReading::now(cores);
    // After a restart, the node may resume its clock from the persisted upper bound.
    status.promise = pending.values().copied().fold(status.clock.min(cores.hlc_upper_bound()), u64::min);
    status.pending = pending.into_iter().collect();
    Some(status)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn status_of_the_last_release_has_normal_availability() {
        // The last release sends none of the three last fields.
        let time_of_day = decode_prefix(&[0; 64]).expect("failed to decode a clock reading");
        let status =
            ReplicationStatus { time_of_day, availability: Availability::Stopping, ..Default::default() };
        let bytes = encode(&status);
        assert_eq!(decode_prefix(&bytes), Ok(status));
        let released_len = bytes.len() - encode(&(time_of_day, Availability::Stopping, None::<u64>)).len();
        assert_eq!(decode_prefix(&bytes[..released_len]), Ok(ReplicationStatus::default()));
    }
}
