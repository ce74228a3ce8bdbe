//! Derives the watches that tell each core where to track late points.

use tidemark_meta::ClusterMeta;

use super::progress::Progress;
use super::schedule::Definition;
use super::{QueryKey, cycles};
use crate::cores::LatePointsWatch;

/// Returns the watches of `queries`. `meta` must be the metadata that their definitions came from. A query
/// that ignores late points is watched only during a rewind, under the complement of its id.
pub(super) fn of_queries<'a>(
    meta: &ClusterMeta,
    queries: impl Iterator<Item = (&'a QueryKey, &'a Definition, &'a Progress)>,
) -> Vec<LatePointsWatch> {
    let queries: Vec<_> = queries.collect();
    let recomputing = queries.iter().map(|query| query.1).filter(|it| it.recomputes_late_points());
    let mut in_cycle = cycles::in_cycle(&recomputing.collect::<Vec<_>>()).into_iter();
    let mut watches = Vec::new();
    for (key, definition, progress) in queries {
        let recomputes = definition.recomputes_late_points() && in_cycle.next() == Some(false);
        let Some(last_run) = progress.furthest_run().filter(|_| recomputes || progress.rewind.is_some())
        else {
            continue;
        };
        watches.extend(definition.sources().into_iter().map(|source| LatePointsWatch {
            id: if recomputes { watch_id(key) } else { !watch_id(key) },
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
        Some(((run.database, run.name.clone()), definition, Progress::restore(run)))
    });
    let queries: Vec<_> = queries.collect();
    of_queries(meta, queries.iter().map(|(key, definition, progress)| (key, definition, progress)))
}

/// Returns the id of a query's watches. It is the same in every round and on every leader, so that delayed
/// responses can still be matched to the query. A collision only causes unnecessary recomputation.
pub(super) fn watch_id((database, name): &QueryKey) -> u32 {
    xxhash_rust::xxh3::xxh3_64_with_seed(name.as_bytes(), database.0) as u32
}
