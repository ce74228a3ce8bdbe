//! Computes the output columns of a SELECT.
//!
//! Auxiliary columns are the fields and tags that are selected outside any function call, such as `host` in
//! `SELECT max(v), host`.

use tidemark_engine::model::{Column, ColumnData, FieldType};

use crate::plan::{Output, Plan};
use crate::rows;

/// Maximum rows and approximate maximum cells per result chunk, the unit of projecting, encoding and sending.
const CHUNK_ROWS: usize = 8192;
const CHUNK_CELLS: usize = 64 << 10;

/// Returns the most rows that may be passed to [`project`], which does not yield.
pub(crate) fn chunk_rows(plan: &Plan) -> usize {
    (CHUNK_CELLS / (plan.outputs.len() + 1)).clamp(1, CHUNK_ROWS)
}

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
    mut columns: Vec<Column>,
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
    let placeholder = || Column::empty(FieldType::Float);
    let compute = |output: &Output| match output {
        Output::Computed(expr) => expr.evaluate(times, &columns),
        Output::Dimension(at) => {
            let mut column = Column::empty(FieldType::String);
            if let ColumnData::String(values) = &mut column.data {
                (0..times.len()).for_each(|row| values.push(tag(*at, row)));
            }
            column
        }
        Output::Tag(at) => nulls_to_empty_strings(&columns[call_count + *at]),
        _ if position(output).is_some_and(|from| from < columns.len()) => placeholder(),
        Output::Absent | Output::Call(_) | Output::Aux(_) => rows::absent(None, times.len()),
    };
    let mut outputs: Vec<Column> = plan.outputs.iter().map(compute).collect();
    // Move each column on its first use, and clone it for later uses.
    let mut moved_to: Vec<Option<usize>> = vec![None; columns.len()];
    for (at, output) in plan.outputs.iter().enumerate() {
        let Some(from) = position(output).filter(|from| *from < columns.len()) else { continue };
        outputs[at] = match moved_to[from].replace(at) {
            Some(earlier) => outputs[earlier].clone(),
            None => std::mem::replace(&mut columns[from], placeholder()),
        };
    }
    outputs
}
