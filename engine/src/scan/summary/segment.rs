//! The mergeable state of `increase`, `rate` and `time_weighted_mean`.

use std::ops::Range;

use tidemark_model::FieldType;

use crate::data::{Column, ColumnData, kernel};
use crate::scan::order_key;

/// Summarizes consecutive points of one stored series.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Segment {
    pub field_type: FieldType,
    /// The time and the [order key](order_key) of the earliest and of the latest point.
    pub first: (i64, u64),
    pub last: (i64, u64),
    /// The sum of the steps from each point to the next.
    pub increase: f64,
    /// The sum of each value times the nanoseconds until the next point.
    pub area: f64,
}

trait Number: Copy + PartialOrd {
    const TYPE: FieldType;
    fn key(self) -> u64;
    fn to_float(self) -> f64;
    /// Integers are subtracted before they are converted, because large counters have more digits than a
    /// float.
    fn distance(self, larger: Self) -> f64;

    /// A counter that falls has restarted from zero.
    #[inline]
    fn step_to(self, next: Self) -> f64 {
        if next < self { next.to_float() } else { self.distance(next) }
    }
}

macro_rules! number {
    ($type:ty, $field_type:ident, $key:expr, $distance:expr) => {
        impl Number for $type {
            const TYPE: FieldType = FieldType::$field_type;
            #[inline]
            fn key(self) -> u64 {
                $key(self)
            }
            #[inline]
            fn to_float(self) -> f64 {
                self as f64
            }
            #[inline]
            fn distance(self, larger: Self) -> f64 {
                $distance(larger, self) as f64
            }
        }
    };
}
number!(f64, Float, order_key::from_float, std::ops::Sub::sub);
number!(i64, Integer, order_key::from_integer, i64::abs_diff);
number!(u64, Unsigned, std::convert::identity, u64::abs_diff);

impl Segment {
    /// Summarizes rows in ascending time order. Returns `None` if they hold no number.
    #[inline]
    pub fn of(times: &[i64], column: &Column, rows: Range<usize>) -> Option<Self> {
        match &column.data {
            ColumnData::Float(values) => Self::of_numbers(times, values, column, rows),
            ColumnData::Integer(values) => Self::of_numbers(times, values, column, rows),
            ColumnData::Unsigned(values) => Self::of_numbers(times, values, column, rows),
            ColumnData::Boolean(_) | ColumnData::String(_) => None,
        }
    }

    /// Returns the segment of a single point, or `None` if the row holds no number.
    #[inline]
    pub fn of_row(times: &[i64], column: &Column, row: usize) -> Option<Self> {
        let (field_type, key) = match &column.data {
            _ if !column.is_present(row) => return None,
            ColumnData::Float(values) => (FieldType::Float, values[row].key()),
            ColumnData::Integer(values) => (FieldType::Integer, values[row].key()),
            ColumnData::Unsigned(values) => (FieldType::Unsigned, values[row].key()),
            ColumnData::Boolean(_) | ColumnData::String(_) => return None,
        };
        let point = (times[row], key);
        Some(Self { field_type, first: point, last: point, increase: 0.0, area: 0.0 })
    }

    #[inline]
    fn of_numbers<T: Number>(
        times: &[i64],
        values: &[T],
        column: &Column,
        rows: Range<usize>,
    ) -> Option<Self> {
        let first = kernel::first_present(column.present.as_ref(), rows.clone())?;
        let (mut last, mut increase, mut area) = (first, 0.0, 0.0);
        kernel::for_each_present(column.present.as_ref(), first + 1..rows.end, |row| {
            increase += values[last].step_to(values[row]);
            area += values[last].to_float() * times[row].abs_diff(times[last]) as f64;
            last = row;
        });
        let [first, last] = [first, last].map(|row| (times[row], values[row].key()));
        Some(Self { field_type: T::TYPE, first, last, increase, area })
    }

    /// Joins two segments, in either order, that have no point between them.
    pub fn join(self, other: Self) -> Self {
        let (earlier, later) = if self.last.0 <= other.first.0 { (self, other) } else { (other, self) };
        let gap = earlier.last_value() * later.first.0.abs_diff(earlier.last.0) as f64;
        Self {
            last: later.last,
            increase: earlier.increase + earlier.step_to(&later) + later.increase,
            area: earlier.area + gap + later.area,
            ..earlier
        }
    }

    /// Returns the step from the last point to the first point of `later`.
    #[inline]
    pub fn step_to(&self, later: &Self) -> f64 {
        let (from, to) = (self.last.1, later.first.1);
        match (self.field_type, later.field_type) {
            (FieldType::Integer, FieldType::Integer) => {
                order_key::to_integer(from).step_to(order_key::to_integer(to))
            }
            (FieldType::Unsigned, FieldType::Unsigned) => from.step_to(to),
            _ => self.value(from).step_to(later.value(to)),
        }
    }

    #[inline]
    pub fn last_value(&self) -> f64 {
        self.value(self.last.1)
    }

    #[inline]
    fn value(&self, key: u64) -> f64 {
        match self.field_type {
            FieldType::Float => order_key::to_float(key),
            FieldType::Integer => order_key::to_integer(key) as f64,
            FieldType::Unsigned => key as f64,
            FieldType::Boolean | FieldType::String => f64::NAN,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_split_joins_to_the_whole() {
        let times = [0, 10, 15, 35, 36];
        let column = Column { data: ColumnData::Integer(vec![5, 8, 2, 2, 9]), present: None };
        let of = |rows| Segment::of(&times, &column, rows).expect("no numbers");
        let whole = of(0..5);
        assert_eq!((whole.increase, whole.area), (12.0, 132.0));
        for split in 1..5 {
            assert_eq!(Segment::of_row(&times, &column, split), Some(of(split..split + 1)));
            assert_eq!(of(0..split).join(of(split..5)), whole);
            assert_eq!(of(split..5).join(of(0..split)), whole);
        }
    }

    #[test]
    fn small_steps_of_a_large_counter_are_exact() {
        let column =
            Column { data: ColumnData::Unsigned(vec![u64::MAX - 3, u64::MAX - 2, u64::MAX]), present: None };
        let of = |rows| Segment::of(&[1, 2, 3], &column, rows).expect("no numbers");
        assert_eq!(of(0..2).join(of(2..3)).increase, 3.0);
    }
}
