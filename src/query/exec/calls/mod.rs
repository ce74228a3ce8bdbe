//! Evaluates the function calls of a SELECT for one series, from rows or partial aggregates.
//!
//! A partial aggregate is one core's result for a window, such as its sum and count for a mean. Auxiliary
//! columns are the fields and tags that are selected outside any function call, such as `host` in
//! `SELECT max(v), host`.

mod best_per_tags;
mod join;
mod partials;
mod summaries;

use std::ops::Range;

use tidemark_engine::model::{Column, FieldType, Value};

use self::best_per_tags::BestPerTags;
pub(crate) use self::join::join;
use self::partials::from_partials;
use crate::context::QueryContext;
use crate::error::Result;
use crate::exec::pushed::MergedPartials;
use crate::functions::fill::WindowFiller;
use crate::functions::holt_winters::{HoltWinters, forecast};
use crate::functions::reduce::Reducer;
use crate::functions::steps::{in_steps, steps};
use crate::functions::transform::Transformer;
use crate::functions::{Points, float_at, hll};
use crate::plan::{CallInput, CallNode, CallPlan, Plan};
use crate::rows;

/// The state of one call for one series.
pub(crate) struct CallState<'a> {
    call: &'a CallPlan,
    ascending: bool,
    stage: Stage<'a>,
}

/// The computation behind a call.
enum Stage<'a> {
    /// An aggregate or selector, which reduces the points of each window.
    Reduce {
        reducer: Reducer,
        /// For `top` and `bottom` with tag arguments, the stage before `reducer`.
        best_per_tags: Option<Box<BestPerTags<'a>>>,
    },
    /// A function of consecutive points, such as `derivative`.
    Transform(Transformer),
    HoltWinters(HoltWinters),
    /// An inner call, and the outer function that consumes its results.
    Nested(Box<CallState<'a>>, Box<Stage<'a>>),
    /// Results that the cores computed as partial aggregates.
    Precomputed(Points),
}

impl<'a> CallState<'a> {
    pub(crate) fn new(call: &'a CallPlan, plan: &Plan, aux_types: &[FieldType], seed: u64) -> Self {
        let (input, aux, own_seed) = match call.node.input() {
            CallInput::Column(column) => (plan.input_type(*column), aux_types, seed),
            CallInput::Call(inner) => (inner.output, &[][..], 1),
        };
        let stage = match &call.node {
            CallNode::Reduce { function, windows, uses_window_time, group_by, .. } => {
                let reducer =
                    Reducer::new(function.clone(), *windows, *uses_window_time, input, aux, own_seed);
                let best_per_tags = (!group_by.is_empty())
                    .then(|| Box::new(BestPerTags::new(function, group_by, *windows, input, aux)));
                Stage::Reduce { reducer, best_per_tags }
            }
            CallNode::Transform { transform, windows, first_window, .. } => Stage::Transform(
                Transformer::new(transform.clone(), *windows, *first_window, plan.ascending, input),
            ),
            CallNode::HoltWinters { params, .. } => Stage::HoltWinters(*params),
        };
        let stage = match call.node.input() {
            CallInput::Column(_) => stage,
            CallInput::Call(inner) => {
                Stage::Nested(Box::new(CallState::new(inner, plan, aux_types, seed)), Box::new(stage))
            }
        };
        Self { call, ascending: plan.ascending, stage }
    }

    /// Consumes rows of the series in order. `columns` holds the plan's inputs.
    pub(crate) async fn push(
        &mut self,
        plan: &Plan,
        times: &[i64],
        columns: &[Column],
        context: &QueryContext,
    ) -> Result<()> {
        let (mut call, mut stage) = (self.call, &mut self.stage);
        while let Stage::Nested(inner, _) = stage {
            (call, stage) = (inner.call, &mut inner.stage);
        }
        let CallInput::Column(column) = call.node.input() else { return Ok(()) };
        // Rows outside this call's time range occur only if another call, such as `derivative`, needs an
        // extra window.
        let rows = match call.node.read_range() {
            range if range == plan.read_range || plan.has_subquery_copies() => 0..times.len(),
            range => rows::in_range(times, range, self.ascending),
        };
        match stage {
            Stage::Reduce { reducer, best_per_tags } => {
                let aux: Vec<&Column> = plan.aux.iter().map(|at| &columns[*at]).collect();
                let values = &columns[*column];
                match best_per_tags {
                    Some(best) => Box::pin(best.push(times, values, &aux, columns, rows, context)).await,
                    None => reducer.push(times, values, &aux, rows, context).await,
                }
            }
            Stage::Transform(transformer) => {
                transform_rows(transformer, times, &columns[*column], rows, context).await
            }
            _ => Ok(()),
        }
    }

    /// Returns the aggregate or selector that reads the rows, if one does.
    pub(crate) fn reducer(&mut self) -> Option<&mut Reducer> {
        match &mut self.stage {
            Stage::Nested(inner, _) => inner.reducer(),
            Stage::Reduce { reducer, .. } => Some(reducer),
            _ => None,
        }
    }

    /// Takes the results that are available before the series ends. Only transformations of raw fields have
    /// any.
    pub(crate) fn take_ready(&mut self) -> Option<Points> {
        match &mut self.stage {
            Stage::Transform(transformer) if !transformer.out.times.is_empty() => {
                Some(transformer.out.drain())
            }
            _ => None,
        }
    }

    /// Returns whether the call has all the results that the query's LIMIT needs, so that it can stop
    /// reading.
    #[inline]
    pub(crate) fn has_enough_results(&self, plan: &Plan) -> bool {
        let results = match &self.stage {
            Stage::Transform(transformer) => Some(&transformer.out),
            Stage::Reduce { reducer, best_per_tags: None } => Some(&reducer.out),
            _ => None,
        };
        results.is_some_and(|results| results.times.len() as u64 >= plan.rows_needed())
    }

    /// Returns the memory that the call's state holds.
    #[inline]
    pub(crate) fn bytes(&self) -> u64 {
        match &self.stage {
            Stage::Reduce { best_per_tags: Some(best), .. } => best.bytes,
            Stage::Reduce { reducer, .. } => reducer.bytes(),
            Stage::Transform(transformer) => transformer.out.bytes(),
            Stage::Nested(inner, _) => inner.bytes(),
            Stage::HoltWinters(_) => 0,
            Stage::Precomputed(points) => points.bytes(),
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
        let Some(points) = from_partials(state.call, plan, partials, context).await? else {
            return Ok(false);
        };
        state.stage = Stage::Precomputed(points);
        Ok(true)
    }

    /// Finishes the series and returns its results. Fills empty windows, up to `rows_needed` rows. Fails if
    /// the fill exceeds the query's limit on windows.
    pub(crate) async fn finish(&mut self, rows_needed: u64, context: &QueryContext) -> Result<Points> {
        let points = self.finish_unfilled(rows_needed, context).await?;
        match &self.call.node {
            CallNode::Reduce { fill: Some(fill), windows, .. } if windows.interval.is_some() => {
                let windows_max = context.limits().windows_max();
                let mut filler =
                    WindowFiller::new(points, *fill, *windows, self.ascending, windows_max, rows_needed)?;
                filler.next(rows_needed, context).await
            }
            _ => Ok(points),
        }
    }

    /// Finishes the series of a call that is the argument of another call. Returns a filler that produces the
    /// results on demand. The outer call expects to read `rows_needed` of them.
    async fn finish_argument(&mut self, rows_needed: u64, context: &QueryContext) -> Result<WindowFiller> {
        let (call, ascending) = (self.call, self.ascending);
        let points = self.finish_unfilled(u64::MAX, context).await?;
        match &call.node {
            CallNode::Reduce { fill: Some(fill), windows, .. } => {
                let windows_max = context.limits().windows_max();
                WindowFiller::without_nulls(points, *fill, *windows, ascending, windows_max, rows_needed)
            }
            _ => Ok(WindowFiller::unfilled(points)),
        }
    }

    /// Returns the call's results before its fill.
    async fn finish_unfilled(&mut self, rows_needed: u64, context: &QueryContext) -> Result<Points> {
        let (call, ascending) = (self.call, self.ascending);
        let points = match &mut self.stage {
            Stage::Precomputed(points) => points.drain(),
            Stage::Reduce { reducer, best_per_tags } => {
                if let Some(best) = best_per_tags.take() {
                    Box::pin(best.finish(reducer, ascending, context)).await?;
                }
                reducer.close_window(context).await?;
                reducer.out.drain()
            }
            Stage::Transform(transformer) => {
                transformer.finish();
                transformer.out.drain()
            }
            Stage::HoltWinters(_) => Points::empty(FieldType::Float, &[]),
            Stage::Nested(inner, outer) => match &mut **outer {
                Stage::Transform(transformer) => {
                    Box::pin(transform_call(inner, transformer, rows_needed, context)).await?
                }
                outer => Box::pin(reduce_call(inner, outer, context)).await?,
            },
        };
        // Free the buffers before the next call needs memory to finish.
        self.stage = Stage::Precomputed(Points::empty(call.output, &[]));
        Ok(points)
    }
}

/// The number of points that are processed between checks whether the query must yield the core.
const POINTS_PER_YIELD: usize = 1024;
/// Estimated cost of one point in a function, in nanoseconds.
const POINT_NS: u64 = 30;

/// Passes `rows` to `transformer` in steps.
async fn transform_rows(
    transformer: &mut Transformer,
    times: &[i64],
    values: &Column,
    rows: Range<usize>,
    context: &QueryContext,
) -> Result<()> {
    if transformer.counts_sketches() {
        return Box::pin(hll::count_each(times, values, rows, &mut transformer.out, context)).await;
    }
    for step in steps(rows) {
        transformer.out.reserve_step(context).await?;
        if step.len() == times.len() {
            transformer.push(times, values);
        } else {
            transformer.push(&times[step.clone()], &values.slice(step.start, step.end));
        }
        context.consume_cpu_budget(step.len() as u64 * POINT_NS).await?;
    }
    Ok(())
}

/// Passes all results of `argument` to `outer`, which is an aggregate or a forecast.
async fn reduce_call(
    argument: &mut CallState<'_>,
    outer: &mut Stage<'_>,
    context: &QueryContext,
) -> Result<Points> {
    let mut filler = argument.finish_argument(u64::MAX, context).await?;
    let points = filler.next(u64::MAX, context).await?;
    match outer {
        Stage::HoltWinters(options) => {
            let point = |row: usize| Some((points.times[row], float_at(&points.values, row)?));
            let mut input = (Vec::new(), Vec::new());
            in_steps(points.times.len(), POINT_NS, context, |rows| input.extend(rows.filter_map(point)))
                .await?;
            let (times, values) = input;
            let mut out = Points::empty(FieldType::Float, &[]);
            for (time, value) in forecast(*options, &times, &values, context).await? {
                out.push(time, Some(Value::Float(value)));
                context.consume_cpu_budget(POINT_NS).await?;
            }
            Ok(out)
        }
        Stage::Reduce { reducer, .. } => {
            reducer.push(&points.times, &points.values, &[], 0..points.times.len(), context).await?;
            reducer.close_window(context).await?;
            Ok(reducer.out.drain())
        }
        _ => Ok(points),
    }
}

/// Passes the results of `argument` through `outermost`, and stops when `outermost` has produced
/// `rows_needed` rows. Directly nested transformations, as in `cumulative_sum(difference(mean(v)))`, run
/// batch by batch, so the innermost call fills only the windows that are needed.
async fn transform_call(
    mut argument: &mut CallState<'_>,
    outermost: &mut Transformer,
    rows_needed: u64,
    context: &QueryContext,
) -> Result<Points> {
    // The transformations between `argument` and `outermost`, innermost first.
    let mut pipeline = Vec::new();
    while matches!(&argument.stage, Stage::Nested(_, outer) if matches!(**outer, Stage::Transform(_))) {
        let Stage::Nested(inner, outer) = &mut argument.stage else { unreachable!("the stage is nested") };
        if let Stage::Transform(transformer) = &mut **outer {
            pipeline.insert(0, transformer);
        }
        argument = inner;
    }
    let mut filler = argument.finish_argument(rows_needed, context).await?;
    while let rows_left @ 1.. = rows_needed.saturating_sub(outermost.out.times.len() as u64) {
        let mut points = filler.next(rows_left.min(POINTS_PER_YIELD as u64), context).await?;
        let is_end = points.times.is_empty();
        for transformer in &mut pipeline {
            transform_rows(transformer, &points.times, &points.values, 0..points.times.len(), context)
                .await?;
            if is_end {
                transformer.finish();
            }
            points = transformer.out.drain();
        }
        transform_rows(outermost, &points.times, &points.values, 0..points.times.len(), context).await?;
        if is_end {
            outermost.finish();
            break;
        }
    }
    Ok(outermost.out.drain())
}
