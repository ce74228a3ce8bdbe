//! Point-by-point transformations, such as differences, rates and running sums.

use std::collections::VecDeque;
use std::ops::Range;

use tidemark_engine::data::kernel::sum_to_float;
use tidemark_engine::data::{Column, ColumnData};
use tidemark_model::{FieldType, Value};

use super::Points;
use super::technical::TechnicalIndicator;
use crate::rows;
use crate::window::{MIN_TIME, Windows, result_time};

#[derive(Debug, Clone)]
pub(crate) enum Transform {
    /// The rate of change per `unit` nanoseconds.
    Derivative {
        unit: i64,
        non_negative: bool,
    },
    Difference {
        non_negative: bool,
    },
    MovingAverage {
        size: usize,
    },
    CumulativeSum,
    /// The time of each point, at the start of its window.
    PointTime,
    /// The time between points, in multiples of `unit` nanoseconds.
    Elapsed {
        unit: i64,
    },
    /// The area under the curve per `unit` nanoseconds, split at window boundaries.
    Integral {
        unit: i64,
        /// Whether the result for a whole time range has the time of other aggregates, and so shares their
        /// row, even for floats.
        uses_range_start: bool,
    },
    Technical(TechnicalIndicator),
    /// The estimate of each HyperLogLog sketch. It can fail and yield, so the caller evaluates it.
    CountSketch,
}

impl Transform {
    pub(crate) fn output(&self, input: FieldType) -> FieldType {
        match self {
            Self::Difference { .. } | Self::CumulativeSum => input,
            Self::Elapsed { .. } | Self::PointTime => FieldType::Integer,
            Self::CountSketch => FieldType::Unsigned,
            _ => FieldType::Float,
        }
    }
}

/// A numeric field type. Integer arithmetic wraps.
trait Number: Copy + Default + PartialOrd {
    const TYPE: FieldType;
    fn to_bits(self) -> u64;
    fn from_bits(bits: u64) -> Self;
    fn to_float(self) -> f64;
    /// Returns `None` for a float.
    fn to_integer(self) -> Option<i128>;
    fn plus(self, other: Self) -> Self;
    fn minus(self, other: Self) -> Self;
    /// Returns the values of a column of this type.
    fn values(data: &mut ColumnData) -> Option<&mut Vec<Self>>;

    /// Returns `self - previous` without wrapping.
    fn change_from(self, previous: Self) -> f64 {
        match (self.to_integer(), previous.to_integer()) {
            (Some(value), Some(previous)) => sum_to_float(value - previous),
            _ => self.minus(previous).to_float(),
        }
    }
}

macro_rules! number {
    ($type:ty, $variant:ident, $plus:expr, $minus:expr, $to_integer:expr) => {
        impl Number for $type {
            const TYPE: FieldType = FieldType::$variant;
            fn to_bits(self) -> u64 {
                u64::from_ne_bytes(self.to_ne_bytes())
            }
            fn from_bits(bits: u64) -> Self {
                Self::from_ne_bytes(bits.to_ne_bytes())
            }
            fn to_float(self) -> f64 {
                self as f64
            }
            fn plus(self, other: Self) -> Self {
                $plus(self, other)
            }
            fn minus(self, other: Self) -> Self {
                $minus(self, other)
            }
            fn values(data: &mut ColumnData) -> Option<&mut Vec<Self>> {
                if let ColumnData::$variant(values) = data { Some(values) } else { None }
            }
            fn to_integer(self) -> Option<i128> {
                $to_integer(self)
            }
        }
    };
}

number!(f64, Float, std::ops::Add::add, std::ops::Sub::sub, |_| None);
number!(i64, Integer, i64::wrapping_add, i64::wrapping_sub, |value| Some(i128::from(value)));
number!(u64, Unsigned, u64::wrapping_add, u64::wrapping_sub, |value| Some(i128::from(value)));

/// Evaluates one transformation over one series. Values of the input's type are stored as their bits.
#[derive(Debug)]
pub(crate) struct Transformer {
    transform: Transform,
    windows: Windows,
    ascending: bool,
    /// Of the points before this time, only the last counts. It waits in `early`.
    first_window: i64,
    early: Option<(i64, u64)>,
    /// The time and value of the previous point.
    previous: Option<(i64, u64)>,
    /// The values in a moving average, oldest first.
    buffer: VecDeque<u64>,
    /// The running sum. For `integral`, this and the previous value are always floats.
    sum: u64,
    /// The exact sum of `buffer`, if it holds integers.
    integer_sum: i128,
    /// The bounds of `integral`'s current window.
    window: (i64, i64),
    /// The latest time in `integral`'s input. A window that starts there is omitted if it has no area.
    newest: i64,
    /// A copy of the transformation's indicator, with the state of the current series.
    indicator: Option<TechnicalIndicator>,
    pub out: Points,
}

impl Transformer {
    pub(crate) fn new(
        transform: Transform,
        windows: Windows,
        first_window: i64,
        ascending: bool,
        input: FieldType,
    ) -> Self {
        // Without GROUP BY time(), InfluxDB stamps an integral with the start of the time range, except that
        // it uses 0 for float fields.
        let start = if input == FieldType::Float || windows.start <= MIN_TIME { 0 } else { windows.start };
        let out = Points::empty(transform.output(input), &[]);
        Self {
            transform,
            windows,
            ascending,
            first_window,
            early: None,
            previous: None,
            buffer: VecDeque::new(),
            sum: 0,
            integer_sum: 0,
            window: (start, 0),
            newest: i64::MIN,
            indicator: None,
            out,
        }
    }

    pub(crate) fn counts_sketches(&self) -> bool {
        matches!(self.transform, Transform::CountSketch)
    }

    /// Consumes points in order, skipping nulls.
    pub(crate) fn push(&mut self, times: &[i64], values: &Column, rows: Range<usize>) {
        if let Some(present) = &values.present {
            let present: Vec<usize> = rows.filter(|row| present.get(*row)).collect();
            let times: Vec<i64> = present.iter().map(|row| times[*row]).collect();
            return self.push(
                &times,
                &Column { present: None, ..rows::take(values, &present) },
                0..times.len(),
            );
        }
        let times = &times[rows.clone()];
        match &values.data {
            ColumnData::Float(values) => self.push_numbers(times, &values[rows]),
            ColumnData::Integer(values) => self.push_numbers(times, &values[rows]),
            ColumnData::Unsigned(values) => self.push_numbers(times, &values[rows]),
            // Only `elapsed` and `time_of` accept these, and they ignore the values.
            ColumnData::Boolean(_) | ColumnData::String(_) => self.push_numbers(times, times),
        }
    }

    fn push_numbers<T: Number>(&mut self, times: &[i64], values: &[T]) {
        let early = times.iter().take_while(|time| **time < self.first_window).count();
        if let Some(last) = early.checked_sub(1) {
            self.early = Some((times[last], values[last].to_bits()));
        }
        if let Some((time, bits)) = self.early.take_if(|_| early < times.len()) {
            self.apply(&[time], &[T::from_bits(bits)]);
        }
        self.apply(&times[early..], &values[early..]);
    }

    fn apply<T: Number>(&mut self, times: &[i64], values: &[T]) {
        let points = times.iter().copied().zip(values.iter().copied());
        let Self { out, buffer, ascending, integer_sum, indicator, .. } = self;
        let mut previous = self.previous.map(|(time, bits)| (time, T::from_bits(bits)));
        let mut sum = T::from_bits(self.sum);
        // Returns the previous point. Only the first point at each timestamp is used.
        let mut advance = |time: i64, value: T| match previous {
            Some((previous_time, _)) if previous_time == time => None,
            _ => previous.replace((time, value)),
        };
        match self.transform {
            Transform::Derivative { unit, non_negative } => emit(out, points, |time, value| {
                let (previous_time, previous) = advance(time, value)?;
                let (change, elapsed) = (value.change_from(previous), time.wrapping_sub(previous_time));
                let elapsed = if *ascending { elapsed } else { elapsed.wrapping_neg() };
                (!(non_negative && change < 0.0)).then(|| change / (elapsed as f64 / unit as f64))
            }),
            Transform::Difference { non_negative } => emit(out, points, |time, value| {
                let (_, previous) = advance(time, value)?;
                let difference = value.minus(previous);
                // A signed difference wraps, as in InfluxDB, and its sign decides.
                let is_negative =
                    if T::TYPE == FieldType::Unsigned { value < previous } else { difference < T::default() };
                (!(non_negative && is_negative)).then_some(difference)
            }),
            Transform::MovingAverage { size } => emit(out, points, |_, value| {
                // Subtract the oldest value before adding the newest, because the order affects rounding.
                if buffer.len() == size {
                    let oldest = T::from_bits(buffer.pop_front()?);
                    match oldest.to_integer() {
                        Some(oldest) => *integer_sum -= oldest,
                        None => sum = sum.minus(oldest),
                    }
                }
                let total = if let Some(value) = value.to_integer() {
                    *integer_sum += value;
                    sum_to_float(*integer_sum)
                } else {
                    sum = sum.plus(value);
                    sum.to_float()
                };
                buffer.push_back(value.to_bits());
                (buffer.len() == size).then(|| total / size as f64)
            }),
            Transform::CumulativeSum => emit(out, points, |_, value| {
                sum = sum.plus(value);
                Some(sum)
            }),
            Transform::Elapsed { unit } => emit(out, points, |time, value| {
                Some(time.wrapping_sub(previous.replace((time, value))?.0) / unit.max(1))
            }),
            Transform::Technical(ref initial) => {
                let technical = indicator.get_or_insert_with(|| initial.clone());
                emit(out, points, |_, value| technical.next(value.to_float()))
            }
            Transform::PointTime => {
                for (time, _) in points {
                    out.push(result_time(self.windows.start_of(time)), Some(Value::Integer(time)));
                }
            }
            Transform::CountSketch => unreachable!("the caller counts sketches"),
            Transform::Integral { unit, .. } => {
                return self.integrate(points.map(|(time, value)| (time, value.to_float())), unit as f64);
            }
        }
        (self.previous, self.sum) = (previous.map(|(time, value)| (time, value.to_bits())), sum.to_bits());
    }

    /// Adds the trapezoids between consecutive points, and emits a result at each window boundary.
    fn integrate(&mut self, points: impl Iterator<Item = (i64, f64)>, unit: f64) {
        let is_windowed = self.windows.interval.is_some();
        let mut last = self.previous.map(|(time, bits)| (time, f64::from_bits(bits)));
        let mut sum = f64::from_bits(self.sum);
        let area = |from: (i64, f64), to: (i64, f64)| {
            0.5 * (to.1 + from.1) * (to.0.wrapping_sub(from.0) as f64 / unit)
        };
        for point @ (time, _) in points {
            self.newest = self.newest.max(time);
            let Some(previous) = last.replace(point) else {
                if is_windowed {
                    self.window = self.windows.bounds(time);
                }
                continue;
            };
            if previous.0 == time {
                continue;
            }
            let (from, to) = if self.ascending { (previous, point) } else { (point, previous) };
            if !is_windowed || (self.window.0..self.window.1).contains(&time) {
                sum += area(from, to);
                continue;
            }
            let next = self.windows.bounds(time);
            let end = if self.ascending { self.window.1 } else { next.1 };
            let share = end.wrapping_sub(from.0) as f64 / to.0.wrapping_sub(from.0) as f64;
            let boundary = (end, from.1 + (to.1 - from.1) * share);
            let (before, after) = (area(from, boundary), area(boundary, to));
            self.emit_area(sum + if self.ascending { before } else { after });
            (self.window, sum) = (next, 0.0 + if self.ascending { after } else { before });
        }
        (self.previous, self.sum) = (last.map(|(time, value)| (time, value.to_bits())), sum.to_bits());
    }

    /// Ends a series, and emits the last window of an integral. Another series may follow.
    pub(crate) fn finish(&mut self) {
        if matches!(self.transform, Transform::Integral { .. }) && self.previous.is_some() {
            self.emit_area(f64::from_bits(self.sum));
        }
        (self.early, self.previous, self.indicator) = (None, None, None);
        (self.sum, self.integer_sum, self.newest) = (0, 0, i64::MIN);
        self.buffer.clear();
    }

    fn emit_area(&mut self, area: f64) {
        if self.window.0 != self.newest || area != 0.0 {
            let time = match self.transform {
                Transform::Integral { uses_range_start: true, .. } => result_time(self.windows.start),
                _ => self.window.0,
            };
            self.out.push(time, Some(Value::Float(area)));
        }
    }
}

/// Appends the result of `step` for each point that has one. `out` has the type `R` and no nulls.
#[inline]
fn emit<T, R: Number>(
    out: &mut Points,
    points: impl ExactSizeIterator<Item = (i64, T)>,
    mut step: impl FnMut(i64, T) -> Option<R>,
) {
    let Some(values) = R::values(&mut out.values.data) else { return };
    values.reserve(points.len());
    out.times.reserve(points.len());
    for (time, value) in points {
        if let Some(result) = step(time, value) {
            out.times.push(time);
            values.push(result);
        }
    }
}
