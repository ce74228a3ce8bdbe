//! Decides which leaving owners may delete their replicas at the end of a move.
//!
//! A finished copy is not enough, because the new owner may have failed since. The leader asks each replica
//! that will remain to confirm that it is healthy, and keeps the leaving owner unless all of them do.

use std::collections::BTreeSet;
use std::time::Duration;

use tidemark_engine::Error;
use tidemark_engine::model::{NodeId, ShardGroupId, ShardId, ShardRef};
use tidemark_engine::task::join::join_all;
use tidemark_meta::ClusterMeta;
use tidemark_meta::apply::rebalance;

use super::shard_files::{FileResult, ShardFilesOp, call_owner};
use crate::cluster::{NodeState, Nodes};
use crate::cores::{CoreRequest, Cores};

/// Short, because the confirmations must still be true when the leader proposes the removal.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the leaving owners whose shards are healthy on all remaining replicas. No running query uses
/// metadata older than `drained_index`.
pub(super) async fn removable_owners(
    cores: &Cores,
    nodes: &dyn Nodes,
    meta: &ClusterMeta,
    drained_index: u64,
) -> Vec<(ShardGroupId, ShardId, NodeId)> {
    let mut leaving = rebalance::removable_owners(meta, drained_index);
    let confirmations = leaving.iter().flat_map(|&(group, shard, _)| {
        let info = meta.live_group(group).and_then(|group| group.shard(shard));
        info.into_iter().flat_map(|info| info.serving_replicas()).map(move |node| async move {
            (shard, is_confirmed(cores, nodes, ShardRef { shard, group }, node).await)
        })
    });
    let responses = join_all(confirmations.collect()).await;
    let unconfirmed: BTreeSet<ShardId> =
        responses.into_iter().filter_map(|(shard, is_confirmed)| (!is_confirmed).then_some(shard)).collect();
    leaving.retain(|(_, shard, _)| !unconfirmed.contains(shard));
    leaving
}

async fn is_confirmed(cores: &Cores, nodes: &dyn Nodes, shard: ShardRef, node: NodeId) -> bool {
    let request = async {
        match node == nodes.local_id() {
            true => confirm_healthy(cores, shard).await.is_ok(),
            false if nodes.state(node) == NodeState::Unreachable => false,
            false => call_owner(nodes, node, shard, ShardFilesOp::ConfirmHealthy).await.is_ok(),
        }
    };
    cores.runtime().timeout(CONFIRM_TIMEOUT, request).await == Some(true)
}

/// Succeeds if the local replica accepts writes and has caught up with every other owner, including the
/// leaving one.
pub(super) async fn confirm_healthy(cores: &Cores, shard: ShardRef) -> FileResult {
    let (meta, progress) = (cores.view().current(), cores.cluster_progress());
    let info =
        meta.live_group(shard.group).and_then(|group| group.shard(shard.shard)).ok_or(Error::Closed)?;
    let core = cores.core_of(info).ok_or(Error::Closed)?;
    let is_recent = progress.valid_until_ns.is_some_and(|until_ns| cores.runtime().monotonic_ns() < until_ns);
    if !is_recent || !progress.is_verified(NodeId(cores.node()), info) {
        return Err(Error::Invalid("the replica may be missing writes".to_owned()));
    }
    cores.execute(core, CoreRequest::CheckWritable).await?;
    Ok(Vec::new())
}
