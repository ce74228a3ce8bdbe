//! Computes the pending windows of one continuous query.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;

use tidemark_engine::Error;
use tidemark_line_protocol::Precision;
use tidemark_meta::ClusterMeta;
use tidemark_model::TimeRange;
use tidemark_query::error::QueryError;
use tidemark_query::into::KeptWindows;
use tidemark_query::result::{Cell, CollectingSink};

use super::pass::Step;
use super::{Job, Service};
use crate::cores::counters;
use crate::statement::executor::RequestContext;
use crate::write::late_points::TimeRangeSet;
use crate::write::{Consistency, WriteRequest};

/// Limit on the statements per query and round. The next round continues the work.
const STATEMENTS_MAX: usize = 20;
/// The same limit if a rewind or a catch-up repeats the original runs, which are small.
const REPEATED_RUNS_MAX: usize = 100;

/// A catch-up starts no statement after this long, so that other queries run and its progress is recorded.
const CATCH_UP_RUN_NS: u64 = 2_000_000_000;

/// A run ends after this many ranges have failed, because the cause probably affects all of them.
const FAILED_RANGES_MAX: usize = 2;

/// The state of the replicas that a successful statement has read.
enum Outcome {
    /// `filled` has the windows that got their first results during a rewind or a catch-up.
    Current { filled: Vec<TimeRange> },
    /// `done` has the scheduled windows that need no further result from a stale replica.
    Stale { done: TimeRangeSet },
}

impl Service {
    /// Performs step 3 of a round for one query.
    pub(super) async fn run_job(&mut self, job: &Job, now: i64) {
        let Some(progress) = self.progress.get_mut(&job.key) else { return };
        // Late ranges have a fixed granularity, but window lengths can vary, so align them to window
        // boundaries.
        let widened: Vec<_> =
            progress.pending_ranges.as_slice().iter().map(|range| job.definition.widen(*range)).collect();
        progress.pending_ranges = TimeRangeSet::new(&widened);
        progress.pass.begin_run();
        let (mut failed_ranges, mut has_succeeded, mut has_dropped) = (0, false, false);
        let runtime = self.cores.runtime().clone();
        let deadline =
            (!progress.missed_ranges().is_empty()).then(|| runtime.monotonic_ns() + CATCH_UP_RUN_NS);
        let is_long =
            progress.repeats_runs(&job.definition) && (deadline.is_some() || progress.rewind.is_some());
        for _ in 0..if is_long { REPEATED_RUNS_MAX } else { STATEMENTS_MAX } {
            if deadline.is_some_and(|deadline| runtime.monotonic_ns() > deadline) {
                break;
            }
            let Some(step) = self.prune_and_pick_step(job) else { break };
            let result = self.compute(job, step, now).await;
            let Some(progress) = self.progress.get_mut(&job.key) else { return };
            let is_first_attempt = progress.is_first_attempt(step);
            progress.fresh_ranges.remove(step.finished);
            let Some(result) = result else { continue };
            match result {
                Ok(Outcome::Current { filled }) => {
                    has_succeeded = true;
                    progress.record_success(step);
                    progress.release(&filled);
                }
                Ok(Outcome::Stale { done }) => {
                    for windows in done.as_slice() {
                        progress.scheduled_ranges.remove(windows.intersect(&step.finished));
                    }
                    progress.pass.record_stale_read(step, now);
                    tracing::info!(
                        name = %job.key.1,
                        database = %job.database,
                        "continuous query read a stale replica; its windows will be computed again"
                    );
                }
                // The other points are stored, so a backlog goes on at full speed. Retries are throttled.
                Err(error @ QueryError::PartialWrite { .. }) if is_first_attempt => {
                    (has_succeeded, has_dropped) = (true, true);
                    progress.pass.record_failure(step);
                    self.record_failure(&job.key, &job.database, error.to_string());
                }
                Err(error) => {
                    let size = job.definition.smaller_size(step.finished);
                    match size
                        .filter(|size| *size < progress.pass.windows_max() && depends_on_windows(&error))
                    {
                        Some(windows) => progress.pass.limit_windows(windows),
                        None => {
                            progress.pass.record_failure(step);
                            failed_ranges += 1;
                        }
                    }
                    self.record_failure(&job.key, &job.database, error.to_string());
                    if failed_ranges == FAILED_RANGES_MAX {
                        break;
                    }
                }
            }
        }
        if let Some(progress) = self.progress.get_mut(&job.key) {
            progress.end_run(failed_ranges > 0 && !has_succeeded);
            let has_failed = failed_ranges > 0 || has_dropped && !progress.pass.has_backlog();
            progress.record_attempt(has_failed, runtime.monotonic_ns());
        }
    }

    /// Computes `step`. Returns `None` if a delete has canceled a window.
    ///
    /// What a stale replica returns is stored only for scheduled windows, which would otherwise have no
    /// result for as long as the replica stays stale. A recomputation or a retry keeps the earlier
    /// result.
    async fn compute(&self, job: &Job, step: Step, now: i64) -> Option<Result<Outcome, QueryError>> {
        let statements = async {
            match self.execute(job, step.range, step.stored.end, now, true).await {
                Err(QueryError::Engine(Error::StaleReplica)) => {}
                result => return result.map(|filled| Outcome::Current { filled }),
            }
            // A stale replica may also lack the results that must be kept.
            let mut done = self.progress[&job.key].scheduled_ranges.clone();
            self.expired_retries(job, step.range).as_slice().iter().for_each(|range| done.remove(*range));
            let scheduled = done.as_slice().iter().map(|windows| windows.intersect(&step.range));
            for windows in scheduled.filter(|windows| !windows.is_empty()) {
                if self.kept_ranges(job, windows).is_empty() {
                    self.execute(job, windows, step.stored.end, now, false).await?;
                }
            }
            Ok(Outcome::Stale { done })
        };
        futures_lite::future::or(self.until_overtaken(job, step.range), async { Some(statements.await) })
            .await
    }

    /// Completes with `None` once a new delete or drop cancels the recomputation of a window in `range`, or
    /// the query is [redefined](Self::is_redefined).
    ///
    /// It must be polled before the statement in the same task, and needs no waker of its own. The leader
    /// commits a delete before any replica applies it, so this completes before the statement can receive
    /// rows that the delete has changed.
    async fn until_overtaken<T>(&self, job: &Job, range: TimeRange) -> Option<T> {
        let mut checked = Arc::clone(&self.cores.view().current().removals);
        let mut checked_index = 0;
        poll_fn(|_| {
            let meta = self.cores.view().current();
            if std::mem::replace(&mut checked_index, meta.index) != meta.index
                && self.is_redefined(job, &meta)
            {
                return Poll::Ready(None);
            }
            if Arc::ptr_eq(&checked, &meta.removals) {
                return Poll::Pending;
            }
            checked = Arc::clone(&meta.removals);
            match self.progress[&job.key].is_overtaken(range, &job.definition, &meta) {
                true => Poll::Ready(None),
                false => Poll::Pending,
            }
        })
        .await
    }

    /// Returns whether the query's text has changed during this round. After a rename, the names in the old
    /// text may refer to other data.
    pub(super) fn is_redefined(&self, job: &Job, meta: &ClusterMeta) -> bool {
        let mut queries = meta.database_by_id(job.key.0).into_iter().flat_map(|it| &it.continuous_queries);
        let current = queries.find(|info| info.name == job.key.1);
        current
            .zip(self.definitions.get(&job.key))
            .is_some_and(|(info, (known, _))| info.query != known.query)
    }

    /// Returns the next statement. Expiry and deletes are checked before each statement, because a
    /// late point may have waited long for its run.
    fn prune_and_pick_step(&mut self, job: &Job) -> Option<Step> {
        let meta = self.cores.view().current();
        if self.is_redefined(job, &meta) {
            return None;
        }
        let progress = self.progress.get_mut(&job.key)?;
        progress.remove_expired(&job.definition, &meta, self.cores.now());
        progress.remove_deleted(&job.definition, &meta);
        progress.next_step(&job.definition)
    }

    fn kept_ranges(&self, job: &Job, range: TimeRange) -> Vec<TimeRange> {
        self.progress[&job.key].kept_ranges(range, &job.definition, &self.cores.view().current())
    }

    fn expired_retries(&self, job: &Job, range: TimeRange) -> TimeRangeSet {
        let meta = self.cores.view().current();
        self.progress[&job.key].expired_retries(range, &job.definition, &meta, self.cores.now())
    }

    /// Runs the query's `SELECT INTO` over `range`, and stores its results before `end`. Returns the kept
    /// windows that had no result.
    async fn execute(
        &self,
        job: &Job,
        range: TimeRange,
        end: i64,
        now: i64,
        needs_current_replicas: bool,
    ) -> Result<Vec<TimeRange>, QueryError> {
        let stored = TimeRange::new(range.start, range.end.min(end));
        let mut kept = match needs_current_replicas {
            true => self.expired_retries(job, stored),
            false => self.progress[&job.key].retried_ranges(stored),
        };
        self.kept_ranges(job, stored).into_iter().for_each(|windows| kept.add(windows));
        let end = Some(end).filter(|end| *end < job.definition.written_by(range).end);
        let kept =
            (!kept.is_empty() || end.is_some()).then(|| KeptWindows::new(kept.as_slice().to_vec(), end));
        let statement = job.definition.select_over(range, now)?;
        let context = RequestContext {
            database: job.database.clone(),
            needs_current_replicas,
            ..RequestContext::default()
        };
        let statement = context.resolve(statement);
        let started_ns = self.cores.runtime().monotonic_ns();
        let mut result = CollectingSink::default();
        self.executor.execute_keeping(&statement, &context, kept.as_ref(), &mut result).await?;
        let duration_ns = self.cores.runtime().monotonic_ns() - started_ns;
        let written = points_written(&result);
        let counters = self.cores.counters();
        counters::add(&counters.continuous_queries_ok, 1);
        counters::add(&counters.continuous_query_points, written);
        if self.settings.log_enabled {
            tracing::info!(
                name = %job.key.1,
                database = %job.database,
                start = range.start,
                end = range.end,
                written,
                took_ms = duration_ns / 1_000_000,
                "finished continuous query"
            );
        }
        for (_, text) in result.messages.iter().filter(|_| self.settings.log_enabled) {
            tracing::warn!(name = %job.key.1, database = %job.database, "continuous query: {text}");
        }
        self.write_statistics(job, range, written, duration_ns).await;
        if self.progress[&job.key].rewind.is_some()
            && kept.as_ref().is_some_and(|kept| kept.has_kept_results())
        {
            tracing::warn!(
                name = %job.key.1,
                database = %job.database,
                start = range.start,
                end = range.end,
                "continuous query kept results from before the clock went back, because their windows may \
                 have lost points; SELECT INTO replaces them"
            );
        }
        let filled = kept.iter().flat_map(|kept| kept.filled());
        Ok(filled.map(|start| job.definition.widen(TimeRange::new(start, start + 1))).collect())
    }

    /// Writes a `cq_query` point if `query-stats-enabled` is set.
    async fn write_statistics(&self, job: &Job, range: TimeRange, written: u64, duration_ns: u64) {
        let Some(database) = &self.settings.statistics_database else { return };
        let now = self.cores.runtime().wall_ns();
        let mut line = b"cq_query".to_vec();
        tidemark_line_protocol::format::put_tag(&mut line, b"cq", job.key.1.as_bytes());
        tidemark_line_protocol::format::put_tag(&mut line, b"db", job.database.as_bytes());
        line.extend_from_slice(
            format!(
                " durationNs={duration_ns}i,pointsWrittenOK={written}i,startTime={}i,endTime={}i {now}\n",
                range.start, range.end
            )
            .as_bytes(),
        );
        let request = WriteRequest {
            database,
            retention_policy: "",
            destination_id: None,
            precision: Precision::Nanosecond,
            consistency: Consistency::Any,
            now,
            unsigned: false,
            validate_keys: false,
        };
        if let Err(error) = self.writer.write_lines(&request, &line).await {
            tracing::warn!(%error, database, "failed to store continuous query statistics");
        }
    }
}

/// Returns whether a statement over fewer windows may succeed. It may fit a limit, or avoid a bad value.
fn depends_on_windows(error: &QueryError) -> bool {
    matches!(
        error,
        QueryError::Statement(_)
            | QueryError::Meta(_)
            | QueryError::PartialWrite { .. }
            | QueryError::MixedTypes(_)
            | QueryError::TooManySeries { .. }
            | QueryError::TooManyBuckets { .. }
            | QueryError::TooManyPoints { .. }
            | QueryError::MemoryLimitExceeded { .. }
            | QueryError::Timeout
            | QueryError::Engine(Error::Budget { .. } | Error::Limit { .. })
    )
}

/// Extracts the number of written points from the result of a `SELECT INTO`.
fn points_written(result: &CollectingSink) -> u64 {
    let written =
        result.series.first().and_then(|series| series.values.get(1)).filter(|cells| !cells.is_empty());
    match written.map(|cells| cells.get(0)) {
        Some(Cell::Integer(points)) => points as u64,
        _ => 0,
    }
}
