//! Derives the watches that tell each core where to track late points.

use tidemark_meta::ClusterMeta;

use super::progress::Progress;
use super::schedule::Definition;
use super::{QueryKey, cycles};
use crate::cores::LatePointsWatch;

/// Returns the watches of `queries`, each of which comes with the time of its last run. `meta` must be the
/// metadata that their definitions came from.
pub(super) fn of_queries<'a>(
    meta: &ClusterMeta,
    queries: impl Iterator<Item = (&'a QueryKey, &'a Definition, Option<i64>)>,
) -> Vec<LatePointsWatch> {
    let queries: Vec<_> = queries.filter(|(_, definition, _)| definition.recomputes_late_points()).collect();
    let in_cycle =
        cycles::in_cycle(&queries.iter().map(|(_, definition, _)| *definition).collect::<Vec<_>>());
    let mut watches = Vec::new();
    for ((key, definition, last_run), in_cycle) in queries.into_iter().zip(in_cycle) {
        let Some(last_run) = last_run.filter(|_| !in_cycle) else { continue };
        watches.extend(definition.sources().into_iter().map(|source| LatePointsWatch {
            id: watch_id(key),
            policy: meta.retention_policy(&source.database, &source.retention_policy).map(|policy| policy.id),
            database: source.database,
            retention_policy: source.retention_policy,
            measurement: source.measurement,
            before: definition.closed_before(last_run),
            granularity_ns: definition.granularity(),
        }));
    }
    watches
}

/// Returns the watches for the progress that is persisted in `meta`. A core uses them from its start until
/// the leader first polls it.
pub(crate) fn initial_watches(meta: &ClusterMeta, now: i64) -> Vec<LatePointsWatch> {
    let queries = meta.continuous_query_runs.iter().filter_map(|run| {
        let database = meta.database_by_id(run.database)?;
        let info = database.continuous_queries.iter().find(|info| info.name == run.name)?;
        let definition = Definition::parse(info, now).ok()?;
        Some(((run.database, run.name.clone()), definition, Progress::restore(run).last_run))
    });
    let queries: Vec<_> = queries.collect();
    of_queries(meta, queries.iter().map(|(key, definition, last_run)| (key, definition, *last_run)))
}

/// Returns the id of a query's watches. It is the same in every round and on every leader, so that delayed
/// responses can still be matched to the query. A collision only causes unnecessary recomputation.
pub(super) fn watch_id((database, name): &QueryKey) -> u32 {
    xxhash_rust::xxh3::xxh3_64_with_seed(name.as_bytes(), database.0) as u32
}
