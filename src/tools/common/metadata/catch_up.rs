//! Computes the windows that a continuous query has missed since its last run, with `SELECT INTO`. A server
//! does this itself only for progress that was recorded before it started. The ranges follow the server's
//! schedule in `service/continuous_query/schedule.rs`.

use std::sync::Arc;

use tidemark_engine::model::TimeRange;
use tidemark_influxql::ast::{BinaryOp, CreateContinuousQuery, Expr, Statement};
use tidemark_meta::ClusterMeta;
use tidemark_query::plan::compile::compile;
use tidemark_query::plan::condition::{self, TimeContext};
use tidemark_query::window::{Interval, MAX_TIME, MIN_TIME, Windows};

use super::apply::find_query;
use super::backlog::Entry;
use super::data_flow::DataFlow;
use super::{ContinuousQuery, Database, NeededPoints, OmissionCause, Schema, location, measurements};
use crate::Result;
use crate::common::admin_client::AdminClient;
use crate::common::shard_groups::RequiredRange;

/// Limit on the windows per range, the same as the server's: one week of one-minute windows.
const WINDOWS_MAX: i64 = 10_080;

/// Windows per statement, which keeps a statement within the server's usual query limits.
const WINDOWS_PER_STATEMENT: i64 = 240;

/// Computes the windows that are due for `entry` and have ended by the time that it has claimed.
/// Returns a note if it skipped windows because there were too many.
pub(super) fn catch_up(
    target: &AdminClient,
    meta: &ClusterMeta,
    create: &CreateContinuousQuery,
    entry: &Entry,
) -> Result<Option<String>> {
    let (last_run, now, mut ranges) =
        (entry.last_run, entry.claimed_until.min(target.now_ns()), entry.recompute.clone());
    let mut select = (*create.select).clone();
    // The server reports a query that it cannot run.
    let Ok(compiled) = compile(&select, now) else { return Ok(None) };
    let (Some(group_by @ Interval { every: interval, .. }), zone) = (compiled.interval, compiled.zone) else {
        return Ok(None);
    };
    let windows_of =
        |every| Windows { interval: Some(group_by.with_length(every)), zone, start: MIN_TIME, end: MAX_TIME };
    let windows = windows_of(interval);
    // `last_run` is the lowest value if the query has never run.
    if (MIN_TIME..now).contains(&last_run) {
        let (every, look_back) = schedule(create, interval);
        let next_run = windows_of(every).bounds(last_run).1;
        if next_run <= now {
            ranges.push(TimeRange::new(next_run.saturating_add(interval - look_back - 1), now));
        }
    }

    // A window with partly expired sources would get a wrong result, and an expired result cannot be stored.
    let expiry = target.expiry_ns()?;
    let cutoffs = measurements(&mut select).into_iter().enumerate().filter_map(|(at, measurement)| {
        let (database, policy) = location(measurement);
        let (policy, is_target) = (meta.retention_policy(database, policy)?, at == 0);
        Some(if is_target {
            policy.retention_cutoff(expiry).max(policy.write_limits.earliest(target.now_ns()))
        } else {
            policy.retention_cutoff(expiry)
        })
    });
    let retained = windows.bounds(cutoffs.fold(MIN_TIME + 1, i64::max) - 1).1;
    let (condition, _) = condition::split(select.condition.as_deref(), TimeContext { now, zone })
        .map_err(|error| error.to_string())?;
    let mut note = None;
    for range in ranges.into_iter().filter(|range| range.end > retained) {
        let end = windows.bounds(range.end.min(now) - 1).1.min(windows.start_of(now));
        let first = windows.start_of(range.start.max(retained));
        let limit = end.saturating_sub(interval.saturating_mul(WINDOWS_MAX)).max(retained);
        let mut start = first.max(windows.start_of(limit));
        if start > first {
            note = Some(format!("skipped the missed windows from {} to {}", time(first), time(start)));
        }
        while start < end {
            let next = start.saturating_add(interval.saturating_mul(WINDOWS_PER_STATEMENT)).min(end);
            let next = windows.start_of(next);
            select.condition = Some(Arc::new(with_time_range(condition.clone(), start, next)));
            target.execute(&Statement::Select(Box::new(select.clone())).to_string()).map_err(|error| {
                format!("failed to compute the windows from {} to {}: {error}", time(start), time(end))
            })?;
            start = next;
        }
    }
    Ok(note)
}

/// Returns the time between two runs, and how far back a run reaches. `interval` is the length of a window.
pub(super) fn schedule(create: &CreateContinuousQuery, interval: i64) -> (i64, i64) {
    let every = if create.resample_every > 0 { create.resample_every } else { interval };
    (every, if create.resample_for > 0 { create.resample_for } else { interval.max(every) })
}

fn with_time_range(condition: Option<Expr>, start: i64, end: i64) -> Expr {
    let bound = |operator, time| Expr::binary(operator, Expr::var("time"), Expr::Time(time));
    let range = Expr::binary(BinaryOp::And, bound(BinaryOp::GreaterEqual, start), bound(BinaryOp::Less, end));
    match condition {
        Some(other) => Expr::binary(BinaryOp::And, Expr::Paren(Box::new(other)), range),
        None => range,
    }
}

pub(super) fn time(nanoseconds: i64) -> impl std::fmt::Display {
    chrono::DateTime::from_timestamp_nanos(nanoseconds).format("%Y-%m-%dT%H:%M:%SZ")
}

impl Schema {
    /// Removes the queries that `target` lacks and whose missed windows would need the `missing` points, or
    /// the results of such a query. Once created, they would never compute those windows again. Returns a
    /// failure for each.
    pub(crate) fn postpone_queries(
        &mut self,
        target: &ClusterMeta,
        missing: &[RequiredRange],
    ) -> Vec<String> {
        let (mut missing, mut postponed) = (missing.to_vec(), Vec::new());
        for (database, query, create) in self.queries_in_dependency_order() {
            let into = create.select.target.as_ref().map(|into| location(&into.measurement));
            let is_missing = |needed: &NeededPoints| missing.iter().any(|range| needed.overlaps(range));
            if let Some(((into, policy), run)) = into.zip(query.run.as_ref())
                && find_query(target, database, query).is_none()
                && NeededPoints::of(create.clone(), run).iter().any(is_missing)
            {
                missing.push(RequiredRange::new(into, policy, TimeRange::ALL));
                postponed.push((database.name.clone(), query.clone()));
            }
        }
        let remove = |(database, query): (String, ContinuousQuery)| {
            self.omit_queries(OmissionCause::Failed, |name, it| name == database && it.name == query.name);
            format!(
                "continuous query {} of {database}: points that it reads are missing or unreadable; fix \
                 that and run the same command again, or skip its missed windows with: {}",
                query.name, query.query
            )
        };
        postponed.into_iter().map(remove).collect()
    }

    /// Returns the valid queries, each after those that write what it reads. A cycle keeps its order.
    pub(super) fn queries_in_dependency_order(
        &self,
    ) -> Vec<(&Database, &ContinuousQuery, CreateContinuousQuery)> {
        let queries =
            self.queries().filter_map(|(database, it)| Some((database, it, database.parse(it).ok()?)));
        let mut queries: Vec<_> = queries.map(Some).collect();
        let flows = queries.iter().flatten().map(|(.., create)| DataFlow::new(&create.select));
        let (flows, mut ordered): (Vec<_>, _) = (flows.collect(), Vec::new());
        let (mut is_seen, mut stack) = (vec![false; flows.len()], Vec::from_iter((0..flows.len()).rev()));
        while let Some(&reader) = stack.last() {
            is_seen[reader] = true;
            match (0..flows.len()).find(|writer| !is_seen[*writer] && flows[*writer].feeds(&flows[reader])) {
                Some(writer) => stack.push(writer),
                None => ordered.extend(stack.pop().and_then(|at| queries[at].take())),
            }
        }
        ordered
    }
}
