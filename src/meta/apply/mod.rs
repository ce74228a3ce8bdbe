//! The transition function of the metadata state machine. It is pure, so the same commands produce the same
//! state on every node.
//!
//! A rejected command may leave the state partly modified, so the caller must apply it to a copy.

mod abandon;
mod access;
mod buckets;
mod continuous_queries;
mod decommission;
mod losses;
mod membership;
mod owner_changes;
pub mod owners;
pub(crate) mod placement;
pub mod rebalance;
pub(crate) mod recover;
mod removals;
mod rename;
mod subscriptions;
mod type_resets;
pub mod unchanged;
mod users;
mod write_limits;

use std::sync::Arc;

use hashbrown::HashSet;
use tidemark_engine::data::{DatabaseId, NodeId, RetentionPolicyId, ShardGroupId, ShardId, Version};
use tidemark_influxql::NAME_BYTES_MAX;

use self::access::{
    database_mut, for_each_live_group, grantees_mut, group_of_shard_mut, live_group_mut, next_id, policy_mut,
    user_mut,
};
use super::command::{Command, DropTarget, Outcome, RetentionPolicyChange, RetentionPolicySpec};
use super::data::*;
use super::error::MetaError;
use super::feature::Feature;
use super::shard_group;
use super::users::NO_PASSWORD;

/// Name of the retention policy that is created with a new database.
pub const DEFAULT_POLICY_NAME: &str = "autogen";
/// Upper limit on the default replication factor.
pub const DEFAULT_REPLICAS_MAX: u32 = 3;

/// Applies one command.
pub fn apply(meta: &mut ClusterMeta, command: &Command) -> Result<Outcome, MetaError> {
    meta.index += 1;
    let removed = removals::of_command(meta, command);
    let databases = meta.databases.clone();
    let outcome = dispatch(meta, command)?;
    buckets::settle_names(meta, &databases)?;
    meta.record_former_names(&databases);
    removals::record(meta, removed);
    meta.users.build_index();
    Ok(outcome)
}

/// A command that yields an id or drops shards returns early. All others have an empty outcome.
fn dispatch(meta: &mut ClusterMeta, command: &Command) -> Result<Outcome, MetaError> {
    match command {
        Command::Bound { names, command } => {
            if let Some(command) = command.resolve(names, meta)? {
                return dispatch(meta, command);
            }
        }
        Command::Bootstrap { cluster_id } => {
            if meta.cluster_id == 0 {
                meta.cluster_id = *cluster_id;
            }
            return Ok(Outcome { id: meta.cluster_id, ..Outcome::default() });
        }
        Command::SetNode { id, http_address, tcp_address, is_meta, is_data, cores } => {
            let node = NodeInfo {
                id: *id,
                http_address: http_address.clone(),
                tcp_address: tcp_address.clone(),
                is_meta: *is_meta,
                is_data: *is_data,
                cores: *cores,
            };
            membership::set_node(meta, node);
            return Ok(Outcome { id: id.0, ..Outcome::default() });
        }
        Command::Join { node, token, member, version } => {
            return membership::join(meta, node, *token, *member, version);
        }
        Command::Register { registration, replaces, now } => {
            return membership::register(meta, registration, *replaces, *now);
        }
        Command::RaiseFeatureLevel { level } => {
            if *level <= meta.supported_feature_level() {
                meta.feature_level = meta.feature_level.max(*level);
            }
        }
        Command::CreateDatabase { name, spec, autocreate } => {
            return create_database(meta, name, spec.as_ref(), *autocreate);
        }
        Command::Drop { target, .. } => {
            return Ok(match target {
                DropTarget::Database { name } => drop_database(meta, name),
                DropTarget::RetentionPolicy { database, name } => drop_retention_policy(meta, database, name),
                DropTarget::Shard { id, now } => drop_shard(meta, *id, *now),
            });
        }
        Command::DropDatabase { name } => return Ok(drop_database(meta, name)),
        Command::CreateRetentionPolicy { database, spec, make_default } => {
            create_retention_policy(meta, database, spec, *make_default)?
        }
        Command::AlterRetentionPolicy { database, name, change } => {
            alter_retention_policy(meta, database, name, change)?
        }
        Command::CreateDatabaseWithLimits { name, spec, limits } => {
            if write_limits::differ(meta, name, "", *limits) {
                return Err(MetaError::RetentionPolicyConflict);
            }
            let outcome = create_database(meta, name, Some(spec), false)?;
            return write_limits::set(meta, name, "", *limits).and(Ok(outcome));
        }
        Command::CreatePolicyWithLimits { database, spec, make_default, limits } => {
            if write_limits::differ(meta, database, &spec.name, *limits) {
                return Err(MetaError::RetentionPolicyExists);
            }
            create_retention_policy(meta, database, spec, *make_default)?;
            write_limits::set(meta, database, &spec.name, *limits)?;
        }
        Command::AlterPolicyWithLimits { database, name, change, limits } => {
            alter_retention_policy(meta, database, name, change)?;
            write_limits::set(meta, database, name, *limits)?;
        }
        Command::Rename { plan } => check_name(&plan.to).and_then(|()| rename::rename(meta, plan))?,
        Command::SetBucket { database, policy, bucket } => buckets::set(meta, database, policy, bucket)?,
        Command::DropRetentionPolicy { database, name } => {
            return Ok(drop_retention_policy(meta, database, name));
        }
        Command::CreateShardGroup { .. }
        | Command::CreateShardGroupWithRange { .. }
        | Command::AddOwners { .. } => return placement::plan_and_apply(meta, command),
        Command::PlaceShardGroup { database, retention_policy, timestamp, plan } => {
            return placement::place_shard_group(meta, database, retention_policy, *timestamp, plan.as_ref());
        }
        Command::PlaceOwners { owners } => owners::place_owners(meta, owners),
        Command::MoveTypeAuthority { group, unreachable } => {
            if let Some(group) = live_group_mut(meta, *group)
                && unreachable.contains(&group.type_authority)
            {
                group.move_type_authority(unreachable);
            }
        }
        Command::StartDecommission { node } => decommission::start(meta, *node)?,
        Command::CancelDecommission { node } => decommission::cancel(meta, *node)?,
        Command::DrainNode { node } => decommission::drain(meta, *node)?,
        Command::FinishDecommission { node, drain_index, incarnation } => {
            decommission::finish(meta, *node, *drain_index, *incarnation)?
        }
        Command::RemoveNode { id } => {
            // Earlier releases did not count a leaving owner, and their logs must replay as they ran.
            let shards = meta.shards_on(*id).map(|(_, shard, _)| shard);
            let unserved = shards.filter(|shard| shard.serving_replicas().all(|owner| owner == *id));
            owners::refuse_only_replicas(*id, unserved.map(|shard| shard.id))?;
            owners::remove_node(meta, *id)?;
        }
        Command::RemoveUnreachableNode { id, now } => {
            close_deletes_before_last_removal(meta, *id)?;
            losses::report_node(meta, *id, crate::LossCause::RemovedNode, *now);
            owners::remove_by_force(meta, *id)?;
        }
        Command::AbandonNode { id, accepted_index, successors, now, .. } => {
            close_deletes_before_last_removal(meta, *id)?;
            return abandon::abandon_node(meta, *id, *accepted_index, successors, *now);
        }
        Command::FinishCopies { node, shards } => owner_changes::finish_copies(meta, *node, shards),
        Command::FinishCopy { group, shard, node } => owners::finish_copy(meta, *group, *shard, *node),
        Command::DropReplica { group, shard, node } => rebalance::drop_replica(meta, *group, *shard, *node),
        Command::ReassignEmptyShard { shard, epoch, to } => owners::reassign(meta, *shard, *epoch, *to),
        Command::MoveShards { moves } => rebalance::move_shards(meta, moves),
        Command::FinishMoves { owners } => rebalance::finish_moves(meta, owners),
        Command::Rebalance { .. } if meta.topology.is_rebalancing_paused => {}
        Command::ChangeOwners { changes } | Command::Rebalance { changes } => {
            owner_changes::change_owners(meta, changes)
        }
        Command::SetZone { node, zone } => {
            meta.node(*node).ok_or(MetaError::NodeNotFound)?;
            meta.topology.set_zone(*node, zone);
        }
        Command::PauseRebalancing { is_paused } => meta.topology.is_rebalancing_paused = *is_paused,
        Command::DeleteShardGroup { id, now } => return Ok(delete_shard_group(meta, *id, *now)),
        Command::DropShard { id, now } => return Ok(drop_shard(meta, *id, *now)),
        Command::PruneShardGroups { before } => prune_shard_groups(meta, *before),
        Command::CreateUser { name, hash, admin } => users::create(meta, name, hash, *admin)?,
        Command::SetPassword { name, hash } => user_mut(meta, name)?.hash.clone_from(hash),
        Command::DropUser { name } => users::remove(meta, name)?,
        Command::SetPrivilege { user, database, privilege } => {
            users::set_grant(meta, user, Grant::new(database, *privilege))?
        }
        Command::RevokePrivilege { user, database, privilege } => {
            users::revoke(meta, user, database, *privilege)?
        }
        Command::SetAppend { user, database, is_granted: true } => {
            users::set_grant(meta, user, Grant::append(database))?
        }
        Command::SetAppend { user, database, is_granted: false } => {
            users::revoke_append(meta, user, database)?
        }
        Command::SetAdmin { user, admin } => user_mut(meta, user)?.admin = *admin,
        Command::CreateTokens { user, tokens } => users::create_tokens(meta, user, tokens)?,
        Command::CreateTokenUser { name, admin, tokens } => {
            users::create(meta, name, NO_PASSWORD, *admin)?;
            users::create_tokens(meta, name, tokens)?
        }
        Command::DropToken { user, name } => users::drop_token(meta, user, name)?,
        Command::SetSeriesLimit { database, max } => database_mut(meta, database)?.series_limit.set_max(*max),
        Command::SetSeriesStops { database, max, stops } => {
            if let Some(database) = meta.databases.iter_mut().find(|it| it.id == *database) {
                Arc::make_mut(database).series_limit.set_stops(*max, stops);
            }
        }
        Command::CreateContinuousQueryAt { database, name, query, now } => {
            continuous_queries::create(database_mut(meta, database)?, name, query, Some(*now))?
        }
        Command::CreateContinuousQuery { database, name, query } => {
            continuous_queries::create(database_mut(meta, database)?, name, query, None)?
        }
        Command::RestoreContinuousQueries { queries, now } => {
            continuous_queries::restore(meta, queries, *now)?
        }
        Command::DropContinuousQuery { database, name } => {
            let database = database_mut(meta, database)?;
            database.continuous_queries.retain(|existing| existing.name != *name);
            let id = database.id;
            meta.continuous_query_runs.retain(|run| run.database != id || run.name != *name);
        }
        Command::RecordContinuousQueryStates { runs } => {
            let runs = runs.iter().cloned().map(|(run, rewind, catch_up)| ContinuousQueryRun {
                rewind,
                catch_up,
                ..run.0
            });
            continuous_queries::record_runs(meta, Vec::from_iter(runs).iter())
        }
        Command::RecordContinuousQueryProgress { runs } => {
            continuous_queries::record_runs(meta, runs.iter().map(|progress| &progress.0))
        }
        Command::RecordContinuousQueryRuns { runs } => continuous_queries::record_runs(meta, runs.iter()),
        Command::CreateSubscription { database, retention_policy, name, mode, destinations } => {
            let info =
                SubscriptionInfo { name: name.clone(), mode: *mode, destinations: destinations.clone() };
            subscriptions::policy_without(meta, database, retention_policy, name)?.subscriptions.push(info);
        }
        Command::CreateDurableSubscription { database, retention_policy, name, destinations } => {
            subscriptions::create_durable(meta, database, retention_policy, name, destinations)?
        }
        Command::AlterSubscription { database, retention_policy, name, destinations } => {
            subscriptions::alter(policy_mut(meta, database, retention_policy)?, name, destinations)?
        }
        Command::DropSubscription { database, retention_policy, name } => {
            subscriptions::remove(policy_mut(meta, database, retention_policy)?, name)?
        }
        Command::StartDelete { coordinator, .. } | Command::StartNamedDelete { coordinator, .. }
            if meta.has_removed(*coordinator) =>
        {
            return Err(MetaError::NodeNotFound);
        }
        Command::StartDelete { version, coordinator, target } => {
            raise_last_delete(meta, *version, target);
            return Ok(start_delete(meta, *version, *coordinator, target));
        }
        Command::StartNamedDelete { version, coordinator, target, name } => {
            rename::check_target(meta, name, target)?;
            raise_last_delete(meta, *version, target);
            let outcome = start_delete(meta, *version, *coordinator, target);
            type_resets::include_non_owners(meta);
            return Ok(outcome);
        }
        Command::LegacyStartDelete { version, coordinator, target } => {
            return Ok(start_delete(meta, *version, *coordinator, target));
        }
        Command::AcknowledgeDelete { id, applied_by } => {
            type_resets::record_applied(meta, *id, applied_by);
            if let Some(delete) = meta.pending_deletes.iter_mut().find(|delete| delete.id == *id) {
                delete.remaining.retain(|node| !applied_by.contains(node));
                delete.is_acknowledged = true;
            }
            meta.pending_deletes.retain(|delete| !delete.remaining.is_empty());
        }
        Command::ConfirmTypes { node, groups } => type_resets::confirm(meta, *node, groups),
        Command::FinishDelete { id } => {
            // No replica needs to have a delete that is discarded.
            let version =
                meta.pending_deletes.iter().find(|delete| delete.id == *id).map(|delete| delete.version);
            if let Some(version) = version.filter(|_| meta.nodes.len() > 1) {
                removals::discard_delete(meta, version);
            }
            meta.pending_deletes.retain(|delete| delete.id != *id);
        }
        Command::ReportLoss { node, cause, shards, now } => losses::report(meta, *node, *cause, shards, *now),
        Command::ReportMisdirectedWrites { node, shards, now } => {
            losses::add(meta, *node, crate::LossCause::MisdirectedWrites, shards.clone(), *now)
        }
        Command::ForgetForcedRemoval { index } => {
            if meta.last_forced_removal == *index {
                meta.last_forced_removal = 0;
            }
        }
        Command::SkipIds { group, shard } => {
            let groups = group.0.saturating_sub(meta.last_shard_group_id);
            let forgotten = groups.max(shard.0.saturating_sub(meta.last_shard_id));
            if forgotten > 0 {
                recover::skip_ids(meta, forgotten);
            }
        }
        Command::AcknowledgeLoss { id } => losses::acknowledge(meta, *id)?,
        // `apply` records them.
        Command::RecordRemovals { .. } => {}
        Command::RecordBackup { now } => meta.last_backup = meta.last_backup.max(*now),
        Command::RecordRepository { place } => {
            meta.repositories.retain(|known| known.path != place.path);
            meta.repositories.push(*place);
            meta.repositories
                .drain(..meta.repositories.len().saturating_sub(crate::RepositoryPlace::COUNT_MAX));
        }
    }
    Ok(Outcome::default())
}

fn create_database(
    meta: &mut ClusterMeta,
    name: &str,
    spec: Option<&RetentionPolicySpec>,
    autocreate: bool,
) -> Result<Outcome, MetaError> {
    check_name(name)?;
    if let Some(spec) = spec {
        check_policy_duration(spec.duration)?;
        let policy = new_policy(meta, spec);
        check_name(&policy.name)?;
        check_policy(&policy)?;
        if let Some(database) = meta.database(name)
            && !database.retention_policies.is_empty()
        {
            let is_same = database.retention_policy(&policy.name).is_some_and(|it| spec_matches(spec, it));
            if !is_same || database.default_retention_policy != policy.name {
                return Err(MetaError::RetentionPolicyConflict);
            }
            return Ok(Outcome { id: database.id.0, ..Outcome::default() });
        }
    }
    let id = match meta.database(name) {
        Some(database) if spec.is_none() => return Ok(Outcome { id: database.id.0, ..Outcome::default() }),
        Some(database) => database.id,
        None => {
            let id = DatabaseId(next_id(meta));
            meta.databases.push(Arc::new(DatabaseInfo {
                id,
                name: name.to_owned(),
                default_retention_policy: String::new(),
                retention_policies: Vec::new(),
                continuous_queries: Vec::new(),
                series_limit: Default::default(),
            }));
            id
        }
    };
    if spec.is_some() || autocreate {
        let default_spec = RetentionPolicySpec::default();
        let mut policy = new_policy(meta, spec.unwrap_or(&default_spec));
        policy.id = RetentionPolicyId(next_id(meta));
        let database = database_mut(meta, name)?;
        database.default_retention_policy.clone_from(&policy.name);
        database.retention_policies.push(Arc::new(policy));
    }
    Ok(Outcome { id: id.0, ..Outcome::default() })
}

fn drop_database(meta: &mut ClusterMeta, name: &str) -> Outcome {
    let Some(at) = meta.databases.iter().position(|database| database.name == name) else {
        return Outcome::default();
    };
    let database = meta.databases.remove(at);
    meta.pending_deletes.retain(|delete| delete.target.database != database.id);
    meta.continuous_query_runs.retain(|run| run.database != database.id);
    for user in grantees_mut(meta, name) {
        user.privileges.retain(|grant| grant.database != name);
    }
    let dropped_shards =
        database.retention_policies.iter().flat_map(|policy| live_shard_ids(policy)).collect();
    Outcome { id: database.id.0, dropped_shards }
}

fn create_retention_policy(
    meta: &mut ClusterMeta,
    database: &str,
    spec: &RetentionPolicySpec,
    make_default: bool,
) -> Result<(), MetaError> {
    check_policy_duration(spec.duration)?;
    check_name(&spec.name)?;
    let mut policy = new_policy(meta, spec);
    check_policy(&policy)?;
    let Some(existing) = meta.database(database) else {
        return Err(MetaError::DatabaseNotFound(database.to_owned()));
    };
    if let Some(existing_policy) = existing.retention_policy(&policy.name) {
        if existing_policy.replica_n != policy.replica_n
            || existing_policy.duration != policy.duration
            || existing_policy.shard_group_duration != policy.shard_group_duration
        {
            return Err(MetaError::RetentionPolicyExists);
        }
        if make_default && existing.default_retention_policy != policy.name {
            return Err(MetaError::RetentionPolicyConflict);
        }
        return Ok(());
    }
    policy.id = RetentionPolicyId(next_id(meta));
    let database = database_mut(meta, database)?;
    if make_default {
        database.default_retention_policy.clone_from(&policy.name);
    }
    buckets::take_name(database, &policy.name);
    database.retention_policies.push(Arc::new(policy));
    Ok(())
}

fn alter_retention_policy(
    meta: &mut ClusterMeta,
    database: &str,
    name: &str,
    change: &RetentionPolicyChange,
) -> Result<(), MetaError> {
    check_policy_duration(change.duration)?;
    let policy = policy_mut(meta, database, name)?;
    let duration = change.duration.unwrap_or(policy.duration);
    let group_duration = change.shard_group_duration.unwrap_or(policy.shard_group_duration);
    if (change.duration.is_some() || change.shard_group_duration.is_some())
        && duration > 0
        && duration < group_duration
    {
        return Err(MetaError::IncompatibleDurations);
    }
    if change.replica_n == Some(0) {
        return Err(MetaError::ReplicationFactorTooLow);
    }
    policy.duration = duration;
    policy.replica_n = change.replica_n.unwrap_or(policy.replica_n);
    if let Some(group_duration) = change.shard_group_duration {
        policy.shard_group_duration = shard_group::normalized_duration(group_duration, duration);
    }
    if change.make_default {
        let name = policy.name.clone();
        database_mut(meta, database)?.default_retention_policy = name;
    }
    Ok(())
}

fn drop_retention_policy(meta: &mut ClusterMeta, database: &str, name: &str) -> Outcome {
    let clears_default = !meta.supports(Feature::KeptDefaultPolicy);
    let Ok(database) = database_mut(meta, database) else { return Outcome::default() };
    let Some(at) = database.retention_policies.iter().position(|policy| policy.name == name) else {
        return Outcome::default();
    };
    let policy = database.retention_policies.remove(at);
    if clears_default && database.default_retention_policy == name {
        database.default_retention_policy.clear();
    }
    Outcome { id: policy.id.0, dropped_shards: live_shard_ids(&policy) }
}

fn delete_shard_group(meta: &mut ClusterMeta, id: ShardGroupId, now: i64) -> Outcome {
    let mut dropped_shards = Vec::new();
    if let Some(group) = live_group_mut(meta, id) {
        group.deleted_at = Some(now);
        dropped_shards.extend(group.shards.iter().map(|shard| (id, shard.id)));
    }
    Outcome { id: id.0, dropped_shards }
}

fn drop_shard(meta: &mut ClusterMeta, id: ShardId, now: i64) -> Outcome {
    let (epoch, new_id) = (meta.index, ShardId(meta.last_shard_id + 1));
    let mut outcome = Outcome { id: id.0, ..Outcome::default() };
    let Some(group) = group_of_shard_mut(meta, id) else {
        return outcome;
    };
    outcome.dropped_shards.push((group.id, id));
    if group.shards.len() == 1 {
        group.deleted_at = Some(now);
        return outcome;
    }
    // A series is assigned to a shard by its position in this list, so replace the shard instead of removing
    // it. New writes go to a new shard id.
    for shard in group.shards.iter_mut().filter(|shard| shard.id == id) {
        (shard.id, shard.epoch) = (new_id, epoch);
    }
    meta.last_shard_id = new_id.0;
    outcome
}

fn prune_shard_groups(meta: &mut ClusterMeta, before: i64) {
    let is_pruned = |group: &Arc<ShardGroupInfo>| group.deleted_at.is_some_and(|at| at < before);
    let has_pruned = |policy: &Arc<RetentionPolicyInfo>| policy.shard_groups.iter().any(is_pruned);
    // Copy only the databases and policies that change. The others stay shared.
    for database in
        meta.databases.iter_mut().filter(|candidate| candidate.retention_policies.iter().any(has_pruned))
    {
        let policies = &mut Arc::make_mut(database).retention_policies;
        for policy in policies.iter_mut().filter(|policy| has_pruned(policy)) {
            Arc::make_mut(policy).shard_groups.retain(|group| !is_pruned(group));
        }
    }
}

/// A single node stores no versions, so a delete that it applied later would remove newer rows. If `removed`
/// leaves one node, discards the deletes that `removed` had not finished, and refuses while the other node
/// has yet to apply an acknowledged one.
fn close_deletes_before_last_removal(meta: &mut ClusterMeta, removed: NodeId) -> Result<(), MetaError> {
    if meta.nodes.len() != 2 || meta.node(removed).is_none() {
        return Ok(());
    }
    if let Some(last) =
        meta.nodes.iter().find(|node| node.id != removed && meta.missed_delete(node.id).is_some())
    {
        return Err(MetaError::DeletePending(last.id));
    }
    let abandoned = meta
        .pending_deletes
        .extract_if(.., |delete| delete.coordinator == removed && !delete.is_acknowledged);
    for version in Vec::from_iter(abandoned.map(|delete| delete.version)) {
        removals::discard_delete(meta, version);
    }
    Ok(())
}

fn start_delete(
    meta: &mut ClusterMeta,
    version: Version,
    coordinator: NodeId,
    target: &DeleteTarget,
) -> Outcome {
    let id = next_id(meta);
    let (target, remaining) = (target.clone(), affected_nodes(meta, target));
    meta.pending_deletes.push(PendingDelete {
        id,
        version,
        coordinator,
        target,
        remaining,
        is_acknowledged: false,
    });
    Outcome { id, ..Outcome::default() }
}

fn raise_last_delete(meta: &mut ClusterMeta, version: Version, target: &DeleteTarget) {
    if meta.nodes.len() < 2 || !target.removes_rows() {
        return;
    }
    let behind = target.groups(meta).filter(|(_, group)| group.last_delete < version);
    let behind: HashSet<ShardGroupId> = behind.map(|(_, group)| group.id).collect();
    for_each_live_group(meta, |group| {
        if behind.contains(&group.id) {
            Arc::make_mut(group).last_delete = version;
        }
    });
}

/// Returns the nodes that own a shard that the delete may affect.
fn affected_nodes(meta: &ClusterMeta, target: &DeleteTarget) -> Vec<NodeId> {
    shard_group::owner_nodes(target.groups(meta).flat_map(|(_, group)| &group.shards))
}

/// Builds a retention policy from `spec`. The caller assigns its id.
fn new_policy(meta: &ClusterMeta, spec: &RetentionPolicySpec) -> RetentionPolicyInfo {
    let duration = spec.duration.unwrap_or(0);
    let data_nodes = meta.nodes.iter().filter(|node| node.is_data).count() as u32;
    RetentionPolicyInfo {
        id: RetentionPolicyId(0),
        name: if spec.name.is_empty() { DEFAULT_POLICY_NAME.to_owned() } else { spec.name.clone() },
        duration,
        shard_group_duration: shard_group::normalized_duration(
            spec.shard_group_duration.unwrap_or(0),
            duration,
        ),
        replica_n: spec.replica_n.unwrap_or(data_nodes.clamp(1, DEFAULT_REPLICAS_MAX)),
        shard_groups: Default::default(),
        subscriptions: Vec::new(),
        durable_subscriptions: Vec::new(),
        write_limits: Default::default(),
        bucket: Default::default(),
    }
}

fn spec_matches(spec: &RetentionPolicySpec, existing: &RetentionPolicyInfo) -> bool {
    let group_duration =
        shard_group::normalized_duration(spec.shard_group_duration.unwrap_or(0), existing.duration);
    spec.duration.is_none_or(|duration| duration == existing.duration)
        && spec.replica_n.is_none_or(|replicas| replicas == existing.replica_n)
        && group_duration == existing.shard_group_duration
}

fn check_policy_duration(duration: Option<i64>) -> Result<(), MetaError> {
    match duration {
        Some(duration) if duration != 0 && duration < shard_group::DURATION_MIN => {
            Err(MetaError::RetentionPolicyDurationTooLow)
        }
        _ => Ok(()),
    }
}

fn check_policy(policy: &RetentionPolicyInfo) -> Result<(), MetaError> {
    if policy.replica_n < 1 {
        return Err(MetaError::ReplicationFactorTooLow);
    }
    if policy.duration > 0 && policy.duration < policy.shard_group_duration {
        return Err(MetaError::IncompatibleDurations);
    }
    Ok(())
}

/// Checks the name of a database or retention policy.
pub fn check_name(name: &str) -> Result<(), MetaError> {
    if name.len() > NAME_BYTES_MAX {
        return Err(MetaError::NameTooLong);
    }
    let printable = name.chars().all(|c| !c.is_control() && (c == ' ' || !c.is_whitespace()));
    if !printable || matches!(name, "" | "." | "..") || name.contains(['/', '\\']) {
        return Err(MetaError::InvalidName);
    }
    Ok(())
}

fn live_shard_ids(policy: &RetentionPolicyInfo) -> Vec<(ShardGroupId, ShardId)> {
    policy
        .live_groups()
        .flat_map(|group| group.shards.iter().map(move |shard| (group.id, shard.id)))
        .collect()
}

#[cfg(test)]
mod tests;
