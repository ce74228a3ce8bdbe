//! Evaluates the function calls of a SELECT for one series, from rows or partial aggregates.
//!
//! A partial aggregate is one core's result for a window, such as its sum and count for a mean. Auxiliary
//! columns are the fields and tags that are selected outside any function call, such as `host` in
//! `SELECT max(v), host`.

mod early_termination;
mod join;
mod partials;
mod summaries;

use std::collections::BTreeMap;
use std::future::Future;
use std::ops::Range;
use std::pin::Pin;

use tidemark_engine::model::{Column, FieldType, Value};

pub(crate) use self::early_termination::EarlyTermination;
pub(crate) use self::join::join;
use self::partials::from_partials;
use crate::context::QueryContext;
use crate::error::Result;
use crate::exec::pushed::MergedPartials;
use crate::functions::fill::WindowFiller;
use crate::functions::holt_winters::{HoltWinters, forecast};
use crate::functions::reduce::{Reduce, Reducer};
use crate::functions::transform::Transformer;
use crate::functions::{Points, float_at};
use crate::plan::{CallInput, CallNode, CallPlan, Plan};
use crate::rows;
use crate::window::Windows;

/// The state of one call for one series.
pub(crate) struct CallState<'a> {
    call: &'a CallPlan,
    ascending: bool,
    stage: Stage<'a>,
}

/// The computation behind a call. `column` is the index of the input column, or `None` if the argument is
/// another call.
enum Stage<'a> {
    /// An aggregate or selector, which reduces the points of each window.
    Reduce {
        column: Option<usize>,
        /// One reducer per tag combination for `top` and `bottom` with tag arguments, otherwise a single
        /// reducer.
        reducers: BTreeMap<Vec<Vec<u8>>, Reducer>,
        aux_types: Vec<FieldType>,
        /// Seeds the random choices of `sample()`.
        seed: u64,
    },
    /// A function of consecutive points, such as `derivative`.
    Transform {
        column: Option<usize>,
        transformer: Transformer,
    },
    HoltWinters {
        options: HoltWinters,
    },
    /// An inner call, and the outer function that consumes its results.
    Nested(Box<CallState<'a>>, Box<Stage<'a>>),
    /// Results that the cores computed as partial aggregates, and their [holes](Reducer::holes).
    Precomputed(Points, Vec<usize>),
}

impl<'a> CallState<'a> {
    pub(crate) fn new(call: &'a CallPlan, plan: &Plan, aux_types: &[FieldType], seed: u64) -> Self {
        let (stage, call_input) = match &call.node {
            CallNode::Reduce { input: call_input, .. } => (
                Stage::Reduce {
                    column: input_column(call_input),
                    reducers: BTreeMap::new(),
                    aux_types: if input_column(call_input).is_some() {
                        aux_types.to_vec()
                    } else {
                        Vec::new()
                    },
                    seed,
                },
                call_input,
            ),
            CallNode::Transform { transform, input: call_input, windows } => {
                let input = input_type(call_input, plan);
                let transformer = Transformer::new(transform.clone(), *windows, plan.ascending, input);
                (Stage::Transform { column: input_column(call_input), transformer }, call_input)
            }
            CallNode::HoltWinters { params, input: call_input } => {
                (Stage::HoltWinters { options: *params }, call_input)
            }
        };
        let stage = match call_input {
            CallInput::Column(_) => stage,
            CallInput::Call(inner) => {
                Stage::Nested(Box::new(CallState::new(inner, plan, aux_types, seed)), Box::new(stage))
            }
        };
        Self { call, ascending: plan.ascending, stage }
    }

    /// Consumes rows of the series in order. `aux` holds the indexes of the auxiliary columns in `columns`.
    pub(crate) fn push(&mut self, plan: &Plan, times: &[i64], columns: &[Column], aux: &[usize]) {
        match &mut self.stage {
            Stage::Nested(inner, _) => inner.push(plan, times, columns, aux),
            stage => {
                let windows = node_windows(&self.call.node);
                // Rows outside this call's time range occur only if another call, such as `derivative`, needs
                // an extra window.
                let rows = match windows {
                    Some(windows) if (windows.start, windows.end) != plan.read_range => {
                        rows_in_range(times, windows, self.ascending)
                    }
                    _ => 0..times.len(),
                };
                push_stage(stage, self.call, plan, times, columns, aux, rows);
            }
        }
    }

    /// Returns the first non-null row that is outside the call's time range. This happens only when the call
    /// has no interval and a subquery's first window begins before the range.
    pub(crate) fn first_row_outside_range(
        &self,
        plan: &Plan,
        times: &[i64],
        columns: &[Column],
    ) -> Option<usize> {
        if let Stage::Nested(inner, _) = &self.stage {
            return inner.first_row_outside_range(plan, times, columns);
        }
        let CallNode::Reduce { input: CallInput::Column(column), windows, .. } = &self.call.node else {
            return None;
        };
        if windows.interval.is_some() || !plan.reads_subquery() {
            return None;
        }
        (0..times.len()).find(|row| {
            (times[*row] < windows.start || times[*row] > windows.end) && columns[*column].is_present(*row)
        })
    }

    /// Takes the results that are available before the series ends. Only transformations of raw fields have
    /// any.
    pub(crate) fn take_ready(&mut self) -> Option<Points> {
        match &mut self.stage {
            Stage::Transform { column: Some(_), transformer } if !transformer.out.times.is_empty() => {
                Some(transformer.out.drain())
            }
            _ => None,
        }
    }

    /// Returns whether the call has all the results that the query's LIMIT needs, so that it can stop
    /// reading.
    #[inline]
    pub(crate) fn has_enough_results(&self, plan: &Plan) -> bool {
        let results = match (&self.stage, &self.call.node) {
            (Stage::Transform { transformer, .. }, _) => Some(&transformer.out),
            // In InfluxDB, windows with too few points for a percentile can cut off the next series, so all
            // windows must be read; see `EarlyTermination`.
            (_, CallNode::Reduce { function: Reduce::Percentile(_), .. }) if !plan.has_one_series() => None,
            (Stage::Reduce { reducers, .. }, CallNode::Reduce { group_by, .. }) if group_by.is_empty() => {
                reducers.values().next().map(|reducer| &reducer.out)
            }
            _ => None,
        };
        results.is_some_and(|results| results.times.len() as u64 >= plan.rows_needed())
    }

    /// Returns the memory that the call's state holds.
    #[inline]
    pub(crate) fn bytes(&self) -> u64 {
        match &self.stage {
            Stage::Reduce { reducers, .. } => reducers.values().map(Reducer::bytes).sum(),
            Stage::Transform { transformer, .. } => transformer.out.bytes(),
            Stage::Nested(inner, _) => inner.bytes(),
            Stage::HoltWinters { .. } => 0,
            Stage::Precomputed(points, _) => points.bytes(),
        }
    }

    /// Consumes the cores' partial aggregates for the series instead of rows. Returns false if they do not
    /// determine the result.
    pub(crate) async fn push_partials(
        &mut self,
        plan: &Plan,
        partials: &MergedPartials,
        context: &QueryContext,
    ) -> Result<bool> {
        let mut state = self;
        while !matches!(state.call.node, CallNode::Reduce { .. }) {
            let Stage::Nested(inner, _) = &mut state.stage else { return Ok(false) };
            state = inner;
        }
        let Some((points, holes)) = from_partials(state.call, plan, partials, context).await? else {
            return Ok(false);
        };
        state.stage = Stage::Precomputed(points, holes);
        Ok(true)
    }

    /// Finishes the series and returns its results. If `apply_fill` is set, fills empty windows, up to
    /// `rows_needed` rows. Fails if the fill needs more than `windows_max` windows. Updates `termination` if
    /// the call must produce no results for later series. The future is boxed because calls nest.
    pub(crate) fn finish<'c>(
        self,
        apply_fill: bool,
        rows_needed: u64,
        windows_max: u64,
        termination: &'c mut EarlyTermination,
        context: &'c QueryContext,
    ) -> Pin<Box<dyn Future<Output = Result<Points>> + 'c>>
    where
        'a: 'c,
    {
        Box::pin(async move {
            let (call, ascending) = (self.call, self.ascending);
            let points =
                self.finish_unfilled(apply_fill, rows_needed, windows_max, termination, context).await?;
            match &call.node {
                CallNode::Reduce { fill: Some(fill), windows, .. } if apply_fill => {
                    let mut filler =
                        WindowFiller::new(points, *fill, *windows, ascending, windows_max, rows_needed)?;
                    filler.next(rows_needed, context).await
                }
                _ => Ok(points),
            }
        })
    }

    /// Finishes the series of a call that is the argument of another call. Returns a filler that produces the
    /// results on demand. The outer call expects to read `rows_needed` of them.
    async fn finish_argument(
        self,
        rows_needed: u64,
        windows_max: u64,
        termination: &mut EarlyTermination,
        context: &QueryContext,
    ) -> Result<WindowFiller> {
        let (call, ascending) = (self.call, self.ascending);
        termination.is_argument = true;
        let points =
            Box::pin(self.finish_unfilled(true, u64::MAX, windows_max, termination, context)).await?;
        match &call.node {
            CallNode::Reduce { fill: Some(fill), windows, .. } => {
                WindowFiller::without_nulls(points, *fill, *windows, ascending, windows_max, rows_needed)
            }
            _ => Ok(WindowFiller::unfilled(points)),
        }
    }

    /// Returns the call's results before its fill. `apply_fill` indicates whether the caller will apply the
    /// fill.
    async fn finish_unfilled(
        self,
        apply_fill: bool,
        rows_needed: u64,
        windows_max: u64,
        termination: &mut EarlyTermination,
        context: &QueryContext,
    ) -> Result<Points> {
        let Self { call, ascending, stage } = self;
        let (mut points, holes) =
            finish_stage(stage, call, ascending, rows_needed, windows_max, termination, context).await?;
        if let CallNode::Reduce { fill, windows, .. } = &call.node {
            let windows = (apply_fill && fill.is_some()).then_some(windows);
            if termination.has_other_calls && !termination.is_argument {
                termination.record_delay(&points.times, &holes, windows, ascending);
            } else if let Some(row) = termination.cutoff_row(&points.times, &holes, windows, ascending) {
                points.retain_range(0..row);
            }
        }
        Ok(points)
    }
}

/// The number of points that are processed between checks whether the query must yield the core.
const POINTS_PER_YIELD: usize = 1024;
/// Estimated cost of one point in a function, in nanoseconds.
const POINT_NS: u64 = 50;

/// Passes `points` to `push` in batches, yielding between them.
async fn push_in_batches(
    points: &Points,
    context: &QueryContext,
    mut push: impl FnMut(&[i64], &Column),
) -> Result<()> {
    for start in (0..points.times.len()).step_by(POINTS_PER_YIELD) {
        let end = (start + POINTS_PER_YIELD).min(points.times.len());
        push(&points.times[start..end], &points.values.slice(start, end));
        context.consume_cpu_budget((end - start) as u64 * POINT_NS).await?;
    }
    Ok(())
}

fn input_column(input: &CallInput) -> Option<usize> {
    match input {
        CallInput::Column(column) => Some(*column),
        CallInput::Call(_) => None,
    }
}

fn input_type(input: &CallInput, plan: &Plan) -> FieldType {
    match input {
        CallInput::Column(column) => plan.inputs[*column].kind.field_type().unwrap_or(FieldType::Float),
        CallInput::Call(inner) => inner.output,
    }
}

fn node_windows(node: &CallNode) -> Option<&Windows> {
    match node {
        CallNode::Reduce { windows, .. } | CallNode::Transform { windows, .. } => Some(windows),
        CallNode::HoltWinters { .. } => None,
    }
}

/// Returns the indexes of the sorted `times` that lie in the time range of `windows`.
fn rows_in_range(times: &[i64], windows: &Windows, ascending: bool) -> Range<usize> {
    if ascending {
        times.partition_point(|time| *time < windows.start)
            ..times.partition_point(|time| *time <= windows.end)
    } else {
        times.partition_point(|time| *time > windows.end)
            ..times.partition_point(|time| *time >= windows.start)
    }
}

/// Passes the given `rows` of a batch to a function that reads an input column.
fn push_stage(
    stage: &mut Stage<'_>,
    call: &CallPlan,
    plan: &Plan,
    times: &[i64],
    columns: &[Column],
    aux: &[usize],
    rows: Range<usize>,
) {
    match stage {
        Stage::Reduce { column: Some(column), reducers, aux_types, seed } => {
            let is_full_batch = rows == (0..times.len());
            let aux_columns: Vec<&Column> = aux.iter().map(|at| &columns[*at]).collect();
            let CallNode::Reduce { function, windows, uses_window_time, group_by, .. } = &call.node else {
                return;
            };
            let input = plan.inputs[*column].kind.field_type().unwrap_or(FieldType::Float);
            let new_reducer =
                || Reducer::new(function.clone(), *windows, *uses_window_time, input, aux_types, *seed);
            if group_by.is_empty() {
                let reducer = reducers.entry(Vec::new()).or_insert_with(new_reducer);
                if is_full_batch {
                    reducer.push(times, &columns[*column], &aux_columns);
                } else {
                    let values = rows::slice(&columns[*column], rows.clone());
                    let aux_columns: Vec<Column> =
                        aux_columns.iter().map(|column| rows::slice(column, rows.clone())).collect();
                    reducer.push(&times[rows], &values, &aux_columns.iter().collect::<Vec<_>>());
                }
                return;
            }
            // Keep the best point per tag combination and window. `finish_stage` selects among them.
            let best = if matches!(function, Reduce::Top(_)) { Reduce::Max } else { Reduce::Min };
            for row in rows {
                let key: Vec<Vec<u8>> = group_by
                    .iter()
                    .map(|at| match columns[*at].get(row) {
                        Some(Value::String(text)) => text,
                        _ => Vec::new(),
                    })
                    .collect();
                let reducer = reducers
                    .entry(key)
                    .or_insert_with(|| Reducer::new(best.clone(), *windows, false, input, aux_types, *seed));
                let values = rows::slice(&columns[*column], row..row + 1);
                if !values.is_present(0) {
                    continue;
                }
                let aux_columns: Vec<Column> =
                    aux_columns.iter().map(|column| rows::slice(column, row..row + 1)).collect();
                reducer.push(&times[row..row + 1], &values, &aux_columns.iter().collect::<Vec<_>>());
            }
        }
        Stage::Transform { column: Some(column), transformer } => {
            if rows == (0..times.len()) {
                transformer.push(times, &columns[*column]);
            } else {
                transformer.push(&times[rows.clone()], &rows::slice(&columns[*column], rows));
            }
        }
        _ => {}
    }
}

/// Returns a call's results before the fill, and an entry for each window that had points but no result. The
/// entry is the number of results before that window.
async fn finish_stage(
    stage: Stage<'_>,
    call: &CallPlan,
    ascending: bool,
    rows_needed: u64,
    windows_max: u64,
    termination: &mut EarlyTermination,
    context: &QueryContext,
) -> Result<(Points, Vec<usize>)> {
    let points = match stage {
        Stage::Precomputed(points, holes) => return Ok((points, holes)),
        Stage::Reduce { reducers, aux_types, .. } => {
            let CallNode::Reduce { function, windows, uses_window_time, group_by, .. } = &call.node else {
                return Ok((Points::empty(call.output, &[]), Vec::new()));
            };
            if group_by.is_empty() {
                let mut reducers = reducers;
                return Ok(match reducers.pop_first() {
                    None => (Points::empty(call.output, &aux_types), Vec::new()),
                    Some((_, mut reducer)) => {
                        reducer.finish();
                        (reducer.out, reducer.holes)
                    }
                });
            }
            // Apply the function to the best points of all tag combinations, in time order.
            let mut candidates = Points::empty(call.output, &aux_types);
            for mut reducer in reducers.into_values() {
                reducer.finish();
                let rows = 0..reducer.out.times.len();
                candidates.times.extend_from_slice(&reducer.out.times);
                rows::append(&mut candidates.values, &reducer.out.values, rows.clone());
                for (to, from) in candidates.aux.iter_mut().zip(&reducer.out.aux) {
                    rows::append(to, from, rows.clone());
                }
            }
            let mut order: Vec<usize> = (0..candidates.times.len()).collect();
            order.sort_by(|a, b| {
                let by_time = candidates.times[*a].cmp(&candidates.times[*b]);
                if ascending { by_time } else { by_time.reverse() }
            });
            let times: Vec<i64> = order.iter().map(|row| candidates.times[*row]).collect();
            let values = rows::take(&candidates.values, &order);
            let aux: Vec<Column> = candidates.aux.iter().map(|column| rows::take(column, &order)).collect();
            let mut reducer =
                Reducer::new(function.clone(), *windows, *uses_window_time, call.output, &aux_types, 1);
            reducer.push(&times, &values, &aux.iter().collect::<Vec<_>>());
            reducer.finish();
            reducer.out
        }
        Stage::Transform { mut transformer, .. } => {
            transformer.finish();
            transformer.out
        }
        Stage::HoltWinters { .. } => Points::empty(FieldType::Float, &[]),
        Stage::Nested(inner, outer) => {
            if let Stage::Transform { transformer, .. } = *outer {
                let points =
                    transform_call(*inner, transformer, rows_needed, windows_max, termination, context)
                        .await?;
                return Ok((points, Vec::new()));
            }
            let mut argument = inner.finish_argument(u64::MAX, windows_max, termination, context).await?;
            let points = argument.next(u64::MAX, context).await?;
            match *outer {
                Stage::HoltWinters { options } => {
                    let mut times = Vec::new();
                    let mut values = Vec::new();
                    for (row, time) in points.times.iter().enumerate() {
                        if let Some(value) = float_at(&points.values, row) {
                            times.push(*time);
                            values.push(value);
                        }
                    }
                    let mut out = Points::empty(FieldType::Float, &[]);
                    for (time, value) in forecast(options, &times, &values, context).await? {
                        out.push(time, Some(Value::Float(value)));
                    }
                    out
                }
                Stage::Reduce { .. } => {
                    let CallNode::Reduce { function, windows, uses_window_time, .. } = &call.node else {
                        return Ok((points, Vec::new()));
                    };
                    let input = points.values.field_type();
                    let mut reducer =
                        Reducer::new(function.clone(), *windows, *uses_window_time, input, &[], 1);
                    push_in_batches(&points, context, |times, values| reducer.push(times, values, &[]))
                        .await?;
                    reducer.finish();
                    reducer.out
                }
                other => {
                    let other =
                        finish_stage(other, call, ascending, rows_needed, windows_max, termination, context);
                    Box::pin(other).await?.0
                }
            }
        }
    };
    Ok((points, Vec::new()))
}

/// Passes the results of `argument` through `outermost`, and stops when `outermost` has produced
/// `rows_needed` rows. Directly nested transformations, as in `cumulative_sum(difference(mean(v)))`, run
/// batch by batch, so the innermost call fills only the windows that are needed.
async fn transform_call(
    mut argument: CallState<'_>,
    mut outermost: Transformer,
    rows_needed: u64,
    windows_max: u64,
    termination: &mut EarlyTermination,
    context: &QueryContext,
) -> Result<Points> {
    // The transformations between `argument` and `outermost`, innermost first.
    let mut pipeline = Vec::new();
    while let Stage::Nested(inner, outer) = argument.stage {
        let Stage::Transform { transformer, .. } = *outer else {
            argument.stage = Stage::Nested(inner, outer);
            break;
        };
        pipeline.insert(0, transformer);
        argument = *inner;
    }
    let mut filler = argument.finish_argument(rows_needed, windows_max, termination, context).await?;
    while let rows_left @ 1.. = rows_needed.saturating_sub(outermost.out.times.len() as u64) {
        let mut points = filler.next(rows_left.min(POINTS_PER_YIELD as u64), context).await?;
        let is_end = points.times.is_empty();
        for transformer in &mut pipeline {
            push_in_batches(&points, context, |times, values| transformer.push(times, values)).await?;
            if is_end {
                transformer.finish();
            }
            points = transformer.out.drain();
        }
        push_in_batches(&points, context, |times, values| outermost.push(times, values)).await?;
        if is_end {
            outermost.finish();
            break;
        }
    }
    Ok(outermost.out)
}
