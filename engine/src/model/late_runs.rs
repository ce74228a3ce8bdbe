//! Sorts slightly late runs of rows in place, after they have been decoded into columns. A *late run* is a
//! sequence of rows that arrived after rows with newer timestamps.
//!
//! Such runs occur when two cores parse two requests concurrently, so that the rows of one request arrive
//! after newer rows of the other.

use super::column::{Bitmap, Column, ColumnData, StringColumn};
use super::row_order::partition_point_from_end;
use super::rows::Rows;

/// Maximum number of rows moved per added row. Beyond this, it is cheaper to sort the rows before decoding
/// them.
const MOVES_PER_ROW: usize = 4;

/// A rotation that swaps rows `start..middle` with rows `middle..end`.
#[derive(Debug, Clone, Copy)]
struct Rotation {
    start: usize,
    middle: usize,
    end: usize,
}

impl Rows {
    /// Stably inserts the rows from `start` onward into the sorted rows before them.
    ///
    /// Returns the position of the first row that moved, but at most `start`. Returns `None` if too many rows
    /// would have to move. The rows are then inconsistent and must be discarded.
    pub(crate) fn sort_appended(&mut self, start: usize) -> Option<usize> {
        let rotations = self.rotate_times(start)?;
        self.columns.iter_mut().for_each(|column| column.rotate(&rotations));
        Some(rotations.iter().map(|rotation| rotation.start).min().map_or(start, |first| first.min(start)))
    }

    /// Sorts the timestamps from row `from` onward into place, and returns the rotations that the columns
    /// need to match. Returns `None` if too many rows would have to move.
    fn rotate_times(&mut self, from: usize) -> Option<Vec<Rotation>> {
        let times = &mut self.times;
        let mut rotations = Vec::new();
        let mut moves_left = MOVES_PER_ROW * (times.len() - from);
        let mut middle = from.max(1);
        while middle < times.len() {
            let time = times[middle];
            if times[middle - 1] <= time {
                middle += 1;
                continue;
            }
            let start = partition_point_from_end(&times[..middle], |before| before <= time);
            let mut end = middle + 1;
            while end < times.len() && times[end - 1] <= times[end] && times[end] < times[start] {
                end += 1;
            }
            moves_left = moves_left.checked_sub(end - start)?;
            let rotation = Rotation { start, middle, end };
            rotate(times, rotation);
            rotations.push(rotation);
            middle = end;
        }
        Some(rotations)
    }
}

fn rotate<T>(values: &mut [T], Rotation { start, middle, end }: Rotation) {
    values[start..end].rotate_left(middle - start);
}

impl Column {
    fn rotate(&mut self, rotations: &[Rotation]) {
        match &mut self.data {
            ColumnData::Float(values) => rotations.iter().for_each(|rotation| rotate(values, *rotation)),
            ColumnData::Integer(values) => rotations.iter().for_each(|rotation| rotate(values, *rotation)),
            ColumnData::Unsigned(values) => rotations.iter().for_each(|rotation| rotate(values, *rotation)),
            ColumnData::Boolean(values) => rotations.iter().for_each(|rotation| rotate(values, *rotation)),
            ColumnData::String(values) => rotations.iter().for_each(|rotation| values.rotate(*rotation)),
        }
        if let Some(present) = &mut self.present {
            rotations.iter().for_each(|rotation| present.rotate(*rotation));
        }
    }
}

impl StringColumn {
    fn rotate(&mut self, rotation: Rotation) {
        let start_of = |row: usize| row.checked_sub(1).map_or(0, |before| self.ends[before]);
        let [start, middle, end] = [rotation.start, rotation.middle, rotation.end].map(start_of);
        self.bytes[start as usize..end as usize].rotate_left((middle - start) as usize);
        self.ends[rotation.start..rotation.middle].iter_mut().for_each(|at| *at += end - middle);
        self.ends[rotation.middle..rotation.end].iter_mut().for_each(|at| *at -= middle - start);
        rotate(&mut self.ends, rotation);
    }
}

impl Bitmap {
    fn rotate(&mut self, Rotation { start, middle, end }: Rotation) {
        let mut bits: Vec<bool> = (start..end).map(|row| self.get(row)).collect();
        bits.rotate_left(middle - start);
        (start..end).zip(bits).for_each(|(row, bit)| self.set(row, bit));
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::super::field::{FieldType, Value};
    use super::super::row_order::indices_sorted_by_time;
    use super::super::rows::Field;
    use super::*;

    /// Builds rows whose values identify their original position. The string and boolean columns have absent
    /// values.
    fn build_rows(times: &[i64]) -> Rows {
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
        fn sort_appended_is_stable_and_reports_first_moved_row(
            runs in prop::collection::vec((-12i64..12, 1i64..10), 1..20),
            before in 0usize..40,
        ) {
            let runs =
                (0..).zip(runs)
                    .flat_map(|(at, (lateness, length))| (at * 5 - lateness..).take(length as usize));
            let mut times: Vec<i64> = runs.collect();
            let before = before.min(times.len());
            times[..before].sort();
            let original = build_rows(&times);
            let mut rows = original.clone();
            if let Some(first) = rows.sort_appended(before) {
                let order = indices_sorted_by_time(&times);
                prop_assert_eq!(
                    read(&rows, 0..rows.len()),
                    read(&original, order.into_iter().map(|at| at as usize))
                );
                prop_assert_eq!(read(&rows, 0..first), read(&original, 0..first));
                prop_assert!(first <= before);
            }
        }
    }

    #[test]
    fn late_run_is_moved_but_very_late_row_needs_a_full_sort() {
        let run = |times: std::ops::Range<i64>| times.collect::<Vec<_>>();
        let mut late = build_rows(&[run(0..100), run(200..300), run(100..200)].concat());
        assert_eq!(late.sort_appended(200), Some(100));
        assert_eq!(late.times, run(0..300));
        assert_eq!(build_rows(&[run(1..1_000), vec![0]].concat()).sort_appended(999), None);
    }
}
