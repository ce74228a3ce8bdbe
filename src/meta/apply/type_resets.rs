//! Makes every node that may remember a freed field type forget it.
//!
//! A pending delete is durable, and tells the field type authority to ignore a node until it has applied it.

use tidemark_engine::model::{NodeId, TimeRange};

use super::next_id;
use crate::{ClusterMeta, DeleteTarget, PendingDelete, SCHEMA_CHANGES_LEVEL};

/// Extends the newest delete to all data nodes if it frees types, because any of them may cache those.
pub(super) fn include_non_owners(meta: &mut ClusterMeta) {
    let Some(mut delete) = meta.pending_deletes.pop() else { return };
    if delete.target.groups(meta).any(|(_, group)| delete.target.clears_field_types_in(group)) {
        delete.remaining = meta.nodes.iter().filter(|node| node.is_data).map(|node| node.id).collect();
    }
    meta.pending_deletes.push(delete);
}

/// Makes a rolled-back node forget the types that deletes may have freed since its copy was taken.
pub(super) fn after_rollback(meta: &mut ClusterMeta, node: NodeId) {
    if meta.feature_level < SCHEMA_CHANGES_LEVEL || !meta.node(node).is_some_and(|info| info.is_data) {
        return;
    }
    for database in Vec::from_iter(meta.databases.iter().map(|database| database.id)) {
        let target = DeleteTarget {
            database,
            retention_policy: None,
            measurements: None,
            series: DeleteTarget::NO_SERIES,
            time: TimeRange::ALL,
            drops_measurements: true,
            fields: None,
        };
        let is_pending = meta.pending_deletes.iter().any(|it| it.target == target && it.remaining == [node]);
        if is_pending || !target.groups(meta).any(|(_, group)| target.rechecks_types_in(group, node)) {
            continue;
        }
        let id = next_id(meta);
        meta.pending_deletes.push(PendingDelete {
            id,
            // It removes no rows, so it must not hold back any watermark.
            version: (u64::MAX, 0),
            coordinator: node,
            target,
            remaining: vec![node],
            is_acknowledged: true,
        });
    }
}
