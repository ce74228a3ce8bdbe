//! Turns partial aggregates into a function's results. A partial aggregate is what the cores compute for a
//! window, such as the sum and the count for a mean.

use tidemark_engine::data::{Bitmap, Column, ColumnData};
use tidemark_engine::scan::request::{PartialColumn, PartialKind};

use super::summaries::{from_moments, from_segments, from_sketches, from_values};
use crate::context::QueryContext;
use crate::error::Result;
use crate::exec::pushed::MergedPartials;
use crate::functions::reduce::{Reduce, spread};
use crate::functions::results::Results;
use crate::functions::{Points, float_at};
use crate::plan::pushdown::{Pushdown, Reduction};
use crate::plan::{CallInput, CallNode, CallPlan, Plan};
use crate::rows;
use crate::window::result_time;

/// Returns the results of an aggregate, or `None` if the partial aggregates do not determine them.
pub(super) async fn from_partials(
    call: &CallPlan,
    plan: &Plan,
    partials: &MergedPartials,
    context: &QueryContext,
) -> Result<Option<Results>> {
    let Some(Pushdown { reduction: Reduction::Partials(requested), .. }) = &plan.pushdown else {
        return Ok(None);
    };
    let CallNode::Reduce { function, input, uses_window_time, .. } = &call.node else { return Ok(None) };
    let (column, needs_values) = match (input, call.node.count_distinct_column()) {
        (CallInput::Column(column), _) => (
            *column,
            matches!(function, Reduce::Median | Reduce::Percentile(_) | Reduce::Mode | Reduce::Histogram),
        ),
        (_, Some(column)) => (column, true),
        (_, None) => return Ok(None),
    };
    let MergedPartials { windows, moments, values, sketches, .. } = partials;
    if *function == Reduce::Segment {
        return Ok(from_segments(partials, context).await?.map(Results::from));
    }
    let splits = rows::splits(partials.run.as_ref());
    let to_results = |points: Points| without_nulls(points.times, points.values, splits);
    if needs_values {
        let values = requested.position(column, PartialKind::Values).and_then(|at| values.get(at));
        let input = plan.input_type(column);
        let points =
            from_values(function, input, windows, values.map_or(&[], Vec::as_slice), context).await?;
        return Ok(points.map(to_results));
    }
    let points = if *function == Reduce::Stddev {
        let moments = requested.position(column, PartialKind::Moments).and_then(|at| moments.get(at));
        from_moments(windows, moments.map_or(&[], Vec::as_slice), plan.ascending, context).await?
    } else if let Reduce::Sketch(aggregate) = function {
        let kind = if aggregate.merges { PartialKind::SketchUnion } else { PartialKind::Sketch };
        let sketches = requested.position(column, kind).and_then(|at| sketches.get(at));
        from_sketches(*aggregate, windows, sketches.map_or(&[], Vec::as_slice), context).await?
    } else {
        let find = |kind| requested.position(column, kind).and_then(|at| partials.columns.get(at));
        let (values, times) =
            from_columns(function, find).unwrap_or_else(|| (Column::absent(call.output, windows.len()), &[]));
        let times = match *uses_window_time || times.is_empty() {
            true => windows.iter().map(|start| result_time(*start)).collect(),
            false => times.to_vec(),
        };
        return Ok(Some(without_nulls(times, values, splits)));
    };
    Ok(Some(to_results(points)))
}

/// Returns the result of `function` for each row of the partial aggregates that `find` returns, or null if it
/// has none. For a selector, also returns the timestamps of the selected points.
fn from_columns<'a>(
    function: &Reduce,
    find: impl Fn(PartialKind) -> Option<&'a PartialColumn>,
) -> Option<(Column, &'a [i64])> {
    let selected = |kind| find(kind).map(|partial| (partial.values.clone(), partial.times.as_slice()));
    let values = match function {
        Reduce::Mean => {
            let (sums, counts) = (find(PartialKind::Sum)?, &find(PartialKind::Count)?.values);
            let count = |row| float_at(counts, row).filter(|count| *count > 0.0);
            column_of(counts.len(), ColumnData::Float, |row| Some(sums.float_sum(row)? / count(row)?))
        }
        Reduce::FloatSum => {
            let sums = find(PartialKind::Sum)?;
            column_of(sums.values.len(), ColumnData::Float, |row| sums.float_sum(row))
        }
        Reduce::Spread => {
            let (minimums, maximums) = (&find(PartialKind::Min)?.values, &find(PartialKind::Max)?.values);
            let mut spreads = rows::with_capacity(minimums, minimums.len());
            let spread = |row| spread(&minimums.get(row)?, &maximums.get(row)?);
            (0..minimums.len()).for_each(|row| spreads.push(spread(row).as_ref()));
            spreads
        }
        Reduce::Count => {
            let ColumnData::Integer(counts) = &find(PartialKind::Count)?.values.data else { return None };
            column_of(counts.len(), ColumnData::Integer, |row| Some(counts[row]).filter(|count| *count != 0))
        }
        Reduce::Sum => find(PartialKind::Sum)?.values.clone(),
        Reduce::Min => return selected(PartialKind::Min),
        Reduce::Max => return selected(PartialKind::Max),
        Reduce::First => return selected(PartialKind::First),
        _ => return selected(PartialKind::Last),
    };
    Some((values, &[]))
}

fn column_of<T: Default>(
    rows: usize,
    data: fn(Vec<T>) -> ColumnData,
    value: impl Fn(usize) -> Option<T>,
) -> Column {
    let mut present = None;
    let mut null = |row| {
        present.get_or_insert_with(|| Bitmap::filled(rows, true)).set(row, false);
        T::default()
    };
    Column { data: data((0..rows).map(|row| value(row).unwrap_or_else(|| null(row))).collect()), present }
}

/// Rows beyond `times` count as null.
fn without_nulls(mut times: Vec<i64>, mut values: Column, splits: &[usize]) -> Results {
    let mut splits: Vec<usize> = splits.iter().map(|split| times.len().min(*split)).collect();
    if let Some(present) = values.present.take() {
        let kept: Vec<usize> = present.ones().collect();
        (times, values) = (kept.iter().map(|row| times[*row]).collect(), rows::take(&values, &kept));
        splits.iter_mut().for_each(|split| *split = kept.partition_point(|row| row < split));
    }
    Results { points: Points { times, values, aux: Vec::new() }, splits }
}
