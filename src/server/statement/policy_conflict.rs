//! Advice for a `CREATE` statement that conflicts with a retention policy. The errors themselves name no
//! object, and cannot change because clients match InfluxDB's texts.

use tidemark_influxql::ast::Statement;
use tidemark_influxql::duration::format_duration_go;
use tidemark_influxql::quote_ident;
use tidemark_meta::apply::DEFAULT_POLICY_NAME;
use tidemark_meta::{ClusterMeta, MetaError, RetentionPolicyInfo};
use tidemark_query::error::QueryError;

/// Returns what exists and which statement changes it, if `error` is such a conflict.
pub(super) fn advice(statement: &Statement, error: &QueryError, meta: &ClusterMeta) -> Option<String> {
    let QueryError::Meta(MetaError::RetentionPolicyExists | MetaError::RetentionPolicyConflict) = error
    else {
        return None;
    };
    let (database, name, wants_default) = match statement {
        Statement::CreateDatabase(create) => {
            let name = create.retention_policy.as_ref()?.name.as_deref().filter(|name| !name.is_empty());
            (&create.name, name.unwrap_or(DEFAULT_POLICY_NAME), true)
        }
        Statement::CreateRetentionPolicy(create) => (&create.database, create.name.as_str(), create.default),
        _ => return None,
    };
    let existing = meta.database(database)?;
    let default =
        if wants_default && existing.default_retention_policy != name { " and DEFAULT" } else { "" };
    let (database, policy) = (quote_ident(database), quote_ident(name));
    Some(match existing.retention_policy(name) {
        Some(found) => format!(
            "retention policy {policy} of {database} already exists with {}; to change it, use ALTER \
             RETENTION POLICY {policy} ON {database} with the new settings{default}",
            settings(found)
        ),
        None => format!(
            "database {database} already exists without the retention policy {policy}; to add it, use \
             CREATE RETENTION POLICY {policy} ON {database} with its settings{default}"
        ),
    })
}

/// Formats a policy's settings as the clauses of a statement.
fn settings(policy: &RetentionPolicyInfo) -> String {
    let duration = if policy.duration == 0 { "INF".to_owned() } else { format_duration_go(policy.duration) };
    let shard_duration = format_duration_go(policy.shard_group_duration);
    let mut text =
        format!("DURATION {duration} REPLICATION {} SHARD DURATION {shard_duration}", policy.replica_n);
    for (kind, limit) in [("FUTURE", policy.write_limits.future), ("PAST", policy.write_limits.past)] {
        if limit != 0 {
            text += &format!(" {kind} LIMIT {}", format_duration_go(limit));
        }
    }
    text
}
