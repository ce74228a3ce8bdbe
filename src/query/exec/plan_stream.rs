//! Runs a plan with the stream that its operator needs.

use std::pin::Pin;

use super::SelectStream;
use super::arrange::ArrangeStream;
use super::combine::CombineStream;
use super::row_stream::{Cursor, RowStream};
use crate::context::QueryContext;
use crate::error::Result;
use crate::plan::Plan;
use crate::plan::operators::Operator;
use crate::rows::RowBatch;
use crate::source::DataSource;

pub(crate) enum PlanStream<'a, D: DataSource> {
    Select(SelectStream<'a, D>),
    Combine(Box<CombineStream<'a>>),
    Arrange(Box<ArrangeStream<'a>>),
}

impl<'a, D: DataSource> PlanStream<'a, D> {
    /// `seed` seeds the random choices of `sample()`.
    pub(crate) fn new(plan: &'a Plan, storage: &'a D, context: QueryContext, seed: u64) -> Self {
        let mut sources = plan.subqueries().map(|plan| Cursor::new(plan.open(storage, &context, seed)));
        match &plan.operator {
            Operator::Select => Self::Select(SelectStream::new(plan, storage, context.clone(), seed)),
            Operator::Combine(parts) => {
                Self::Combine(Box::new(CombineStream::new(plan, parts, storage, context.clone(), seed)))
            }
            Operator::Arrange(steps) => {
                let source = sources.next().expect("an arranged plan has one source");
                Self::Arrange(Box::new(ArrangeStream::new(plan, steps, source, context.clone())))
            }
        }
    }

    /// Returns the next batch, as [`SelectStream::next`] does.
    pub(crate) async fn next(&mut self) -> Result<Option<RowBatch>> {
        match self {
            Self::Select(stream) => stream.next().await,
            _ => self.next_boxed().await,
        }
    }
}

impl<D: DataSource> RowStream for PlanStream<'_, D> {
    fn next_boxed(&mut self) -> Pin<Box<dyn Future<Output = Result<Option<RowBatch>>> + '_>> {
        match self {
            Self::Select(stream) => Box::pin(stream.next()),
            Self::Combine(stream) => Box::pin(stream.next()),
            Self::Arrange(stream) => Box::pin(stream.next()),
        }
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
