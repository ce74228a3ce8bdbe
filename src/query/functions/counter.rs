//! `increase`, `rate`, the time-weighted functions and an `integral` with a schedule, which are computed from
//! pairs of consecutive points.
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
use super::step_condition::SeriesCondition;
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

/// A fall of at most `tolerance` is a negative step, and not a reset. Units are in nanoseconds.
#[derive(Debug, Clone, Copy)]
pub(crate) enum CounterFunction {
    Increase {
        tolerance: f64,
    },
    Rate {
        unit: i64,
        tolerance: f64,
    },
    TimeWeightedMean(Hold),
    TimeWeightedSum {
        hold: Hold,
        unit: i64,
    },
    /// The area under the straight lines between the points.
    Integral {
        unit: i64,
    },
}

impl CounterFunction {
    /// Returns whether the cores' segments, which take every fall for a reset, can replace the points.
    pub(crate) fn can_read_segments(self) -> bool {
        self.tolerance() == 0.0 && !matches!(self, Self::Integral { .. })
    }

    fn tolerance(self) -> f64 {
        if let Self::Increase { tolerance } | Self::Rate { tolerance, .. } = self { tolerance } else { 0.0 }
    }

    fn hold(self) -> Option<Hold> {
        if let Self::TimeWeightedMean(hold) | Self::TimeWeightedSum { hold, .. } = self {
            Some(hold)
        } else {
            None
        }
    }
}

/// Whether the step that ends at a point counts.
#[derive(Clone, Copy, PartialEq)]
enum Selection {
    Counted,
    /// The condition argument is false. The window still has a result.
    Skipped,
    /// The schedule excludes its time, or the series lacks a field of the condition.
    Excluded,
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
    /// The previous segment of the current series, in the query's direction, and its selection.
    previous: Option<(Segment, Selection)>,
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
    pub(crate) async fn push(
        &mut self,
        times: &[i64],
        column: &Column,
        rows: Range<usize>,
        condition: Option<&SeriesCondition<'_>>,
    ) -> Result<()> {
        for rows in steps(rows) {
            let scheduled =
                self.selected_time.as_ref().map(|it| it.schedule.condition.select(&times[rows.clone()], &[]));
            let counted = match condition {
                Some(condition) => {
                    Some(Box::pin(condition.select(&times[rows.clone()], self.context)).await?)
                }
                None => None,
            };
            let rejected = if condition.is_some_and(|it| it.lacks_field()) {
                Selection::Excluded
            } else {
                Selection::Skipped
            };
            let selection = |row: usize| match (&scheduled, &counted) {
                (Some(scheduled), _) if !scheduled.get(row - rows.start) => Selection::Excluded,
                (_, Some(counted)) if !counted.get(row - rows.start) => rejected,
                _ => Selection::Counted,
            };
            let input =
                rows.clone().filter_map(|row| Some((segment_at(times, column, row)?, selection(row))));
            if matches!(self.function, CounterFunction::Increase { .. } | CounterFunction::Rate { .. }) {
                self.add_steps(input);
            } else {
                for current in input {
                    let previous = self.previous.replace(current);
                    if let (Some((earlier, _)), later) = self.in_time_order(previous, Some(current)) {
                        self.add_area(earlier, later.map(|(later, _)| later)).await?;
                    }
                    self.add_interior(&current, current.0.area);
                }
            }
            self.account_for(rows.len()).await?;
        }
        Ok(())
    }

    /// Adds the increases within and between segments.
    fn add_steps(&mut self, input: impl Iterator<Item = (Segment, Selection)>) {
        let (mut previous, tolerance) = (self.previous, self.function.tolerance());
        for current in input {
            if let Some(previous) = previous.replace(current)
                && let ((earlier, _), (later, selection)) = self.in_time_order(previous, current)
                && selection != Selection::Excluded
            {
                let (_, total) = self.open_window(later.first.0);
                if selection == Selection::Counted {
                    total.amount +=
                        dip(&earlier, &later, tolerance).unwrap_or_else(|| earlier.step_to(&later));
                    total.nanoseconds += later.first.0.abs_diff(earlier.last.0) as f64;
                }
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
    fn add_interior(&mut self, (segment, selection): &(Segment, Selection), amount: f64) {
        if *selection == Selection::Counted && segment.first.0 < segment.last.0 {
            let (_, total) = self.open_window(segment.first.0);
            total.amount += amount;
            total.nanoseconds += segment.last.0.abs_diff(segment.first.0) as f64;
        }
    }

    pub(crate) async fn finish_series(&mut self) -> Result<()> {
        if let Some((last, _)) = self.previous.take().filter(|_| self.ascending) {
            self.add_area(last, None).await?;
        }
        self.close_window();
        self.account_for(1).await
    }

    /// Adds the area from the last point of a segment to the `next` segment, or while its value holds.
    async fn add_area(&mut self, segment: Segment, next: Option<Segment>) -> Result<()> {
        let (time, value) = (segment.last.0, segment.last_value());
        let (until, slope) = match (self.function.hold(), next) {
            (Some(hold), Some(next)) => (hold.end(time).min(next.first.0), 0.0),
            (Some(hold), None) => (hold.end_of_last(time), 0.0),
            (None, Some(next)) => {
                (next.first.0, (next.last_value() - value) / next.first.0.abs_diff(time) as f64)
            }
            (None, None) => return Ok(()),
        };
        let mut from = time.max(self.windows.start);
        // Without an end, the last value would outweigh all others.
        while from < until && (next.is_some() || until <= MAX_TIME) {
            let (end, _) = self.open_window(from);
            let to = if end > from { end.min(until) } else { until };
            let (nanoseconds, center) = match &mut self.selected_time {
                Some(selected) => selected.within(from..to, self.context).await?,
                None => (to.abs_diff(from), to.abs_diff(from) as f64 / 2.0),
            };
            if let Some((_, total)) = self.window.as_mut().filter(|_| nanoseconds > 0) {
                total.amount += (value + slope * (from.abs_diff(time) as f64 + center)) * nanoseconds as f64;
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
            CounterFunction::Increase { .. } => amount,
            _ if nanoseconds == 0.0 => return,
            CounterFunction::Rate { unit, .. } => amount / (nanoseconds / unit as f64),
            CounterFunction::TimeWeightedSum { unit, .. } | CounterFunction::Integral { unit } => {
                amount / unit as f64
            }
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

/// Returns the negative step between two points if the value falls by at most `tolerance`.
#[inline]
fn dip(earlier: &Segment, later: &Segment, tolerance: f64) -> Option<f64> {
    if tolerance == 0.0 || later.first.1 >= earlier.last.1 {
        return None;
    }
    // The difference of two decimal readings can exceed an equal tolerance by their rounding errors.
    let slack = if earlier.field_type == FieldType::Float {
        4.0 * f64::EPSILON * earlier.last_value().abs()
    } else {
        0.0
    };
    let fall = later.step_to(earlier);
    (fall <= tolerance + slack).then_some(-fall)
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
