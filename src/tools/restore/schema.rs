//! Converts the metadata of snapshots to a [`Schema`].

use tidemark_meta::{ClusterMeta, DatabaseInfo, RetentionPolicyInfo};

use crate::common::metadata::{ContinuousQuery, Database, Policy, Schema};
use crate::repository::snapshot::Snapshot;
use crate::select::combine;

/// Returns the metadata of `snapshots`, which are given newest first.
pub(super) fn collect(snapshots: &[Snapshot]) -> Schema {
    let meta = combine::objects(snapshots);
    Schema {
        databases: meta.databases.iter().map(|info| convert_database(info, &meta)).collect(),
        users: meta.users.clone(),
        is_selection: snapshots.iter().all(|it| it.scope.database.is_some() || it.scope.policy.is_some()),
        is_copy: false,
    }
}

fn convert_database(info: &DatabaseInfo, meta: &ClusterMeta) -> Database {
    let queries = info.continuous_queries.iter().map(|query| {
        let run =
            meta.continuous_query_runs.iter().find(|run| run.database == info.id && run.name == query.name);
        ContinuousQuery { name: query.name.clone(), query: query.query.clone(), run: run.cloned() }
    });
    Database {
        name: info.name.clone(),
        default_policy: info.default_retention_policy.clone(),
        policies: info.retention_policies.iter().map(|it| convert_policy(it)).collect(),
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
