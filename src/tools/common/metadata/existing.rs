//! Limits what restored grants and continuous queries do to the data that the target already has.

use tidemark_engine::model::TimeRange;
use tidemark_influxql::ast::{CreateContinuousQuery, Measurement, MeasurementName};
use tidemark_influxql::quote_ident;
use tidemark_meta::{ClusterMeta, ContinuousQueryRun};
use tidemark_query::plan::compile::{CompiledSelect, compile};

use super::catch_up::{schedule, time};
use super::{Schema, location, measurements};
use crate::Result;
use crate::common::admin_client::AdminClient;
use crate::common::units::now_ns;

impl Schema {
    /// Removes the grants on existing data, and the missed windows that already have results. `meta` is the
    /// target's metadata, and `is_copy` says whether the database was renamed. Returns notes.
    pub(crate) fn spare_existing(
        &mut self,
        target: &AdminClient,
        meta: &ClusterMeta,
        is_copy: bool,
    ) -> Vec<String> {
        let mut notes = self.spare_results(target, meta, None);
        for source in self.databases.iter().filter(|it| is_copy && meta.database(&it.name).is_some()) {
            for user in &mut self.users {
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

    /// Removes the missed windows that already have results. Returns notes. If the source's own results are
    /// on the target, `source_ahead_ns` is the time from a query's progress to the end of the source.
    pub(crate) fn spare_results(
        &mut self,
        target: &AdminClient,
        meta: &ClusterMeta,
        source_ahead_ns: Option<i64>,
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
                let source_end = source_ahead_ns.map(|ns| run.last_run.saturating_add(ns));
                let skipped = match skip_existing_results(target, meta, &create, &mut run, source_end) {
                    Ok(newest) => {
                        query.run = Some(run);
                        newest.map(|newest| format!("up to {}, because its target has results", time(newest)))
                    }
                    Err(error) => {
                        Some(format!("since the backup, because its target is unreadable ({error})"))
                    }
                };
                notes.extend(skipped.map(|skipped| {
                    format!(
                        "continuous query {} of {} does not compute the windows {skipped}; its regular runs \
                         still recompute the recent ones; use SELECT INTO for any that are missing",
                        query.name, source.name
                    )
                }));
            }
        }
        notes
    }
}

/// Advances `run` past the newest result on the target, which may come from points that the backup lacks.
/// Returns the time of that result if this skips any window. Results up to `source_end` are the source's own,
/// so the query continues where it stopped there.
fn skip_existing_results(
    target: &AdminClient,
    meta: &ClusterMeta,
    create: &CreateContinuousQuery,
    run: &mut ContinuousQueryRun,
    source_end: Option<i64>,
) -> Result<Option<i64>> {
    let Ok(compiled) = compile(&create.select, now_ns()) else { return Ok(None) };
    let Some((interval, probe)) = compiled.interval.zip(newest_results_query(meta, create, &compiled)) else {
        return Ok(None);
    };
    let Some(newest) = target.newest_time(&probe)? else { return Ok(None) };
    let (before, next_window, now) = (run.clone(), newest.saturating_add(interval.every), now_ns());
    if let Some(end) = source_end.filter(|end| newest <= *end) {
        run.last_run = run.last_run.max(next_window.min(end));
        return Ok(None);
    }
    // The next run must not reach back to the newest result.
    let (every, look_back) = schedule(create, interval.every);
    run.last_run = run.last_run.max(newest.saturating_add(look_back).min(now));
    run.recompute.retain(|range| range.start >= next_window);
    run.replica_ranges.retain(|(range, _)| range.start >= next_window);
    if *run == before {
        return Ok(None);
    }
    // It may then start later than the window after that result.
    let end = run.last_run.saturating_add(every).min(now);
    run.recompute.extend((next_window < end).then(|| TimeRange::new(next_window, end)));
    Ok(Some(newest))
}

/// Returns a query for the newest results of a continuous query, or `None` if its target policy does not
/// exist. It reads only the query's own columns, but other queries may write those too.
fn newest_results_query(
    meta: &ClusterMeta,
    create: &CreateContinuousQuery,
    compiled: &CompiledSelect,
) -> Option<String> {
    let mut select = (*create.select).clone();
    let into = select.target.take()?.measurement;
    let (database, policy) = location(&into);
    meta.retention_policy(database, policy)?;
    let names = match &into.name {
        MeasurementName::BackReference => {
            measurements(&mut select).iter().map(|it| it.name.clone()).collect()
        }
        name => vec![name.clone()],
    };
    let sources = names.into_iter().map(|name| Measurement { name, ..into.clone() }.to_string());
    let columns = compiled.column_names().map(|names| Vec::from_iter(names.iter().map(|it| quote_ident(it))));
    Some(format!(
        "SELECT {} FROM {} WHERE time <= now() ORDER BY time DESC LIMIT 1",
        columns.map_or("*".to_owned(), |columns| columns.join(", ")),
        Vec::from_iter(sources).join(", ")
    ))
}
