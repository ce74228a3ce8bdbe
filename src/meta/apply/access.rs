//! Lookups that the commands share. The mutable ones copy only the parts of the metadata that they return.

use std::sync::Arc;

use tidemark_engine::model::NodeId;

use crate::data::*;
use crate::error::MetaError;

pub(super) fn next_id(meta: &mut ClusterMeta) -> u64 {
    meta.last_id += 1;
    meta.last_id
}

pub(super) fn database_mut<'a>(
    meta: &'a mut ClusterMeta,
    name: &str,
) -> Result<&'a mut DatabaseInfo, MetaError> {
    meta.databases
        .iter_mut()
        .find(|database| database.name == name)
        .map(Arc::make_mut)
        .ok_or_else(|| MetaError::DatabaseNotFound(name.to_owned()))
}

pub(super) fn policy_mut<'a>(
    meta: &'a mut ClusterMeta,
    database: &str,
    name: &str,
) -> Result<&'a mut RetentionPolicyInfo, MetaError> {
    let database = database_mut(meta, database)?;
    let name = if name.is_empty() { database.default_retention_policy.clone() } else { name.to_owned() };
    database
        .retention_policies
        .iter_mut()
        .find(|policy| policy.name == name)
        .map(Arc::make_mut)
        .ok_or(MetaError::RetentionPolicyNotFound(name))
}

pub(super) fn user_mut<'a>(meta: &'a mut ClusterMeta, name: &str) -> Result<&'a mut UserInfo, MetaError> {
    meta.users.iter_mut().find(|user| user.name == name).ok_or(MetaError::UserNotFound)
}

/// Returns the first live shard group that matches, copying only the group, its policy and its database.
pub(super) fn live_group_mut(
    meta: &mut ClusterMeta,
    predicate: impl Fn(&ShardGroupInfo) -> bool,
) -> Option<&mut ShardGroupInfo> {
    for database in &mut meta.databases {
        for at in 0..database.retention_policies.len() {
            let groups = &database.retention_policies[at].shard_groups;
            let is_match = |group: &Arc<ShardGroupInfo>| group.deleted_at.is_none() && predicate(group);
            if let Some(group) = groups.iter().position(is_match) {
                let policy = Arc::make_mut(&mut Arc::make_mut(database).retention_policies[at]);
                return Some(Arc::make_mut(&mut policy.shard_groups[group]));
            }
        }
    }
    None
}

/// Calls `visit` with each live shard group and its replication factor. Copies only the policies that change.
pub(super) fn for_each_live_group(
    meta: &mut ClusterMeta,
    mut visit: impl FnMut(u32, &mut Arc<ShardGroupInfo>),
) {
    for database in &mut meta.databases {
        for at in 0..database.retention_policies.len() {
            let policy = &database.retention_policies[at];
            let mut groups = policy.shard_groups.clone();
            let before = groups.clone();
            let replicas = policy.replica_n;
            for group in groups.iter_mut().filter(|group| group.deleted_at.is_none()) {
                visit(replicas, group);
            }
            if !groups.iter().zip(&before).all(|(after, before)| Arc::ptr_eq(after, before)) {
                Arc::make_mut(&mut Arc::make_mut(database).retention_policies[at]).shard_groups = groups;
            }
        }
    }
}

pub(super) fn data_nodes(meta: &ClusterMeta) -> Vec<NodeId> {
    meta.nodes.iter().filter(|node| node.is_data).map(|node| node.id).collect()
}
