//! A node's account of its own state.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_lite::future::yield_now;
use tidemark_engine::binary_struct;
use tidemark_engine::model::binary::{decode_exact, decode_prefix, encode};
use tidemark_engine::model::{NodeId, ShardId};
use tidemark_meta::{ClusterMeta, RaftStatus};

use super::SHARDS_PER_YIELD;
use crate::cluster::{Nodes, RpcMethod};
use crate::cores::{CopyProgress, CoreReply, CoreRequest, Cores, FileRequest};

/// A node that takes longer counts as unreachable.
const REPORT_TIMEOUT: Duration = Duration::from_secs(3);

/// The request for the free space has background priority, and must not make a busy node look unreachable.
const FREE_SPACE_TIMEOUT: Duration = Duration::from_secs(1);

/// The response to [`RpcMethod::NodeReport`].
#[derive(Debug, Clone, Default)]
pub(super) struct NodeReport {
    /// The node's metadata index.
    pub index: u64,
    pub raft: RaftStatus,
    pub is_fenced: bool,
    /// Why the node cannot store writes, or is about to stop doing so.
    pub problem: Option<String>,
    /// The peers that it cannot reach.
    pub unreachable: Vec<NodeId>,
    /// The time since each node last responded to this process.
    pub contact_ages_ns: Vec<(NodeId, u64)>,
    /// The time since its replicas last had everything that each node had.
    pub in_sync_ages_ns: Vec<(NodeId, u64)>,
    /// Its replicas that are corrupt or not known to be current, sorted.
    pub stale_shards: Vec<ShardId>,
    pub copies: Vec<CopyProgress>,
    pub used_bytes: u64,
    pub hint_bytes: u64,
    pub free_bytes: Option<u64>,
}

binary_struct!(NodeReport {
    index,
    raft,
    is_fenced,
    problem,
    unreachable,
    contact_ages_ns,
    in_sync_ages_ns,
    stale_shards,
    copies,
    used_bytes,
    hint_bytes,
    free_bytes
});

impl NodeReport {
    pub(super) fn contact_age_ns(&self, peer: NodeId) -> Option<u64> {
        Some(self.contact_ages_ns.iter().find(|(node, _)| *node == peer)?.1)
    }

    pub(super) fn in_sync_age_ns(&self, peer: NodeId) -> Option<u64> {
        Some(self.in_sync_ages_ns.iter().find(|(node, _)| *node == peer)?.1)
    }
}

/// Handles [`RpcMethod::NodeReport`].
pub(crate) async fn serve(cores: &Cores) -> Option<Vec<u8>> {
    Some(encode(&local_report(cores).await?))
}

/// Returns `None` if the node does not respond in time.
pub(super) async fn fetch(cores: &Cores, nodes: Option<&dyn Nodes>, node: NodeId) -> Option<NodeReport> {
    let request = async {
        if node.0 == cores.node() {
            return local_report(cores).await;
        }
        decode_prefix(&nodes?.call(node, RpcMethod::NodeReport, Vec::new(), REPORT_TIMEOUT).await.ok()?).ok()
    };
    cores.runtime().timeout(REPORT_TIMEOUT, request).await?
}

async fn local_report(cores: &Cores) -> Option<NodeReport> {
    let Ok(CoreReply::ClusterActivity(raft, copies)) = cores.call(0, CoreRequest::ClusterActivity).await
    else {
        return None;
    };
    let (mut used_bytes, mut hint_bytes) = (0, 0);
    for core in 0..cores.count() {
        let stats = cores.stats(core).await.ok()?;
        used_bytes += stats.store.tsm_bytes_now + stats.store.wal_bytes_now;
        hint_bytes += stats.counters.hint_bytes_now;
    }
    let free_space = cores.run_file_request(0, FileRequest::FreeSpace);
    let free_space = cores.runtime().timeout(FREE_SPACE_TIMEOUT, free_space).await;
    let (meta, progress, now_ns) =
        (cores.view().current(), cores.cluster_progress(), cores.runtime().monotonic_ns());
    let ages = |times: &BTreeMap<NodeId, u64>| {
        times.iter().map(|(node, ns)| (*node, now_ns.saturating_sub(*ns))).collect()
    };
    Some(NodeReport {
        index: meta.index,
        raft,
        is_fenced: cores.fence_reason().is_some(),
        problem: cores
            .alerts()
            .await
            .into_iter()
            .next()
            .or_else(|| cores.is_stopping().then(|| "shutting down".to_owned())),
        contact_ages_ns: ages(&progress.last_contact_ns),
        in_sync_ages_ns: ages(&progress.last_in_sync_ns),
        unreachable: progress.unreachable.iter().map(|(node, _)| *node).collect(),
        stale_shards: stale_shards(cores, &meta).await,
        copies,
        used_bytes,
        hint_bytes,
        free_bytes: free_space.and_then(|response| decode_exact(&response.ok()?).ok()),
    })
}

async fn stale_shards(cores: &Cores, meta: &ClusterMeta) -> Vec<ShardId> {
    let (local, progress, mut stale) = (NodeId(cores.node()), cores.cluster_progress(), Vec::new());
    let is_expired =
        progress.valid_until_ns.is_some_and(|until_ns| until_ns <= cores.runtime().monotonic_ns());
    for (at, (_, shard, _)) in meta.shards_on(local).enumerate() {
        if is_expired || progress.replica_staleness(local, shard) > 0 || progress.is_corrupt(local, shard.id)
        {
            stale.push(shard.id);
        }
        if at.is_multiple_of(SHARDS_PER_YIELD) {
            yield_now().await;
        }
    }
    stale.sort_unstable();
    stale
}
