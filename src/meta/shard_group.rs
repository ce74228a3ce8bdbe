//! Pure functions that compute the time ranges of shard groups and the placement of their shards.

use hashbrown::HashMap;
use tidemark_engine::data::{NodeId, ShardGroupId};
use tidemark_model::TIME_MAX;

use super::data::{OwnerState, ShardGroupInfo, ShardInfo, ShardOwner};
use super::topology::Topology;

const HOUR: i64 = 3_600 * 1_000_000_000;
const DAY: i64 = 24 * HOUR;

/// Minimum duration of a retention policy or a shard group.
pub(crate) const DURATION_MIN: i64 = HOUR;

/// Nanoseconds from 0001-01-01 to 1970-01-01. Groups are aligned to year 1 so that weeks start on Monday.
const YEAR_ONE_TO_EPOCH_NS: i128 = 62_135_596_800 * 1_000_000_000;

/// Returns the default shard group duration for a retention period.
pub(crate) fn default_duration(policy_duration: i64) -> i64 {
    if policy_duration == 0 || policy_duration >= 180 * DAY {
        7 * DAY
    } else if policy_duration >= 2 * DAY {
        DAY
    } else {
        HOUR
    }
}

/// Returns the shard group duration to use for `requested`, where 0 selects the default.
pub(crate) fn normalized_duration(requested: i64, policy_duration: i64) -> i64 {
    match requested {
        0 => default_duration(policy_duration),
        requested => requested.max(DURATION_MIN),
    }
}

/// Returns `[start, end)` of the group that contains `timestamp`.
pub fn bounds(timestamp: i64, duration: i64) -> (i64, i64) {
    let since_year_one = timestamp as i128 + YEAR_ONE_TO_EPOCH_NS;
    let start = since_year_one - since_year_one.rem_euclid(duration as i128) - YEAR_ONE_TO_EPOCH_NS;
    let end = (start + duration as i128).min(TIME_MAX as i128 + 1);
    (start.max(i64::MIN as i128) as i64, end as i64)
}

/// Returns the nodes to place a new group on. Unreachable nodes are excluded if enough others remain for the
/// replication factor.
pub(crate) fn candidate_nodes(nodes: &[NodeId], unreachable: &[NodeId], replica_n: u32) -> Vec<NodeId> {
    let reachable: Vec<NodeId> = nodes.iter().copied().filter(|node| !unreachable.contains(node)).collect();
    let replicas = (replica_n.max(1) as usize).min(nodes.len());
    if reachable.len() >= replicas { reachable } else { nodes.to_vec() }
}

/// Returns the fewest shards that give every node the same number of replicas. For example, 4 nodes with a
/// replication factor of 2 need 2 shards.
pub(crate) fn balanced_shard_count(nodes: usize, replica_n: u32) -> usize {
    let replicas = (replica_n.max(1) as usize).min(nodes);
    (1..=nodes).find(|shards| (shards * replicas).is_multiple_of(nodes)).unwrap_or(1)
}

/// Returns the owners of each shard of a new group, which has `shards_per_node` times
/// [`balanced_shard_count`] shards.
///
/// Every group starts with the same node, so that a series stays on the same nodes.
pub(crate) fn place_shards(nodes: &[NodeId], replica_n: u32, shards_per_node: u32) -> Vec<Vec<NodeId>> {
    if nodes.is_empty() {
        return Vec::new();
    }
    let replicas = (replica_n.max(1) as usize).min(nodes.len());
    (0..balanced_shard_count(nodes.len(), replica_n) * shards_per_node.max(1) as usize)
        .map(|shard| {
            let mut owners: Vec<NodeId> =
                (0..replicas).map(|replica| nodes[(shard * replicas + replica) % nodes.len()]).collect();
            owners.sort_unstable();
            owners
        })
        .collect()
}

/// Replaces `placement` with one that spreads the replicas of each shard over as many zones as possible. It
/// adds shards if the nodes of a large zone would otherwise get none.
pub(crate) fn place_in_zones(
    placement: &[Vec<NodeId>],
    nodes: &[NodeId],
    topology: &Topology,
) -> Vec<Vec<NodeId>> {
    let in_zone =
        |node, others: &[NodeId]| others.iter().filter(|it| topology.share_zone(node, **it)).count();
    let shards = nodes.iter().map(|node| in_zone(*node, nodes)).fold(placement.len(), usize::max);
    // The nodes that have waited longest for a replica come first. It starts with one node of each zone.
    let mut queue =
        Vec::from_iter(nodes.iter().enumerate().map(|(at, it)| (in_zone(*it, &nodes[..at]), *it)));
    queue.sort_unstable();
    let mut queue = Vec::from_iter(queue.into_iter().map(|(_, node)| (node, 0)));
    let mut place = |replicas| {
        let mut owners = Vec::new();
        for _ in 0..replicas {
            let free = (0..queue.len()).filter(|at| !owners.contains(&queue[*at].0));
            let Some(at) = free.min_by_key(|at| (in_zone(queue[*at].0, &owners), queue[*at].1)) else {
                break;
            };
            let (node, count) = queue.remove(at);
            owners.push(node);
            queue.push((node, count + 1));
        }
        owners.sort_unstable();
        owners
    };
    placement.iter().cycle().take(shards).map(|owners| place(owners.len())).collect()
}

/// Assigns a slot to each replica of a new group. A slot is the replica's placement index on its node: modulo
/// the node's core count, it selects the core.
///
/// A node's slots are consecutive. `first_slot` gets their number.
pub(crate) fn assign_slots(
    placement: Vec<Vec<NodeId>>,
    first_slot: impl Fn(u64) -> u64,
) -> Vec<Vec<ShardOwner>> {
    let mut shard_counts: HashMap<NodeId, u64> = HashMap::new();
    for node in placement.iter().flatten() {
        *shard_counts.entry(*node).or_default() += 1;
    }
    let mut next: HashMap<NodeId, u64> =
        shard_counts.into_iter().map(|(node, count)| (node, first_slot(count))).collect();
    let mut owner = |node| {
        let next = next.entry(node).or_default();
        let slot = *next;
        *next = slot.wrapping_add(1);
        ShardOwner { node, slot, state: OwnerState::Serving }
    };
    placement.into_iter().map(|nodes| nodes.into_iter().map(&mut owner).collect()).collect()
}

/// Returns the nodes that own any of `shards`, sorted by id.
pub fn owner_nodes<'a>(shards: impl Iterator<Item = &'a ShardInfo>) -> Vec<NodeId> {
    let mut nodes: Vec<NodeId> = shards.flat_map(|shard| &shard.owners).map(|owner| owner.node).collect();
    nodes.sort_unstable();
    nodes.dedup();
    nodes.shrink_to_fit();
    nodes
}

/// Chooses a group's field type authority, the node that assigns the types of new fields. The role rotates
/// among the owners by group id, preferring reachable ones.
pub(crate) fn choose_type_authority(
    group: ShardGroupId,
    shards: &[ShardInfo],
    unreachable: &[NodeId],
) -> Option<NodeId> {
    let mut owners = owner_nodes(shards.iter());
    if owners.iter().any(|owner| !unreachable.contains(owner)) {
        owners.retain(|owner| !unreachable.contains(owner));
    }
    let position = group.0.checked_rem(owners.len() as u64)?;
    Some(owners[position as usize])
}

impl ShardGroupInfo {
    /// Chooses the field type authority again, among the owners outside `avoided` if there are any.
    pub(crate) fn move_type_authority(&mut self, avoided: &[NodeId]) {
        if let Some(next) = choose_type_authority(self.id, &self.shards, avoided) {
            self.type_authority = next;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn weeks_start_on_monday() {
        // 2000-01-01 was a Saturday; its week began on 1999-12-27.
        let (start, end) = bounds(946_684_800_000_000_000, 7 * DAY);
        assert_eq!(start, 946_252_800_000_000_000);
        assert_eq!(end - start, 7 * DAY);
    }

    #[test]
    fn extreme_timestamps_have_groups() {
        for timestamp in [tidemark_model::TIME_MIN, -1, 0, TIME_MAX] {
            let (start, end) = bounds(timestamp, 7 * DAY);
            assert!(start <= timestamp && timestamp < end, "{timestamp}");
        }
    }

    fn nodes(count: u64) -> Vec<NodeId> {
        (1..=count).map(NodeId).collect()
    }

    /// Counts the shards of a group on each core of `node`.
    fn shards_per_core(owners: &[Vec<ShardOwner>], node: NodeId, cores: usize) -> Vec<usize> {
        let mut shard_counts = vec![0; cores];
        for owner in owners.iter().flatten().filter(|owner| owner.node == node) {
            shard_counts[(owner.slot % cores as u64) as usize] += 1;
        }
        shard_counts
    }

    #[test]
    fn shards_are_spread_evenly_over_nodes_and_cores() {
        for (count, cores, replicas) in (1..=8).flat_map(|count| {
            (1..=8).flat_map(move |cores| (1..=3).map(move |replicas| (count, cores, replicas)))
        }) {
            let nodes = nodes(count);
            let placement = place_shards(&nodes, replicas, cores);
            let per_core = placement.len() * placement[0].len() / (count as usize * cores as usize);
            for first in 1..4 {
                let owners = assign_slots(placement.clone(), |_| first);
                for node in &nodes {
                    let shard_counts = shards_per_core(&owners, *node, cores as usize);
                    assert_eq!(
                        shard_counts,
                        vec![per_core; cores as usize],
                        "{count} nodes, {cores} cores, {replicas} replicas"
                    );
                }
            }
        }
    }

    #[test]
    fn unreachable_nodes_are_skipped_if_enough_others_remain() {
        let chosen = |unreachable: &[u64], replicas| {
            let unreachable: Vec<_> = unreachable.iter().copied().map(NodeId).collect();
            candidate_nodes(&nodes(3), &unreachable, replicas).iter().map(|node| node.0).collect::<Vec<_>>()
        };
        assert_eq!(chosen(&[2], 1), [1, 3]);
        assert_eq!(chosen(&[2], 2), [1, 3]);
        assert_eq!(chosen(&[2], 3), [1, 2, 3], "otherwise a replica would be missing permanently");
        assert_eq!(chosen(&[1, 2, 3], 1), [1, 2, 3]);
        assert_eq!(chosen(&[1, 3], 5), [1, 2, 3], "the replication factor is capped at the node count");
    }
}
