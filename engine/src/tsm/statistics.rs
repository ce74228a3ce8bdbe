//! Column statistics, which are stored in the block entry and can be used without reading the column.
//!
//! ```text
//! integer   zigzag min · varint max-min · first-min · last-min · sum - count·min  (all wrapping)
//! unsigned  like integer, but min is a varint
//! float     u8 decimal places: zigzag min · varint max-min · first-min · last-min (all scaled to
//!                              integers) · sum, 8 bytes
//!           u8 255: min, max, sum, first, last, 8 bytes each
//!           u8 254: no statistics (the column contains NaN)
//! boolean   u8: min, max, first, last, starting at the lowest bit
//! string    no statistics
//! ```

use tidemark_model::varint::take_varints;
use tidemark_model::{FieldType, Value, dispatch};

use crate::codec::alp::DecimalPlaces;
use crate::codec::varint::{put_varint, put_zigzag, take_byte, take_u64, take_varint, take_zigzag};
use crate::codec::{DecodeError, Values};
use crate::data::kernel;

/// Aggregates of a column's non-null values, in time order. Integer sums wrap, float sums use
/// [`sum_of_floats`], and `sum` is unused for booleans.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Aggregates<T> {
    pub min: T,
    pub max: T,
    pub sum: T,
    pub first: T,
    pub last: T,
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Statistics {
    Float(Aggregates<f64>),
    Integer(Aggregates<i64>),
    Unsigned(Aggregates<u64>),
    Boolean(Aggregates<bool>),
}

impl Statistics {
    /// Returns the maximum or the minimum.
    #[inline]
    pub(crate) fn extreme(&self, is_max: bool) -> Value {
        match self {
            Self::Float(it) => Value::Float(if is_max { it.max } else { it.min }),
            Self::Integer(it) => Value::Integer(if is_max { it.max } else { it.min }),
            Self::Unsigned(it) => Value::Unsigned(if is_max { it.max } else { it.min }),
            Self::Boolean(it) => Value::Boolean(if is_max { it.max } else { it.min }),
        }
    }

    /// Returns the last or the first value.
    #[inline]
    pub(crate) fn edge(&self, is_last: bool) -> Value {
        match self {
            Self::Float(it) => Value::Float(if is_last { it.last } else { it.first }),
            Self::Integer(it) => Value::Integer(if is_last { it.last } else { it.first }),
            Self::Unsigned(it) => Value::Unsigned(if is_last { it.last } else { it.first }),
            Self::Boolean(it) => Value::Boolean(if is_last { it.last } else { it.first }),
        }
    }

    /// Returns the sum of `count` integers, of which only the lowest 64 bits are stored. Returns `None` if
    /// the minimum and maximum are too far apart to determine the other bits.
    #[inline]
    pub(crate) fn exact_integer_sum(&self, count: usize) -> Option<i128> {
        let (min, max, sum) = match self {
            Self::Integer(it) => (i128::from(it.min), i128::from(it.max), it.sum as u64),
            Self::Unsigned(it) => (i128::from(it.min), i128::from(it.max), it.sum),
            _ => return None,
        };
        let (lowest, highest) = (min * count as i128, max * count as i128);
        (highest - lowest < 1 << 64).then_some(kernel::restore_sum(sum, lowest))
    }
}

const FLOAT_RAW: u8 = 255;
const FLOAT_NONE: u8 = 254;

/// The stored sum if partial sums overflow in both directions. The sign of a computed NaN depends on the
/// processor, and this is the one that x86-64 produces.
const NAN_SUM: f64 = f64::from_bits(0xfff8 << 48);

/// Sums floats in the same order as a scan does, so that stored and computed sums are bit-identical.
#[inline]
pub(crate) fn sum_of_floats(values: &[f64]) -> f64 {
    kernel::sum_floats(values, None, 0..values.len()).unwrap_or(0.0)
}

/// Computes the statistics of non-null values. Returns `None` for strings, empty input, or input with NaN.
pub(crate) fn compute_statistics(values: Values<'_>) -> Option<Statistics> {
    match values {
        Values::Float(values) => {
            let (&first, &last) = (values.first()?, values.last()?);
            if values.iter().fold(false, |any, value| any | value.is_nan()) {
                return None;
            }
            let (min, max) = min_max(values, first);
            let sum = sum_of_floats(values);
            let sum = if sum.is_nan() { NAN_SUM } else { sum };
            Some(Statistics::Float(Aggregates { min, max, sum, first, last }))
        }
        Values::Integer(values) => {
            let (&first, &last) = (values.first()?, values.last()?);
            let (min, max) = min_max(values, first);
            let sum = values.iter().fold(0i64, |sum, value| sum.wrapping_add(*value));
            Some(Statistics::Integer(Aggregates { min, max, sum, first, last }))
        }
        Values::Unsigned(values) => {
            let (&first, &last) = (values.first()?, values.last()?);
            let (min, max) = min_max(values, first);
            let sum = values.iter().fold(0u64, |sum, value| sum.wrapping_add(*value));
            Some(Statistics::Unsigned(Aggregates { min, max, sum, first, last }))
        }
        Values::Boolean(values) => {
            let (&first, &last) = (values.first()?, values.last()?);
            let (min, max) = min_max(values, first);
            Some(Statistics::Boolean(Aggregates { min, max, sum: false, first, last }))
        }
        Values::String(_) => None,
    }
}

fn min_max<T: Copy + PartialOrd>(values: &[T], first: T) -> (T, T) {
    dispatch!(|| {
        values.iter().fold((first, first), |(min, max), &value| {
            (if value < min { value } else { min }, if value > max { value } else { max })
        })
    })
}

/// Appends the statistics of a column of `count` values.
pub fn put(field_type: FieldType, statistics: Option<&Statistics>, count: u64, out: &mut Vec<u8>) {
    match (field_type, statistics) {
        (FieldType::Integer, Some(Statistics::Integer(aggregates))) => {
            put_zigzag(out, aggregates.min);
            put_offsets(aggregates, aggregates.min as u64, count, |value| value as u64, out);
        }
        (FieldType::Unsigned, Some(Statistics::Unsigned(aggregates))) => {
            put_varint(out, aggregates.min);
            put_offsets(aggregates, aggregates.min, count, |value| value, out);
        }
        (FieldType::Boolean, Some(Statistics::Boolean(aggregates))) => {
            let bits = [aggregates.min, aggregates.max, aggregates.first, aggregates.last];
            out.push(bits.iter().enumerate().fold(0, |byte, (at, &bit)| byte | u8::from(bit) << at));
        }
        (FieldType::Float, Some(Statistics::Float(aggregates))) => put_floats(aggregates, out),
        (FieldType::Float, _) => out.push(FLOAT_NONE),
        // Strings have no statistics. The remaining types always do, because columns are never empty.
        _ => debug_assert_eq!(field_type, FieldType::String, "BUG: statistics do not match the field type"),
    }
}

/// Appends max, first and last as offsets from `min`, and the sum as an offset from `count * min`.
fn put_offsets<T: Copy>(
    aggregates: &Aggregates<T>,
    min: u64,
    count: u64,
    bits: impl Fn(T) -> u64,
    out: &mut Vec<u8>,
) {
    put_varint(out, bits(aggregates.max).wrapping_sub(min));
    put_varint(out, bits(aggregates.first).wrapping_sub(min));
    put_varint(out, bits(aggregates.last).wrapping_sub(min));
    put_varint(out, bits(aggregates.sum).wrapping_sub(min.wrapping_mul(count)));
}

fn put_floats(aggregates: &Aggregates<f64>, out: &mut Vec<u8>) {
    let digits = |places: DecimalPlaces| {
        let Aggregates { min, max, first, last, .. } = *aggregates;
        Some((
            places,
            places.digits(min)?,
            [places.digits(max)?, places.digits(first)?, places.digits(last)?],
        ))
    };
    if let Some((decimal_places, min, others)) = DecimalPlaces::all().find_map(digits) {
        out.push(decimal_places.to_byte());
        put_zigzag(out, min);
        for digits in others {
            put_varint(out, digits.wrapping_sub(min) as u64);
        }
        out.extend_from_slice(&aggregates.sum.to_bits().to_le_bytes());
        return;
    }
    out.push(FLOAT_RAW);
    for value in [aggregates.min, aggregates.max, aggregates.sum, aggregates.first, aggregates.last] {
        out.extend_from_slice(&value.to_bits().to_le_bytes());
    }
}

/// Decodes the statistics of a column of `count` values from the front of `bytes`.
#[inline(always)]
pub fn take(field_type: FieldType, count: u64, bytes: &mut &[u8]) -> Result<Option<Statistics>, DecodeError> {
    Ok(match field_type {
        FieldType::Integer => {
            let min = take_zigzag(bytes)?;
            let aggregates = take_offsets(min as u64, count, bytes)?;
            Some(Statistics::Integer(Aggregates {
                min,
                max: aggregates.max as i64,
                sum: aggregates.sum as i64,
                first: aggregates.first as i64,
                last: aggregates.last as i64,
            }))
        }
        FieldType::Unsigned => {
            let min = take_varint(bytes)?;
            Some(Statistics::Unsigned(take_offsets(min, count, bytes)?))
        }
        FieldType::Boolean => {
            let byte = take_byte(bytes)?;
            let bit = |at: u8| byte >> at & 1 == 1;
            let (min, max, first, last) = (bit(0), bit(1), bit(2), bit(3));
            Some(Statistics::Boolean(Aggregates { min, max, sum: false, first, last }))
        }
        FieldType::Float => take_floats(bytes)?.map(Statistics::Float),
        FieldType::String => None,
    })
}

/// Advances `bytes` as [`take`] does, and fails in the same cases, but usually without decoding anything.
#[inline(always)]
pub(crate) fn skip(field_type: FieldType, bytes: &mut &[u8]) -> Result<(), DecodeError> {
    let length = match (field_type, *bytes) {
        (FieldType::Integer | FieldType::Unsigned, _) => short_varints_length(bytes, 5),
        (FieldType::Float, [FLOAT_RAW, ..]) => Some(1 + 5 * 8),
        (FieldType::Float, [places, rest @ ..]) if DecimalPlaces::from_byte(*places).is_some() => {
            short_varints_length(rest, 4).map(|length| 1 + length + 8)
        }
        _ => None,
    };
    match length.and_then(|length| bytes.get(length..)) {
        Some(rest) => *bytes = rest,
        None => *bytes = after_statistics(field_type, bytes)?,
    }
    Ok(())
}

/// Takes `bytes` by value, so that the caller's loop can keep them in registers.
#[inline(never)]
fn after_statistics(field_type: FieldType, mut bytes: &[u8]) -> Result<&[u8], DecodeError> {
    take(field_type, 0, &mut bytes).map(|_| bytes)
}

/// Returns the length of `count` varints, if they end within the next eight bytes.
#[inline]
fn short_varints_length(bytes: &[u8], count: usize) -> Option<usize> {
    let ends = !u64::from_le_bytes(*bytes.first_chunk()?) & 0x8080_8080_8080_8080;
    let ends = (1..count).fold(ends, |ends, _| ends & ends.wrapping_sub(1));
    (ends != 0).then(|| ends.trailing_zeros() as usize / 8 + 1)
}

#[inline(always)]
fn take_offsets(min: u64, count: u64, bytes: &mut &[u8]) -> Result<Aggregates<u64>, DecodeError> {
    let offsets = take_varints(bytes).ok_or(DecodeError("invalid varint"))?;
    let [max, first, last] = offsets.map(|offset| offset.wrapping_add(min));
    let sum = take_varint(bytes)?.wrapping_add(min.wrapping_mul(count));
    Ok(Aggregates { min, max, sum, first, last })
}

fn take_floats(bytes: &mut &[u8]) -> Result<Option<Aggregates<f64>>, DecodeError> {
    let format_byte = take_byte(bytes)?;
    if format_byte == FLOAT_NONE {
        return Ok(None);
    }
    if format_byte == FLOAT_RAW {
        let mut next = || Ok(f64::from_bits(take_u64(bytes)?));
        let (min, max, sum, first, last) = (next()?, next()?, next()?, next()?, next()?);
        return Ok(Some(Aggregates { min, max, sum, first, last }));
    }
    let decimal_places = DecimalPlaces::from_byte(format_byte)
        .ok_or(DecodeError("invalid decimal places in float statistics"))?;
    let min = take_zigzag(bytes)?;
    let mut next = || Ok(decimal_places.value(min.wrapping_add(take_varint(bytes)? as i64)));
    let (max, first, last) = (next()?, next()?, next()?);
    let sum = f64::from_bits(take_u64(bytes)?);
    Ok(Some(Aggregates { min: decimal_places.value(min), max, sum, first, last }))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn check(values: Values<'_>, field_type: FieldType, count: usize) -> usize {
        let statistics = compute_statistics(values);
        let mut out = Vec::new();
        put(field_type, statistics.as_ref(), count as u64, &mut out);
        let mut rest = out.as_slice();
        assert_eq!(
            take(field_type, count as u64, &mut rest).expect("failed to decode the statistics"),
            statistics
        );
        assert!(rest.is_empty());
        out.len()
    }

    #[test]
    fn small_integer_statistics_take_at_most_ten_bytes() {
        let values: Vec<i64> = (0..1024).map(|at| 40 + at * 7919 % 60).collect();
        assert!(check(Values::Integer(&values), FieldType::Integer, values.len()) <= 10);
    }

    #[test]
    fn floats_with_a_nan_have_no_statistics() {
        for values in [[f64::NAN, 1.0, 2.0], [1.0, f64::NAN, 2.0], [1.0, 2.0, f64::NAN]] {
            assert_eq!(compute_statistics(Values::Float(&values)), None);
            assert_eq!(check(Values::Float(&values), FieldType::Float, 3), 1);
        }
        let infinite = [1.0, f64::INFINITY, f64::NEG_INFINITY, 2.0];
        let Some(Statistics::Float(aggregates)) = compute_statistics(Values::Float(&infinite)) else {
            panic!("expected float statistics")
        };
        assert_eq!((aggregates.min, aggregates.max), (f64::NEG_INFINITY, f64::INFINITY));
    }

    #[test]
    fn nan_sum_has_the_same_bits_on_all_processors() {
        let values = [f64::MAX, f64::MIN].repeat(256);
        let Some(Statistics::Float(aggregates)) = compute_statistics(Values::Float(&values)) else {
            panic!("expected float statistics")
        };
        assert_eq!(aggregates.sum.to_bits(), 0xfff8_0000_0000_0000);
    }

    #[test]
    fn statistics_include_min_max_sum_first_and_last() {
        let integers = [5, -3, 9, i64::MAX, 1];
        let expected = Aggregates { min: -3, max: i64::MAX, sum: i64::MIN + 11, first: 5, last: 1 };
        assert_eq!(compute_statistics(Values::Integer(&integers)), Some(Statistics::Integer(expected)));
        let expected = Aggregates { min: 1, max: u64::MAX, sum: 14, first: 5, last: 1 };
        assert_eq!(
            compute_statistics(Values::Unsigned(&[5, u64::MAX, 9, 1])),
            Some(Statistics::Unsigned(expected))
        );
        let expected = Aggregates { min: -0.25, max: 2.0, sum: 3.25, first: 1.5, last: -0.25 };
        assert_eq!(compute_statistics(Values::Float(&[1.5, 2.0, -0.25])), Some(Statistics::Float(expected)));
        let expected = Aggregates { min: false, max: true, sum: false, first: true, last: false };
        assert_eq!(
            compute_statistics(Values::Boolean(&[true, true, false])),
            Some(Statistics::Boolean(expected))
        );
        assert_eq!(compute_statistics(Values::Integer(&[])), None);
    }

    proptest! {
        #[test]
        fn skip_agrees_with_take(first in -3i8..20, mut bytes in prop::collection::vec(any::<u8>(), 0..50)) {
            bytes.insert(0, first as u8);
            for field_type in (0..8).filter_map(FieldType::from_byte) {
                let (mut skipped, mut taken) = (bytes.as_slice(), bytes.as_slice());
                let skipped = skip(field_type, &mut skipped).map(|()| skipped);
                prop_assert_eq!(skipped, take(field_type, 1, &mut taken).map(|_| taken));
            }
        }

        #[test]
        fn statistics_round_trip(
            integers in prop::collection::vec(any::<i64>(), 1..50),
        ) {
            let count = integers.len();
            check(Values::Integer(&integers), FieldType::Integer, count);
            let unsigned: Vec<u64> = integers.iter().map(|&value| value as u64).collect();
            check(Values::Unsigned(&unsigned), FieldType::Unsigned, count);
            let floats: Vec<f64> = integers.iter().map(|&value| (value >> 40) as f64 / 100.0).collect();
            let reals: Vec<f64> = integers.iter().map(|&value| value as f64 / 7.0).collect();
            check(Values::Float(&reals), FieldType::Float, count);
            check(Values::Float(&floats), FieldType::Float, count);
            let booleans: Vec<bool> = integers.iter().map(|&value| value % 2 == 0).collect();
            check(Values::Boolean(&booleans), FieldType::Boolean, count);
        }
    }
}
