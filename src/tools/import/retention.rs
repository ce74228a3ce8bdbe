//! Pauses retention during an import into a running server. A policy that the import creates has an infinite
//! duration until `-finish` runs. Any other policy stays unchanged, because a shorter duration would delete
//! the target's own data. Also finds the shard groups that retention would delete at once.

use std::collections::BTreeMap;

use tidemark_influxql::duration::format_duration_go;
use tidemark_influxql::quote_ident;
use tidemark_meta::{ClusterMeta, Command, RetentionPolicyChange};

use super::source::Source;
use super::state::Progress;
use crate::Result;
use crate::common::admin_client::AdminClient;
use crate::common::metadata::expiry::Expiry;
use crate::common::metadata::{Outcome, Policy, Schema};
use crate::common::plan::{Line, Plan};

/// Returns the schema with an infinite duration for the policies that are paused. With `pause`, these include
/// the new ones.
pub(super) fn plan_pause(
    source: &Source,
    pause: bool,
    progress: &mut Progress,
    meta: &ClusterMeta,
    plan: &mut Plan,
) -> Schema {
    let mut schema = source.schema.clone();
    for database in &mut schema.databases {
        for policy in database.policies.iter_mut().filter(|policy| policy.duration != 0) {
            match meta.retention_policy(&database.name, &policy.name) {
                Some(existing) if existing.duration == 0 && progress.paused.contains(&existing.id.0) => {}
                None if pause => progress.planned.push((database.name.clone(), policy.name.clone())),
                _ => continue,
            }
            policy.duration = 0;
            let text = || format!("retention of {}.{} is paused until -finish", database.name, policy.name);
            plan.extend(Line::Note, pause.then(text));
        }
    }
    schema
}

/// Lists as paused the policies that this or a killed run planned to create. Another client may have created
/// one, so it must look like the import's, and the source's duration must expire none of its own groups.
pub(super) fn record_paused(source: &Source, progress: &mut Progress, meta: &ClusterMeta, now: i64) {
    let may_have_paused = std::mem::take(&mut progress.may_have_paused);
    for (database, policy) in finite_policies(&source.schema) {
        let is_planned =
            progress.planned.extract_if(.., |it| it.0 == database && it.1 == policy.name).count() > 0;
        let Some(current) = meta.retention_policy(database, &policy.name) else { continue };
        let imported = source.groups.iter().filter(|it| it.database == database && it.policy == policy.name);
        let mut expiring =
            current.live_groups().filter(|group| group.end < now.saturating_sub(policy.duration));
        if (is_planned || may_have_paused)
            && (current.duration, current.shard_group_duration) == (0, policy.shard_group_duration)
            && expiring.all(|group| imported.clone().any(|it| it.time_range().overlaps(&group.range())))
        {
            progress.paused.push(current.id.0);
        }
    }
}

/// Adds a line for each policy that has an infinite duration only on the target.
pub(super) fn plan_resume(
    source: &Source,
    progress: &Progress,
    meta: &ClusterMeta,
    now: i64,
    plan: &mut Plan,
) {
    let expired =
        expired_groups(source, &Expiry { schema: &source.schema, target: &ClusterMeta::default(), now });
    let when = source.schema.queries().next().map_or("", |_| ", once no missed window needs them");
    for (database, Policy { name, duration, .. }) in finite_policies(&source.schema) {
        let Some(current) = meta.retention_policy(database, name).filter(|it| it.duration == 0) else {
            continue;
        };
        let (duration, count) =
            (format_duration_go(*duration), expired.get(&(database, name.as_str())).unwrap_or(&0));
        let text = match progress.paused.contains(&current.id.0) {
            true => format!(
                "resumes with a duration of {duration}, and deletes {count} of the source's shard \
                 groups{when}"
            ),
            false => format!(
                "keeps an infinite duration, because the work directory does not list it as created by an \
                 import; to delete old data as the source does, run: ALTER RETENTION POLICY {} ON {} \
                 DURATION {duration}",
                quote_ident(name),
                quote_ident(database)
            ),
        };
        plan.push(Line::Note, format!("retention of {database}.{name} {text}"));
    }
}

/// Gives the paused policies the source's durations, except those that missed windows have yet to read.
pub(super) fn resume(source: &Source, progress: &mut Progress, target: &AdminClient) -> Result<Outcome> {
    let (meta, mut outcome) = (target.metadata()?, Outcome::default());
    for (database, Policy { name, duration, .. }) in finite_policies(&source.schema) {
        let Some(current) = meta.retention_policy(database, name) else { continue };
        if current.duration == 0 && progress.paused.contains(&current.id.0) {
            if source.schema.has_pending_reader(&meta, database, name) {
                continue;
            }
            let change = RetentionPolicyChange { duration: Some(*duration), ..Default::default() };
            let command =
                Command::AlterRetentionPolicy { database: database.to_owned(), name: name.clone(), change };
            if let Err(error) = target.propose(&command) {
                outcome.failures.push(format!("the duration of retention policy {database}.{name}: {error}"));
                continue;
            }
        }
        progress.paused.retain(|id| *id != current.id.0);
    }
    Ok(outcome)
}

/// Returns the qualified names of the source's policies that are paused.
pub(super) fn paused(source: &Source, progress: &Progress, meta: &ClusterMeta) -> Vec<String> {
    let paused = finite_policies(&source.schema).filter(|(database, policy)| {
        meta.retention_policy(database, &policy.name).is_some_and(|it| progress.paused.contains(&it.id.0))
    });
    paused.map(|(database, policy)| format!("{database}.{}", policy.name)).collect()
}

/// Returns the number of expired groups with data, by database and retention policy.
pub(super) fn expired_groups<'a>(
    source: &'a Source,
    expiry: &Expiry<'_>,
) -> BTreeMap<(&'a str, &'a str), usize> {
    let mut counts = BTreeMap::new();
    for group in source.groups.iter().filter(|it| !it.is_empty() && expiry.is_expired(&it.required_range())) {
        *counts.entry((group.database.as_str(), group.policy.as_str())).or_default() += 1;
    }
    counts
}

/// Returns the policies that have a finite duration, each with the name of its database.
fn finite_policies(schema: &Schema) -> impl Iterator<Item = (&str, &Policy)> {
    schema.policies().filter(|(_, policy)| policy.duration != 0)
}
