//! Runs an admitted statement, and starts it over if it lacked memory or a replica failed.
//!
//! SELECT uses the read path, and also the write path if it has an INTO clause. Other statements go to
//! [`execute`].

use std::ops::ControlFlow;
use std::pin::pin;
use std::sync::Arc;

use tidemark_influxql::ast::{SelectStatement, Statement};
use tidemark_influxql::display::rfc3339;
use tidemark_memory::Reservation;
use tidemark_model::TimeRange;
use tidemark_query::StatementContext;
use tidemark_query::context::QueryContext;
use tidemark_query::error::{QueryError, Result};
use tidemark_query::result::ResultSink;
use tidemark_query::samples::read_samples;
use tidemark_runtime::PlainError;

use super::Executor;
use super::audit::plainly_created;
use super::job::{Job, Stage};
use super::kind::{proposes_command, reads_cluster_state, waits_for_leases};
use crate::auth::privilege;
use crate::cluster::health::majority::unless_voter_is_down;
use crate::cores::Cores;
use crate::read::{FailedNodes, FanOut};
use crate::statement::admission::{Admission, lists_schema};
use crate::statement::delete::check_clock;
use crate::statement::{Context, aliases, ddl, execute, into, normalize, policy_conflict, token};

/// The approximate memory of any running statement: its futures, its plan and its small buffers.
const STATEMENT_BYTES: u64 = 24 << 10;

/// The warning for a query that read a stale replica. Clients match this text and the next.
const MISSING_ROWS_WARNING: &str = "recently written rows may be missing: no replica has caught up yet";

/// The warning for a read on a node that does not hold the metadata lease.
const NO_LEASE_WARNING: &str =
    "results may be outdated: this node cannot confirm that its cluster metadata is current";

impl Executor {
    /// Runs a statement once it has memory, and again if it needs to wait for more or a replica has failed.
    pub(super) async fn run_in_turn(
        &self,
        job: &Job<'_>,
        context: &StatementContext,
        started_ns: u64,
        sink: &mut dyn ResultSink,
    ) -> Result<()> {
        let statement = job.resolved.original();
        let mut admission = Admission::new(&self.0.cores, statement, job.request, started_ns);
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
                let attempt = pin!(self.attempt(job, context, &cores, &failed_nodes, sink));
                until_canceled(&context.query, attempt).await
            };
            // Wait for canceled work on other cores to stop, so that its memory is free for the next query.
            cores.wait_for_cancelled().await;
            context.query.attach(Reservation::default());
            let may_start_over = match result {
                Err(QueryError::Overloaded) => admission.give_back(grant),
                Err(_) if may_fail_over(statement, &failed_nodes, &cores) => {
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
        job: &Job<'_>,
        context: &StatementContext,
        cores: &Cores,
        failed_nodes: &FailedNodes,
        sink: &mut dyn ResultSink,
    ) -> Result<()> {
        let (inner, request, statement) = (&*self.0, job.request, job.resolved.original());
        if let Some(reason) = cores.fence_reason() {
            return Err(QueryError::statement(reason.to_owned()));
        }
        // `APPEND` allows this for its own database. A proposal could undo a concurrent drop.
        if matches!(statement, Statement::CreateDatabase(_)) && request.user().is_some_and(|user| !user.admin)
        {
            return Ok(());
        }
        let mut charge = cores.charge();
        charge.cover(STATEMENT_BYTES + request.regex_bytes * (cores.count() as u64 - 1))?;
        let mut source = inner.fan_out.for_statement(cores.clone(), request.needs_current_replicas);
        source.avoid(failed_nodes);
        if lists_schema(statement) {
            source.keep_replies();
        }
        if proposes_command(statement) {
            if Box::pin(self.settle_or_answer(statement, sink)).await?.is_break() {
                return Ok(());
            }
            // The request may have been authorized before this node learned of a revocation.
            let meta = cores.view().current();
            if let Some(caller) = request.caller().filter(|_| meta.nodes.len() > 1) {
                let user = caller.current_user(&meta, cores.runtime().wall_ns()).map_err(PlainError::new);
                user.and_then(|user| {
                    privilege::authorize(std::slice::from_ref(job.resolved), Some(user), &meta)
                })
                .map_err(|reason| job.deny(&reason))?;
            }
            token::refuse_secrets(job.resolved.statement(), &meta)?;
        }
        // A draining node may have been removed already, and nobody waits for the lease of such a node.
        let lacks_lease = reads_cluster_state(statement)
            && (!inner.cores.confirm_lease().await || inner.cores.refuse_if_draining().is_err());
        job.lacks_lease.set(lacks_lease);
        let members: Option<Vec<_>> = waits_for_leases(statement)
            .then(|| inner.cores.view().current().nodes.iter().map(|node| node.id).collect());
        let result = self.run_with_meta_retry(job, context, &mut source, sink).await;
        // Both can fail in the same way before and after their first change.
        let may_be_partial = match statement {
            Statement::Select(_) => cores.account().is_committed(),
            other => matches!(other, Statement::DropShard { .. }),
        };
        if result.is_ok() || may_be_partial {
            job.reach(Stage::MayHaveChanged);
        }
        match result {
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

    /// Waits for the commands in flight, so that a change follows them even if it skips the log.
    ///
    /// Breaks if it has answered the statement instead. Without the only voter, a plain `CREATE DATABASE` of
    /// an existing database is a read with a warning, because every agent sends one at startup.
    async fn settle_or_answer(
        &self,
        statement: &Statement,
        sink: &mut dyn ResultSink,
    ) -> Result<ControlFlow<()>> {
        let cores = &self.0.cores;
        let is_read = || plainly_created(cores, statement).is_some() && cores.refuse_if_draining().is_ok();
        if let Statement::CreateDatabase(create) = statement
            && is_read()
        {
            if let Some(settled) = Box::pin(unless_voter_is_down(cores, cores.require_current_meta())).await {
                settled?;
                return Ok(ControlFlow::Continue(()));
            }
            if is_read() {
                ddl::warn_of_single_replica(&self.0.environment, &create.name, "", sink).await?;
                if let Some(warning) = staleness_warning(None, true) {
                    sink.message("warning", &warning).await?;
                }
                return Ok(ControlFlow::Break(()));
            }
        }
        cores.require_current_meta().await?;
        Ok(ControlFlow::Continue(()))
    }

    /// Runs a statement. After a "not found" error, catches up with the cluster metadata and retries once if
    /// it changed, so that stale metadata never causes that error.
    async fn run_with_meta_retry(
        &self,
        job: &Job<'_>,
        context: &StatementContext,
        source: &mut FanOut,
        sink: &mut dyn ResultSink,
    ) -> Result<()> {
        let index_before = self.0.cores.view().current().index;
        match self.run(job, context, source, sink).await {
            // A change has caught up already, and a second run could give its names another meaning.
            Err(error @ QueryError::NotFound(_)) if !proposes_command(job.resolved.original()) => {
                self.0.cores.catch_up().await;
                match self.0.cores.view().current().index > index_before {
                    true => self.run(job, context, source, sink).await,
                    false => Err(error),
                }
            }
            result => result,
        }
    }

    async fn run(
        &self,
        job: &Job<'_>,
        context: &StatementContext,
        source: &mut FanOut,
        sink: &mut dyn ResultSink,
    ) -> Result<()> {
        // The server's own statements have real names, and must fail if their policy is gone.
        let has_alias =
            job.request.client.is_some() && aliases::has_alias(job.resolved, &self.0.cores.view().current());
        if has_alias && !proposes_command(job.resolved.original()) {
            // Another node may have just created a policy with that name. A change has caught up already.
            Box::pin(self.0.cores.catch_up()).await;
        }
        source.bind_names();
        let renamed = has_alias.then(|| Box::new(aliases::replace(job.resolved, &source.names())));
        let (inner, statement, source) = (&*self.0, renamed.as_deref().unwrap_or(job.resolved), &*source);
        privilege::reauthorize(statement, job.request.user(), &source.names()).map_err(|it| job.deny(&it))?;
        job.reach(Stage::Started);
        match statement.statement() {
            Statement::Select(select) => self.select(select, job, context, source, sink).await,
            Statement::Explain(explain) => {
                normalize::check(&explain.select, &source.names())?;
                let clock = || inner.cores.runtime().monotonic_ns() as i64;
                tidemark_query::explain::explain(source, explain, context, &clock, sink).await
            }
            other => {
                let now = inner.cores.runtime().wall_ns();
                if let Statement::Delete(delete) = other {
                    check_clock(delete, inner.cores.now_at(now).observed)?;
                }
                let context = Context {
                    user: job.request.caller().map(|caller| Arc::clone(&caller.user)),
                    now,
                    budget_bytes: inner.limits.budget_bytes,
                    yield_budget: Default::default(),
                };
                let result = execute(statement, &context, source, &inner.environment, sink).await;
                let error = result.as_ref().err().filter(|_| job.request.wants_advice);
                let advice =
                    error.and_then(|it| policy_conflict::advice(other, it, &inner.cores.view().current()));
                if let Some(advice) = advice {
                    sink.message("advice", &advice).await?;
                }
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
        job: &Job<'_>,
        context: &StatementContext,
        source: &FanOut,
        sink: &mut dyn ResultSink,
    ) -> Result<()> {
        let inner = &*self.0;
        normalize::check(select, &source.names())?;
        if let Some(selector) = &job.request.remote_read {
            let warning = || staleness_warning(source.stale_range(), job.lacks_lease.get());
            return Box::pin(read_samples(source, select, selector, &context.query, &warning, sink)).await;
        }
        if select.target.is_none() {
            return tidemark_query::select(source, select, context, sink).await;
        }
        let mut writer = into::IntoWriter::new(&inner.writer, &inner.cores, source);
        tidemark_query::into::select_into(source, select, context, job.kept, &mut writer, sink).await
    }
}

/// Runs `run` until it completes or the query is canceled.
async fn until_canceled<T>(query_context: &QueryContext, run: impl Future<Output = Result<T>>) -> Result<T> {
    futures_lite::future::or(run, async { Err(query_context.canceled().await) }).await
}

/// Returns whether a failed statement has had no effect yet, and would now read from other replicas.
fn may_fail_over(statement: &Statement, failed_nodes: &FailedNodes, cores: &Cores) -> bool {
    failed_nodes.has_grown() && !proposes_command(statement) && !cores.account().is_committed()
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

#[cfg(test)]
mod tests {
    use futures_lite::future::block_on;
    use tidemark_query::Limits;
    use tidemark_query::context::CancelReason;

    use super::*;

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
