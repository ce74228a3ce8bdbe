//! How many shards a load needs. See decision 019.

use tidemark_engine::stats::ShardLoad;

use crate::data::{ClusterMeta, RetentionPolicyInfo, ShardGroupInfo};
use crate::shard_group::balanced_shard_count;

/// The fewest shards per node. With two, the shards of a quiet policy cost what they do on a small machine.
pub const WIDTH_MIN: u32 = 2;

/// The load of one shard. A core sustains hundreds of times these rates, and holds several times this many
/// series with the least memory that it can have.
const POINTS_PER_SECOND: u64 = 500;
const BYTES_PER_SECOND: u64 = 8 << 10;
const SERIES: u64 = 4_000;

/// Returns the number of shards for a group that continues `load`.
pub fn shards_for(load: &ShardLoad) -> u32 {
    let by_points = load.points_per_second.div_ceil(POINTS_PER_SECOND);
    let by_bytes = load.bytes_per_second.div_ceil(BYTES_PER_SECOND);
    by_points.max(by_bytes).max(load.series.div_ceil(SERIES)).try_into().unwrap_or(u32::MAX)
}

/// How a group falls short of a new one, if it uses at most half of the cluster's cores.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Narrowness {
    /// Some data node owns nothing of it.
    OmitsNodes,
    OmitsCores,
}

impl Narrowness {
    /// Returns whether the load of one of the group's shards calls for a wider group.
    pub fn is_exceeded_by(self, load: &ShardLoad) -> bool {
        match self {
            Self::OmitsNodes => shards_for(load) > 2,
            // More cores of the same nodes help only once a shard takes a noticeable part of its core.
            Self::OmitsCores => load.points_per_second > 50 * POINTS_PER_SECOND,
        }
    }
}

impl ClusterMeta {
    /// Returns `None` if `group` is wide enough for any load. If `is_width_fixed`, a new group would get no
    /// more shards per node.
    pub fn narrowness(&self, group: &ShardGroupInfo, is_width_fixed: bool) -> Option<Narrowness> {
        let (mut cores, mut used_cores, mut omits_nodes) = (0, 0, false);
        for node in self.nodes.iter().filter(|it| it.is_data && !self.topology.is_decommissioning(it.id)) {
            let replicas = group.shards.iter().filter(|shard| shard.owner(node.id).is_some()).count();
            cores += node.cores as usize;
            used_cores += replicas.min(node.cores as usize);
            omits_nodes |= replicas == 0;
        }
        match omits_nodes {
            _ if 2 * used_cores > cores => None,
            true => Some(Narrowness::OmitsNodes),
            false => (!is_width_fixed).then_some(Narrowness::OmitsCores),
        }
    }

    /// Returns the `shards_per_node` that gives a group of `policy` this many shards, up to one per core.
    pub fn width_for(&self, policy: &RetentionPolicyInfo, shards: u32) -> u32 {
        let unit = balanced_shard_count(self.placement_nodes().len(), policy.replica_n);
        shards.div_ceil(unit as u32).max(WIDTH_MIN).min(self.cores_max())
    }
}

#[cfg(test)]
mod tests {
    use tidemark_engine::data::NodeId;
    use tidemark_model::TimeRange;

    use super::*;
    use crate::apply::apply;
    use crate::{Command, RetentionPolicySpec};

    /// Returns metadata with one group of one replica, which was created before the last of `nodes` joined.
    fn cluster(nodes_before: u64, nodes: u64, shards_per_node: u32) -> ClusterMeta {
        let node = |id| Command::SetNode {
            id: NodeId(id),
            http_address: format!("n{id}:8086"),
            tcp_address: format!("n{id}:8088"),
            is_meta: true,
            is_data: true,
            cores: 4,
        };
        let spec = Some(RetentionPolicySpec { replica_n: Some(1), ..Default::default() });
        let (database, retention_policy, unreachable) = ("db".to_owned(), String::new(), Vec::new());
        let create = [
            Command::CreateDatabase { name: database.clone(), spec, autocreate: true },
            Command::CreateShardGroup {
                database,
                retention_policy,
                timestamp: 0,
                shards_per_node,
                unreachable,
            },
        ];
        let mut meta = ClusterMeta::default();
        for command in (1..=nodes_before).map(node).chain(create).chain((nodes_before + 1..=nodes).map(node))
        {
            apply(&mut meta, &command).expect("failed to apply a command");
        }
        meta
    }

    #[test]
    fn group_is_too_narrow_only_if_it_is_busy_and_a_new_one_would_be_much_wider() {
        // The results are for a quiet policy, 10,000 series, 2,000 and 30,000 points a second, per shard.
        let check = |meta: ClusterMeta, is_width_fixed, expected: [bool; 4]| {
            let narrowness = meta.narrowness(meta.live_shards().next().expect("no shard").0, is_width_fixed);
            let loads =
                [(900, 900), (100, 10_000), (2_000, 1), (30_000, 1)].map(|(points_per_second, series)| {
                    ShardLoad { points_per_second, bytes_per_second: 0, series }
                });
            assert_eq!(loads.map(|load| narrowness.is_some_and(|it| it.is_exceeded_by(&load))), expected);
        };
        check(cluster(1, 4, 2), false, [false, true, true, true]);
        check(cluster(1, 4, 2), true, [false, true, true, true]);
        check(cluster(4, 4, 2), false, [false, false, false, true]);
        check(cluster(1, 1, 2), false, [false, false, false, true]);
        check(cluster(4, 4, 2), true, [false; 4]);
        check(cluster(4, 4, 3), false, [false; 4]);
        check(cluster(3, 4, 4), false, [false; 4]);
    }

    #[test]
    fn shard_count_follows_the_highest_of_points_bytes_and_series() {
        // Each part has its points, its MiB and its age in seconds.
        let shards = |series, parts: &[(u64, u64, i64)]| {
            let part = |(points, mib, age): &(u64, u64, i64)| {
                (*points, mib << 20, TimeRange::new(-age * 1_000_000_000, 1))
            };
            shards_for(&ShardLoad { series, ..ShardLoad::of_parts(parts.iter().map(part)) })
        };
        let (week, surge) = ((12_000_000, 100, 604_800), (12_000_000, 100, 3_000));
        assert_eq!(shards(0, &[]), 0);
        assert_eq!(shards(200, &[week]), 1);
        assert_eq!(shards(200, &[surge, week]), 8);
        assert_eq!(shards(1, &[(1_000, 800, 10_240)]), 10, "long strings");
        assert_eq!(shards(100_000, &[(100_000, 1, 0)]), 25, "one point in each of many series");
        assert_eq!(shards(u64::MAX, &[(u64::MAX, 1, 1); 2]), u32::MAX);
    }
}
