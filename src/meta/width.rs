//! How many shards a load needs. See decision 019.

use tidemark_engine::stats::ShardLoad;

use crate::data::{ClusterMeta, RetentionPolicyInfo};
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

impl ClusterMeta {
    /// Returns the `shards_per_node` that gives a group of `policy` this many shards, up to one per core.
    pub fn width_for(&self, policy: &RetentionPolicyInfo, shards: u32) -> u32 {
        let unit = balanced_shard_count(self.placement_nodes().len(), policy.replica_n);
        shards.div_ceil(unit as u32).max(WIDTH_MIN).min(self.cores_max())
    }
}

#[cfg(test)]
mod tests {
    use tidemark_model::TimeRange;

    use super::*;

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
