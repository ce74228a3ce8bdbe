//! Lookups that the commands share. The mutable ones copy only the parts of the metadata that they return.

use std::sync::Arc;

use tidemark_engine::data::{NodeId, ShardGroupId, ShardId};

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
    meta.users
        .edit()
        .iter_mut()
        .find(|user| user.name == name)
        .map(Arc::make_mut)
        .ok_or(MetaError::UserNotFound)
}

/// Returns the users that have a grant on `database`.
pub(super) fn grantees_mut<'a>(meta: &'a mut ClusterMeta, database: &str) -> Vec<&'a mut UserInfo> {
    let has_grant = |user: &Arc<UserInfo>| user.grant(database).is_some();
    if !meta.users.iter().any(has_grant) {
        return Vec::new();
    }
    meta.users.edit().iter_mut().filter(|user| has_grant(user)).map(Arc::make_mut).collect()
}

/// Returns a live shard group, copying only the group, its policy and its database.
pub(super) fn live_group_mut(meta: &mut ClusterMeta, id: ShardGroupId) -> Option<&mut ShardGroupInfo> {
    let has_group =
        |policy: &Arc<RetentionPolicyInfo>| policy.shard_groups.get(id).is_some_and(|group| group.is_live());
    let database = meta.databases.iter_mut().find(|it| it.retention_policies.iter().any(has_group))?;
    let policy = Arc::make_mut(database).retention_policies.iter_mut().find(|policy| has_group(policy))?;
    Arc::make_mut(policy).shard_groups.get_mut(id)
}

/// Searches all live groups for the one with `shard`.
pub(super) fn group_of_shard_mut(meta: &mut ClusterMeta, shard: ShardId) -> Option<&mut ShardGroupInfo> {
    let id = meta.live_shards().find(|(_, info)| info.id == shard)?.0.id;
    live_group_mut(meta, id)
}

/// Calls `visit` with each live shard group. Copies only the policies that change.
pub(super) fn for_each_live_group(meta: &mut ClusterMeta, mut visit: impl FnMut(&mut Arc<ShardGroupInfo>)) {
    for database in &mut meta.databases {
        for at in 0..database.retention_policies.len() {
            let policy = Arc::clone(&database.retention_policies[at]);
            for before in policy.live_groups() {
                let mut group = Arc::clone(before);
                visit(&mut group);
                if !Arc::ptr_eq(&group, before) {
                    let policy = Arc::make_mut(&mut Arc::make_mut(database).retention_policies[at]);
                    policy.shard_groups.insert(group);
                }
            }
        }
    }
}

pub(super) fn data_nodes(meta: &ClusterMeta) -> Vec<NodeId> {
    meta.nodes.iter().filter(|node| node.is_data).map(|node| node.id).collect()
}
