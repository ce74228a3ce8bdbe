//! The shard groups that differ between two versions of the metadata.
//!
//! Versions share whatever has not changed, so the cost of a comparison depends on the changed groups and the
//! number of databases. A version that was decoded from a snapshot shares nothing, and is compared in full.

use std::sync::Arc;

use hashbrown::HashMap;
use tidemark_engine::data::{ShardGroupId, ShardId};

use crate::data::{ClusterMeta, ShardGroupInfo, ShardInfo};
use crate::groups::ShardGroups;
use crate::groups::shared_map::{is_same, pair_sorted};

/// A shard group before and after a change. `None` means that it is not live.
pub struct GroupChange<'a> {
    pub database: &'a str,
    pub id: ShardGroupId,
    pub old: Option<&'a Arc<ShardGroupInfo>>,
    pub new: Option<&'a Arc<ShardGroupInfo>>,
}

/// A shard before and after a change. `None` means that it is not live.
pub struct ShardChange<'a> {
    pub database: &'a str,
    pub group: ShardGroupId,
    pub id: ShardId,
    pub old: Option<&'a ShardInfo>,
    pub new: Option<&'a ShardInfo>,
}

impl ClusterMeta {
    /// Returns the groups that were created, changed or deleted since `older`, sorted by id.
    pub fn groups_changed_since<'a>(&'a self, older: &'a Self) -> Vec<GroupChange<'a>> {
        let mut changes = Vec::new();
        for databases in unshared([&older.databases[..], &self.databases[..]], |database| database.id.0) {
            let database = databases[1].or(databases[0]).map_or("", |database| &database.name);
            let policies = databases.map(|it| it.map_or(&[][..], |it| &it.retention_policies));
            let lists = unshared(policies, |it| it.id.0).map(|pair| pair.map(|it| Some(&it?.shard_groups)));
            for groups in lists.flat_map(ShardGroups::unshared) {
                let [old, new] = groups.map(|group| group.filter(|group| group.is_live()));
                if let Some(group) = old.or(new).filter(|_| old != new) {
                    changes.push(GroupChange { database, id: group.id, old, new });
                }
            }
        }
        changes.sort_by_key(|change| change.id);
        changes
    }

    /// Returns the shards that were created, changed or dropped since `older`.
    pub fn shards_changed_since<'a>(&'a self, older: &'a Self) -> Vec<ShardChange<'a>> {
        let mut changes = Vec::new();
        for GroupChange { database, id: group, old, new } in self.groups_changed_since(older) {
            let mut shards = [old, new].map(|it| Vec::from_iter(it.into_iter().flat_map(|it| &it.shards)));
            shards.iter_mut().for_each(|shards| shards.sort_by_key(|shard| shard.id));
            for [old, new] in pair_sorted(shards, |a, b| a.id.cmp(&b.id)) {
                if let Some(shard) = old.or(new).filter(|_| old != new) {
                    changes.push(ShardChange { database, group, id: shard.id, old, new });
                }
            }
        }
        changes
    }

    /// Returns the shards that are live in this state but not in `newer`.
    pub(crate) fn shards_dropped_in(&self, newer: &Self) -> Vec<(ShardGroupId, ShardId)> {
        // This runs only for snapshots, which share nothing with the current state.
        let live: hashbrown::HashSet<ShardId> = newer.live_shards().map(|(.., shard)| shard.id).collect();
        let dropped = self.live_shards().filter(|(.., shard)| !live.contains(&shard.id));
        dropped.map(|(group, shard)| (group.id, shard.id)).collect()
    }
}

/// Returns both versions of each item that two lists do not share. The lists are in creation order, and
/// therefore sorted by `id`.
fn unshared<T>(lists: [&[Arc<T>]; 2], id: fn(&T) -> u64) -> impl Iterator<Item = [Option<&Arc<T>>; 2]> {
    pair_sorted(lists, move |a, b| id(a).cmp(&id(b))).filter(|pair| !is_same(*pair))
}

/// The live groups by id, for hot paths. [`ClusterMeta::live_group`] has to search each retention policy.
#[derive(Default)]
pub struct GroupIndex {
    /// The version that `groups` reflects.
    meta: Arc<ClusterMeta>,
    groups: HashMap<ShardGroupId, Arc<ShardGroupInfo>>,
}

impl GroupIndex {
    /// Returns a live group of `meta`, after applying the changes since the previous call.
    pub fn live_group(&mut self, meta: &Arc<ClusterMeta>, id: ShardGroupId) -> Option<&Arc<ShardGroupInfo>> {
        if !Arc::ptr_eq(&self.meta, meta) {
            for change in meta.groups_changed_since(&self.meta) {
                match change.new {
                    Some(group) => self.groups.insert(change.id, Arc::clone(group)),
                    None => self.groups.remove(&change.id),
                };
            }
            self.meta = Arc::clone(meta);
        }
        self.groups.get(&id)
    }
}
