//! Aggregates and selectors, which reduce the points of a window to one or more results.
//!
//! `count`, `sum`, `mean` and `spread` accumulate incrementally. `min`, `max`, `first`, `last`, `top` and
//! `bottom` periodically discard all but the best rows. The other functions buffer a whole window.

use std::cmp::Ordering;
use std::ops::Range;

use tidemark_engine::model::{Column, ColumnData, FieldType, Value};

use super::Points;
use super::statistics::{
    best_rows, distinct, median, mode, percentile_position, sample, sorted_rows, stddev,
};
use crate::rows;
use crate::window::{Windows, result_time};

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
}

/// The number of rows that a selector buffers before discarding all but the best.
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
                if values.present.is_none() {
                    self.buffer(times, values, aux, rows);
                } else {
                    rows.filter(|row| values.is_present(*row))
                        .for_each(|row| self.buffer(times, values, aux, row..row + 1));
                    self.values.present = None;
                }
                if self.times.len() > SELECTOR_ROWS {
                    self.discard_unselected();
                }
            }
        }
    }

    fn buffer(&mut self, times: &[i64], values: &Column, aux: &[&Column], rows: Range<usize>) {
        self.times.extend_from_slice(&times[rows.clone()]);
        rows::append(&mut self.values, values, rows.clone());
        for (to, from) in self.aux.iter_mut().zip(aux) {
            rows::append(to, from, rows.clone());
        }
    }

    /// Discards the buffered rows that a selector can no longer return.
    fn discard_unselected(&mut self) {
        let kept = match self.function {
            Reduce::Min | Reduce::Max | Reduce::First | Reduce::Last => vec![self.best()],
            Reduce::Top(n) if self.times.len() > 2 * n => best_rows(&self.times, &self.values, n, true),
            Reduce::Bottom(n) if self.times.len() > 2 * n => best_rows(&self.times, &self.values, n, false),
            _ => return,
        };
        self.times = kept.iter().map(|row| self.times[*row]).collect();
        self.values = rows::take(&self.values, &kept);
        self.aux = self.aux.iter().map(|column| rows::take(column, &kept)).collect();
    }

    /// Closes the current window and appends its results to `out`.
    fn close_window(&mut self) {
        let Some((start, _)) = self.window.take() else { return };
        let start = result_time(start);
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
        let time_of = |row: usize| if self.uses_window_time { start } else { self.times[row] };
        match &self.function {
            Reduce::Min | Reduce::Max | Reduce::First | Reduce::Last => {
                let best = self.best();
                let time = time_of(best);
                self.out.push_row(time, &self.values, &self.aux, best);
            }
            Reduce::Median => self.out.push(start, median(&self.values)),
            Reduce::Mode => {
                let row = mode(&self.times, &self.values);
                self.out.push_row(start, &self.values, &self.aux, row);
            }
            Reduce::Stddev => self.out.push(start, Some(Value::Float(stddev(&self.values)))),
            Reduce::Percentile(percentile) => {
                if let Some(position) = percentile_position(self.times.len() as u64, *percentile) {
                    let row = sorted_rows(&self.values, position as usize..position as usize + 1)[0];
                    let time = time_of(row);
                    self.out.push_row(time, &self.values, &self.aux, row);
                } else {
                    self.holes.push(self.out.times.len());
                }
            }
            Reduce::Distinct => {
                for row in distinct(&self.times, &self.values) {
                    let time = time_of(row);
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
        self.values.clear();
        self.aux.iter_mut().for_each(Column::clear);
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
