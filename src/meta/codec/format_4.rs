//! The section that format 4 appends to the metadata of format 3.

use std::collections::BTreeMap;
use std::sync::Arc;

use tidemark_engine::model::{ShardGroupId, Version};
use tidemark_engine::{binary_enum, binary_struct};

use crate::data::ClusterMeta;
use crate::loss::{LossCause, LossReport, Losses, LostShard};
use crate::removals::Removal;

pub(super) struct Additions {
    feature_level: u32,
    /// The incarnation and feature level of each member, in order.
    members: Vec<(u64, u32)>,
    /// The groups that have a `last_delete`.
    last_deletes: Vec<(ShardGroupId, Version)>,
    losses: Arc<Losses>,
    removals: Vec<Removal>,
}

binary_struct!(Additions { feature_level, members, last_deletes, losses, removals });
binary_struct!(Losses { reports, unlisted_shards, last_id });
binary_struct!(LossReport { id, node, cause, detected_at, shards });
binary_struct!(LostShard { id, database, retention_policy, time });
binary_enum!(LossCause {
    0 => LostDataDirectory,
    1 => LostWal,
    2 => CorruptWal,
    3 => RolledBack,
    4 => RemovedNode,
    5 => DroppedHints,
    6 => CorruptFile,
});

impl Additions {
    pub(super) fn of(meta: &ClusterMeta) -> Self {
        let policies = meta.databases.iter().flat_map(|database| &database.retention_policies);
        let groups = policies.flat_map(|policy| &policy.shard_groups);
        let last_deletes = groups.map(|group| (group.id, group.last_delete));
        Self {
            feature_level: meta.feature_level,
            members: meta.members.iter().map(|info| (info.incarnation, info.feature_level)).collect(),
            last_deletes: last_deletes.filter(|(_, version)| *version != (0, 0)).collect(),
            losses: Arc::clone(&meta.losses),
            removals: meta.removals.clone(),
        }
    }

    pub(super) fn add_to(self, mut meta: ClusterMeta) -> ClusterMeta {
        (meta.feature_level, meta.losses, meta.removals) = (self.feature_level, self.losses, self.removals);
        for (info, added) in meta.members.iter_mut().zip(self.members) {
            (info.incarnation, info.feature_level) = added;
        }
        let last_deletes: BTreeMap<ShardGroupId, Version> = self.last_deletes.into_iter().collect();
        let policies =
            meta.databases.iter_mut().flat_map(|database| &mut Arc::make_mut(database).retention_policies);
        for group in policies.flat_map(|policy| &mut Arc::make_mut(policy).shard_groups) {
            if let Some(version) = last_deletes.get(&group.id) {
                Arc::make_mut(group).last_delete = *version;
            }
        }
        meta
    }
}
