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

/// Points that span less time than this say little about a rate.
const SECONDS_MIN: u64 = 600;

/// Returns the number of shards for a group that continues `load`.
pub fn shards_for(load: &ShardLoad) -> u32 {
    let seconds = (load.span_ns / 1_000_000_000).max(SECONDS_MIN);
    let by_points = load.points.div_ceil(seconds * POINTS_PER_SECOND);
    let by_bytes = load.bytes.div_ceil(seconds * BYTES_PER_SECOND);
    by_points.max(by_bytes).max(load.series.div_ceil(SERIES)).try_into().unwrap_or(u32::MAX)
}

impl ClusterMeta {
    /// Returns the `shards_per_node` that gives a group of `policy` this many shards, as far as there are cores.
    pub fn width_for(&self, policy: &RetentionPolicyInfo, shards: u32) -> u32 {
        let unit = balanced_shard_count(self.placement_nodes().len(), policy.replica_n);
        shards.div_ceil(unit as u32).max(WIDTH_MIN).min(self.cores_max())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shard_count_follows_the_highest_of_points_bytes_and_series() {
        let shards = |points, bytes, series, seconds: u64| {
            shards_for(&ShardLoad { points, bytes, series, span_ns: seconds * 1_000_000_000 })
        };
        assert_eq!(shards(0, 0, 0, 0), 0);
        assert_eq!(shards(12_000_000, 100 << 20, 200, 604_800), 1, "a week of one small server");
        assert_eq!(shards(12_000_000, 100 << 20, 200, 3_000), 8, "the same points within an hour");
        assert_eq!(shards(1_000, 800 << 20, 1, 10_240), 10, "long strings");
        assert_eq!(shards(100_000, 1 << 20, 100_000, 0), 25, "one point in each of many series");
        assert_eq!(shards(u64::MAX, u64::MAX, u64::MAX, 18_000_000_000), u32::MAX);
    }
}
