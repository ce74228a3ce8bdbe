//! Point-by-point transformations, such as differences, rates and running sums.

use tidemark_engine::model::{Column, FieldType, Value};

use super::technical::TechnicalIndicator;
use super::{Points, float_at};
use crate::window::{MIN_TIME, Windows};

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
    /// The time between points, in multiples of `unit` nanoseconds.
    Elapsed {
        unit: i64,
    },
    /// The area under the curve per `unit` nanoseconds, split at window boundaries.
    Integral {
        unit: i64,
    },
    Technical(TechnicalIndicator),
}

impl Transform {
    pub(crate) fn output(&self, input: FieldType) -> FieldType {
        match self {
            Self::Difference { .. } | Self::CumulativeSum => input,
            Self::Elapsed { .. } => FieldType::Integer,
            _ => FieldType::Float,
        }
    }

    pub(crate) fn accepts(&self, input: FieldType) -> bool {
        matches!(self, Self::Elapsed { .. })
            || matches!(input, FieldType::Float | FieldType::Integer | FieldType::Unsigned)
    }
}

/// Evaluates one transformation over one series.
#[derive(Debug)]
pub(crate) struct Transformer {
    transform: Transform,
    windows: Windows,
    ascending: bool,
    /// The time and value of the previous point.
    previous: Option<(i64, Value)>,
    /// Ring buffer of the values in a moving average.
    buffer: Vec<Value>,
    /// The index of the oldest value in `buffer`, once it is full.
    position: usize,
    /// Running sums, one per input type. `integral` always uses `sum`.
    sum: f64,
    integer_sum: i64,
    unsigned_sum: u64,
    /// The bounds of `integral`'s current window, in the query's direction.
    window: Option<(i64, i64)>,
    pub out: Points,
}

impl Transformer {
    pub(crate) fn new(transform: Transform, windows: Windows, ascending: bool, input: FieldType) -> Self {
        Self {
            out: Points::empty(transform.output(input), &[]),
            transform,
            windows,
            ascending,
            previous: None,
            buffer: Vec::new(),
            position: 0,
            sum: 0.0,
            integer_sum: 0,
            unsigned_sum: 0,
            window: None,
        }
    }

    /// Consumes points in order, skipping nulls.
    pub(crate) fn push(&mut self, times: &[i64], values: &Column) {
        for (row, &time) in times.iter().enumerate() {
            if let Some(value) = values.get(row) {
                self.push_point(time, value, float_at(values, row).unwrap_or(0.0));
            }
        }
    }

    fn push_point(&mut self, time: i64, value: Value, float: f64) {
        match &mut self.transform {
            Transform::Derivative { unit, non_negative } => {
                let (unit, non_negative) = (*unit, *non_negative);
                // Only the first point at each timestamp is used.
                let Some((previous_time, previous)) = &self.previous else {
                    self.previous = Some((time, value));
                    return;
                };
                if *previous_time == time {
                    return;
                }
                let change = match (previous, &value) {
                    (Value::Unsigned(previous), Value::Unsigned(value)) if value < previous => {
                        -((previous - value) as f64)
                    }
                    (Value::Unsigned(previous), Value::Unsigned(value)) => (value - previous) as f64,
                    (Value::Integer(previous), Value::Integer(value)) => value.wrapping_sub(*previous) as f64,
                    (Value::Float(previous), _) => float - previous,
                    _ => 0.0,
                };
                let elapsed = if self.ascending {
                    time.wrapping_sub(*previous_time)
                } else {
                    previous_time.wrapping_sub(time)
                };
                self.previous = Some((time, value));
                if !(non_negative && change < 0.0) {
                    self.out.push(time, Some(Value::Float(change / (elapsed as f64 / unit as f64))));
                }
            }
            Transform::Difference { non_negative } => {
                let non_negative = *non_negative;
                let Some((previous_time, previous)) = &self.previous else {
                    self.previous = Some((time, value));
                    return;
                };
                if *previous_time == time {
                    return;
                }
                let (difference, negative) = match (previous, &value) {
                    (Value::Float(previous), Value::Float(value)) => {
                        (Value::Float(value - previous), value - previous < 0.0)
                    }
                    (Value::Integer(previous), Value::Integer(value)) => {
                        let difference = value.wrapping_sub(*previous);
                        (Value::Integer(difference), difference < 0)
                    }
                    (Value::Unsigned(previous), Value::Unsigned(value)) => {
                        (Value::Unsigned(value.wrapping_sub(*previous)), value < previous)
                    }
                    _ => return,
                };
                self.previous = Some((time, value));
                if !(non_negative && negative) {
                    self.out.push(time, Some(difference));
                }
            }
            Transform::MovingAverage { size } => {
                let size = *size;
                // Subtract the oldest value before adding the newest, because the order affects
                // floating-point rounding.
                if self.buffer.len() < size {
                    self.add(&value, float);
                    self.buffer.push(value);
                } else {
                    let old = std::mem::replace(&mut self.buffer[self.position], value.clone());
                    match old {
                        Value::Float(old) => self.sum -= old,
                        Value::Integer(old) => self.integer_sum = self.integer_sum.wrapping_sub(old),
                        Value::Unsigned(old) => self.unsigned_sum = self.unsigned_sum.wrapping_sub(old),
                        _ => {}
                    }
                    self.add(&value, float);
                    self.position = (self.position + 1) % size;
                }
                if self.buffer.len() == size {
                    let average = self.total(&self.buffer[0]) / size as f64;
                    self.out.push(time, Some(Value::Float(average)));
                }
            }
            Transform::CumulativeSum => {
                self.add(&value, float);
                let sum = match value {
                    Value::Float(_) => Value::Float(self.sum),
                    Value::Integer(_) => Value::Integer(self.integer_sum),
                    _ => Value::Unsigned(self.unsigned_sum),
                };
                self.out.push(time, Some(sum));
            }
            Transform::Elapsed { unit } => {
                let unit = *unit;
                if let Some((previous_time, _)) = &self.previous {
                    self.out
                        .push(time, Some(Value::Integer(time.wrapping_sub(*previous_time) / unit.max(1))));
                }
                self.previous = Some((time, value));
            }
            Transform::Integral { unit } => {
                let unit = *unit as f64;
                // Without GROUP BY time(), InfluxDB stamps the result with the start of the time range,
                // except that it uses 0 for float fields.
                let is_float = matches!(value, Value::Float(_));
                let start = if is_float || self.windows.start <= MIN_TIME { 0 } else { self.windows.start };
                self.integral(time, float, unit, start);
            }
            Transform::Technical(technical) => {
                if let Some(result) = technical.next(float) {
                    self.out.push(time, Some(Value::Float(result)));
                }
            }
        }
    }

    fn add(&mut self, value: &Value, float: f64) {
        match value {
            Value::Float(_) => self.sum += float,
            Value::Integer(value) => self.integer_sum = self.integer_sum.wrapping_add(*value),
            Value::Unsigned(value) => self.unsigned_sum = self.unsigned_sum.wrapping_add(*value),
            _ => {}
        }
    }

    /// Returns, as a float, the running sum that has the type of `sample_value`.
    fn total(&self, sample_value: &Value) -> f64 {
        match sample_value {
            Value::Integer(_) => self.integer_sum as f64,
            Value::Unsigned(_) => self.unsigned_sum as f64,
            _ => self.sum,
        }
    }

    /// Returns the bounds of the window that contains `time`, in the query's direction.
    fn directed_window(&self, time: i64) -> (i64, i64) {
        let (start, end) = self.windows.bounds(time);
        if self.ascending { (start, end) } else { (end, start) }
    }

    /// Adds the trapezoid between the previous point and this one, and emits a result at each window
    /// boundary. `start` is the result's timestamp if the query has no GROUP BY time().
    fn integral(&mut self, time: i64, value: f64, unit: f64, start: i64) {
        let windowed = self.windows.interval.is_some();
        let Some((mut previous_time, Value::Float(mut previous))) = self.previous.clone() else {
            self.previous = Some((time, Value::Float(value)));
            self.window = Some(if windowed { self.directed_window(time) } else { (start, 0) });
            return;
        };
        if previous_time == time {
            self.previous = Some((time, Value::Float(value)));
            return;
        }
        let (start, end) = self.window.unwrap_or((0, 0));
        if windowed && (if self.ascending { time >= end } else { time <= end }) {
            // The area up to the boundary belongs to the previous window.
            if previous_time != end {
                let boundary_value = previous
                    + (value - previous) * ((end - previous_time) as f64 / (time - previous_time) as f64);
                self.sum += 0.5 * (boundary_value + previous) * ((end - previous_time) as f64 / unit);
                previous = boundary_value;
                previous_time = end;
            }
            self.out.push(start, Some(Value::Float(self.sum)));
            self.window = Some(self.directed_window(time));
            self.sum = 0.0;
        }
        self.sum += 0.5 * (value + previous) * (time.wrapping_sub(previous_time) as f64 / unit);
        self.previous = Some((time, Value::Float(value)));
    }

    /// Emits the last window of an integral at the end of the series.
    pub(crate) fn finish(&mut self) {
        if matches!(self.transform, Transform::Integral { .. })
            && let (Some((previous_time, _)), Some((start, _))) = (&self.previous, self.window)
            && *previous_time != start
        {
            self.out.push(start, Some(Value::Float(self.sum)));
        }
    }
}
