//! Runs continuous queries. Each window is computed when it ends, and again if it receives late points.
//!
//! A late point is a point written to a window that the schedule will not compute again. A watch tells a core
//! in which source and time range to track late points for one query.
//!
//! The service runs on core 0 of the leader. Every `run-interval`, it performs a round:
//!
//! 1. Determine which queries are due, and for which windows ([`schedule`]).
//! 2. Send new watches (the source and progress of each query) to every core of every node, and collect the
//!    time ranges that received late points since the previous round ([`late_reports`]).
//! 3. Run the due queries, each after those that it reads ([`chains`]), in bounded batches ([`run`],
//!    [`steps`]). A due query also covers its windows with late points and those that failed earlier.
//!    A restored query computes the windows since its starting point ([`catch_up`]).
//! 4. Persist each query's progress in the cluster metadata, so that it resumes after a restart. Then
//!    acknowledge the collected ranges, and the cores discard them.
//!
//! Recomputing a window overwrites its result using only the source points that still exist. A window is
//! therefore recomputed outside the schedule only if a late point affects it
//! ([`tidemark_query::window_history`]), and never if part of its source data may have expired or was in a
//! deleted shard group. A row that reaches a replica late, or again, must also be newer than every delete
//! that affects the window ([`progress`]).
//!
//! A scheduled window is retried until a statement succeeds. Any attempt may have stored results, so once
//! source data may have expired, a retry only adds the results that the target lacks.
//!
//! A leader that shuts down cleanly persists its own ranges first. Otherwise, a node that stops loses the
//! ranges that the leader has not collected. A scheduled window is not lost this way, unless its source data
//! starts to expire before a new leader has computed it.

mod catch_up;
mod chains;
mod cycles;
mod late_reports;
mod pass;
mod progress;
mod rewind;
mod run;
pub(crate) mod schedule;
mod steps;
mod watches;

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use tidemark_engine::data::{DatabaseId, NodeId};
use tidemark_meta::{ClusterMeta, Command, ContinuousQueryInfo, ContinuousQueryRun, Feature, RunProgress};
use tidemark_model::TimeRange;
use tidemark_runtime::{PlainError, Priority};

use crate::cores::service_problems::{RaisedProblem, ServiceProblem};
use crate::cores::{Cores, Now, counters};
use crate::statement::executor::Executor;
use crate::write::late_points::TimeRangeSet;
use crate::write::{WriteBackend, Writer};
pub(crate) use catch_up::validate;
use late_reports::ReportCollector;
use pass::Pass;
use progress::Progress;
use schedule::{CATCH_UP_WINDOWS_MAX, Definition};
pub(crate) use watches::initial_watches;

/// The shortest wait between two rounds.
const PAUSE_MIN: Duration = Duration::from_millis(1);

/// Stored error messages are truncated to this length.
const ERROR_BYTES_MAX: usize = 512;

/// A request to the service.
pub(crate) enum Request {
    Run(RunRequest),
    /// Persists this node's late ranges before it shuts down. The sender is dropped when that is done.
    PersistLateRanges(flume::Sender<()>),
}

/// An external request to run continuous queries immediately.
pub(crate) struct RunRequest {
    /// Empty matches all databases.
    pub database: String,
    /// Empty matches all queries.
    pub name: String,
    /// The windows of a run at this time are computed. It is in nanoseconds.
    pub time: i64,
    pub reply: flume::Sender<Result<(), PlainError>>,
}

impl RunRequest {
    fn selects(&self, database: &str, name: &str) -> bool {
        (self.database.is_empty() || self.database == database) && (self.name.is_empty() || self.name == name)
    }
}

/// The `[continuous_queries]` configuration.
#[derive(Debug, Clone)]
pub(crate) struct Settings {
    pub run_interval: Duration,
    pub log_enabled: bool,
    /// The database for `cq_query` statistics, if they are enabled.
    pub statistics_database: Option<String>,
}

/// Rejects all run requests. Used while this node is not the leader.
pub(crate) async fn reject_requests(requests: flume::Receiver<Request>) {
    while let Ok(request) = requests.recv_async().await {
        if let Request::Run(request) = request {
            let _ = request.reply.send(Err("continuous queries run only on the leader".into()));
        }
    }
}

/// A continuous query's database and name.
type QueryKey = (DatabaseId, String);

/// One continuous query within a round.
struct Job {
    key: QueryKey,
    database: String,
    definition: Definition,
    /// Whether the schedule or a request calls for a run in this round.
    is_due: bool,
}

/// The continuous query service. A node creates a new one each time it becomes the leader.
pub(crate) struct Service {
    pub cores: Cores,
    pub executor: Executor,
    pub writer: Rc<Writer<WriteBackend>>,
    pub settings: Settings,
    progress: BTreeMap<QueryKey, Progress>,
    /// The value of `progress` when it was last persisted.
    persisted_runs: BTreeMap<QueryKey, ContinuousQueryRun>,
    /// Each query's metadata and its parsed definition.
    definitions: BTreeMap<QueryKey, (ContinuousQueryInfo, Definition)>,
    /// The metadata of the latest round, in which the names in `definitions` are valid.
    round_meta: Arc<ClusterMeta>,
    /// Whether any core may have watches installed, including those of a former leader.
    is_watching: bool,
    late_reports: ReportCollector,
    /// Set while any query has an error.
    problem: Option<RaisedProblem>,
}

impl Service {
    pub(crate) fn new(
        cores: Cores,
        executor: Executor,
        writer: Rc<Writer<WriteBackend>>,
        settings: Settings,
    ) -> Self {
        let meta = cores.view().current();
        let runs = meta.continuous_query_runs.iter();
        let persisted_runs: BTreeMap<_, _> =
            runs.map(|run| ((run.database, run.name.clone()), run.clone())).collect();
        let progress = persisted_runs.iter().map(|(key, run)| (key.clone(), Progress::restore(run)));
        let progress = progress.collect();
        Self {
            persisted_runs,
            progress,
            definitions: BTreeMap::new(),
            round_meta: Arc::default(),
            cores,
            executor,
            writer,
            settings,
            is_watching: true,
            late_reports: ReportCollector::default(),
            problem: None,
        }
    }

    /// Runs until the core shuts down. Rounds run at query priority, but the wait between them does not.
    pub(crate) async fn run(mut self, requests: flume::Receiver<Request>) {
        let runtime = self.cores.runtime().clone();
        // Run the first round immediately, so that the cores get their watches.
        let mut run_request = None;
        loop {
            if run_request.is_some() || !self.is_idle() {
                let Some(service) = runtime.run(Priority::Query, self.run_once(run_request)).await else {
                    return;
                };
                self = service;
            }
            let request = async { requests.recv_async().await.map(Some) };
            let tick = async {
                match self.is_idle() {
                    true => runtime.housekeeping_tick().await,
                    false => self.pause().await,
                }
                Ok(None)
            };
            // The sender lives as long as the core.
            let Ok(next) = futures_lite::future::or(request, tick).await else { return };
            run_request = next;
        }
    }

    /// Waits for the next round. Missed windows and backlogs do not wait for the `run-interval`.
    async fn pause(&self) {
        let runtime = self.cores.runtime();
        let attempts = self.progress.values().filter_map(|it| {
            it.next_attempt_in(runtime.monotonic_ns()).or(it.pass.has_backlog().then_some(Duration::ZERO))
        });
        let delay = attempts.map(|it| it.max(PAUSE_MIN)).fold(self.settings.run_interval, Duration::min);
        let until_restore = async {
            loop {
                runtime.housekeeping_tick().await;
                if starting_points(&self.cores.view().current()).next().is_some() {
                    return;
                }
            }
        };
        futures_lite::future::or(runtime.sleep(delay), until_restore).await;
    }

    /// Returns whether there are no continuous queries and no leftover state to clean up.
    fn is_idle(&self) -> bool {
        let meta = self.cores.view().current();
        meta.databases.iter().all(|database| database.continuous_queries.is_empty())
            && self.progress.is_empty()
            && self.definitions.is_empty()
            && !self.is_watching
    }

    /// Serves `run_request` if there is one, and otherwise runs a scheduled round.
    async fn run_once(mut self, run_request: Option<Request>) -> Self {
        match run_request {
            Some(Request::PersistLateRanges(_done)) => self.persist_late_ranges().await,
            Some(Request::Run(request)) => {
                let result = self.run_now(&request).await;
                let _ = request.reply.send(result);
            }
            None => self.run_round(self.cores.likely_time(), None).await,
        }
        self.update_problem();
        self
    }

    /// Lists the failing queries as a problem of this node. Every user may read it, so it has no names.
    fn update_problem(&mut self) {
        let cause = match self.progress.values().filter(|progress| !progress.error.is_empty()).count() {
            0 => None,
            1 => Some("1 continuous query is failing".to_owned()),
            count => Some(format!("{count} continuous queries are failing")),
        };
        let problems = self.cores.service_problems();
        self.problem = cause.map(|cause| problems.raise(ServiceProblem::ContinuousQueryFailing, cause));
    }

    /// Runs the queries that match `request`, even if they are not due. Their schedules do not change.
    async fn run_now(&mut self, request: &RunRequest) -> Result<(), PlainError> {
        let meta = self.cores.view().current();
        if !request.database.is_empty() && meta.database(&request.database).is_none() {
            return Err(format!("database not found: {}", request.database).into());
        }
        self.run_round(self.cores.likely_time(), Some(request)).await;
        Ok(())
    }

    /// Performs steps 1 to 4 of a round.
    async fn run_round(&mut self, now: i64, request: Option<&RunRequest>) {
        let meta = self.cores.view().current();
        let jobs = self.plan_jobs(&meta, now, request);
        self.round_meta = Arc::clone(&meta);
        if starting_points(&meta).next().is_some() {
            // The tool that waits for the missed windows must see that the service runs.
            self.persist_progress().await;
        }
        if jobs.is_empty() && !self.is_watching {
            return;
        }
        let members: Vec<_> = meta.nodes.iter().map(|node| node.id).collect();
        self.exchange_watches(&members, &jobs).await;
        self.run_jobs(&members, &jobs, now).await;
        // A new leader may not have seen what a deposed one persisted, so it needs the cores' reports.
        if self.persist_progress().await
            && self.late_reports.has_new_reports()
            && self.cores.is_leader().await
        {
            self.late_reports.acknowledge();
            // Send the acknowledgments now, or a new leader would recompute the same windows again.
            self.exchange_watches(&members, &jobs).await;
        }
    }

    /// Collects this node's late ranges and persists them, without running any query.
    async fn persist_late_ranges(&mut self) {
        let meta = self.cores.view().current();
        let jobs = self.definitions.iter().filter_map(|(key, (_, definition))| {
            let database = meta.database_by_id(key.0)?.name.clone();
            Some(Job { key: key.clone(), database, definition: definition.clone(), is_due: false })
        });
        let jobs: Vec<_> = jobs.collect();
        // A core with an unacknowledged report sends its newer ranges only in the second exchange.
        for _ in 0..2 {
            self.exchange_watches(&[], &jobs).await;
            if !self.persist_progress().await {
                return;
            }
            self.late_reports.acknowledge();
        }
    }

    /// Lists the queries and determines which are due (step 1). A query that cannot be parsed is marked as
    /// failed.
    fn plan_jobs(&mut self, meta: &ClusterMeta, now: i64, request: Option<&RunRequest>) -> Vec<Job> {
        let (mut jobs, Now { possible: bounds, observed }) = (Vec::new(), self.cores.now_at(now));
        let requested: BTreeMap<_, _> =
            starting_points(meta).map(|run| ((run.database, run.name.clone()), run)).collect();
        for database in &meta.databases {
            for info in &database.continuous_queries {
                let key = (database.id, info.name.clone());
                if let Some((known, _)) = self.definitions.get(&key).filter(|(known, _)| known != info) {
                    // Only a rename changes the text without changing the creation time.
                    if known.query != info.query && known.created_at != info.created_at {
                        self.progress.remove(&key);
                    }
                    self.definitions.remove(&key);
                }
                let progress = self.progress.entry(key.clone()).or_default();
                let cached = self.definitions.get(&key).filter(|(known, _)| !depends_on_now(&known.query));
                let parsed = match cached {
                    Some((_, definition)) => Ok(definition.clone()),
                    None => Definition::parse(info, now),
                };
                match requested.get(&key) {
                    Some(run) if progress.must_adopt(run) => *progress = Progress::restore(run),
                    Some(_) => {}
                    None => parsed.iter().for_each(|definition| progress.end_catch_up(definition)),
                }
                progress.begin_catch_up(parsed.as_ref().ok(), meta, now);
                let definition = match parsed {
                    Ok(definition) => definition,
                    Err(error) => {
                        progress.catch_up.take_if(|_| !requested.contains_key(&key));
                        progress.pass = Pass::default();
                        // Report the error once, not in every round.
                        let error = error.to_string();
                        if progress.error != error {
                            self.record_failure(&key, &database.name, error);
                        }
                        continue;
                    }
                };
                if cached.is_none() {
                    self.definitions.insert(key.clone(), (info.clone(), definition.clone()));
                }
                let previous_run = progress.last_run;
                let reached = previous_run.unwrap_or_else(|| definition.last_run(observed.latest));
                // If the clocks agree, the step has only undone an earlier one.
                let is_set_back = reached > now && !bounds.is_certain();
                match is_set_back {
                    true => progress.begin_rewind(reached, &definition, meta),
                    false => progress.advance_rewind(now, &definition, &info.name),
                }
                let run = match (progress.last_run, info.created_at) {
                    (None, Some(created_at)) => Some(created_at.min(now)),
                    (Some(_), _) if request.is_some() && !is_set_back => None,
                    (last_run, _) => definition.due_run(last_run, now),
                };
                if let Some(run) = run {
                    let due = definition.range(run, now);
                    progress.schedule(limit_catch_up(&definition, due, &info.name));
                    // After a forward step, the newest windows may all be in the future.
                    let begun_end =
                        definition.widen(TimeRange::new(bounds.earliest, bounds.earliest + 1)).end;
                    if (due.start + 1..due.end).contains(&begun_end) {
                        let begun = TimeRange::new(due.start, begun_end);
                        progress.schedule(definition.newest_part(begun, CATCH_UP_WINDOWS_MAX));
                    }
                    let newest = definition.range(run.max(definition.last_run(now)), now);
                    progress.schedule_run(definition.newest_part(newest, CATCH_UP_WINDOWS_MAX));
                    progress.last_run = Some(definition.last_run(now));
                }
                if std::mem::take(&mut progress.is_inherited) {
                    progress.fresh_ranges = TimeRangeSet::default();
                }
                let request = request.filter(|request| request.selects(&database.name, &info.name));
                if let Some(RunRequest { time, .. }) = request {
                    progress.schedule_run(definition.range(*time, *time));
                    progress.release(&[definition.range(*time, *time)]);
                    progress.pass = Pass::default();
                }
                let is_due = run.is_some() || progress.last_run != previous_run || request.is_some();
                jobs.push(Job { key, database: database.name.clone(), definition, is_due });
            }
        }
        let exists = |key: &QueryKey| {
            meta.database_by_id(key.0)
                .is_some_and(|database| database.continuous_queries.iter().any(|query| query.name == key.1))
        };
        self.progress.retain(|key, _| exists(key));
        self.definitions.retain(|key, _| exists(key));
        jobs
    }

    /// Installs new watches and collects late points, on this node and on `members` (step 2).
    async fn exchange_watches(&mut self, members: &[NodeId], jobs: &[Job]) {
        let queries = jobs.iter().map(|job| (&job.key, &job.definition, &self.progress[&job.key]));
        let watches = watches::of_queries(&self.round_meta, queries);
        self.is_watching = !watches.is_empty();
        let mut late_ranges = self.late_reports.collect_local(&self.cores, &watches).await;
        if let Some(nodes) = self.executor.nodes() {
            let runtime = self.cores.runtime();
            late_ranges
                .extend(self.late_reports.collect_from_peers(&**nodes, runtime, members, &watches).await);
        }
        let meta = self.cores.view().current();
        for job in jobs {
            let is_redefined = self.is_redefined(job, &meta);
            let Some(progress) = self.progress.get_mut(&job.key) else { continue };
            let id = watches::watch_id(&job.key);
            for late in late_ranges.iter().filter(|late| [id, !id].contains(&late.watch_id)) {
                let recomputes = late.watch_id == id;
                if recomputes {
                    progress.add_late(late, &job.definition);
                    progress.release_late(late, &job.definition);
                }
                progress.release_written(late, recomputes, &job.definition, &meta);
            }
            if !is_redefined {
                progress.remove_deleted(&job.definition, &meta);
            }
        }
    }

    fn record_failure(&mut self, key: &QueryKey, database: &str, error: String) {
        tracing::warn!(name = %key.1, database, %error, "continuous query failed");
        counters::add(&self.cores.counters().continuous_queries_failed, 1);
        if let Some(progress) = self.progress.get_mut(key) {
            progress.error = error;
            let mut end = progress.error.len().min(ERROR_BYTES_MAX);
            while !progress.error.is_char_boundary(end) {
                end -= 1;
            }
            progress.error.truncate(end);
        }
    }

    /// Persists the progress that has changed (step 4). Returns false on failure; the next round retries.
    async fn persist_progress(&mut self) -> bool {
        let mut current: BTreeMap<_, _> =
            self.progress.iter().map(|(key, progress)| (key.clone(), progress.to_run(key))).collect();
        let meta = self.cores.view().current();
        if !meta.supports(Feature::Rewinds) {
            current.values_mut().for_each(ContinuousQueryRun::undo_rewind);
        }
        // Dropping a query removes its record, even if it is created again at once.
        let recorded: BTreeSet<_> =
            meta.continuous_query_runs.iter().map(|run| (run.database, &run.name)).collect();
        self.persisted_runs.retain(|(database, name), _| recorded.contains(&(*database, name)));
        let changed = current.iter().filter(|(key, run)| self.persisted_runs.get(*key) != Some(run));
        let runs: Vec<_> = changed.map(|(_, run)| RunProgress(run.clone())).collect();
        if !runs.is_empty()
            && let Err(error) = self.cores.propose(record_command(runs)).await
        {
            tracing::warn!(%error, "failed to persist continuous query progress");
            return false;
        }
        self.persisted_runs = current;
        true
    }
}

/// Returns the records of restored queries that no leader has continued yet.
fn starting_points(meta: &ClusterMeta) -> impl Iterator<Item = &ContinuousQueryRun> {
    meta.continuous_query_runs
        .iter()
        .filter(|run| run.catch_up.as_ref().is_some_and(|it| it.request.is_some()))
}

fn record_command(runs: Vec<RunProgress>) -> Command {
    if runs.iter().all(|run| run.0.rewind.is_none() && run.0.catch_up.is_none()) {
        return Command::RecordContinuousQueryProgress { runs };
    }
    let runs = runs.into_iter().map(|mut run| {
        let (rewind, catch_up) = (run.0.rewind.take(), run.0.catch_up.take());
        (run, rewind, catch_up)
    });
    Command::RecordContinuousQueryStates { runs: runs.collect() }
}

/// Returns whether a query uses `now()`, so that its parsed definition cannot be cached.
fn depends_on_now(text: &str) -> bool {
    text.contains("now()")
}

/// Limits `range` to the newest [`CATCH_UP_WINDOWS_MAX`] windows.
fn limit_catch_up(definition: &Definition, range: TimeRange, name: &str) -> TimeRange {
    let limited = definition.newest_part(range, CATCH_UP_WINDOWS_MAX);
    if limited != range {
        tracing::warn!(
            name,
            from = range.start,
            to = limited.start,
            "continuous query missed too many windows; skipping the oldest"
        );
    }
    limited
}
