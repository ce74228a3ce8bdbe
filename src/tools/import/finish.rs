//! Keeps the steps of a migration in order. Continuous queries compute their missed windows once, so
//! `-finish` must follow the import. Clients write to the target by then, so `-replace` must precede it.

use std::collections::BTreeSet;

use tidemark_influxql::ast::{self, SelectStatement, Statement};
use tidemark_influxql::parse_statement;
use tidemark_meta::ClusterMeta;

use super::importer::tasks_on_target;
use super::source::{Source, SourceGroup};
use super::state::{Progress, State, TaskRecord};
use crate::common::metadata::expiry::MONITOR_DATABASE;
use crate::common::metadata::{Database, Schema};
use crate::common::plan::{Line, Plan};
use crate::common::units::format_time;
use crate::repository::scope::policies;

/// Returns the entry of [`Progress::imported`] for a group, if the target has its retention policy.
pub(super) fn evidence(group: &SourceGroup, meta: &ClusterMeta) -> Option<(u64, u64, u64)> {
    meta.retention_policy(&group.database, &group.policy)
        .map(|policy| (group.server_id, group.id, policy.id.0))
}

/// Returns the IDs of the groups for which the state file shows no complete import. `-finish` must compare
/// them first, so it is a conflict if files are missing.
pub(super) fn plan_unrecorded(
    source: &Source,
    state: &State,
    meta: &ClusterMeta,
    plan: &mut Plan,
) -> BTreeSet<u64> {
    let (imported, has_tasks) = (BTreeSet::from_iter(&state.progress.imported), state.has_tasks());
    let is_imported = |group: &SourceGroup| {
        let tasks = tasks_on_target(group, meta, false);
        let is_whole = |record: &TaskRecord| record.measurements.iter().all(|it| it.skipped == 0);
        let has_run =
            !tasks.is_empty() && tasks.iter().all(|it| !has_tasks || state.task(it.id).is_some_and(is_whole));
        evidence(group, meta).is_some_and(|it| imported.contains(&it))
            || state.progress.may_have_imported && has_run
    };
    let groups = source.groups.iter().filter(|it| !it.is_empty() && it.database != MONITOR_DATABASE);
    let lacking = Vec::from_iter(groups.filter(|group| !is_imported(group)));
    let Some(first) = lacking.first() else { return BTreeSet::new() };
    let (count, first) = (lacking.len(), first.name());
    let text =
        format!("the work directory shows no complete import of {count} shard groups, such as {first}");
    let absent = lacking.iter().flat_map(|group| group.missing());
    match absent.chain(source.unlisted.iter().map(|shard| &shard.message)).next() {
        None => plan.push(Line::Note, format!("{text}, so their values are compared first")),
        Some(gap) => plan.push(
            Line::Conflict,
            format!(
                "{text}, and they cannot be compared: {gap}; check -host and -work, and run the command \
                 without -finish first, or add -ignore-missing to do without them"
            ),
        ),
    }
    lacking.iter().map(|group| group.id).collect()
}

/// Removes and describes the users that the target lacks, if the state file knows nothing of the source.
/// Creating them could give a dropped user access again. Lists them as imported, so that every later
/// `-finish` takes them for dropped too.
pub(super) fn remove_unrecorded_users(
    schema: &mut Schema,
    progress: &mut Progress,
    meta: &ClusterMeta,
) -> Vec<String> {
    let is_recorded = schema.databases.iter().any(|it| progress.names.contains(&it.name, None));
    let users = schema.users.extract_if(.., |it| !is_recorded && meta.user(&it.name).is_none());
    let names = Vec::from_iter(users.map(|it| it.name));
    progress.users.extend_from_slice(&names);
    let describe = |name| format!("user {name}, who may have been dropped; -meta-only creates all users");
    names.iter().map(describe).collect()
}

/// Makes the queries go over every window since the first import, because InfluxDB's results are partial
/// once clients begin to switch. Leaves out those whose input the source may no longer have.
pub(super) fn rewind_queries(schema: &mut Schema, progress: &Progress, meta: &ClusterMeta, plan: &mut Plan) {
    let original = schema.clone();
    for (database, unchanged) in schema.databases.iter_mut().zip(&original.databases) {
        let id = meta.database(&database.name).map(|it| it.id.0);
        let Some(&(_, started)) = progress.started.iter().find(|it| Some(it.0) == id) else { continue };
        for query in &mut database.continuous_queries {
            let reach = original.reach(unchanged, query);
            let Some((reach, run)) = reach.zip(query.run.as_mut()) else { continue };
            run.last_run = started.clamp(run.last_run.saturating_sub(reach), run.last_run);
            if run.last_run > started {
                let (name, time) = (&query.name, format_time(run.last_run));
                plan.push(
                    Line::Keep,
                    format!("the results of {name} before {time}, whose input has expired"),
                );
            }
        }
    }
}

/// Refuses a target that has nothing of `schema`, and lists what was imported but is not in it.
pub(super) fn plan_other_objects(schema: &Schema, progress: &Progress, meta: &ClusterMeta, plan: &mut Plan) {
    let mut names =
        schema.databases.iter().map(|it| &it.name).filter(|it| *it != MONITOR_DATABASE).peekable();
    if names.peek().is_some()
        && names.all(|it| meta.database(it).is_none() && !progress.names.contains(it, None))
    {
        plan.push(
            Line::Conflict,
            "the target has none of the source's databases; check -host, or import first",
        );
    }
    for (database, policy) in policies(meta).filter(|it| !schema.has_policy(&it.0.name, &it.1.name)) {
        let text =
            format!("{}.{}, which this source lacks, stays without retention", database.name, policy.name);
        plan.extend(Line::Keep, progress.paused.contains(&policy.id.0).then_some(text));
    }
    let users = progress.users.iter().filter(|it| schema.users.iter().all(|user| user.name != **it));
    let users = users.filter_map(|name| meta.user(name));
    plan.extend(Line::Keep, users.map(|it| format!("user {}, whom this source lacks", it.name)));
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

/// Removes the queries that have lost their purpose, because their own database or all that they read is in
/// `schema` but not in `remaining`. Describes the latter.
pub(super) fn remove_dropped_queries(schema: &mut Schema, remaining: &Schema) -> Vec<String> {
    let names = schema.databases.iter().map(|it| it.name.clone());
    let dropped = Vec::from_iter(names.filter(|name| remaining.databases.iter().all(|it| it.name != *name)));
    let mut removed = Vec::new();
    for Database { name, continuous_queries, .. } in &mut schema.databases {
        if dropped.contains(name) {
            continuous_queries.clear();
        }
        let unfed = continuous_queries.extract_if(.., |query| {
            matches!(parse_statement(&query.query), Ok(Statement::CreateContinuousQuery(create))
                if reads_only(&create.select, &dropped))
        });
        removed.extend(
            unfed.map(|it| format!("continuous query {} of {name}, whose input was dropped", it.name)),
        );
    }
    removed
}

/// A source that names no database does not count as one of `databases`.
fn reads_only(select: &SelectStatement, databases: &[String]) -> bool {
    select.sources.iter().all(|source| match source {
        ast::Source::Measurement(it) => it.database.as_ref().is_some_and(|name| databases.contains(name)),
        ast::Source::Subquery(inner) => reads_only(inner, databases),
    })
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
/// Without progress in the work directory, only the target's queries show that.
pub(super) fn refuse_replace(
    schema: Option<&Schema>,
    has_query: bool,
    state: &State,
    meta: &ClusterMeta,
) -> Option<String> {
    if has_query && !state.has_tasks() {
        let text = "a continuous query already runs, so -finish seems to have run; leave out -replace, use \
                    the import's -work, or drop the queries first";
        return Some(text.to_owned());
    }
    policy_ids(schema, meta).iter().any(|id| state.progress.finished.contains(id)).then(|| {
        "-finish has run, so -replace could overwrite newer values; leave it out, or use another -work if no \
         client has written to these databases"
            .to_owned()
    })
}
