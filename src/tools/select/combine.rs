//! Merges the metadata of the selected snapshots. An older snapshot adds only what is outside the scopes of
//! the newer ones.

use std::sync::Arc;

use tidemark_meta::{ClusterMeta, DatabaseInfo, UserInfo};

use super::renames::overrides;
use super::{Part, Selected};
use crate::Result;
use crate::repository::snapshot::Snapshot;

/// Returns the objects of `snapshots`, which are given newest first. A user of whom only grants were backed
/// up has an empty password hash.
pub(crate) fn objects(snapshots: &[Snapshot]) -> ClusterMeta {
    let mut combined = snapshots[0].meta.clone();
    for (at, Snapshot { meta, scope, .. }) in snapshots.iter().enumerate().skip(1) {
        let newer = &snapshots[..at];
        let is_new = |database: &str| !newer.iter().any(|it| it.scope.has_database(database));
        for info in &meta.databases {
            let mut policies = info.retention_policies.clone();
            policies.retain(|policy| !newer.iter().any(|it| overrides(it, info, policy)));
            if let Some(database) = combined.databases.iter_mut().find(|it| it.name == info.name) {
                Arc::make_mut(database).retention_policies.extend(policies);
            } else if is_new(&info.name) {
                combined.databases.push(Arc::new(DatabaseInfo {
                    retention_policies: policies,
                    ..DatabaseInfo::clone(info)
                }));
            }
        }
        let users = combined.users.edit();
        for info in meta.users.iter().filter(|_| newer.iter().all(|it| it.scope.database.is_some())) {
            let at = users.iter().position(|user| user.name == info.name).unwrap_or_else(|| {
                users.push(Arc::new(UserInfo { privileges: Vec::new(), ..UserInfo::clone(info) }));
                users.len() - 1
            });
            let user = Arc::make_mut(&mut users[at]);
            if scope.database.is_none() {
                (user.hash, user.admin, user.tokens) = (info.hash.clone(), info.admin, info.tokens.clone());
            }
            user.privileges.extend(info.privileges.iter().filter(|grant| is_new(&grant.database)).cloned());
        }
    }
    combined
}

/// Returns the [`objects`] with the shard groups of all snapshots. Fails if a group is partly selected.
pub(crate) fn with_groups(selected: &Selected) -> Result<ClusterMeta> {
    let mut combined = objects(&selected.snapshots);
    for Part { snapshot, group, time } in selected.parts() {
        if time != group.info.range() {
            return Err(format!(
                "a newer snapshot covers a part of {group} in snapshot {}; choose one with -snapshot",
                snapshot.id
            )
            .into());
        }
        let database = combined.databases.iter_mut().find(|it| it.id == group.database.id);
        let mut policies = database.into_iter().flat_map(|it| &mut Arc::make_mut(it).retention_policies);
        if let Some(policy) = policies.find(|it| it.id == group.policy.id)
            && policy.shard_groups.get(group.info.id).is_none()
        {
            Arc::make_mut(policy).shard_groups.insert(Arc::new(group.info.clone()));
        }
    }
    Ok(combined)
}
