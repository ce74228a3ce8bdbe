//! Gets a statement its memory from the node's query pool.
//!
//! A statement starts with a small grant. If other queries keep it from growing before it has had an effect,
//! it releases everything, waits for a larger grant and starts over.

use std::pin::pin;
use std::time::Duration;

use tidemark_influxql::ast::Statement;
use tidemark_memory::{Grant, Urgency};
use tidemark_query::error::{QueryError, Result};
use tidemark_runtime::allocator;

use super::executor::RequestContext;
use crate::cores::Cores;
use crate::cores::counters::{self, GaugeGuard};

/// How long a statement waits in a queue that does not advance. Grafana gives up after the same time.
const STALL_MAX: Duration = Duration::from_secs(30);

/// How long a statement may wait in total, which lets a slow machine work through a dashboard.
const WAIT_MAX: Duration = Duration::from_secs(120);

/// Bounds on the delay after another node has refused a read. It doubles with each refusal.
const BACKOFF_MIN: Duration = Duration::from_millis(20);
const BACKOFF_MAX: Duration = Duration::from_secs(1);

/// Ends a detached statement whose reads may never fit in another node's pool, after about ten minutes of
/// [`BACKOFF_MAX`]. Other statements reach [`WAIT_MAX`] first.
const REMOTE_REFUSALS_MAX: u32 = 600;

/// One statement's progress toward a grant that is large enough.
pub(super) struct Admission<'a> {
    cores: &'a Cores,
    is_queued: bool,
    is_detached: bool,
    arrived_ns: u64,
    needed_bytes: u64,
    waited: Duration,
    backoff: Duration,
    remote_refusals: u32,
}

/// Returns whether a statement lists the schema of stored data.
pub(super) fn lists_schema(statement: &Statement) -> bool {
    use Statement::*;
    matches!(
        statement,
        ShowMeasurements(_)
            | ShowSeries(_)
            | ShowFieldKeys(_)
            | ShowTagKeys(_)
            | ShowTagValues(_)
            | ShowCardinality(_)
            | ShowDatabaseUsage
            | ShowMeasurementUsage { .. }
    )
}

impl<'a> Admission<'a> {
    pub(super) fn new(
        cores: &'a Cores,
        statement: &Statement,
        request: &RequestContext,
        now_ns: u64,
    ) -> Self {
        Self {
            cores,
            // The others must work on an overloaded server, to diagnose it and to free space.
            is_queued: matches!(
                statement,
                Statement::Select(_)
                    | Statement::Explain(_)
                    | Statement::ShowShards
                    | Statement::ShowShardGroups
            ) || lists_schema(statement),
            is_detached: request.is_detached,
            arrived_ns: request.received_ns.unwrap_or(now_ns),
            needed_bytes: 0,
            waited: Duration::ZERO,
            backoff: Duration::ZERO,
            remote_refusals: 0,
        }
    }

    /// Returns the first grant, unless the statement must [wait](Self::wait).
    pub(super) fn try_admit(&self) -> Option<Grant> {
        let pool = self.cores.query_pool();
        if self.is_queued {
            (!self.must_shed()).then(|| pool.try_admit())?
        } else {
            Some(pool.open(Urgency::Essential))
        }
    }

    /// While the node's memory is exhausted, it runs one query at a time.
    fn must_shed(&self) -> bool {
        allocator::is_exhausted() && !self.is_detached && self.cores.query_pool().held() > 0
    }

    /// Ends an attempt that failed for overload. Returns whether the statement may start over.
    pub(super) fn give_back(&mut self, grant: Grant) -> bool {
        if grant.was_too_small() {
            (self.needed_bytes, self.backoff) = (grant.needed(), Duration::ZERO);
        } else {
            // A larger grant would not help, and would take room from the reads of other nodes.
            self.backoff = (2 * self.backoff).clamp(BACKOFF_MIN, BACKOFF_MAX);
            self.remote_refusals += 1;
        }
        self.is_queued && self.remote_refusals < REMOTE_REFUSALS_MAX && !grant.account().is_committed()
    }

    async fn wait_in_queue(&self) -> Option<Grant> {
        let pool = self.cores.query_pool();
        let mut admitted = pin!(pool.admit(self.needed_bytes, self.arrived_ns));
        loop {
            let progress = pool.queue_progress(self.needed_bytes);
            match self.cores.runtime().timeout(STALL_MAX, admitted.as_mut()).await {
                None if pool.queue_progress(self.needed_bytes) != progress => {}
                grant => return grant.flatten(),
            }
        }
    }

    fn reject(&self) -> QueryError {
        self.cores.query_pool().record_rejection();
        QueryError::Overloaded
    }

    /// Waits for a grant. Fails if the queue is full, or the statement has waited too long.
    pub(super) async fn wait(&mut self) -> Result<Grant> {
        if self.must_shed() {
            return Err(self.reject());
        }
        let (runtime, counters) = (self.cores.runtime(), self.cores.counters());
        counters::add(&counters.query_waits, 1);
        let _queued = GaugeGuard::new(&counters.queries_queued_now);
        loop {
            let started_ns = runtime.monotonic_ns();
            let admitted = async {
                if !self.backoff.is_zero() {
                    runtime.sleep(self.backoff * (50 + (runtime.random() % 100) as u32) / 100).await;
                }
                self.wait_in_queue().await
            };
            let grant = runtime.timeout(WAIT_MAX.saturating_sub(self.waited), admitted).await.flatten();
            let now_ns = runtime.monotonic_ns();
            self.waited += Duration::from_nanos(now_ns - started_ns);
            if grant.is_some() || !self.is_detached {
                return grant.ok_or_else(|| self.reject());
            }
            // No client would retry, so the statement goes to the back of the queue.
            (self.arrived_ns, self.waited, self.backoff) = (now_ns, Duration::ZERO, BACKOFF_MAX);
        }
    }
}
