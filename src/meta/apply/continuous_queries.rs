//! Creates continuous queries and records their progress.

use super::access::database_mut;
use crate::catch_up::CatchUp;
use crate::data::{ClusterMeta, ContinuousQueryInfo, ContinuousQueryRun, DatabaseInfo};
use crate::error::MetaError;
use crate::restored_query::RestoredQuery;

pub(super) fn create(
    database: &mut DatabaseInfo,
    name: &str,
    query: &str,
    created_at: Option<i64>,
) -> Result<(), MetaError> {
    let queries = &mut database.continuous_queries;
    match queries.iter().find(|existing| existing.name == name) {
        Some(existing) if existing.query.eq_ignore_ascii_case(query) => {}
        Some(_) => return Err(MetaError::ContinuousQueryExists),
        None => queries.push(ContinuousQueryInfo { name: name.into(), query: query.into(), created_at }),
    }
    Ok(())
}

/// Creates the queries whose names are free, each with a record of its starting point.
pub(super) fn restore(meta: &mut ClusterMeta, queries: &[RestoredQuery], now: i64) -> Result<(), MetaError> {
    for query in queries {
        let catch_up = CatchUp { id: meta.index, request: Some(query.results), ..CatchUp::default() };
        let database = database_mut(meta, &query.database)?;
        if database.continuous_queries.iter().any(|existing| existing.name == query.name) {
            continue;
        }
        create(database, &query.name, &query.query, Some(now))?;
        let run = ContinuousQueryRun {
            database: database.id,
            name: query.name.clone(),
            last_run: query.last_run.unwrap_or(now),
            recompute: query.pending.clone(),
            replica_ranges: Vec::new(),
            error: String::new(),
            rewind: None,
            catch_up: Some(catch_up),
        };
        meta.continuous_query_runs.push(run);
    }
    Ok(())
}

pub(super) fn record_runs<'a>(meta: &mut ClusterMeta, runs: impl Iterator<Item = &'a ContinuousQueryRun>) {
    for run in runs {
        let exists = meta
            .database_by_id(run.database)
            .is_some_and(|database| database.continuous_queries.iter().any(|query| query.name == run.name));
        if !exists {
            continue;
        }
        let recorded = &mut meta.continuous_query_runs;
        match recorded.iter_mut().find(|it| it.database == run.database && it.name == run.name) {
            Some(existing) if ignores_starting_point(run, existing) => {}
            Some(existing) => existing.clone_from(run),
            None => recorded.push(run.clone()),
        }
    }
}

/// Returns whether `existing` is a starting point that the proposer of `run` had not seen. That progress
/// belongs to a dropped query of the same name.
fn ignores_starting_point(run: &ContinuousQueryRun, existing: &ContinuousQueryRun) -> bool {
    let requested = existing.catch_up.as_ref().filter(|it| it.request.is_some());
    requested.is_some_and(|requested| run.catch_up.as_ref().is_none_or(|it| it.id != requested.id))
}
