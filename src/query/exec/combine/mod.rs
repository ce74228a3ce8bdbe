//! Joins the results of the [parts of a query](crate::plan::combine), one group at a time.
//!
//! A group is one series of the result. Every source returns its series in the order of their groups.

mod counters;
mod lookback;
mod parts;
mod periods;
mod slices;

use std::collections::{BTreeMap, BTreeSet};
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
use crate::plan::operators::{Combination, Part, PartKind, State};
use crate::rows::{RowBatch, SeriesId};
use crate::source::DataSource;

/// The values of the date parts in GROUP BY.
type DateKey = Vec<i64>;
/// The results of each call of one part for one group.
type PartResults = Vec<(DateKey, Vec<Points>)>;

/// The memory of a group in a half-full tree, without its tags and results.
const GROUP_BYTES: u64 = 256;
/// Estimated fixed cost per call and date key, in nanoseconds.
const CALL_NS: u64 = 200;

/// Streams rows ordered by group, date key and time.
pub(crate) struct CombineStream<'a> {
    plan: &'a Plan,
    combination: &'a Combination,
    inputs: Vec<PartInput<'a>>,
    /// The results of the parts that lack some tags, by the index of the part and its own tags.
    repeated: BTreeMap<(usize, Vec<Vec<u8>>), PartResults>,
    repeated_memory: Reservation<QueryContext>,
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
            let PartKind::Counter(function, ref schedule, ref steps) = part.kind else {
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
                (Some(at), CounterFunction::Increase { .. } | CounterFunction::Rate { .. }) => {
                    let part_count = combination.parts.len();
                    let lookback = Lookback::new(source, sources[at], storage, context.clone(), part_count);
                    vec![SliceCursor::new(lookback)]
                }
                (Some(at), _) if plan.ascending => vec![open_slices(at), source],
                (Some(at), _) => vec![source, open_slices(at)],
            };
            let selected_time = schedule.as_deref().map(|it| SelectedTime::new(it, plan.windows, &context));
            let open_state = |state: &State| match state {
                State::Tag(_) => Vec::new(),
                State::Field(_, sources) => sources.iter().copied().map(open_slices).collect(),
            };
            let steps = steps.as_deref().map(|it| (it, it.states.iter().map(open_state).collect()));
            PartInput::Counter(Box::new(CounterInput { function, sources, selected_time, steps }))
        };
        let inputs = combination.parts.iter().map(open_part).collect();
        let (repeated, repeated_memory) = (BTreeMap::new(), Reservation::new(&context));
        Self { plan, combination, inputs, repeated, repeated_memory, context, output: OutputQueue::default() }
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

    /// Returns the next group of the parts that have all tags. The first call reads all of the others.
    async fn next_group(&mut self) -> Result<Option<SeriesId>> {
        let (plan, combination, context) = (self.plan, self.combination, &self.context);
        let (name, mut groups) = (combination.name.as_deref(), Vec::new());
        for (at, (part, input)) in combination.parts.iter().zip(&mut self.inputs).enumerate() {
            let Some(tags) = &part.only_tags else {
                groups.extend(input.next_group(name, plan.dimensions.len(), plan.ascending).await?);
                continue;
            };
            while let Some(group) = input.next_group(name, tags.len(), plan.ascending).await? {
                let results =
                    PartReader { plan, combination, part, group: &group, context }.read(input).await?;
                let bytes =
                    results.iter().flat_map(|it| &it.1).map(|it| it.bytes() + size_of::<Points>() as u64);
                let tag_bytes = group.tags.iter().map(|it| (size_of_val(it) + it.len()) as u64);
                self.repeated_memory.grow(GROUP_BYTES + bytes.chain(tag_bytes).sum::<u64>())?;
                self.repeated.insert((at, group.tags), results);
                context.consume_cpu_budget(CALL_NS).await?;
            }
        }
        Ok(if plan.ascending { groups.into_iter().min() } else { groups.into_iter().max() })
    }

    /// Returns a copy of the results that a part without some tags has for a group.
    async fn repeat(&self, part: usize, tags: &[usize], group: &SeriesId) -> Result<PartResults> {
        let (key, mut copy) = ((part, tags.iter().map(|at| group.tags[*at].clone()).collect()), Vec::new());
        for (key, calls) in self.repeated.get(&key).into_iter().flatten() {
            let mut copies = Vec::from_iter(calls.iter().map(|it| it.with_same_types(it.times.len())));
            for (to, from) in copies.iter_mut().zip(calls) {
                to.append_in_steps(from, 0..from.times.len(), &self.context).await?;
            }
            copy.push((key.clone(), copies));
        }
        Ok(copy)
    }

    async fn compute(&mut self, group: Rc<SeriesId>) -> Result<()> {
        let (plan, combination, context) = (self.plan, self.combination, self.context.clone());
        let types = &combination.types;
        let mut results: BTreeMap<DateKey, Vec<Points>> = BTreeMap::new();
        let mut memory = Reservation::new(&context);
        // Repeated results alone make no rows.
        let mut own_keys = BTreeSet::new();
        for (at, part) in combination.parts.iter().enumerate() {
            let reader = PartReader { plan, combination, part, group: &group, context: &context };
            let part_results = match &part.only_tags {
                None => reader.read(&mut self.inputs[at]).await?,
                Some(tags) => Box::pin(self.repeat(at, tags, &group)).await?,
            };
            for (key, points) in part_results {
                if part.only_tags.is_none() && points.iter().any(|it| !it.times.is_empty()) {
                    own_keys.insert(key.clone());
                }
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
        for (key, calls) in results.into_iter().filter(|it| own_keys.contains(&it.0)) {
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
