//! Runs statements on this core. This is the entry point for both HTTP queries and continuous queries.
//!
//! Each statement is registered with the tracker, which serves SHOW QUERIES and KILL QUERY, and runs under
//! the configured limits. [`attempt`] gets it memory and executes it, [`record`] accounts for it
//! afterward, and [`audit`] logs it if it makes a change. Results are streamed to the sink in chunks.

mod attempt;
mod audit;
mod display;
mod job;
mod kind;
mod record;
mod request;

use std::cell::LazyCell;
use std::future::{Future, poll_fn};
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::time::Duration;

use tidemark_config::Config;
use tidemark_influxql::ResolvedStatement;
use tidemark_influxql::ast::Statement;
use tidemark_query::context::{CancelReason, QueryContext};
use tidemark_query::error::{QueryError, Result};
use tidemark_query::into::KeptWindows;
use tidemark_query::result::ResultSink;
use tidemark_query::{Limits, StatementContext};
use tidemark_runtime::Priority;

use super::cluster_queries;
use super::delete::coordinator::Deletes;
use super::node_environment::NodeEnvironment;
use super::node_status::ReportCollector;
use super::statistics::Statistics;
use super::user_usage::UsageCounters;
use crate::auth::audit::{AuditLog, Outcome};
use crate::cluster::replication::type_agreement::agree_on_types;
use crate::cluster::replication::type_recheck::recheck_types;
use crate::cluster::{Nodes, Responder, RpcError};
use crate::cores::counters::{self, GaugeGuard};
use crate::cores::{Cores, StatementStats};
use crate::read::FanOut;
use crate::read::remote::Peers;
use crate::read::tracker::{AdmissionClass, QueryGuard, Tracker};
use crate::write::{WriteBackend, Writer};
use audit::StatementAudit;
use job::Job;
use record::Finished;

pub(crate) use display::display_text;
pub(crate) use kind::{has_secret, is_mutation};
pub use request::RequestContext;

/// How long a remote read waits for `max-concurrent-queries`: Prometheus's default `remote_timeout`.
const SLOT_WAIT_MAX: Duration = Duration::from_secs(60);

/// Queries end on any core, so a waiting one polls.
const SLOT_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A core's statement executor. Cheap to clone.
#[derive(Clone)]
pub struct Executor(Rc<Inner>);

struct Inner {
    cores: Cores,
    peers: Peers,
    deletes: Deletes,
    fan_out: FanOut,
    environment: NodeEnvironment,
    writer: Rc<Writer<WriteBackend>>,
    tracker: Tracker,
    statistics: Statistics,
    usage: Rc<UsageCounters>,
    audit: AuditLog,
    reports: ReportCollector,
    limits: Limits,
    /// `query-timeout`, or `None` for no limit.
    timeout: Option<Duration>,
    /// `log-queries-after`: statements that take longer are logged as slow.
    log_after: Option<Duration>,
    log_timeouts: bool,
    log_kills: bool,
}

/// Awaits `run`, and calls `callback` the first time that it is pending. Short queries complete on the first
/// poll, so they skip the callback's cost.
async fn on_first_pending<T>(run: impl Future<Output = T>, callback: impl FnOnce()) -> T {
    let (mut run, mut callback) = (pin!(run), Some(callback));
    poll_fn(move |cx| {
        let polled = run.as_mut().poll(cx);
        if polled.is_pending()
            && let Some(callback) = callback.take()
        {
            callback();
        }
        polled
    })
    .await
}

/// Returns how much of the request's timeout remains for a statement that starts now.
fn time_left(timeout: Duration, received_ns: Option<u64>, now_ns: u64) -> Duration {
    let spent_ns = received_ns.map_or(0, |since| now_ns.saturating_sub(since));
    timeout.saturating_sub(Duration::from_nanos(spent_ns))
}

impl Executor {
    pub fn new(cores: Cores, config: &Rc<Config>, writer: Rc<Writer<WriteBackend>>) -> Self {
        let coordinator = &config.coordinator;
        let peers = Peers::default();
        let deletes = Deletes::new(cores.clone(), peers.clone());
        let non_zero = |duration: tidemark_config::Duration| (!duration.is_zero()).then(|| duration.std());
        Self(Rc::new(Inner {
            fan_out: FanOut::new(cores.clone(), peers.clone()),
            environment: NodeEnvironment::new(
                cores.clone(),
                deletes.clone(),
                peers.clone(),
                Rc::clone(config),
            ),
            reports: ReportCollector::new(cores.clone(), peers.clone()),
            statistics: Statistics::new(cores.memory().statements),
            usage: Rc::default(),
            audit: AuditLog::new(config.logging.audit_enabled, cores.runtime().clone()),
            peers,
            deletes,
            writer,
            tracker: Tracker::new(
                cores.this(),
                cores.query_counts().clone(),
                coordinator.max_concurrent_queries,
            ),
            limits: Limits {
                buckets_max: coordinator.max_select_buckets,
                series_max: coordinator.max_select_series,
                points_max: coordinator.max_select_point,
                budget_bytes: cores.query_pool().query_limit(),
            },
            timeout: non_zero(coordinator.query_timeout),
            log_after: non_zero(coordinator.log_queries_after),
            log_timeouts: coordinator.log_timedout_queries,
            log_kills: coordinator.termination_query_log,
            cores,
        }))
    }

    /// Returns the memory that one query may hold on this node.
    pub(crate) fn query_bytes_max(&self) -> u64 {
        self.0.limits.budget_bytes
    }

    pub fn tracker(&self) -> &Tracker {
        &self.0.tracker
    }

    /// Returns the statistics of the statements that this core coordinated.
    pub(crate) fn statistics(&self) -> Vec<StatementStats> {
        self.0.statistics.list(self.0.cores.runtime().wall_ns() / 1_000_000)
    }

    /// Returns this core's counters per user. The listeners add the points that they accept.
    pub(crate) fn usage(&self) -> &Rc<UsageCounters> {
        &self.0.usage
    }

    /// Returns this core's audit log. The listeners add the requests that do not reach the executor.
    pub(crate) fn audit(&self) -> &AuditLog {
        &self.0.audit
    }

    /// Returns the collector of node reports for the console.
    pub(crate) fn reports(&self) -> &ReportCollector {
        &self.0.reports
    }

    /// Enables queries to other nodes. Must be called at most once.
    pub fn join(&self, nodes: Rc<dyn Nodes>) {
        self.0.peers.attach(Rc::clone(&nodes));
        if self.0.cores.this() == 0 {
            self.0.cores.runtime().spawn(Priority::Control, self.0.deletes.clone().close_abandoned());
            self.0
                .cores
                .runtime()
                .spawn(Priority::Ingest, agree_on_types(self.0.cores.clone(), Rc::clone(&nodes)));
            self.0.cores.runtime().spawn(Priority::Ingest, recheck_types(self.0.cores.clone(), nodes));
        }
    }

    /// Returns the RPC client for other nodes, or `None` outside a cluster.
    pub fn nodes(&self) -> Option<&Rc<dyn Nodes>> {
        self.0.peers.nodes()
    }

    pub(crate) fn environment(&self) -> &NodeEnvironment {
        &self.0.environment
    }

    /// Notifies the executor that this core has newer cluster metadata.
    pub fn meta_changed(&self) {
        self.0.usage.prune(&self.0.cores.view().current().users);
        if self.0.cores.this() == 0 {
            self.0.deletes.spawn_catch_up();
        }
    }

    /// Returns the read coordinator, which also serves the scans and schema queries of other nodes.
    pub(crate) fn fan_out(&self) -> &FanOut {
        &self.0.fan_out
    }

    /// Applies another node's delete to the local shards. The delete continues if the future is dropped.
    pub(crate) async fn serve_delete(
        &self,
        body: &[u8],
        responder: &mut dyn Responder,
    ) -> std::result::Result<(), RpcError> {
        self.0.deletes.serve(body, responder).await
    }

    /// Handles another node's request about this one, such as listing its queries. Returns `None` if the
    /// request cannot be decoded.
    pub(crate) async fn serve_node_request(&self, body: &[u8]) -> Option<Vec<u8>> {
        cluster_queries::serve(&self.0.cores, self.0.environment.started_wall_ns, body).await
    }

    /// Executes one statement and writes its result to `sink`. Dropping the future cancels the statement on
    /// every core.
    pub fn execute<'a>(
        &'a self,
        resolved: &'a ResolvedStatement,
        request: &'a RequestContext,
        sink: &'a mut dyn ResultSink,
    ) -> Pin<Box<dyn Future<Output = Result<()>> + 'a>> {
        self.execute_keeping(resolved, request, None, sink)
    }

    /// Like [`Self::execute`], but `SELECT … INTO` replaces no results in the `kept` windows.
    pub(crate) fn execute_keeping<'a>(
        &'a self,
        resolved: &'a ResolvedStatement,
        request: &'a RequestContext,
        kept: Option<&'a KeptWindows>,
        sink: &'a mut dyn ResultSink,
    ) -> Pin<Box<dyn Future<Output = Result<()>> + 'a>> {
        // Without the box, each caller's codegen unit would compile all statements again.
        Box::pin(self.audit_and_run(Job::new(resolved, request, kept), sink))
    }

    async fn audit_and_run(&self, job: Job<'_>, sink: &mut dyn ResultSink) -> Result<()> {
        let audit = StatementAudit::begin(&self.0.audit, &self.0.cores, &job);
        let result = self.admit_and_run(&job, sink).await;
        if let Some(mut audit) = audit {
            audit.finish(&result);
        }
        match (job.resolved.original(), &result) {
            // Repeating the statement, as clients do after an overload, would not return the lost secret.
            (Statement::CreateToken { .. }, Err(error))
                if job.outcome(&result) == Outcome::Unknown && *error != QueryError::Aborted =>
            {
                Err(QueryError::statement(format!("{error}; the token may exist: drop it before you retry")))
            }
            _ => result,
        }
    }

    /// Registers a statement, and returns when. A remote read waits a while for the concurrency limit,
    /// because Prometheus sends its next selector while the last still streams.
    async fn track(
        &self,
        request: &RequestContext,
        query: &QueryContext,
        class: AdmissionClass,
    ) -> Result<(QueryGuard, u64)> {
        let runtime = self.0.cores.runtime();
        let wait_max = self.0.timeout.unwrap_or(SLOT_WAIT_MAX).min(SLOT_WAIT_MAX);
        loop {
            let (client, now_ns) = (request.client.clone(), runtime.monotonic_ns());
            let may_wait = || {
                request.remote_read.is_some()
                    && request.received_ns.is_some()
                    && !time_left(wait_max, request.received_ns, now_ns).is_zero()
            };
            match self.0.tracker.begin(&request.database, client, query.clone(), now_ns, class) {
                Err(_) if may_wait() => runtime.sleep(SLOT_POLL_INTERVAL).await,
                result => return Ok((result?, now_ns)),
            }
        }
    }

    async fn admit_and_run(&self, job: &Job<'_>, sink: &mut dyn ResultSink) -> Result<()> {
        let (inner, request, statement) = (&*self.0, job.request, job.resolved.original());
        let runtime = inner.cores.runtime();
        let query_context = QueryContext::new(inner.limits);
        let admission = match statement {
            Statement::ShowQueries { .. } | Statement::KillQuery { .. } => AdmissionClass::Exempt,
            _ if request.user().is_some_and(|user| user.admin) => AdmissionClass::Administrator,
            _ => AdmissionClass::Normal,
        };
        let (tracked, started_ns) = self.track(request, &query_context, admission).await?;
        let text = LazyCell::new(|| Rc::<str>::from(display_text(statement)));
        if admission == AdmissionClass::Exempt {
            // Other statements format their text only once they have to wait. Set it now here, because SHOW
            // QUERIES lists itself.
            tracked.set_text(Rc::clone(&*text));
        }
        let counters = inner.cores.counters();
        counters::add(&counters.queries_executed, 1);
        let _active = GaugeGuard::new(&counters.queries_active_now);

        if request.read_only && is_mutation(statement) {
            let warning = format!(
                "deprecated use of '{statement}' in a read only context, please use a POST request instead"
            );
            sink.message("warning", &warning).await?;
        }
        if request.keeps_stored_types {
            query_context.keep_stored_types();
        }
        let context = StatementContext {
            now: runtime.wall_ns(),
            query: query_context.clone(),
            wants_advice: request.wants_advice,
        };
        let execution = pin!(self.run_in_turn(job, &context, started_ns, sink));
        let deadline = async {
            if let Some(timeout) = inner.timeout {
                runtime.sleep(time_left(timeout, request.received_ns, started_ns)).await;
                query_context.cancel(CancelReason::Timeout);
            }
            std::future::pending().await
        };
        let execution = futures_lite::future::or(execution, deadline);
        let result = on_first_pending(execution, || tracked.set_text(Rc::clone(&*text))).await;
        let elapsed_ns = runtime.monotonic_ns() - started_ns;
        let memory_bytes = query_context.peak_bytes();
        let finished = Finished { result: &result, elapsed_ns, memory_bytes, admission };
        self.record(statement, request, &finished, &text);
        result
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn statements_share_the_request_timeout() {
        let timeout = Duration::from_nanos(100);
        let left = |since, now| time_left(timeout, since, now).as_nanos();
        assert_eq!(left(Some(1_000), 1_000), 100);
        assert_eq!(left(Some(1_000), 1_030), 70);
        assert_eq!(left(Some(1_000), 1_100), 0);
        assert_eq!(left(Some(1_000), 5_000), 0, "the timeout expired before the statement started");
        assert_eq!(left(Some(1_000), 900), 100);
        assert_eq!(left(None, 5_000), 100, "each statement gets the full timeout");
    }
}
