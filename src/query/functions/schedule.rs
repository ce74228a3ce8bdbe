//! Measures how much of a time span satisfies a condition on `date_part`.

use std::collections::BTreeMap;
use std::ops::Range;

use tidemark_influxql::duration::{DAY, SECOND};
use tidemark_memory::Reservation;

use crate::context::QueryContext;
use crate::error::Result;
use crate::plan::eval::ColumnExpr;
use crate::window::{Interval, Windows};

/// The number of times for which the condition is evaluated at once.
const BATCH_TIMES: usize = 512;
/// Estimated cost of adding up one span, in nanoseconds.
const SPAN_NS: u64 = 20;
/// The memory of one day in a half-full tree, without its spans.
const DAY_BYTES: usize = 64;

/// A condition that depends only on the time.
#[derive(Debug, Clone)]
pub(crate) struct Schedule {
    pub condition: ColumnExpr,
    /// The condition can change only at multiples of this length of local time, in nanoseconds.
    pub resolution: i64,
}

/// The spans that a schedule selects, computed once for all series.
pub(crate) struct SelectedTime<'a> {
    pub schedule: &'a Schedule,
    /// Windows within which the condition does not change.
    grid: Windows,
    /// The sorted spans of each UTC day that has been visited.
    days: BTreeMap<i64, Vec<Range<i64>>>,
    memory: Reservation<QueryContext>,
}

impl<'a> SelectedTime<'a> {
    pub(crate) fn new(schedule: &'a Schedule, windows: Windows, context: &QueryContext) -> Self {
        let grid = Windows { interval: Some(Interval::fixed(schedule.resolution, 0)), ..windows };
        Self { schedule, grid, days: BTreeMap::new(), memory: Reservation::new(context) }
    }

    /// Returns the selected nanoseconds in a non-empty span, and their mean distance from its start. The
    /// resolution must be at least a second.
    pub(crate) async fn within(&mut self, time: Range<i64>, context: &QueryContext) -> Result<(u64, f64)> {
        let (mut total, mut moment) = (0, 0.0);
        for day in time.start.div_euclid(DAY)..=(time.end - 1).div_euclid(DAY) {
            if !self.days.contains_key(&day) {
                self.add_day(day, context).await?;
            }
            let spans = &self.days[&day];
            let spans = &spans[spans.partition_point(|span| span.end <= time.start)..];
            let spans = &spans[..spans.partition_point(|span| span.start < time.end)];
            for span in spans {
                let start = span.start.max(time.start);
                let length = span.end.min(time.end).abs_diff(start);
                total += length;
                moment += length as f64 * (start.abs_diff(time.start) as f64 + length as f64 / 2.0);
            }
            context.consume_cpu_budget(SPAN_NS * (1 + spans.len() as u64)).await?;
        }
        Ok((total, moment / total.max(1) as f64))
    }

    async fn add_day(&mut self, day: i64, context: &QueryContext) -> Result<()> {
        let (mut from, end) = (day.saturating_mul(DAY), (day + 1).saturating_mul(DAY));
        let Interval { every, offset, .. } =
            self.grid.fixed_subdivision((from, end)).unwrap_or(Interval::fixed(SECOND, 0));
        let next =
            |time: i64| time.saturating_add(every - (time % every - offset).rem_euclid(every)).min(end);
        let mut spans: Vec<Range<i64>> = Vec::new();
        while from < end {
            let times = std::iter::successors(Some(from), |time| Some(next(*time)).filter(|it| *it < end));
            let times: Vec<i64> = times.take(BATCH_TIMES).collect();
            let selected = self.schedule.condition.select(&times, &[]);
            for (row, time) in times.into_iter().enumerate() {
                from = next(time);
                match spans.last_mut() {
                    _ if !selected.get(row) => {}
                    Some(last) if last.end == time => last.end = from,
                    _ => spans.push(time..from),
                }
            }
            context.yield_if_due().await?;
        }
        self.memory.grow((DAY_BYTES + spans.capacity() * size_of::<Range<i64>>()) as u64)?;
        self.days.insert(day, spans);
        Ok(())
    }
}
