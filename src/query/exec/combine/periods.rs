//! Computes `shift`, and `cumulative_sum` with a period, from the results of their argument.

use std::collections::BTreeMap;

use tidemark_memory::Reservation;

use super::parts::{PartReader, ROW_NS};
use crate::context::QueryContext;
use crate::error::Result;
use crate::functions::Points;
use crate::functions::shift::Shift;
use crate::functions::steps::{STEP_ROWS, in_steps};
use crate::functions::transform::{Transform, Transformer};
use crate::window::Windows;

/// An entry in a half-full tree, and the estimated cost of computing it in nanoseconds.
const PAIR_BYTES: u64 = 48;
const PAIR_NS: u64 = 1_000;

/// Caches [`Shift::later_window`], because all series need the same windows.
pub(super) struct WindowPairs {
    later: BTreeMap<i64, Option<i64>>,
    memory: Reservation<QueryContext>,
}

impl WindowPairs {
    pub(super) fn new(context: &QueryContext) -> Self {
        Self { later: BTreeMap::new(), memory: Reservation::new(context) }
    }
}

impl PartReader<'_> {
    pub(super) async fn shift(
        &self,
        mut points: Points,
        shift: &Shift,
        pairs: &mut WindowPairs,
    ) -> Result<Points> {
        let context = self.context;
        if let Some(distance) = shift.distance() {
            in_steps(points.times.len(), 1, context, |rows| {
                points.times[rows].iter_mut().for_each(|time| *time = time.saturating_add(distance))
            })
            .await?;
            return Ok(points);
        }
        let mut points = self.reverse_if_descending(points).await?;
        let (mut kept, mut last) = (Vec::with_capacity(points.times.len()), None);
        for (row, time) in points.times.iter_mut().enumerate() {
            let known = pairs.later.len();
            let later = *pairs.later.entry(*time).or_insert_with(|| shift.later_window(*time));
            if pairs.later.len() > known {
                pairs.memory.grow(PAIR_BYTES)?;
                context.consume_cpu_budget(PAIR_NS).await?;
            }
            if let Some(start) = later.filter(|_| later > last) {
                (*time, last) = (start, later);
                kept.push(row);
            }
            context.consume_cpu_budget(ROW_NS).await?;
        }
        if kept.len() < points.times.len() {
            let all = points.drain();
            points.append_picked(&all, &kept, None, context).await?;
        }
        self.reverse_if_descending(points).await
    }

    /// Returns the totals from the time `first` on.
    pub(super) async fn running_total(&self, points: Points, periods: Windows, first: i64) -> Result<Points> {
        self.context.check_memory(2 * points.bytes())?;
        let Points { times, values, .. } = self.reverse_if_descending(points).await?;
        let mut sum =
            Transformer::new(Transform::CumulativeSum, periods, i64::MIN, true, values.field_type());
        let (mut row, mut period) = (0, None);
        while let Some(&time) = times.get(row) {
            let (start, end) = periods.bounds(time);
            if period.replace(start) != Some(start) {
                sum.finish();
            }
            let end = if time < first { end.min(first) } else { end };
            let count = 1 + times[row + 1..].iter().take(STEP_ROWS - 1).take_while(|it| **it < end).count();
            sum.out.reserve_step(self.context).await?;
            sum.push(&times, &values, row..row + count);
            if time < first {
                sum.out.drain();
            }
            row += count;
            self.context.consume_cpu_budget(ROW_NS * (4 + count as u64)).await?;
        }
        self.reverse_if_descending(sum.out).await
    }
}
