//! `increase`, `rate` and `time_weighted_mean`, which are computed from pairs of consecutive points.
//!
//! A pair never spans two stored series. The results of a group's series are added per window.

use std::collections::BTreeMap;

use tidemark_engine::model::{FieldType, Value};
use tidemark_influxql::duration::SECOND;

use super::Points;
use crate::context::QueryContext;
use crate::error::Result;
use crate::window::{Windows, result_time};

/// Estimated cost of one pair in one window, in nanoseconds.
const PAIR_NS: u64 = 20;
/// The memory of one window in a half-full tree, and of its result.
const WINDOW_BYTES: u64 = 64;

#[derive(Debug, Clone, Copy)]
pub(crate) enum CounterFunction {
    Increase,
    Rate {
        unit: i64,
    },
    /// The last value of a series holds up to, but not including, `until`.
    TimeWeightedMean {
        until: i64,
    },
}

#[derive(Clone, Copy, Default)]
struct Total {
    amount: f64,
    nanoseconds: f64,
}

/// Evaluates a function for one group.
pub(crate) struct Counter<'a> {
    function: CounterFunction,
    windows: Windows,
    ascending: bool,
    context: &'a QueryContext,
    /// The previous point of the current series, in the query's direction.
    previous: Option<(i64, Value)>,
    /// The bounds of the current window, and the total of the current series in it.
    window: Option<((i64, i64), Total)>,
    totals: BTreeMap<i64, Total>,
}

impl<'a> Counter<'a> {
    pub(crate) fn new(
        function: CounterFunction,
        windows: Windows,
        ascending: bool,
        context: &'a QueryContext,
    ) -> Self {
        Self { function, windows, ascending, context, previous: None, window: None, totals: BTreeMap::new() }
    }

    /// Adds the next point of the current series.
    pub(crate) async fn push(&mut self, point: (i64, Value)) -> Result<()> {
        match (self.previous.replace(point.clone()), self.ascending) {
            (Some(previous), true) => self.add_pair(previous, Some(point)).await,
            (None, true) => Ok(()),
            (previous, false) => self.add_pair(point, previous).await,
        }
    }

    pub(crate) async fn finish_series(&mut self) -> Result<()> {
        if let Some(last) = self.previous.take().filter(|_| self.ascending) {
            self.add_pair(last, None).await?;
        }
        self.close_window()
    }

    /// Adds a point and the one that follows it in time, if any.
    async fn add_pair(&mut self, (time, value): (i64, Value), next: Option<(i64, Value)>) -> Result<()> {
        if let CounterFunction::TimeWeightedMean { until } = self.function {
            let (mut from, until) = (time.max(self.windows.start), next.map_or(until, |next| next.0));
            while from < until {
                let (end, total) = self.open_window(from)?;
                // At a clock change, a window may not contain the time that it was computed for.
                let to = if end > from { end } else { from.saturating_add(SECOND) }.min(until);
                total.amount += to_float(&value) * to.abs_diff(from) as f64;
                total.nanoseconds += to.abs_diff(from) as f64;
                from = to;
                self.context.consume_cpu_budget(PAIR_NS).await?;
            }
        } else if let Some((next_time, next_value)) = next {
            let (_, total) = self.open_window(next_time)?;
            total.amount += step(&value, &next_value);
            total.nanoseconds += next_time.abs_diff(time) as f64;
        }
        self.context.consume_cpu_budget(PAIR_NS).await
    }

    /// Returns the end and the total of the window that contains `time`.
    fn open_window(&mut self, time: i64) -> Result<(i64, &mut Total)> {
        if self.windows.interval.is_some()
            && self.window.is_some_and(|((start, end), _)| !(start..end).contains(&time))
        {
            self.close_window()?;
        }
        let (bounds, total) =
            self.window.get_or_insert_with(|| (self.windows.bounds(time), Total::default()));
        Ok((bounds.1, total))
    }

    fn close_window(&mut self) -> Result<()> {
        let Some(((start, _), Total { amount, nanoseconds })) = self.window.take() else { return Ok(()) };
        let amount = match self.function {
            CounterFunction::Rate { .. } if nanoseconds == 0.0 => return Ok(()),
            CounterFunction::Rate { unit } => amount / (nanoseconds / unit as f64),
            _ => amount,
        };
        let total = self.totals.entry(start).or_default();
        total.amount += amount;
        total.nanoseconds += nanoseconds;
        self.context.check_memory(self.totals.len() as u64 * WINDOW_BYTES)
    }

    /// Returns the results of the non-empty windows.
    pub(crate) async fn finish(mut self) -> Result<Points> {
        let mut points = Points::empty(FieldType::Float, &[]).with_same_types(self.totals.len());
        let pop = if self.ascending { BTreeMap::pop_first } else { BTreeMap::pop_last };
        while let Some((start, total)) = pop(&mut self.totals) {
            let value = match self.function {
                CounterFunction::TimeWeightedMean { .. } => total.amount / total.nanoseconds,
                _ => total.amount,
            };
            points.push(result_time(start), Some(Value::Float(value)));
            self.context.consume_cpu_budget(PAIR_NS).await?;
        }
        Ok(points)
    }
}

/// Subtracts integers before converting them, because large counters have more digits than a float.
fn step(from: &Value, to: &Value) -> f64 {
    let difference = match (from, to) {
        (Value::Integer(from), Value::Integer(to)) => (i128::from(*to) - i128::from(*from)) as f64,
        (Value::Unsigned(from), Value::Unsigned(to)) => (i128::from(*to) - i128::from(*from)) as f64,
        _ => to_float(to) - to_float(from),
    };
    if difference < 0.0 { to_float(to) } else { difference }
}

fn to_float(value: &Value) -> f64 {
    match value {
        Value::Float(value) => *value,
        Value::Integer(value) => *value as f64,
        Value::Unsigned(value) => *value as f64,
        Value::Boolean(_) | Value::String(_) => f64::NAN,
    }
}
