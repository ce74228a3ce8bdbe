//! Collects the metadata that a restore applies.

use tidemark_meta::{ClusterMeta, DatabaseInfo, RetentionPolicyInfo, UserInfo};

use super::renames::overrides;
use crate::common::metadata::{ContinuousQuery, Database, Dependency, Policy, Schema, User};
use crate::repository::snapshot::Snapshot;

/// Returns the metadata of `snapshots`, which are given newest first. An older snapshot adds only what is
/// outside the scopes of the newer ones.
pub(super) fn collect(snapshots: &[Snapshot]) -> Schema {
    let is_whole = snapshots.iter().any(|it| it.scope.database.is_none() && it.scope.policy.is_none());
    let mut schema = Schema { is_whole, is_selection: !is_whole, ..Schema::default() };
    for (at, Snapshot { meta, scope, .. }) in snapshots.iter().enumerate() {
        let newer = || snapshots[..at].iter().map(|newer| &newer.scope);
        for info in &meta.databases {
            let is_known = |policy: &RetentionPolicyInfo| {
                snapshots[..at].iter().any(|newer| overrides(newer, info, policy))
            };
            let policies = info.retention_policies.iter().filter(|policy| !is_known(policy));
            let policies = policies.map(|policy| convert_policy(policy));
            match schema.databases.iter_mut().find(|database| database.name == info.name) {
                Some(database) => database.policies.extend(policies),
                None if newer().any(|newer| newer.has_database(&info.name)) => {}
                None => schema.databases.push(convert_database(info, policies.collect(), meta)),
            }
        }
        if newer().all(|newer| newer.database.is_some()) {
            let is_new = |database: &str| !newer().any(|newer| newer.has_database(database));
            meta.users.iter().for_each(|user| add_user(&mut schema, user, scope.database.is_none(), is_new));
        }
    }
    schema.mark_broken_queries(|dependency| was_absent(snapshots, dependency));
    schema
}

/// Returns whether `snapshots` show that a query had lost a retention policy in the source. Its absence from
/// another snapshot than the query's is not enough, because it may have been created or renamed in between.
fn was_absent(snapshots: &[Snapshot], dependency: Dependency<'_>) -> bool {
    let Dependency { query_database, database, policy } = dependency;
    let Some(at) = snapshots.iter().position(|it| it.meta.database(query_database).is_some()) else {
        return false;
    };
    let lacks_it = |it: &Snapshot| {
        it.scope.has_policy(database, policy) && it.meta.retention_policy(database, policy).is_none()
    };
    match snapshots[at].meta.retention_policy(database, policy) {
        None => lacks_it(&snapshots[at]),
        // This is no rename, because `renames::follow` has applied those.
        Some(_) => snapshots[..at].iter().any(|newer| newer.scope.policy.is_none() && lacks_it(newer)),
    }
}

/// Adds a user, or completes one that a newer snapshot has only grants for.
fn add_user(schema: &mut Schema, info: &UserInfo, has_hash: bool, is_new_database: impl Fn(&str) -> bool) {
    let at = schema.users.iter().position(|user| user.name == info.name).unwrap_or_else(|| {
        schema.users.push(User { name: info.name.clone(), ..User::default() });
        schema.users.len() - 1
    });
    let user = &mut schema.users[at];
    if has_hash {
        (user.hash, user.admin) = (Some(info.hash.clone()), info.admin);
    }
    user.privileges.extend(info.privileges.iter().filter(|(database, _)| is_new_database(database)).cloned());
}

fn convert_database(info: &DatabaseInfo, policies: Vec<Policy>, meta: &ClusterMeta) -> Database {
    let queries = info.continuous_queries.iter().map(|query| {
        let run =
            meta.continuous_query_runs.iter().find(|run| run.database == info.id && run.name == query.name);
        ContinuousQuery {
            name: query.name.clone(),
            query: query.query.clone(),
            run: run.cloned(),
            was_broken: false,
        }
    });
    Database {
        name: info.name.clone(),
        default_policy: info.default_retention_policy.clone(),
        policies,
        continuous_queries: queries.collect(),
    }
}

fn convert_policy(info: &RetentionPolicyInfo) -> Policy {
    Policy {
        name: info.name.clone(),
        duration: info.duration,
        shard_group_duration: info.shard_group_duration,
        replica_n: Some(info.replica_n),
        subscriptions: info.subscriptions.clone(),
        write_limits: info.write_limits,
    }
}
