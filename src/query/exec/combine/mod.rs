//! Joins the results of the [parts of a query](crate::plan::combine), one group at a time.
//!
//! A group is one series of the result. Every source returns its series in the order of their groups.

mod counters;
mod lookback;
mod parts;
mod periods;
mod slices;

use std::collections::BTreeMap;
use std::rc::Rc;

use tidemark_engine::data::{Column, ColumnData};
use tidemark_memory::Reservation;

use self::counters::CounterInput;
use self::lookback::Lookback;
use self::parts::{PartInput, PartReader, RowInput};
use self::periods::WindowPairs;
use self::slices::SliceCursor;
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
        let open_slices = |at: usize| SliceCursor::new(sources[at].open(storage, &context, seed));
        let open_part = |part: &'a Part| {
            let PartKind::Counter(function, ref schedule) = part.kind else {
                let last_times = match part.kind {
                    PartKind::Carry { last_times, .. } => last_times.map(open),
                    _ => None,
                };
                let (source, earlier) = (open(part.source), part.earlier.map(open));
                let pairs = WindowPairs::new(&context);
                return PartInput::Rows(Box::new(RowInput { source, earlier, last_times, pairs }));
            };
            let source = open_slices(part.source);
            let sources = match (part.earlier, function) {
                (None, _) => vec![source],
                (Some(at), CounterFunction::Increase | CounterFunction::Rate { .. }) => {
                    let part_count = combination.parts.len();
                    let lookback = Lookback::new(source, sources[at], storage, context.clone(), part_count);
                    vec![SliceCursor::new(lookback)]
                }
                (Some(at), _) if plan.ascending => vec![open_slices(at), source],
                (Some(at), _) => vec![source, open_slices(at)],
            };
            let selected_time = schedule.as_deref().map(|it| SelectedTime::new(it, plan.windows, &context));
            PartInput::Counter(Box::new(CounterInput { function, sources, selected_time }))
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
        let (mut groups, width) = (Vec::new(), self.plan.dimensions.len());
        let group = |name: &[u8], tags| SeriesId {
            name: self.combination.name.as_deref().unwrap_or(name).to_vec(),
            tags,
        };
        for input in &mut self.inputs {
            match input {
                PartInput::Rows(input) => {
                    for source in input.cursors() {
                        groups.extend(
                            source.peek().await?.map(|it| group(&it.name, it.tags[..width].to_vec())),
                        );
                    }
                }
                PartInput::Counter(input) => {
                    for source in &mut input.sources {
                        let Some(head) = source.peek().await? else { continue };
                        groups.push(group(head.name(), head.tags().take(width).map(Vec::from).collect()));
                    }
                }
            }
        }
        Ok(if self.plan.ascending { groups.into_iter().min() } else { groups.into_iter().max() })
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
