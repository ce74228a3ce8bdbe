//! The replication status that each node reports, from which [`watermark`](super::watermark) derives the
//! progress of the cluster.
//!
//! The replication watermark is the timestamp below which all writes are on all their replicas. A gap is a
//! range of writes that a replica is missing and must fetch from other replicas, because no hints exist for
//! it.

use tidemark_engine::binary_struct;
use tidemark_engine::model::NodeId;
use tidemark_engine::task::join::join_all;

use crate::cores::{Cores, GapTimestamps, PendingReplication};

/// A write of this age has been replicated to, or hinted for, every owner. Longer than the write timeout.
pub(crate) const REPLICATION_WINDOW_NS: u64 = 15_000_000_000;

/// A node's replication progress, returned by the status RPC. All timestamps are hybrid logical clock (HLC)
/// timestamps.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct ReplicationStatus {
    /// The timestamp at which the node started. It changes with every restart.
    pub incarnation: u64,
    /// The node's metadata index. If a delete has left `pending` before all nodes applied it, the metadata at
    /// this index lists it as a pending delete.
    pub index: u64,
    /// The node's current HLC timestamp.
    pub clock: u64,
    /// The persisted upper bound of the node's clock. No watermark may pass it, because after a restart the
    /// node may resume its clock from this value.
    pub ceiling: u64,
    /// All writes below this timestamp that the node coordinated are replicated or hinted.
    pub replicated_until: u64,
    /// All writes below this timestamp that the node received from other coordinators are replicated or
    /// hinted.
    pub others_replicated_until: u64,
    /// For each peer, the timestamp of the oldest write or delete that this node has yet to deliver to it.
    pub pending: Vec<(NodeId, u64)>,
    /// Nodes that this node knows to be lagging. Relayed because a lagging node may be unable to reach the
    /// peer that holds its hints.
    pub lagging: Vec<NodeId>,
    /// The ranges of missing writes that this node has recorded, for itself or for other nodes.
    pub gaps: GapTimestamps,
    /// The node has received every write below this timestamp that peers push to it, directly or as hints.
    pub received_until: u64,
    /// Whether the node is under heavy ingest.
    pub is_busy: bool,
}

binary_struct!(ReplicationStatus {
    incarnation,
    index,
    clock,
    ceiling,
    replicated_until,
    others_replicated_until,
    pending,
    lagging,
    gaps,
    received_until,
    is_busy
});

impl ReplicationStatus {
    /// Returns the timestamp of the oldest write or delete that the reporting node has yet to deliver to
    /// `node`.
    pub(super) fn oldest_pending_for(&self, node: NodeId) -> Option<u64> {
        timestamp_for_node(&self.pending, node)
    }

    /// Returns the oldest timestamp that `node` is known to be missing, whether pending or in a gap.
    pub(super) fn oldest_missing_on(&self, node: NodeId) -> Option<u64> {
        self.oldest_pending_for(node).into_iter().chain(timestamp_for_node(&self.gaps.since, node)).min()
    }
}

fn timestamp_for_node(timestamps: &[(NodeId, u64)], node: NodeId) -> Option<u64> {
    timestamps.iter().find(|(id, _)| *id == node).map(|(_, timestamp)| *timestamp)
}

/// Returns this node's status, or `None` if it is not available yet.
pub(crate) async fn local_status(cores: &Cores) -> Option<ReplicationStatus> {
    local_status_and_woken_nodes(cores).await.map(|(status, _)| status)
}

/// Returns this node's status, and the dormant nodes from which new writes have arrived ("woken" nodes). A
/// node is dormant if it is unreachable and all writes received from it have been queued as hints for their
/// other owners. New writes can still arrive if it restarts and stops again between two status polls.
pub(super) async fn local_status_and_woken_nodes(cores: &Cores) -> Option<(ReplicationStatus, Vec<NodeId>)> {
    let mut total: Option<PendingReplication> = None;
    for pending in join_all((0..cores.count()).map(|core| cores.pending_replication(core)).collect()).await {
        let pending = pending.ok()??;
        total = Some(match total {
            Some(so_far) => so_far.merge(pending),
            None => pending,
        });
    }
    let PendingReplication { timestamp: clock, replicated_until, oldest_pending, received, gaps, is_busy } =
        total?;
    let progress = cores.cluster_progress();
    let woken = || progress.dormant.iter().filter(|(node, since)| received.get(node) >= Some(since));
    let status = ReplicationStatus {
        incarnation: cores.start_timestamp(),
        index: cores.view().current().index,
        clock,
        ceiling: cores.hlc_upper_bound(),
        replicated_until,
        others_replicated_until: woken().map(|(_, since)| *since).fold(progress.replicated_until, u64::min),
        pending: oldest_pending.into_iter().collect(),
        lagging: progress.oldest_missing.iter().map(|(node, _)| *node).collect(),
        gaps,
        received_until: progress.arrived_until,
        is_busy,
    };
    Some((status, woken().map(|(node, _)| *node).collect()))
}
