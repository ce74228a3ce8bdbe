//! Runs statements on this core. This is the entry point for both HTTP queries and continuous queries.
//!
//! Each statement is registered with the tracker, which serves SHOW QUERIES and KILL QUERY, and runs under
//! the configured limits. SELECT uses the read path, and also the write path if it has an INTO clause. Other
//! statements go to [`execute`](super::execute). Results are streamed to the sink in chunks.

use std::borrow::Cow;
use std::cell::LazyCell;
use std::fmt::{self, Write as _};
use std::future::{Future, poll_fn};
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::time::Duration;

use tidemark_config::Config;
use tidemark_influxql::ResolvedStatement;
use tidemark_influxql::ast::{self, SelectStatement, Statement};
use tidemark_influxql::display::rfc3339;
use tidemark_memory::Reservation;
use tidemark_meta::UserInfo;
use tidemark_model::TimeRange;
use tidemark_query::context::{CancelReason, QueryContext};
use tidemark_query::error::{QueryError, Result};
use tidemark_query::into::KeptWindows;
use tidemark_query::result::ResultSink;
use tidemark_query::{Limits, StatementContext};
use tidemark_runtime::Priority;

use super::admission::{Admission, lists_schema};
use super::delete::coordinator::Deletes;
use super::node_environment::NodeEnvironment;
use super::node_status::ReportCollector;
use super::statistics::{Execution, Statistics};
use super::{cluster_queries, into, normalize};
use crate::auth::privilege;
use crate::cluster::replication::type_recheck::recheck_types;
use crate::cluster::{Nodes, Responder, RpcError};
use crate::cores::counters::{self, GaugeGuard};
use crate::cores::{Cores, StatementStats};
use crate::read::remote::Peers;
use crate::read::tracker::{AdmissionClass, Tracker};
use crate::read::{FailedNodes, FanOut};
use crate::write::{WriteBackend, Writer};

/// The approximate memory of any running statement: its futures, its plan and its small buffers.
const STATEMENT_BYTES: u64 = 24 << 10;

/// The warning for a query that read a stale replica. Clients match this text and the next.
const MISSING_ROWS_WARNING: &str = "recently written rows may be missing: no replica has caught up yet";

/// The warning for a read on a node that does not hold the metadata lease.
const NO_LEASE_WARNING: &str =
    "results may be outdated: this node cannot confirm that its cluster metadata is current";

/// Maximum length of a statement in query listings and logs.
const DISPLAY_BYTES_MAX: usize = 16 << 10;

/// Most statements of a dashboard are shorter than this.
const TYPICAL_DISPLAY_BYTES: usize = 256;

/// Length of the statement prefix by which statistics are grouped.
const STATS_KEY_BYTES_MAX: usize = 1 << 10;

/// Settings that apply to all statements of a request.
#[derive(Debug, Clone, Default)]
pub struct RequestContext {
    /// The default database. [`RequestContext::resolve`] applies it and the default retention policy to each
    /// statement; execution does not read names from here.
    pub database: String,
    pub retention_policy: String,
    /// The authenticated user, or `None` if authentication is not required.
    pub user: Option<UserInfo>,
    /// Set for GET requests, in which mutating statements produce a warning.
    pub read_only: bool,
    /// Monotonic arrival time of the request, whose statements share one `query-timeout`. If `None`, each
    /// statement gets the full timeout.
    pub received_ns: Option<u64>,
    /// Makes a statement fail, instead of warning, if it may miss rows.
    pub needs_current_replicas: bool,
    /// Set if no client awaits the result. A statement then waits for memory as long as it takes.
    pub is_detached: bool,
    /// Set by `advice=true`. Other clients may take any message for a sign of incomplete data.
    pub wants_advice: bool,
    /// The size of a statement's compiled regexes. The request holds one copy, and the statement is charged
    /// for those of the other cores.
    pub regex_bytes: u64,
}

impl RequestContext {
    /// Fills in the request's default database and retention policy, so that authorization and execution see
    /// the same names.
    pub fn resolve(&self, statement: Statement) -> ResolvedStatement {
        ResolvedStatement::new(statement, &self.database, &self.retention_policy)
    }
}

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
    reports: ReportCollector,
    limits: Limits,
    /// `query-timeout`, or `None` for no limit.
    timeout: Option<Duration>,
    /// `log-queries-after`: statements that take longer are logged as slow.
    log_after: Option<Duration>,
    log_timeouts: bool,
    log_kills: bool,
}

/// Runs `run` until it completes or the query is canceled.
async fn until_canceled<T>(query_context: &QueryContext, run: impl Future<Output = Result<T>>) -> Result<T> {
    futures_lite::future::or(run, async { Err(query_context.canceled().await) }).await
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

/// Returns whether a statement modifies data or metadata. Such statements produce a warning in GET requests.
pub(crate) fn is_mutation(statement: &Statement) -> bool {
    use Statement::*;
    match statement {
        Select(select) => select.target.is_some(),
        CreateDatabase(_)
        | DropDatabase { .. }
        | CreateRetentionPolicy(_)
        | AlterRetentionPolicy(_)
        | DropRetentionPolicy { .. }
        | CreateContinuousQuery(_)
        | DropContinuousQuery { .. }
        | CreateSubscription(_)
        | DropSubscription { .. }
        | CreateUser { .. }
        | DropUser { .. }
        | CreateToken { .. }
        | DropToken { .. }
        | SetSeriesLimit { .. }
        | SetPassword { .. }
        | Grant { .. }
        | Revoke { .. }
        | GrantAdmin { .. }
        | RevokeAdmin { .. }
        | Delete(_)
        | DropSeries(_)
        | DropMeasurement { .. }
        | DropField { .. }
        | RenameDatabase { .. }
        | RenameRetentionPolicy { .. }
        | DropShard { .. }
        | DropServer { .. }
        | DropLoss { .. }
        | KillQuery { .. } => true,
        _ => false,
    }
}

/// Returns whether a statement's text may contain a password.
pub(crate) fn has_secret(statement: &Statement) -> bool {
    match statement {
        Statement::CreateUser { .. } | Statement::SetPassword { .. } => true,
        Statement::CreateSubscription(create) => {
            create.destinations.iter().any(|url| url.contains(['@', '?']))
        }
        _ => false,
    }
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

    /// Returns the collector of node reports for the console.
    pub(crate) fn reports(&self) -> &ReportCollector {
        &self.0.reports
    }

    /// Enables queries to other nodes. Must be called at most once.
    pub fn join(&self, nodes: Rc<dyn Nodes>) {
        self.0.peers.attach(Rc::clone(&nodes));
        if self.0.cores.this() == 0 {
            self.0.cores.runtime().spawn(Priority::Control, self.0.deletes.clone().close_abandoned());
            self.0.cores.runtime().spawn(Priority::Ingest, recheck_types(self.0.cores.clone(), nodes));
        }
    }

    /// Returns the RPC client for other nodes, or `None` outside a cluster.
    pub fn nodes(&self) -> Option<&Rc<dyn Nodes>> {
        self.0.peers.nodes()
    }

    /// Notifies the executor that this core has newer cluster metadata.
    pub fn meta_changed(&self) {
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
        cluster_queries::serve(&self.0.cores, body).await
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
        Box::pin(self.admit_and_run(resolved, request, kept, sink))
    }

    async fn admit_and_run(
        &self,
        resolved: &ResolvedStatement,
        request: &RequestContext,
        kept: Option<&KeptWindows>,
        sink: &mut dyn ResultSink,
    ) -> Result<()> {
        let (inner, statement) = (&*self.0, resolved.original());
        let runtime = inner.cores.runtime();
        let query_context = QueryContext::new(inner.limits);
        let started_ns = runtime.monotonic_ns();
        let admission = match statement {
            Statement::ShowQueries { .. } | Statement::KillQuery { .. } => AdmissionClass::Exempt,
            _ if request.user.as_ref().is_some_and(|user| user.admin) => AdmissionClass::Administrator,
            _ => AdmissionClass::Normal,
        };
        let tracked = inner.tracker.begin(&request.database, query_context.clone(), started_ns, admission)?;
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
        let context = StatementContext {
            now: runtime.wall_ns(),
            query: query_context.clone(),
            wants_advice: request.wants_advice,
        };
        let execution = pin!(self.run_in_turn(resolved, request, kept, &context, started_ns, sink));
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
        counters.record_query_duration(elapsed_ns);
        counters::add(&counters.query_memory_bytes, query_context.peak_bytes());
        counters::add(&counters.queries_finished, 1);
        if admission != AdmissionClass::Exempt {
            let (memory_bytes, is_failed) = (query_context.peak_bytes(), result.is_err());
            let ended_ms = runtime.wall_ns() / 1_000_000;
            let key = truncated(&text, STATS_KEY_BYTES_MAX);
            let retention_policy = &request.retention_policy;
            let execution =
                Execution { retention_policy, duration_ns: elapsed_ns, memory_bytes, is_failed, ended_ms };
            let example = || (!has_secret(statement)).then(|| text.to_string());
            inner.statistics.record(&request.database, &key, &execution, example);
        }
        if inner.log_after.is_some_and(|after| elapsed_ns > after.as_nanos() as u64) {
            let (took_ms, memory_bytes) = (elapsed_ns / 1_000_000, query_context.peak_bytes());
            let query: &str = &text;
            tracing::warn!(%query, database = %request.database, took_ms, memory_bytes, "slow query");
        }
        match &result {
            Err(QueryError::Overloaded) => counters::add(&counters.queries_refused, 1),
            Err(QueryError::Timeout) if inner.log_timeouts => {
                let query: &str = &text;
                tracing::warn!(%query, database = %request.database, "query timed out");
            }
            Err(QueryError::Killed) if inner.log_kills => {
                let query: &str = &text;
                tracing::info!(%query, database = %request.database, "query was killed");
            }
            _ => {}
        }
        result
    }

    /// Runs a statement once it has memory, and again if it needs to wait for more or a replica has failed.
    async fn run_in_turn(
        &self,
        resolved: &ResolvedStatement,
        request: &RequestContext,
        kept: Option<&KeptWindows>,
        context: &StatementContext,
        started_ns: u64,
        sink: &mut dyn ResultSink,
    ) -> Result<()> {
        let mut admission = Admission::new(&self.0.cores, resolved.original(), request, started_ns);
        let (mut next_grant, failed_nodes) = (admission.try_admit(), FailedNodes::default());
        loop {
            let grant = match next_grant.take() {
                Some(grant) => grant,
                None => until_canceled(&context.query, Box::pin(admission.wait())).await?,
            };
            let cores = self.0.cores.for_statement(grant.account());
            context.query.attach(cores.charge());
            sink.attach(cores.charge());
            failed_nodes.begin_attempt();
            let result = {
                let attempt =
                    pin!(self.attempt(resolved, request, kept, context, &cores, &failed_nodes, sink));
                until_canceled(&context.query, attempt).await
            };
            // Wait for canceled work on other cores to stop, so that its memory is free for the next query.
            cores.wait_for_cancelled().await;
            context.query.attach(Reservation::default());
            let may_start_over = match result {
                Err(QueryError::Overloaded) => admission.give_back(grant),
                Err(_) if may_fail_over(resolved.original(), &failed_nodes, &cores) => {
                    next_grant = Some(grant);
                    true
                }
                _ => false,
            };
            if !may_start_over || !sink.rewind() {
                return result;
            }
        }
    }

    async fn attempt(
        &self,
        resolved: &ResolvedStatement,
        request: &RequestContext,
        kept: Option<&KeptWindows>,
        context: &StatementContext,
        cores: &Cores,
        failed_nodes: &FailedNodes,
        sink: &mut dyn ResultSink,
    ) -> Result<()> {
        let (inner, statement) = (&*self.0, resolved.original());
        if let Some(reason) = cores.fence_reason() {
            return Err(QueryError::statement(reason.to_owned()));
        }
        let mut charge = cores.charge();
        charge.cover(STATEMENT_BYTES + request.regex_bytes * (cores.count() as u64 - 1))?;
        let mut source = inner.fan_out.for_statement(cores.clone(), request.needs_current_replicas);
        source.avoid(failed_nodes);
        if lists_schema(statement) {
            source.keep_replies();
        }
        if proposes_command(statement) {
            Box::pin(inner.cores.require_current_meta()).await?;
            // The request may have been authorized before this node learned of a revocation.
            let meta = cores.view().current();
            if let Some(user) = request.user.as_ref().filter(|_| meta.nodes.len() > 1) {
                privilege::authorize(std::slice::from_ref(resolved), meta.user(&user.name), &meta)
                    .map_err(|error| QueryError::statement(format!("error authorizing query: {error}")))?;
            }
        }
        // A draining node may have been removed already, and nobody waits for the lease of such a node.
        let lacks_lease = reads_cluster_state(statement)
            && (!inner.cores.confirm_lease().await || inner.cores.refuse_if_draining().is_err());
        let members: Option<Vec<_>> = waits_for_leases(statement)
            .then(|| inner.cores.view().current().nodes.iter().map(|node| node.id).collect());
        match self
            .run_with_meta_retry(resolved, request.user.as_ref(), kept, context, &mut source, sink)
            .await
        {
            Err(QueryError::Overloaded) => return Err(QueryError::Overloaded),
            Err(error) if may_fail_over(statement, failed_nodes, cores) => return Err(error),
            // The queued rows come before the statement's error.
            outcome => sink.drain().await.and(outcome)?,
        }
        if let Some(members) = members {
            inner.cores.wait_for_leases(members).await?;
        }
        match staleness_warning(source.stale_range(), lacks_lease) {
            Some(warning) => sink.message("warning", &warning).await,
            None => Ok(()),
        }
    }

    /// Runs a statement. After a "not found" error, catches up with the cluster metadata and retries once if
    /// it changed, so that stale metadata never causes that error.
    async fn run_with_meta_retry(
        &self,
        statement: &ResolvedStatement,
        user: Option<&UserInfo>,
        kept: Option<&KeptWindows>,
        context: &StatementContext,
        source: &mut FanOut,
        sink: &mut dyn ResultSink,
    ) -> Result<()> {
        let index_before = self.0.cores.view().current().index;
        match self.run(statement, user, kept, context, source, sink).await {
            // A change has caught up already, and a second run could give its names another meaning.
            Err(error @ QueryError::NotFound(_)) if !proposes_command(statement.original()) => {
                self.0.cores.catch_up().await;
                match self.0.cores.view().current().index > index_before {
                    true => self.run(statement, user, kept, context, source, sink).await,
                    false => Err(error),
                }
            }
            result => result,
        }
    }

    async fn run(
        &self,
        statement: &ResolvedStatement,
        user: Option<&UserInfo>,
        kept: Option<&KeptWindows>,
        context: &StatementContext,
        source: &mut FanOut,
        sink: &mut dyn ResultSink,
    ) -> Result<()> {
        source.bind_names();
        let (inner, source) = (&*self.0, &*source);
        privilege::reauthorize(statement, user, &source.names())
            .map_err(|error| QueryError::statement(format!("error authorizing query: {error}")))?;
        match statement.statement() {
            Statement::Select(select) => self.select(select, kept, context, source, sink).await,
            Statement::Explain(explain) => {
                normalize::check(&explain.select, &source.names())?;
                let clock = || inner.cores.runtime().monotonic_ns() as i64;
                tidemark_query::explain::explain(source, explain, context, &clock, sink).await
            }
            other => {
                let now = inner.cores.runtime().wall_ns();
                if let Statement::Delete(delete) = other {
                    super::delete::check_clock(delete, inner.cores.now_at(now).observed)?;
                }
                let context = super::Context {
                    user: user.cloned(),
                    now,
                    budget_bytes: inner.limits.budget_bytes,
                    yield_budget: Default::default(),
                };
                let result = super::execute(statement, &context, source, &inner.environment, sink).await;
                match lists_schema(statement.original()) {
                    true => result.map_err(tidemark_query::show::with_listing_advice),
                    false => result,
                }
            }
        }
    }

    async fn select(
        &self,
        select: &SelectStatement,
        kept: Option<&KeptWindows>,
        context: &StatementContext,
        source: &FanOut,
        sink: &mut dyn ResultSink,
    ) -> Result<()> {
        let inner = &*self.0;
        normalize::check(select, &source.names())?;
        if select.target.is_none() {
            return tidemark_query::select(source, select, context, sink).await;
        }
        let mut writer = into::IntoWriter::new(&inner.writer, &inner.cores, source);
        tidemark_query::into::select_into(source, select, context, kept, &mut writer, sink).await
    }
}

/// Returns whether a statement changes the metadata, and so must not be prepared from an outdated copy.
fn proposes_command(statement: &Statement) -> bool {
    is_mutation(statement) && !matches!(statement, Statement::Select(_) | Statement::KillQuery { .. })
}

/// Returns whether a failed statement has had no effect yet, and would now read from other replicas.
fn may_fail_over(statement: &Statement, failed_nodes: &FailedNodes, cores: &Cores) -> bool {
    failed_nodes.has_grown() && !proposes_command(statement) && !cores.account().is_committed()
}

/// Returns whether a statement's result depends on points or metadata that other nodes can drop.
fn reads_cluster_state(statement: &Statement) -> bool {
    use Statement::*;
    match statement {
        Select(_) => true,
        ShowQueries { .. } | KillQuery { .. } | ShowStats { .. } | ShowDiagnostics { .. } => false,
        _ => !is_mutation(statement),
    }
}

/// Returns the warning for results that may be missing writes in `stale_range`, or that were read without the
/// metadata lease.
fn staleness_warning(stale_range: Option<TimeRange>, lacks_lease: bool) -> Option<String> {
    match stale_range {
        None => lacks_lease.then(|| format!("{NO_LEASE_WARNING} (all time)")),
        Some(time) if lacks_lease || time == TimeRange::ALL => {
            Some(format!("{MISSING_ROWS_WARNING} (all time)"))
        }
        Some(time) => {
            Some(format!("{MISSING_ROWS_WARNING} (from {} to {})", rfc3339(time.start), rfc3339(time.end)))
        }
    }
}

/// Returns whether a statement is acknowledged only once every node has applied it or lost its lease.
fn waits_for_leases(statement: &Statement) -> bool {
    use Statement::*;
    matches!(
        statement,
        Delete(_)
            | DropSeries(_)
            | DropMeasurement { .. }
            | DropField { .. }
            | RenameDatabase { .. }
            | RenameRetentionPolicy { .. }
            | DropShard { .. }
            | DropRetentionPolicy { .. }
            | DropDatabase { .. }
            | DropContinuousQuery { .. }
            | DropSubscription { .. }
            | DropUser { .. }
            | CreateToken { .. }
            | DropToken { .. }
            | SetSeriesLimit { .. }
            | DropServer { .. }
            | CreateRetentionPolicy(ast::CreateRetentionPolicy { default: true, .. })
            | AlterRetentionPolicy(ast::AlterRetentionPolicy { default: true, .. })
    )
}

/// Formats a statement for listings and logs, without passwords and truncated if it is long.
fn display_text(statement: &Statement) -> String {
    let mut text = TruncatingWriter(String::with_capacity(TYPICAL_DISPLAY_BYTES));
    // The writer returns an error to stop formatting at the limit.
    let _ = write!(text, "{statement}");
    text.0
}

/// Cuts `text` off after `bytes_max`, and then appends an ellipsis.
fn truncated(text: &str, bytes_max: usize) -> Cow<'_, str> {
    match text.len() <= bytes_max {
        true => text.into(),
        false => format!("{}…", &text[..text.floor_char_boundary(bytes_max)]).into(),
    }
}

struct TruncatingWriter(String);

impl fmt::Write for TruncatingWriter {
    fn write_str(&mut self, more: &str) -> fmt::Result {
        let remaining = DISPLAY_BYTES_MAX - self.0.len();
        if more.len() <= remaining {
            self.0.push_str(more);
            return Ok(());
        }
        self.0.push_str(&truncated(more, remaining));
        Err(fmt::Error)
    }
}

#[cfg(test)]
mod tests {
    use futures_lite::future::block_on;

    use super::*;

    #[test]
    fn long_statement_is_truncated_for_display() {
        let display = |text: &str| display_text(&tidemark_influxql::parse_statement(text).unwrap());
        assert_eq!(display("select  v from m"), "SELECT v FROM m");
        for name in ["x", "é"] {
            let long = display(&format!("SELECT \"{}\" FROM m", name.repeat(DISPLAY_BYTES_MAX)));
            assert!(long.starts_with("SELECT ") && long.ends_with(&format!("{name}…")), "{name}");
            assert!((DISPLAY_BYTES_MAX - 1..=DISPLAY_BYTES_MAX + 3).contains(&long.len()), "{}", long.len());
        }
    }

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

    #[test]
    fn cancellation_fails_only_unfinished_queries() {
        let outcome = |is_done: bool, reason: Option<CancelReason>| {
            let query_context = QueryContext::new(Limits::default());
            reason.into_iter().for_each(|reason| query_context.cancel(reason));
            let run = async move { if is_done { Ok(()) } else { std::future::pending().await } };
            block_on(until_canceled(&query_context, run))
        };
        assert_eq!(outcome(true, None), Ok(()));
        assert_eq!(outcome(true, Some(CancelReason::Killed)), Ok(()), "the query had already finished");
        assert_eq!(outcome(false, Some(CancelReason::Killed)), Err(QueryError::Killed));
        assert_eq!(outcome(false, Some(CancelReason::Timeout)), Err(QueryError::Timeout));
    }
}
