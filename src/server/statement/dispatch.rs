//! Dispatches a statement to its implementation.

use std::rc::Rc;
use std::sync::Arc;

use tidemark_engine::data::{NodeId, ShardId};
use tidemark_engine::task::yield_budget::YieldBudget;
use tidemark_influxql::ast::Statement;
use tidemark_influxql::{NAME_BYTES_MAX, ResolvedStatement};
use tidemark_meta::{Command, DropTarget, Privilege, UserInfo};
use tidemark_query::error::{QueryError, Result};
use tidemark_query::result::{ResultSink, Series};
use tidemark_query::{DataSource, Reject, show};

use super::{Environment, ddl, delete, subscription, token, user};

/// Per-request state for executing statements.
#[derive(Debug, Clone)]
pub(crate) struct Context {
    /// The authenticated user, or `None` if authentication is not required.
    pub user: Option<Arc<UserInfo>>,
    /// The current time in nanoseconds since the Unix epoch.
    pub now: i64,
    /// Bytes of memory one statement may hold on each node.
    pub budget_bytes: u64,
    /// Makes loops over long lists yield to other tasks periodically.
    pub yield_budget: Rc<YieldBudget>,
}

impl Context {
    fn show_context<'a>(&'a self, statement: &'a ResolvedStatement) -> show::ShowContext<'a> {
        show::ShowContext {
            database: statement.database(),
            retention_policy: statement.retention_policy(),
            now: self.now,
            budget_bytes: self.budget_bytes,
            yield_budget: &self.yield_budget,
        }
    }

    fn may_read(&self, database: &str) -> bool {
        self.user.as_ref().is_none_or(|user| user.is_authorized(Privilege::Read, database))
    }

    /// Returns whether the user sent a rejected line. A longer name is stored cut, so it may be another's.
    fn has_sent(&self, reject: &Reject) -> bool {
        let name = sender_name(&reject.sender);
        self.user.as_ref().is_some_and(|user| user.name.len() <= NAME_BYTES_MAX && name == Some(&user.name))
    }
}

/// Returns the user of `user@address`. A name may contain `@`, and that is also the Unix socket's address.
fn sender_name(sender: &str) -> Option<&str> {
    let name = sender.strip_suffix("@@").or_else(|| Some(sender.rsplit_once('@')?.0));
    name.filter(|name| !name.is_empty())
}

/// Executes one statement and writes its result to `sink`.
pub(crate) async fn execute(
    resolved: &ResolvedStatement,
    context: &Context,
    source: &impl DataSource,
    environment: &impl Environment,
    sink: &mut dyn ResultSink,
) -> Result<()> {
    let meta = environment.meta();
    let request = context.show_context(resolved);
    match resolved.statement() {
        Statement::Select(_) | Statement::Explain(_) => Err(QueryError::statement(
            "BUG: SELECT and EXPLAIN must be run by the executor, not dispatched here",
        )),

        Statement::CreateDatabase(create) => {
            ddl::create_database(environment, create).await?;
            ddl::warn_of_single_replica(environment, &create.name, "", sink).await
        }
        Statement::DropDatabase { name } => {
            ddl::propose_drop(environment, DropTarget::Database { name: name.clone() }).await
        }
        Statement::CreateRetentionPolicy(create) => {
            ddl::create_retention_policy(environment, create).await?;
            ddl::warn_of_hidden_bucket(environment, &meta, &create.database, &create.name, sink).await?;
            ddl::warn_of_single_replica(environment, &create.database, &create.name, sink).await
        }
        Statement::AlterRetentionPolicy(alter) => {
            ddl::alter_retention_policy(environment, alter).await?;
            ddl::warn_of_single_replica(environment, &alter.database, &alter.name, sink).await
        }
        Statement::RenameDatabase { name, new_name } => ddl::rename(environment, name, None, new_name).await,
        Statement::SetSeriesLimit { database, max } => {
            ddl::propose(environment, Command::SetSeriesLimit { database: database.clone(), max: *max }).await
        }
        Statement::RenameRetentionPolicy { name, database, new_name } => {
            ddl::rename(environment, database, Some(name), new_name).await?;
            ddl::warn_of_hidden_bucket(environment, &meta, database, new_name, sink).await
        }
        Statement::DropRetentionPolicy { name, database } => {
            let target = DropTarget::RetentionPolicy { database: database.clone(), name: name.clone() };
            ddl::propose_drop(environment, target).await
        }
        Statement::CreateContinuousQuery(create) => {
            let limits = tidemark_query::Limits { budget_bytes: context.budget_bytes, ..Default::default() };
            Box::pin(tidemark_query::check_stored_types(source, &create.select, context.now, limits)).await?;
            ddl::create_continuous_query(environment, &meta, create, context.now, sink).await
        }
        Statement::DropContinuousQuery { name, database } => {
            ddl::drop_continuous_query(environment, database, name).await
        }
        Statement::CreateSubscription(create) => subscription::create(environment, create, sink).await,
        Statement::AlterSubscription(alter) => subscription::alter(environment, alter, sink).await,
        Statement::DropSubscription { name, database, retention_policy } => {
            let command = Command::DropSubscription {
                database: database.clone(),
                retention_policy: retention_policy.clone(),
                name: name.clone(),
            };
            ddl::propose(environment, command).await
        }

        Statement::CreateUser { name, password, admin } => {
            user::create(environment, name, password, *admin).await
        }
        Statement::DropUser { name } => {
            ddl::propose(environment, Command::DropUser { name: name.clone() }).await
        }
        Statement::SetPassword { name, password } => user::set_password(environment, name, password).await,
        Statement::Grant { privilege, database, user } => {
            user::grant(environment, user, database, *privilege).await
        }
        Statement::Revoke { privilege, database, user } => {
            user::revoke(environment, user, database, *privilege).await
        }
        Statement::GrantAdmin { user } => user::set_admin(environment, user, true).await,
        Statement::RevokeAdmin { user } => user::set_admin(environment, user, false).await,
        Statement::CreateToken { name, user, duration } => {
            token::create(environment, user, name, *duration, context.now, sink).await
        }
        Statement::DropToken { name, user } => {
            ddl::propose(environment, Command::DropToken { user: user.clone(), name: name.clone() }).await
        }
        Statement::ShowTokens { user } => {
            token::show(&meta, user.as_deref(), &context.yield_budget, sink).await
        }

        Statement::Delete(statement) => delete::delete(statement, &request, source, environment).await,
        Statement::DropSeries(statement) => {
            delete::drop_series(statement, &request, source, environment).await
        }
        Statement::DropMeasurement { name } => delete::drop_measurement(name, &request, environment).await,
        Statement::DropField { fields, measurement } => {
            delete::fields::drop_fields(fields, measurement, &request, source, environment).await
        }
        Statement::DropShard { id } => {
            ddl::propose_drop(environment, DropTarget::Shard { id: ShardId(*id), now: context.now }).await?;
            ddl::reassign_successor(environment, &meta, ShardId(*id)).await
        }
        Statement::DropServer { id } => {
            subscription::check_removal(environment, NodeId(*id))?;
            ddl::drop_server(environment, NodeId(*id), context.now).await
        }
        Statement::DropLoss { id } => ddl::propose(environment, Command::AcknowledgeLoss { id: *id }).await,

        Statement::ShowMeasurements(statement) => {
            show::measurements(statement, &request, source, &meta, context.user.as_deref(), sink).await
        }
        Statement::ShowSeries(statement) => show::series(statement, &request, source, sink).await,
        Statement::ShowFieldKeys(statement) => show::field_keys(statement, &request, source, sink).await,
        Statement::ShowTagKeys(statement) => show::tags::tag_keys(statement, &request, source, sink).await,
        Statement::ShowTagValues(statement) => {
            show::tags::tag_values(statement, &request, source, sink).await
        }
        Statement::ShowCardinality(statement) => {
            show::cardinality::cardinality(statement, &request, source, sink).await
        }

        Statement::ShowDatabaseUsage => {
            let may_read = |database: &str| context.may_read(database);
            Box::pin(show::usage::databases(&request, source, &meta, may_read, sink)).await
        }
        Statement::ShowMeasurementUsage { .. } => {
            Box::pin(show::usage::measurements(&request, source, sink)).await
        }

        Statement::ShowSeriesLimits => show::meta::series_limits(&meta, sink).await,
        Statement::ShowDatabases => show::meta::databases(&meta, context.user.as_deref(), sink).await,
        Statement::ShowRetentionPolicies { .. } => {
            show::meta::retention_policies(&meta, request.required_database()?, sink).await
        }
        Statement::ShowUsers => show::meta::users(&meta, sink).await,
        Statement::ShowGrants { user } => show::meta::grants(&meta, user, sink).await,
        Statement::ShowContinuousQueries => {
            show::meta::continuous_queries(&meta, |database| context.may_read(database), sink).await
        }
        Statement::ShowSubscriptions => show::meta::subscriptions(&meta, sink).await,
        Statement::ShowSubscriptionBacklog => {
            let backlogs = environment.subscription_backlogs().await;
            subscription::show_backlog(&meta, &backlogs, context.now, sink).await
        }
        Statement::ShowShards => show::meta::shards(&meta, sink).await,
        Statement::ShowShardGroups => show::meta::shard_groups(&meta, sink).await,
        Statement::ShowReplication => {
            show::meta::replication(&meta, &environment.cluster_status().await, sink).await
        }
        Statement::ShowLoss => show::meta::loss(&meta, sink).await,
        Statement::ShowProblems => show::meta::problems(&environment.problems().await, sink).await,
        Statement::ShowServers => show::meta::servers(&meta, &environment.cluster_status().await, sink).await,

        Statement::ShowUserUsage => {
            let (report, warnings) = environment.user_usage().await?;
            for warning in &warnings {
                sink.message("warning", warning).await?;
            }
            report.show(&meta, sink).await
        }
        Statement::ShowQueries { is_full } => {
            let mut running = environment.running_queries().await?;
            running.queries.retain(|query| context.may_read(&query.database));
            if let Some(user) = context.user.as_ref().filter(|user| !user.admin) {
                let others =
                    running.queries.iter_mut().filter(|it| it.sender.user.as_ref() != Some(&user.name));
                others.for_each(|query| query.sender = Default::default());
            }
            for node in &running.unreachable {
                let warning = format!("node {node} is unreachable: its queries are not listed");
                sink.message("warning", &warning).await?;
            }
            show::meta::queries(&running.queries, *is_full, sink).await
        }
        Statement::ShowRejects { .. } => {
            let mut listing = environment.rejects(resolved.database()).await?;
            listing.rejects.retain(|it| context.may_read(&it.database) || context.has_sent(it));
            for node in &listing.unreachable {
                let warning = format!("node {node} is unreachable: its rejected lines are not listed");
                sink.message("warning", &warning).await?;
            }
            show::meta::rejects(&listing.rejects, sink).await
        }
        Statement::KillQuery { id, host } => environment.kill_query(*id, host.as_deref()).await,
        Statement::ShowStats { module } => {
            send_series(environment.statistics(module.as_deref()).await?, sink).await
        }
        Statement::ShowDiagnostics { module } => {
            send_series(environment.diagnostics(module.as_deref()).await?, sink).await
        }
    }
}

async fn send_series(results: Vec<Series>, sink: &mut dyn ResultSink) -> Result<()> {
    for series in results {
        sink.series(series).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sender_is_recognized_on_every_socket() {
        for (sender, expected) in [
            ("eva@10.0.0.1", Some("eva")),
            ("eva@@", Some("eva")),
            ("eva@@::1", Some("eva@")),
            ("eva@example.org@@", Some("eva@example.org")),
            ("10.0.0.1", None),
            ("@", None),
        ] {
            assert_eq!(sender_name(sender), expected, "{sender}");
        }
    }
}
