//! Follows the changes of the metadata that affect local replicas. Unchanged shard groups cost nothing,
//! except after a delete or drop in their database.

use std::collections::BTreeMap;
use std::sync::Arc;

use tidemark_engine::data::ShardRef;
use tidemark_meta::{ClusterMeta, DatabaseInfo, Removal, ShardGroupInfo};

use super::Tracker;
use super::replica::TrackedReplica;

impl Tracker {
    /// Starts and stops tracking replicas as the metadata requires, and activates those that it has changed.
    pub(super) fn update_replicas(&mut self, meta: &ClusterMeta) {
        let previous = std::mem::replace(&mut self.meta, meta.clone());
        for change in meta.shards_changed_since(&previous) {
            if !change.new.is_some_and(|shard| shard.has_replica_on(self.local_node)) {
                self.replicas.remove(&change.id);
            }
            for member in self.members.values_mut().filter(|it| it.replicas.contains_key(&change.id)) {
                member.maybe_unshared.insert(change.id);
            }
        }
        for change in meta.groups_changed_since(&previous) {
            if let Some(group) = change.new {
                self.update_group(meta, change.database, group);
            }
        }
        for database in databases_with_changed_removals(&previous, meta) {
            for group in database.retention_policies.iter().flat_map(|policy| policy.live_groups()) {
                self.update_group(meta, &database.name, group);
            }
        }
        self.prune_mirrors();
    }

    fn update_group(&mut self, meta: &ClusterMeta, database: &str, group: &ShardGroupInfo) {
        for info in group.shards.iter().filter(|info| info.has_replica_on(self.local_node)) {
            let state = self.members.get(&self.local_node).and_then(|member| member.replicas.get(&info.id));
            let watermark = state.map_or(0, |state| state.watermark);
            let (last, recent) = meta.deletes_of(database, group, info.id, watermark);
            let known = self.replicas.remove(&info.id);
            let is_unchanged = |known: &TrackedReplica| {
                known.info == *info && known.deletes.last == last && known.deletes.recent == recent
            };
            if !known.as_ref().is_some_and(is_unchanged) {
                self.active.insert(info.id);
            }
            let shard = ShardRef { shard: info.id, group: group.id };
            let mut replica = known.unwrap_or_else(|| TrackedReplica::new(shard, info.clone()));
            if replica.info != *info {
                replica.set_owners(info.clone());
            }
            (replica.deletes.last, replica.deletes.recent) = (last, recent);
            replica.is_repair_running = self.running.contains_key(&info.id);
            self.replicas.insert(info.id, replica);
        }
    }

    /// Forgets each member's replicas of the shards that it does not share with this node.
    fn prune_mirrors(&mut self) {
        // A node with newer metadata may have reported shards that this node does not know it owns.
        for (node, member) in self.members.iter_mut().filter(|(_, it)| it.index() <= self.meta.index) {
            for shard in std::mem::take(&mut member.maybe_unshared) {
                if !self.replicas.get(&shard).is_some_and(|replica| replica.info.has_replica_on(*node)) {
                    member.replicas.remove(&shard);
                }
            }
        }
    }
}

fn databases_with_changed_removals<'a>(old: &ClusterMeta, new: &'a ClusterMeta) -> Vec<&'a DatabaseInfo> {
    if Arc::ptr_eq(&old.removals, &new.removals) {
        return Vec::new();
    }
    let mut removals = BTreeMap::<&str, [Vec<&Removal>; 2]>::new();
    for (side, meta) in [old, new].into_iter().enumerate() {
        meta.removals.iter().for_each(|it| removals.entry(&it.database).or_default()[side].push(it));
    }
    let databases = new.databases.iter().map(|database| &**database);
    databases.filter(|it| removals.get(it.name.as_str()).is_some_and(|[old, new]| old != new)).collect()
}
