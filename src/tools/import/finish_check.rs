//! Refuses `-finish` before the data import, because continuous queries compute their missed windows once.

use tidemark_meta::ClusterMeta;

use super::source::Source;
use crate::Result;
use crate::common::metadata::expiry::MONITOR_DATABASE;
use crate::common::pinned_names::PinnedNames;
use crate::common::work_dir::WorkDir;

/// Fails if the target lacks a database or policy of the source, unless it was imported and dropped.
/// With `ignore_missing`, one database of the source is enough to show that this is the right server.
pub(super) fn check_containers(
    source: &Source,
    meta: &ClusterMeta,
    work: &WorkDir,
    ignore_missing: bool,
) -> Result<()> {
    // Renames of pinned objects have already been refused.
    let (pinned, mut absent) = (PinnedNames::load(work)?, Vec::new());
    let databases = source.schema.databases.iter().filter(|it| it.name != MONITOR_DATABASE);
    let has_any = databases.clone().any(|it| meta.database(&it.name).is_some());
    for database in databases {
        let Some(info) = meta.database(&database.name) else {
            if !pinned.contains(&database.name, None) {
                absent.push(format!("database {}", database.name));
            }
            continue;
        };
        for policy in &database.policies {
            if info.retention_policy(&policy.name).is_none()
                && !pinned.contains(&database.name, Some(&policy.name))
            {
                absent.push(format!("retention policy {}.{}", database.name, policy.name));
            }
        }
    }
    if absent.is_empty() || ignore_missing && has_any {
        return Ok(());
    }
    let alternative = if has_any { "; to do without them, add -ignore-missing" } else { "" };
    Err(format!(
        "nothing was changed, because the server lacks {}; check -host\n\
         if you renamed any, rename them back for -finish{alternative}\n\
         if this source has not been imported, run the command without -finish first; that brings back \
         deleted points, and dropped users, databases and policies",
        absent.join(", ")
    ))
}

/// Returns a note if the source has no continuous queries, because the migration drops those of InfluxDB.
pub(super) fn note_no_queries(source: &Source) -> Option<String> {
    source.schema.databases.iter().all(|database| database.continuous_queries.is_empty()).then(|| {
        "the source has no continuous queries; if you have dropped them in InfluxDB, run -finish with a \
         backup from before that, or create them again"
            .to_owned()
    })
}

/// Returns a note if the target has no shard group for some of the source's data.
pub(super) fn note_absent_groups(source: &Source, target: &ClusterMeta) -> Option<String> {
    let absent = source.groups.iter().filter(|group| {
        let policy = target.retention_policy(&group.database, &group.policy);
        !group.is_empty() && policy.is_none_or(|policy| policy.groups_in(group.time_range()).next().is_none())
    });
    let count = absent.count();
    (count > 0).then(|| {
        format!(
            "{count} shard groups of the source are not on the server under their names; unless you \
             renamed or dropped them, run without -finish to import them, which brings deleted points back"
        )
    })
}

/// Returns a note if `-finish` came before this import.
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
