//! Aggregates and selectors, which reduce the points of a window to one or more results.
//!
//! `count`, `sum`, `mean`, `spread` and sketches accumulate incrementally. `min`, `max`, `first`, `last`,
//! `top` and `bottom` periodically discard all but the best rows. The other functions buffer a whole window.

use std::cmp::Ordering;
use std::ops::Range;

use tidemark_engine::model::kernel::sum_to_float;
use tidemark_engine::model::{Column, ColumnData, FieldType, Value};
use tidemark_engine::scan::summary::{Segment, Sketch};

use super::Points;
use super::counter::encode_segment;
use super::hll::SketchAggregate;
use super::statistics::{
    best_rows, distinct, median, mode, percentile_position, sample, sorted_rows, stddev,
};
use super::steps::{PASS_NS, STEP_ROWS};
use crate::context::QueryContext;
use crate::error::Result;
use crate::rows;
use crate::window::{Windows, result_time};

#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Reduce {
    Count,
    Sum,
    /// The sum as a float, which does not wrap.
    FloatSum,
    Mean,
    Spread,
    /// The input of the [counter functions](super::counter).
    Segment,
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
    Sketch(SketchAggregate),
}

impl Reduce {
    /// Returns the result type for an argument of type `input`.
    pub(crate) fn output(&self, input: FieldType) -> FieldType {
        match self {
            Self::Count => FieldType::Integer,
            Self::FloatSum | Self::Mean | Self::Median | Self::Stddev => FieldType::Float,
            Self::Segment => FieldType::String,
            Self::Sketch(aggregate) => aggregate.output(),
            _ => input,
        }
    }

    /// Returns whether the function supports arguments of type `input`.
    pub(crate) fn accepts(&self, input: FieldType) -> bool {
        let number = matches!(input, FieldType::Float | FieldType::Integer | FieldType::Unsigned);
        match self {
            Self::Count | Self::Mode | Self::First | Self::Last | Self::Distinct | Self::Sample(_) => true,
            Self::Min | Self::Max => number || input == FieldType::Boolean,
            Self::Sketch(aggregate) => aggregate.accepts(input),
            _ => number,
        }
    }
}

/// The number of rows that a selector buffers before discarding all but the best.
const SELECTOR_ROWS: usize = 4096;
/// Estimated fixed cost of a run of rows in one window, in nanoseconds.
const RUN_NS: u64 = 50;

/// Evaluates one aggregate or selector over one series.
#[derive(Debug, Clone)]
pub(crate) struct Reducer {
    function: Reduce,
    windows: Windows,
    /// True if results use the window's start as their timestamp instead of the selected point's.
    uses_window_time: bool,
    /// The bounds of the window being accumulated, if any.
    window: Option<(i64, i64)>,
    accumulator: Accumulator,
    sketch: Sketch,
    /// The window's rows, for functions that do not use `accumulator` or `sketch`.
    buffer: Points,
    rng_state: u64,
    /// One entry for each window that had points but no result, which happens when a `percentile` rank is out
    /// of range. The entry is the number of results in `out` before that window.
    pub holes: Vec<usize>,
    pub out: Points,
}

#[derive(Debug, Clone, Default)]
struct Accumulator {
    count: i64,
    segment: Option<Segment>,
    /// `float` and `integer` are running sums. Only the one for the input's type is used.
    float: f64,
    integer: i128,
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
            sketch: Sketch::default(),
            buffer: Points::empty(input, aux),
            rng_state: seed | 1,
            holes: Vec::new(),
        }
    }

    /// Consumes `rows` in order, skipping nulls.
    pub(crate) async fn push(
        &mut self,
        times: &[i64],
        values: &Column,
        aux: &[&Column],
        mut rows: Range<usize>,
        context: &QueryContext,
    ) -> Result<()> {
        let mut window = (0, 0);
        while let Some(first) = rows.next() {
            if !(window.0..window.1).contains(&times[first]) {
                window = self.windows.bounds(times[first]);
            }
            rows.start +=
                self.windows.run_length(&times[rows.start..rows.end.min(first + STEP_ROWS)], window);
            let run = first..rows.start;
            context.consume_cpu_budget(RUN_NS + PASS_NS * (run.len() * (1 + aux.len())) as u64).await?;
            // A subquery's rows are not always in time order, so a window's rows may be interleaved with rows
            // of other windows. If those rows are all null, they must not close the current window.
            if !run.clone().any(|row| values.is_present(row)) {
                continue;
            }
            if self.window != Some(window) {
                self.close_window(context).await?;
                self.window = Some(window);
            }
            if let Reduce::Sketch(aggregate) = self.function {
                Box::pin(aggregate.push(&mut self.sketch, values, run, context)).await?;
                continue;
            }
            self.buffer.reserve_step(context).await?;
            self.accumulate(times, values, aux, run);
            if self.has_many_unselected() {
                Box::pin(self.discard_unselected(context)).await?;
            }
        }
        Ok(())
    }

    pub(crate) fn bytes(&self) -> u64 {
        let Points { times, values, .. } = &self.buffer;
        (times.len() + self.holes.len()) as u64 * 8
            + rows::column_bytes(values)
            + self.sketch.bytes()
            + self.out.bytes()
    }

    fn accumulate(&mut self, times: &[i64], values: &Column, aux: &[&Column], rows: Range<usize>) {
        match self.function {
            Reduce::Count => {
                self.accumulator.count += match &values.present {
                    None => rows.len() as i64,
                    Some(_) => rows.filter(|row| values.is_present(*row)).count() as i64,
                };
            }
            Reduce::Segment => {
                // One at a time, because the rows may descend.
                let points = rows.filter_map(|row| Segment::of(times, values, row..row + 1));
                self.accumulator.segment =
                    self.accumulator.segment.into_iter().chain(points).reduce(Segment::join);
            }
            Reduce::Sum | Reduce::FloatSum | Reduce::Mean => self.accumulator.add(values, rows),
            Reduce::Spread => self.accumulator.update_min_max(values, rows),
            _ if values.present.is_none() => self.buffer.append(times, values, aux.iter().copied(), rows),
            _ => {
                // The buffer has no nulls. A bitmap would be rebuilt for all of its rows.
                let present: Vec<usize> = rows.filter(|row| values.is_present(*row)).collect();
                self.buffer.times.extend(present.iter().map(|row| times[*row]));
                rows::append(&mut self.buffer.values, &rows::take(values, &present), 0..present.len());
                for (to, from) in self.buffer.aux.iter_mut().zip(aux) {
                    present.iter().for_each(|row| rows::append(to, from, *row..*row + 1));
                }
            }
        }
    }

    fn has_many_unselected(&self) -> bool {
        let selected = match self.function {
            Reduce::Min | Reduce::Max | Reduce::First | Reduce::Last => 1,
            Reduce::Top(n) | Reduce::Bottom(n) => n,
            _ => return false,
        };
        self.buffer.times.len() > SELECTOR_ROWS.max(selected.saturating_mul(2))
    }

    /// Discards the buffered rows that a selector can no longer return.
    async fn discard_unselected(&mut self, context: &QueryContext) -> Result<()> {
        let selected = self.select(context).await?;
        let all = self.buffer.drain();
        self.buffer.append_picked(&all, &selected, None, context).await
    }

    /// Appends the results of the current window to `out`. Call it at the end of the series.
    pub(crate) async fn close_window(&mut self, context: &QueryContext) -> Result<()> {
        let Some((start, _)) = self.window.take() else { return Ok(()) };
        self.out.reserve_step(context).await?;
        let start = result_time(start);
        let input = self.buffer.values.field_type();
        match self.function {
            Reduce::Count | Reduce::Sum | Reduce::FloatSum | Reduce::Mean | Reduce::Spread
                if self.accumulator.count == 0 => {}
            Reduce::Count => self.out.push(start, Some(Value::Integer(self.accumulator.count))),
            Reduce::Segment => self.out.push(start, self.accumulator.segment.map(encode_segment)),
            Reduce::Sum => self.out.push(start, self.accumulator.sum(input)),
            Reduce::FloatSum => self.out.push(start, self.accumulator.float_sum(input).map(Value::Float)),
            Reduce::Mean => self.out.push(start, self.accumulator.mean(input)),
            Reduce::Spread => self.out.push(start, self.accumulator.spread()),
            Reduce::Sketch(aggregate) => {
                self.out.push(start, Some(aggregate.finish(std::mem::take(&mut self.sketch))))
            }
            _ if self.buffer.times.is_empty() => {}
            Reduce::Min | Reduce::Max | Reduce::First | Reduce::Last => {
                let best = self.best();
                let time = if self.uses_window_time { start } else { self.buffer.times[best] };
                self.out.push_row(time, &self.buffer.values, &self.buffer.aux, best);
            }
            // Boxed, so that the other functions do not carry this large future.
            _ => Box::pin(self.reduce_buffer(start, context)).await?,
        }
        self.accumulator = Accumulator::default();
        self.buffer.times.clear();
        self.buffer.values.clear();
        self.buffer.aux.iter_mut().for_each(Column::clear);
        Ok(())
    }

    /// Appends the results of a function whose buffer can have any size. `start` is the window's timestamp.
    async fn reduce_buffer(&mut self, start: i64, context: &QueryContext) -> Result<()> {
        let values = &self.buffer.values;
        let uses_window_time = match self.function {
            Reduce::Median => return median(values, context).await.map(|value| self.out.push(start, value)),
            Reduce::Stddev => {
                return stddev(values, context)
                    .await
                    .map(|value| self.out.push(start, Some(Value::Float(value))));
            }
            Reduce::Mode => true,
            Reduce::Sample(_) | Reduce::Top(_) | Reduce::Bottom(_) => false,
            _ => self.uses_window_time,
        };
        let selected = self.select(context).await?;
        if selected.is_empty() && matches!(self.function, Reduce::Percentile(_)) {
            self.holes.push(self.out.times.len());
        }
        self.out.append_picked(&self.buffer, &selected, uses_window_time.then_some(start), context).await
    }

    /// Returns the buffered rows that the function picks.
    async fn select(&mut self, context: &QueryContext) -> Result<Vec<usize>> {
        let Points { times, values, .. } = &self.buffer;
        match self.function {
            Reduce::Mode => Ok(vec![mode(times, values, context).await?]),
            Reduce::Percentile(percentile) => match percentile_position(times.len() as u64, percentile) {
                Some(at) => sorted_rows(values, at as usize..at as usize + 1, context).await,
                None => Ok(Vec::new()),
            },
            Reduce::Distinct => distinct(times, values, context).await,
            Reduce::Sample(size) => sample(times.len(), size, &mut self.rng_state, context).await,
            Reduce::Top(n) => best_rows(times, values, n, true, context).await,
            Reduce::Bottom(n) => best_rows(times, values, n, false, context).await,
            _ => Ok(vec![self.best()]),
        }
    }

    /// Returns the buffered row that `min`, `max`, `first` or `last` picks.
    fn best(&self) -> usize {
        let (Points { times, values, .. }, mut best) = (&self.buffer, 0);
        for row in 1..times.len() {
            let by_value = rows::compare(values, row, values, best);
            let by_time = times[row].cmp(&times[best]);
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
        let is_boolean = matches!(self.buffer.values.data, ColumnData::Boolean(_));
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
                add_present_values!(slice, |value: i64| self.integer += i128::from(value))
            }
            ColumnData::Unsigned(slice) => {
                add_present_values!(slice, |value: u64| self.integer += i128::from(value))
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

    /// Integer sums wrap, as in InfluxDB.
    fn sum(&self, input: FieldType) -> Option<Value> {
        Some(match input {
            FieldType::Float => Value::Float(self.float),
            FieldType::Integer => Value::Integer(self.integer as i64),
            FieldType::Unsigned => Value::Unsigned(self.integer as u64),
            _ => return None,
        })
    }

    fn float_sum(&self, input: FieldType) -> Option<f64> {
        match input {
            FieldType::Float => Some(self.float),
            FieldType::Integer | FieldType::Unsigned => Some(sum_to_float(self.integer)),
            _ => None,
        }
    }

    fn mean(&self, input: FieldType) -> Option<Value> {
        Some(Value::Float(self.float_sum(input)? / self.count as f64))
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
