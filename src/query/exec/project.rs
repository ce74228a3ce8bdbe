//! Computes the output columns of a SELECT.
//!
//! Auxiliary columns are the fields and tags that are selected outside any function call, such as `host` in
//! `SELECT max(v), host`.

use tidemark_engine::model::{Column, ColumnData, FieldType};

use crate::plan::{Output, Plan};
use crate::rows;

/// Returns a string column with nulls replaced by empty strings.
fn nulls_to_empty_strings(column: &Column) -> Column {
    let mut out = Column::empty(FieldType::String);
    if let ColumnData::String(values) = &mut out.data {
        (0..column.len()).for_each(|row| values.push(rows::text(column, row).unwrap_or_default()));
    }
    out
}

/// Builds the output columns. `columns` holds one column per function call, followed by the auxiliary
/// columns. `tag(dimension, row)` returns a row's value of the GROUP BY tag with that index.
pub(crate) fn project<'a>(
    plan: &Plan,
    tag: &dyn Fn(usize, usize) -> &'a [u8],
    times: &[i64],
    columns: Vec<Column>,
) -> Vec<Column> {
    let call_count = plan.calls.len();
    let position = |output: &Output| match output {
        Output::Call(at) => Some(*at),
        Output::Aux(at) => Some(call_count + *at),
        _ => None,
    };
    if plan.outputs.iter().map(position).eq((0..columns.len()).map(Some)) {
        return columns;
    }
    let mut outputs: Vec<Option<Column>> = plan.outputs.iter().map(|_| None).collect();
    for (output, output_column) in plan.outputs.iter().zip(&mut outputs) {
        *output_column = match output {
            Output::Computed(expr) => Some(expr.evaluate(times, &columns)),
            Output::Dimension(at) => {
                let mut column = Column::empty(FieldType::String);
                if let ColumnData::String(values) = &mut column.data {
                    (0..times.len()).for_each(|row| values.push(tag(*at, row)));
                }
                Some(column)
            }
            Output::Tag(at) => Some(nulls_to_empty_strings(&columns[call_count + *at])),
            Output::Absent => Some(rows::absent(None, times.len())),
            Output::Call(_) | Output::Aux(_) => None,
        };
    }
    // Move each column on its last use, and clone it for earlier uses.
    let mut columns: Vec<Option<Column>> = columns.into_iter().map(Some).collect();
    let mut uses = vec![0u32; columns.len()];
    for from in plan.outputs.iter().filter_map(position) {
        uses.get_mut(from).into_iter().for_each(|uses| *uses += 1);
    }
    for at in 0..plan.outputs.len() {
        let Some(from) = position(&plan.outputs[at]) else { continue };
        let uses_left = uses.get_mut(from).map_or(0, |uses| {
            *uses -= 1;
            *uses
        });
        let column = if uses_left > 0 {
            columns.get(from).cloned().flatten()
        } else {
            columns.get_mut(from).and_then(Option::take)
        };
        outputs[at] = Some(column.unwrap_or_else(|| rows::absent(None, times.len())));
    }
    outputs.into_iter().flatten().collect()
}
