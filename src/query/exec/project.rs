//! Computes the output columns of a SELECT.
//!
//! Auxiliary columns are the fields and tags that are selected outside any function call, such as `host` in
//! `SELECT max(v), host`.

use std::iter::repeat_n;

use tidemark_engine::data::{Column, ColumnData, StringColumn};
use tidemark_engine::scan::filter::cast_value;
use tidemark_engine::scan::request::Groups;
use tidemark_model::{FieldType, Value};

use crate::plan::{Output, Plan};
use crate::rows;

/// Maximum rows and approximate maximum cells per result chunk, the unit of projecting, encoding and sending.
const CHUNK_ROWS: usize = 8192;
const CHUNK_CELLS: usize = 64 << 10;

/// As much as the cells of a chunk take if they are numbers.
const CHUNK_TAG_BYTES: usize = 8 * CHUNK_CELLS;

/// Returns the most rows that may be passed to [`project`], which does not yield.
pub(crate) fn chunk_rows(plan: &Plan) -> usize {
    (CHUNK_CELLS / (plan.outputs.len() + 1)).clamp(1, CHUNK_ROWS)
}

/// Like [`chunk_rows`], for rows that may each repeat `tag_bytes` of tag values, as columns or in CSV.
pub(crate) fn chunk_rows_with_tags(plan: &Plan, tag_bytes: usize) -> usize {
    chunk_rows(plan).min(CHUNK_TAG_BYTES.div_ceil(tag_bytes.max(1)))
}

fn string_column<'a>(texts: impl Iterator<Item = &'a [u8]>) -> Column {
    Column { data: ColumnData::String(StringColumn::from_iter(texts)), present: None }
}

/// Builds the output columns. `columns` holds one column per function call, followed by the auxiliary
/// columns. `tags` holds the values of the GROUP BY tags, unless the rows are a `run`.
pub(crate) fn project(
    plan: &Plan,
    tags: &[Vec<u8>],
    run: Option<&Groups>,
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
        Output::Dimension(at) => match run {
            Some(run) => string_column(
                (0..run.len())
                    .flat_map(|series| repeat_n(run.values(series).get(*at), run.rows(series).len())),
            ),
            None => string_column(repeat_n(tags[*at].as_slice(), times.len())),
        },
        Output::NumericDimension(at, kind) => {
            let (value, mut column) =
                (cast_value(Value::String(tags[*at].clone()), *kind), Column::empty(*kind));
            times.iter().for_each(|_| column.push(value.as_ref()));
            column
        }
        Output::Tag(at) => {
            let tags = &columns[call_count + *at];
            string_column((0..tags.len()).map(|row| rows::text(tags, row).unwrap_or_default()))
        }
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
