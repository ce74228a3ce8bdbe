//! Pauses retention during an import into a running server. A policy that the import creates has an infinite
//! duration until `-finish` runs. Any other policy stays unchanged, because a shorter duration would delete
//! the target's own data. Also finds the shard groups that retention would delete at once.

use std::collections::BTreeMap;

use tidemark_cli::outln;
use tidemark_influxql::duration::format_duration_go;
use tidemark_influxql::quote_ident;
use tidemark_meta::{ClusterMeta, Command, RetentionPolicyChange, RetentionPolicyInfo};

use super::source::{Source, SourceGroup};
use crate::Result;
use crate::common::admin_client::AdminClient;
use crate::common::metadata::{Containers, Outcome, Policy, Schema};
use crate::common::pinned_names::PinnedNames;
use crate::common::plan::Plan;
use crate::common::work_dir::{PausedPolicy, WorkDir};
use crate::repository::scope::policies;

pub(super) struct Retention<'a> {
    pub source: &'a Source,
    pub target: &'a AdminClient,
    pub work: &'a WorkDir,
}

impl Retention<'_> {
    /// Creates databases, retention policies and users. With `pause`, new policies are paused.
    pub(super) fn create_containers(&self, pause: bool) -> Result<Outcome> {
        let (meta, paused) = (self.target.metadata()?, self.work.paused_policies()?);
        let (mut schema, mut planned) = (self.source.schema.clone(), Vec::new());
        for database in &mut schema.databases {
            for policy in database.policies.iter_mut().filter(|policy| policy.duration != 0) {
                match meta.retention_policy(&database.name, &policy.name) {
                    Some(existing) if paused.contains(&paused_id(&meta, existing)) => policy.duration = 0,
                    None if pause => {
                        planned.push((database.name.clone(), policy.name.clone()));
                        policy.duration = 0;
                    }
                    _ => {}
                }
            }
        }
        self.work.set_planned_policies(meta.cluster_id, planned)?;
        let mut plan = Plan::default();
        let containers = Containers::plan(&schema, &meta, &mut plan);
        let is_complete = plan.print()?;
        let mut outcome = containers.create(self.target)?;
        outcome.failures.extend((!is_complete).then(|| "see the lines above".to_owned()));
        PinnedNames::new(&schema, &self.target.metadata()?).save(self.work)?;
        self.record_new_policies()?;
        Ok(outcome)
    }

    /// Adds the policies that were created paused to the work directory's list. The candidates are those that
    /// this or a killed run planned to create, or all if the release built from commit 7031218 began the
    /// import. Another client may have created a candidate, so both of these must also hold:
    /// - It has an infinite duration and the source's shard group duration, as the import would create it.
    /// - Restoring the source's duration would not expire a shard group that only the target has.
    pub(super) fn record_new_policies(&self) -> Result<()> {
        let meta = self.target.metadata()?;
        let is_legacy = self.work.has_legacy_migration(meta.cluster_id);
        let planned = self.work.planned_policies(meta.cluster_id)?;
        if !is_legacy && planned.is_empty() {
            return Ok(());
        }
        let mut paused = Vec::new();
        for (database, policy) in finite_policies(&self.source.schema) {
            let Some(current) = meta.retention_policy(database, &policy.name) else { continue };
            if (is_legacy || planned.contains(&(database.to_owned(), policy.name.clone())))
                && current.duration == 0
                && current.shard_group_duration == policy.shard_group_duration
                && !self.has_own_history(database, policy, current)
            {
                paused.push((paused_id(&meta, current), policy.duration));
            }
        }
        self.work.add_paused_policies(&paused)?;
        self.work.set_planned_policies(meta.cluster_id, Vec::new())
    }

    /// Returns whether the source's duration would expire a shard group that only the target has.
    fn has_own_history(&self, database: &str, policy: &Policy, current: &RetentionPolicyInfo) -> bool {
        let groups = self.source.groups.iter();
        let imported = groups.filter(|group| group.database == database && group.policy == policy.name);
        current.live_groups().any(|target_group| {
            target_group.end < self.target.now_ns().saturating_sub(policy.duration)
                && !imported.clone().any(|group| group.time_range().overlaps(&target_group.range()))
        })
    }

    /// Gives the paused policies the source's durations.
    pub(super) fn resume(&self) -> Result<Outcome> {
        let (meta, mut outcome) = (self.target.metadata()?, Outcome::default());
        for (database, policy) in finite_policies(&self.source.schema) {
            let Some(current) = meta.retention_policy(database, &policy.name) else { continue };
            let id = paused_id(&meta, current);
            let is_paused = self.work.paused_policies()?.contains(&id);
            if current.duration == 0 && is_paused {
                let change = RetentionPolicyChange { duration: Some(policy.duration), ..Default::default() };
                let (database_name, name) = (database.to_owned(), policy.name.clone());
                let command = Command::AlterRetentionPolicy { database: database_name, name, change };
                if let Err(error) = self.target.propose(&command) {
                    let failure = format!("the duration of retention policy {database}.{}", policy.name);
                    outcome.failures.push(format!("{failure}: {error}"));
                    continue;
                }
            } else if current.duration == 0 {
                outln!(
                    "note: retention policy {database}.{} keeps an infinite duration, because the work directory \
                     {} does not list it as created by this import. To delete old data as the source \
                     does, run: ALTER RETENTION POLICY {} ON {} DURATION {}",
                    policy.name,
                    self.work.path().display(),
                    quote_ident(&policy.name),
                    quote_ident(database),
                    format_duration_go(policy.duration)
                );
            }
            if is_paused {
                self.work.update_paused_policies(|policies| policies.retain(|paused| *paused != id))?;
            }
        }
        self.note_still_paused(&meta)?.iter().for_each(|note| outln!("note: {note}"));
        Ok(outcome)
    }

    /// Returns a note for each policy that remains paused, for example because it was renamed or belongs to
    /// another source. Forgets those that have been given a duration.
    fn note_still_paused(&self, meta: &ClusterMeta) -> Result<Vec<String>> {
        let (paused, durations) = (self.work.paused_policies()?, self.work.paused_durations());
        let mut notes = Vec::new();
        for (database, policy) in policies(meta).filter(|(_, it)| paused.contains(&paused_id(meta, it))) {
            let id = paused_id(meta, policy);
            if policy.duration != 0 {
                self.work.update_paused_policies(|policies| policies.retain(|it| *it != id))?;
                continue;
            }
            let duration = durations.iter().find(|it| it.0 == id).map(|it| format_duration_go(it.1));
            notes.push(format!(
                "retention policy {}.{} is still paused by an import. To delete old data as its source \
                 does, run: ALTER RETENTION POLICY {} ON {} DURATION {}",
                database.name,
                policy.name,
                quote_ident(&policy.name),
                quote_ident(&database.name),
                duration.as_deref().unwrap_or("<the source's duration>")
            ));
        }
        Ok(notes)
    }
}

/// Returns whether retention would delete a group's values at its next check. The target's policy applies if
/// it exists, and otherwise the source's.
pub(super) fn is_expired(group: &SourceGroup, schema: &Schema, target: &ClusterMeta, now: i64) -> bool {
    let (duration, end) = match target.retention_policy(&group.database, &group.policy) {
        // The values expire with the target's groups, which may have other boundaries.
        Some(policy) => {
            let first = policy.groups_in(group.time_range()).next();
            (
                policy.duration,
                first.map_or(
                    group.end,
                    |first| if first.start > group.start { first.start } else { first.end },
                ),
            )
        }
        None => {
            let mut policies = finite_policies(schema);
            let own = policies
                .find(|(database, policy)| *database == group.database && policy.name == group.policy);
            (own.map_or(0, |(_, policy)| policy.duration), group.end)
        }
    };
    duration != 0 && end.saturating_add(duration) < now
}

/// Returns the number of expired groups with data, by database and retention policy.
pub(super) fn expired_groups<'a>(
    source: &'a Source,
    target: &ClusterMeta,
    now: i64,
) -> BTreeMap<(&'a str, &'a str), usize> {
    let mut counts = BTreeMap::new();
    for group in source
        .groups
        .iter()
        .filter(|group| !group.is_empty() && is_expired(group, &source.schema, target, now))
    {
        *counts.entry((group.database.as_str(), group.policy.as_str())).or_default() += 1;
    }
    counts
}

/// Returns a note for each policy that is about to delete imported values.
pub(super) fn expiry_notes(source: &Source, target: &ClusterMeta, now: i64) -> Vec<String> {
    let note = |((database, policy), count)| {
        format!("{count} shard groups of {database}.{policy} have expired, and retention will delete them")
    };
    expired_groups(source, target, now).into_iter().map(note).collect()
}

/// Returns the policies that have a finite duration, each with the name of its database.
fn finite_policies(schema: &Schema) -> impl Iterator<Item = (&str, &Policy)> {
    schema.databases.iter().flat_map(|database| {
        let finite = database.policies.iter().filter(|policy| policy.duration != 0);
        finite.map(|policy| (database.name.as_str(), policy))
    })
}

fn paused_id(meta: &ClusterMeta, policy: &RetentionPolicyInfo) -> PausedPolicy {
    PausedPolicy { cluster_id: meta.cluster_id, policy_id: policy.id.0 }
}
