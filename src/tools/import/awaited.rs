//! Refuses `-finish` before the data import, because continuous queries compute their missed windows once.
//!
//! That the target has a shard group does not show that it was imported, because forwarded writes create
//! groups too. `-meta-only` therefore records the databases that still await their data.

use std::collections::BTreeSet;

use tidemark_meta::ClusterMeta;

use super::retention::is_expired;
use super::source::{Source, SourceGroup};
use crate::Result;
use crate::common::work_dir::WorkDir;

/// Records the databases that have no data on the target, if the source has continuous queries.
pub(super) fn record(source: &Source, target: &ClusterMeta, work: &WorkDir) -> Result<()> {
    if source.schema.queries().next().is_none() {
        return Ok(());
    }
    let mut awaited = work.awaited_databases(target.cluster_id)?;
    awaited.extend(source.schema.databases.iter().map(|it| it.name.clone()).filter(|name| {
        let mut policies = target.database(name).into_iter().flat_map(|it| &it.retention_policies);
        policies.all(|policy| policy.live_groups().next().is_none())
    }));
    work.set_awaited_databases(target.cluster_id, awaited)
}

pub(super) fn forget<'a>(
    databases: impl Iterator<Item = &'a String>,
    cluster_id: u64,
    work: &WorkDir,
) -> Result<()> {
    let done: BTreeSet<String> = databases.cloned().collect();
    work.set_awaited_databases(cluster_id, &work.awaited_databases(cluster_id)? - &done)
}

/// Returns whether the target has no shard group for the data of `group`.
pub(super) fn is_absent(group: &SourceGroup, target: &ClusterMeta) -> bool {
    let policy = target.retention_policy(&group.database, &group.policy);
    !group.is_empty() && policy.is_none_or(|policy| policy.groups_in(group.time_range()).next().is_none())
}

/// Fails if the missed windows of a new query need a database whose import has not begun. The `incomplete`
/// groups are reported separately.
pub(super) fn check_imported(
    source: &Source,
    target: &ClusterMeta,
    work: &WorkDir,
    incomplete: &BTreeSet<String>,
) -> Result<()> {
    let awaited = work.awaited_databases(target.cluster_id)?;
    let absent = source.importable_groups().filter(|group| {
        is_absent(group, target)
            && !is_expired(group, &source.schema, target)
            && !incomplete.contains(&group.name())
    });
    // Neither sign is enough for a whole database: an old group may have been dropped on purpose, and the
    // import may have used another work directory.
    let absent = Vec::from_iter(absent);
    let unimported = &awaited & &BTreeSet::from_iter(absent.iter().map(|group| group.database.clone()));
    let whole = source.groups.iter().filter(|it| !it.is_empty() && unimported.contains(&it.database));
    let missing = Vec::from_iter(whole.chain(absent).map(SourceGroup::required_range));
    let mut ready = source.schema.clone();
    ready.postpone_queries(target, &missing);
    let mut queries = source.schema.queries();
    match queries.find(|(_, query)| ready.queries().all(|(_, other)| other != *query)) {
        None => Ok(()),
        Some((database, query)) => Err(format!(
            "nothing was changed, because continuous query {} of {} needs data that has not been imported; \
             run the command without -finish first, or add -ignore-missing to do without that data",
            query.name, database.name
        )),
    }
}

/// Returns a note if `-finish` may have come before this import, which [`check_imported`] cannot always tell.
pub(super) fn note_running_queries(source: &Source, target: &ClusterMeta) -> Option<String> {
    let (database, query) = source.schema.queries().find(|(database, query)| {
        let mut existing = target.database(&database.name).into_iter().flat_map(|it| &it.continuous_queries);
        existing.any(|it| it.name == query.name)
    })?;
    Some(format!(
        "continuous queries such as {} of {} already run, and do not recompute windows for imported points; \
         if they were created before this data was first imported, recompute the windows around the end of \
         the source with SELECT INTO",
        query.name, database.name
    ))
}
