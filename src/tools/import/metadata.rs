//! Imports InfluxDB's databases, retention policies, users, continuous queries and subscriptions. Objects
//! that already exist are left unchanged, so every step can be repeated.

use tidemark_influxql::duration::format_duration_go;
use tidemark_influxql::quote_ident;
use tidemark_meta::{
    ClusterMeta, Command, ContinuousQueryRun, Privilege, RetentionPolicyChange, RetentionPolicySpec,
    SubscriptionMode,
};

use super::source::Source;
use crate::Result;
use crate::common::admin_client::AdminClient;
use crate::common::subscriptions::remove_loops;
use crate::common::work_dir::{PausedPolicy, WorkDir};
use crate::tsm1::meta::{Database, InfluxMeta, Policy, User};

/// Above this cost, verifying a hash takes more than a second, and wrong passwords could overload the server.
const BCRYPT_COST_MAX: u32 = 14;

/// Objects that failed to import, and notes about objects that differ from the source.
#[derive(Debug, Default)]
pub(crate) struct Outcome {
    pub failures: Vec<String>,
    pub notes: Vec<String>,
}

impl Outcome {
    fn record_failure<T>(&mut self, object: &str, result: Result<T>) {
        if let Err(error) = result {
            self.failures.push(format!("{object}: {error}"));
        }
    }
}

/// Creates databases, retention policies and users. `pause_retention` creates the policies with an infinite
/// duration, so that nothing expires during an online import.
pub(crate) fn create_schema(
    source: &InfluxMeta,
    target: &AdminClient,
    work: &WorkDir,
    pause_retention: bool,
) -> Result<Outcome> {
    let (meta, mut outcome) = (target.metadata()?, Outcome::default());
    for database in &source.databases {
        let is_new = meta.database(&database.name).is_none();
        if is_new {
            let name = database.name.clone();
            target.propose(&Command::CreateDatabase { name, spec: None, autocreate: false })?;
        }
        for policy in &database.policies {
            let result =
                create_policy(&meta, target, database, policy, is_new, pause_retention, &mut outcome.notes);
            let is_created = result
                .map_err(|error| format!("retention policy {}.{}: {error}", database.name, policy.name))?;
            if is_created && pause_retention && policy.duration != 0 {
                record_paused(target, work, &database.name, &policy.name)?;
            }
        }
    }
    for user in &source.users {
        if meta.user(&user.name).is_some() {
            outcome.notes.push(format!("user {} already exists and was not changed", user.name));
            continue;
        }
        let created = create_user(target, user);
        outcome.record_failure(&format!("user {}", user.name), created);
    }
    Ok(outcome)
}

/// Records that a newly created policy is paused, meaning that it has an infinite duration until `-finish`
/// runs. If the process is killed between creating and recording it, the policy stays infinite and `-finish`
/// reports it, which loses no data.
fn record_paused(target: &AdminClient, work: &WorkDir, database: &str, policy: &str) -> Result<()> {
    let meta = target.metadata()?;
    let created = meta.retention_policy(database, policy);
    let paused = created.map(|created| PausedPolicy { cluster_id: meta.cluster_id, policy_id: created.id.0 });
    work.update_paused_policies(|policies| policies.extend(paused))
}

/// Records the policies that the release built from commit 7031218 paused, if that release began this import.
/// It kept no list of them, so a policy counts as paused if both of these hold:
/// - It has an infinite duration and the source's shard group duration, as `import-influxdb` would create it.
/// - Restoring the source's duration would not expire a shard group that only the target has.
pub(crate) fn record_policies_paused_by_older_release(
    source: &Source,
    target: &AdminClient,
    work: &WorkDir,
    now: i64,
) -> Result<()> {
    let meta = target.metadata()?;
    if !work.has_legacy_migration(meta.cluster_id) {
        return Ok(());
    }
    let mut paused = Vec::new();
    for database in &source.metadata.databases {
        for policy in database.policies.iter().filter(|policy| policy.duration != 0) {
            let Some(current) = meta.retention_policy(&database.name, &policy.name) else { continue };
            let imported = source
                .groups
                .iter()
                .filter(|group| group.database == database.name && group.policy == policy.name);
            let has_target_only_history = current.live_groups().any(|target_group| {
                let would_expire = target_group.end < now.saturating_sub(policy.duration);
                would_expire
                    && !imported.clone().any(|group| group.time_range().overlaps(&target_group.range()))
            });
            if current.duration == 0
                && current.shard_group_duration == policy.group_duration
                && !has_target_only_history
            {
                paused.push(PausedPolicy { cluster_id: meta.cluster_id, policy_id: current.id.0 });
            }
        }
    }
    work.update_paused_policies(|policies| policies.extend(paused))
}

/// Creates a retention policy unless it exists, and returns whether it did.
fn create_policy(
    meta: &ClusterMeta,
    target: &AdminClient,
    database: &Database,
    policy: &Policy,
    is_new_database: bool,
    pause_retention: bool,
    notes: &mut Vec<String>,
) -> Result<bool> {
    let initial_duration = if pause_retention { 0 } else { policy.duration };
    if let Some(existing) =
        meta.database(&database.name).and_then(|existing| existing.retention_policy(&policy.name))
    {
        if ![initial_duration, policy.duration].contains(&existing.duration) {
            notes.push(format!(
                "retention policy {}.{} already exists with a different duration and was not changed",
                database.name, policy.name
            ));
        }
        return Ok(false);
    }
    // Single-node InfluxDB normally has a replication factor of 1. If the target is a cluster, use its
    // default instead.
    let replica_n = Some(policy.replicas).filter(|&replicas| replicas > 1 || meta.nodes.len() == 1);
    let spec = RetentionPolicySpec {
        name: policy.name.clone(),
        duration: Some(initial_duration),
        replica_n,
        shard_group_duration: Some(policy.group_duration),
    };
    let make_default = is_new_database && database.default_policy == policy.name;
    let name = database.name.clone();
    target.propose(&Command::CreateRetentionPolicy { database: name, spec, make_default }).map(|_| true)
}

fn create_user(target: &AdminClient, user: &User) -> Result<()> {
    let cost = user.hash.split('$').nth(2).and_then(|cost| cost.parse::<u32>().ok());
    match cost.filter(|_| user.hash.starts_with("$2")) {
        None => return Err("the password hash is not a bcrypt hash".to_owned()),
        Some(cost) if cost > BCRYPT_COST_MAX => {
            return Err(format!(
                "the password's bcrypt cost of {cost} exceeds the maximum of {BCRYPT_COST_MAX}; \
                 create the user with a new password"
            ));
        }
        Some(_) => {}
    }
    let (name, hash) = (user.name.clone(), user.hash.clone());
    target.propose(&Command::CreateUser { name, hash, admin: user.admin })?;
    for granted in &user.privileges {
        let privilege = match granted.privilege {
            1 => Privilege::Read,
            2 => Privilege::Write,
            3 => Privilege::All,
            _ => Privilege::None,
        };
        let (user, database) = (user.name.clone(), granted.database.clone());
        target.propose(&Command::SetPrivilege { user, database, privilege })?;
    }
    Ok(())
}

/// Creates continuous queries and subscriptions, and restores the durations of paused retention policies. The
/// source has already run its continuous queries for the windows that ended before
/// `continuous_queries_last_run`, in Unix nanoseconds.
pub(crate) fn finish(
    source: &InfluxMeta,
    target: &AdminClient,
    work: &WorkDir,
    continuous_queries_last_run: i64,
) -> Result<Outcome> {
    let (meta, mut outcome) = (target.metadata()?, Outcome::default());
    for database in &source.databases {
        let Some(existing) = meta.database(&database.name) else {
            outcome.failures.push(format!("database {} no longer exists", database.name));
            continue;
        };
        let mut runs = Vec::new();
        for query in &database.continuous_queries {
            if existing.continuous_queries.iter().any(|existing| existing.name == query.name) {
                continue;
            }
            let created = target.execute(&query.query);
            if created.is_ok() {
                runs.push(ContinuousQueryRun {
                    database: existing.id,
                    name: query.name.clone(),
                    last_run: continuous_queries_last_run,
                    recompute: Vec::new(),
                    replica_ranges: Vec::new(),
                    error: String::new(),
                });
            }
            outcome.record_failure(&format!("continuous query {} of {}", query.name, database.name), created);
        }
        if !runs.is_empty() {
            target.propose(&Command::RecordContinuousQueryRuns { runs })?;
        }
        for policy in &database.policies {
            let Some(target_policy) = existing.retention_policy(&policy.name) else { continue };
            resume_retention(target, work, &meta, &database.name, policy, &mut outcome.notes)?;
            for subscription in &policy.subscriptions {
                let name = format!("subscription {} of {}.{}", subscription.name, database.name, policy.name);
                if target_policy.subscriptions.iter().any(|existing| existing.name == subscription.name) {
                    continue;
                }
                let (destinations, note) = remove_loops(&name, &subscription.destinations, target, &meta);
                outcome.notes.extend(note);
                if destinations.is_empty() {
                    continue;
                }
                let created = target.propose(&Command::CreateSubscription {
                    database: database.name.clone(),
                    retention_policy: policy.name.clone(),
                    name: subscription.name.clone(),
                    mode: if subscription.mode == "ANY" {
                        SubscriptionMode::Any
                    } else {
                        SubscriptionMode::All
                    },
                    destinations,
                });
                outcome.record_failure(&name, created);
            }
        }
    }
    Ok(outcome)
}

/// Gives a paused retention policy the source's duration. Any other policy stays unchanged, because a shorter
/// duration would delete the target's own data.
fn resume_retention(
    target: &AdminClient,
    work: &WorkDir,
    meta: &ClusterMeta,
    database: &str,
    policy: &Policy,
    notes: &mut Vec<String>,
) -> Result<()> {
    let Some(current) = meta.retention_policy(database, &policy.name) else { return Ok(()) };
    let id = PausedPolicy { cluster_id: meta.cluster_id, policy_id: current.id.0 };
    let is_paused = work.paused_policies()?.contains(&id);
    if current.duration == 0 && policy.duration != 0 {
        if is_paused {
            let change = RetentionPolicyChange { duration: Some(policy.duration), ..Default::default() };
            let (database, name) = (database.to_owned(), policy.name.clone());
            target.propose(&Command::AlterRetentionPolicy { database, name, change })?;
        } else {
            notes.push(format!(
                "retention policy {database}.{} keeps an infinite duration, because the work directory {} \
                 does not list it as created by this import. To delete old data as the source does, run: \
                 ALTER RETENTION POLICY {} ON {} DURATION {}",
                policy.name,
                work.path().display(),
                quote_ident(&policy.name),
                quote_ident(database),
                format_duration_go(policy.duration)
            ));
        }
    }
    if is_paused {
        work.update_paused_policies(|policies| policies.retain(|paused| *paused != id))?;
    }
    Ok(())
}
