//! Loops over many rows in steps of bounded size, between which the query can yield or be canceled.

use std::ops::Range;

use crate::context::QueryContext;
use crate::error::Result;

/// The rows per step. At 50 ns per row, a step takes 0.1 ms.
pub(crate) const STEP_ROWS: usize = 2048;

/// Estimated cost of reading or copying a row in sequence, in nanoseconds.
pub(crate) const PASS_NS: u64 = 4;

/// Splits `rows` into steps.
pub(crate) fn steps(rows: Range<usize>) -> impl Iterator<Item = Range<usize>> {
    let end = rows.end;
    rows.step_by(STEP_ROWS).map(move |start| start..end.min(start + STEP_ROWS))
}

/// Calls `visit` with each step of `0..length`. `row_ns` is the estimated cost of one row.
pub(crate) async fn in_steps(
    length: usize,
    row_ns: u64,
    context: &QueryContext,
    mut visit: impl FnMut(Range<usize>),
) -> Result<()> {
    for rows in steps(0..length) {
        visit(rows.clone());
        context.consume_cpu_budget(row_ns * rows.len() as u64).await?;
    }
    Ok(())
}

/// Returns `item(row)` for each row of `0..length`.
pub(crate) async fn collect<T>(
    length: usize,
    context: &QueryContext,
    item: impl Fn(usize) -> T,
) -> Result<Vec<T>> {
    let mut items = Vec::with_capacity(length);
    in_steps(length, PASS_NS, context, |rows| items.extend(rows.map(&item))).await?;
    Ok(items)
}

/// Returns the first of `rows` that satisfies `is_match`.
pub(crate) async fn find(
    rows: Range<usize>,
    context: &QueryContext,
    mut is_match: impl FnMut(usize) -> bool,
) -> Result<Option<usize>> {
    for rows in steps(rows) {
        if let Some(row) = rows.clone().find(|row| is_match(*row)) {
            return Ok(Some(row));
        }
        context.consume_cpu_budget(PASS_NS * rows.len() as u64).await?;
    }
    Ok(None)
}
