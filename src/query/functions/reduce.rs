//! Aggregates and selectors, which reduce the points of a window to one or more results.
//!
//! `count`, `sum`, `mean` and `spread` accumulate incrementally. `min`, `max`, `first` and `last`
//! periodically discard all but the best row. The other functions buffer a window's points until it ends.

use std::cmp::Ordering;
use std::collections::HashSet;
use std::ops::Range;

use tidemark_engine::model::{Column, ColumnData, FieldType, Value};

use super::Points;
use super::order::sorted_indexes;
use crate::rows;
use crate::window::Windows;

#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Reduce {
    Count,
    Sum,
    Mean,
    Spread,
    Min,
    Max,
    First,
    Last,
    Median,
    Mode,
    Stddev,
    Percentile(f64),
    Distinct,
    Sample(usize),
    Top(usize),
    Bottom(usize),
}

impl Reduce {
    /// Returns the result type for an argument of type `input`.
    pub(crate) fn output(&self, input: FieldType) -> FieldType {
        match self {
            Self::Count => FieldType::Integer,
            Self::Mean | Self::Median | Self::Stddev => FieldType::Float,
            _ => input,
        }
    }

    /// Returns whether the function supports arguments of type `input`.
    pub(crate) fn accepts(&self, input: FieldType) -> bool {
        let number = matches!(input, FieldType::Float | FieldType::Integer | FieldType::Unsigned);
        match self {
            Self::Count | Self::Mode | Self::First | Self::Last | Self::Distinct | Self::Sample(_) => true,
            Self::Min | Self::Max => number || input == FieldType::Boolean,
            _ => number,
        }
    }

    fn selects_one_row(&self) -> bool {
        matches!(self, Self::Min | Self::Max | Self::First | Self::Last)
    }
}

/// The number of rows that `min`, `max`, `first` and `last` buffer before discarding all but the best one.
const SELECTOR_ROWS: usize = 4096;

/// Evaluates one aggregate or selector over one series.
#[derive(Debug)]
pub(crate) struct Reducer {
    function: Reduce,
    windows: Windows,
    /// True if results use the window's start as their timestamp instead of the selected point's.
    uses_window_time: bool,
    /// The bounds of the window being accumulated, if any.
    window: Option<(i64, i64)>,
    accumulator: Accumulator,
    /// `times`, `values` and `aux` buffer the window's rows for functions that do not use `accumulator`.
    times: Vec<i64>,
    values: Column,
    aux: Vec<Column>,
    rng_state: u64,
    /// One entry for each window that had points but no result, which happens when a `percentile` rank is out
    /// of range. The entry is the number of results in `out` before that window.
    pub holes: Vec<usize>,
    pub out: Points,
}

#[derive(Debug, Clone, Default)]
struct Accumulator {
    count: i64,
    /// `float`, `integer` and `unsigned` are running sums. Only the one for the input's type is used.
    float: f64,
    integer: i64,
    unsigned: u64,
    min: Option<Value>,
    max: Option<Value>,
}

impl Reducer {
    pub(crate) fn new(
        function: Reduce,
        windows: Windows,
        uses_window_time: bool,
        input: FieldType,
        aux: &[FieldType],
        seed: u64,
    ) -> Self {
        Self {
            out: Points::empty(function.output(input), aux),
            function,
            windows,
            uses_window_time,
            window: None,
            accumulator: Accumulator::default(),
            times: Vec::new(),
            values: Column::empty(input),
            aux: aux.iter().map(|field_type| Column::empty(*field_type)).collect(),
            rng_state: seed | 1,
            holes: Vec::new(),
        }
    }

    /// Consumes rows in order, skipping nulls.
    pub(crate) fn push(&mut self, times: &[i64], values: &Column, aux: &[&Column]) {
        let windows = self.windows;
        windows.runs(times, |start, end, rows| {
            // A subquery's rows are not always in time order, so a window's rows may be interleaved with rows
            // of other windows. If those rows are all null, they must not close the current window.
            if values.present.is_some() && !rows.clone().any(|row| values.is_present(row)) {
                return;
            }
            if self.window != Some((start, end)) {
                self.close_window();
                self.window = Some((start, end));
            }
            self.accumulate(times, values, aux, rows);
        });
    }

    /// Closes the last window of the series.
    pub(crate) fn finish(&mut self) {
        self.close_window();
    }

    pub(crate) fn bytes(&self) -> u64 {
        (self.times.len() + self.holes.len()) as u64 * 8 + rows::column_bytes(&self.values) + self.out.bytes()
    }

    fn accumulate(&mut self, times: &[i64], values: &Column, aux: &[&Column], rows: Range<usize>) {
        match self.function {
            Reduce::Count => {
                self.accumulator.count += match &values.present {
                    None => rows.len() as i64,
                    Some(_) => rows.filter(|row| values.is_present(*row)).count() as i64,
                };
            }
            Reduce::Sum | Reduce::Mean => self.accumulator.add(values, rows),
            Reduce::Spread => self.accumulator.update_min_max(values, rows),
            _ => {
                for row in rows {
                    if !values.is_present(row) {
                        continue;
                    }
                    self.times.push(times[row]);
                    rows::append(&mut self.values, values, row..row + 1);
                    for (to, from) in self.aux.iter_mut().zip(aux) {
                        rows::append(to, from, row..row + 1);
                    }
                }
                if self.function.selects_one_row() && self.times.len() > SELECTOR_ROWS {
                    let best = self.best();
                    self.times = vec![self.times[best]];
                    self.values = rows::slice(&self.values, best..best + 1);
                    self.aux = self.aux.iter().map(|column| rows::slice(column, best..best + 1)).collect();
                }
            }
        }
    }

    /// Closes the current window and appends its results to `out`.
    fn close_window(&mut self) {
        let Some((start, _)) = self.window.take() else { return };
        let start = if start <= crate::window::MIN_TIME { 0 } else { start };
        let accumulator = std::mem::take(&mut self.accumulator);
        let input = self.values.field_type();
        match self.function {
            Reduce::Count => {
                if accumulator.count > 0 {
                    self.out.push(start, Some(Value::Integer(accumulator.count)));
                }
                return;
            }
            Reduce::Sum | Reduce::Mean | Reduce::Spread => {
                if accumulator.count > 0 {
                    let value = match self.function {
                        Reduce::Sum => accumulator.sum(input),
                        Reduce::Mean => accumulator.mean(input),
                        _ => accumulator.spread(),
                    };
                    self.out.push(start, value);
                }
                return;
            }
            _ => {}
        }
        if self.times.is_empty() {
            return;
        }
        let result_time = |row: usize| if self.uses_window_time { start } else { self.times[row] };
        match &self.function {
            Reduce::Min | Reduce::Max | Reduce::First | Reduce::Last => {
                let best = self.best();
                let time = result_time(best);
                self.out.push_row(time, &self.values, &self.aux, best);
            }
            Reduce::Median => self.out.push(start, median(&self.values).map(Value::Float)),
            Reduce::Mode => {
                let row = mode(&self.times, &self.values);
                self.out.push_row(start, &self.values, &self.aux, row);
            }
            Reduce::Stddev => self.out.push(start, stddev(&self.values).map(Value::Float)),
            Reduce::Percentile(percentile) => {
                let length = self.times.len();
                let position = (length as f64 * percentile / 100.0 + 0.5).floor() - 1.0;
                if position >= 0.0 && position < length as f64 {
                    let row = sorted_rows(&self.values)[position as usize];
                    let time = result_time(row);
                    self.out.push_row(time, &self.values, &self.aux, row);
                } else {
                    self.holes.push(self.out.times.len());
                }
            }
            Reduce::Distinct => {
                for row in distinct(&self.times, &self.values) {
                    let time = result_time(row);
                    self.out.push_row(time, &self.values, &self.aux, row);
                }
            }
            Reduce::Sample(size) => {
                for row in sample(self.times.len(), *size, &mut self.rng_state) {
                    let time = self.times[row];
                    self.out.push_row(time, &self.values, &self.aux, row);
                }
            }
            Reduce::Top(n) | Reduce::Bottom(n) => {
                let top = matches!(self.function, Reduce::Top(_));
                for row in best_rows(&self.times, &self.values, *n, top) {
                    let time = self.times[row];
                    self.out.push_row(time, &self.values, &self.aux, row);
                }
            }
            Reduce::Count | Reduce::Sum | Reduce::Mean | Reduce::Spread => {}
        }
        self.times.clear();
        self.values = Column::empty(input);
        for column in &mut self.aux {
            *column = Column::empty(column.field_type());
        }
    }

    /// Returns the buffered row that the selector picks.
    fn best(&self) -> usize {
        let mut best = 0;
        for row in 1..self.times.len() {
            let by_value = rows::compare(&self.values, row, &self.values, best);
            let by_time = self.times[row].cmp(&self.times[best]);
            let better = match self.function {
                Reduce::Min => by_value.then(by_time).is_lt(),
                Reduce::Max => by_value.reverse().then(by_time).is_lt(),
                Reduce::First => by_time.then(self.prefer_on_tie(by_value, true)).is_lt(),
                _ => by_time.reverse().then(self.prefer_on_tie(by_value, false)).is_lt(),
            };
            if better {
                best = row;
            }
        }
        best
    }

    /// Breaks a timestamp tie in favor of the larger value, except that `first` prefers `false` for booleans.
    fn prefer_on_tie(&self, by_value: Ordering, first: bool) -> Ordering {
        let is_boolean = matches!(self.values.data, ColumnData::Boolean(_));
        if is_boolean && first { by_value } else { by_value.reverse() }
    }
}

impl Accumulator {
    fn add(&mut self, values: &Column, rows: Range<usize>) {
        macro_rules! add_present_values {
            ($slice:expr, $add:expr) => {
                for row in rows {
                    if values.is_present(row) {
                        self.count += 1;
                        $add($slice[row]);
                    }
                }
            };
        }
        match &values.data {
            ColumnData::Float(slice) => add_present_values!(slice, |value: f64| self.float += value),
            ColumnData::Integer(slice) => {
                add_present_values!(slice, |value: i64| self.integer = self.integer.wrapping_add(value))
            }
            ColumnData::Unsigned(slice) => {
                add_present_values!(slice, |value: u64| self.unsigned = self.unsigned.wrapping_add(value))
            }
            _ => {}
        }
    }

    fn update_min_max(&mut self, values: &Column, rows: Range<usize>) {
        for row in rows {
            let Some(value) = values.get(row) else { continue };
            self.count += 1;
            if self.min.as_ref().is_none_or(|min| compare_numbers(&value, min).is_lt()) {
                self.min = Some(value.clone());
            }
            if self.max.as_ref().is_none_or(|max| compare_numbers(&value, max).is_gt()) {
                self.max = Some(value);
            }
        }
    }

    fn sum(&self, input: FieldType) -> Option<Value> {
        Some(match input {
            FieldType::Float => Value::Float(self.float),
            FieldType::Integer => Value::Integer(self.integer),
            FieldType::Unsigned => Value::Unsigned(self.unsigned),
            _ => return None,
        })
    }

    fn mean(&self, input: FieldType) -> Option<Value> {
        let sum = match input {
            FieldType::Float => self.float,
            FieldType::Integer => self.integer as f64,
            FieldType::Unsigned => self.unsigned as f64,
            _ => return None,
        };
        Some(Value::Float(sum / self.count as f64))
    }

    fn spread(&self) -> Option<Value> {
        spread(self.min.as_ref()?, self.max.as_ref()?)
    }
}

/// Returns `max - min`, or `None` unless both have the same numeric type.
pub(crate) fn spread(min: &Value, max: &Value) -> Option<Value> {
    Some(match (min, max) {
        (Value::Float(min), Value::Float(max)) => Value::Float(max - min),
        (Value::Integer(min), Value::Integer(max)) => Value::Integer(max.wrapping_sub(*min)),
        (Value::Unsigned(min), Value::Unsigned(max)) => Value::Unsigned(max.wrapping_sub(*min)),
        _ => return None,
    })
}

fn compare_numbers(a: &Value, b: &Value) -> Ordering {
    match (a, b) {
        (Value::Float(a), Value::Float(b)) => a.partial_cmp(b).unwrap_or(Ordering::Equal),
        (Value::Integer(a), Value::Integer(b)) => a.cmp(b),
        (Value::Unsigned(a), Value::Unsigned(b)) => a.cmp(b),
        _ => Ordering::Equal,
    }
}

/// Returns the row indexes sorted by value.
fn sorted_rows(values: &Column) -> Vec<usize> {
    sorted_indexes(values.len(), &|a, b| rows::compare(values, a, values, b).is_lt())
}

/// Replaces every NaN with one that sorts before all numbers, because the sign of a computed NaN depends on
/// the processor.
fn normalize_nan(value: f64) -> f64 {
    if value.is_nan() { f64::NAN.copysign(-1.0) } else { value }
}

fn median(values: &Column) -> Option<f64> {
    match &values.data {
        ColumnData::Float(values) => {
            let mut sorted = values.iter().copied().map(normalize_nan).collect::<Vec<_>>();
            sorted.sort_by(f64::total_cmp);
            let middle = sorted.len() / 2;
            if sorted.len() % 2 == 1 {
                return Some(sorted[middle]);
            }
            let (low, high) = (sorted[middle - 1], sorted[middle]);
            Some(low + (high - low) / 2.0)
        }
        ColumnData::Integer(values) => {
            let mut sorted = values.clone();
            sorted.sort_unstable();
            let middle = sorted.len() / 2;
            if sorted.len() % 2 == 1 {
                return Some(sorted[middle] as f64);
            }
            let (low, high) = (sorted[middle - 1], sorted[middle]);
            Some(low as f64 + high.wrapping_sub(low) as f64 / 2.0)
        }
        ColumnData::Unsigned(values) => {
            let mut sorted = values.clone();
            sorted.sort_unstable();
            let middle = sorted.len() / 2;
            if sorted.len() % 2 == 1 {
                return Some(sorted[middle] as f64);
            }
            let (low, high) = (sorted[middle - 1], sorted[middle]);
            Some(low as f64 + (high - low) as f64 / 2.0)
        }
        _ => None,
    }
}

/// Returns the row of the most frequent value.
///
/// As in InfluxDB, ties go to the value whose first point is earliest, except that a value that occurs only
/// once never replaces a smaller one. For booleans, `true` wins a tie.
fn mode(times: &[i64], values: &Column) -> usize {
    if let ColumnData::Boolean(values) = &values.data {
        let trues = values.iter().filter(|value| **value).count();
        let majority = trues >= values.len() - trues;
        return values.iter().position(|value| *value == majority).unwrap_or(0);
    }
    let order = sorted_rows(values);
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

fn stddev(values: &Column) -> Option<f64> {
    let floats: Vec<f64> = (0..values.len()).filter_map(|row| super::float_at(values, row)).collect();
    // The standard deviation of one point is NaN, which propagates through calculations and is encoded as
    // null.
    if floats.len() < 2 {
        return Some(f64::NAN);
    }
    let mut mean = 0.0;
    let mut count = 0.0;
    for value in floats.iter().filter(|value| !value.is_nan()) {
        count += 1.0;
        mean += (value - mean) / count;
    }
    let variance: f64 =
        floats.iter().filter(|value| !value.is_nan()).map(|value| (value - mean).powi(2)).sum();
    Some((variance / (count - 1.0)).sqrt())
}

/// Returns the first row of each distinct value, sorted by ascending time and then value, regardless of the
/// query's order.
fn distinct(times: &[i64], values: &Column) -> Vec<usize> {
    #[derive(PartialEq, Eq, Hash)]
    enum Key {
        Bits(u64),
        Text(Vec<u8>),
    }
    let mut seen = HashSet::new();
    let mut first_rows = Vec::new();
    for row in 0..values.len() {
        let key = match &values.data {
            ColumnData::Float(values) => {
                Key::Bits(if values[row] == 0.0 { 0 } else { normalize_nan(values[row]).to_bits() })
            }
            ColumnData::Integer(values) => Key::Bits(values[row] as u64),
            ColumnData::Unsigned(values) => Key::Bits(values[row]),
            ColumnData::Boolean(values) => Key::Bits(u64::from(values[row])),
            ColumnData::String(values) => Key::Text(values.get(row).to_vec()),
        };
        if seen.insert(key) {
            first_rows.push(row);
        }
    }
    first_rows.sort_by(|a, b| times[*a].cmp(&times[*b]).then_with(|| rows::compare(values, *a, values, *b)));
    first_rows
}

/// Picks `size` of `length` rows by reservoir sampling and returns them in order.
fn sample(length: usize, size: usize, rng_state: &mut u64) -> Vec<usize> {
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
/// The result is in ascending time order, regardless of the query's order.
fn best_rows(times: &[i64], values: &Column, n: usize, top: bool) -> Vec<usize> {
    let mut order: Vec<usize> = (0..times.len()).collect();
    order.sort_by(|a, b| {
        let by_value = rows::compare(values, *a, values, *b);
        let by_value = if top { by_value.reverse() } else { by_value };
        by_value.then_with(|| times[*a].cmp(&times[*b]))
    });
    order.truncate(n);
    order.sort_by_key(|row| times[*row]);
    order
}
