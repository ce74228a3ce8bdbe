//! Converts the metadata of snapshots to a [`Schema`].

use tidemark_meta::{DatabaseInfo, RetentionPolicyInfo};

use crate::common::metadata::{ContinuousQuery, Database, Policy, Schema, Subscription};
use crate::repository::snapshot::Snapshot;
use crate::select::combine;

/// Returns the metadata of `snapshots`, which are given newest first.
pub(super) fn collect(snapshots: &[Snapshot]) -> Schema {
    let meta = combine::objects(snapshots);
    Schema {
        databases: meta.databases.iter().map(|info| convert_database(info, snapshots)).collect(),
        users: meta.users.iter().map(|user| user.as_ref().clone()).collect(),
        is_selection: snapshots.iter().all(|it| it.scope.database.is_some() || it.scope.policy.is_some()),
        ..Schema::default()
    }
}

fn convert_database(info: &DatabaseInfo, snapshots: &[Snapshot]) -> Database {
    let mut database = Database {
        name: info.name.clone(),
        default_policy: info.default_retention_policy.clone(),
        policies: info.retention_policies.iter().map(|it| convert_policy(it)).collect(),
        continuous_queries: Vec::new(),
        series_limit: info.series_limit.max,
    };
    for query in &info.continuous_queries {
        let mut query = ContinuousQuery { name: query.name.clone(), query: query.query.clone(), run: None };
        // Every snapshot has the progress of all queries, but it must match the results that are restored.
        let (into, policy) = database.destination(&query).unwrap_or_default();
        let with_results = snapshots.iter().filter(|it| it.meta.retention_policy(&into, &policy).is_some());
        let mut runs = with_results.chain(snapshots).flat_map(|it| &it.meta.continuous_query_runs);
        query.run = runs.find(|run| run.database == info.id && run.name == query.name).cloned();
        database.continuous_queries.push(query);
    }
    database
}

fn convert_policy(info: &RetentionPolicyInfo) -> Policy {
    Policy {
        name: info.name.clone(),
        duration: info.duration,
        shard_group_duration: info.shard_group_duration,
        replica_n: Some(info.replica_n),
        subscriptions: Subscription::all_of(info).collect(),
        write_limits: info.write_limits,
        bucket: info.bucket.clone(),
    }
}
