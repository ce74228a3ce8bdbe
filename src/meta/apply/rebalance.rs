//! Rebalancing: moves shards to nodes that have fewer, such as a newly added node. The leader calls
//! [`plan_moves`] and proposes the result.
//!
//! The new owner starts as `Joining` and copies the shard, while the old owner keeps serving it. After the
//! copy, the old owner only receives writes from nodes with stale metadata. It is removed once every node has
//! seen the change.

use std::collections::BTreeMap;

use tidemark_engine::model::{NodeId, ShardGroupId, ShardId};

use super::live_group_mut;
use crate::command::{Outcome, ShardMove};
use crate::data::*;
use crate::shard_group;

/// Maximum number of concurrent moves. A move waits until all nodes have applied it, so moves are started in
/// batches that wait only once.
const CONCURRENT_MOVES_MAX: usize = 16;

/// Plans moves that even out the number of historical shards per node. Returns none while earlier moves are
/// in progress.
pub fn plan_moves(data: &ClusterMeta, unreachable: &[NodeId], now: i64) -> Vec<ShardMove> {
    let nodes = data.nodes.iter().filter(|node| node.is_data && !unreachable.contains(&node.id));
    let mut shard_counts: BTreeMap<NodeId, usize> = nodes.map(|node| (node.id, 0)).collect();
    let historical = || data.live_shards().filter(|(group, _)| group.is_historical(now));
    for owner in historical().flat_map(|(_, shard)| &shard.owners) {
        shard_counts.entry(owner.node).and_modify(|count| *count += 1);
    }
    if !is_uneven(&shard_counts) || data.live_shards().any(|(_, shard)| shard.is_moving()) {
        return Vec::new();
    }
    let mut moves: Vec<ShardMove> = Vec::new();
    while is_uneven(&shard_counts) && moves.len() < CONCURRENT_MOVES_MAX {
        let Some((from, to)) = most_and_least_loaded(&shard_counts) else { break };
        let is_movable = |(group, shard): &(&ShardGroupInfo, &ShardInfo)| {
            shard.is_on(from)
                && !shard.is_on(to)
                && !moves.iter().any(|candidate| candidate.shard == shard.id && candidate.group == group.id)
        };
        // Prefer the most unbalanced group, then the newest, because it is queried most.
        let imbalance = |group: &ShardGroupInfo| {
            let count_on = |node| group.shards.iter().filter(|shard| shard.is_on(node)).count();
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
pub(crate) fn move_shards(data: &mut ClusterMeta, moves: &[ShardMove]) -> Outcome {
    let epoch = data.index;
    for ShardMove { group, shard, from, to } in moves {
        if data.node(*to).is_none_or(|node| !node.is_data) {
            continue;
        }
        let Some(group) = live_group_mut(data, |candidate| candidate.id == *group) else { continue };
        let slots =
            group.shards.iter().filter_map(|shard| shard.owner(*to)).map(|owner| owner.slot.wrapping_add(1));
        let slot = slots.fold(group.id.0, u64::max);
        let is_possible = |candidate: &&mut ShardInfo| {
            candidate.id == *shard
                && !candidate.is_moving()
                && candidate.is_on(*from)
                && !candidate.is_on(*to)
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
pub fn removable_owners(data: &ClusterMeta, index: u64) -> Vec<(ShardGroupId, ShardId, NodeId)> {
    let shards = data.live_shards().filter(|(_, shard)| shard.epoch <= index);
    let all = shards.flat_map(|(group, shard)| {
        let leaving =
            shard.owners.iter().filter(|owner| owner.state == OwnerState::Leaving && !shard.serves(owner));
        leaving.map(|owner| (group.id, shard.id, owner.node))
    });
    all.collect()
}

pub(crate) fn finish_moves(data: &mut ClusterMeta, owners: &[(ShardGroupId, ShardId, NodeId)]) -> Outcome {
    for (group, shard, node) in owners {
        remove_owner(data, *group, *shard, *node, OwnerState::Leaving);
    }
    Outcome::default()
}

/// Removes a corrupt replica. The leader later assigns a new owner to the shard.
pub(crate) fn drop_replica(
    data: &mut ClusterMeta,
    group: ShardGroupId,
    shard: ShardId,
    node: NodeId,
) -> Outcome {
    remove_owner(data, group, shard, node, OwnerState::Serving);
    Outcome::default()
}

/// Removes an owner that is in `state` from a shard, provided that another owner has a complete replica.
fn remove_owner(
    data: &mut ClusterMeta,
    group: ShardGroupId,
    shard: ShardId,
    node: NodeId,
    state: OwnerState,
) {
    let epoch = data.index;
    let Some(group) = live_group_mut(data, |candidate| candidate.id == group) else { return };
    let Some(shard) = group.shards.iter_mut().find(|candidate| candidate.id == shard) else { return };
    let has_other_replica =
        shard.owners.iter().any(|owner| owner.node != node && owner.state == OwnerState::Serving);
    let is_needed = |owner: &ShardOwner| state == OwnerState::Leaving && shard.serves(owner);
    if !has_other_replica || shard.owner(node).is_none_or(|owner| owner.state != state || is_needed(owner)) {
        return;
    }
    shard.owners.retain(|owner| owner.node != node);
    shard.epoch = epoch;
    if !group.shards.iter().any(|shard| shard.is_on(group.type_authority))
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

    fn shard_counts(data: &ClusterMeta) -> Vec<usize> {
        data.nodes.iter().map(|node| data.shards_of(node.id).count()).collect()
    }

    /// Completes all copies in progress and removes the leaving owners.
    fn complete_moves(data: &mut ClusterMeta) {
        let joining: Vec<_> = data
            .live_shards()
            .flat_map(|(group, shard)| shard.owners.iter().map(move |owner| (group.id, shard.id, *owner)))
            .filter(|(.., owner)| owner.state == OwnerState::Joining)
            .collect();
        for (group, shard, owner) in joining {
            apply(data, &Command::FinishCopy { group, shard, node: owner.node })
                .expect("failed to apply the command");
        }
        let removable = removable_owners(data, data.index);
        apply(data, &Command::FinishMoves { owners: removable }).expect("failed to apply the command");
    }

    #[test]
    fn new_node_receives_its_share_of_historical_shards() {
        let mut data = cluster(2);
        for week in 1..10 {
            let group = Command::CreateShardGroup {
                database: "db".to_owned(),
                retention_policy: String::new(),
                timestamp: week * 7 * 86_400 * 1_000_000_000,
                shards_per_node: 2,
                unreachable: Vec::new(),
            };
            apply(&mut data, &group).expect("failed to apply the command");
        }
        assert_eq!(plan_moves(&data, &[], FAR_FUTURE), [], "both nodes own every shard");
        add_node(&mut data, 3);
        assert_eq!(plan_moves(&data, &[], 0), [], "no shard is historical yet");
        assert_eq!(
            plan_moves(&data, &[NodeId(3)], FAR_FUTURE),
            [],
            "the only possible target is unreachable"
        );
        for _ in 0..10 {
            let moves = plan_moves(&data, &[], FAR_FUTURE);
            apply(&mut data, &Command::MoveShards { moves }).expect("failed to apply the command");
            assert!(
                data.live_shards().all(|(_, shard)| shard.serving().count() == 2),
                "every shard keeps two serving replicas"
            );
            complete_moves(&mut data);
        }
        let held = shard_counts(&data);
        assert!(
            held.iter().max() <= held.iter().min().map(|min| min + 1).as_ref(),
            "shards per node are uneven: {held:?}"
        );
        assert!(owners(&data).iter().flatten().all(|(_, state)| *state == OwnerState::Serving));
        assert!(
            data.live_shards()
                .all(|(group, _)| group.shards.iter().any(|shard| shard.is_on(group.type_authority)))
        );
    }

    #[test]
    fn leaving_owner_stays_if_its_replacement_is_removed() {
        let mut data = cluster(2);
        add_node(&mut data, 3);
        let (group, shard) = data
            .live_shards()
            .map(|(group, shard)| (group.id, shard.id))
            .next()
            .expect("the cluster has no shards");
        let moves = vec![ShardMove { group, shard, from: NodeId(1), to: NodeId(3) }];
        apply(&mut data, &Command::MoveShards { moves }).expect("failed to apply the command");
        assert_eq!(
            owners(&data)[0],
            [(1, OwnerState::Leaving), (2, OwnerState::Serving), (3, OwnerState::Joining)]
        );
        assert_eq!(removable_owners(&data, data.index), [], "the old owner is still needed");
        let removable = vec![(group, shard, NodeId(1))];
        apply(&mut data, &Command::FinishMoves { owners: removable }).expect("failed to apply the command");
        apply(&mut data, &Command::RemoveNode { id: NodeId(3) }).expect("failed to remove node 3");
        assert_eq!(owners(&data)[0], [(1, OwnerState::Serving), (2, OwnerState::Serving)]);
    }

    #[test]
    fn corrupt_replica_is_dropped_only_if_another_exists() {
        let mut data = cluster(2);
        let (group, shard) = data
            .live_shards()
            .map(|(group, shard)| (group.id, shard.id))
            .next()
            .expect("the cluster has no shards");
        for (node, remaining) in [(1, vec![2]), (2, vec![2])] {
            apply(&mut data, &Command::DropReplica { group, shard, node: NodeId(node) })
                .expect("failed to apply the command");
            assert_eq!(owners(&data)[0].iter().map(|(node, _)| *node).collect::<Vec<_>>(), remaining);
        }
        assert!(needs_owners(&data, &[]), "the shard needs a new replica");
    }
}
