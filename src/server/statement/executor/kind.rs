//! Classifies statements by their effects.

use tidemark_influxql::ast::{self, Statement};

/// Returns whether a statement modifies data or metadata. Such statements are audited, and produce a warning
/// in GET requests.
pub(crate) fn is_mutation(statement: &Statement) -> bool {
    use Statement::*;
    match statement {
        Select(select) => select.target.is_some(),
        CreateDatabase(_)
        | DropDatabase { .. }
        | CreateRetentionPolicy(_)
        | AlterRetentionPolicy(_)
        | DropRetentionPolicy { .. }
        | CreateContinuousQuery(_)
        | DropContinuousQuery { .. }
        | CreateSubscription(_)
        | AlterSubscription(_)
        | DropSubscription { .. }
        | CreateUser { .. }
        | DropUser { .. }
        | CreateToken { .. }
        | DropToken { .. }
        | SetSeriesLimit { .. }
        | SetPassword { .. }
        | Grant { .. }
        | Revoke { .. }
        | GrantAdmin { .. }
        | RevokeAdmin { .. }
        | Delete(_)
        | DropSeries(_)
        | DropMeasurement { .. }
        | DropField { .. }
        | RenameDatabase { .. }
        | RenameRetentionPolicy { .. }
        | DropShard { .. }
        | DropServer { .. }
        | DropLoss { .. }
        | KillQuery { .. } => true,
        // There is no wildcard, so that a new statement cannot escape the audit log by default.
        Explain(_)
        | ShowMeasurements(_)
        | ShowSeries(_)
        | ShowFieldKeys(_)
        | ShowTagKeys(_)
        | ShowTagValues(_)
        | ShowCardinality(_)
        | ShowDatabases
        | ShowRetentionPolicies { .. }
        | ShowSeriesLimits
        | ShowDatabaseUsage
        | ShowMeasurementUsage { .. }
        | ShowUsers
        | ShowGrants { .. }
        | ShowTokens { .. }
        | ShowUserUsage
        | ShowContinuousQueries
        | ShowSubscriptions
        | ShowSubscriptionBacklog
        | ShowShards
        | ShowShardGroups
        | ShowServers
        | ShowLoss
        | ShowProblems
        | ShowReplication
        | ShowRejects { .. }
        | ShowQueries { .. }
        | ShowStats { .. }
        | ShowDiagnostics { .. } => false,
    }
}

/// Returns whether a statement's text may contain a password.
pub(crate) fn has_secret(statement: &Statement) -> bool {
    match statement {
        Statement::CreateUser { .. } | Statement::SetPassword { .. } => true,
        Statement::CreateSubscription(ast::CreateSubscription { destinations, .. })
        | Statement::AlterSubscription(ast::AlterSubscription { destinations, .. }) => {
            destinations.iter().any(|url| url.contains(['@', '?']))
        }
        _ => false,
    }
}

/// Returns whether a statement changes the metadata, and so must not be prepared from an outdated copy.
pub(super) fn proposes_command(statement: &Statement) -> bool {
    is_mutation(statement) && !matches!(statement, Statement::Select(_) | Statement::KillQuery { .. })
}

/// Returns whether a statement's result depends on points or metadata that other nodes can drop.
pub(super) fn reads_cluster_state(statement: &Statement) -> bool {
    use Statement::*;
    match statement {
        Select(_) => true,
        ShowQueries { .. }
        | ShowUserUsage
        | ShowSubscriptionBacklog
        | KillQuery { .. }
        | ShowStats { .. }
        | ShowDiagnostics { .. } => false,
        _ => !is_mutation(statement),
    }
}

/// Returns whether a statement is acknowledged only once every node has applied it or lost its lease.
pub(super) fn waits_for_leases(statement: &Statement) -> bool {
    use Statement::*;
    matches!(
        statement,
        Delete(_)
            | DropSeries(_)
            | DropMeasurement { .. }
            | DropField { .. }
            | RenameDatabase { .. }
            | RenameRetentionPolicy { .. }
            | DropShard { .. }
            | DropRetentionPolicy { .. }
            | DropDatabase { .. }
            | DropContinuousQuery { .. }
            | AlterSubscription(_)
            | DropSubscription { .. }
            | DropUser { .. }
            | CreateToken { .. }
            | DropToken { .. }
            | SetSeriesLimit { .. }
            | DropServer { .. }
            | CreateRetentionPolicy(ast::CreateRetentionPolicy { default: true, .. })
            | AlterRetentionPolicy(ast::AlterRetentionPolicy { default: true, .. })
    )
}
