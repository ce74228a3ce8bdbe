//! Sorts slightly late rows while they are read from the cache, using a small sliding window.
//!
//! When two cores parse two requests concurrently, a few rows of a series can arrive after newer rows from
//! the other request.

use crate::index::active::RowLayoutPosition;

/// Number of rows buffered in case an earlier row follows.
const WINDOW_ROWS: usize = 32;

/// A cached row: timestamp, row layout (the ID of its measurement and field list) and encoded values.
pub(super) type Row<'a> = (i64, RowLayoutPosition, &'a [u8]);

/// The most recently read rows, sorted by timestamp and then by arrival.
pub(super) struct ReorderBuffer<'a> {
    /// A ring buffer of `count` rows, starting at `first`.
    rows: [Row<'a>; WINDOW_ROWS],
    first: usize,
    count: usize,
    /// Timestamp of the last row emitted.
    last_emitted: i64,
}

impl<'a> ReorderBuffer<'a> {
    pub(crate) fn new() -> Self {
        Self { rows: [(0, 0, &[]); WINDOW_ROWS], first: 0, count: 0, last_emitted: i64::MIN }
    }

    /// Adds a row. If the buffer is full, first passes the earliest row to `out`. Returns false if the new
    /// row is older than a row that was already emitted, in which case the output will not be sorted.
    #[inline]
    pub(crate) fn push(&mut self, row: Row<'a>, out: impl FnOnce(Row<'a>)) -> bool {
        if self.count == WINDOW_ROWS {
            out(self.pop());
        }
        let mut at = self.first + self.count;
        while at > self.first && self.rows[(at - 1) % WINDOW_ROWS].0 > row.0 {
            self.rows[at % WINDOW_ROWS] = self.rows[(at - 1) % WINDOW_ROWS];
            at -= 1;
        }
        self.rows[at % WINDOW_ROWS] = row;
        self.count += 1;
        row.0 >= self.last_emitted
    }

    /// Emits the remaining rows.
    pub(crate) fn finish(mut self, mut out: impl FnMut(Row<'a>)) {
        while self.count > 0 {
            out(self.pop());
        }
    }

    fn pop(&mut self) -> Row<'a> {
        let row = self.rows[self.first];
        self.first = (self.first + 1) % WINDOW_ROWS;
        self.count -= 1;
        self.last_emitted = row.0;
        row
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Reorders rows with these timestamps, using the row layout to carry each row's arrival index. Returns
    /// `None` if a row is too late.
    fn reorder(times: &[i64]) -> Option<Vec<(i64, RowLayoutPosition)>> {
        let (mut buffer, mut ordered, mut is_sorted) = (ReorderBuffer::new(), Vec::new(), true);
        for (at, time) in times.iter().enumerate() {
            is_sorted &=
                buffer.push((*time, at as RowLayoutPosition, &[]), |row| ordered.push((row.0, row.1)));
        }
        buffer.finish(|row| ordered.push((row.0, row.1)));
        is_sorted.then_some(ordered)
    }

    proptest! {
        /// Every row is late by less than the window size.
        #[test]
        fn slightly_late_rows_are_sorted_stably(
            lateness in prop::collection::vec(0..WINDOW_ROWS as i64, 0..200),
        ) {
            let times: Vec<i64> =
                lateness.iter().enumerate().map(|(at, late)| (at as i64 - late) / 2).collect();
            let mut expected: Vec<_> = (0..).zip(&times).map(|(at, time)| (*time, at)).collect();
            expected.sort();
            prop_assert_eq!(reorder(&times), Some(expected));
        }
    }

    #[test]
    fn row_later_than_the_window_is_reported() {
        let reorder_with_late_row =
            |newer_rows: i64| reorder(&(1..=newer_rows).chain([0]).collect::<Vec<_>>());
        assert_eq!(reorder_with_late_row(WINDOW_ROWS as i64).map(|rows| rows[0]), None);
        assert_eq!(
            reorder_with_late_row(WINDOW_ROWS as i64 - 1).map(|rows| rows[0]),
            Some((0, WINDOW_ROWS as RowLayoutPosition - 1))
        );
    }
}
