//! `increase`, `rate` and `time_weighted_mean`, which are computed from pairs of consecutive points.
//!
//! A pair never spans two stored series. The results of a group's series are added per window. The input
//! consists of points, or of [`Segment`]s that each lie within one window. A segment never spans a change of
//! the schedule, or a gap of more than the maximum age.

use std::ops::Range;

use tidemark_engine::data::binary::BinaryCodec;
use tidemark_engine::data::{Column, ColumnData};
use tidemark_engine::scan::summary::Segment;
use tidemark_influxql::duration::SECOND;
use tidemark_model::{FieldType, Value};

use super::Points;
use super::schedule::SelectedTime;
use super::steps::steps;
use super::window_map::WindowMap;
use crate::context::QueryContext;
use crate::error::Result;
use crate::window::{MAX_TIME, Windows, result_time};

/// Estimated cost of one pair in one window, in nanoseconds.
const PAIR_NS: u64 = 20;
/// The memory of one window in a half-full tree, and of its result.
const WINDOW_BYTES: u64 = 64;
/// A point up to this far in the future may come from a fast clock. Kerberos tolerates the same skew.
const CLOCK_SKEW_MAX: i64 = 300 * SECOND;

#[derive(Debug, Clone, Copy)]
pub(crate) enum CounterFunction {
    Increase,
    Rate { unit: i64 },
    TimeWeightedMean(Hold),
}

/// How long a value holds: until the next point, within these limits.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Hold {
    pub now: i64,
    /// The earliest time of a point that makes its series a forecast.
    pub forecast_start: i64,
    /// The exclusive end of the time range.
    pub range_end: i64,
    /// In nanoseconds.
    pub max_age: Option<i64>,
}

impl Hold {
    /// `range` has the start and the exclusive end of the time range.
    pub(crate) fn new(now: i64, range: (i64, i64), max_age: Option<i64>) -> Self {
        let tolerated = now.saturating_add(CLOCK_SKEW_MAX + 1);
        let forecast_start = if range.0 > now { range.0.min(tolerated) } else { tolerated };
        Self { now, forecast_start, range_end: range.1, max_age }
    }

    /// Returns the time at which the value of a point at `time` no longer holds, whatever follows it.
    pub(crate) fn end(self, time: i64) -> i64 {
        self.max_age.map_or(self.range_end, |age| time.saturating_add(age).min(self.range_end))
    }

    /// Like [`Self::end`], if no point follows. Only a forecast holds beyond the present.
    pub(crate) fn end_of_last(self, time: i64) -> i64 {
        if time >= self.forecast_start { self.end(time) } else { self.end(time).min(self.now) }
    }
}

#[derive(Clone, Copy, Default)]
struct Total {
    amount: f64,
    nanoseconds: f64,
}

/// Evaluates a function for one group.
pub(crate) struct Counter<'a, 'p> {
    function: CounterFunction,
    selected_time: Option<&'a mut SelectedTime<'p>>,
    windows: Windows,
    ascending: bool,
    context: &'a QueryContext,
    /// The previous segment of the current series, in the query's direction, and whether it is selected.
    previous: Option<(Segment, bool)>,
    /// The bounds of the current window, and the total of the current series in it.
    window: Option<((i64, i64), Total)>,
    totals: WindowMap<Total>,
    /// The length of `totals` when its memory was last checked.
    checked_windows: usize,
}

impl<'a, 'p> Counter<'a, 'p> {
    pub(crate) fn new(
        function: CounterFunction,
        selected_time: Option<&'a mut SelectedTime<'p>>,
        windows: Windows,
        ascending: bool,
        context: &'a QueryContext,
    ) -> Self {
        let (previous, window, totals) = (None, None, WindowMap::new(ascending));
        Self {
            function,
            selected_time,
            windows,
            ascending,
            context,
            previous,
            window,
            totals,
            checked_windows: 0,
        }
    }

    /// Adds the next numbers or [encoded segments](encode_segment) of the current series.
    pub(crate) async fn push(&mut self, times: &[i64], column: &Column, rows: Range<usize>) -> Result<()> {
        for rows in steps(rows) {
            let selected =
                self.selected_time.as_ref().map(|it| it.schedule.condition.select(&times[rows.clone()], &[]));
            let is_selected = |row| selected.as_ref().is_none_or(|selected| selected.get(row - rows.start));
            let input =
                rows.clone().filter_map(|row| Some((segment_at(times, column, row)?, is_selected(row))));
            if let CounterFunction::TimeWeightedMean(hold) = self.function {
                for current in input {
                    let previous = self.previous.replace(current);
                    if let (Some((earlier, _)), later) = self.in_time_order(previous, Some(current)) {
                        self.add_held(hold, earlier, later.map(|(later, _)| later.first.0)).await?;
                    }
                    self.add_interior(&current, current.0.area);
                }
            } else {
                self.add_steps(input);
            }
            self.account_for(rows.len()).await?;
        }
        Ok(())
    }

    /// Adds the increases within and between segments, each of which comes with whether it is selected.
    fn add_steps(&mut self, input: impl Iterator<Item = (Segment, bool)>) {
        let mut previous = self.previous;
        for current in input {
            if let Some(previous) = previous.replace(current)
                && let ((earlier, _), (later, true)) = self.in_time_order(previous, current)
            {
                let (_, total) = self.open_window(later.first.0);
                total.amount += earlier.step_to(&later);
                total.nanoseconds += later.first.0.abs_diff(earlier.last.0) as f64;
            }
            self.add_interior(&current, current.0.increase);
        }
        self.previous = previous;
    }

    #[inline]
    fn in_time_order<T>(&self, previous: T, current: T) -> (T, T) {
        if self.ascending { (previous, current) } else { (current, previous) }
    }

    /// Adds the `amount` between the first and the last point of a segment.
    #[inline]
    fn add_interior(&mut self, (segment, is_selected): &(Segment, bool), amount: f64) {
        if *is_selected && segment.first.0 < segment.last.0 {
            let (_, total) = self.open_window(segment.first.0);
            total.amount += amount;
            total.nanoseconds += segment.last.0.abs_diff(segment.first.0) as f64;
        }
    }

    pub(crate) async fn finish_series(&mut self) -> Result<()> {
        if let Some((last, _)) = self.previous.take().filter(|_| self.ascending)
            && let CounterFunction::TimeWeightedMean(hold) = self.function
        {
            self.add_held(hold, last, None).await?;
        }
        self.close_window();
        self.account_for(1).await
    }

    /// Adds the last value of a segment for as long as it holds. `next` is the time of the next point.
    async fn add_held(&mut self, hold: Hold, segment: Segment, next: Option<i64>) -> Result<()> {
        let mut from = segment.last.0.max(self.windows.start);
        let until = match next {
            Some(next) => hold.end(segment.last.0).min(next),
            None => hold.end_of_last(segment.last.0),
        };
        // Without an end, the last value would outweigh all others.
        while from < until && (next.is_some() || until <= MAX_TIME) {
            let (end, _) = self.open_window(from);
            let to = if end > from { end.min(until) } else { until };
            let nanoseconds = match &mut self.selected_time {
                Some(selected) => selected.within(from..to, self.context).await?,
                None => to.abs_diff(from),
            };
            if let Some((_, total)) = self.window.as_mut().filter(|_| nanoseconds > 0) {
                total.amount += segment.last_value() * nanoseconds as f64;
                total.nanoseconds += nanoseconds as f64;
            }
            from = to;
            self.account_for(1).await?;
        }
        Ok(())
    }

    /// Records the cost of `pairs` pairs, and fails if the windows no longer fit in memory.
    async fn account_for(&mut self, pairs: usize) -> Result<()> {
        if std::mem::replace(&mut self.checked_windows, self.totals.len()) < self.totals.len() {
            self.context.check_memory(self.totals.len() as u64 * WINDOW_BYTES)?;
        }
        self.context.consume_cpu_budget(PAIR_NS * pairs as u64).await
    }

    /// Returns the end and the total of the window that contains `time`.
    #[inline]
    fn open_window(&mut self, time: i64) -> (i64, &mut Total) {
        if self.windows.interval.is_some()
            && self.window.is_some_and(|((start, end), _)| !(start..end).contains(&time))
        {
            self.close_window();
        }
        let (bounds, total) =
            self.window.get_or_insert_with(|| (self.windows.bounds(time), Total::default()));
        (bounds.1, total)
    }

    fn close_window(&mut self) {
        let Some(((start, _), Total { amount, nanoseconds })) = self.window.take() else { return };
        let amount = match self.function {
            CounterFunction::Increase => amount,
            _ if nanoseconds == 0.0 => return,
            CounterFunction::Rate { unit } => amount / (nanoseconds / unit as f64),
            CounterFunction::TimeWeightedMean(_) => amount,
        };
        let total = self.totals.get_or_default(start);
        total.amount += amount;
        total.nanoseconds += nanoseconds;
    }

    /// Returns the results of the non-empty windows.
    pub(crate) async fn finish(self) -> Result<Points> {
        let mut points = Points::empty(FieldType::Float, &[]).with_same_types(self.totals.len());
        for (start, total) in self.totals.into_sorted() {
            let value = match self.function {
                CounterFunction::TimeWeightedMean(_) => total.amount / total.nanoseconds,
                _ => total.amount,
            };
            points.push(result_time(start), Some(Value::Float(value)));
            self.context.consume_cpu_budget(PAIR_NS).await?;
        }
        Ok(points)
    }
}

#[inline(always)]
fn segment_at(times: &[i64], column: &Column, row: usize) -> Option<Segment> {
    match &column.data {
        ColumnData::String(encoded) if column.is_present(row) => Segment::take(&mut encoded.get(row)).ok(),
        _ => Segment::of_row(times, column, row),
    }
}

/// Turns a segment into a string, in which form it passes from one plan to another.
pub(crate) fn encode_segment(segment: Segment) -> Value {
    let mut bytes = Vec::with_capacity(size_of::<Segment>());
    segment.put(&mut bytes);
    Value::String(bytes)
}
