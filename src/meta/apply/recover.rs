//! Derives the metadata of a recovered cluster. It runs offline on one node, so it is not a logged command.

use std::collections::BTreeMap;
use std::sync::Arc;

use tidemark_engine::data::{NodeId, ShardId, Version};

use super::access::{data_nodes, for_each_live_group};
use super::{apply, losses};
use crate::{ClusterMeta, Command, Feature, LossCause, MetaError, OwnerState, Recovery, ShardInfo};

/// How many ids and indexes are skipped, because the lost majority may have allocated some that the survivor
/// never saw. A kept node may have files and hints with them. The gaps cover months of heavy use.
const SKIPPED_IDS: u64 = 10_000_000;
const SKIPPED_INDEXES: u64 = 1_000_000_000;

/// Skips `known` ids of each kind, and then a gap for those that nobody knows of.
pub(super) fn skip_ids(meta: &mut ClusterMeta, known: u64) {
    for last in [&mut meta.last_id, &mut meta.last_shard_group_id, &mut meta.last_shard_id] {
        *last = last.saturating_add(known).saturating_add(SKIPPED_IDS);
    }
}

/// Returns whether `staying` includes no owner with a full copy of the shard.
pub(crate) fn is_lost(shard: &ShardInfo, staying: &[NodeId]) -> bool {
    !shard.owners.iter().any(|owner| owner.state != OwnerState::Joining && staying.contains(&owner.node))
}

/// Reduces the cluster to the nodes in `staying`, which include `survivor` and a data node.
pub(crate) fn recover(
    former: &ClusterMeta,
    last_entry: (u64, u64),
    survivor: NodeId,
    staying: &[NodeId],
    cluster_id: u64,
    now: i64,
) -> Result<ClusterMeta, MetaError> {
    let mut meta = former.clone();
    (meta.cluster_id, meta.index) = (cluster_id, last_entry.1 + SKIPPED_INDEXES);
    meta.feature_level = meta.feature_level.max(Feature::Operations.level());
    skip_ids(&mut meta, 0);
    staying.iter().for_each(|node| meta.topology.end_decommission(*node));
    report_lost_shards(&mut meta, staying, now);
    promote_partial_replicas(&mut meta, staying);

    let deletes = std::mem::take(&mut meta.pending_deletes);
    let removed = Vec::from_iter(former.nodes.iter().filter(|node| !staying.contains(&node.id)).cloned());
    for id in removed.iter().map(|node| node.id) {
        let successors = data_nodes(&meta).into_iter().filter(|node| staying.contains(node)).collect();
        let version = Version::new(now as u64, survivor.0);
        apply(&mut meta, &Command::AbandonNode { id, accepted_index: u64::MAX, successors, version, now })?;
    }
    // The lost majority may have acknowledged any of these, so all are completed.
    for mut delete in deletes {
        delete.is_acknowledged = true;
        delete.remaining.retain(|node| staying.contains(node));
        meta.pending_deletes.extend((!delete.remaining.is_empty()).then_some(delete));
    }

    reset_members(&mut meta, survivor);
    let kept = meta.nodes.iter().map(|node| node.id).filter(|node| *node != survivor).collect();
    let (former_cluster, index) = (former.cluster_id, meta.index);
    Arc::make_mut(&mut meta.recoveries).push(Recovery {
        former_cluster,
        last_entry,
        index,
        survivor,
        kept,
        removed,
    });
    Ok(meta)
}

/// Reports these first, because the list of losses is limited. Each is attributed to the owner that is
/// removed last, whose removal would otherwise report it a second time.
fn report_lost_shards(meta: &mut ClusterMeta, staying: &[NodeId], now: i64) {
    let mut by_node = BTreeMap::<NodeId, Vec<ShardId>>::new();
    for (_, shard) in meta.live_shards().filter(|(_, shard)| is_lost(shard, staying)) {
        if let Some(owner) = shard.owners.iter().rfind(|owner| owner.state != OwnerState::Joining) {
            by_node.entry(owner.node).or_default().push(shard.id);
        }
    }
    for (node, shards) in by_node {
        losses::report(meta, node, LossCause::LostShard, &shards, now);
    }
}

/// Lets the joining owners of lost shards serve. They have the latest writes, and may have a complete copy.
fn promote_partial_replicas(meta: &mut ClusterMeta, staying: &[NodeId]) {
    for_each_live_group(meta, |group| {
        for shard in Arc::make_mut(group).shards.iter_mut().filter(|shard| is_lost(shard, staying)) {
            let owners = shard.owners.iter_mut().filter(|owner| staying.contains(&owner.node));
            owners.for_each(|owner| owner.state = OwnerState::Serving);
        }
    });
}

fn reset_members(meta: &mut ClusterMeta, survivor: NodeId) {
    for info in &mut meta.members {
        // A Raft message of one history is then never addressed to a member of the other.
        info.member = info.member.wrapping_add(meta.cluster_id) | 1;
        if info.node != survivor {
            // The node may have registered later processes, which is no sign of a rollback.
            info.incarnation = 0;
        }
    }
    // Kept nodes register their roles again. Until then, the only voter must not wait for them.
    meta.nodes.iter_mut().filter(|node| node.id != survivor).for_each(|node| node.is_meta = false);
}

#[cfg(test)]
mod tests {
    use super::super::owners::restart_copies;
    use super::super::owners::tests::{cluster, owners};
    use super::*;

    #[test]
    fn joining_survivor_serves_its_partial_replicas() {
        let (mut former, survivor) = (cluster(2), NodeId(1));
        restart_copies(&mut former, survivor);
        let meta =
            recover(&former, (1, former.index), survivor, &[survivor], 7, 0).expect("failed to recover");
        assert_eq!(owners(&meta), vec![vec![(1, OwnerState::Serving)]; 2]);
        assert_eq!(former.shards_dropped_in(&meta), []);
        let report = &meta.losses.reports[0];
        assert_eq!((report.cause, report.shards.len()), (LossCause::LostShard, 2));
    }
}
