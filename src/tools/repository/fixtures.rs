//! Builds metadata and snapshots for unit tests.

use std::sync::Arc;

use tidemark_engine::data::{DatabaseId, RetentionPolicyId};
use tidemark_meta::{ClusterMeta, DatabaseInfo, RetentionPolicyInfo};

use super::scope::Scope;
use super::snapshot::Snapshot;

/// Parses databases and their policies, as in `a1.r2.s3 b4`. Each is a one-letter name and an id.
pub(crate) fn meta(text: &str) -> ClusterMeta {
    let databases = text.split_whitespace().map(|text| {
        let mut objects =
            text.split('.').map(|it| (it[..1].to_owned(), it[1..].parse::<u64>().expect("invalid id")));
        let (name, id) = objects.next().expect("no database");
        let policies = objects.map(|(name, id)| RetentionPolicyInfo {
            id: RetentionPolicyId(id),
            name,
            duration: 0,
            shard_group_duration: 1,
            replica_n: 1,
            shard_groups: Default::default(),
            subscriptions: Vec::new(),
            durable_subscriptions: Vec::new(),
            bucket: Default::default(),
            write_limits: Default::default(),
        });
        DatabaseInfo {
            id: DatabaseId(id),
            name,
            default_retention_policy: String::new(),
            retention_policies: policies.map(Arc::new).collect(),
            continuous_queries: Vec::new(),
            series_limit: Default::default(),
        }
    });
    ClusterMeta { cluster_id: 1, databases: databases.map(Arc::new).collect(), ..ClusterMeta::default() }
}

/// Parses a scope and the [`meta`] in it, as in `a.* a1.r2`.
pub(crate) fn snapshot(text: &str) -> Snapshot {
    let name = |name: &str| (name != "*").then(|| name.to_owned());
    Snapshot {
        id: String::new(),
        time: 0,
        source: String::new(),
        scope: Scope { database: name(&text[..1]), policy: name(&text[2..3]), ..Scope::ALL },
        meta: meta(&text[3..]),
        shards: Default::default(),
        checks: Vec::new(),
        loss: None,
    }
}
