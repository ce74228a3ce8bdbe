//! Rows of several sources that become one, piece by piece: where one has many rows and another many fields, all of both
//! together would mostly be cells without a value.

use std::collections::HashSet;

use super::rows::Rows;
use super::time::TimeRange;
use crate::limits::rows_max;

/// Splits `sources`, each in time order, by time: the rows of each part, one source after the other, take no more than
/// [`CELLS_MAX`](crate::limits::CELLS_MAX) cells together, or are of one time. Rows without any value may be left out.
pub(crate) fn in_parts(sources: Vec<Rows>) -> Vec<Vec<Rows>> {
    let (mut parts, mut left) = (Vec::new(), vec![sources]);
    while let Some(sources) = left.pop() {
        match middle_of(&sources) {
            None => parts.push(sources),
            Some(middle) => {
                let (earlier, later) = split(sources, middle);
                left.extend([later, earlier]);
            }
        }
    }
    parts
}

/// A time that has rows on both sides, if they are too many together.
fn middle_of(sources: &[Rows]) -> Option<i64> {
    let rows: usize = sources.iter().map(Rows::len).sum();
    if rows <= rows_max(width_of(sources, rows)) {
        return None;
    }
    let first = sources.iter().filter_map(|rows| rows.times.first()).min()?;
    let last = sources.iter().filter_map(|rows| rows.times.last()).max()?;
    let longest = sources.iter().max_by_key(|rows| rows.len())?;
    let middle = longest.times[longest.len() / 2];
    // All may be before it but those of one time.
    (first < last).then(|| if middle > *first { middle } else { first + 1 })
}

/// Fields of all sources together; more may be said where there is room for more.
fn width_of(sources: &[Rows], rows: usize) -> usize {
    let width: usize = sources.iter().map(|rows| rows.fields.len()).sum();
    if rows <= rows_max(width) {
        return width;
    }
    match sources {
        [first, others @ ..] if others.iter().all(|other| other.fields == first.fields) => first.fields.len(),
        _ => sources.iter().flat_map(|rows| &rows.fields).collect::<HashSet<_>>().len(),
    }
}

/// The rows before `middle` and the others, without fields that have no value there.
fn split(sources: Vec<Rows>, middle: i64) -> (Vec<Rows>, Vec<Rows>) {
    let (mut earlier, mut later) = (Vec::new(), Vec::new());
    for rows in sources {
        let parts = [TimeRange::new(i64::MIN, middle), TimeRange::new(middle, i64::MAX)];
        let lists = [&mut earlier, &mut later];
        for (range, list) in parts.into_iter().zip(lists) {
            let start = rows.times.partition_point(|time| *time < range.start);
            let end = rows.times.partition_point(|time| *time < range.end);
            if start < end {
                let mut part = rows.part(start, end);
                part.drop_absent();
                if !part.is_empty() {
                    list.push(part);
                }
            }
        }
    }
    (earlier, later)
}
