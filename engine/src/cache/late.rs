//! Sorts slightly late rows while they are read.
//!
//! When two cores parse two requests concurrently, a few rows of a series can arrive after newer rows from
//! the other request.

use crate::index::active::ShapePosition;

/// Number of rows buffered in case an earlier row follows.
const HELD: usize = 32;

/// A cached row: timestamp, shape and encoded values.
pub(super) type Row<'a> = (i64, ShapePosition, &'a [u8]);

/// The most recently read rows, sorted by timestamp and then by arrival.
pub(super) struct Late<'a> {
    /// A ring buffer of `count` rows, starting at `first`.
    rows: [Row<'a>; HELD],
    first: usize,
    count: usize,
    /// Timestamp of the last row emitted.
    given: i64,
}

impl<'a> Late<'a> {
    pub fn new() -> Self {
        Self { rows: [(0, 0, &[]); HELD], first: 0, count: 0, given: i64::MIN }
    }

    /// Adds a row, first emitting the earliest row if the buffer is full. Returns false if the new row is
    /// older than a row that was already emitted.
    #[inline]
    pub fn pass(&mut self, row: Row<'a>, out: impl FnOnce(Row<'a>)) -> bool {
        if self.count == HELD {
            out(self.take());
        }
        let mut at = self.first + self.count;
        while at > self.first && self.rows[(at - 1) % HELD].0 > row.0 {
            self.rows[at % HELD] = self.rows[(at - 1) % HELD];
            at -= 1;
        }
        self.rows[at % HELD] = row;
        self.count += 1;
        row.0 >= self.given
    }

    /// Emits the remaining rows.
    pub fn finish(mut self, mut out: impl FnMut(Row<'a>)) {
        while self.count > 0 {
            out(self.take());
        }
    }

    fn take(&mut self) -> Row<'a> {
        let row = self.rows[self.first];
        self.first = (self.first + 1) % HELD;
        self.count -= 1;
        self.given = row.0;
        row
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Reorders rows with these timestamps, using the shape to carry each row's arrival index. Returns `None`
    /// if a row is too late.
    fn order(times: &[i64]) -> Option<Vec<(i64, ShapePosition)>> {
        let (mut late, mut ordered, mut is_whole) = (Late::new(), Vec::new(), true);
        for (at, time) in times.iter().enumerate() {
            is_whole &= late.pass((*time, at as ShapePosition, &[]), |row| ordered.push((row.0, row.1)));
        }
        late.finish(|row| ordered.push((row.0, row.1)));
        is_whole.then_some(ordered)
    }

    proptest! {
        /// Every row is late by less than the window size.
        #[test]
        fn slightly_late_rows_are_sorted_stably(
            lateness in prop::collection::vec(0..HELD as i64, 0..200),
        ) {
            let times: Vec<i64> =
                lateness.iter().enumerate().map(|(at, late)| (at as i64 - late) / 2).collect();
            let mut expected: Vec<_> = (0..).zip(&times).map(|(at, time)| (*time, at)).collect();
            expected.sort();
            prop_assert_eq!(order(&times), Some(expected));
        }
    }

    #[test]
    fn as_many_as_are_held_may_come_before_a_late_row_and_no_more() {
        let late = |before: i64| order(&(1..=before).chain([0]).collect::<Vec<_>>());
        assert_eq!(late(HELD as i64).map(|rows| rows[0]), None);
        assert_eq!(late(HELD as i64 - 1).map(|rows| rows[0]), Some((0, HELD as ShapePosition - 1)));
    }
}
