//! Decides when to plan. A pass examines every shard, so most changes of the metadata must not cause one.

use hashbrown::HashMap;
use tidemark_engine::data::{NodeId, RetentionPolicyId};
use tidemark_meta::{ClusterMeta, Topology};

use crate::cores::ClusterProgress;

/// The interval between passes while only the sizes of shards change.
const IDLE_INTERVAL_NS: u64 = 60_000_000_000;

/// While there is work, the pause after a pass is about 50 times its CPU time.
const PAUSE_PER_SHARD_NS: u64 = 50_000;

#[derive(Default)]
pub(super) struct Schedule {
    due_ns: u64,
    /// The id and incarnation of each node, and whether it is responding steadily.
    nodes: Vec<(NodeId, u64, bool)>,
    topology: Topology,
    replication_factors: HashMap<RetentionPolicyId, u32>,
    /// The metadata index that `replication_factors` reflects.
    index: u64,
}

impl Schedule {
    pub(super) fn is_due(&mut self, meta: &ClusterMeta, progress: &ClusterProgress, now_ns: u64) -> bool {
        let nodes =
            meta.members.iter().map(|it| (it.node, it.incarnation, progress.steady.contains(&it.node)));
        let nodes = Vec::from_iter(nodes);
        let has_changed = self.update_factors(meta) || nodes != self.nodes || meta.topology != self.topology;
        (self.nodes, self.topology) = (nodes, meta.topology.clone());
        has_changed || now_ns >= self.due_ns
    }

    pub(super) fn finish_pass(&mut self, has_more_work: bool, shards: usize, now_ns: u64) {
        self.due_ns =
            now_ns + if has_more_work { shards as u64 * PAUSE_PER_SHARD_NS } else { IDLE_INTERVAL_NS };
    }

    /// Returns whether a policy has a replication factor that its shards may not have.
    fn update_factors(&mut self, meta: &ClusterMeta) -> bool {
        if std::mem::replace(&mut self.index, meta.index) == meta.index {
            return false;
        }
        let policies = || meta.databases.iter().flat_map(|database| &database.retention_policies);
        let nodes = meta.placement_nodes().len();
        let has_changed = policies().any(|policy| match self.replication_factors.get(&policy.id) {
            Some(factor) => *factor != policy.replica_n,
            None => {
                let mut shards = policy.live_groups().flat_map(|group| &group.shards);
                shards.any(|shard| shard.owners.len() != nodes.min(policy.replica_n as usize))
            }
        });
        self.replication_factors = policies().map(|policy| (policy.id, policy.replica_n)).collect();
        has_changed
    }
}
