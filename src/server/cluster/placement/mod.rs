//! Decides, on the leader, which nodes own each shard. docs/internals/placement.md explains the rules.
//!
//! Each pass starts from the metadata and the nodes' [`usage`], and keeps no state, so any leader can
//! continue. It only adds owners and marks them as leaving. [`repair`](super::repair) copies the shards, and
//! removes the leaving owners.

mod balance;
pub(crate) mod narrow_groups;
mod plan;
mod rules;
mod schedule;
mod surplus;
pub(crate) mod usage;
pub(crate) mod width;

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::rc::Rc;

use tidemark_engine::data::NodeId;
use tidemark_meta::apply::owners::needs_owners;
use tidemark_meta::{ClusterMeta, Command, Feature, Leader, MetaStore};

use self::plan::{Inputs, Plan};
use self::schedule::Schedule;
use self::surplus::SurplusCheck;
use self::usage::Usage;
use crate::cluster::Nodes;
use crate::cores::Cores;

/// The copies to a node are canceled once it has been unable to store them for this long.
const FAILURE_NS_MAX: u64 = 30_000_000_000;

/// Runs on core 0 until shutdown.
pub(crate) async fn run(cores: Cores, nodes: Rc<dyn Nodes>, meta_store: MetaStore) {
    let runtime = cores.runtime();
    let (mut schedule, mut failures) = (Schedule::default(), Failures::default());
    let mut surplus_check = Rc::<SurplusCheck>::default();
    loop {
        runtime.housekeeping_tick().await;
        let (meta, progress) = (cores.view().current(), cores.cluster_progress());
        if meta.nodes.len() < 2 || meta_store.leader() != Leader::Local {
            (schedule, failures, surplus_check) = Default::default();
            continue;
        }
        // Errors of the proposals can be ignored, because the next pass plans the changes again.
        if !meta.supports(Feature::Operations) {
            let unreachable = Vec::from_iter(progress.unreachable.iter().map(|(node, _)| *node));
            if needs_owners(&meta, &unreachable) {
                let _ = cores.propose(Command::AddOwners { unreachable }).await;
            }
        } else if schedule.is_due(&meta, &progress, runtime.monotonic_ns()) {
            let usage = usage::collect(&cores, &*nodes, &meta).await;
            let failed = failures.update(&meta, &usage, runtime.monotonic_ns());
            let (meta, progress) = (cores.view().current(), cores.cluster_progress());
            let inputs = Inputs { meta: &meta, progress: &progress, usage, failed, now: runtime.wall_ns() };
            let plan = Plan::make(&inputs).await;
            schedule.finish_pass(plan.has_more_work, plan.shards.len(), runtime.monotonic_ns());
            let changes = surplus_check.filter(&cores, &nodes, plan.changes);
            if !changes.is_empty() {
                // A pause may commit first, even long before if this node has lost the leadership.
                let command = match meta.topology.is_rebalancing_paused {
                    true => Command::ChangeOwners { changes },
                    false => Command::Rebalance { changes },
                };
                let _ = cores.propose(command).await;
            }
        }
    }
}

/// Keeps this node's zone in the metadata. Runs on core 0 until the node is fenced.
pub(crate) async fn publish_zone(cores: Cores, zone: String) {
    let node = NodeId(cores.node());
    while cores.fence_reason().is_none() {
        let meta = cores.view().current();
        if !meta.supports(Feature::Operations) || meta.topology.zone(node).unwrap_or_default() == zone {
            cores.view().wait_for_index(meta.index + 1).await;
        } else {
            // A failed proposal is repeated after the tick.
            let _ = cores.propose(Command::SetZone { node, zone: zone.clone() }).await;
            cores.runtime().housekeeping_tick().await;
        }
    }
}

/// The monotonic time since which each node has been unreachable or unable to store writes.
#[derive(Default)]
struct Failures(BTreeMap<NodeId, u64>);

impl Failures {
    /// Returns the nodes that have been failing for [`FAILURE_NS_MAX`].
    fn update(&mut self, meta: &ClusterMeta, usage: &BTreeMap<NodeId, Usage>, now_ns: u64) -> Vec<NodeId> {
        let failing = meta.nodes.iter().filter(|node| usage.get(&node.id).is_none_or(|it| !it.is_writable));
        self.0 = failing.map(|node| (node.id, self.0.get(&node.id).copied().unwrap_or(now_ns))).collect();
        self.0.iter().filter(|(_, since_ns)| now_ns >= *since_ns + FAILURE_NS_MAX).map(|it| *it.0).collect()
    }
}
