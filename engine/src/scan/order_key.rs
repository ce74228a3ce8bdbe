//! Maps numbers and booleans to unsigned integers that sort in the same order, so that code which only
//! compares values needs no version for each type. NaN sorts first, and -0.0 before 0.0.

use std::ops::Range;

use tidemark_model::{FieldType, Value, dispatch};

use crate::data::{Column, ColumnData, kernel};

const SIGN: u64 = 1 << 63;

/// The key of every NaN. The sign of a computed NaN depends on the processor, so it is ignored.
pub const NAN: u64 = 0;

#[inline(always)]
pub fn from_float(value: f64) -> u64 {
    let bits = value.to_bits();
    if value.is_nan() { NAN } else { bits ^ (((bits as i64) >> 63) as u64 | SIGN) }
}

#[inline(always)]
pub fn from_integer(value: i64) -> u64 {
    value as u64 ^ SIGN
}

#[inline(always)]
pub(super) fn to_float(key: u64) -> f64 {
    f64::from_bits(if key & SIGN == 0 { !key } else { key ^ SIGN })
}

#[inline(always)]
pub(super) fn to_integer(key: u64) -> i64 {
    (key ^ SIGN) as i64
}

/// Returns the value of a key, or `None` for strings.
#[inline]
pub fn to_value(key: u64, field_type: FieldType) -> Option<Value> {
    Some(match field_type {
        FieldType::Float => Value::Float(to_float(key)),
        FieldType::Integer => Value::Integer(to_integer(key)),
        FieldType::Unsigned => Value::Unsigned(key),
        FieldType::Boolean => Value::Boolean(key != 0),
        FieldType::String => return None,
    })
}

/// Appends the keys of the values in `rows`, skipping nulls. Appends nothing for strings.
pub fn extend(keys: &mut Vec<u64>, column: &Column, rows: Range<usize>) {
    macro_rules! extend {
        ($values:expr, $key:expr) => {
            match column.present.as_ref() {
                None => dispatch!(|| keys.extend($values[rows].iter().map(|value| $key(*value)))),
                present => kernel::for_each_present(present, rows, |row| keys.push($key($values[row]))),
            }
        };
    }
    match &column.data {
        ColumnData::Float(values) => extend!(values, from_float),
        ColumnData::Integer(values) => extend!(values, from_integer),
        ColumnData::Unsigned(values) => extend!(values, std::convert::identity),
        ColumnData::Boolean(values) => extend!(values, u64::from),
        ColumnData::String(_) => {}
    }
}

/// Returns a key for every row, such that -0.0 and 0.0 are equal. All strings have the same key, and the keys
/// of nulls are arbitrary.
pub fn for_comparison(column: &Column) -> Vec<u64> {
    let mut keys = Vec::new();
    replace_for_comparison(column, &mut keys);
    keys
}

/// Like [`for_comparison`], but reuses a buffer.
pub(crate) fn replace_for_comparison(column: &Column, keys: &mut Vec<u64>) {
    keys.clear();
    match &column.data {
        ColumnData::Float(values) => keys.extend(values.iter().map(|value| from_float(value + 0.0))),
        ColumnData::Integer(values) => keys.extend(values.iter().map(|value| from_integer(*value))),
        ColumnData::Unsigned(values) => keys.extend_from_slice(values),
        ColumnData::Boolean(values) => keys.extend(values.iter().map(|value| u64::from(*value))),
        ColumnData::String(values) => keys.resize(values.len(), 0),
    }
}

/// Returns the key that [`for_comparison`] gives to a value.
pub(crate) fn value_for_comparison(value: &Value) -> u64 {
    match value {
        Value::Float(value) => from_float(value + 0.0),
        Value::Integer(value) => from_integer(*value),
        Value::Unsigned(value) => *value,
        Value::Boolean(value) => u64::from(*value),
        Value::String(_) => 0,
    }
}

/// Returns the smallest and the largest key, or `(u64::MAX, 0)` if there are none.
pub fn bounds(keys: &[u64]) -> (u64, u64) {
    dispatch!(|| keys.iter().fold((u64::MAX, 0), |(min, max), key| (min.min(*key), max.max(*key))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_keep_the_order_and_the_value() {
        let floats = [f64::NEG_INFINITY, -1.5, -5e-324, -0.0, 0.0, 5e-324, 1.5, f64::INFINITY];
        assert!(floats.map(from_float).is_sorted_by(|a, b| NAN < *a && a < b));
        for value in floats {
            let restored = to_value(from_float(value), FieldType::Float);
            assert!(
                matches!(restored, Some(Value::Float(restored)) if restored.to_bits() == value.to_bits())
            );
        }
        let integers = [i64::MIN, -1, 0, 1, i64::MAX];
        assert!(integers.map(from_integer).is_sorted_by(|a, b| a < b));
        for value in integers {
            assert_eq!(to_value(from_integer(value), FieldType::Integer), Some(Value::Integer(value)));
        }
    }
}
