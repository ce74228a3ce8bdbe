//! Warns about retention policies that have one replica although the cluster could keep more.

use std::collections::BTreeSet;

use tidemark_influxql::quote_ident;
use tidemark_meta::admin::Policy;
use tidemark_meta::{ClusterMeta, View};

use super::STATISTICS_DATABASE;

/// The fewest replicas with which writes at `quorum` survive a failure.
const ADVISED_REPLICAS: usize = 3;

fn data_nodes(meta: &ClusterMeta) -> usize {
    meta.nodes.iter().filter(|node| node.is_data).count()
}

pub(crate) fn policies(meta: &ClusterMeta) -> impl Iterator<Item = Policy> {
    let databases = if data_nodes(meta) > 1 { &meta.databases[..] } else { &[] };
    databases.iter().filter(|database| database.name != STATISTICS_DATABASE).flat_map(|database| {
        let policies = database.retention_policies.iter().filter(|policy| policy.replica_n <= 1);
        policies.map(|it| Policy { database: database.name.clone(), retention_policy: it.name.clone() })
    })
}

pub(crate) fn warning(meta: &ClusterMeta, policy: &Policy) -> String {
    let (database, name) = (quote_ident(&policy.database), quote_ident(&policy.retention_policy));
    format!(
        "{database}.{name} has one replica, so the loss of a node loses data; to add replicas, run: ALTER \
         RETENTION POLICY {name} ON {database} REPLICATION {}",
        data_nodes(meta).min(ADVISED_REPLICAS)
    )
}

/// Logs each such policy once, because a growing cluster has no statement to warn in. Runs until shutdown.
pub(crate) async fn log_warnings(view: View) {
    let mut logged = BTreeSet::new();
    loop {
        let meta = view.current();
        let (current, next_index) = (BTreeSet::from_iter(policies(&meta)), meta.index + 1);
        current.difference(&logged).for_each(|policy| tracing::warn!("{}", warning(&meta, policy)));
        logged = current;
        drop(meta);
        view.wait_for_index(next_index).await;
    }
}
