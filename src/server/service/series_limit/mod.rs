//! Enforces series limits. `docs/internals/decisions/021-series-limits.md` gives the reasons.
//!
//! Every node runs a task for each database that has a limit. When the [`schedule`] says so, the task takes a
//! [`census`] of the series in its [`scope`], publishes the known series to the node's routers, and proposes
//! the stops that it [`decide`]s on from its [`history`]. Only the stops are stored, in the cluster metadata.

mod census;
mod decide;
mod history;
mod schedule;
mod scope;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use futures_lite::future::or;
use tidemark_engine::data::DatabaseId;
use tidemark_memory::{Pool, Urgency};
use tidemark_meta::{ClusterMeta, Command, SeriesLimit, Stop};
use tidemark_model::TimeRange;
use tidemark_query::show::active_series::visit_series;
use tidemark_query::{PolicyName, QueryError};
use tidemark_runtime::Priority;

use crate::cores::known_series::KnownSeries;
use crate::cores::series_watch::SeriesWatch;
use crate::cores::service_problems::{RaisedProblem, ServiceProblem};
use crate::cores::{Cores, counters};
use crate::read::FanOut;
use census::{Census, Tally};
use decide::{Decision, decide, recounted};
use history::History;
use schedule::{Changes, LastCensus};
use scope::{Scope, WrittenGroups};

/// Censuses that run at once, so that a large database does not delay a small one. Their memory is never
/// refused, and each takes up to a sixth of the query pool.
const CONCURRENT_MAX: u64 = 2;

/// The smallest filter that is wanted. It has room for two million series, because many can arrive between
/// passing a small limit and the stop.
const FILTER_BYTES_MIN: u64 = 4 << 20;
const FILTER_BYTES_PER_SERIES: u64 = 8;

const CANNOT_COUNT: &str =
    "failed to count the series of a database with a limit; the log has its name and the error";
const SATURATED: &str = "a stopped measurement has too many series for [engine] memory, so new ones pass";
const NO_CAUSE: &str = "a database is over its series limit, and nothing is stopped until it grows";

/// Runs on core 0 until shutdown. Without limits, it only looks at each new version of the metadata.
pub(crate) async fn run(cores: Cores, fan_out: FanOut) {
    let turns = Pool::new("series censuses", CONCURRENT_MAX);
    loop {
        let meta = cores.view().current();
        for database in meta.databases.iter().filter(|database| database.series_limit.max > 0) {
            if cores.series_watches().get(cores.this(), database.id).is_none() {
                let breaker = Breaker::new(cores.clone(), fan_out.clone(), turns.clone(), database.id);
                cores.runtime().spawn(Priority::Query, breaker.run());
            }
        }
        let next_index = meta.index + 1;
        drop(meta);
        cores.view().wait_for_index(next_index).await;
    }
}

/// This node's part in enforcing the limit of one database. Its watch is published for as long as it runs.
struct Breaker {
    cores: Cores,
    fan_out: FanOut,
    turns: Pool,
    database: DatabaseId,
    limit: SeriesLimit,
    watch: SeriesWatch,
    written: WrittenGroups,
    /// `None` until the first census with the current limit and stops.
    last: Option<LastCensus>,
    history: History,
    /// The sketch's estimate at the start of the last two censuses, the older first. Only the older one is
    /// certain to be counted, because a point is routed before it is stored.
    estimates: [u64; 2],
    /// What the last census covered.
    counted: Coverage,
    problem: Option<(&'static str, RaisedProblem)>,
}

/// The state that changes whenever a database may have lost series.
#[derive(Default, PartialEq)]
struct Coverage {
    scope: Scope,
    /// A delete takes an id when it starts, and is pending until it ends.
    last_id: u64,
    pending_deletes: usize,
}

impl Breaker {
    fn new(cores: Cores, fan_out: FanOut, turns: Pool, database: DatabaseId) -> Self {
        let (limit, watch, written, last, history, estimates, counted, problem) = Default::default();
        cores.series_watches().publish(database, &watch);
        Self {
            cores,
            fan_out,
            turns,
            database,
            limit,
            watch,
            written,
            last,
            history,
            estimates,
            counted,
            problem,
        }
    }

    /// Runs until the limit or the database is removed.
    async fn run(mut self) {
        let (cores, database) = (self.cores.clone(), self.database);
        loop {
            self.collect_traffic();
            let meta = cores.view().current();
            let Some(limit) = limit_of(&meta, database).cloned() else { break };
            self.adopt(&limit);
            let (is_due, next_index) = (self.is_due(&meta), meta.index + 1);
            drop(meta);
            match is_due {
                true => or(self.count_and_decide(), until_changed(&cores, database, &limit)).await,
                false => {
                    or(cores.runtime().housekeeping_tick(), cores.view().wait_for_index(next_index)).await
                }
            }
        }
        cores.series_watches().withdraw(database);
    }

    fn collect_traffic(&mut self) {
        let traffic = self.watch.take_traffic();
        counters::add(&self.cores.counters().series_limit_dropped_points, traffic.dropped_points);
        self.written.update(traffic.written_groups, self.now_ns());
    }

    /// Counts again if the limit or its stops have changed.
    fn adopt(&mut self, limit: &SeriesLimit) {
        if !has_same_rules(&self.limit, limit) {
            (self.last, self.problem) = (None, None);
            if limit.stops.is_empty() {
                self.publish(None);
            }
        }
        self.limit.clone_from(limit);
    }

    fn is_due(&self, meta: &ClusterMeta) -> bool {
        let Some(last) = &self.last else { return true };
        // The other nodes may get as many as this one. The factor of 2 covers the sketch's error.
        let own_series = self.watch.sketch.estimate().saturating_sub(self.estimates[0]);
        let changes = Changes {
            new_series: own_series.saturating_mul(2 * meta.nodes.len() as u64),
            may_have_lost_series: self.coverage(meta) != self.counted,
        };
        self.now_ns() >= last.next_due_ns(&self.limit, &changes)
    }

    fn coverage(&self, meta: &ClusterMeta) -> Coverage {
        let scope = meta
            .database_by_id(self.database)
            .map(|database| Scope::new(database, &self.written, self.cores.likely_time()));
        let deletes = meta.pending_deletes.iter().filter(|delete| delete.target.database == self.database);
        Coverage { scope: scope.unwrap_or_default(), last_id: meta.last_id, pending_deletes: deletes.count() }
    }

    /// Takes a census and acts on it. The future is dropped if the limit or its stops change.
    async fn count_and_decide(&mut self) {
        let turn = self.turns.reserve(1).await;
        let (started_ns, estimate) = (self.now_ns(), self.watch.sketch.estimate());
        let was_first = self.last.is_none_or(|last| last.total.is_none());
        let counted = self.count().await;
        drop(turn);
        let (ended_ns, total) = (self.now_ns(), counted.as_ref().ok().map(|(census, _)| census.total));
        let previous_total = self.last.and_then(|last| last.total);
        self.last =
            Some(LastCensus { ended_ns, duration_ns: ended_ns - started_ns, total, needs_repeat: was_first });
        let (mut census, decision) = match counted {
            Ok(counted) => counted,
            Err(error) => {
                if self.set_problem(Some(CANNOT_COUNT)) {
                    let database = self.name();
                    tracing::warn!(%error, database, "failed to count series for the series limit; retrying");
                }
                return;
            }
        };
        self.estimates = [self.estimates[1], estimate];
        if total < previous_total {
            // The series that have gone must look new if they return.
            self.watch.sketch.clear();
            self.estimates = [0; 2];
        }
        let renewed = |stop| self.counted.scope.renewed(stop, self.cores.likely_time());
        let mut corrections = Vec::from_iter(self.limit.stops.iter().filter_map(renewed));
        corrections.extend(recounted(&self.limit, &census));
        let is_saturated =
            census.stopped.take().is_some_and(|(_, known)| self.offer(known, census.is_current));
        let lacks_stop = !was_first && self.is_unexplained(&census, &decision);
        self.set_problem(is_saturated.then_some(SATURATED).or(lacks_stop.then_some(NO_CAUSE)));
        match decision {
            Decision::Add(stops) => self.add_stops(stops, census.total).await,
            Decision::Clear => self.propose(Vec::new()).await,
            Decision::Keep if !corrections.is_empty() => self.propose(corrections).await,
            Decision::Keep => {}
        }
    }

    /// Takes a census, and adds it to the history.
    async fn count(&mut self) -> Result<(Census, Decision), QueryError> {
        let meta = self.cores.view().current();
        self.counted = self.coverage(&meta);
        let filter_bytes = self.filter_bytes(&meta);
        drop(meta);
        let census = self.tally(&self.counted.scope.ranges, filter_bytes).await?;
        let now_ns = self.now_ns();
        self.history.record(&self.limit, &census, now_ns);
        let decision = decide(&self.limit, &census, &self.history);
        Ok((census, decision))
    }

    /// Returns whether the database is over its limit, and has no stop even after `decision`.
    fn is_unexplained(&self, census: &Census, decision: &Decision) -> bool {
        census.total > self.limit.max && self.limit.stops.is_empty() && *decision == Decision::Keep
    }

    async fn tally(
        &self,
        ranges: &[(PolicyName, TimeRange)],
        filter_bytes: u64,
    ) -> Result<Census, QueryError> {
        // The breaker is needed most when the node is overloaded. A committed listing also waits for the
        // memory of other nodes.
        let grant = self.cores.query_pool().open(Urgency::Essential);
        let _ = grant.account().commit(0);
        let cores = self.cores.for_statement(grant.account());
        let (mut charge, budget_bytes) = (cores.charge(), cores.query_pool().query_limit() / 2);
        let (source, mut tally) =
            (self.fan_out.for_statement(cores, false), Tally::new(&self.limit, filter_bytes));
        visit_series(&source, ranges, budget_bytes, |key| {
            charge.cover(tally.bytes())?;
            Ok(tally.add(key))
        })
        .await?;
        Ok(tally.finish(source.stale_range().is_none()))
    }

    /// Returns the size of the next filter. The databases with stops share the memory, and each has two
    /// filters during a census.
    fn filter_bytes(&self, meta: &ClusterMeta) -> u64 {
        let stopped = meta.databases.iter().filter(|database| !database.series_limit.stops.is_empty());
        let share = self.cores.memory().known_series * self.cores.count() as u64;
        let series =
            self.limit.stops.iter().map(|stop| stop.series).fold(self.limit.max, u64::saturating_add);
        let wanted = series.saturating_mul(FILTER_BYTES_PER_SERIES).max(FILTER_BYTES_MIN);
        wanted.min(share / 2 / stopped.count().max(1) as u64)
    }

    /// Publishes a new filter unless the present one is better, and returns whether the new one is saturated.
    /// A stale filter may lack known series. A saturated one would pass more series with each replacement.
    fn offer(&mut self, known: KnownSeries, is_current: bool) -> bool {
        let covers_all =
            |present: &Arc<KnownSeries>| self.limit.stops.iter().all(|stop| present.covers(stop));
        let is_saturated = known.is_saturated();
        if (is_current && !is_saturated) || !self.watch.known.as_ref().is_some_and(covers_all) {
            self.publish(Some(known));
        }
        is_saturated
    }

    fn publish(&mut self, known: Option<KnownSeries>) {
        self.watch.known = known.map(Arc::new);
        self.cores.series_watches().publish(self.database, &self.watch);
    }

    async fn add_stops(&mut self, mut stops: Vec<Stop>, series: u64) {
        let (database, limit) = (self.name(), self.limit.max);
        for stop in &mut stops {
            self.counted.scope.record_in(stop, self.cores.likely_time());
            let measurement = &*String::from_utf8_lossy(&stop.measurement);
            let tag = &*String::from_utf8_lossy(stop.tag.as_deref().unwrap_or_default());
            tracing::warn!(
                database,
                limit,
                series,
                measurement,
                tag,
                "stopping new series at the series limit"
            );
        }
        self.propose(stops).await;
    }

    async fn propose(&mut self, stops: Vec<Stop>) {
        let command = Command::SetSeriesStops { database: self.database, max: self.limit.max, stops };
        if let Err(error) = self.cores.propose(command).await {
            tracing::warn!(%error, database = self.name(), "failed to update the stops of a series limit");
            self.last.iter_mut().for_each(|last| last.needs_repeat = true);
        }
    }

    /// Replaces this database's problem. Returns whether that has changed it.
    fn set_problem(&mut self, cause: Option<&'static str>) -> bool {
        let is_changed = cause != self.problem.as_ref().map(|(cause, _)| *cause);
        if is_changed {
            let problems = self.cores.service_problems();
            self.problem =
                cause.map(|cause| (cause, problems.raise(ServiceProblem::SeriesLimit, cause.into())));
        }
        is_changed
    }

    fn name(&self) -> String {
        let meta = self.cores.view().current();
        meta.database_by_id(self.database).map(|database| database.name.clone()).unwrap_or_default()
    }

    fn now_ns(&self) -> u64 {
        self.cores.runtime().monotonic_ns()
    }
}

fn limit_of(meta: &ClusterMeta, database: DatabaseId) -> Option<&SeriesLimit> {
    meta.database_by_id(database).map(|database| &database.series_limit).filter(|limit| limit.max > 0)
}

/// Returns whether two limits differ at most in the counts of their stops.
fn has_same_rules(a: &SeriesLimit, b: &SeriesLimit) -> bool {
    let is_same = |(a, b): (&Stop, &Stop)| a.has_same_target(b) && a.groups == b.groups;
    a.max == b.max && a.stops.len() == b.stops.len() && a.stops.iter().zip(&b.stops).all(is_same)
}

/// Waits until the database's limit no longer has the rules of `limit`.
async fn until_changed(cores: &Cores, database: DatabaseId, limit: &SeriesLimit) {
    loop {
        let meta = cores.view().current();
        if !limit_of(&meta, database).is_some_and(|current| has_same_rules(current, limit)) {
            return;
        }
        let next_index = meta.index + 1;
        drop(meta);
        cores.view().wait_for_index(next_index).await;
    }
}
