//! Turns partial aggregates into a function's results. A partial aggregate is what the cores compute for a
//! window, such as the sum and the count for a mean.

use tidemark_engine::model::{Column, ColumnData, FieldType};
use tidemark_engine::scan::request::{PartialColumn, PartialKind};

use crate::functions::reduce::{Reduce, spread};
use crate::functions::{Points, float_at};
use crate::plan::partials::PartialAggregates;
use crate::rows;
use crate::window::MIN_TIME;

/// Computes the results of `function` on the input `column` from the cores' partial aggregates. `output` is
/// the result type. `requested` describes the columns of `partials`, and `windows` holds the start time of
/// each row of `partials`. If `uses_window_time` is false, a selector's result keeps the timestamp of the
/// selected point.
pub(super) fn from_partials(
    function: &Reduce,
    output: FieldType,
    column: usize,
    uses_window_time: bool,
    requested: &PartialAggregates,
    windows: &[i64],
    partials: &[PartialColumn],
) -> Points {
    let find = |kind: PartialKind| requested.position(column, kind).and_then(|index| partials.get(index));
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
