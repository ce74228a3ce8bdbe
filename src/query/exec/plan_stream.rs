//! Runs a plan with the stream that its operator needs.

use std::pin::Pin;

use tidemark_engine::scan::request::Groups;

use super::SelectStream;
use super::arrange::{ArrangeStream, RankStream};
use super::combine::CombineStream;
use super::contract::Contract;
use super::lags::LagStream;
use super::regroup::RegroupStream;
use super::row_stream::{Cursor, RowStream};
use super::totals::TotalsStream;
use crate::context::QueryContext;
use crate::error::Result;
use crate::plan::Plan;
use crate::plan::operators::Operator;
use crate::rows::RowBatch;
use crate::source::DataSource;

/// Estimated cost of copying a column of one series out of a run, in nanoseconds.
const SPLIT_NS: u64 = 100;

pub(crate) struct PlanStream<'a, D: DataSource> {
    plan: &'a Plan,
    stream: Stream<'a, D>,
    contract: Contract,
    context: QueryContext,
    /// The run that [`Self::next`] is splitting, and the index of its next series.
    run: Option<(RowBatch, usize)>,
}

enum Stream<'a, D: DataSource> {
    Select(SelectStream<'a, D>),
    Combine(Box<CombineStream<'a>>),
    Arrange(Box<ArrangeStream<'a>>),
    Rank(Box<RankStream<'a>>),
    Regroup(Box<RegroupStream<'a>>),
    Totals(Box<TotalsStream<'a>>),
    Lags(Box<LagStream<'a>>),
}

impl<'a, D: DataSource> PlanStream<'a, D> {
    /// `seed` seeds the random choices of `sample()`.
    pub(crate) fn new(plan: &'a Plan, storage: &'a D, context: QueryContext, seed: u64) -> Self {
        let mut sources = plan.subqueries().map(|plan| Cursor::new(plan.open(storage, &context, seed)));
        let mut source = || sources.next().expect("the operator has a source");
        let stream = match &plan.operator {
            Operator::Select => Stream::Select(SelectStream::new(plan, storage, context.clone(), seed)),
            Operator::Combine(parts) => {
                Stream::Combine(Box::new(CombineStream::new(plan, parts, storage, context.clone(), seed)))
            }
            Operator::Arrange(steps) => {
                Stream::Arrange(Box::new(ArrangeStream::new(plan, steps, source(), context.clone())))
            }
            Operator::Rank(keys) => {
                Stream::Rank(Box::new(RankStream::new(plan, keys, source(), sources.next(), context.clone())))
            }
            Operator::Regroup(tags) => {
                Stream::Regroup(Box::new(RegroupStream::new(plan, tags, source(), context.clone(), seed)))
            }
            Operator::Lags(lagged) => {
                Stream::Lags(Box::new(LagStream::new(plan, lagged, source(), context.clone())))
            }
            Operator::Totals(summed) => {
                Stream::Totals(Box::new(TotalsStream::new(plan, summed, source(), context.clone())))
            }
        };
        Self { plan, stream, contract: Contract::default(), context: context.clone(), run: None }
    }

    /// Returns the next batch of a single series.
    pub(crate) async fn next(&mut self) -> Result<Option<RowBatch>> {
        loop {
            if let Some((run, at)) = &mut self.run {
                self.context.consume_cpu_budget(SPLIT_NS * (4 + run.columns.len() as u64)).await?;
                if let Some(batch) = run.series_of_run(*at) {
                    *at += 1;
                    return Ok(Some(batch));
                }
                self.run = None;
            }
            match self.next_run().await? {
                Some(batch) if batch.run.is_some() => self.run = Some((batch, 0)),
                next => return Ok(next),
            }
        }
    }

    /// Returns the next batch, which may be a run. Do not mix with [`Self::next`].
    pub(crate) async fn next_run(&mut self) -> Result<Option<RowBatch>> {
        let batch = match &mut self.stream {
            Stream::Select(stream) => stream.next().await?,
            Stream::Combine(stream) => Box::pin(stream.next()).await?,
            Stream::Arrange(stream) => Box::pin(stream.next()).await?,
            Stream::Rank(stream) => Box::pin(stream.next()).await?,
            Stream::Regroup(stream) => Box::pin(stream.next()).await?,
            Stream::Lags(stream) => Box::pin(stream.next()).await?,
            Stream::Totals(stream) => Box::pin(stream.next()).await?,
        };
        Ok(batch.inspect(|batch| self.contract.check_output(self.plan, batch)))
    }
}

impl<D: DataSource> RowStream for PlanStream<'_, D> {
    fn next_boxed(&mut self) -> Pin<Box<dyn Future<Output = Result<Option<RowBatch>>> + '_>> {
        Box::pin(self.next())
    }

    fn next_run_boxed(&mut self) -> Pin<Box<dyn Future<Output = Result<Option<RowBatch>>> + '_>> {
        Box::pin(self.next_run())
    }

    fn take_ready(&mut self, tags: &[Vec<u8>]) -> Option<RowBatch> {
        let (batch, next) = self.run.as_mut()?;
        let run = batch.run.as_ref()?;
        let last = (*next..run.len()).take_while(|at| run.values(*at).starts_with(tags)).last()?;
        let first = std::mem::replace(next, last + 1);
        let (rows, mut parts) = (run.rows(first).start..run.rows(last).end, Groups::default());
        run.ends()[first..=last].iter().for_each(|end| parts.push([], end - rows.start));
        Some(RowBatch { series: batch.series.in_run(run, last), run: Some(parts), ..batch.slice(rows) })
    }
}

impl Plan {
    /// Returns the rows of a subquery. Nothing is read before the first batch is requested.
    pub(super) fn open<'a>(
        &'a self,
        storage: &'a impl DataSource,
        context: &QueryContext,
        seed: u64,
    ) -> Box<dyn RowStream + 'a> {
        Box::new(PlanStream::new(self, storage, context.clone(), seed))
    }
}
