//! Counts the shards that lack replicas.

use tidemark_engine::model::NodeId;
use tidemark_engine::task::yield_budget::YieldBudget;
use tidemark_meta::{ClusterMeta, RetentionPolicyInfo, ShardInfo};

use crate::cores::ClusterProgress;

/// Estimated CPU time to classify one shard, in nanoseconds.
const SHARD_NS: u64 = 100;

/// Whether a shard has the replicas that it should.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ShardHealth {
    Replicated,
    /// It has fewer current serving replicas than both its replication factor and the nodes that may own it.
    UnderReplicated,
    /// None of its serving replicas is up.
    Unavailable,
}

/// The definition of [`ShardHealth`] for both the metrics and `cluster status`.
pub(crate) struct ShardClassifier {
    placement_nodes: usize,
}

impl ShardClassifier {
    pub(crate) fn new(meta: &ClusterMeta) -> Self {
        Self { placement_nodes: meta.placement_nodes().len() }
    }

    pub(crate) fn classify(
        &self,
        policy: &RetentionPolicyInfo,
        shard: &ShardInfo,
        current_replicas: usize,
        is_up: impl Fn(NodeId) -> bool,
    ) -> ShardHealth {
        if !shard.serving_replicas().any(is_up) {
            ShardHealth::Unavailable
        } else if current_replicas < self.placement_nodes.min(policy.replica_n as usize).max(1) {
            ShardHealth::UnderReplicated
        } else {
            ShardHealth::Replicated
        }
    }
}

/// Counts of the live shards of the whole cluster.
#[derive(Debug, Default)]
pub(crate) struct ShardCounts {
    /// Includes the unavailable shards.
    pub under_replicated: u64,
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
        let classifier = ShardClassifier::new(meta);
        let (mut counts, yield_budget) = (Self::default(), YieldBudget::new());
        for database in &meta.databases {
            for policy in &database.retention_policies {
                for shard in policy.live_groups().flat_map(|group| &group.shards) {
                    let current = current_replicas(shard, progress);
                    let health =
                        classifier.classify(policy, shard, current, |node| progress.is_reachable(node));
                    let is_unavailable = health == ShardHealth::Unavailable;
                    counts.under_replicated += u64::from(health != ShardHealth::Replicated);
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
