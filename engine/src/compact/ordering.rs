//! A yielding variant of `Rows::sort_and_deduplicate`. The functions own their rows, so canceling one leaves
//! no partly sorted state behind.

use crate::data::{Column, Field, IncrementalSort, Rows};
use crate::task::YieldBudget;

/// Inputs with up to this many values, including timestamps, are sorted without yielding. That takes at most
/// 0.5 ms.
const SYNC_SORT_VALUES_MAX: usize = 50_000;
/// The number of values that are moved between yield points when sorting more than `SYNC_SORT_VALUES_MAX`
/// values.
const VALUES_PER_STEP: usize = 10_000;

/// Merges the rows of several sources, given oldest first, into one sorted run.
pub(crate) async fn merge_rows(sources: Vec<Rows>, yield_budget: &YieldBudget) -> Rows {
    let mut sources = sources.into_iter();
    let mut merged = sources.next().unwrap_or_default();
    sources.for_each(|rows| merged.append(&rows));
    sort_rows(merged, yield_budget).await
}

/// Sorts and deduplicates rows so that timestamps strictly increase, yielding periodically.
pub(crate) async fn sort_rows(mut rows: Rows, yield_budget: &YieldBudget) -> Rows {
    let values_per_row = rows.columns.len() + 1;
    if rows.len() * values_per_row <= SYNC_SORT_VALUES_MAX || rows.is_in_order() {
        rows.sort_and_deduplicate();
        return rows;
    }
    let mut order = IncrementalSort::default();
    while !order.is_complete(rows.len()) {
        yield_budget.consume(order.step(&rows.times)).await;
    }
    let column_for = |field: &Field| {
        // Reserve up front, because growing later would reallocate all columns in a single step.
        let mut column = Column::empty(field.field_type);
        column.reserve(rows.len());
        column
    };
    let columns = rows.fields.iter().map(column_for).collect();
    let mut ordered = Rows { times: Vec::with_capacity(rows.len()), fields: rows.fields.clone(), columns };
    for positions in order.positions().chunks((VALUES_PER_STEP / values_per_row).max(1)) {
        let before = ordered.len();
        ordered.append_gathered(&rows, positions);
        // The last row of the previous step may have the same timestamp as the first row of this one.
        ordered.deduplicate_from(before.saturating_sub(1));
        yield_budget.consume(10 * (positions.len() * values_per_row) as u64).await;
    }
    ordered
}

#[cfg(test)]
mod tests {
    use futures_lite::future::{block_on, poll_once};
    use tidemark_model::{FieldType, Value};

    use super::*;

    /// Builds rows in which every third row has no first field and every fifth row has no second field.
    fn rows_at(times: impl Iterator<Item = i64>) -> Rows {
        let types = [FieldType::Integer, FieldType::String, FieldType::Float];
        let mut rows = Rows { times: times.collect(), ..Rows::default() };
        for (at, field_type) in types.into_iter().enumerate() {
            let mut column = Column::empty(field_type);
            for row in 0..rows.len() {
                let value = match field_type {
                    FieldType::Integer => Value::Integer(row as i64),
                    FieldType::String => Value::String(row.to_string().into_bytes()),
                    _ => Value::Float(row as f64),
                };
                column.push((row % (3 + 2 * at) > 0 || at == 2).then_some(&value));
            }
            rows.fields.push(Field { name: vec![b'a' + at as u8], field_type });
            rows.columns.push(column);
        }
        rows
    }

    #[test]
    fn large_unsorted_input_yields_while_sorting() {
        let duplicates = (0..60_000).map(|row| row * 7_919 % 30_011);
        let same_timestamp = (0..9_000).map(|_| 5);
        for rows in [rows_at(duplicates.chain(same_timestamp)), rows_at((0..40_000).chain(20_000..60_000))] {
            let mut expected = rows.clone();
            expected.sort_and_deduplicate();
            let yield_budget = YieldBudget::new();
            let mut ordering = Box::pin(sort_rows(rows, &yield_budget));
            let (mut polls, mut ordered) = (0, None);
            while ordered.is_none() {
                ordered = block_on(poll_once(&mut ordering));
                polls += 1;
            }
            assert!(polls > 10, "only {polls} polls");
            assert!(ordered == Some(expected));
        }
    }

    #[test]
    fn small_or_sorted_input_does_not_yield() {
        for rows in [rows_at((0..1_000).rev()), rows_at(0..100_000)] {
            let mut expected = rows.clone();
            expected.sort_and_deduplicate();
            assert!(block_on(poll_once(sort_rows(rows, &YieldBudget::new()))) == Some(expected));
        }
    }
}
