//! Turns partial aggregates into a function's results. A partial aggregate is what the cores compute for a
//! window, such as the sum and the count for a mean.

use tidemark_engine::model::{Column, ColumnData, FieldType, Value};
use tidemark_engine::scan::request::{PartialColumn, PartialKind};

use super::summaries::{from_moments, from_segments, from_sketches, from_values};
use crate::context::QueryContext;
use crate::error::Result;
use crate::exec::pushed::MergedPartials;
use crate::functions::reduce::{Reduce, spread};
use crate::functions::{Points, float_at};
use crate::plan::partials::PartialAggregates;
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
) -> Result<Option<Points>> {
    let Some(Pushdown { reduction: Reduction::Partials(requested), .. }) = &plan.pushdown else {
        return Ok(None);
    };
    let CallNode::Reduce { function, input, uses_window_time, .. } = &call.node else { return Ok(None) };
    let (column, needs_values) = match (input, call.node.count_distinct_column()) {
        (CallInput::Column(column), _) => {
            (*column, matches!(function, Reduce::Median | Reduce::Percentile(_) | Reduce::Mode))
        }
        (_, Some(column)) => (column, true),
        (_, None) => return Ok(None),
    };
    let MergedPartials { windows, columns, moments, values, sketches, .. } = partials;
    if *function == Reduce::Segment {
        return from_segments(partials, context).await;
    }
    if needs_values {
        let values = requested.position(column, PartialKind::Values).and_then(|at| values.get(at));
        let input = plan.input_type(column);
        return from_values(function, input, windows, values.map_or(&[], Vec::as_slice), context).await;
    }
    let points = if *function == Reduce::Stddev {
        let moments = requested.position(column, PartialKind::Moments).and_then(|at| moments.get(at));
        from_moments(windows, moments.map_or(&[], Vec::as_slice), plan.ascending, context).await?
    } else if let Reduce::Sketch(aggregate) = function {
        let kind = if aggregate.merges { PartialKind::SketchUnion } else { PartialKind::Sketch };
        let sketches = requested.position(column, kind).and_then(|at| sketches.get(at));
        from_sketches(*aggregate, windows, sketches.map_or(&[], Vec::as_slice), context).await?
    } else {
        from_columns(function, call.output, column, *uses_window_time, requested, windows, columns)
    };
    Ok(Some(points))
}

/// Computes the results of `function` on the input `column` from the cores' partial aggregates. `output` is
/// the result type. `requested` describes the columns of `partials`, and `windows` holds the start time of
/// each row of `partials`. If `uses_window_time` is false, a selector's result keeps the timestamp of the
/// selected point.
fn from_columns(
    function: &Reduce,
    output: FieldType,
    column: usize,
    uses_window_time: bool,
    requested: &PartialAggregates,
    windows: &[i64],
    partials: &[PartialColumn],
) -> Points {
    let find = |kind: PartialKind| requested.position(column, kind).and_then(|index| partials.get(index));
    let mut out = Points::empty(output, &[]);
    match function {
        Reduce::Mean => {
            let (Some(sums), Some(counts)) = (find(PartialKind::Sum), find(PartialKind::Count)) else {
                return out;
            };
            let mut means = Vec::with_capacity(windows.len());
            out.times.reserve(windows.len());
            for (row, start) in windows.iter().enumerate() {
                if let (Some(sum), Some(count)) = (sums.float_sum(row), float_at(&counts.values, row))
                    && count > 0.0
                {
                    out.times.push(result_time(*start));
                    means.push(sum / count);
                }
            }
            out.values = Column { data: ColumnData::Float(means), present: None };
        }
        Reduce::FloatSum => {
            let Some(sums) = find(PartialKind::Sum) else { return out };
            for (row, start) in windows.iter().enumerate() {
                if let Some(sum) = sums.float_sum(row) {
                    out.push(result_time(*start), Some(Value::Float(sum)));
                }
            }
        }
        Reduce::Spread => {
            let (Some(minimums), Some(maximums)) = (find(PartialKind::Min), find(PartialKind::Max)) else {
                return out;
            };
            for (row, start) in windows.iter().enumerate() {
                if let (Some(min), Some(max)) = (minimums.values.get(row), maximums.values.get(row)) {
                    out.push(result_time(*start), spread(&min, &max));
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
            let time = |row: usize| match partial.times.get(row) {
                Some(time) if !uses_window_time => *time,
                _ => result_time(windows[row]),
            };
            let has_result = |row: usize| partial.values.is_present(row) && !is_zero_count(row);
            if (0..windows.len()).all(has_result) {
                out.times = (0..windows.len()).map(time).collect();
                out.values.data = partial.values.data.clone();
                return out;
            }
            let rows: Vec<usize> = (0..windows.len()).filter(|row| has_result(*row)).collect();
            out.times = rows.iter().copied().map(time).collect();
            out.values = rows::take(&partial.values, &rows);
        }
    }
    out
}
