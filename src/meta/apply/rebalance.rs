//! Rebalancing: moves shards to nodes that have fewer, such as a newly added node. The leader calls
//! [`plan_moves`] and proposes the result.
//!
//! The new owner starts as `Joining` and copies the shard, while the old owner keeps serving it. After the
//! copy, the old owner only receives writes from nodes with stale metadata. It is removed once every node has
//! seen the change.
//!
//! Only historical shards, whose time range is in the past, are moved. A shard's `epoch` is the metadata
//! index at which its owners last changed. An owner's `slot` selects the core that holds the replica. A
//! group's `type_authority` is the node that assigns the types of new fields.

use std::collections::BTreeMap;

use tidemark_engine::model::{NodeId, ShardGroupId, ShardId};

use super::access::live_group_mut;
use crate::command::{Outcome, ShardMove};
use crate::data::*;
use crate::shard_group;

/// Maximum number of concurrent moves. A copy can begin only some time after all nodes have learned about the
/// move, so moves are started in batches that share this wait.
const CONCURRENT_MOVES_MAX: usize = 16;

/// Plans moves that even out the number of historical shards per node. Returns none while earlier moves are
/// in progress, except for those that have not advanced since metadata index `stalled_index`.
pub fn plan_moves(
    meta: &ClusterMeta,
    unreachable: &[NodeId],
    stalled_index: u64,
    now: i64,
) -> Vec<ShardMove> {
    let nodes = meta.nodes.iter().filter(|node| node.is_data && !unreachable.contains(&node.id));
    let mut shard_counts: BTreeMap<NodeId, usize> = nodes.map(|node| (node.id, 0)).collect();
    let historical = || meta.live_shards().filter(|(group, _)| group.is_historical(now));
    let owners = historical().flat_map(|(_, shard)| &shard.owners);
    for owner in owners.filter(|owner| owner.state != OwnerState::Leaving) {
        shard_counts.entry(owner.node).and_modify(|count| *count += 1);
    }
    let is_in_progress = |shard: &ShardInfo| shard.is_moving() && shard.epoch > stalled_index;
    if !is_uneven(&shard_counts) || meta.live_shards().any(|(_, shard)| is_in_progress(shard)) {
        return Vec::new();
    }
    let mut moves: Vec<ShardMove> = Vec::new();
    while is_uneven(&shard_counts) && moves.len() < CONCURRENT_MOVES_MAX {
        let Some((from, to)) = most_and_least_loaded(&shard_counts) else { break };
        let is_movable = |(group, shard): &(&ShardGroupInfo, &ShardInfo)| {
            !shard.is_moving()
                && shard.has_replica_on(from)
                && !shard.has_replica_on(to)
                && !moves.iter().any(|candidate| candidate.shard == shard.id && candidate.group == group.id)
        };
        // Prefer the most unbalanced group, then the newest, because it is queried most.
        let imbalance = |group: &ShardGroupInfo| {
            let count_on = |node| group.shards.iter().filter(|shard| shard.has_replica_on(node)).count();
            count_on(from).saturating_sub(count_on(to))
        };
        let Some((group, shard)) = historical()
            .filter(is_movable)
            .max_by_key(|(group, shard)| (imbalance(group), group.start, shard.id))
        else {
            break;
        };
        moves.push(ShardMove { group: group.id, shard: shard.id, from, to });
        shard_counts.entry(from).and_modify(|count| *count -= 1);
        shard_counts.entry(to).and_modify(|count| *count += 1);
    }
    moves
}

/// Returns the nodes with the most and the fewest shards.
fn most_and_least_loaded(shard_counts: &BTreeMap<NodeId, usize>) -> Option<(NodeId, NodeId)> {
    let most = shard_counts.iter().max_by_key(|(_, count)| **count)?;
    let least = shard_counts.iter().min_by_key(|(_, count)| **count)?;
    Some((*most.0, *least.0))
}

fn is_uneven(shard_counts: &BTreeMap<NodeId, usize>) -> bool {
    shard_counts.values().max().zip(shard_counts.values().min()).is_some_and(|(most, least)| most - least > 1)
}

/// Starts `moves`, skipping any that are no longer possible.
pub(crate) fn move_shards(meta: &mut ClusterMeta, moves: &[ShardMove]) -> Outcome {
    let epoch = meta.index;
    for ShardMove { group, shard, from, to } in moves {
        if meta.node(*to).is_none_or(|node| !node.is_data) {
            continue;
        }
        let Some(group) = live_group_mut(meta, |candidate| candidate.id == *group) else { continue };
        let slots =
            group.shards.iter().filter_map(|shard| shard.owner(*to)).map(|owner| owner.slot.wrapping_add(1));
        let slot = slots.fold(group.id.0, u64::max);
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
        shard.owners.sort_by_key(|owner| owner.node);
        shard.epoch = epoch;
    }
    Outcome::default()
}

/// Returns the leaving owners whose replacements have finished copying, for shards last changed at or before
/// `index`. All nodes must have applied `index`.
pub fn removable_owners(meta: &ClusterMeta, index: u64) -> Vec<(ShardGroupId, ShardId, NodeId)> {
    let shards = meta.live_shards().filter(|(_, shard)| shard.epoch <= index);
    let removable = shards.flat_map(|(group, shard)| {
        let leaving =
            shard.owners.iter().filter(|owner| owner.state == OwnerState::Leaving && !shard.serves(owner));
        leaving.map(|owner| (group.id, shard.id, owner.node))
    });
    removable.collect()
}

pub(crate) fn finish_moves(meta: &mut ClusterMeta, owners: &[(ShardGroupId, ShardId, NodeId)]) -> Outcome {
    for (group, shard, node) in owners {
        remove_owner(meta, *group, *shard, *node, OwnerState::Leaving);
    }
    Outcome::default()
}

/// Removes a replica that is corrupt or differs from the others, unless it is the only serving one. The
/// leader later assigns a new owner to the shard.
pub(crate) fn drop_replica(
    meta: &mut ClusterMeta,
    group: ShardGroupId,
    shard: ShardId,
    node: NodeId,
) -> Outcome {
    remove_owner(meta, group, shard, node, OwnerState::Serving);
    Outcome::default()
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
    let Some(group) = live_group_mut(meta, |candidate| candidate.id == group) else { return };
    let Some(shard) = group.shards.iter_mut().find(|candidate| candidate.id == shard) else { return };
    let has_other_replica =
        shard.owners.iter().any(|owner| owner.node != node && owner.state == OwnerState::Serving);
    let is_needed = |owner: &ShardOwner| state == OwnerState::Leaving && shard.serves(owner);
    if !has_other_replica || shard.owner(node).is_none_or(|owner| owner.state != state || is_needed(owner)) {
        return;
    }
    shard.owners.retain(|owner| owner.node != node);
    shard.epoch = epoch;
    if !group.shards.iter().any(|shard| shard.has_replica_on(group.type_authority))
        && let Some(next) = shard_group::choose_type_authority(group.id, &group.shards, &[])
    {
        group.type_authority = next;
    }
}

#[cfg(test)]
mod tests {
    use super::super::apply;
    use super::super::owners::needs_owners;
    use super::super::owners::tests::{add_node, cluster, owners};
    use super::*;
    use crate::Command;

    const FAR_FUTURE: i64 = i64::MAX;

    fn shard_counts(meta: &ClusterMeta) -> Vec<usize> {
        meta.nodes.iter().map(|node| meta.shards_on(node.id).count()).collect()
    }

    /// Completes all copies in progress and removes the leaving owners.
    fn complete_moves(meta: &mut ClusterMeta) {
        let joining: Vec<_> = meta
            .live_shards()
            .flat_map(|(group, shard)| shard.owners.iter().map(move |owner| (group.id, shard.id, *owner)))
            .filter(|(.., owner)| owner.state == OwnerState::Joining)
            .collect();
        for (group, shard, owner) in joining {
            apply(meta, &Command::FinishCopy { group, shard, node: owner.node })
                .expect("failed to apply the command");
        }
        let removable = removable_owners(meta, meta.index);
        apply(meta, &Command::FinishMoves { owners: removable }).expect("failed to apply the command");
    }

    #[test]
    fn new_node_receives_its_share_of_historical_shards() {
        let mut meta = cluster(2);
        for week in 1..10 {
            let group = Command::CreateShardGroup {
                database: "db".to_owned(),
                retention_policy: String::new(),
                timestamp: week * 7 * 86_400 * 1_000_000_000,
                shards_per_node: 2,
                unreachable: Vec::new(),
            };
            apply(&mut meta, &group).expect("failed to apply the command");
        }
        assert_eq!(plan_moves(&meta, &[], 0, FAR_FUTURE), [], "both nodes own every shard");
        add_node(&mut meta, 3);
        assert_eq!(plan_moves(&meta, &[], 0, 0), [], "no shard is historical yet");
        assert_eq!(
            plan_moves(&meta, &[NodeId(3)], 0, FAR_FUTURE),
            [],
            "the only possible target is unreachable"
        );
        for _ in 0..10 {
            let moves = plan_moves(&meta, &[], 0, FAR_FUTURE);
            apply(&mut meta, &Command::MoveShards { moves }).expect("failed to apply the command");
            assert!(
                meta.live_shards().all(|(_, shard)| shard.serving_replicas().count() == 2),
                "every shard keeps two serving replicas"
            );
            complete_moves(&mut meta);
        }
        let counts = shard_counts(&meta);
        assert!(
            counts.iter().max() <= counts.iter().min().map(|min| min + 1).as_ref(),
            "shards per node are uneven: {counts:?}"
        );
        assert!(owners(&meta).iter().flatten().all(|(_, state)| *state == OwnerState::Serving));
        assert!(
            meta.live_shards().all(|(group, _)| group
                .shards
                .iter()
                .any(|shard| shard.has_replica_on(group.type_authority)))
        );
    }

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
        assert_eq!(removable_owners(&meta, meta.index), [], "the old owner is still needed");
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
