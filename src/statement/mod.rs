//! Statement execution, dispatched by statement type.
//!
//! [`execute`] runs every statement except SELECT and EXPLAIN, which use the read path. [`crate::auth::privilege`]
//! authorizes statements beforehand. Metadata commands and requests to cores go through [`Environment`], so
//! tests can run statements against in-memory metadata.

pub(crate) mod cluster_queries;
mod ddl;
pub mod delete;
pub mod environment;
pub mod executor;
mod into;
pub mod node_status;
pub mod normalize;
mod statistics;
mod user;

#[cfg(test)]
mod tests;

use std::rc::Rc;
use std::sync::Arc;

use tidemark_engine::model::{NodeId, ShardGroupId, ShardId};
use tidemark_engine::task::yield_budget::YieldBudget;
use tidemark_influxql::ResolvedStatement;
use tidemark_influxql::ast::Statement;
use tidemark_meta::{ClusterMeta, Command, DeleteTarget, MetaError, Outcome, Privilege, UserInfo};
use tidemark_query::error::{QueryError, Result};
use tidemark_query::result::{ResultSink, Series};
use tidemark_query::show::meta::ClusterStatus;
use tidemark_query::{DataSource, show};

use cluster_queries::{Rejects, RunningQueries};

/// Per-request state for executing statements.
#[derive(Debug, Clone)]
pub struct Context {
    /// The authenticated user, or `None` if authentication is not required.
    pub user: Option<UserInfo>,
    /// The current time in nanoseconds since the Unix epoch.
    pub now: i64,
    /// Bytes of memory one statement may hold on each core.
    pub budget_bytes: u64,
    /// The yield budget for iterating over long lists.
    pub yield_budget: Rc<YieldBudget>,
}

impl Context {
    fn request<'a>(&'a self, statement: &'a ResolvedStatement) -> show::ShowContext<'a> {
        show::ShowContext {
            database: statement.database(),
            retention_policy: statement.retention_policy(),
            now: self.now,
            budget_bytes: self.budget_bytes,
            budget: &self.yield_budget,
        }
    }

    fn may_read(&self, database: &str) -> bool {
        self.user.as_ref().is_none_or(|user| user.is_authorized(Privilege::Read, database))
    }
}

/// The server operations that statements depend on.
pub trait Environment {
    /// Returns this core's latest cluster metadata.
    fn meta(&self) -> Arc<ClusterMeta>;

    /// Returns whether new databases get a default retention policy automatically.
    fn retention_autocreate(&self) -> bool;

    /// Commits a metadata command. When this returns, [`Environment::meta`] reflects it on every core of the
    /// node.
    async fn propose(&self, command: Command) -> Result<Outcome, MetaError>;

    /// Runs [`crate::auth::password::hash`] on a thread that may block.
    async fn hash_password(&self, password: String) -> Result<String>;

    /// Runs [`crate::auth::password::verify`] on a thread that may block.
    async fn verify_password(&self, password: String, hash: String) -> Result<bool>;

    /// Runs a delete on all nodes that hold data of the database. The delete continues if the future is
    /// dropped.
    async fn delete(&self, target: DeleteTarget) -> Result<()>;

    /// Returns whether a node is unreachable.
    fn is_down(&self, node: NodeId) -> bool;

    /// Removes shards that were dropped from the metadata from their owners.
    async fn remove_shards(&self, shards: Vec<(ShardGroupId, ShardId)>) -> Result<()>;

    /// Returns the live node status that is not part of the metadata.
    async fn cluster_status(&self) -> ClusterStatus;

    /// Lists the running queries of all nodes.
    async fn running_queries(&self) -> Result<RunningQueries>;

    /// Lists the lines that any node rejected for `database`, or for all databases if it is empty.
    async fn rejects(&self, database: &str) -> Result<Rejects>;

    /// Kills a query, on the node `host` if given. Fails with "no such query id: n" or "already killed".
    async fn kill_query(&self, id: u64, host: Option<&str>) -> Result<()>;

    /// Returns the SHOW STATS series sorted by name, optionally for one module.
    async fn statistics(&self, module: Option<&str>) -> Result<Vec<Series>>;

    /// Returns the SHOW DIAGNOSTICS series sorted by name, optionally for one module.
    async fn diagnostics(&self, module: Option<&str>) -> Result<Vec<Series>>;
}

/// Executes one statement and writes its result to `sink`.
pub async fn execute(
    resolved: &ResolvedStatement,
    context: &Context,
    source: &impl DataSource,
    environment: &impl Environment,
    sink: &mut impl ResultSink,
) -> Result<()> {
    let meta = environment.meta();
    let request = context.request(resolved);
    match resolved.statement() {
        Statement::Select(_) | Statement::Explain(_) => {
            Err(QueryError::statement("BUG: a SELECT is executed by the read path"))
        }

        Statement::CreateDatabase(create) => ddl::create_database(environment, create).await,
        Statement::DropDatabase { name } => {
            ddl::propose_drop(environment, Command::DropDatabase { name: name.clone() }).await
        }
        Statement::CreateRetentionPolicy(create) => ddl::create_retention_policy(environment, create).await,
        Statement::AlterRetentionPolicy(alter) => ddl::alter_retention_policy(environment, alter).await,
        Statement::DropRetentionPolicy { name, database } => {
            let command = Command::DropRetentionPolicy { database: database.clone(), name: name.clone() };
            ddl::propose_drop(environment, command).await
        }
        Statement::CreateContinuousQuery(create) => ddl::create_continuous_query(environment, create).await,
        Statement::DropContinuousQuery { name, database } => {
            ddl::drop_continuous_query(environment, database, name).await
        }
        Statement::CreateSubscription(create) => ddl::create_subscription(environment, create).await,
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
            user::set_privilege(environment, user, database, user::to_meta_privilege(*privilege)).await
        }
        Statement::Revoke { privilege, database, user } => {
            user::revoke(environment, user, database, *privilege).await
        }
        Statement::GrantAdmin { user } => user::set_admin(environment, user, true).await,
        Statement::RevokeAdmin { user } => user::set_admin(environment, user, false).await,

        Statement::Delete(statement) => delete::delete(statement, &request, source, environment).await,
        Statement::DropSeries(statement) => {
            delete::drop_series(statement, &request, source, environment).await
        }
        Statement::DropMeasurement { name } => delete::drop_measurement(name, &request, environment).await,
        Statement::DropShard { id } => {
            ddl::propose_drop(environment, Command::DropShard { id: ShardId(*id), now: context.now }).await
        }
        Statement::DropServer { id } => ddl::drop_server(environment, NodeId(*id)).await,

        Statement::ShowMeasurements(statement) => {
            show::measurements(statement, &request, source, &meta, context.user.as_ref(), sink).await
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

        Statement::ShowDatabases => show::meta::databases(&meta, context.user.as_ref(), sink).await,
        Statement::ShowRetentionPolicies { .. } => {
            show::meta::retention_policies(&meta, request.required_database()?, sink).await
        }
        Statement::ShowUsers => show::meta::users(&meta, sink).await,
        Statement::ShowGrants { user } => show::meta::grants(&meta, user, sink).await,
        Statement::ShowContinuousQueries => {
            show::meta::continuous_queries(&meta, |database| context.may_read(database), sink).await
        }
        Statement::ShowSubscriptions => show::meta::subscriptions(&meta, sink).await,
        Statement::ShowShards => show::meta::shards(&meta, sink).await,
        Statement::ShowShardGroups => show::meta::shard_groups(&meta, sink).await,
        Statement::ShowReplication => {
            show::meta::replication(&meta, &environment.cluster_status().await, sink).await
        }
        Statement::ShowServers => show::meta::servers(&meta, &environment.cluster_status().await, sink).await,

        Statement::ShowQueries => {
            let mut running = environment.running_queries().await?;
            running.queries.retain(|query| context.may_read(&query.database));
            for node in &running.unreachable {
                let warning = format!("node {node} is unreachable: its queries are not listed");
                sink.message("warning", &warning).await?;
            }
            show::meta::queries(&running.queries, sink).await
        }
        Statement::ShowRejects { .. } => {
            let found = environment.rejects(resolved.database()).await?;
            for node in &found.unreachable {
                let warning = format!("node {node} is unreachable: its rejected lines are not listed");
                sink.message("warning", &warning).await?;
            }
            show::meta::rejects(&found.rejects, sink).await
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

async fn send_series(all: Vec<Series>, sink: &mut impl ResultSink) -> Result<()> {
    for series in all {
        sink.series(series).await?;
    }
    Ok(())
}
