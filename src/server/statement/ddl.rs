//! DDL statements for databases, retention policies and continuous queries.
//!
//! A statement [binds](Command::bind) its names in the metadata in which it was authorized. That is the
//! current one until the statement first waits.

use tidemark_engine::data::{NodeId, ShardId};
use tidemark_influxql::ast::{
    AlterRetentionPolicy, CreateContinuousQuery, CreateDatabase, CreateRetentionPolicy, Statement,
    WriteLimitOptions,
};
use tidemark_meta::{
    ClusterMeta, Command, ContainerName, DropTarget, Feature, MetaError, Outcome, OwnerState, RenamePlan,
    RetentionPolicyChange, RetentionPolicySpec, ShardOwner, WriteLimitsChange,
};
use tidemark_query::compile::Syntax;
use tidemark_query::error::{QueryError, Result};
use tidemark_query::result::ResultSink;
use tidemark_query::show::meta::ClusterStatus;

use super::{Environment, normalize};
use crate::cluster::admin::single_replica;

/// How often a rename is planned if continuous queries keep changing.
const RENAME_ATTEMPTS_MAX: usize = 3;

/// Proposes a command whose names have their current meaning.
pub(crate) async fn propose_bound(
    environment: &impl Environment,
    command: Command,
) -> std::result::Result<Outcome, MetaError> {
    environment.propose(command.bind(&environment.meta(), Vec::new())).await
}

/// Like [`propose_bound`], but discards the outcome.
pub(crate) async fn propose(environment: &impl Environment, command: Command) -> Result<()> {
    propose_bound(environment, command).await.map(drop).map_err(|error| explain(environment, &error))
}

fn explain(environment: &impl Environment, error: &MetaError) -> QueryError {
    match error.node() {
        Some(_) => QueryError::statement(error.with_node_name(&environment.meta())),
        None => error.clone().into(),
    }
}

/// Proposes a drop, then removes any shards that it dropped.
pub(crate) async fn propose_drop(environment: &impl Environment, target: DropTarget) -> Result<()> {
    let outcome =
        propose_bound(environment, Command::Drop { version: environment.next_version(), target }).await?;
    if outcome.dropped_shards.is_empty() {
        return Ok(());
    }
    environment.remove_shards(outcome.dropped_shards).await
}

/// Gives the empty successor of a dropped shard to a running node if all its owners are down. Otherwise a
/// dead node would again have an only replica, and could never be removed. `before` predates the drop.
pub(crate) async fn reassign_successor(
    environment: &impl Environment,
    before: &ClusterMeta,
    dropped: ShardId,
) -> Result<()> {
    let meta = environment.meta();
    let plan = || {
        let (group, _) = before.live_shards().find(|(_, shard)| shard.id == dropped)?;
        let position = group.shards.iter().position(|shard| shard.id == dropped)?;
        let group = meta.live_group(group.id)?;
        let shard = group.shards.get(position)?;
        if shard.id == dropped || shard.serving_replicas().any(|node| !environment.is_down(node)) {
            return None;
        }
        let slots = |node| group.shards.iter().filter_map(move |shard| Some(shard.owner(node)?.slot));
        let running = meta.nodes.iter().filter(|node| node.is_data && !environment.is_down(node.id));
        let node = running.map(|node| node.id).min_by_key(|node| slots(*node).count())?;
        let slot = slots(node).map(|slot| slot.wrapping_add(1)).fold(group.id.0, u64::max);
        // A joining owner already holds the shard on the core of its slot.
        let slot = shard.owner(node).map_or(slot, |owner| owner.slot);
        let to = ShardOwner { node, slot, state: OwnerState::Serving };
        Some(Command::ReassignEmptyShard { shard: shard.id, epoch: shard.epoch, to })
    };
    match plan() {
        Some(command) => propose(environment, command).await,
        None => Ok(()),
    }
}

/// Removes a node from the cluster. Fails if the node is running, because it would keep serving its local
/// data to clients.
pub(crate) async fn drop_server(environment: &impl Environment, id: NodeId, now: i64) -> Result<()> {
    if environment.meta().node(id).is_some() && !environment.is_down(id) {
        let refusal = running_server_refusal(&environment.meta(), &environment.cluster_status().await, id);
        return Err(QueryError::statement(refusal));
    }
    let removed = environment.propose(Command::RemoveUnreachableNode { id, now }).await;
    removed.map(drop).map_err(|error| explain(environment, &error))
}

/// Explains how to remove a running server. Stopping it is the wrong advice if other replicas depend on it.
fn running_server_refusal(meta: &ClusterMeta, status: &ClusterStatus, id: NodeId) -> String {
    let mut needed = meta.shards_on(id).map(|(_, shard, _)| shard).filter(|shard| {
        shard.serving_replicas().any(|node| node != id)
            && status.current_replicas(shard).all(|node| node == id)
    });
    match needed.next() {
        None => format!("server {id} is running: stop it first, or use `tidemarkd cluster decommission`"),
        Some(shard) => format!(
            "server {id} is running, and no other replica of shard {} is current: keep it running, and use \
             `tidemarkd cluster decommission`",
            shard.id
        ),
    }
}

/// Converts a replication factor, which the parser limits to `i32::MAX`.
fn replication_factor(count: u64) -> u32 {
    u32::try_from(count).unwrap_or(u32::MAX)
}

/// Maps a shard duration of 0 to `None`, which lets the meta store choose it.
fn explicit_shard_duration(shard_duration: i64) -> Option<i64> {
    (shard_duration != 0).then_some(shard_duration)
}

/// Returns `None` if the statement sets no limit, so that it needs no command of a higher feature level.
fn limits_change(options: WriteLimitOptions) -> Option<WriteLimitsChange> {
    (!options.is_empty()).then_some(WriteLimitsChange { future: options.future, past: options.past })
}

pub(crate) async fn create_database(environment: &impl Environment, create: &CreateDatabase) -> Result<()> {
    let spec = create.retention_policy.as_ref().map(|policy| RetentionPolicySpec {
        name: policy.name.clone().unwrap_or_default(),
        duration: policy.duration,
        replica_n: policy.replication.map(replication_factor),
        shard_group_duration: explicit_shard_duration(policy.shard_duration),
    });
    let autocreate = environment.retention_autocreate();
    let limits = create.retention_policy.as_ref().and_then(|policy| limits_change(policy.limits));
    let name = create.name.clone();
    let command = match (spec, limits) {
        (Some(spec), Some(limits)) => Command::CreateDatabaseWithLimits { name, spec, limits },
        (spec, _) => Command::CreateDatabase { name, spec, autocreate },
    };
    propose(environment, command).await
}

pub(crate) async fn create_retention_policy(
    environment: &impl Environment,
    create: &CreateRetentionPolicy,
) -> Result<()> {
    let spec = RetentionPolicySpec {
        name: create.name.clone(),
        duration: Some(create.duration),
        replica_n: Some(replication_factor(create.replication)),
        shard_group_duration: explicit_shard_duration(create.shard_duration),
    };
    let (database, make_default) = (create.database.clone(), create.default);
    let command = match limits_change(create.limits) {
        Some(limits) => Command::CreatePolicyWithLimits { database, spec, make_default, limits },
        None => Command::CreateRetentionPolicy { database, spec, make_default },
    };
    propose(environment, command).await
}

pub(crate) async fn alter_retention_policy(
    environment: &impl Environment,
    alter: &AlterRetentionPolicy,
) -> Result<()> {
    let change = RetentionPolicyChange {
        duration: alter.duration,
        replica_n: alter.replication.map(replication_factor),
        shard_group_duration: alter.shard_duration,
        make_default: alter.default,
    };
    let (database, name) = (alter.database.clone(), alter.name.clone());
    let command = match limits_change(alter.limits) {
        Some(limits) => Command::AlterPolicyWithLimits { database, name, change, limits },
        None => Command::AlterRetentionPolicy { database, name, change },
    };
    propose(environment, command).await
}

/// Renames a retention policy, or the database if `policy` is `None`.
pub(crate) async fn rename(
    environment: &impl Environment,
    database: &str,
    policy: Option<&str>,
    new_name: &str,
) -> Result<()> {
    // The server writes to these names itself, and treats the shards of this database as expendable.
    if database == "_internal" || policy.is_none() && new_name == "_internal" {
        return Err(QueryError::statement("a rename cannot involve the database _internal"));
    }
    let from = ContainerName { database: database.to_owned(), retention_policy: policy.map(str::to_owned) };
    let names = environment.meta();
    for _ in 0..RENAME_ATTEMPTS_MAX {
        let plan = RenamePlan::new(&environment.meta(), from.clone(), new_name)?;
        match environment.propose(Command::Rename { plan }.bind(&names, Vec::new())).await {
            Err(MetaError::Conflict) => {}
            outcome => return Ok(outcome.map(drop)?),
        }
    }
    Err(MetaError::Conflict.into())
}

/// Adds a warning if `policy` was an alias of the plain bucket in `before`, and now names another policy.
/// Refusing that would break statements that earlier releases accept.
pub(crate) async fn warn_of_hidden_bucket(
    environment: &impl Environment,
    before: &ClusterMeta,
    database: &str,
    policy: &str,
    sink: &mut dyn ResultSink,
) -> Result<()> {
    let (meta, former) = (environment.meta(), before.write_destination(database, policy));
    let current = meta.retention_policy(database, policy).map(|it| it.id);
    let hidden = former.filter(|(_, it)| it.is_plain_bucket() && it.name != policy && Some(it.id) != current);
    let Some((_, hidden)) = hidden else { return Ok(()) };
    let warning = format!(
        "{database}.{policy} no longer leads to the bucket {database}; its points are in {database}.{}",
        hidden.name
    );
    sink.message("warning", &warning).await
}

/// Adds a warning if a retention policy has one replica in a cluster. An empty name selects the default one.
pub(crate) async fn warn_of_single_replica(
    environment: &impl Environment,
    database: &str,
    policy: &str,
    sink: &mut dyn ResultSink,
) -> Result<()> {
    let meta = environment.meta();
    let name = meta.retention_policy(database, policy).map(|policy| &policy.name);
    match single_replica::policies(&meta)
        .find(|it| it.database == database && Some(&it.retention_policy) == name)
    {
        Some(policy) => sink.message("warning", &single_replica::warning(&meta, &policy)).await,
        None => Ok(()),
    }
}

/// Stores the query as canonical text with fully qualified names, so that changing the default retention
/// policy later does not affect it. The statement was authorized in `meta`.
pub(crate) async fn create_continuous_query(
    environment: &impl Environment,
    meta: &ClusterMeta,
    create: &CreateContinuousQuery,
    now: i64,
    sink: &mut dyn ResultSink,
) -> Result<()> {
    if meta.database(&create.database).is_none() {
        return Err(MetaError::DatabaseNotFound(create.database.clone()).into());
    }
    // Any node may become the leader, which runs the query.
    let needed = match Syntax::of(&create.select) {
        Syntax::InfluxQl | Syntax::Level4 => None,
        Syntax::Level5 => Some(Feature::NewerQuerySyntax),
        Syntax::Level6 => Some(Feature::MeterFunctions),
    };
    if needed.is_some_and(|feature| !meta.supports(feature)) {
        return Err(MetaError::UpgradeIncomplete.into());
    }
    let warning = tidemark_query::check_continuous_query(&create.select, now)?;
    let mut create = create.clone();
    let policies = normalize::pin_policies(&mut create.select, meta)?;
    let (database, name) = (create.database.clone(), create.name.clone());
    let query = Statement::CreateContinuousQuery(create).to_string();
    let command = Command::CreateContinuousQueryAt { database, name, query, now };
    environment.propose(command.bind(meta, policies)).await?;
    match warning {
        Some(warning) => sink.message("warning", &warning).await,
        None => Ok(()),
    }
}

/// Drops a continuous query. As in InfluxDB, succeeds if the query or its database does not exist.
pub(crate) async fn drop_continuous_query(
    environment: &impl Environment,
    database: &str,
    name: &str,
) -> Result<()> {
    let command = Command::DropContinuousQuery { database: database.to_owned(), name: name.to_owned() };
    match propose_bound(environment, command).await {
        Ok(_) | Err(MetaError::DatabaseNotFound(_)) => Ok(()),
        Err(error) => Err(error.into()),
    }
}
