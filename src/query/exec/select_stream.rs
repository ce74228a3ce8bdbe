//! [`SelectStream`], which evaluates the calls of each series, applies fill and limits, and emits chunks.
//!
//! A call is a function call in the select list. A [run](RowBatch) takes the same steps as one series, and
//! each step keeps track of the rows at which its series begin.
//!
//! Input in the order [`RowOrder::BySeries`] is buffered until it is larger than a state for each of its
//! windows. From then on, the calls fold it. If the series ends first, they get the rows merged by time.

use std::pin::pin;
use std::rc::Rc;

use futures_lite::future::or;
use tidemark_engine::data::Column;
use tidemark_engine::scan::request::Groups;
use tidemark_influxql::ast::Fill;
use tidemark_memory::Reservation;
use tidemark_model::{FieldType, Value};

use super::call_streams::CallStreams;
use super::calls::{CallState, join};
use super::input_batch::InputBatch;
use super::output_queue::OutputQueue;
use super::subquery::SeriesMerge;
use crate::context::{FILLED_WINDOW_BYTES, QueryContext};
use crate::error::{QueryError, Result};
use crate::functions::Points;
use crate::functions::fill::{StringCopies, carry_forward, fill_absent};
use crate::functions::results::Results;
use crate::plan::{Plan, RowOrder};
use crate::rows::{self, RowBatch, SeriesId};
use crate::source::DataSource;

/// Estimated cost of one row in one call, in nanoseconds.
const CALL_NS: u64 = 20;
/// Estimated fixed cost per call and series, in nanoseconds.
const CALL_SETUP_NS: u64 = 200;

/// Streams the rows of one SELECT, ordered by measurement, tags and time.
pub(crate) struct SelectStream<'a, D: DataSource> {
    plan: &'a Plan,
    context: QueryContext,
    /// Seeds the random choices of `sample()`.
    seed: u64,
    streams: CallStreams<'a, D>,
    current_series: Option<SeriesState<'a>>,
    aux_types: Vec<FieldType>,
    /// Empty lists whose capacity is reused from one series to the next.
    spare_calls: Vec<CallState<'a>>,
    spare_results: Vec<Results>,
    output: OutputQueue,
    may_fold: bool,
    ended: bool,
}

/// The state of the current series or run.
struct SeriesState<'a> {
    series: Rc<SeriesId>,
    run: Option<Groups>,
    /// True if the remaining input of the series is ignored.
    is_limit_reached: bool,
    calls: Vec<CallState<'a>>,
    /// The memory of `calls`.
    memory: Reservation<QueryContext>,
    /// If the input was truncated, its first incomplete window and the number of windows of the subquery.
    truncation: Option<(i64, u64)>,
    /// The input, until the calls begin to fold it.
    buffered: Option<Box<SeriesMerge>>,
    /// Rows that OFFSET must still skip.
    offset_left: u64,
    /// Rows still allowed by LIMIT, starting at `u64::MAX` if there is no limit.
    limit_left: u64,
    /// The last value of each column, for `fill(previous)`.
    previous_values: Vec<Option<Value>>,
}

impl SeriesState<'_> {
    /// Passes rows to the listed calls.
    async fn push(
        &mut self,
        plan: &Plan,
        calls: &[usize],
        batch: &RowBatch,
        context: &QueryContext,
    ) -> Result<()> {
        context.consume_cpu_budget(CALL_SETUP_NS * calls.len() as u64).await?;
        for &at in calls {
            if !self.calls[at].has_enough_results(plan) {
                self.calls[at].push(plan, batch, context).await?;
            }
        }
        self.memory.resize(self.calls.iter().map(CallState::bytes).sum())
    }

    /// Buffers rows, and begins to fold if that takes less memory or if the calls read separate streams.
    async fn buffer(
        &mut self,
        plan: &Plan,
        calls: &[usize],
        batch: RowBatch,
        context: &QueryContext,
    ) -> Result<()> {
        let Some(buffered) = &mut self.buffered else { return Ok(()) };
        buffered.push(batch, 0, None, context).await?;
        let reducers: Vec<_> = self.calls.iter_mut().filter_map(CallState::reducer).collect();
        let window_bytes: u64 = reducers.iter().map(|reducer| reducer.window_bytes()).sum();
        let fold_bytes = plan.windows.distance(buffered.span.0, buffered.span.1) * i128::from(window_bytes);
        // The estimate is too high if most windows are empty, so the buffer must leave room to try.
        let is_full = (1..buffered.bytes * 5 / 2).contains(&context.limits().budget_bytes);
        if fold_bytes < buffered.bytes.into() || is_full || calls.len() < plan.calls.len() {
            reducers.into_iter().for_each(|reducer| reducer.keep_windows_open(plan.ascending));
            self.flush(plan, calls, context).await?;
        }
        Ok(())
    }

    /// Passes the buffered rows to the listed calls, and ends the buffering.
    async fn flush(&mut self, plan: &Plan, calls: &[usize], context: &QueryContext) -> Result<()> {
        while let Some(buffered) = &mut self.buffered {
            if let Some(batch) = buffered.pop(&self.series, context).await? {
                self.push(plan, calls, &batch, context).await?;
            } else if let Some(buffered) = self.buffered.take() {
                buffered.close(context).await;
            }
        }
        Ok(())
    }

    /// Applies `fill(previous)` to the nulls of rows.
    async fn carry_forward(
        &mut self,
        columns: &mut [Column],
        splits: &[usize],
        context: &QueryContext,
    ) -> Result<()> {
        let mut copies = StringCopies::default();
        for (column, previous) in columns.iter_mut().zip(&mut self.previous_values) {
            carry_forward(column, splits, previous, &mut copies, context).await?;
        }
        Ok(())
    }

    /// Frees the state in steps, after an error.
    async fn discard(&mut self, context: &QueryContext) {
        if let Some(buffered) = self.buffered.take() {
            buffered.close(context).await;
        }
        for reducer in self.calls.iter_mut().filter_map(CallState::reducer) {
            reducer.discard(context).await;
        }
    }
}

impl<'a, D: DataSource> SelectStream<'a, D> {
    pub(crate) fn new(plan: &'a Plan, storage: &'a D, context: QueryContext, seed: u64) -> Self {
        let streams = CallStreams::new(plan, storage, &context, seed);
        Self {
            plan,
            context,
            seed,
            streams,
            current_series: None,
            aux_types: plan.aux.iter().map(|at| plan.input_type(*at)).collect(),
            spare_calls: Vec::new(),
            spare_results: Vec::new(),
            output: OutputQueue::default(),
            may_fold: !plan.calls.is_empty() && plan.input_order() == RowOrder::BySeries,
            ended: false,
        }
    }

    /// Returns the next batch. Its columns are the plan's outputs. No rows follow an error.
    ///
    /// This future is created for every batch, so the large futures that start scans are boxed.
    pub(crate) async fn next(&mut self) -> Result<Option<RowBatch>> {
        let context = self.context.clone();
        let next = or(pin!(self.produce_batch()), async { Err(context.canceled().await) }).await;
        if next.is_err() {
            // Dropping thousands of open scans at once would stall the core.
            let _cleanup = context.begin_cleanup();
            Box::pin(self.streams.close()).await;
            if let Some(state) = &mut self.current_series {
                Box::pin(state.discard(&context)).await;
            }
        }
        next
    }

    /// Reads input until an output batch is ready or the input ends.
    async fn produce_batch(&mut self) -> Result<Option<RowBatch>> {
        loop {
            if let Some(batch) = self.output.pop(self.plan, &self.context).await? {
                return Ok(Some(batch));
            }
            if self.ended {
                return Ok(None);
            }
            self.context.check()?;
            match self.streams.next().await? {
                Some((calls, batch)) => {
                    self.process_batch(&calls, batch).await?;
                    self.skip_beyond_limit();
                    if self.current_series.as_ref().is_some_and(|state| state.run.is_some()) {
                        self.finish_series().await?;
                    }
                }
                None => {
                    self.finish_series().await?;
                    self.ended = true;
                }
            }
        }
    }

    /// Processes a batch for the calls listed in `call_indexes`.
    async fn process_batch(&mut self, call_indexes: &[usize], batch: InputBatch) -> Result<()> {
        if batch.is_run() || self.current_series.as_ref().is_none_or(|state| state.series != *batch.series())
        {
            self.finish_series().await?;
            self.begin_series(batch.series().clone());
            self.context.consume_cpu_budget(CALL_SETUP_NS * self.plan.calls.len() as u64).await?;
        }
        let Some(state) = &mut self.current_series else { return Ok(()) };
        if state.is_limit_reached {
            return Ok(());
        }
        let plan = self.plan;
        match batch {
            InputBatch::Partials { series, partials } => {
                let windows = partials.windows.len() as u64;
                for call in &mut state.calls {
                    if !call.push_partials(plan, &partials, &self.context).await? {
                        self.current_series = None;
                        self.streams.read_rows_of(series, &partials);
                        return Ok(());
                    }
                    self.context.consume_cpu_budget(CALL_SETUP_NS + CALL_NS * windows).await?;
                }
                self.context.count_points(windows)?;
                state.run = partials.run;
            }
            InputBatch::Truncated { time, windows, .. } => {
                if plan.calls.is_empty() || !plan.calls.iter().all(|call| call.node.ignores_later_windows()) {
                    return Err(truncation_error(windows, &self.context));
                }
                // Of several copies of the subquery, the one that ends first counts.
                let end = plan.windows.start_of(time);
                if state.truncation.is_none_or(|(other, _)| (end < other) == plan.ascending) {
                    state.truncation = Some((end, windows));
                }
            }
            InputBatch::Rows(batch) => {
                self.context.count_points(batch.times.len() as u64)?;
                if plan.calls.is_empty() {
                    let splits = rows::splits(batch.run.as_ref()).to_vec();
                    state.run = batch.run;
                    // The inputs are exactly the auxiliary columns.
                    return self.emit(batch.times, batch.columns, splits).await;
                }
                if state.buffered.is_some() {
                    return Box::pin(state.buffer(plan, call_indexes, batch, &self.context)).await;
                }
                state.push(plan, call_indexes, &batch, &self.context).await?;
                if self.may_fold
                    && let Some(more) = self.streams.take_unordered()
                {
                    self.context.count_points(more.times.len() as u64)?;
                    state.push(plan, call_indexes, &more, &self.context).await?;
                }
                state.run = batch.run;
                if let ([call], None) = (state.calls.as_mut_slice(), &state.run)
                    && let Some(points) = call.take_ready()
                {
                    return self.emit(points.times, vec![points.values], Vec::new()).await;
                }
            }
        }
        Ok(())
    }

    /// Skips the remaining rows of the current series once its LIMIT is reached.
    fn skip_beyond_limit(&mut self) {
        let Some(state) = self.current_series.as_mut().filter(|state| !state.is_limit_reached) else {
            return;
        };
        let has_results = |call: &CallState<'_>| call.has_enough_results(self.plan);
        if state.limit_left == 0 || (!state.calls.is_empty() && state.calls.iter().all(has_results)) {
            state.is_limit_reached = true;
            // Without GROUP BY tags the measurement has only one series, so the scan can stop.
            if self.plan.dimensions.is_empty() && self.streams.can_skip_source() {
                self.streams.skip_source();
            }
        }
    }

    fn begin_series(&mut self, series: Rc<SeriesId>) {
        let plan = self.plan;
        let mut calls = std::mem::take(&mut self.spare_calls);
        calls.extend(plan.calls.iter().map(|call| CallState::new(call, plan, &self.aux_types, self.seed)));
        self.current_series = Some(SeriesState {
            series,
            run: None,
            is_limit_reached: false,
            calls,
            memory: Reservation::new(&self.context),
            truncation: None,
            buffered: self.may_fold.then(|| Box::new(SeriesMerge::new(plan, RowOrder::Time, &self.context))),
            offset_left: plan.offset,
            limit_left: if plan.limit == 0 { u64::MAX } else { plan.limit },
            previous_values: vec![
                None;
                if plan.fill == Fill::Previous {
                    plan.calls.len() + plan.selected_aux_count
                } else {
                    0
                }
            ],
        });
    }

    /// Computes and emits the remaining results of the current series, if there is one.
    async fn finish_series(&mut self) -> Result<()> {
        let Some(state) = &mut self.current_series else { return Ok(()) };
        if state.buffered.is_some() {
            Box::pin(state.flush(self.plan, &Vec::from_iter(0..self.plan.calls.len()), &self.context))
                .await?;
        }
        let mut calls = std::mem::take(&mut state.calls);
        if calls.is_empty() {
            self.current_series = None;
            return Ok(());
        }
        let rows_needed = self.plan.rows_needed();
        let mut call_results = std::mem::take(&mut self.spare_results);
        let mut result_bytes = 0;
        for call in &mut calls {
            let result = call.finish(rows_needed, &self.context).await;
            let results = result.map_err(|error| window_limit_error(error, &self.context))?;
            let points = &results.points;
            if let Some((end, windows)) = state.truncation {
                let last =
                    points.times.get(rows_needed as usize - 1).map(|at| self.plan.windows.start_of(*at));
                if last.is_none_or(|last| if self.plan.ascending { last >= end } else { last <= end }) {
                    return Err(truncation_error(windows, &self.context));
                }
            }
            // `windows_max` bounds only one call. The values replace the state that is already counted, and
            // the join keeps only one list of timestamps.
            result_bytes += rows::column_bytes(&points.values);
            self.context.check_memory(result_bytes.saturating_sub(state.memory.bytes()))?;
            call_results.push(results);
            self.context.consume_cpu_budget(CALL_SETUP_NS).await?;
        }
        calls.clear();
        self.spare_calls = calls;
        state.memory.shrink(state.memory.bytes());
        let has_several_calls = call_results.len() > 1;
        if has_several_calls && self.plan.limits_each_call {
            for results in &mut call_results {
                results.retain_in_each(self.plan.offset..rows_needed, &self.context).await?;
            }
            (state.offset_left, state.limit_left) = (0, u64::MAX);
        }
        let mut aux = Vec::new();
        if call_results.len() == 1 && !self.plan.aux.is_empty() {
            aux = std::mem::take(&mut call_results[0].points.aux);
            if aux.len() < self.plan.aux.len() {
                aux = self
                    .plan
                    .aux
                    .iter()
                    .map(|_| rows::absent(None, call_results[0].points.times.len()))
                    .collect();
            }
        }
        let (times, mut columns, splits) = join(&mut call_results, self.plan, &self.context).await?;
        self.spare_results = call_results;
        columns.extend(aux);
        if has_several_calls && state.offset_left > 0 {
            // The skipped rows supply previous values to the calls that lack a row.
            state.carry_forward(&mut columns, &splits, &self.context).await?;
            state.previous_values.fill(None);
        }
        self.emit(times, columns, splits).await?;
        self.current_series = None;
        Ok(())
    }

    /// Applies OFFSET and LIMIT to rows of the current series, fills their nulls and queues them.
    async fn emit(
        &mut self,
        mut times: Vec<i64>,
        mut columns: Vec<Column>,
        mut splits: Vec<usize>,
    ) -> Result<()> {
        let Some(state) = &mut self.current_series else { return Ok(()) };
        // A run is emitted at once, so each of its series has the whole OFFSET and LIMIT left.
        let kept = state.offset_left..state.offset_left.saturating_add(state.limit_left);
        state.offset_left = state.offset_left.saturating_sub(times.len() as u64);
        if kept.start > 0 || kept.end < times.len() as u64 {
            let points = Points { times, values: columns.remove(0), aux: columns };
            let mut results = Results { points, splits };
            results.retain_in_each(kept, &self.context).await?;
            (times, columns, splits) = (results.points.times, results.points.aux, results.splits);
            columns.insert(0, results.points.values);
        }
        state.limit_left = state.limit_left.saturating_sub(times.len() as u64);
        if times.is_empty() {
            return Ok(());
        }
        // As in InfluxDB, the points that OFFSET skips in a raw query supply no previous values.
        fill_absent(&mut columns, self.plan.fill, &self.plan.is_point_time, &self.context).await?;
        state.carry_forward(&mut columns, &splits, &self.context).await?;
        let mut batch = RowBatch::new(state.series.clone(), times, columns);
        if let Some(run) = state.run.take() {
            batch.set_run(run, &splits);
        }
        self.output.push(self.plan, batch);
        Ok(())
    }
}

/// Returns the error of a query that needs more than the prefix of a subquery that fills `windows` windows.
fn truncation_error(windows: u64, context: &QueryContext) -> QueryError {
    let max = context.limits().windows_max();
    window_limit_error(QueryError::TooManyBuckets { requested: windows, max }, context)
}

/// Converts a "too many windows" error to a memory error if `windows_max` comes from the memory budget rather
/// than from `max-select-buckets`.
pub(super) fn window_limit_error(error: QueryError, context: &QueryContext) -> QueryError {
    let limits = context.limits();
    let windows_max = limits.windows_max();
    match error {
        QueryError::TooManyBuckets { requested, max } if max == windows_max && max != limits.buckets_max => {
            QueryError::MemoryLimitExceeded {
                requested: requested.saturating_mul(FILLED_WINDOW_BYTES),
                max: limits.budget_bytes,
            }
        }
        other => other,
    }
}
