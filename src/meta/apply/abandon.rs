//! Removes a dead node together with the shards that only it has. One command does both, so the node is never
//! a member that has to delete those shards, and keeps their files if it returns.

use std::sync::Arc;

use tidemark_engine::data::{NodeId, ShardId};

use super::access::{data_nodes, for_each_live_group};
use super::{losses, owners};
use crate::data::{ClusterMeta, OwnerState, ShardInfo, ShardOwner};
use crate::{LossCause, MetaError, Outcome};

/// Applies [`Command::AbandonNode`](crate::Command::AbandonNode).
pub(super) fn abandon_node(
    meta: &mut ClusterMeta,
    node: NodeId,
    accepted_index: u64,
    successors: &[NodeId],
    now: i64,
) -> Result<Outcome, MetaError> {
    let members = data_nodes(meta);
    let has_successors =
        !successors.is_empty() && successors.iter().all(|id| *id != node && members.contains(id));
    if !has_successors || meta.live_shards().any(|(_, it)| it.is_only_on(node) && it.epoch > accepted_index) {
        return Err(MetaError::Conflict);
    }
    let lost = Vec::from_iter(meta.only_replicas_on(node));
    losses::report(meta, node, LossCause::LostShard, &lost, now);
    losses::report_node(meta, node, LossCause::RemovedNode, now);

    let (epoch, mut last_id, mut outcome) = (meta.index, meta.last_shard_id, Outcome::default());
    for_each_live_group(meta, |group| {
        let positions =
            Vec::from_iter((0..group.shards.len()).filter(|at| group.shards[*at].is_only_on(node)));
        if positions.is_empty() {
            return;
        }
        let group = Arc::make_mut(group);
        outcome.dropped_shards.extend(positions.iter().map(|at| (group.id, group.shards[*at].id)));
        if positions.len() == group.shards.len() {
            group.deleted_at = Some(now);
            return;
        }
        for at in positions {
            last_id += 1;
            let successor = successors[(last_id % successors.len() as u64) as usize];
            let owner =
                ShardOwner { node: successor, slot: group.next_slot(successor), state: OwnerState::Serving };
            group.shards[at] = ShardInfo { id: ShardId(last_id), epoch, owners: vec![owner] };
        }
        if !group.has_replica_on(group.type_authority) {
            group.move_type_authority(&[node]);
        }
    });
    meta.last_shard_id = last_id;
    owners::remove_by_force(meta, node).map(|()| outcome)
}

#[cfg(test)]
mod tests {
    use super::super::apply;
    use super::super::owners::tests::{add_node, cluster, owners};
    use super::*;
    use crate::Command;
    use tidemark_engine::data::Version;

    fn abandon(
        meta: &mut ClusterMeta,
        id: u64,
        successor: u64,
        accepted_index: u64,
    ) -> Result<usize, MetaError> {
        let (id, successors) = (NodeId(id), vec![NodeId(successor)]);
        let command =
            Command::AbandonNode { id, accepted_index, successors, version: Version::new(7, 1), now: 9 };
        apply(meta, &command).map(|outcome| outcome.dropped_shards.len())
    }

    #[test]
    fn only_the_shards_without_another_replica_are_replaced() {
        let mut meta = cluster(3);
        assert_eq!(abandon(&mut meta, 3, 1, u64::MAX), Ok(0));
        let lost = Vec::from_iter(meta.only_replicas_on(NodeId(2)));
        assert_eq!(abandon(&mut meta, 2, 1, u64::MAX), Ok(2));
        assert_eq!(owners(&meta), vec![vec![(1, OwnerState::Serving)]; 6]);
        assert!(
            meta.live_shards().all(|(group, it)| group.type_authority == NodeId(1) && !lost.contains(&it.id))
        );
        let reports = meta.losses.reports.iter().filter(|report| report.cause == LossCause::LostShard);
        assert_eq!(Vec::from_iter(reports.flat_map(|report| &report.shards).map(|shard| shard.id)), lost);
        assert_eq!(meta.removals.len(), 1);
    }

    #[test]
    fn concurrent_removal_does_not_widen_the_accepted_loss() {
        let mut meta = cluster(3);
        let accepted_index = meta.index;
        assert_eq!(abandon(&mut meta, 3, 1, accepted_index), Ok(0));
        assert_eq!(abandon(&mut meta, 2, 1, accepted_index), Err(MetaError::Conflict));
        assert_eq!(abandon(&mut meta, 2, 3, u64::MAX), Err(MetaError::Conflict));
    }

    #[test]
    fn group_without_any_remaining_shard_is_deleted() {
        let mut meta = cluster(1);
        add_node(&mut meta, 9);
        assert_eq!(abandon(&mut meta, 1, 9, u64::MAX), Ok(2));
        assert_eq!(meta.live_shards().count(), 0);
    }
}
