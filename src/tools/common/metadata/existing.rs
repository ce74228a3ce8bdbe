//! Keeps a restore from affecting the data that the target already has.

use tidemark_influxql::ast::{CreateContinuousQuery, Measurement, MeasurementName};
use tidemark_influxql::quote_ident;
use tidemark_meta::{ClusterMeta, ContinuousQueryRun};
use tidemark_query::plan::compile::compile;

use super::catch_up::{schedule, time};
use super::{Schema, location};
use crate::Result;
use crate::common::admin_client::AdminClient;
use crate::common::units::now_ns;

impl Schema {
    /// Removes the grants on existing data, and the windows that would overwrite existing results. `meta` is
    /// the target's metadata, and `is_copy` says whether the database was renamed. Returns notes.
    pub(crate) fn spare_existing(
        &mut self,
        target: &AdminClient,
        meta: &ClusterMeta,
        is_copy: bool,
    ) -> Vec<String> {
        let mut notes = Vec::new();
        for database in &mut self.databases {
            let (source, existing) = (database.clone(), meta.database(&database.name));
            for query in &mut database.continuous_queries {
                let has_progress = meta.continuous_query_runs.iter().any(|run| {
                    run.name == query.name && existing.is_some_and(|existing| existing.id == run.database)
                });
                let run = query.run.take().filter(|_| !has_progress);
                let (Some(mut run), Ok(create)) = (run, source.parse(query)) else { continue };
                let skipped = match skip_existing_results(target, meta, &create, &mut run) {
                    Ok(newest) => {
                        query.run = Some(run).filter(|run| newest.is_none() || run.last_run <= now_ns());
                        newest.map(|newest| format!("up to {}, because its target has results", time(newest)))
                    }
                    Err(error) => {
                        Some(format!("since the backup, because its target is unreadable ({error})"))
                    }
                };
                notes.extend(skipped.map(|skipped| {
                    format!(
                        "continuous query {} of {} does not compute the windows {skipped}; use SELECT INTO \
                         for those that are missing",
                        query.name, source.name
                    )
                }));
            }
            for user in self.users.iter_mut().filter(|_| is_copy && existing.is_some()) {
                if user.privileges.extract_if(.., |(name, _)| *name == source.name).count() > 0 {
                    notes.push(format!(
                        "skipped the privilege of user {} on {}, because that database already exists",
                        user.name, source.name
                    ));
                }
            }
        }
        notes
    }
}

/// Advances `run` past the newest result on the target, which may come from points that the backup lacks.
/// Returns the time of that result if this skips any window.
fn skip_existing_results(
    target: &AdminClient,
    meta: &ClusterMeta,
    create: &CreateContinuousQuery,
    run: &mut ContinuousQueryRun,
) -> Result<Option<i64>> {
    let interval = compile(&create.select, now_ns()).ok().and_then(|compiled| compiled.interval);
    let Some((into, interval)) = create.select.target.as_ref().zip(interval) else { return Ok(None) };
    let Some(newest) = newest_result(target, meta, &into.measurement)? else { return Ok(None) };
    let before = run.clone();
    run.last_run = run.last_run.max(newest.saturating_add(schedule(create, interval.every).1));
    let next_window = newest.saturating_add(interval.every);
    run.recompute.retain(|range| range.start >= next_window);
    run.replica_ranges.retain(|(range, _)| range.start >= next_window);
    Ok((*run != before).then_some(newest))
}

fn newest_result(target: &AdminClient, meta: &ClusterMeta, into: &Measurement) -> Result<Option<i64>> {
    let (database, policy) = location(into);
    if meta.retention_policy(database, policy).is_none() {
        return Ok(None);
    }
    let name = match &into.name {
        MeasurementName::Name(name) => quote_ident(name),
        _ => "/.*/".to_owned(),
    };
    let (database, policy) = (quote_ident(database), quote_ident(policy));
    target.newest_time(&format!(
        "SELECT * FROM {database}.{policy}.{name} WHERE time <= now() ORDER BY time DESC LIMIT 1"
    ))
}
