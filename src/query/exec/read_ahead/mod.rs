//! Reads many measurements per request, while the executor handles them one at a time.
//!
//! A *step* is what the executor does to begin a measurement. It may take several reads, of which each
//! depends on the last. When the current step asks for a read, the steps of the next measurements run until
//! they ask for theirs, and all are sent as one [batch](crate::source::batch):
//!
//! ```text
//!          batch 1        batch 2
//! cpu      list series ─► scan ─► taken
//! disk     list series ─► scan ─────────► taken
//! mem      list series ─► scan ─────────────────► taken
//! ```
//!
//! The number of requests therefore grows with the size of the results, not with the number of measurements.
//!
//! - A read that does not fit in a batch is sent on its own in its turn, and its result is streamed. The
//!   later steps are dropped, so that it has all of the query's memory. They begin again afterward.
//! - Steps that run ahead hold complete results, and no open scans.
//! - Their memory never makes a query exceed its limit: it is [`Reclaimable`], and they are dropped once the
//!   query has three quarters of its limit.
//! - The error of a step is returned in its turn.

mod pace;
mod step_source;

use std::collections::VecDeque;
use std::convert::Infallible;
use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::Poll;

use tidemark_memory::{Account, QueryAccount, Reservation};

use self::pace::Pace;
pub(crate) use self::step_source::StepSource;
use self::step_source::{Exchange, Request, Response};
use crate::context::QueryContext;
use crate::error::{QueryError, Result};
use crate::source::DataSource;
use crate::source::batch::BatchReply;

/// Fewer measurements are read one by one, because single reads can use the schema cache and skip cores.
const MEASUREMENTS_MIN: usize = 3;
/// The most memory for the results of a batch, and for its steps. A round trip is short next to the time
/// that it takes to process this much.
const BATCH_BYTES_MAX: u64 = 16 << 20;
/// The encoded size at which a batch takes no more reads. It is encoded and decoded without yielding.
const REQUEST_BYTES_MAX: u64 = 512 << 10;
/// Estimated cost of running a step until its next read, in nanoseconds.
const STEP_NS: u64 = 2_000;

type StepFuture<'a, T> = Pin<Box<dyn Future<Output = Result<T>> + 'a>>;

/// Runs the same step for a list of measurements. Each step returns a `T`.
pub(crate) struct ReadAhead<'a, D, T> {
    storage: &'a D,
    context: QueryContext,
    /// The number of measurements.
    count: usize,
    /// The steps of consecutive measurements, from the index `first` on.
    steps: VecDeque<Step<'a, T>>,
    first: usize,
    pace: Pace,
}

impl<'a, D: DataSource, T> ReadAhead<'a, D, T> {
    pub(crate) fn new(storage: &'a D, context: &QueryContext, count: usize) -> Self {
        let (steps, first, pace) = Default::default();
        Self { storage, context: context.clone(), count, steps, first, pace }
    }

    pub(crate) fn count(&self) -> usize {
        self.count
    }

    /// Drops everything that was read ahead.
    pub(crate) fn clear(&mut self) {
        self.steps.clear();
    }

    /// Drops everything that was read ahead if the query needs the memory.
    #[inline]
    pub(crate) fn reclaim_memory(&mut self) {
        let Some(step) = self.steps.front() else { return };
        let account = step.charge.account();
        if account.used() > account.limit() / 4 * 3 {
            self.steps.clear();
            self.pace.record_overflow(0);
        }
    }

    /// Drops the steps before `index`, which will not be taken.
    pub(crate) fn skip_to(&mut self, index: usize) {
        self.steps.drain(..self.steps.len().min(index - self.first));
        self.first = index;
        self.reclaim_memory();
    }

    /// Returns the result of the step for the measurement at `index`, which must grow from call to call.
    /// `begin` returns the step for any index.
    pub(crate) async fn take(
        &mut self,
        index: usize,
        begin: impl Fn(usize, StepSource<'a, D>) -> StepFuture<'a, T>,
    ) -> Result<T> {
        self.skip_to(index);
        if self.steps.is_empty() && (self.count < MEASUREMENTS_MIN || !self.storage.supports_batches()) {
            return begin(index, StepSource::direct(self.storage)).await;
        }
        Box::pin(self.finish_first(begin)).await
    }

    async fn finish_first(
        &mut self,
        begin: impl Fn(usize, StepSource<'a, D>) -> StepFuture<'a, T>,
    ) -> Result<T> {
        let mut is_alone = self.steps.is_empty();
        if is_alone {
            self.push_step(&begin);
        }
        self.steps[0].reclaimable.set(0);
        loop {
            self.context.consume_cpu_budget(STEP_NS).await?;
            self.steps[0].advance().await;
            if let Some(output) = self.steps[0].output.take() {
                self.steps.pop_front();
                self.first += 1;
                return output;
            }
            // Steps begin only together, so that they reach each of their reads together.
            if std::mem::take(&mut is_alone) {
                self.begin_later_steps(&begin).await?;
            }
            self.send_batch().await?;
        }
    }

    /// Returns the memory that the steps or the results of one batch may take. Reading ahead ends at half of
    /// the query's limit, and earlier if other queries need the memory.
    fn spare_bytes(&self) -> u64 {
        let charge = self.context.charge();
        let (account, budget_bytes) = (charge.account(), self.context.limits().budget_bytes);
        let limit = if budget_bytes == 0 { account.limit() } else { account.limit().min(budget_bytes) };
        let spare = (limit / 2).saturating_sub(account.used()).min(account.spare());
        BATCH_BYTES_MAX.min(spare / 3)
    }

    fn push_step(&mut self, begin: impl Fn(usize, StepSource<'a, D>) -> StepFuture<'a, T>) {
        let exchange = Rc::<Exchange>::default();
        let source = StepSource::batched(self.storage, exchange.clone());
        let future = Some(begin(self.first + self.steps.len(), source));
        let charge = self.context.charge();
        let reclaimable = Reservation::from(Reclaimable(charge.account().clone()));
        self.steps.push_back(Step { future, output: None, exchange, charge, reclaimable });
    }

    async fn begin_later_steps(
        &mut self,
        begin: impl Fn(usize, StepSource<'a, D>) -> StepFuture<'a, T>,
    ) -> Result<()> {
        let mut spare_bytes = self.spare_bytes();
        for at in 1..self.pace.next_steps().min(self.count - self.first) {
            self.push_step(&begin);
            if !self.steps[at].run_ahead(&mut spare_bytes).await {
                self.steps.pop_back();
                break;
            }
            self.context.consume_cpu_budget(STEP_NS).await?;
        }
        Ok(())
    }

    /// Returns the reads that can go with that of the first step, each with the position of its step.
    fn collect_requests(&self) -> Vec<(usize, Rc<Request>)> {
        let first = self.steps[0].exchange.request().expect("the first step waits for a read");
        let (mut requests, mut bytes) = (Vec::new(), 0);
        for (at, step) in self.steps.iter().enumerate() {
            if let Some(request) = step.exchange.request().filter(|request| request.can_go_with(&first)) {
                bytes += request.encoded_bytes;
                requests.push((at, request));
            }
            if bytes >= REQUEST_BYTES_MAX {
                break;
            }
        }
        requests
    }

    /// Responds to the read of the first step, and to those of later steps that can go with it.
    async fn send_batch(&mut self) -> Result<()> {
        if self.steps.len() == 1 {
            self.steps[0].exchange.respond(Response::SendAlone);
            return Ok(());
        }
        let (requests, bytes_max) = (self.collect_requests(), self.spare_bytes());
        let reads = Arc::new(Vec::from_iter(requests.iter().map(|(_, request)| request.read.clone())));
        let replies = match Box::pin(self.storage.read_batch(&requests[0].1.policy, &reads, bytes_max)).await
        {
            Err(QueryError::Overloaded | QueryError::MemoryLimitExceeded { .. }) => {
                vec![BatchReply::default()]
            }
            replies => replies?,
        };
        let answered = replies.iter().map(|reply| reply.results.len()).fold(reads.len(), usize::min);
        if let Some(&(at, _)) = requests.get(answered) {
            // This read may be too large for any batch, or may fail.
            self.steps[at].exchange.respond(Response::SendAlone);
            self.steps.truncate(at + 1);
            self.pace.record_overflow(at);
        } else {
            let fullest = replies.iter().map(|reply| reply.charge.bytes()).fold(0, u64::max);
            self.pace.record_fit(bytes_max / (fullest * replies.len() as u64).max(1));
        }
        drop(reads);
        self.resume_steps(requests.into_iter().take(answered).map(|(at, _)| at), replies).await
    }

    /// Passes the results of a batch to the steps at `positions`, and runs those after the first.
    async fn resume_steps(
        &mut self,
        positions: impl Iterator<Item = usize>,
        replies: Vec<BatchReply>,
    ) -> Result<()> {
        let mut spare_bytes = self.spare_bytes();
        let mut replies = Vec::from_iter(replies.into_iter().map(|it| (it.results.into_iter(), it.charge)));
        for at in positions {
            let results = replies.iter_mut().filter_map(|(results, charge)| {
                let result = results.next()?;
                let charge = charge.split_off(charge.bytes().saturating_sub(result.bytes()));
                Some((result, charge))
            });
            self.steps[at].exchange.respond(Response::Results(results.collect()));
            if at > 0 && !self.steps[at].run_ahead(&mut spare_bytes).await {
                self.steps.truncate(at);
                self.pace.record_overflow(at);
                break;
            }
            self.context.consume_cpu_budget(STEP_NS).await?;
        }
        Ok(())
    }
}

/// Counts memory that is charged elsewhere as [reclaimable](QueryAccount::mark_reclaimable).
struct Reclaimable(QueryAccount);

impl Account for Reclaimable {
    type Error = Infallible;

    fn grow(&self, _: u64, more: u64) -> std::result::Result<(), Infallible> {
        self.0.mark_reclaimable(more);
        Ok(())
    }

    fn shrink(&self, _: u64, less: u64) {
        self.0.unmark_reclaimable(less);
    }
}

/// The step of one measurement. It has either a future or an output.
struct Step<'a, T> {
    future: Option<StepFuture<'a, T>>,
    output: Option<Result<T>>,
    exchange: Rc<Exchange>,
    /// Covers the step while it runs ahead. Results have their own charges.
    charge: Reservation<QueryAccount>,
    /// The step and its results, until its turn.
    reclaimable: Reservation<Reclaimable>,
}

impl<T> Step<'_, T> {
    /// Runs the step until it ends, or waits for a batch.
    async fn advance(&mut self) {
        poll_fn(|cx| {
            let may_run = !self.exchange.has_request();
            let Some(future) = self.future.as_mut().filter(|_| may_run) else { return Poll::Ready(()) };
            match future.as_mut().poll(cx) {
                Poll::Ready(output) => (self.future, self.output) = (None, Some(output)),
                Poll::Pending if self.exchange.has_request() => {}
                Poll::Pending => return Poll::Pending,
            }
            Poll::Ready(())
        })
        .await;
    }

    /// Advances a step before its turn, and takes what it has grown by from `spare_bytes`. Returns false if
    /// that does not fit.
    async fn run_ahead(&mut self, spare_bytes: &mut u64) -> bool {
        self.advance().await;
        let own_bytes = size_of::<Self>() + self.future.as_deref().map_or(0, size_of_val);
        let bytes = own_bytes as u64 + self.exchange.bytes();
        let growth = bytes.saturating_sub(self.charge.bytes());
        let Some(left) = spare_bytes.checked_sub(growth) else { return false };
        *spare_bytes = left;
        let fits = self.charge.resize(bytes).is_ok();
        self.reclaimable.set(self.charge.bytes() + self.exchange.scan_bytes.get());
        fits
    }
}

#[cfg(test)]
mod tests {
    use futures_lite::future::block_on;
    use tidemark_engine::scan::request::{SchemaQuery, SchemaQueryKind};
    use tidemark_memory::{QueryPool, Urgency};
    use tidemark_model::TimeRange;

    use super::*;
    use crate::context::Limits;
    use crate::source::PolicyName;
    use crate::source::memory::MemorySource;

    /// A step that keeps 64 KiB.
    fn step(at: usize, source: StepSource<'_, MemorySource>) -> StepFuture<'_, usize> {
        Box::pin(async move {
            let (shards, measurements, series, limit, budget_bytes) = Default::default();
            let (time, kind) = (TimeRange::ALL, SchemaQueryKind::Series);
            let query = SchemaQuery { shards, measurements, time, series, kind, limit, budget_bytes };
            let policy = PolicyName { database: "db".into(), retention_policy: "autogen".into() };
            source.keep(64 << 10);
            source.query_schema(&policy, &query).await.map(|_| at)
        })
    }

    #[test]
    fn steps_that_run_ahead_leave_the_query_its_whole_limit() {
        let grant = QueryPool::new(1, 16 << 20).open(Urgency::Committed);
        let (account, storage) = (grant.account(), MemorySource::default());
        let (limit, context) = (account.limit(), QueryContext::new(Limits::default()));
        context.attach(Reservation::new(&account));
        let mut parts = [0, 1].map(|_| ReadAhead::new(&storage, &context, 100));
        for part in &mut parts {
            assert_eq!(block_on(part.take(0, step)), Ok(0));
        }
        assert!(account.used() > limit / 8);
        let mut own = Reservation::new(&account);
        assert!(own.grow(limit + 1).is_err());
        assert!(own.grow(limit).is_ok());
        own.shrink(limit / 10);
        for part in &mut parts {
            assert_eq!(block_on(part.take(1, step)), Ok(1));
        }
        assert_eq!(account.used(), own.bytes());
        assert!(own.grow(limit / 10 + 1).is_err());
    }
}
