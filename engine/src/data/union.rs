//! Splits the inputs of a merge into time ranges of bounded size.
//!
//! Merged rows have one *cell* per row and field, whether or not it holds a value. If one source has many
//! rows and another has many fields, merging them all at once would produce mostly empty cells.

use std::collections::HashSet;

use tidemark_model::TimeRange;

use super::rows::Rows;
use crate::limits::rows_max;

/// Splits sorted `sources` into consecutive time ranges. Returns, for each range, the sources' rows within
/// it. When concatenated, the rows of a range take at most [`CELLS_MAX`](crate::limits::CELLS_MAX) cells,
/// unless they all have the same timestamp. Rows without any value may be omitted.
pub(crate) fn split_for_merge(sources: Vec<Rows>) -> Vec<Vec<Rows>> {
    let (mut parts, mut pending) = (Vec::new(), vec![sources]);
    while let Some(sources) = pending.pop() {
        match split_time(&sources) {
            None => parts.push(sources),
            Some(middle) => {
                let (earlier, later) = split(sources, middle);
                pending.extend([later, earlier]);
            }
        }
    }
    parts
}

/// Returns a timestamp with rows on both sides of it, or `None` if the sources are small enough or cannot be
/// split.
fn split_time(sources: &[Rows]) -> Option<i64> {
    let rows: usize = sources.iter().map(Rows::len).sum();
    if rows <= rows_max(merged_width(sources, rows)) {
        return None;
    }
    let first = sources.iter().filter_map(|rows| rows.times.first()).min()?;
    let last = sources.iter().filter_map(|rows| rows.times.last()).max()?;
    let longest = sources.iter().max_by_key(|rows| rows.len())?;
    let middle = longest.times[longest.len() / 2];
    // If the median is also the first timestamp, split just after it so that both sides have rows.
    (first < last).then(|| if middle > *first { middle } else { first + 1 })
}

/// Returns the number of distinct fields in all sources. If `rows` rows fit within the cell limit even when
/// shared fields are counted repeatedly, returns that cheaper overestimate instead.
fn merged_width(sources: &[Rows], rows: usize) -> usize {
    let width: usize = sources.iter().map(|rows| rows.fields.len()).sum();
    if rows <= rows_max(width) {
        return width;
    }
    match sources {
        [first, others @ ..] if others.iter().all(|other| other.fields == first.fields) => first.fields.len(),
        _ => sources.iter().flat_map(|rows| &rows.fields).collect::<HashSet<_>>().len(),
    }
}

/// Splits the rows into those before `middle` and the rest, dropping fields that have no value in a part.
fn split(sources: Vec<Rows>, middle: i64) -> (Vec<Rows>, Vec<Rows>) {
    let (mut earlier, mut later) = (Vec::new(), Vec::new());
    for rows in sources {
        let parts = [TimeRange::new(i64::MIN, middle), TimeRange::new(middle, i64::MAX)];
        let lists = [&mut earlier, &mut later];
        for (range, list) in parts.into_iter().zip(lists) {
            let start = rows.times.partition_point(|time| *time < range.start);
            let end = rows.times.partition_point(|time| *time < range.end);
            if start < end {
                let mut part = rows.slice(start, end);
                part.drop_absent();
                if !part.is_empty() {
                    list.push(part);
                }
            }
        }
    }
    (earlier, later)
}
