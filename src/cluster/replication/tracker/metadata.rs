//! Follows the changes of the metadata that affect local replicas.

use tidemark_engine::model::ShardRef;
use tidemark_meta::ClusterMeta;

use super::Tracker;
use super::replica::TrackedReplica;

impl Tracker {
    /// Starts and stops tracking replicas as the metadata requires, and activates those that it has changed.
    pub(super) fn update_replicas(&mut self, meta: &ClusterMeta) {
        let mut previous = std::mem::take(&mut self.replicas);
        let policies = meta.databases.iter().flat_map(|database| {
            database.retention_policies.iter().map(move |policy| (database.name.as_str(), policy))
        });
        let groups = policies.flat_map(|(name, policy)| policy.live_groups().map(move |group| (name, group)));
        let shards =
            groups.flat_map(|(name, group)| group.shards.iter().map(move |info| (name, group, info)));
        for (database, group, info) in shards.filter(|(.., info)| info.has_replica_on(self.local_node)) {
            let state = self.members.get(&self.local_node).and_then(|member| member.replicas.get(&info.id));
            let watermark = state.map_or(0, |state| state.watermark);
            let (last, recent) = meta.deletes_of(database, group, info.id, watermark);
            let known = previous.remove(&info.id);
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
        // A node with newer metadata may have reported shards that this node does not know it owns.
        for (node, member) in self.members.iter_mut().filter(|(_, member)| member.index() <= meta.index) {
            let is_shared = |replica: &TrackedReplica| replica.info.has_replica_on(*node);
            member.replicas.retain(|shard, _| self.replicas.get(shard).is_some_and(is_shared));
        }
    }
}
