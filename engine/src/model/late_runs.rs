//! Sorts slightly late runs of rows in place, after they have been decoded into columns.
//!
//! Such runs occur when two cores parse two requests concurrently, so that the rows of one request arrive
//! after newer rows of the other.

use super::column::{Bitmap, Column, ColumnData, StringColumn};
use super::row_order::place_after;
use super::rows::Rows;

/// Maximum number of rows moved per added row. Beyond this, it is cheaper to sort the rows before decoding
/// them.
const MOVED_PER_ROW: usize = 4;

/// A rotation that swaps rows `start..middle` with rows `middle..end`.
#[derive(Debug, Clone, Copy)]
struct Turn {
    start: usize,
    middle: usize,
    end: usize,
}

impl Rows {
    /// Stably inserts the rows from `start` onward into the sorted rows before them.
    ///
    /// Returns the first row that moved, or `start` if that is lower. Returns `None` if too many rows would
    /// have to move. The rows are then inconsistent and must be discarded.
    pub(crate) fn bring_in(&mut self, start: usize) -> Option<usize> {
        let turns = self.turn_times(start)?;
        self.columns.iter_mut().for_each(|column| column.turn(&turns));
        Some(turns.iter().map(|turn| turn.start).min().map_or(start, |first| first.min(start)))
    }

    fn turn_times(&mut self, from: usize) -> Option<Vec<Turn>> {
        let times = &mut self.times;
        let mut turns = Vec::new();
        let mut moves_left = MOVED_PER_ROW * (times.len() - from);
        let mut middle = from.max(1);
        while middle < times.len() {
            let time = times[middle];
            if times[middle - 1] <= time {
                middle += 1;
                continue;
            }
            let start = place_after(&times[..middle], |before| before <= time);
            let mut end = middle + 1;
            while end < times.len() && times[end - 1] <= times[end] && times[end] < times[start] {
                end += 1;
            }
            moves_left = moves_left.checked_sub(end - start)?;
            let turn = Turn { start, middle, end };
            rotate(times, turn);
            turns.push(turn);
            middle = end;
        }
        Some(turns)
    }
}

fn rotate<T>(values: &mut [T], Turn { start, middle, end }: Turn) {
    values[start..end].rotate_left(middle - start);
}

impl Column {
    fn turn(&mut self, turns: &[Turn]) {
        match &mut self.data {
            ColumnData::Float(values) => turns.iter().for_each(|turn| rotate(values, *turn)),
            ColumnData::Integer(values) => turns.iter().for_each(|turn| rotate(values, *turn)),
            ColumnData::Unsigned(values) => turns.iter().for_each(|turn| rotate(values, *turn)),
            ColumnData::Boolean(values) => turns.iter().for_each(|turn| rotate(values, *turn)),
            ColumnData::String(values) => turns.iter().for_each(|turn| values.turn(*turn)),
        }
        if let Some(present) = &mut self.present {
            turns.iter().for_each(|turn| present.turn(*turn));
        }
    }
}

impl StringColumn {
    fn turn(&mut self, turn: Turn) {
        let start_of = |row: usize| row.checked_sub(1).map_or(0, |before| self.ends[before]);
        let [start, middle, end] = [turn.start, turn.middle, turn.end].map(start_of);
        self.bytes[start as usize..end as usize].rotate_left((middle - start) as usize);
        self.ends[turn.start..turn.middle].iter_mut().for_each(|at| *at += end - middle);
        self.ends[turn.middle..turn.end].iter_mut().for_each(|at| *at -= middle - start);
        rotate(&mut self.ends, turn);
    }
}

impl Bitmap {
    fn turn(&mut self, Turn { start, middle, end }: Turn) {
        let mut bits: Vec<bool> = (start..end).map(|row| self.get(row)).collect();
        bits.rotate_left(middle - start);
        (start..end).zip(bits).for_each(|(row, bit)| self.set(row, bit));
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::super::field::{FieldType, Value};
    use super::super::row_order::time_order;
    use super::super::rows::Field;
    use super::*;

    /// Builds rows whose values identify their original position. The string and boolean columns have absent
    /// values.
    fn rows_of(times: &[i64]) -> Rows {
        let mut rows = Rows { times: times.to_vec(), ..Rows::default() };
        for (name, field_type) in
            [("i", FieldType::Integer), ("s", FieldType::String), ("b", FieldType::Boolean)]
        {
            let mut column = Column::empty(field_type);
            for at in 0..times.len() {
                let value = match field_type {
                    FieldType::Integer => Value::Integer(at as i64),
                    FieldType::String => Value::String(vec![b'a' + (at % 26) as u8; at % 5]),
                    _ => Value::Boolean(at % 2 == 0),
                };
                column.push((field_type == FieldType::Integer || at % 3 > 0).then_some(&value));
            }
            rows.fields.push(Field { name: name.into(), field_type });
            rows.columns.push(column);
        }
        rows
    }

    /// Returns the timestamp and values of each row in `order`.
    fn read(rows: &Rows, order: impl Iterator<Item = usize>) -> Vec<(i64, Vec<Option<Value>>)> {
        order.map(|at| (rows.times[at], rows.columns.iter().map(|column| column.get(at)).collect())).collect()
    }

    proptest! {
        #[test]
        fn rows_come_to_the_order_of_a_stable_sort_and_none_before_the_first_that_moved_changes(
            runs in prop::collection::vec((-12i64..12, 1i64..10), 1..20),
            before in 0usize..40,
        ) {
            let runs =
                (0..).zip(runs).flat_map(|(at, (late, length))| (at * 5 - late..).take(length as usize));
            let mut times: Vec<i64> = runs.collect();
            let before = before.min(times.len());
            times[..before].sort();
            let former = rows_of(&times);
            let mut rows = former.clone();
            if let Some(first) = rows.bring_in(before) {
                let order = time_order(&times);
                prop_assert_eq!(
                    read(&rows, 0..rows.len()),
                    read(&former, order.into_iter().map(|at| at as usize))
                );
                prop_assert_eq!(read(&rows, 0..first), read(&former, 0..first));
                prop_assert!(first <= before);
            }
        }
    }

    #[test]
    fn a_late_run_goes_before_the_later_ones_and_rows_far_behind_all_others_are_left_to_a_sort() {
        let run = |times: std::ops::Range<i64>| times.collect::<Vec<_>>();
        let mut late = rows_of(&[run(0..100), run(200..300), run(100..200)].concat());
        assert_eq!(late.bring_in(200), Some(100));
        assert_eq!(late.times, run(0..300));
        assert_eq!(rows_of(&[run(1..1_000), vec![0]].concat()).bring_in(999), None);
    }
}
