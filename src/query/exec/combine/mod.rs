//! Joins the results of the [parts of a query](crate::plan::combine), one group at a time.
//!
//! A group is one series of the result. Every source returns its series in the order of their groups.

mod lookback;
mod parts;
mod periods;

use std::collections::BTreeMap;
use std::rc::Rc;

use tidemark_engine::data::{Column, ColumnData};
use tidemark_memory::Reservation;

use self::lookback::Lookback;
use self::parts::{PartInput, PartReader};
use self::periods::WindowPairs;
use super::calls::join;
use super::output_queue::OutputQueue;
use super::row_stream::Cursor;
use crate::context::QueryContext;
use crate::error::Result;
use crate::functions::Points;
use crate::functions::counter::CounterFunction;
use crate::functions::fill::fill_columns;
use crate::functions::schedule::SelectedTime;
use crate::plan::Plan;
use crate::plan::operators::{Combination, Part, PartKind};
use crate::rows::{RowBatch, SeriesId};
use crate::source::DataSource;

/// The values of the date parts in GROUP BY.
type DateKey = Vec<i64>;

/// Estimated fixed cost per call and date key, in nanoseconds.
const CALL_NS: u64 = 200;

/// Streams rows ordered by group, date key and time.
pub(crate) struct CombineStream<'a> {
    plan: &'a Plan,
    combination: &'a Combination,
    inputs: Vec<PartInput<'a>>,
    context: QueryContext,
    output: OutputQueue,
}

impl<'a> CombineStream<'a> {
    pub(super) fn new(
        plan: &'a Plan,
        combination: &'a Combination,
        storage: &'a impl DataSource,
        context: QueryContext,
        seed: u64,
    ) -> Self {
        let sources: Vec<&Plan> = plan.subqueries().collect();
        let open = |source: usize| Cursor::new(sources[source].open(storage, &context, seed));
        let open_part = |part: &'a Part| {
            let (mut source, mut earlier) = (open(part.source), part.earlier);
            if let PartKind::Counter(CounterFunction::Increase | CounterFunction::Rate { .. }, _) = part.kind
                && let Some(at) = earlier.take()
            {
                let part_count = combination.parts.len();
                let lookback = Lookback::new(source, sources[at], storage, context.clone(), part_count);
                source = Cursor::new(Box::new(lookback));
            }
            let (schedule, last_times) = match &part.kind {
                PartKind::Counter(_, schedule) => (schedule.as_deref(), None),
                PartKind::Carry { last_times, .. } => (None, last_times.map(open)),
                _ => (None, None),
            };
            let selected_time = schedule.map(|schedule| SelectedTime::new(schedule, plan.windows, &context));
            let pairs = WindowPairs::new(&context);
            PartInput { source, earlier: earlier.map(open), last_times, selected_time, pairs }
        };
        let inputs = combination.parts.iter().map(open_part).collect();
        Self { plan, combination, inputs, context, output: OutputQueue::default() }
    }

    pub(super) async fn next(&mut self) -> Result<Option<RowBatch>> {
        loop {
            if let Some(batch) = self.output.pop(self.plan, &self.context).await? {
                return Ok(Some(batch));
            }
            let Some(group) = self.next_group().await? else { return Ok(None) };
            self.compute(Rc::new(group)).await?;
        }
    }

    async fn next_group(&mut self) -> Result<Option<SeriesId>> {
        let mut groups = Vec::new();
        for source in self.inputs.iter_mut().flat_map(PartInput::cursors) {
            groups.extend(source.peek().await?.map(|series| SeriesId {
                name: self.combination.name.as_ref().unwrap_or(&series.name).clone(),
                tags: series.tags[..self.plan.dimensions.len()].to_vec(),
            }));
        }
        Ok(first_in_order(groups, self.plan))
    }

    async fn compute(&mut self, group: Rc<SeriesId>) -> Result<()> {
        let (plan, combination, context) = (self.plan, self.combination, self.context.clone());
        let types = &combination.types;
        let mut results: BTreeMap<DateKey, Vec<Points>> = BTreeMap::new();
        let mut memory = Reservation::new(&context);
        for (part, input) in combination.parts.iter().zip(&mut self.inputs) {
            let reader = PartReader { plan, combination, part, group: &group, context: &context };
            for (key, points) in reader.read(input).await? {
                let calls = results
                    .entry(key)
                    .or_insert_with(|| types.iter().map(|kind| Points::empty(*kind, &[])).collect());
                for (call, points) in part.calls.iter().zip(points) {
                    memory.grow(points.bytes() + size_of::<Points>() as u64)?;
                    calls[*call] = points;
                }
                context.consume_cpu_budget(CALL_NS * types.len() as u64).await?;
            }
        }
        for (key, calls) in results {
            self.emit(&group, &key, calls).await?;
        }
        Ok(())
    }

    async fn emit(&mut self, group: &Rc<SeriesId>, key: &[i64], calls: Vec<Points>) -> Result<()> {
        let (plan, context) = (self.plan, &self.context);
        context.consume_cpu_budget(CALL_NS * calls.len() as u64).await?;
        let mut calls = calls.into_iter().map(Into::into).collect();
        let (times, mut columns, _) = join(&mut calls, plan, context).await?;
        fill_columns(&mut columns, plan.fill, &plan.is_point_time, &mut Vec::new(), context).await?;
        columns.extend(
            key.iter()
                .map(|part| Column { data: ColumnData::Integer(vec![*part; times.len()]), present: None }),
        );
        if !times.is_empty() {
            self.output.push(self.plan, RowBatch::new(group.clone(), times, columns));
        }
        Ok(())
    }
}

fn first_in_order<T: Ord>(series: Vec<T>, plan: &Plan) -> Option<T> {
    if plan.ascending { series.into_iter().min() } else { series.into_iter().max() }
}
