//! Fills empty windows with null, a number, the previous value or a linear interpolation.
//!
//! A series with at least one point in the time range gets a row for every window.

use std::ops::Range;

use tidemark_engine::data::{Column, ColumnData};
use tidemark_influxql::ast::Fill;
use tidemark_model::{FieldType, Value};

use crate::context::{FILLED_WINDOW_BYTES, QueryContext};
use crate::error::{QueryError, Result};
use crate::functions::Points;
use crate::functions::results::Results;
use crate::functions::steps::{PASS_NS, in_steps, steps};
use crate::rows;
use crate::window::{MAX_TIME, MIN_TIME, Windows};

/// Converts a numeric fill to the column's type. Returns `None` for other fills, strings and booleans.
pub(crate) fn fill_value(fill: Fill, field_type: FieldType) -> Option<Value> {
    match (fill, field_type) {
        (Fill::Integer(value), FieldType::Float) => Some(Value::Float(value as f64)),
        (Fill::Integer(value), FieldType::Integer) => Some(Value::Integer(value)),
        (Fill::Integer(value), FieldType::Unsigned) => Some(Value::Unsigned(value as u64)),
        (Fill::Number(value), FieldType::Float) => Some(Value::Float(value)),
        (Fill::Number(value), FieldType::Integer) => Some(Value::Integer(value as i64)),
        (Fill::Number(value), FieldType::Unsigned) => Some(Value::Unsigned(value as u64)),
        _ => None,
    }
}

/// Returns [`fill_value`], or else `""` for a string column and `false` for a boolean column.
fn fill_value_or_zero(fill: Fill, field_type: FieldType) -> Option<Value> {
    fill_value(fill, field_type).or(match field_type {
        FieldType::String => Some(Value::String(Vec::new())),
        FieldType::Boolean => Some(Value::Boolean(false)),
        _ => None,
    })
}

/// Rows processed between yield checks.
const YIELD_CHECK_ROWS: u64 = 1024;
/// Estimated cost of one row, in nanoseconds.
const ROW_NS: u64 = 30;

/// Produces the filled windows of one series on demand, so that a query with a LIMIT generates only the
/// windows it reads.
pub(crate) struct WindowFiller<'a> {
    points: &'a Points,
    /// The points of the series.
    rows: Range<usize>,
    fill: Fill,
    windows: Windows,
    ascending: bool,
    /// Maximum number of windows to add; 0 means unlimited.
    buckets_max: u64,
    /// False if `points` need no filling.
    pub has_gaps: bool,
    /// The start of the next window.
    next_start: i64,
    /// The start of the last window in the query's sort order.
    last_window_start: i64,
    /// The next row of `points`.
    row: usize,
    /// The number of empty windows filled so far.
    windows_added: u64,
}

impl<'a> WindowFiller<'a> {
    /// Returns a filler that adds no windows.
    pub(crate) fn unfilled((points, rows): (&'a Points, Range<usize>)) -> Self {
        let windows = Windows { interval: None, zone: None, start: MIN_TIME, end: MAX_TIME };
        Self {
            points,
            fill: Fill::None,
            windows,
            ascending: true,
            buckets_max: 0,
            has_gaps: false,
            next_start: 0,
            last_window_start: 0,
            row: rows.start,
            rows,
            windows_added: 0,
        }
    }

    /// Creates a filler. Fails if both the number of windows in the range and `rows_needed` exceed
    /// `buckets_max`. `rows_needed` is the number of rows that the consumer will read.
    pub(crate) fn new(
        (points, rows): (&'a Points, Range<usize>),
        fill: Fill,
        windows: Windows,
        ascending: bool,
        buckets_max: u64,
        rows_needed: u64,
    ) -> Result<Self> {
        let mut filler = Self { fill, windows, ascending, buckets_max, ..Self::unfilled((points, rows)) };
        let times = &points.times[filler.rows.clone()];
        let (Some(_), Some(&first)) = (windows.interval, times.first()) else { return Ok(filler) };
        if fill == Fill::None {
            return Ok(filler);
        }
        let (from, to) = if ascending { (windows.start, windows.end) } else { (windows.end, windows.start) };
        let (begin, end) = (windows.start_of(from), windows.start_of(to));
        let unbounded_begin = ascending && begin <= MIN_TIME;
        let unbounded_end = !ascending && end <= MIN_TIME;
        let expected = if unbounded_begin { windows.start_of(first) } else { begin };
        if !unbounded_end && windows.zone.is_none() {
            let count = windows.distance(expected, end).unsigned_abs() + 1;
            if buckets_max > 0 && count.min(rows_needed.into()) > u128::from(buckets_max) {
                return Err(QueryError::TooManyBuckets {
                    requested: u64::try_from(count).unwrap_or(u64::MAX),
                    max: buckets_max,
                });
            }
            // Dense data, the common case, needs no filling.
            if count == times.len() as u128 && first == expected && times.last() == Some(&end) {
                return Ok(filler);
            }
        }
        (filler.has_gaps, filler.next_start, filler.last_window_start) = (true, expected, end);
        Ok(filler)
    }

    /// Creates a filler for a consumer that ignores nulls. Windows that the fill would leave null are not
    /// generated, because a run of them may span years.
    pub(crate) fn without_nulls(
        (points, rows): (&'a Points, Range<usize>),
        mut fill: Fill,
        mut windows: Windows,
        ascending: bool,
        buckets_max: u64,
        rows_needed: u64,
    ) -> Result<Self> {
        // A row of a subquery can precede the range, which must only shrink.
        let within = |time: Option<&i64>| time.map(|time| windows.start.max(windows.end.min(*time)));
        let times = &points.times[rows.clone()];
        if let (Some(first), Some(last)) = (within(times.first()), within(times.last())) {
            let (from, to) = match ascending {
                true => (&mut windows.start, &mut windows.end),
                false => (&mut windows.end, &mut windows.start),
            };
            match fill {
                Fill::Null | Fill::Carry { .. } => fill = Fill::None,
                Fill::Previous => *from = first,
                Fill::Linear => (*from, *to) = (first, last),
                Fill::None | Fill::Integer(_) | Fill::Number(_) => {}
            }
        }
        Self::new((points, rows), fill, windows, ascending, buckets_max, rows_needed)
    }

    /// Appends up to `count` more rows to `out`, or all points at once if they need no filling. Appends no
    /// rows once the series is exhausted.
    pub(crate) async fn append_to(
        &mut self,
        out: &mut Points,
        count: u64,
        context: &QueryContext,
    ) -> Result<()> {
        let (points, start) = (self.points, out.times.len());
        if !self.has_gaps {
            return out.append_in_steps(points, std::mem::take(&mut self.rows), context).await;
        }
        let mut copies = StringCopies::default();
        for rows in 1..=count {
            if rows % YIELD_CHECK_ROWS == 0 {
                context.make_room(rows * (FILLED_WINDOW_BYTES / 2) * (1 + points.aux.len() as u64))?;
                out.reserve_step(context).await?;
                context.consume_cpu_budget(YIELD_CHECK_ROWS * ROW_NS).await?;
            }
            let (expected, end) = (self.next_start, self.last_window_start);
            let inside = if self.ascending { expected <= end } else { expected >= end && end > MIN_TIME };
            // A row of a subquery can precede the range. It neither adds nor replaces a window.
            let is_due =
                |time| if self.ascending { time <= expected } else { time >= expected || expected < end };
            match points.times[..self.rows.end].get(self.row) {
                None if !inside => break,
                Some(&time) if is_due(time) => {
                    out.push_row(time, &points.values, &points.aux, self.row);
                    self.row += 1;
                    if self.ascending && time < expected && time < self.windows.start_of(self.windows.start) {
                        continue;
                    }
                }
                _ => {
                    self.windows_added += 1;
                    if self.buckets_max > 0 && self.windows_added > self.buckets_max {
                        return Err(QueryError::TooManyBuckets {
                            requested: self.windows_added,
                            max: self.buckets_max,
                        });
                    }
                    let value = self.missing_value();
                    copies.add(value.as_ref(), context).await?;
                    out.push(expected, value);
                }
            }
            self.next_start = self.windows.next_start(expected, self.ascending);
        }
        context.consume_cpu_budget((out.times.len() - start) as u64 % YIELD_CHECK_ROWS * ROW_NS).await
    }

    /// Returns the value of the next window, which has no point.
    fn missing_value(&self) -> Option<Value> {
        let (times, values) = (&self.points.times[..self.rows.end], &self.points.values);
        let before = (self.rows.start..self.row).next_back();
        match self.fill {
            Fill::Null | Fill::None | Fill::Carry { .. } => None,
            Fill::Integer(_) | Fill::Number(_) => fill_value_or_zero(self.fill, values.field_type()),
            Fill::Previous => values.get(before?),
            Fill::Linear => {
                let before = before?;
                let right = (self.windows.position(*times.get(self.row)?), &values.get(self.row)?);
                interpolate(
                    self.windows.position(self.next_start),
                    (self.windows.position(times[before]), &values.get(before)?),
                    right,
                )
            }
        }
    }
}

/// Fills each series with the filler that `new_filler` returns for its points, up to `rows_needed` rows.
pub(crate) async fn fill_each(
    results: Results,
    rows_needed: u64,
    context: &QueryContext,
    new_filler: impl for<'a> Fn((&'a Points, Range<usize>)) -> Result<WindowFiller<'a>>,
) -> Result<Results> {
    let (points, mut dense, mut has_gaps) = (&results.points, (0, None, None), false);
    for rows in results.ranges() {
        // Nothing else decides whether a series has gaps, and most series are like the one before them.
        let times = &points.times[rows.clone()];
        let shape = (times.len(), times.first(), times.last());
        has_gaps = has_gaps || (shape != dense && new_filler((points, rows))?.has_gaps);
        dense = shape;
    }
    if !has_gaps {
        return Ok(results);
    }
    let mut filled = Results::from(points.with_same_types(0));
    for (series, rows) in results.ranges().enumerate() {
        filled.splits.extend((series > 0).then_some(filled.points.times.len()));
        new_filler((points, rows))?.append_to(&mut filled.points, rows_needed, context).await?;
    }
    Ok(filled)
}

/// Returns the value at position `at` on the line through two `(position, value)` points, truncating
/// integers. Returns `None` for strings and booleans.
fn interpolate(at: i64, (before, left): (i64, &Value), (after, right): (i64, &Value)) -> Option<Value> {
    let line = |left: f64, right: f64| {
        let slope = (right - left) / (after - before) as f64;
        slope * (at - before) as f64 + left
    };
    Some(match (left, right) {
        (Value::Float(left), Value::Float(right)) => Value::Float(line(*left, *right)),
        (Value::Integer(left), Value::Integer(right)) => {
            Value::Integer(line(*left as f64, *right as f64) as i64)
        }
        (Value::Unsigned(left), Value::Unsigned(right)) => {
            Value::Unsigned(line(*left as f64, *right as f64) as u64)
        }
        _ => return None,
    })
}

/// Accounts for the copies of strings that `fill(previous)` makes. Their size is not bounded by the number of
/// windows or by the size of the input.
#[derive(Default)]
pub(crate) struct StringCopies {
    bytes: u64,
}

impl StringCopies {
    /// Records one copy of `value`. Fails if all copies together exceed the query's memory budget.
    #[inline]
    pub(crate) async fn add(&mut self, value: Option<&Value>, context: &QueryContext) -> Result<()> {
        let Some(Value::String(text)) = value else { return Ok(()) };
        self.bytes += text.len() as u64;
        context.check_memory(self.bytes)?;
        context.consume_cpu_budget(text.len() as u64).await
    }
}

/// Replaces each null with the last value before it. `previous` carries that value between batches. A new
/// series begins at each of `splits`.
pub(crate) async fn carry_forward(
    column: &mut Column,
    splits: &[usize],
    previous: &mut Option<Value>,
    copies: &mut StringCopies,
    context: &QueryContext,
) -> Result<()> {
    if column.present.is_none() {
        if let Some(last) = column.len().checked_sub(1) {
            *previous = column.get(last);
        }
        return Ok(());
    }
    let mut filled = rows::with_capacity(column, column.len());
    let mut splits = splits.iter().peekable();
    for step in steps(0..column.len()) {
        for row in step.clone() {
            while splits.next_if_eq(&&row).is_some() {
                *previous = None;
            }
            match column.get(row) {
                Some(value) => *previous = Some(value),
                None => copies.add(previous.as_ref(), context).await?,
            }
            filled.push(previous.as_ref());
        }
        context.consume_cpu_budget(ROW_NS * step.len() as u64).await?;
    }
    *column = filled;
    Ok(())
}

/// Replaces the nulls in the numeric columns if `fill` is a number. Times of points stay null.
pub(crate) async fn fill_absent(
    columns: &mut [Column],
    fill: Fill,
    is_point_time: &[bool],
    context: &QueryContext,
) -> Result<()> {
    for (_, column) in columns.iter_mut().enumerate().filter(|(at, _)| is_point_time.get(*at) != Some(&true))
    {
        let Some(value) = fill_value(fill, column.field_type()) else { continue };
        let Some(present) = &column.present else { continue };
        in_steps(column.len(), PASS_NS, context, |step| {
            let nulls = step.filter(|row| !present.get(*row));
            match (&mut column.data, &value) {
                (ColumnData::Float(to), Value::Float(value)) => nulls.for_each(|row| to[row] = *value),
                (ColumnData::Integer(to), Value::Integer(value)) => nulls.for_each(|row| to[row] = *value),
                (ColumnData::Unsigned(to), Value::Unsigned(value)) => nulls.for_each(|row| to[row] = *value),
                _ => unreachable!("the fill value has the column's type"),
            }
        })
        .await?;
        column.present = None;
    }
    Ok(())
}

/// Fills the nulls in rows of one series. `previous` keeps the last values for its next rows.
pub(crate) async fn fill_columns(
    columns: &mut [Column],
    fill: Fill,
    is_point_time: &[bool],
    previous: &mut Vec<Option<Value>>,
    context: &QueryContext,
) -> Result<()> {
    let mut copies = StringCopies::default();
    previous.resize(if fill == Fill::Previous { columns.len() } else { 0 }, None);
    for (column, previous) in columns.iter_mut().zip(previous) {
        carry_forward(column, &[], previous, &mut copies, context).await?;
    }
    fill_absent(columns, fill, is_point_time, context).await
}

#[cfg(test)]
mod tests {
    use futures_lite::future::block_on;

    use super::*;
    use crate::Limits;
    use crate::window::Interval;

    /// Returns the times and values of a filler's rows, except the nulls.
    fn values(filler: Result<WindowFiller<'_>>) -> Vec<(i64, Value)> {
        let context = QueryContext::new(Limits::default());
        let mut rows = Points::empty(FieldType::Integer, &[]);
        block_on(filler.expect("too many windows").append_to(&mut rows, u64::MAX, &context))
            .expect("fill failed");
        rows.times.iter().enumerate().filter_map(|(row, time)| Some((*time, rows.values.get(row)?))).collect()
    }

    /// Tries every set of rows in the four windows of a range and in two of the windows before it.
    #[test]
    fn only_the_windows_of_the_range_are_filled() {
        let windows = Windows { interval: Some(Interval::fixed(10, 0)), zone: None, start: 105, end: 134 };
        let fills = [Fill::Null, Fill::Previous, Fill::Linear, Fill::Integer(7)];
        for (fill, ascending) in fills.into_iter().flat_map(|fill| [(fill, true), (fill, false)]) {
            for set in 1..64 {
                let mut times = [20, 90, 100, 110, 120, 130].into_iter().zip(0..).collect::<Vec<(i64, u8)>>();
                times.retain(|(_, bit)| set >> bit & 1 == 1);
                times.sort_by_key(|(time, _)| if ascending { *time } else { -time });
                let mut points = Points::empty(FieldType::Integer, &[]);
                times.iter().for_each(|(time, _)| points.push(*time, Some(Value::Integer(*time))));
                let points = || (&points, 0..times.len());
                let case = format!("{fill:?}, ascending: {ascending}, {times:?}");
                let all = values(WindowFiller::new(points(), fill, windows, ascending, 4, u64::MAX));
                let is_input = |time: &i64| times.iter().any(|it| it.0 == *time);
                assert!(all.iter().all(|(time, _)| (100..=130).contains(time) || is_input(time)), "{case}");
                assert_eq!(all.iter().filter(|(time, _)| is_input(time)).count(), times.len(), "{case}");
                let sparse = WindowFiller::without_nulls(points(), fill, windows, ascending, 4, u64::MAX);
                assert_eq!(values(sparse), all, "{case}");
            }
        }
    }
}
