//! The commands that moved shards before [`Command::ChangeOwners`](crate::Command::ChangeOwners).
//!
//! The new owner starts as `Joining` and copies the shard, while the old owner keeps serving it. After the
//! copy, the old owner only receives writes from nodes with stale metadata. It is removed once every node has
//! seen the change.

use tidemark_engine::data::{NodeId, ShardGroupId, ShardId};

use super::access::live_group_mut;
use crate::command::ShardMove;
use crate::data::*;

/// Starts `moves`, skipping any that are no longer possible.
pub(crate) fn move_shards(meta: &mut ClusterMeta, moves: &[ShardMove]) {
    let epoch = meta.index;
    for ShardMove { group, shard, from, to } in moves {
        if meta.node(*to).is_none_or(|node| !node.is_data) {
            continue;
        }
        let Some(group) = live_group_mut(meta, *group) else { continue };
        let slot = group.next_slot(*to);
        let is_possible = |candidate: &&mut ShardInfo| {
            candidate.id == *shard
                && !candidate.is_moving()
                && candidate.has_replica_on(*from)
                && !candidate.has_replica_on(*to)
        };
        let Some(shard) = group.shards.iter_mut().find(is_possible) else { continue };
        let leaving = shard.owners.iter_mut().filter(|owner| owner.node == *from);
        leaving.for_each(|owner| owner.state = OwnerState::Leaving);
        shard.owners.push(ShardOwner { node: *to, slot, state: OwnerState::Joining });
        shard.sort_owners();
        shard.epoch = epoch;
    }
}

pub(crate) fn finish_moves(meta: &mut ClusterMeta, owners: &[(ShardGroupId, ShardId, NodeId)]) {
    for (group, shard, node) in owners {
        remove_owner(meta, *group, *shard, *node, OwnerState::Leaving);
    }
}

/// Removes a replica that is corrupt or differs from the others, unless it is the only serving one. The
/// leader later assigns a new owner to the shard.
pub(crate) fn drop_replica(meta: &mut ClusterMeta, group: ShardGroupId, shard: ShardId, node: NodeId) {
    remove_owner(meta, group, shard, node, OwnerState::Serving);
}

/// Removes an owner that is in `state` from a shard, provided that another owner has a complete replica.
fn remove_owner(
    meta: &mut ClusterMeta,
    group: ShardGroupId,
    shard: ShardId,
    node: NodeId,
    state: OwnerState,
) {
    let epoch = meta.index;
    let Some(group) = live_group_mut(meta, group) else { return };
    let Some(shard) = group.shards.iter_mut().find(|candidate| candidate.id == shard) else { return };
    let has_other_replica =
        shard.owners.iter().any(|owner| owner.node != node && owner.state == OwnerState::Serving);
    let is_needed = |owner: &ShardOwner| state == OwnerState::Leaving && shard.serves(owner);
    if !has_other_replica || shard.owner(node).is_none_or(|owner| owner.state != state || is_needed(owner)) {
        return;
    }
    shard.owners.retain(|owner| owner.node != node);
    shard.epoch = epoch;
    if !group.has_replica_on(group.type_authority) {
        group.move_type_authority(&[]);
    }
}

#[cfg(test)]
mod tests {
    use super::super::apply;
    use super::super::owners::needs_owners;
    use super::super::owners::tests::{add_node, cluster, owners};
    use super::*;
    use crate::Command;

    #[test]
    fn leaving_owner_stays_if_its_replacement_is_removed() {
        let mut meta = cluster(2);
        add_node(&mut meta, 3);
        let (group, shard) = meta
            .live_shards()
            .map(|(group, shard)| (group.id, shard.id))
            .next()
            .expect("the cluster has no shards");
        let moves = vec![ShardMove { group, shard, from: NodeId(1), to: NodeId(3) }];
        apply(&mut meta, &Command::MoveShards { moves }).expect("failed to apply the command");
        assert_eq!(
            owners(&meta)[0],
            [(1, OwnerState::Leaving), (2, OwnerState::Serving), (3, OwnerState::Joining)]
        );
        let removable = vec![(group, shard, NodeId(1))];
        apply(&mut meta, &Command::FinishMoves { owners: removable }).expect("failed to apply the command");
        apply(&mut meta, &Command::RemoveNode { id: NodeId(3) }).expect("failed to remove node 3");
        assert_eq!(owners(&meta)[0], [(1, OwnerState::Serving), (2, OwnerState::Serving)]);
    }

    #[test]
    fn corrupt_replica_is_dropped_only_if_another_exists() {
        let mut meta = cluster(2);
        let (group, shard) = meta
            .live_shards()
            .map(|(group, shard)| (group.id, shard.id))
            .next()
            .expect("the cluster has no shards");
        for (node, remaining) in [(1, vec![2]), (2, vec![2])] {
            apply(&mut meta, &Command::DropReplica { group, shard, node: NodeId(node) })
                .expect("failed to apply the command");
            assert_eq!(owners(&meta)[0].iter().map(|(node, _)| *node).collect::<Vec<_>>(), remaining);
        }
        assert!(needs_owners(&meta, &[]), "the shard needs a new replica");
    }
}
