//! Applies [`Command::ChangeOwners`](crate::Command::ChangeOwners) and
//! [`Command::FinishCopies`](crate::Command::FinishCopies).

use tidemark_engine::data::{NodeId, ShardGroupId, ShardId};

use super::access::live_group_mut;
use crate::command::OwnerChange;
use crate::data::{ClusterMeta, OwnerState, ShardOwner};

pub(super) fn change_owners(meta: &mut ClusterMeta, changes: &[OwnerChange]) {
    let (epoch, nodes) = (meta.index, meta.placement_nodes());
    for change in changes.iter().filter(|change| is_valid(change, &nodes)) {
        let Some(group) = live_group_mut(meta, change.group) else { continue };
        let Some(shard) = group.shards.iter_mut().find(|shard| **shard == change.before) else { continue };
        (shard.owners, shard.epoch) = (change.owners.clone(), epoch);
        shard.sort_owners();
        if !group.has_replica_on(group.type_authority) {
            group.move_type_authority(&[]);
        }
    }
}

/// A shard's epoch changes only if it has a leaving owner, which may stop serving at this point.
pub(super) fn finish_copies(meta: &mut ClusterMeta, node: NodeId, shards: &[(ShardGroupId, ShardId, u64)]) {
    let index = meta.index;
    for &(group_id, id, epoch) in shards {
        let Some(group) = live_group_mut(meta, group_id) else { continue };
        let Some(shard) = group.shards.iter_mut().find(|it| (it.id, it.epoch) == (id, epoch)) else {
            continue;
        };
        let mut joining = shard.owners.iter_mut().filter(|owner| owner.state == OwnerState::Joining);
        let Some(owner) = joining.find(|owner| owner.node == node) else { continue };
        owner.state = OwnerState::Serving;
        if shard.owners.iter().any(|owner| owner.state == OwnerState::Leaving) {
            shard.epoch = index;
        }
    }
}

/// A new owner must start as joining, on one of `nodes`. A serving owner must first become leaving, and the
/// shard must keep an owner that serves.
fn is_valid(OwnerChange { before, owners, .. }: &OwnerChange, nodes: &[NodeId]) -> bool {
    let is_allowed = |owner: &ShardOwner| match before.owner(owner.node) {
        Some(old) => old.slot == owner.slot,
        None => owner.state == OwnerState::Joining && nodes.contains(&owner.node),
    };
    let has = |state| owners.iter().any(|owner| owner.state == state);
    owners.iter().all(is_allowed)
        && before.serving_replicas().all(|node| owners.iter().any(|owner| owner.node == node))
        && (has(OwnerState::Serving) || has(OwnerState::Leaving) && has(OwnerState::Joining))
}
