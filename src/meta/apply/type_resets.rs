//! Makes every node that may remember a freed field type forget it.
//!
//! A pending delete is durable, and tells the field type authority to ignore a node until it has applied it.

use std::sync::Arc;

use tidemark_engine::data::{NodeId, ShardGroupId, Version};

use crate::{ClusterMeta, Feature, NodeInfo};

/// Returns whether `node` is made to forget freed types. Any node that coordinates writes caches types.
fn forgets_types(meta: &ClusterMeta, node: &NodeInfo) -> bool {
    node.is_data || meta.supports(Feature::WitnessTypeResets)
}

/// Extends the newest delete to all nodes if it frees types, because any of them may cache those.
pub(super) fn include_non_owners(meta: &mut ClusterMeta) {
    let Some(mut delete) = meta.pending_deletes.pop() else { return };
    if delete.target.frees_types(meta) {
        delete.remaining =
            meta.nodes.iter().filter(|node| forgets_types(meta, node)).map(|node| node.id).collect();
    }
    meta.pending_deletes.push(delete);
}

/// Records that `nodes` have applied a delete, so that they can notice if a rollback undoes it.
pub(super) fn record_applied(meta: &mut ClusterMeta, id: u64, nodes: &[NodeId]) {
    let Some(delete) = meta.pending_deletes.iter().find(|it| it.id == id && meta.tracks_type_reset(it))
    else {
        return;
    };
    for node in nodes.iter().filter(|node| delete.remaining.contains(node)) {
        let last = meta.last_type_resets.entry(*node).or_default();
        *last = delete.version.timestamp.max(*last);
    }
}

/// Makes a rolled-back node check its types in the groups where deletes may have freed some.
pub(super) fn after_rollback(meta: &mut ClusterMeta, node: NodeId) {
    if !meta.supports(Feature::SchemaChanges)
        || !meta.node(node).is_some_and(|info| forgets_types(meta, info))
    {
        return;
    }
    let policies = meta.databases.iter().flat_map(|database| &database.retention_policies);
    let groups =
        policies.flat_map(|policy| policy.live_groups()).filter(|it| it.last_delete != Version::default());
    Arc::make_mut(&mut meta.unconfirmed_types).extend(groups.map(|group| (node, group.id)));
}

pub(super) fn confirm(meta: &mut ClusterMeta, node: NodeId, groups: &[ShardGroupId]) {
    let unconfirmed = Arc::make_mut(&mut meta.unconfirmed_types);
    for group in groups {
        unconfirmed.remove(&(node, *group));
    }
}
