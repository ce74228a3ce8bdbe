//! Aggregates and selectors, which reduce the points of a window to one or more results.
//!
//! `count`, `sum`, `mean`, `spread` and sketches accumulate incrementally. `min`, `max`, `first`, `last`,
//! `top` and `bottom` periodically discard all but the best rows. The other functions buffer a whole window.
//!
//! Rows in time order need the state of one window. A fold, whose rows are not, keeps all windows open.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::ops::Range;

use tidemark_engine::data::kernel::sum_to_float;
use tidemark_engine::data::{Column, ColumnData};
use tidemark_engine::scan::summary::{Segment, Sketch};
use tidemark_model::{FieldType, Value};

use super::Points;
use super::buffer::Buffer;
use super::counter::encode_segment;
use super::histogram::Histogram;
use super::hll::SketchAggregate;
use super::statistics::median;
use super::steps::{PASS_NS, STEP_ROWS};
use crate::context::QueryContext;
use crate::error::Result;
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
    Histogram,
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
            Self::Segment | Self::Histogram => FieldType::String,
            Self::Sketch(aggregate) => aggregate.output(),
            _ => input,
        }
    }

    /// Returns whether a window has a small state that does not depend on the order of its rows.
    pub(crate) fn can_fold(&self) -> bool {
        use Reduce::{Distinct, Median, Mode, Percentile, Sample, Segment};
        !matches!(self, Segment | Median | Mode | Percentile(_) | Distinct | Sample(_))
    }
}

/// Estimated fixed cost of a run of rows in one window, in nanoseconds.
const RUN_NS: u64 = 50;

/// Evaluates one aggregate or selector over one series after the other.
#[derive(Debug, Clone)]
pub(crate) struct Reducer {
    function: Reduce,
    windows: Windows,
    /// True if results use the window's start as their timestamp instead of the selected point's.
    uses_window_time: bool,
    input: FieldType,
    /// The start of the window that `state` belongs to.
    window: Option<i64>,
    state: State,
    /// For a fold, the direction of the results.
    fold_ascending: Option<bool>,
    /// The windows of a fold by their start, and their total size.
    open: BTreeMap<i64, State>,
    open_bytes: u64,
    seed: u64,
    rng_state: u64,
    pub out: Points,
}

/// What a function keeps of the rows of one window.
#[derive(Debug, Clone)]
enum State {
    /// Only the sum for the input's type is used.
    Totals {
        count: i64,
        float: f64,
        integer: i128,
    },
    /// The minimum and the maximum.
    Extremes(Box<[Option<Value>; 2]>),
    Segment(Box<Option<Segment>>),
    Histogram(Box<Histogram>),
    Sketch(Box<Sketch>),
    Rows(Box<Buffer>),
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
        let state = match function {
            Reduce::Count | Reduce::Sum | Reduce::FloatSum | Reduce::Mean => State::ZERO,
            Reduce::Spread => State::Extremes(Box::default()),
            Reduce::Segment => State::Segment(Box::default()),
            Reduce::Histogram => State::Histogram(Box::default()),
            Reduce::Sketch(_) => State::Sketch(Box::default()),
            _ => State::Rows(Box::new(Buffer::new(input, aux))),
        };
        Self {
            out: Points::empty(function.output(input), aux),
            function,
            windows,
            uses_window_time,
            input,
            window: None,
            state,
            fold_ascending: None,
            open: BTreeMap::new(),
            open_bytes: 0,
            seed,
            rng_state: seed | 1,
        }
    }

    /// Accepts rows in any order, and returns the windows in the given direction at the end of the series.
    pub(crate) fn keep_windows_open(&mut self, ascending: bool) {
        self.fold_ascending = Some(ascending);
    }

    /// Returns the least memory of an open window. Call it before the first row.
    pub(crate) fn window_bytes(&self) -> u64 {
        self.state.bytes()
    }

    /// Consumes `rows`, skipping nulls.
    pub(crate) async fn push(
        &mut self,
        times: &[i64],
        values: &Column,
        aux: &[&Column],
        mut rows: Range<usize>,
        context: &QueryContext,
    ) -> Result<()> {
        let (mut window, folds) = ((0, 0), self.fold_ascending.is_some());
        while let Some(first) = rows.next() {
            if !(window.0..window.1).contains(&times[first]) {
                window = self.windows.bounds(times[first]);
            }
            rows.start +=
                self.windows.run_length(&times[rows.start..rows.end.min(first + STEP_ROWS)], window);
            let run = first..rows.start;
            context.consume_cpu_budget(RUN_NS + PASS_NS * (run.len() * (1 + aux.len())) as u64).await?;
            if !run.clone().any(|row| values.is_present(row)) {
                continue;
            }
            let state = if folds {
                if matches!(self.function, Reduce::Min | Reduce::Max)
                    && let Some(State::Rows(buffer)) = self.open.get(&window.0)
                    && run.clone().all(|row| buffer.has_better(&self.function, values, row))
                {
                    continue;
                }
                let entry = self.open.entry(window.0).and_modify(|state| self.open_bytes -= state.bytes());
                entry.or_insert_with(|| self.state.clone())
            } else {
                if self.window != Some(window.0) {
                    self.emit_window(context).await?;
                    self.window = Some(window.0);
                }
                &mut self.state
            };
            match (&mut *state, &self.function) {
                (State::Sketch(sketch), Reduce::Sketch(aggregate)) => {
                    Box::pin(aggregate.push(sketch, values, run, context)).await?;
                }
                (State::Rows(buffer), function) => {
                    buffer.rows.reserve_step(context).await?;
                    buffer.append(times, values, aux, run);
                    if buffer.needs_compaction(function, folds) {
                        Box::pin(buffer.compact(function, context)).await?;
                    }
                }
                (state, function) => state.accumulate(function, times, values, run),
            }
            if folds {
                self.open_bytes += state.bytes();
            }
        }
        Ok(())
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.window.map_or(self.open_bytes, |_| self.state.bytes()) + self.out.bytes()
    }

    /// Appends the remaining results to `out`. Call it at the end of each series.
    pub(crate) async fn close_window(&mut self, context: &QueryContext) -> Result<()> {
        loop {
            self.emit_window(context).await?;
            let next =
                if self.fold_ascending == Some(true) { self.open.pop_first() } else { self.open.pop_last() };
            let Some((start, state)) = next else {
                self.rng_state = self.seed | 1;
                return Ok(());
            };
            (self.window, self.state) = (Some(start), state);
            context.consume_cpu_budget(4 * RUN_NS).await?;
        }
    }

    /// Frees the open windows in steps, even if the query is canceled.
    pub(crate) async fn discard(&mut self, context: &QueryContext) {
        for _window in std::mem::take(&mut self.open) {
            let _ = context.consume_cpu_budget(RUN_NS).await;
        }
    }

    /// Appends the results of the current window to `out`, and resets the state.
    async fn emit_window(&mut self, context: &QueryContext) -> Result<()> {
        let Some(start) = self.window.take().map(result_time) else { return Ok(()) };
        let Self { function, state, out, .. } = self;
        out.reserve_step(context).await?;
        match (&mut *state, &*function) {
            (&mut State::Totals { count, float, integer }, _) => {
                let sum = || if self.input == FieldType::Float { float } else { sum_to_float(integer) };
                let value = match (&*function, self.input) {
                    (Reduce::Count, _) => Value::Integer(count),
                    (Reduce::Mean, _) => Value::Float(sum() / count as f64),
                    // Integer sums wrap, as in InfluxDB.
                    (Reduce::Sum, FieldType::Integer) => Value::Integer(integer as i64),
                    (Reduce::Sum, FieldType::Unsigned) => Value::Unsigned(integer as u64),
                    _ => Value::Float(sum()),
                };
                out.push(start, Some(value));
                *state = State::ZERO;
            }
            (State::Extremes(extremes), _) => {
                let [min, max] = std::mem::take(&mut **extremes);
                out.push(start, min.zip(max).and_then(|(min, max)| spread(&min, &max)));
            }
            (State::Histogram(counts), _) => out.push(start, Some(std::mem::take(&mut **counts).encode())),
            (State::Segment(segment), _) => out.push(start, segment.take().map(encode_segment)),
            (State::Sketch(sketch), Reduce::Sketch(aggregate)) => {
                out.push(start, Some(aggregate.finish(std::mem::take(&mut **sketch))));
            }
            (State::Rows(buffer), Reduce::Min | Reduce::Max | Reduce::First | Reduce::Last) => {
                let (Points { times, values, aux }, best) = (&buffer.rows, buffer.best(function));
                out.push_row(if self.uses_window_time { start } else { times[best] }, values, aux, best);
            }
            // Boxed, so that the other functions do not carry this large future.
            _ => Box::pin(self.reduce_buffer(start, context)).await?,
        }
        if let State::Rows(buffer) = &mut self.state {
            buffer.rows.times.clear();
            buffer.rows.values.clear();
            buffer.rows.aux.iter_mut().for_each(Column::clear);
        }
        Ok(())
    }

    /// Appends the results of a function whose buffer can have any size. `start` is the window's timestamp.
    async fn reduce_buffer(&mut self, start: i64, context: &QueryContext) -> Result<()> {
        let State::Rows(buffer) = &mut self.state else { return Ok(()) };
        let value = match &self.function {
            Reduce::Median => median(&buffer.rows.values, context).await?,
            Reduce::Stddev => Some(Value::Float(buffer.stddev(context).await?)),
            function => {
                let selected = buffer.select(function, &mut self.rng_state, context).await?;
                let time = (self.uses_window_time || *function == Reduce::Mode).then_some(start);
                return self.out.append_picked(&buffer.rows, &selected, time, context).await;
            }
        };
        self.out.push(start, value);
        Ok(())
    }
}

impl State {
    const ZERO: Self = Self::Totals { count: 0, float: 0.0, integer: 0 };

    /// Returns the memory of the state as an entry of a half-full tree.
    fn bytes(&self) -> u64 {
        let boxed = match self {
            Self::Totals { .. } => 0,
            Self::Histogram(counts) => counts.bytes(),
            Self::Extremes(_) | Self::Segment(_) => size_of::<[Value; 2]>() as u64,
            Self::Sketch(sketch) => size_of::<Sketch>() as u64 + sketch.bytes(),
            Self::Rows(buffer) => {
                let Points { times, aux, .. } = &buffer.rows;
                // Spare capacity matters only in small buffers, whose pages are all in use.
                let spare = 8 * (2 + aux.len()) * (times.capacity() - times.len()).clamp(4, 64);
                (size_of::<Buffer>() + size_of_val(&**aux) + spare) as u64 + buffer.rows.bytes()
            }
        };
        2 * size_of::<Self>() as u64 + boxed
    }

    fn accumulate(&mut self, function: &Reduce, times: &[i64], values: &Column, rows: Range<usize>) {
        let present = rows.clone().filter(|row| values.is_present(*row));
        match self {
            Self::Totals { count, float, integer } => {
                *count += if values.present.is_none() { rows.len() } else { present.clone().count() } as i64;
                match &values.data {
                    _ if *function == Reduce::Count => {}
                    ColumnData::Float(data) => *float = present.fold(*float, |sum, row| sum + data[row]),
                    ColumnData::Integer(data) => present.for_each(|row| *integer += i128::from(data[row])),
                    ColumnData::Unsigned(data) => present.for_each(|row| *integer += i128::from(data[row])),
                    _ => {}
                }
            }
            Self::Extremes(extremes) => {
                for value in rows.filter_map(|row| values.get(row)) {
                    for (best, order) in extremes.iter_mut().zip([Ordering::Less, Ordering::Greater]) {
                        if best.as_ref().is_none_or(|best| exceeds(&value, best, order)) {
                            *best = Some(value.clone());
                        }
                    }
                }
            }
            Self::Segment(segment) => {
                // One at a time, because the rows may descend.
                let points = rows.filter_map(|row| Segment::of_row(times, values, row));
                **segment = segment.take().into_iter().chain(points).reduce(Segment::join);
            }
            Self::Histogram(counts) => counts.add_rows(values, rows),
            Self::Sketch(_) | Self::Rows(_) => unreachable!("the caller adds these in steps"),
        }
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

/// Returns whether `value` lies beyond `best` in the direction `order`. NaN is the worst value.
fn exceeds(value: &Value, best: &Value, order: Ordering) -> bool {
    match (value, best) {
        (Value::Float(value), Value::Float(best)) => best.is_nan() || value.partial_cmp(best) == Some(order),
        (Value::Integer(value), Value::Integer(best)) => value.cmp(best) == order,
        (Value::Unsigned(value), Value::Unsigned(best)) => value.cmp(best) == order,
        _ => false,
    }
}
