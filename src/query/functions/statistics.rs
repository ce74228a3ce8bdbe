//! The functions that need all values of a window. The window is not empty and has no nulls.

use std::hash::Hash;
use std::ops::Range;

use hashbrown::HashSet;
use tidemark_engine::model::{Column, ColumnData, FieldType, Value};
use tidemark_engine::scan::order_key;
use tidemark_engine::scan::summary::{ValueCounts, standard_deviation};

use super::distribution::{Frequencies, select_in_place};
use super::order::sort_range;
use crate::rows;

/// `mode` sorts larger windows, because counting distinct values takes several times their memory.
const COUNTED_ROWS_MAX: usize = 32 << 10;

/// Returns the rows that InfluxDB's sort by value puts at `positions`.
pub(super) fn sorted_rows(values: &Column, positions: Range<usize>) -> Vec<usize> {
    fn sort<T: Copy + PartialOrd>(values: impl Iterator<Item = T>, positions: Range<usize>) -> Vec<usize> {
        let mut items: Vec<(T, usize)> = values.enumerate().map(|(row, value)| (value, row)).collect();
        sort_range(&mut items, positions.clone());
        items[positions].iter().map(|(_, row)| *row).collect()
    }
    match &values.data {
        // NaN is unordered, so sorting one part of the rows can move rows of another.
        ColumnData::Float(floats) if has_nan(values) => {
            sort(floats.iter().copied(), 0..floats.len())[positions].to_vec()
        }
        ColumnData::Float(floats) => sort(floats.iter().copied(), positions),
        ColumnData::String(strings) => sort((0..values.len()).map(|row| strings.get(row)), positions),
        _ => sort(order_key::for_comparison(values).into_iter(), positions),
    }
}

fn has_nan(values: &Column) -> bool {
    let ColumnData::Float(floats) = &values.data else { return false };
    floats.iter().fold(false, |found, value| found | value.is_nan())
}

/// Returns the position of a percentile among `count` sorted values, or `None` if it is out of range.
pub(crate) fn percentile_position(count: u64, percentile: f64) -> Option<u64> {
    let position = (count as f64 * percentile / 100.0 + 0.5).floor() - 1.0;
    (position >= 0.0).then_some(position as u64).filter(|position| *position < count)
}

/// Returns the positions of the one or two middle values among `count` sorted values.
pub(crate) fn median_positions(count: u64) -> [u64; 2] {
    [(count - 1) / 2, count / 2]
}

/// Returns the median, given the order keys of the middle two of `count` values.
pub(crate) fn median_of([low, high]: [u64; 2], count: u64, field_type: FieldType) -> Option<Value> {
    Some(Value::Float(
        match (order_key::to_value(low, field_type)?, order_key::to_value(high, field_type)?) {
            (Value::Float(middle), _) if count % 2 == 1 => middle,
            (Value::Float(low), Value::Float(high)) => low + (high - low) / 2.0,
            (Value::Integer(low), Value::Integer(high)) => low as f64 + high.wrapping_sub(low) as f64 / 2.0,
            (Value::Unsigned(low), Value::Unsigned(high)) => low as f64 + high.wrapping_sub(low) as f64 / 2.0,
            _ => return None,
        },
    ))
}

pub(super) fn median(values: &Column) -> Option<Value> {
    let mut keys = Vec::new();
    order_key::extend(&mut keys, values, 0..values.len());
    let count @ 1.. = keys.len() as u64 else { return None };
    median_of(select_in_place(&mut keys, median_positions(count)), count, values.field_type())
}

/// Returns the row of the most frequent value.
///
/// As in InfluxDB, ties go to the value whose first point is earliest, except that a value that occurs only
/// once never replaces a smaller one. For booleans, `true` wins a tie.
pub(super) fn mode(times: &[i64], values: &Column) -> usize {
    if let ColumnData::Boolean(values) = &values.data {
        let trues = values.iter().filter(|value| **value).count();
        let majority = trues >= values.len() - trues;
        return values.iter().position(|value| *value == majority).unwrap_or(0);
    }
    if let Some(row) = mode_by_counts(values) {
        return row;
    }
    let order = sorted_rows(values, 0..values.len());
    let mut best = order[0];
    let mut best_frequency = 0;
    let mut best_time = times[order[0]];
    let mut frequency = 0;
    let mut first = order[0];
    for &row in &order {
        if rows::compare(values, first, values, row).is_ne() {
            frequency = 1;
            first = row;
            continue;
        }
        frequency += 1;
        if best_frequency > frequency || (best_frequency == frequency && times[first] > best_time) {
            continue;
        }
        best_frequency = frequency;
        best = row;
        best_time = times[row];
    }
    best
}

/// Returns a row of the most frequent number, unless the choice depends on the order of equal values.
fn mode_by_counts(values: &Column) -> Option<usize> {
    if values.field_type() == FieldType::String || has_nan(values) {
        return None;
    }
    let mut keys = Vec::new();
    order_key::extend(&mut keys, values, 0..values.len());
    if values.field_type() == FieldType::Float && keys.contains(&order_key::from_float(-0.0)) {
        return None;
    }
    let mut frequencies = Frequencies::default();
    if keys.len() <= COUNTED_ROWS_MAX {
        let mut counts = ValueCounts { singles: keys, counted: Vec::new() };
        counts.count();
        counts.counted.into_iter().for_each(|(key, count)| frequencies.add(key, count));
    } else {
        keys.sort_unstable();
        keys.chunk_by(|a, b| a == b).for_each(|run| frequencies.add(run[0], run.len() as u64));
    }
    let mode = Some(order_key::to_value(frequencies.mode()?, values.field_type())?);
    (0..values.len()).find(|row| values.get(*row) == mode)
}

/// The standard deviation of one point is NaN, which propagates through calculations and is encoded as null.
pub(super) fn stddev(values: &Column) -> f64 {
    let floats = (0..values.len()).filter_map(|row| super::float_at(values, row));
    if values.len() < 2 { f64::NAN } else { standard_deviation(floats.filter(|value| !value.is_nan())) }
}

/// Returns the first row of each distinct value, sorted by ascending time and then value, regardless of the
/// query's order.
pub(super) fn distinct(times: &[i64], values: &Column) -> Vec<usize> {
    fn first_rows<T: Hash + Ord>(times: &[i64], value: impl Fn(usize) -> T) -> Vec<usize> {
        let mut seen = HashSet::with_capacity(times.len().min(128));
        let mut rows: Vec<usize> = (0..times.len()).filter(|row| seen.insert(value(*row))).collect();
        rows.sort_by_key(|row| (times[*row], value(*row)));
        rows
    }
    if let ColumnData::String(strings) = &values.data {
        return first_rows(times, |row| strings.get(row));
    }
    let keys = order_key::for_comparison(values);
    first_rows(times, |row| keys[row])
}

/// Picks `size` of `length` rows by reservoir sampling and returns them in order.
pub(super) fn sample(length: usize, size: usize, rng_state: &mut u64) -> Vec<usize> {
    let mut reservoir: Vec<usize> = (0..length.min(size)).collect();
    for row in size..length {
        // xorshift64* is uniform enough for sampling and is reproducible from its seed.
        *rng_state ^= *rng_state >> 12;
        *rng_state ^= *rng_state << 25;
        *rng_state ^= *rng_state >> 27;
        let draw = (rng_state.wrapping_mul(0x2545_f491_4f6c_dd1d) % (row as u64 + 1)) as usize;
        if draw < size {
            reservoir[draw] = row;
        }
    }
    reservoir.sort_unstable();
    reservoir
}

/// Returns the `n` rows with the largest values if `top` is set, or else the smallest. Earlier rows win ties.
/// The result is in ascending time order, regardless of the query's order. NaN is the worst value.
pub(super) fn best_rows(times: &[i64], values: &Column, n: usize, top: bool) -> Vec<usize> {
    let is_float = values.field_type() == FieldType::Float;
    let rank = |key: u64| if top || (is_float && key == order_key::NAN) { !key } else { key };
    let keys = order_key::for_comparison(values).into_iter().zip(times).enumerate();
    let mut ranked: Vec<(u64, i64, usize)> = keys.map(|(row, (key, time))| (rank(key), *time, row)).collect();
    if n < ranked.len() {
        ranked.select_nth_unstable(n);
        ranked.truncate(n);
    }
    ranked.sort_unstable_by_key(|&(rank, time, row)| (time, rank, row));
    ranked.into_iter().map(|(_, _, row)| row).collect()
}
