//! Evaluates the function calls of a SELECT for one series or a run, from rows or partial aggregates.
//!
//! A partial aggregate is one core's result for a window, such as its sum and count for a mean. Auxiliary
//! columns are the fields and tags that are selected outside any function call, such as `host` in
//! `SELECT max(v), host`.

mod best_per_tags;
mod join;
mod partials;
mod summaries;

use std::ops::Range;

use tidemark_engine::data::Column;
use tidemark_model::{FieldType, Value};

use self::best_per_tags::BestPerTags;
pub(crate) use self::join::join;
use self::partials::from_partials;
use crate::context::QueryContext;
use crate::error::Result;
use crate::exec::pushed::MergedPartials;
use crate::functions::fill::{WindowFiller, fill_each};
use crate::functions::holt_winters::{HoltWinters, forecast};
use crate::functions::reduce::Reducer;
use crate::functions::results::Results;
use crate::functions::steps::{in_steps, steps};
use crate::functions::transform::Transformer;
use crate::functions::{Points, float_at, hll};
use crate::plan::{CallInput, CallNode, CallPlan, Plan};
use crate::rows::{self, RowBatch};

/// The state of one call for one series or a run.
pub(crate) struct CallState<'a> {
    call: &'a CallPlan,
    ascending: bool,
    stage: Stage<'a>,
    /// Where the results of each series but the first begin in those of `stage`.
    splits: Vec<usize>,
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
    HoltWinters(HoltWinters, Points),
    /// An inner call, and the outer function that consumes its results.
    Nested(Box<CallState<'a>>, Box<Stage<'a>>),
    /// Results that the cores computed as partial aggregates.
    Precomputed(Points),
}

impl Stage<'_> {
    /// Completes the results of the current series, and returns those of all series so far.
    async fn end_series(&mut self, ascending: bool, context: &QueryContext) -> Result<&mut Points> {
        match self {
            Self::Reduce { reducer, best_per_tags } => {
                if let Some(best) = best_per_tags {
                    Box::pin(best.finish(reducer, ascending, context)).await?;
                }
                reducer.close_window(context).await?;
                Ok(&mut reducer.out)
            }
            Self::Transform(transformer) => {
                transformer.finish();
                Ok(&mut transformer.out)
            }
            Self::Precomputed(points) | Self::HoltWinters(_, points) => Ok(points),
            Self::Nested(..) => unreachable!("a nested call ends its stages itself"),
        }
    }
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
            CallNode::HoltWinters { params, .. } => {
                Stage::HoltWinters(*params, Points::empty(FieldType::Float, &[]))
            }
        };
        let stage = match call.node.input() {
            CallInput::Column(_) => stage,
            CallInput::Call(inner) => {
                Stage::Nested(Box::new(CallState::new(inner, plan, aux_types, seed)), Box::new(stage))
            }
        };
        Self { call, ascending: plan.ascending, stage, splits: Vec::new() }
    }

    /// Consumes the next rows of the series, or a whole run. The columns are the plan's inputs.
    pub(crate) async fn push(&mut self, plan: &Plan, batch: &RowBatch, context: &QueryContext) -> Result<()> {
        let (mut call, mut stage, mut splits) = (self.call, &mut self.stage, &mut self.splits);
        while let Stage::Nested(inner, _) = stage {
            (call, stage, splits) = (inner.call, &mut inner.stage, &mut inner.splits);
        }
        let CallInput::Column(column) = call.node.input() else { return Ok(()) };
        let RowBatch { times, columns, .. } = batch;
        let (values, aux) = (&columns[*column], Vec::from_iter(plan.aux.iter().map(|at| &columns[*at])));
        // Rows outside this call's time range occur only if another call, such as `derivative`, needs an
        // extra window.
        let range = Some(call.node.read_range())
            .filter(|range| *range != plan.read_range && !plan.has_subquery_copies());
        // A run without tags has the series of a subquery that fold into one.
        let has_tags = batch.run.as_ref().is_some_and(|run| run.width() > 0);
        for (series, mut rows) in batch.ranges().enumerate() {
            if series > 0 && has_tags {
                splits.push(stage.end_series(self.ascending, context).await?.times.len());
                context.consume_cpu_budget(SERIES_NS).await?;
            }
            if let Some(range) = range {
                let inside = rows::in_range(&times[rows.clone()], range, self.ascending);
                rows = rows.start + inside.start..rows.start + inside.end;
            }
            match stage {
                Stage::Reduce { best_per_tags: Some(best), .. } => {
                    Box::pin(best.push(times, values, &aux, columns, rows, context)).await?
                }
                Stage::Reduce { reducer, .. } => reducer.push(times, values, &aux, rows, context).await?,
                Stage::Transform(transformer) => {
                    transform_rows(transformer, times, values, rows, context).await?
                }
                _ => {}
            }
        }
        Ok(())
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
            Stage::HoltWinters(..) => 0,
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
        let Some(Results { points, splits }) = from_partials(state.call, plan, partials, context).await?
        else {
            return Ok(false);
        };
        (state.stage, state.splits) = (Stage::Precomputed(points), splits);
        Ok(true)
    }

    /// Finishes the series and returns its results. Fills empty windows, up to `rows_needed` rows. Fails if
    /// the fill exceeds the query's limit on windows.
    pub(crate) async fn finish(&mut self, rows_needed: u64, context: &QueryContext) -> Result<Results> {
        let results = self.finish_unfilled(rows_needed, context).await?;
        match &self.call.node {
            CallNode::Reduce { fill: Some(fill), windows, .. } if windows.interval.is_some() => {
                let windows_max = context.limits().windows_max();
                let filled = fill_each(results, rows_needed, context, |points| {
                    WindowFiller::new(points, *fill, *windows, self.ascending, windows_max, rows_needed)
                });
                filled.await
            }
            _ => Ok(results),
        }
    }

    /// Returns a filler for one series of a call that is the argument of another call. The outer call expects
    /// to read `rows_needed` rows.
    fn argument_filler<'p>(
        &self,
        points: (&'p Points, Range<usize>),
        rows_needed: u64,
        context: &QueryContext,
    ) -> Result<WindowFiller<'p>> {
        match &self.call.node {
            CallNode::Reduce { fill: Some(fill), windows, .. } => {
                let windows_max = context.limits().windows_max();
                WindowFiller::without_nulls(points, *fill, *windows, self.ascending, windows_max, rows_needed)
            }
            _ => Ok(WindowFiller::unfilled(points)),
        }
    }

    /// Returns the call's results before its fill.
    async fn finish_unfilled(&mut self, rows_needed: u64, context: &QueryContext) -> Result<Results> {
        let results = match &mut self.stage {
            Stage::Nested(inner, outer) => match &mut **outer {
                Stage::Transform(transformer) => {
                    Box::pin(transform_call(inner, transformer, rows_needed, context)).await?
                }
                outer => Box::pin(reduce_call(inner, outer, context)).await?,
            },
            stage => {
                let points = stage.end_series(self.ascending, context).await?.drain();
                Results { points, splits: std::mem::take(&mut self.splits) }
            }
        };
        // Free the buffers before the next call needs memory to finish.
        self.stage = Stage::Precomputed(Points::empty(self.call.output, &[]));
        Ok(results)
    }
}

/// Estimated cost of ending one series of a run, in nanoseconds.
const SERIES_NS: u64 = 100;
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
        transformer.push(times, values, step.clone());
        context.consume_cpu_budget(step.len() as u64 * POINT_NS).await?;
    }
    Ok(())
}

/// Passes all results of `argument` to `outer`, which is an aggregate or a forecast.
async fn reduce_call(
    argument: &mut CallState<'_>,
    outer: &mut Stage<'_>,
    context: &QueryContext,
) -> Result<Results> {
    let input = argument.finish_unfilled(u64::MAX, context).await?;
    let input =
        fill_each(input, u64::MAX, context, |points| argument.argument_filler(points, u64::MAX, context))
            .await?;
    let (Points { times, values, .. }, mut splits) = (&input.points, Vec::new());
    for (series, rows) in input.ranges().enumerate() {
        if series > 0 {
            splits.push(outer.end_series(argument.ascending, context).await?.times.len());
        }
        match outer {
            Stage::HoltWinters(options, out) => {
                let point = |at: usize| Some((times[rows.start + at], float_at(values, rows.start + at)?));
                let mut known = (Vec::new(), Vec::new());
                in_steps(rows.len(), POINT_NS, context, |step| known.extend(step.filter_map(point))).await?;
                for (time, value) in forecast(*options, &known.0, &known.1, context).await? {
                    out.push(time, Some(Value::Float(value)));
                    context.consume_cpu_budget(POINT_NS).await?;
                }
            }
            Stage::Reduce { reducer, .. } => reducer.push(times, values, &[], rows, context).await?,
            _ => {}
        }
    }
    Ok(Results { points: outer.end_series(argument.ascending, context).await?.drain(), splits })
}

/// Passes the results of `argument` through `outermost`, and ends a series when it has produced
/// `rows_needed` rows. Directly nested transformations, as in `cumulative_sum(difference(mean(v)))`, run
/// batch by batch, so the innermost call fills only the windows that are needed.
async fn transform_call(
    mut argument: &mut CallState<'_>,
    outermost: &mut Transformer,
    rows_needed: u64,
    context: &QueryContext,
) -> Result<Results> {
    // Innermost first.
    let mut pipeline = vec![outermost];
    while matches!(&argument.stage, Stage::Nested(_, outer) if matches!(**outer, Stage::Transform(_))) {
        let Stage::Nested(inner, outer) = &mut argument.stage else { unreachable!("the stage is nested") };
        if let Stage::Transform(transformer) = &mut **outer {
            pipeline.insert(0, transformer);
        }
        argument = inner;
    }
    let input = argument.finish_unfilled(u64::MAX, context).await?;
    let (last, mut splits) = (pipeline.len() - 1, Vec::new());
    for (series, rows) in input.ranges().enumerate() {
        let start = pipeline[last].out.times.len();
        splits.extend((series > 0).then_some(start));
        let mut filler = argument.argument_filler((&input.points, rows.clone()), rows_needed, context)?;
        if !filler.has_gaps {
            transform_in_turn(&mut pipeline, &input.points, rows, true, context).await?;
        }
        let mut is_end = !filler.has_gaps;
        while !is_end {
            let rows_left = rows_needed.saturating_sub((pipeline[last].out.times.len() - start) as u64);
            let mut points = input.points.with_same_types(0);
            filler.append_to(&mut points, rows_left.min(POINTS_PER_YIELD as u64), context).await?;
            is_end = points.times.is_empty();
            transform_in_turn(&mut pipeline, &points, 0..points.times.len(), is_end, context).await?;
        }
    }
    Ok(Results { points: pipeline[last].out.drain(), splits })
}

/// Passes `rows` to the first transformation, and the results of each to the next.
async fn transform_in_turn(
    pipeline: &mut [&mut Transformer],
    points: &Points,
    rows: Range<usize>,
    ends_series: bool,
    context: &QueryContext,
) -> Result<()> {
    transform_rows(pipeline[0], &points.times, &points.values, rows, context).await?;
    for next in 1..=pipeline.len() {
        if ends_series {
            pipeline[next - 1].finish();
        }
        if next < pipeline.len() {
            let Points { times, values, .. } = pipeline[next - 1].out.drain();
            transform_rows(pipeline[next], &times, &values, 0..times.len(), context).await?;
        }
    }
    Ok(())
}
