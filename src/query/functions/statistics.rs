//! The functions that need all values of a window. The window is not empty and has no nulls.
//!
//! A window can have millions of rows, so every loop runs in [steps](super::steps).

use std::hash::{BuildHasher, Hash};
use std::ops::Range;

use hashbrown::{DefaultHashBuilder, HashSet};
use tidemark_engine::data::{Column, ColumnData};
use tidemark_engine::scan::order_key;
use tidemark_engine::scan::summary::ValueCounts;
use tidemark_model::{FieldType, Value};

use super::distribution::{self, Frequencies, select_in_place};
use super::order::{sort_range, sort_unique};
use super::steps::{PASS_NS, STEP_ROWS, collect, find, in_steps};
use crate::context::QueryContext;
use crate::error::Result;
use crate::rows;

/// Estimated cost of a row that needs a hash lookup, a division or a random access, in nanoseconds.
const ROW_NS: u64 = 15;

/// Returns the [key](order_key::for_comparison) of one number or boolean.
#[inline(always)]
fn comparison_key(values: &Column, row: usize) -> u64 {
    match &values.data {
        ColumnData::Float(values) => order_key::from_float(values[row] + 0.0),
        ColumnData::Integer(values) => order_key::from_integer(values[row]),
        ColumnData::Unsigned(values) => values[row],
        ColumnData::Boolean(values) => u64::from(values[row]),
        ColumnData::String(_) => 0,
    }
}

/// Returns the rows that InfluxDB's sort by value puts at `positions`.
pub(super) async fn sorted_rows(
    values: &Column,
    positions: Range<usize>,
    context: &QueryContext,
) -> Result<Vec<usize>> {
    let length = values.len();
    // NaN is unordered, so sorting one part of the rows can move rows of another.
    let sorted = if has_float(values, f64::is_nan, context).await? { 0..length } else { positions.clone() };
    macro_rules! sort {
        ($pair:expr) => {{
            let mut pairs = collect(length, context, $pair).await?;
            sort_range(&mut pairs, sorted, context).await?;
            collect(positions.len(), context, |at| pairs[positions.start + at].1).await
        }};
    }
    match &values.data {
        ColumnData::Float(floats) => sort!(|row| (floats[row], row)),
        ColumnData::String(strings) => sort!(|row| (strings.get(row), row)),
        _ => sort!(|row| (comparison_key(values, row), row)),
    }
}

async fn has_float(values: &Column, is_match: impl Fn(f64) -> bool, context: &QueryContext) -> Result<bool> {
    let ColumnData::Float(floats) = &values.data else { return Ok(false) };
    Ok(find(0..floats.len(), context, |row| is_match(floats[row])).await?.is_some())
}

/// Returns the order keys of `rows`, uncounted.
fn keys_of(values: &Column, rows: Range<usize>) -> ValueCounts {
    let mut keys = ValueCounts::default();
    order_key::extend(&mut keys.singles, values, rows);
    keys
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
            (Value::Integer(low), Value::Integer(high)) => low as f64 + high.abs_diff(low) as f64 / 2.0,
            (Value::Unsigned(low), Value::Unsigned(high)) => low as f64 + high.abs_diff(low) as f64 / 2.0,
            _ => return None,
        },
    ))
}

pub(super) async fn median(values: &Column, context: &QueryContext) -> Result<Option<Value>> {
    let (length, positions) = (values.len(), median_positions(values.len() as u64));
    let middle = if length <= STEP_ROWS {
        select_in_place(&mut keys_of(values, 0..length).singles, positions)
    } else {
        let mut parts = Vec::new();
        in_steps(length, PASS_NS, context, |rows| parts.push(keys_of(values, rows))).await?;
        distribution::select(&parts, positions, context).await?
    };
    Ok(median_of(middle, length as u64, values.field_type()))
}

/// Returns the row of the most frequent value.
///
/// As in InfluxDB, ties go to the value whose first point is earliest, except that a value that occurs only
/// once never replaces a smaller one. For booleans, `true` wins a tie.
pub(super) async fn mode(times: &[i64], values: &Column, context: &QueryContext) -> Result<usize> {
    let length = values.len();
    let row_of = async |key: u64| {
        find(0..length, context, |row| comparison_key(values, row) == key)
            .await
            .map(Option::unwrap_or_default)
    };
    if let ColumnData::Boolean(values) = &values.data {
        let mut trues = 0;
        in_steps(length, PASS_NS, context, |rows| trues += rows.filter(|row| values[*row]).count()).await?;
        return row_of(u64::from(trues >= length - trues)).await;
    }
    let has_unreliable_key = |value: f64| value.is_nan() || value.to_bits() == (-0.0_f64).to_bits();
    let mut positions = 0..length;
    if values.field_type() != FieldType::String && !has_float(values, has_unreliable_key, context).await? {
        let (frequencies, parts) = count_values(values, context).await?;
        if let Some(key) = frequencies.mode() {
            return row_of(key).await;
        }
        positions = frequencies.mode_positions(&parts, context).await?;
    }
    mode_of_sorted(times, values, &sorted_rows(values, positions, context).await?, context).await
}

async fn count_values(values: &Column, context: &QueryContext) -> Result<(Frequencies, Vec<ValueCounts>)> {
    let (mut parts, mut is_repetitive) = (Vec::new(), true);
    let add_part = |rows: Range<usize>| {
        let mut part = keys_of(values, rows);
        // Counting values that rarely repeat would double their memory.
        if is_repetitive {
            part.count();
            (is_repetitive, part.singles) = (part.entries() <= STEP_ROWS / 2, Vec::new());
        }
        parts.push(part);
    };
    in_steps(values.len(), ROW_NS, context, add_part).await?;
    let mut frequencies = Frequencies::default();
    match parts.as_slice() {
        [part] => part.counted.iter().for_each(|(key, count)| frequencies.add(*key, *count)),
        parts => frequencies = Frequencies::of(parts, context).await?,
    }
    Ok((frequencies, parts))
}

/// Runs InfluxDB's algorithm on sorted rows, which must include all rows of the most frequent values.
async fn mode_of_sorted(
    times: &[i64],
    values: &Column,
    order: &[usize],
    context: &QueryContext,
) -> Result<usize> {
    let (mut best, mut best_frequency) = (order[0], 0);
    let (mut first, mut frequency) = (order[0], 0);
    let visit = |positions: Range<usize>| {
        for &row in &order[positions] {
            if rows::compare(values, first, values, row).is_ne() {
                (first, frequency) = (row, 1);
                continue;
            }
            frequency += 1;
            if frequency > best_frequency || (frequency == best_frequency && times[first] <= times[best]) {
                (best, best_frequency) = (row, frequency);
            }
        }
    };
    in_steps(order.len(), ROW_NS, context, visit).await.map(|()| best)
}

/// Returns the sample standard deviation, with InfluxDB's order of operations. That of one point is NaN,
/// which propagates through calculations and is encoded as null.
pub(super) async fn stddev(values: &Column, context: &QueryContext) -> Result<f64> {
    if values.len() < 2 {
        return Ok(f64::NAN);
    }
    let floats = |rows: Range<usize>| {
        rows.filter_map(|row| super::float_at(values, row)).filter(|value| !value.is_nan())
    };
    let (mut mean, mut count, mut squares) = (0.0_f64, 0.0, -0.0_f64);
    let add_to_mean = |rows| {
        for value in floats(rows) {
            count += 1.0;
            mean += (value - mean) / count;
        }
    };
    in_steps(values.len(), ROW_NS, context, add_to_mean).await?;
    let add_squares = |rows| floats(rows).for_each(|value| squares += (value - mean).powi(2));
    in_steps(values.len(), PASS_NS, context, add_squares).await?;
    Ok((squares / (count - 1.0)).sqrt())
}

/// Returns the first row of each distinct value, sorted by ascending time and then value, regardless of the
/// query's order.
pub(super) async fn distinct(times: &[i64], values: &Column, context: &QueryContext) -> Result<Vec<usize>> {
    match &values.data {
        ColumnData::String(strings) => first_rows(times, |row| strings.get(row), context).await,
        _ => first_rows(times, |row| comparison_key(values, row), context).await,
    }
}

async fn first_rows<T: Hash + Ord + Copy>(
    times: &[i64],
    value: impl Fn(usize) -> T,
    context: &QueryContext,
) -> Result<Vec<usize>> {
    // Spread the values over many sets, because growing one large set would stall the core.
    let set_count = times.len().div_ceil(4 * STEP_ROWS).next_power_of_two();
    let capacity = if set_count == 1 { times.len() } else { 128 };
    let mut sets: Vec<_> = (0..set_count).map(|_| HashSet::with_capacity(capacity)).collect();
    let (hasher, mut rows) = (DefaultHashBuilder::default(), Vec::with_capacity(times.len()));
    let mut is_new = |value: T| sets[hasher.hash_one(value) as usize & (set_count - 1)].insert(value);
    in_steps(times.len(), ROW_NS, context, |step| rows.extend(step.filter(|row| is_new(value(*row)))))
        .await?;
    drop(sets);
    let mut pairs = collect(rows.len(), context, |at| ((times[rows[at]], value(rows[at])), rows[at])).await?;
    drop(rows);
    sort_unique(&mut pairs, context).await?;
    collect(pairs.len(), context, |at| pairs[at].1).await
}

/// Picks `size` of `length` rows by reservoir sampling and returns them in order.
pub(super) async fn sample(
    length: usize,
    size: usize,
    rng_state: &mut u64,
    context: &QueryContext,
) -> Result<Vec<usize>> {
    if length <= size {
        return collect(length, context, |row| row).await;
    }
    let mut reservoir = collect(size, context, |row| (row, ())).await?;
    let draw = |rows: Range<usize>| {
        for row in size + rows.start..size + rows.end {
            // xorshift64* is uniform enough for sampling and is reproducible from its seed.
            *rng_state ^= *rng_state >> 12;
            *rng_state ^= *rng_state << 25;
            *rng_state ^= *rng_state >> 27;
            let draw = (rng_state.wrapping_mul(0x2545_f491_4f6c_dd1d) % (row as u64 + 1)) as usize;
            if draw < size {
                reservoir[draw].0 = row;
            }
        }
    };
    in_steps(length - size, ROW_NS, context, draw).await?;
    sort_unique(&mut reservoir, context).await?;
    collect(size, context, |at| reservoir[at].0).await
}

/// Returns the `n` rows with the largest values if `top` is set, or else the smallest. Earlier rows win ties.
/// The result is in ascending time order, regardless of the query's order. NaN is the worst value.
pub(super) async fn best_rows(
    times: &[i64],
    values: &Column,
    n: usize,
    top: bool,
    context: &QueryContext,
) -> Result<Vec<usize>> {
    let is_float = values.field_type() == FieldType::Float;
    let rank = |key: u64| if top || (is_float && key == order_key::NAN) { !key } else { key };
    let by_rank = |row| ((rank(comparison_key(values, row)), order_key::from_integer(times[row]), row), ());
    let mut ranked = collect(times.len(), context, by_rank).await?;
    if ranked.len() > n.max(4 * STEP_ROWS) {
        sort_range(&mut ranked, n..n + 1, context).await?;
    } else if ranked.len() > n {
        ranked.select_nth_unstable(n);
    }
    ranked.truncate(n);
    in_steps(ranked.len(), PASS_NS, context, |rows| {
        ranked[rows].iter_mut().for_each(|((rank, time, _), ())| std::mem::swap(rank, time));
    })
    .await?;
    sort_unique(&mut ranked, context).await?;
    collect(ranked.len(), context, |at| ranked[at].0.2).await
}
