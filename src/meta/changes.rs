//! The shard groups that differ between two versions of the metadata.

use std::collections::BTreeMap;
use std::sync::Arc;

use tidemark_engine::model::ShardGroupId;

use crate::data::{ClusterMeta, ShardGroupInfo};

/// A shard group before and after a change. `None` means that it is not live.
pub struct GroupChange<'a> {
    pub id: ShardGroupId,
    pub old: Option<&'a Arc<ShardGroupInfo>>,
    pub new: Option<&'a Arc<ShardGroupInfo>>,
}

impl ClusterMeta {
    /// Returns the groups that were created, changed or deleted since `older`.
    pub fn groups_changed_since<'a>(&'a self, older: &'a Self) -> Vec<GroupChange<'a>> {
        let by_id = |meta: &'a Self| {
            let policies = meta.databases.iter().flat_map(|database| &database.retention_policies);
            BTreeMap::from_iter(policies.flat_map(|it| it.live_groups()).map(|group| (group.id, group)))
        };
        let (mut old, mut changes) = (by_id(older), Vec::new());
        for (id, group) in by_id(self) {
            changes.push(GroupChange { id, old: old.remove(&id), new: Some(group) });
        }
        changes.extend(old.into_iter().map(|(id, group)| GroupChange { id, old: Some(group), new: None }));
        changes.retain(|change| change.old != change.new);
        changes
    }
}
