//! Runs a SELECT with computed tags; see [`crate::plan::series`].
//!
//! Each series of the source splits into *groups*, which no other series adds to. A group keeps the state of
//! its calls, or else its rows, until that series ends. The groups come in no particular order, and a
//! streamed plan may return to one.

mod partition;

use std::collections::BTreeMap;
use std::rc::Rc;

use tidemark_engine::data::Column;
use tidemark_engine::scan::order_key;
use tidemark_memory::Reservation;
use tidemark_model::{FieldType, Value};

use self::partition::{Tags, partition};
use super::calls::{CallState, join};
use super::held_rows::HeldRows;
use super::input_batch::cast;
use super::output_queue::OutputQueue;
use super::row_stream::Cursor;
use super::select_stream::window_limit_error;
use crate::context::QueryContext;
use crate::error::{Result, collision};
use crate::functions::fill::fill_columns;
use crate::functions::histogram::Histogram;
use crate::functions::steps::{PASS_NS, STEP_ROWS};
use crate::plan::Plan;
use crate::plan::operators::{Regrouping, TagOrigin};
use crate::rows::{self, RowBatch, SeriesId};

/// Estimated fixed cost of handling one column or call of a group, in nanoseconds.
const GROUP_NS: u64 = 200;
/// A streamed plan collects this many bytes of rows, or a sixteenth of its budget, to write long runs.
const STREAMED_BYTES_MAX: u64 = 16 << 20;

struct Group<'a> {
    series: Rc<SeriesId>,
    calls: Vec<CallState<'a>>,
    call_bytes: u64,
    /// Its reservation also covers the rest of the group.
    rows: HeldRows,
    row_count: u64,
    last_time: Option<i64>,
    /// The last value of each column, for `fill(previous)`.
    previous: Vec<Option<Value>>,
}

pub(super) struct RegroupStream<'a> {
    plan: &'a Plan,
    regrouping: &'a Regrouping,
    source: Cursor<'a>,
    /// The series of the source, until it has ended.
    current: Option<Rc<SeriesId>>,
    groups: BTreeMap<Tags, Group<'a>>,
    /// The size of the rows that the groups have received since they last returned any.
    collected_bytes: u64,
    ready: HeldRows,
    output: OutputQueue,
    context: QueryContext,
    seed: u64,
}

impl<'a> RegroupStream<'a> {
    pub(super) fn new(
        plan: &'a Plan,
        regrouping: &'a Regrouping,
        source: Cursor<'a>,
        context: QueryContext,
        seed: u64,
    ) -> Self {
        let ((current, groups, collected_bytes, output), ready) =
            (Default::default(), HeldRows::new(&context));
        Self { plan, regrouping, source, current, groups, collected_bytes, ready, output, context, seed }
    }

    pub(super) async fn next(&mut self) -> Result<Option<RowBatch>> {
        let next = self.try_next().await;
        if next.is_err() {
            let _cleanup = self.context.begin_cleanup();
            while let Some((_, mut group)) = self.groups.pop_first() {
                group.rows.discard(&self.context).await;
                let _ = self.context.consume_cpu_budget(GROUP_NS * (1 + group.calls.len() as u64)).await;
            }
        }
        next
    }

    async fn try_next(&mut self) -> Result<Option<RowBatch>> {
        while !self.plan.has_empty_result {
            if let Some(batch) = self.output.pop(self.plan, &self.context).await? {
                return Ok(Some(batch));
            } else if let Some(batch) = self.ready.pop() {
                self.output.push(self.plan, batch);
            } else if let Some(series) = &self.current {
                match self.source.next_if(|next| *next == **series).await? {
                    Some(batch) if self.regrouping.reads_histograms => self.push_histograms(&batch).await?,
                    Some(batch) => self.push(&batch).await?,
                    None => (self.current, self.collected_bytes) = (None, 0),
                }
            } else if let Some((_, group)) = self.groups.pop_first() {
                self.finish(group).await?;
            } else {
                let Some(series) = self.source.peek().await? else { break };
                self.current = Some(series);
            }
        }
        Ok(None)
    }

    /// Passes on a row with a count for each window and value. The points that are left have a null value.
    async fn push_histograms(&mut self, batch: &RowBatch) -> Result<()> {
        let kind = self.regrouping.types[0].field_type().unwrap_or(FieldType::Float);
        let empty = RowBatch::new(
            batch.series.clone(),
            Vec::new(),
            [FieldType::Integer, kind].map(Column::empty).into(),
        );
        let mut counts = empty.clone();
        for (row, time) in batch.times.iter().enumerate() {
            let Some(Value::Integer(mut left)) = batch.columns[0].get(row) else { continue };
            let entries = Histogram::decode(rows::text(&batch.columns[1], row).unwrap_or_default());
            for entry in entries.map(Some).chain([None]) {
                let count @ 1.. = entry.map_or(left, |[_, count]| count as i64) else { continue };
                left = left.saturating_sub(count);
                counts.times.push(*time);
                counts.columns[0].push(Some(&Value::Integer(count)));
                counts.columns[1].push(entry.and_then(|[key, _]| order_key::to_value(key, kind)).as_ref());
                if counts.times.len() == STEP_ROWS {
                    self.push(&std::mem::replace(&mut counts, empty.clone())).await?;
                }
            }
        }
        self.push(&counts).await
    }

    async fn push(&mut self, batch: &RowBatch) -> Result<()> {
        let Self { plan, regrouping, ref context, seed, .. } = *self;
        let (inputs, tags) = batch.columns.split_at(plan.inputs.len());
        let inputs =
            Vec::from_iter(inputs.iter().zip(&plan.inputs).map(|(column, it)| cast(column, it.kind)));
        // The source also returns the points that have only the fields of a computed tag.
        let fields = Vec::from_iter(inputs.iter().zip(&plan.inputs).filter(|it| it.1.kind.is_field()));
        let keeps_all = plan.subqueries().any(Plan::reads_subquery);
        let has_field = |row: &usize| keeps_all || fields.iter().any(|it| it.0.is_present(*row));
        for (tags, rows) in partition(tags, (0..batch.times.len()).filter(has_field), context).await? {
            let is_new = !self.groups.contains_key(&tags);
            let group = self.groups.entry(tags).or_insert_with_key(|computed| {
                let tags = regrouping.origins.iter().map(|origin| match *origin {
                    TagOrigin::Tag(at) => batch.series.tags[at].clone(),
                    TagOrigin::Column(at) => computed[at].clone(),
                });
                Group::new(
                    SeriesId { name: batch.series.name.clone(), tags: tags.collect() },
                    plan,
                    context,
                    seed,
                )
            });
            if is_new {
                group.rows.memory.grow(group.fixed_bytes())?;
            }
            let times = rows.iter().map(|row| batch.times[*row]).collect();
            let columns = inputs.iter().map(|column| rows::take(column, &rows)).collect();
            let mut part = RowBatch::new(group.series.clone(), times, columns);
            // INTO cannot compare the rows of different turns.
            let last_time = std::mem::replace(&mut group.last_time, part.times.last().copied());
            if regrouping.is_streamed && plan.calls.is_empty() && last_time == Some(part.times[0]) {
                let repeats = part.times.iter().take_while(|time| **time == part.times[0]).count();
                context.record_dropped(repeats as u64, || collision(part.times[0]));
                part.retain_range(repeats..part.times.len());
            }
            if !part.times.is_empty() {
                self.collected_bytes += group.push(plan, part, context).await?;
            }
            context
                .consume_cpu_budget((GROUP_NS + PASS_NS * rows.len() as u64) * (1 + inputs.len() as u64))
                .await?;
        }
        let is_full = self.collected_bytes > STREAMED_BYTES_MAX
            || (1..16 * self.collected_bytes).contains(&context.limits().budget_bytes);
        if regrouping.is_streamed && is_full {
            for group in self.groups.values_mut() {
                while let Some(batch) = group.rows.pop() {
                    self.ready.push(batch)?;
                }
                context.consume_cpu_budget(GROUP_NS).await?;
            }
            self.collected_bytes = 0;
        }
        Ok(())
    }

    async fn finish(&mut self, mut group: Group<'_>) -> Result<()> {
        let (plan, context) = (self.plan, &self.context);
        let (mut results, mut memory) = (Vec::new(), Reservation::new(context));
        for call in &mut group.calls {
            let result = call
                .finish(plan.rows_needed(), context)
                .await
                .map_err(|it| window_limit_error(it, context))?;
            memory.grow(result.points.bytes())?;
            results.push(result);
            context.consume_cpu_budget(GROUP_NS).await?;
        }
        let Some(aux) = results.first_mut().map(|first| std::mem::take(&mut first.points.aux)) else {
            self.ready = group.rows;
            return Ok(());
        };
        let (times, mut columns, _) = join(&mut results, plan, context).await?;
        columns.extend(aux);
        fill_columns(&mut columns, plan.fill, &plan.is_point_time, &mut group.previous, context).await?;
        if !times.is_empty() {
            self.output.push(plan, RowBatch::new(group.series, times, columns));
        }
        Ok(())
    }
}

impl<'a> Group<'a> {
    fn new(series: SeriesId, plan: &'a Plan, context: &QueryContext, seed: u64) -> Self {
        let aux_types = Vec::from_iter(plan.aux.iter().map(|at| plan.input_type(*at)));
        let calls = plan.calls.iter().map(|call| CallState::new(call, plan, &aux_types, seed)).collect();
        let (call_bytes, row_count, last_time, previous) = Default::default();
        Self {
            series: Rc::new(series),
            calls,
            call_bytes,
            rows: HeldRows::new(context),
            row_count,
            last_time,
            previous,
        }
    }

    /// Doubled for the half-full tree, its copy of the tags, and nested calls.
    fn fixed_bytes(&self) -> u64 {
        let names = self.series.tags.iter().chain([&self.series.name]).map(|it| size_of_val(it) + it.len());
        2 * (size_of::<Self>() + size_of_val(&*self.calls) + names.sum::<usize>()) as u64
    }

    /// Returns the size of the rows that it has kept.
    async fn push(&mut self, plan: &Plan, mut batch: RowBatch, context: &QueryContext) -> Result<u64> {
        if self.calls.is_empty() && self.row_count < plan.rows_needed() {
            self.row_count += batch.times.len() as u64;
            fill_columns(&mut batch.columns, plan.fill, &[], &mut self.previous, context).await?;
            return self.rows.append(batch);
        }
        for call in &mut self.calls {
            call.push(plan, &batch, context).await?;
        }
        self.rows.memory.shrink(self.call_bytes);
        self.call_bytes = self.calls.iter().map(CallState::bytes).sum();
        self.rows.memory.grow(self.call_bytes).map(|()| 0)
    }
}
