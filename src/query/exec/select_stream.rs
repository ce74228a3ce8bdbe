//! [`SelectStream`], which evaluates the calls of each series, applies fill and limits, and emits chunks.
//!
//! A call is a function call in the select list. A subquery is regrouped if it groups by more tags than its
//! outer query; several of its series (inner series) are then merged into one outer series.

use std::pin::pin;
use std::rc::Rc;

use futures_lite::future::or;
use tidemark_engine::model::{Column, FieldType, Value};
use tidemark_influxql::ast::Fill;

use super::call_streams::CallStreams;
use super::calls::{CallState, EarlyTermination, join};
use super::input_batch::InputBatch;
use super::output_queue::{CELL_NS, OutputQueue};
use super::regroup::{self, Regrouper};
use crate::context::{FILLED_WINDOW_BYTES, QueryContext};
use crate::error::{QueryError, Result};
use crate::functions::Points;
use crate::functions::fill::{StringCopies, carry_forward, fill_absent};
use crate::plan::{CallInput, CallNode, CallPlan, Plan};
use crate::rows::{self, RowBatch, SeriesId};
use crate::source::DataSource;

/// Estimated cost of one row in one call, in nanoseconds.
const CALL_NS: u64 = 20;
/// Estimated fixed cost per call and series, in nanoseconds.
const CALL_SETUP_NS: u64 = 200;

/// Streams the rows of one SELECT, ordered by measurement, outer tags and time.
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
    spare_results: Vec<Points>,
    output: OutputQueue,
    regrouper: Regrouper,
    /// For each call, whether and where InfluxDB would cut off its output, for example after windows with too
    /// few points for a percentile. Carries over between series; see [`CallState::first_row_outside_range`]
    /// and [`CallState::finish`].
    terminations: Vec<EarlyTermination>,
    ended: bool,
}

/// The state of the current series.
struct SeriesState<'a> {
    series: Rc<SeriesId>,
    /// True if the remaining input of the series is ignored.
    is_limit_reached: bool,
    calls: Vec<CallState<'a>>,
    /// The memory of `calls` that is currently counted against the query's budget.
    tracked_bytes: i64,
    /// Rows that OFFSET must still skip.
    offset_left: u64,
    /// Rows still allowed by LIMIT, starting at `u64::MAX` if there is no limit.
    limit_left: u64,
    /// The last value of each raw field, for `fill(previous)`.
    previous_values: Vec<Option<Value>>,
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
            regrouper: Regrouper::default(),
            terminations: vec![EarlyTermination::new(plan.calls.len() > 1); plan.calls.len()],
            ended: false,
        }
    }

    /// Returns the next batch. Its columns are the plan's outputs and its tags are the GROUP BY tags of the
    /// query that reads it. No rows follow an error.
    ///
    /// This future is created for every batch, so the large futures that start scans are boxed.
    pub(crate) async fn next(&mut self) -> Result<Option<RowBatch>> {
        let context = self.context.clone();
        let next = or(pin!(self.produce_batch()), async { Err(context.canceled().await) }).await;
        if next.is_err() {
            // Dropping thousands of open scans at once would stall the core.
            let _cleanup = context.begin_cleanup();
            Box::pin(self.streams.close()).await;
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
                }
                None => {
                    self.finish_series().await?;
                    if self.plan.is_regrouped() {
                        self.flush_regrouped().await?;
                    }
                    self.ended = true;
                }
            }
        }
    }

    /// Processes a batch for the calls listed in `call_indexes`.
    async fn process_batch(&mut self, call_indexes: &[usize], batch: InputBatch) -> Result<()> {
        if self.current_series.as_ref().is_none_or(|state| state.series != *batch.series()) {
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
                for (call, termination) in state.calls.iter_mut().zip(&self.terminations) {
                    if !termination.is_ended && !call.push_partials(plan, &partials, &self.context).await? {
                        self.current_series = None;
                        self.streams.read_rows_of(series, &partials);
                        return Ok(());
                    }
                    self.context.consume_cpu_budget(CALL_SETUP_NS + CALL_NS * windows).await?;
                }
                self.context.count_points(windows)?;
            }
            InputBatch::Truncated { windows, .. } => {
                let max = self.context.limits().windows_max();
                let error = QueryError::TooManyBuckets { requested: windows, max };
                return Err(window_limit_error(error, &self.context));
            }
            InputBatch::Rows(batch) => {
                self.context.count_points(batch.times.len() as u64)?;
                if plan.calls.is_empty() {
                    return self.emit_raw(batch).await;
                }
                self.context.consume_cpu_budget(CALL_SETUP_NS * call_indexes.len() as u64).await?;
                for &at in call_indexes {
                    let (call, termination) = (&mut state.calls[at], &mut self.terminations[at]);
                    if termination.is_ended || call.has_enough_results(plan) {
                        continue;
                    }
                    match call.first_row_outside_range(plan, &batch.times, &batch.columns) {
                        None => call.push(plan, &batch.times, &batch.columns, &self.context).await?,
                        Some(row) => {
                            // A subquery's window may begin before the time range. InfluxDB ends the call's
                            // output there.
                            termination.is_ended = true;
                            let before = batch.slice(0..row);
                            call.push(plan, &before.times, &before.columns, &self.context).await?;
                        }
                    }
                }
                let used_bytes: u64 = state.calls.iter().map(CallState::bytes).sum();
                let change = used_bytes as i64 - state.tracked_bytes;
                state.tracked_bytes = used_bytes as i64;
                self.context.track_memory(change)?;
                // A regrouped subquery buffers its results anyway. Leave them in the call, so that
                // `has_enough_results` counts them.
                if !plan.is_regrouped()
                    && let [call] = state.calls.as_mut_slice()
                    && let Some(points) = call.take_ready()
                {
                    return self.emit_within_limit(points.times, vec![points.values]).await;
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
            is_limit_reached: false,
            calls,
            tracked_bytes: 0,
            offset_left: plan.offset,
            limit_left: if plan.limit == 0 { u64::MAX } else { plan.limit },
            previous_values: vec![None; if plan.fill == Fill::Previous { plan.aux.len() } else { 0 }],
        });
    }

    /// Fills and emits the rows of a query that has no calls.
    async fn emit_raw(&mut self, batch: RowBatch) -> Result<()> {
        let plan = self.plan;
        // Without calls, the inputs are exactly the auxiliary columns.
        let RowBatch { mut times, columns: mut aux_columns, .. } = batch;
        // As in InfluxDB, the rows that OFFSET skips supply no previous values.
        self.apply_limit(&mut times, &mut aux_columns).await?;
        fill_absent(&mut aux_columns, plan.fill, &self.context).await?;
        if let Some(state) = &mut self.current_series {
            let mut copies = StringCopies::default();
            for (column, previous) in
                aux_columns.iter_mut().zip(&mut state.previous_values).take(plan.selected_aux_count)
            {
                carry_forward(column, previous, &mut copies, &self.context).await?;
            }
        }
        self.emit_all(times, aux_columns).await
    }

    /// Computes and emits the remaining results of the current series, if there is one.
    async fn finish_series(&mut self) -> Result<()> {
        let Some(state) = &mut self.current_series else { return Ok(()) };
        let mut calls = std::mem::take(&mut state.calls);
        let tracked_bytes = std::mem::take(&mut state.tracked_bytes);
        if calls.is_empty() {
            self.current_series = None;
            return Ok(());
        }
        let apply_fill = regroup::deferred_fill(self.plan).is_none();
        let rows_needed = self.plan.rows_needed();
        let mut call_results = std::mem::take(&mut self.spare_results);
        let mut result_bytes = 0;
        for (call, termination) in calls.iter_mut().zip(&mut self.terminations) {
            let result = call.finish(apply_fill, rows_needed, termination, &self.context).await;
            let points = result.map_err(|error| window_limit_error(error, &self.context))?;
            // `windows_max` bounds only one call. The values replace the state that is already counted, and
            // the join keeps only one list of timestamps.
            result_bytes += rows::column_bytes(&points.values);
            self.context.check_memory(result_bytes.saturating_sub(tracked_bytes as u64))?;
            call_results.push(points);
            self.context.consume_cpu_budget(CALL_SETUP_NS).await?;
        }
        calls.clear();
        self.spare_calls = calls;
        self.context.track_memory(-tracked_bytes)?;
        // OFFSET and LIMIT apply to each call's results before the calls are joined into rows. There are two
        // exceptions. A single transformation of a raw field has already emitted rows, so `emit_within_limit`
        // continues counting them. Regrouped series are limited after they are combined.
        let is_streamed = matches!(
            self.plan.calls.as_slice(),
            [CallPlan { node: CallNode::Transform { input: CallInput::Column(_), .. }, .. }]
        );
        if !is_streamed && !self.plan.is_regrouped() {
            for points in &mut call_results {
                points
                    .retain_range(regroup::limit_range(self.plan, points.times.len()), &self.context)
                    .await?;
            }
        }
        let mut aux = Vec::new();
        if call_results.len() == 1 && !self.plan.aux.is_empty() {
            aux = std::mem::take(&mut call_results[0].aux);
            if aux.len() < self.plan.aux.len() {
                aux = self.plan.aux.iter().map(|_| rows::absent(None, call_results[0].times.len())).collect();
            }
        }
        let (times, mut columns) =
            join(&mut call_results, &mut self.terminations, self.plan, &self.context).await?;
        self.spare_results = call_results;
        columns.extend(aux);
        fill_absent(&mut columns, self.plan.fill, &self.context).await?;
        if self.plan.fill == Fill::Previous {
            let mut copies = StringCopies::default();
            for column in &mut columns {
                carry_forward(column, &mut None, &mut copies, &self.context).await?;
            }
        }
        if is_streamed && !self.plan.is_regrouped() {
            self.emit_within_limit(times, columns).await?;
        } else {
            self.emit_all(times, columns).await?;
        }
        self.current_series = None;
        Ok(())
    }

    /// Emits rows of the current series, applying OFFSET and LIMIT.
    async fn emit_within_limit(&mut self, mut times: Vec<i64>, mut columns: Vec<Column>) -> Result<()> {
        self.apply_limit(&mut times, &mut columns).await?;
        self.emit_all(times, columns).await
    }

    /// Removes the rows of the current series that OFFSET and LIMIT exclude.
    async fn apply_limit(&mut self, times: &mut Vec<i64>, columns: &mut [Column]) -> Result<()> {
        let Some(state) = &mut self.current_series else { return Ok(()) };
        let skip = (times.len() as u64).min(state.offset_left) as usize;
        state.offset_left -= skip as u64;
        let count = ((times.len() - skip) as u64).min(state.limit_left) as usize;
        state.limit_left -= count as u64;
        if count < times.len() {
            self.context.consume_cpu_budget(CELL_NS * columns.len() as u64).await?;
            *times = times[skip..skip + count].to_vec();
            columns.iter_mut().for_each(|column| *column = rows::slice(column, skip..skip + count));
        }
        Ok(())
    }

    /// Passes rows of the current series to the regrouper, or queues them. Ignores OFFSET and LIMIT.
    async fn emit_all(&mut self, times: Vec<i64>, columns: Vec<Column>) -> Result<()> {
        let Some(series) = self.current_series.as_ref().map(|state| state.series.clone()) else {
            return Ok(());
        };
        if times.is_empty() {
            return Ok(());
        }
        if self.plan.is_regrouped() {
            if !self.regrouper.is_same_outer_series(self.plan, &series) {
                self.flush_regrouped().await?;
            }
            let bytes = self.regrouper.push(RowBatch { series, times, columns }, &self.context)?;
            return self.context.track_memory(bytes as i64);
        }
        self.output.push(RowBatch { series, times, columns });
        Ok(())
    }

    /// Merges the buffered inner series into one outer series and queues it for output.
    async fn flush_regrouped(&mut self) -> Result<()> {
        let regrouper = std::mem::take(&mut self.regrouper);
        let (buffered_bytes, sort_bytes) = (regrouper.bytes() as i64, regrouper.sort_bytes() as i64);
        self.context.track_memory(sort_bytes)?;
        let finished = Box::pin(regrouper.finish(self.plan, &self.context)).await;
        self.context.track_memory(-buffered_bytes - sort_bytes)?;
        if let Some(mut rows) = finished.map_err(|error| window_limit_error(error, &self.context))? {
            rows.charge()?;
            self.output.push_regrouped(rows);
        }
        Ok(())
    }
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
