//! Finds out whether the remaining nodes plainly lack the disk space for a decommission.

use std::collections::BTreeMap;

use tidemark_engine::data::{NodeId, ShardId};
use tidemark_meta::Feature;

use crate::cluster::Nodes;
use crate::cluster::admin::overview::Overview;
use crate::cluster::placement::usage;
use crate::cores::Cores;

/// Describes the shortage. Returns `None` if there is none, or if the sizes are unknown.
pub(super) async fn shortage(
    cores: &Cores,
    nodes: Option<&dyn Nodes>,
    overview: &Overview,
    node: NodeId,
) -> Option<String> {
    let nodes = nodes.filter(|_| cores.view().current().supports(Feature::Operations))?;
    let sizes = usage::collect(cores, nodes, &overview.meta).await.remove(&node)?.shard_bytes;
    shortage_for(overview, node, &BTreeMap::from_iter(sizes)).await
}

/// `sizes` has the bytes of the replicas on `node`. Only those that still need a new owner count.
pub(crate) async fn shortage_for(
    overview: &Overview,
    node: NodeId,
    sizes: &BTreeMap<ShardId, u64>,
) -> Option<String> {
    let targets = overview.meta.staying_nodes().filter(|it| it.is_data && it.id != node);
    let targets = targets.map(|it| Some((it.id, overview.reports.get(&it.id)?.free_bytes?)));
    let targets: Vec<(NodeId, u64)> = targets.collect::<Option<_>>()?;
    let (mut needed, mut too_large) = (0_u64, None);
    let add_up = overview.for_each_shard(|shard| {
        let Some(&bytes) = sizes.get(&shard.info.id) else { return };
        let options = || targets.iter().filter(|(target, _)| !shard.info.has_replica_on(*target));
        if targets.len() - options().count() < targets.len().min(shard.policy.replica_n.max(1) as usize) {
            needed = needed.saturating_add(bytes);
            // The planner starts a copy only where twice its size is free.
            if options().all(|(_, free)| free / 2 < bytes) {
                too_large = Some((shard.info.id, bytes));
            }
        }
    });
    add_up.await;
    let free = targets.iter().map(|(_, free)| *free).fold(0, u64::saturating_add);
    let mib = |bytes: u64| bytes.div_ceil(1 << 20);
    let reason = if needed > free {
        format!("{} MiB must move, but the remaining nodes have only {} MiB free", mib(needed), free >> 20)
    } else {
        let (shard, bytes) = too_large?;
        format!("no possible owner of shard {shard} has the {} MiB free that a copy needs", 2 * mib(bytes))
    };
    Some(format!("{reason}; add a node or free some disk space"))
}
