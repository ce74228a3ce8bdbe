//! Counts the shards that lack replicas.

use tidemark_engine::model::NodeId;
use tidemark_engine::task::yield_budget::YieldBudget;
use tidemark_meta::{ClusterMeta, ShardInfo};

use crate::cores::ClusterProgress;

/// Estimated CPU time to classify one shard, in nanoseconds.
const SHARD_NS: u64 = 100;

/// Counts of the live shards of the whole cluster.
#[derive(Debug, Default)]
pub(crate) struct ShardCounts {
    /// Shards with fewer current serving replicas than both their replication factor and the data nodes.
    pub under_replicated: u64,
    /// Shards without a reachable serving replica. They are also under-replicated.
    pub unavailable: u64,
    /// The unavailable shards of the self-monitoring database, which has one replica by default.
    pub unavailable_monitor: u64,
    /// Shards with a joining or leaving owner.
    pub moving: u64,
}

impl ShardCounts {
    pub(crate) async fn count(
        meta: &ClusterMeta,
        progress: &ClusterProgress,
        monitor_database: &str,
    ) -> Self {
        let data_nodes = meta.nodes.iter().filter(|node| node.is_data).count();
        let (mut counts, yield_budget) = (Self::default(), YieldBudget::new());
        for database in &meta.databases {
            for policy in &database.retention_policies {
                let wanted = (policy.replica_n as usize).min(data_nodes).max(1);
                for shard in policy.live_groups().flat_map(|group| &group.shards) {
                    let is_unavailable = !shard.serving_replicas().any(|node| progress.is_reachable(node));
                    counts.under_replicated += u64::from(current_replicas(shard, progress) < wanted);
                    counts.unavailable += u64::from(is_unavailable);
                    counts.unavailable_monitor +=
                        u64::from(is_unavailable && database.name == monitor_database);
                    counts.moving += u64::from(shard.is_moving());
                    yield_budget.consume(SHARD_NS).await;
                }
            }
        }
        counts
    }
}

fn current_replicas(shard: &ShardInfo, progress: &ClusterProgress) -> usize {
    let is_current = |node: &NodeId| {
        progress.is_reachable(*node)
            && progress.replica_staleness(*node, shard) == 0
            && !progress.is_corrupt(*node, shard.id)
    };
    shard.serving_replicas().filter(is_current).count()
}
