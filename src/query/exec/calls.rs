//! Evaluates the function calls of a SELECT for one series, from rows or partial aggregates.
//!
//! A partial aggregate is one core's result for a window, such as its sum and count for a mean. Auxiliary
//! columns are the fields and tags that are selected outside any function call, such as `host` in
//! `SELECT max(v), host`.

use std::collections::BTreeMap;
use std::future::Future;
use std::ops::Range;
use std::pin::Pin;

use tidemark_engine::model::{Column, ColumnData, FieldType, Value};
use tidemark_engine::scan::request::{PartialColumn, PartialKind};
use tidemark_influxql::ast::Fill;

use crate::control::Control;
use crate::error::Result;
use crate::functions::fill::{self, Filler};
use crate::functions::holt_winters::{HoltWinters, forecast};
use crate::functions::reduce::{Reduce, Reducer, spread};
use crate::functions::transform::Transformer;
use crate::functions::{Points, float_at};
use crate::plan::partials::Partials;
use crate::plan::{CallInput, CallNode, CallPlan, Plan};
use crate::rows;
use crate::window::{MIN_TIME, Windows};

/// The state of one call for one series.
pub(crate) struct CallState<'a> {
    plan: &'a CallPlan,
    ascending: bool,
    stage: Stage<'a>,
}

enum Stage<'a> {
    Reduce {
        column: Option<usize>,
        /// One reducer per tag combination for `top` and `bottom` with tag arguments, otherwise a single
        /// reducer.
        reducers: BTreeMap<Vec<Vec<u8>>, Reducer>,
        aux_types: Vec<FieldType>,
        seed: u64,
    },
    Transform {
        column: Option<usize>,
        transformer: Transformer,
    },
    HoltWinters {
        options: HoltWinters,
    },
    Nested(Box<CallState<'a>>, Box<Stage<'a>>),
    /// Results that the cores computed as partial aggregates.
    Precomputed(Points),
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
        Self { plan: call, ascending: plan.ascending, stage }
    }

    /// Consumes rows of the series in order. `aux` holds the positions of the auxiliary inputs.
    pub(crate) fn push(&mut self, plan: &Plan, times: &[i64], columns: &[Column], aux: &[usize]) {
        match &mut self.stage {
            Stage::Nested(inner, _) => inner.push(plan, times, columns, aux),
            stage => {
                let windows = node_windows(&self.plan.node);
                // Rows outside the range occur only if the scan was extended for another call.
                let rows = match windows {
                    Some(windows) if (windows.start, windows.end) != plan.read_range => {
                        rows_in_range(times, windows, self.ascending)
                    }
                    _ => 0..times.len(),
                };
                push_stage(stage, self.plan, plan, times, columns, aux, rows);
            }
        }
    }

    /// Returns the first non-null row that is outside the call's time range. This happens only when the call
    /// has no interval and a subquery's first window begins before the range.
    pub(crate) fn first_outside(&self, plan: &Plan, times: &[i64], columns: &[Column]) -> Option<usize> {
        if let Stage::Nested(inner, _) = &self.stage {
            return inner.first_outside(plan, times, columns);
        }
        let CallNode::Reduce { input: CallInput::Column(column), windows, .. } = &self.plan.node else {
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

    /// Returns whether the call has all the results that the query's LIMIT needs, so that it can stop reading.
    #[inline]
    pub(crate) fn has_enough_results(&self, plan: &Plan) -> bool {
        let results = match (&self.stage, &self.plan.node) {
            (Stage::Transform { transformer, .. }, _) => Some(&transformer.out),
            // Windows without a percentile affect the next series, so all must be read; see
            // `EarlyTermination`.
            (_, CallNode::Reduce { function: Reduce::Percentile(_), .. }) if !plan.has_one_series() => None,
            (Stage::Reduce { reducers, .. }, CallNode::Reduce { group_by, .. }) if group_by.is_empty() => {
                reducers.values().next().map(|reducer| &reducer.out)
            }
            _ => None,
        };
        results.is_some_and(|results| results.times.len() as u64 >= plan.rows_needed())
    }

    #[inline]
    pub(crate) fn bytes(&self) -> u64 {
        match &self.stage {
            Stage::Reduce { reducers, .. } => reducers.values().map(Reducer::bytes).sum(),
            Stage::Transform { transformer, .. } => transformer.out.bytes(),
            Stage::Nested(inner, _) => inner.bytes(),
            Stage::HoltWinters { .. } => 0,
            Stage::Precomputed(points) => points.bytes(),
        }
    }

    /// Consumes the cores' partial aggregates for the series instead of rows.
    pub(crate) fn push_partials(&mut self, calls: &Partials, windows: &[i64], partials: &[PartialColumn]) {
        match &mut self.stage {
            Stage::Nested(inner, _) => inner.push_partials(calls, windows, partials),
            stage => {
                if let CallNode::Reduce {
                    function,
                    input: CallInput::Column(column),
                    windows: range,
                    uses_window_time,
                    ..
                } = &self.plan.node
                {
                    *stage = Stage::Precomputed(from_partials(
                        function,
                        self.plan.output,
                        *column,
                        *uses_window_time || range.interval.is_some(),
                        calls,
                        windows,
                        partials,
                    ));
                }
            }
        }
    }

    /// Finishes the series and returns its results. If `apply_fill` is set, fills empty windows, up to
    /// `rows_needed` rows. Updates `termination` if the call must produce no results for later series. The
    /// future is boxed because calls nest.
    pub(crate) fn finish<'c>(
        self,
        apply_fill: bool,
        rows_needed: u64,
        buckets_max: u64,
        termination: &'c mut EarlyTermination,
        control: &'c Control,
    ) -> Pin<Box<dyn Future<Output = Result<Points>> + 'c>>
    where
        'a: 'c,
    {
        Box::pin(async move {
            let (plan, ascending) = (self.plan, self.ascending);
            let points =
                self.finish_unfilled(apply_fill, rows_needed, buckets_max, termination, control).await?;
            match &plan.node {
                CallNode::Reduce { fill: Some(fill), windows, .. } if apply_fill => {
                    let mut filler =
                        Filler::new(points, *fill, *windows, ascending, buckets_max, rows_needed)?;
                    filler.next(rows_needed, control).await
                }
                _ => Ok(points),
            }
        })
    }

    /// Finishes the series of a call that is the argument of another call, which needs `rows_needed` results.
    async fn finish_argument(
        self,
        rows_needed: u64,
        buckets_max: u64,
        termination: &mut EarlyTermination,
        control: &Control,
    ) -> Result<Filler> {
        let (plan, ascending) = (self.plan, self.ascending);
        termination.is_inner = true;
        let points =
            Box::pin(self.finish_unfilled(true, u64::MAX, buckets_max, termination, control)).await?;
        match &plan.node {
            CallNode::Reduce { fill: Some(fill), windows, .. } => {
                Filler::without_nulls(points, *fill, *windows, ascending, buckets_max, rows_needed)
            }
            _ => Ok(Filler::unfilled(points)),
        }
    }

    /// Returns the call's results before its fill. `apply_fill` indicates whether the caller will apply the
    /// fill.
    async fn finish_unfilled(
        self,
        apply_fill: bool,
        rows_needed: u64,
        buckets_max: u64,
        termination: &mut EarlyTermination,
        control: &Control,
    ) -> Result<Points> {
        let Self { plan, ascending, stage } = self;
        let (mut points, holes) =
            finish_stage(stage, plan, ascending, rows_needed, buckets_max, termination, control).await?;
        if let CallNode::Reduce { fill, windows, .. } = &plan.node {
            let windows = (apply_fill && fill.is_some()).then_some(windows);
            if termination.has_siblings && !termination.is_inner {
                termination.delay(&points.times, &holes, windows, ascending);
            } else if let Some(row) = termination.cutoff_row(&points.times, &holes, windows, ascending) {
                points.retain_range(0..row);
            }
        }
        Ok(points)
    }
}

/// Reproduces the way InfluxDB ends a call's output early.
///
/// If a window has points but produces no result (a hole), InfluxDB's iterator reports end of stream. The
/// iterator's consumer may still poll again: a fill polls once for every window that it generates, and
/// InfluxDB's row emitter reads one row ahead. After a result, each of these extra polls skips one hole.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct EarlyTermination {
    pub is_ended: bool,
    /// The number of holes that can still be skipped before one ends the output.
    holes_allowed: u64,
    /// True if the call is the argument of another call, which does not poll again.
    is_inner: bool,
    /// True if the statement has other calls, which keep the output going.
    has_siblings: bool,
    /// With sibling calls, the number of polls that return nothing before the next point.
    empty_polls: u64,
}

impl EarlyTermination {
    pub(crate) fn new(has_siblings: bool) -> Self {
        Self { has_siblings, ..Self::default() }
    }

    /// Records how far holes delay this call's output relative to the statement's other calls. Each hole
    /// consumes one poll, and InfluxDB polls twice per output row: for the next timestamp and for its value.
    /// Polls made for windows that a fill generates skip holes without causing a delay.
    fn delay(&mut self, times: &[i64], holes: &[usize], windows: Option<&Windows>, ascending: bool) {
        let leading = holes.iter().take_while(|at| **at == 0).count() as u64;
        let absorbed = leading.min(self.holes_allowed);
        self.empty_polls += leading - absorbed;
        self.holes_allowed -= absorbed;
        if let Some(last) = times.last() {
            let trailing = holes.iter().rev().take_while(|at| **at == times.len()).count() as u64;
            self.holes_allowed = windows
                .map_or(0, |windows| windows_after(windows, *last, ascending))
                .saturating_sub(trailing);
        }
    }

    /// Simulates one poll and returns whether it yields a point. If the series has no more points (`has_more`
    /// is false), the poll reaches the next series and may absorb one of its leading holes.
    fn poll(&mut self, has_more: bool) -> bool {
        if self.empty_polls > 0 {
            self.empty_polls -= 1;
            return false;
        }
        self.holes_allowed += u64::from(!has_more);
        has_more
    }

    /// Returns the row at which the series is cut off, if any. `holes` has one entry per hole, the index of
    /// the row that follows it. `windows` is set if empty windows are filled.
    fn cutoff_row(
        &mut self,
        times: &[i64],
        holes: &[usize],
        windows: Option<&Windows>,
        ascending: bool,
    ) -> Option<usize> {
        let lookahead = u64::from(!self.is_inner);
        let allowed_after = |row: usize| {
            lookahead + windows.map_or(0, |windows| windows_after(windows, times[row], ascending))
        };
        let mut rows_seen = 0;
        for &hole in holes {
            if hole > rows_seen {
                (self.holes_allowed, rows_seen) = (allowed_after(hole - 1), hole);
            }
            let Some(left) = self.holes_allowed.checked_sub(1) else {
                self.is_ended = true;
                return Some(hole);
            };
            self.holes_allowed = left;
        }
        if times.len() > rows_seen {
            self.holes_allowed = allowed_after(times.len() - 1);
        }
        None
    }
}

/// Returns the number of windows in the range after the one that starts at `time`.
fn windows_after(windows: &Windows, time: i64, ascending: bool) -> u64 {
    let every = windows.interval.map_or(0, |interval| interval.every);
    let length = match ascending {
        true => windows.start_of(windows.end).saturating_sub(time),
        false if windows.start == MIN_TIME => 0,
        false => time.saturating_sub(windows.start_of(windows.start)),
    };
    if every > 0 { (length / every).max(0) as u64 } else { 0 }
}

/// Points passed from an inner call to the outer call between yield checks.
const STEP_POINTS: usize = 1024;
/// Estimated cost of one point in a function, in nanoseconds.
const POINT_NS: u64 = 50;

/// Passes `points` to `push` in batches, yielding between them.
async fn push_in_batches(
    points: &Points,
    control: &Control,
    mut push: impl FnMut(&[i64], &Column),
) -> Result<()> {
    for start in (0..points.times.len()).step_by(STEP_POINTS) {
        let end = (start + STEP_POINTS).min(points.times.len());
        push(&points.times[start..end], &points.values.slice(start, end));
        control.charge((end - start) as u64 * POINT_NS).await?;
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

fn rows_in_range(times: &[i64], windows: &Windows, ascending: bool) -> Range<usize> {
    if ascending {
        times.partition_point(|time| *time < windows.start)
            ..times.partition_point(|time| *time <= windows.end)
    } else {
        times.partition_point(|time| *time > windows.end)
            ..times.partition_point(|time| *time >= windows.start)
    }
}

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

async fn finish_stage(
    stage: Stage<'_>,
    plan: &CallPlan,
    ascending: bool,
    rows_needed: u64,
    buckets_max: u64,
    termination: &mut EarlyTermination,
    control: &Control,
) -> Result<(Points, Vec<usize>)> {
    let points = match stage {
        Stage::Precomputed(points) => points,
        Stage::Reduce { reducers, aux_types, .. } => {
            let CallNode::Reduce { function, windows, uses_window_time, group_by, .. } = &plan.node else {
                return Ok((Points::empty(plan.output, &[]), Vec::new()));
            };
            if group_by.is_empty() {
                let mut reducers = reducers;
                return Ok(match reducers.pop_first() {
                    None => (Points::empty(plan.output, &aux_types), Vec::new()),
                    Some((_, mut reducer)) => {
                        reducer.finish();
                        (reducer.out, reducer.holes)
                    }
                });
            }
            // Apply the function to the best points of all tag combinations, in time order.
            let mut candidates = Points::empty(plan.output, &aux_types);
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
                Reducer::new(function.clone(), *windows, *uses_window_time, plan.output, &aux_types, 1);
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
                    transform_call(*inner, transformer, rows_needed, buckets_max, termination, control)
                        .await?;
                return Ok((points, Vec::new()));
            }
            let mut argument = inner.finish_argument(u64::MAX, buckets_max, termination, control).await?;
            let points = argument.next(u64::MAX, control).await?;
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
                    for (time, value) in forecast(options, &times, &values, control).await? {
                        out.push(time, Some(Value::Float(value)));
                    }
                    out
                }
                Stage::Reduce { .. } => {
                    let CallNode::Reduce { function, windows, uses_window_time, .. } = &plan.node else {
                        return Ok((points, Vec::new()));
                    };
                    let input = points.values.field_type();
                    let mut reducer =
                        Reducer::new(function.clone(), *windows, *uses_window_time, input, &[], 1);
                    push_in_batches(&points, control, |times, values| reducer.push(times, values, &[]))
                        .await?;
                    reducer.finish();
                    reducer.out
                }
                other => {
                    let other =
                        finish_stage(other, plan, ascending, rows_needed, buckets_max, termination, control);
                    Box::pin(other).await?.0
                }
            }
        }
    };
    Ok((points, Vec::new()))
}

/// Passes the results of `argument` through `outermost`, and stops when `outermost` has produced
/// `rows_needed` rows. Directly nested transformations form one pipeline, so the limit reaches the innermost
/// fill.
async fn transform_call(
    mut argument: CallState<'_>,
    mut outermost: Transformer,
    rows_needed: u64,
    buckets_max: u64,
    termination: &mut EarlyTermination,
    control: &Control,
) -> Result<Points> {
    // Innermost first.
    let mut pipeline = Vec::new();
    while let Stage::Nested(inner, outer) = argument.stage {
        let Stage::Transform { transformer, .. } = *outer else {
            argument.stage = Stage::Nested(inner, outer);
            break;
        };
        pipeline.insert(0, transformer);
        argument = *inner;
    }
    let mut filler = argument.finish_argument(rows_needed, buckets_max, termination, control).await?;
    while let rows_left @ 1.. = rows_needed.saturating_sub(outermost.out.times.len() as u64) {
        let mut points = filler.next(rows_left.min(STEP_POINTS as u64), control).await?;
        let is_end = points.times.is_empty();
        for transformer in &mut pipeline {
            push_in_batches(&points, control, |times, values| transformer.push(times, values)).await?;
            if is_end {
                transformer.finish();
            }
            points = transformer.out.drain();
        }
        push_in_batches(&points, control, |times, values| outermost.push(times, values)).await?;
        if is_end {
            outermost.finish();
            break;
        }
    }
    Ok(outermost.out)
}

/// Computes a function's results from the cores' partial aggregates.
fn from_partials(
    function: &Reduce,
    output: FieldType,
    column: usize,
    uses_window_time: bool,
    calls: &Partials,
    windows: &[i64],
    partials: &[PartialColumn],
) -> Points {
    let find = |kind: PartialKind| calls.position(column, kind).and_then(|index| partials.get(index));
    let window_time = |start: i64| if start <= MIN_TIME { 0 } else { start };
    let mut out = Points::empty(output, &[]);
    match function {
        Reduce::Mean => {
            let (Some(sums), Some(counts)) = (find(PartialKind::Sum), find(PartialKind::Count)) else {
                return out;
            };
            let mut means = Vec::with_capacity(windows.len());
            out.times.reserve(windows.len());
            for (row, start) in windows.iter().enumerate() {
                if let (Some(sum), Some(count)) = (float_at(&sums.values, row), float_at(&counts.values, row))
                    && count > 0.0
                {
                    out.times.push(window_time(*start));
                    means.push(sum / count);
                }
            }
            out.values = Column { data: ColumnData::Float(means), present: None };
        }
        Reduce::Spread => {
            let (Some(minimums), Some(maximums)) = (find(PartialKind::Min), find(PartialKind::Max)) else {
                return out;
            };
            for (row, start) in windows.iter().enumerate() {
                if let (Some(min), Some(max)) = (minimums.values.get(row), maximums.values.get(row)) {
                    out.push(window_time(*start), spread(&min, &max));
                }
            }
        }
        _ => {
            let kind = match function {
                Reduce::Count => PartialKind::Count,
                Reduce::Sum => PartialKind::Sum,
                Reduce::Min => PartialKind::Min,
                Reduce::Max => PartialKind::Max,
                Reduce::First => PartialKind::First,
                _ => PartialKind::Last,
            };
            let Some(partial) = find(kind) else { return out };
            let is_zero_count = |row: usize| match &partial.values.data {
                ColumnData::Integer(counts) => kind == PartialKind::Count && counts[row] == 0,
                _ => false,
            };
            let rows: Vec<usize> = (0..windows.len())
                .filter(|row| partial.values.is_present(*row) && !is_zero_count(*row))
                .collect();
            out.times = rows
                .iter()
                .map(|row| match partial.times.get(*row) {
                    Some(time) if !uses_window_time => *time,
                    _ => window_time(windows[*row]),
                })
                .collect();
            rows::append(&mut out.values, &rows::take(&partial.values, &rows), 0..rows.len());
        }
    }
    out
}

/// Joins the results of several calls on time, producing a row for each timestamp that any of them has.
pub(crate) async fn join(
    calls: Vec<Points>,
    terminations: &mut [EarlyTermination],
    ascending: bool,
    fill_with: Fill,
    control: &Control,
) -> Result<(Vec<i64>, Vec<Column>)> {
    let mut calls = calls;
    let same_times =
        calls.split_first().is_none_or(|(first, rest)| rest.iter().all(|other| other.times == first.times));
    let has_duplicates =
        calls.first().is_some_and(|first| first.times.windows(2).any(|pair| pair[0] == pair[1]));
    let is_delayed = terminations.iter().any(|termination| termination.empty_polls > 0);
    if calls.len() == 1 || (same_times && !has_duplicates && !is_delayed) {
        let times = calls.first_mut().map(|first| std::mem::take(&mut first.times)).unwrap_or_default();
        let mut columns = Vec::with_capacity(calls.len());
        for call in calls {
            columns.push(fill::fill_absent(call.values, fill_with));
        }
        return Ok((times, columns));
    }
    let mut at = vec![0usize; calls.len()];
    let mut times = Vec::new();
    let mut columns: Vec<Column> = calls.iter().map(|call| Column::empty(call.values.field_type())).collect();
    while calls.iter().zip(&at).any(|(call, at)| *at < call.times.len()) {
        let mut next: Option<i64> = None;
        for ((call, at), termination) in calls.iter().zip(&at).zip(terminations.iter_mut()) {
            if termination.poll(*at < call.times.len())
                && let Some(time) = call.times.get(*at)
            {
                next = Some(
                    next.map_or(*time, |next| if ascending { next.min(*time) } else { next.max(*time) }),
                );
            }
        }
        let Some(time) = next else {
            // Every call with remaining points is delayed. InfluxDB would stop here if no other series
            // follows, and lose those points. Return them instead.
            terminations.iter_mut().for_each(|termination| termination.empty_polls = 0);
            continue;
        };
        times.push(time);
        if times.len().is_multiple_of(STEP_POINTS) {
            control.charge((STEP_POINTS * calls.len()) as u64 * POINT_NS).await?;
        }
        for (((call, at), column), termination) in
            calls.iter().zip(&mut at).zip(&mut columns).zip(terminations.iter_mut())
        {
            if termination.poll(*at < call.times.len()) && call.times.get(*at) == Some(&time) {
                rows::append(column, &call.values, *at..*at + 1);
                *at += 1;
            } else {
                column.push(None);
            }
        }
    }
    let columns = columns.into_iter().map(|column| fill::fill_absent(column, fill_with)).collect();
    Ok((times, columns))
}
