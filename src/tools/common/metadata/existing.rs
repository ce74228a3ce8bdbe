//! Limits what restored grants and continuous queries do to the data that the target already has.

use tidemark_engine::model::TimeRange;
use tidemark_influxql::ast::CreateContinuousQuery;
use tidemark_influxql::quote_ident;
use tidemark_meta::ClusterMeta;
use tidemark_query::plan::compile::{CompiledSelect, compile};
use tidemark_query::window::{MAX_TIME, MIN_TIME, Windows};

use super::apply::{describe_query, find_query};
use super::backlog::{Backlog, Entry};
use super::catch_up::{schedule, time};
use super::data_flow::{DataFlow, outputs};
use super::{OmissionCause, Outcome, QUERY_DELAY_NS, Schema, location};
use crate::Result;
use crate::common::admin_client::AdminClient;
use crate::common::shard_groups::RequiredRange;

impl Schema {
    /// Removes the grants on existing data. `meta` is the target's metadata, and `is_copy` says whether the
    /// database was renamed. Returns notes.
    pub(crate) fn spare_existing(&mut self, meta: &ClusterMeta, is_copy: bool) -> Vec<String> {
        let mut notes = Vec::new();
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

    /// Chooses and saves where each new query starts, unless an earlier run has. Removes a query whose target
    /// is unreadable. If the source's own results are already on the target, `source_ahead_ns` is the time
    /// from a query's progress to the end of the source. Otherwise, call this before they are restored.
    pub(crate) fn plan_catch_up(
        &mut self,
        target: &AdminClient,
        backlog: &mut Backlog,
        source_ahead_ns: Option<i64>,
    ) -> Result<Outcome> {
        let (meta, source, mut outcome) = (target.metadata()?, self.clone(), Outcome::default());
        let queries = source.queries_in_dependency_order();
        // The targets that an earlier run has written, each with the time until which results are its own.
        // Those of a query that it has created are all its own, because the server has continued them.
        let (mut claims, mut unreadable) = (Vec::new(), Vec::new());
        for (database, query, create) in &queries {
            let exists = find_query(&meta, database, query).is_some();
            let Some(entry) = backlog.entry(database, query) else { continue };
            let flow = DataFlow::new(&create.select);
            match (exists, entry.has_started) {
                (true, true) => claims.push((flow, MAX_TIME)),
                (false, true) if !entry.is_done => claims.push((flow, entry.claimed_until)),
                (false, false) => {}
                // Someone else has created or dropped the query.
                _ => backlog.remove(database, query),
            }
        }
        for (database, query, create) in &queries {
            let (Some(run), None) = (&query.run, find_query(&meta, database, query)) else { continue };
            let Some(into) = create.select.target.as_ref().map(|into| &into.measurement) else { continue };
            let description = describe_query(database, query);
            let newest = match newest_result(target, &meta, create, target.now_ns()) {
                Ok(newest) => newest,
                Err(error) => {
                    outcome.failures.push(format!(
                        "{description}: failed to read its target: {error}; run the same command again, or \
                         run: {}",
                        query.query
                    ));
                    self.omit_queries(OmissionCause::Failed, |name, it| {
                        name == database.name && it.name == query.name
                    });
                    let (database, policy) = location(into);
                    unreadable.push(RequiredRange::new(database, policy, TimeRange::ALL));
                    continue;
                }
            };
            // A saved entry is out of date if someone else has written newer results, or dropped them all.
            // The source's results do not count, because the earlier run may have restored them.
            let flow = DataFlow::new(&create.select);
            let claimed = claims.iter().filter(|(it, _)| it.shares_output(&flow)).map(|(_, until)| *until);
            let own_until = claimed.fold(run.last_run.saturating_add(QUERY_DELAY_NS), i64::max);
            if backlog.entry(database, query).is_some() && newest.is_some_and(|it| it.may_exist_at(own_until))
            {
                continue;
            }
            // Versions mean nothing in another cluster.
            let late = run.replica_ranges.iter().map(|(range, _)| range);
            let mut entry = Entry {
                database: database.name.clone(),
                name: query.name.clone(),
                last_run: run.last_run,
                recompute: run.recompute.iter().chain(late).copied().collect(),
                claimed_until: target.now_ns(),
                has_started: false,
                is_done: false,
            };
            let source_end = source_ahead_ns.map(|ns| run.last_run.saturating_add(ns));
            if let Some(newest) = newest.filter(|it| source_end.is_none_or(|end| !it.may_exist_at(end)))
                && let resume_at = newest.resume_at(source_end.is_some())
                && newest.skip_to(resume_at, target.now_ns(), &mut entry)
            {
                outcome.notes.push(format!(
                    "{description} does not compute the windows before {}, because its target has results; \
                     its regular runs still recompute the recent ones; use SELECT INTO for any that are \
                     missing",
                    time(resume_at)
                ));
            }
            backlog.remove(database, query);
            backlog.entries.push(entry);
        }
        outcome.failures.extend(self.postpone_queries(&meta, &unreadable));
        backlog.save().map(|()| outcome)
    }

    /// Advances the queries that have not started to where the source stopped, which InfluxDB does not
    /// record. The source's results must be on the target. Returns notes.
    pub(crate) fn skip_source_results(
        &self,
        target: &AdminClient,
        backlog: &mut Backlog,
        source_ahead_ns: i64,
    ) -> Result<Vec<String>> {
        let (meta, mut notes) = (target.metadata()?, Vec::new());
        for (database, query, create) in self.queries_in_dependency_order() {
            let entry = backlog.entry(database, query).filter(|entry| !entry.has_started);
            let (Some(entry), Some(run)) = (entry, &query.run) else { continue };
            let (description, end) =
                (describe_query(database, query), run.last_run.saturating_add(source_ahead_ns));
            let newest = newest_result(target, &meta, &create, end)
                .map_err(|error| format!("failed to read the target of {description}: {error}"))?;
            let Some(NewestResult { window, .. }) = newest else { continue };
            if entry.last_run < end && end < window.end {
                notes.push(format!(
                    "{description} recomputes the window at {}, which was open at the end of the source",
                    time(window.start)
                ));
            }
            entry.last_run = entry.last_run.max(window.end.min(end));
        }
        Ok(notes)
    }
}

/// The newest window that has a result on the target, with the schedule of its query.
#[derive(Clone, Copy)]
struct NewestResult {
    window: TimeRange,
    interval: i64,
    every: i64,
    look_back: i64,
}

impl NewestResult {
    /// Returns whether the query can have written this result by `time`. Only a query that runs more than
    /// once per window computes an open one.
    fn may_exist_at(self, time: i64) -> bool {
        time >= if self.every < self.interval { self.window.start } else { self.window.end }
    }

    /// Returns the start of the first window to compute. The result is kept, because it may come from points
    /// that the source lacks, unless it was forwarded by InfluxDB while its window may have been open.
    fn resume_at(self, is_forwarded: bool) -> i64 {
        if is_forwarded && self.every < self.interval { self.window.start } else { self.window.end }
    }

    /// Advances `entry` to `next_window`. Returns whether that skips any window.
    fn skip_to(self, next_window: i64, now: i64, entry: &mut Entry) -> bool {
        let before = entry.clone();
        // The next run must not reach back to the result.
        entry.last_run =
            entry.last_run.max(next_window.saturating_add(self.look_back - self.interval).min(now));
        entry.recompute.iter_mut().for_each(|range| range.start = range.start.max(next_window));
        entry.recompute.retain(|range| range.start < range.end);
        if *entry == before {
            return false;
        }
        // It may then start later than the window after the result.
        let end = entry.last_run.saturating_add(self.every).min(now);
        entry.recompute.extend((next_window < end).then(|| TimeRange::new(next_window, end)));
        true
    }
}

/// Returns the newest result of a query whose timestamp is at most `until`.
fn newest_result(
    target: &AdminClient,
    meta: &ClusterMeta,
    create: &CreateContinuousQuery,
    until: i64,
) -> Result<Option<NewestResult>> {
    let Ok(compiled) = compile(&create.select, target.now_ns()) else { return Ok(None) };
    let Some((interval, probe)) = compiled.interval.zip(newest_results_query(meta, create, &compiled, until))
    else {
        return Ok(None);
    };
    let windows = Windows { interval: Some(interval), zone: compiled.zone, start: MIN_TIME, end: MAX_TIME };
    let (every, look_back) = schedule(create, interval.every);
    Ok(target.newest_time(&probe)?.map(|newest| {
        let (start, end) = windows.bounds(newest);
        NewestResult { window: TimeRange::new(start, end), interval: interval.every, every, look_back }
    }))
}

/// Returns a query for the newest results of a continuous query, or `None` if its target policy does not
/// exist. It reads only the query's own columns, but other queries may write those too.
fn newest_results_query(
    meta: &ClusterMeta,
    create: &CreateContinuousQuery,
    compiled: &CompiledSelect,
    until: i64,
) -> Option<String> {
    let (database, policy) = location(&create.select.target.as_ref()?.measurement);
    meta.retention_policy(database, policy)?;
    let sources = outputs(&create.select).into_iter().map(|measurement| measurement.to_string());
    let columns = compiled.column_names().map(|names| Vec::from_iter(names.iter().map(|it| quote_ident(it))));
    Some(format!(
        "SELECT {} FROM {} WHERE time <= {until} ORDER BY time DESC LIMIT 1",
        columns.map_or("*".to_owned(), |columns| columns.join(", ")),
        Vec::from_iter(sources).join(", ")
    ))
}
