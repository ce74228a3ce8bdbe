//! Explains how to restore points that their retention policy would delete at once.

use std::collections::BTreeSet;

use tidemark_influxql::duration::format_duration_go;
use tidemark_influxql::quote_ident;
use tidemark_meta::ClusterMeta;

use super::{Policy, Schema};

/// The database in which a server stores its own statistics. Its expired points never stop a restore that has
/// not asked for it by name.
pub(crate) const MONITOR_DATABASE: &str = "_internal";

/// Returns the error for a refused restore. `expiring` has the database and name of each affected policy.
pub(crate) fn expiry_error(
    schema: &Schema,
    expiring: &BTreeSet<(&str, &str)>,
    target: &ClusterMeta,
) -> String {
    let mut statements = Vec::new();
    for database in &schema.databases {
        let is_expiring = |policy: &Policy| expiring.contains(&(&database.name, &policy.name));
        let (name, mut policies) = (quote_ident(&database.name), Vec::from_iter(&database.policies));
        let is_default = |policy: &Policy| policy.name == database.default_policy;
        let existing = target.database(&database.name);
        // A database is created together with its default policy.
        let needs_database = existing.is_none() && database.policies.iter().any(is_expiring);
        policies.retain(|policy| is_expiring(policy) || needs_database && is_default(policy));
        policies.sort_by_key(|policy| !is_default(policy));
        for (at, policy) in policies.into_iter().enumerate() {
            let duration = match is_expiring(policy) || policy.duration == 0 {
                true => "INF".to_owned(),
                false => format_duration_go(policy.duration),
            };
            let replicas = policy.replica_n.map_or(target.nodes.len().clamp(1, 3), |count| count as usize);
            let group_duration = format_duration_go(policy.shard_group_duration);
            let settings =
                format!("DURATION {duration} REPLICATION {replicas} SHARD DURATION {group_duration}");
            let policy_name = quote_ident(&policy.name);
            statements.push(if existing.is_some_and(|it| it.retention_policy(&policy.name).is_some()) {
                format!("ALTER RETENTION POLICY {policy_name} ON {name} DURATION INF")
            } else if needs_database && at == 0 {
                format!("CREATE DATABASE {name} WITH {settings} NAME {policy_name}")
            } else {
                format!("CREATE RETENTION POLICY {policy_name} ON {name} {settings}")
            });
        }
    }
    let names: Vec<String> =
        expiring.iter().map(|(database, policy)| format!("{database}.{policy}")).collect();
    format!(
        "nothing was restored, because retention would delete the older points of {} at once\n\
         add -skip-expired to restore only the newer points, or first run: {}",
        names.join(", "),
        statements.join("; ")
    )
}
