//! Keeps the steps of a migration in order. Continuous queries compute their missed windows once, so `-finish`
//! must follow the import. Clients write to the target by then, so `-replace` must precede it.

use std::collections::BTreeSet;

use tidemark_meta::ClusterMeta;

use super::importer::tasks_on_target;
use super::source::{Source, SourceGroup};
use super::state::{Progress, State};
use crate::common::metadata::Schema;
use crate::common::metadata::expiry::MONITOR_DATABASE;
use crate::repository::scope::policies;

/// Returns the entry of [`Progress::imported`] for a group, if the target has its retention policy.
pub(super) fn evidence(group: &SourceGroup, meta: &ClusterMeta) -> Option<(u64, u64, u64)> {
    meta.retention_policy(&group.database, &group.policy)
        .map(|policy| (group.server_id, group.id, policy.id.0))
}

/// Returns a conflict unless the state file shows that all groups of `source` were imported.
pub(super) fn refuse_before_import(source: &Source, state: &State, meta: &ClusterMeta) -> Option<String> {
    let (imported, has_tasks) = (BTreeSet::from_iter(&state.progress.imported), state.has_tasks());
    let is_imported = |group: &SourceGroup| {
        let tasks = tasks_on_target(group, meta, false);
        let has_run =
            !tasks.is_empty() && tasks.iter().all(|task| !has_tasks || state.task(task.id).is_some());
        evidence(group, meta).is_some_and(|it| imported.contains(&it))
            || state.progress.may_have_imported && has_run
    };
    let groups = source.groups.iter().filter(|it| !it.is_empty() && it.database != MONITOR_DATABASE);
    let lacking = Vec::from_iter(groups.filter(|group| !is_imported(group)));
    Some(format!(
        "the work directory shows no complete import of {} shard groups, such as {}; check -host and -work, and \
         run the command without -finish first, or add -verify to compare the points, or -ignore-missing to do \
         without them",
        lacking.len(),
        lacking.first()?.name()
    ))
}

/// Removes the objects that were imported and then dropped on the target, and describes them.
pub(super) fn remove_dropped(source: &mut Source, progress: &Progress, meta: &ClusterMeta) -> Vec<String> {
    let (schema, mut dropped) = (&mut source.schema, Vec::new());
    let databases = schema
        .databases
        .extract_if(.., |it| meta.database(&it.name).is_none() && progress.names.contains(&it.name, None));
    dropped.extend(databases.map(|it| format!("database {}", it.name)));
    let is_dropped = |database: &str, policy: &str| {
        meta.retention_policy(database, policy).is_none() && progress.names.contains(database, Some(policy))
    };
    for database in &mut schema.databases {
        let policies = database.policies.extract_if(.., |it| is_dropped(&database.name, &it.name));
        dropped.extend(policies.map(|it| format!("retention policy {}.{}", database.name, it.name)));
    }
    schema.is_selection = !dropped.is_empty();
    source.groups.retain(|group| !is_dropped(&group.database, &group.policy));
    let users = schema.users.extract_if(.., |it| {
        meta.user(&it.name).is_none() && (progress.may_have_imported || progress.users.contains(&it.name))
    });
    dropped.extend(users.map(|it| format!("user {}", it.name)));
    dropped
        .into_iter()
        .map(|object| format!("{object}, which seems to have been dropped after the import"))
        .collect()
}

/// Returns the IDs of the target's retention policies that are in `schema`, or all if it is `None`.
pub(super) fn policy_ids(schema: Option<&Schema>, meta: &ClusterMeta) -> Vec<u64> {
    let selected = policies(meta).filter(|(database, policy)| {
        database.name != MONITOR_DATABASE
            && schema.is_none_or(|it| it.has_policy(&database.name, &policy.name))
    });
    selected.map(|(_, policy)| policy.id.0).collect()
}

/// Returns a conflict if `-finish` has run for the source, or for any source if its `schema` is unknown.
pub(super) fn refuse_replace(
    schema: Option<&Schema>,
    progress: &Progress,
    meta: &ClusterMeta,
) -> Option<String> {
    policy_ids(schema, meta).iter().any(|id| progress.finished.contains(id)).then(|| {
        "-finish has run, so -replace could overwrite newer values; leave it out, or use another -work if no \
         client has written to these databases"
            .to_owned()
    })
}
