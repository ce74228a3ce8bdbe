//! The rows of one window, for the functions that pick among them or need all of them.

use std::ops::Range;

use tidemark_engine::data::Column;
use tidemark_model::FieldType;

use super::reduce::Reduce;
use super::statistics::{best_rows, distinct, mode, percentile_position, sample, sorted_rows, stddev};
use super::{Points, float_at};
use crate::context::QueryContext;
use crate::error::Result;
use crate::rows;

/// The number of rows that a selector buffers before discarding all but the best.
const SELECTOR_ROWS: usize = 4096;
/// Replaces `SELECTOR_ROWS` in a fold, which has a buffer for every window.
const FOLDED_ROWS: usize = 32;

#[derive(Debug, Clone)]
pub(super) struct Buffer {
    /// Has no null values.
    pub rows: Points,
    /// The number of rows that the last compaction kept.
    kept: usize,
    /// For `stddev`, the first value that was compacted, and the count, mean and squared deviations of all
    /// such values relative to it.
    moments: Option<[f64; 4]>,
}

impl Buffer {
    pub(super) fn new(input: FieldType, aux: &[FieldType]) -> Self {
        Self { rows: Points::empty(input, aux), kept: 0, moments: None }
    }

    pub(super) fn append(&mut self, times: &[i64], values: &Column, aux: &[&Column], rows: Range<usize>) {
        if values.present.is_none() {
            return self.rows.append(times, values, aux.iter().copied(), rows);
        }
        // Appending values with a bitmap would build one for all buffered rows.
        let present: Vec<usize> = rows.filter(|row| values.is_present(*row)).collect();
        self.rows.times.extend(present.iter().map(|row| times[*row]));
        rows::append(&mut self.rows.values, &rows::take(values, &present), 0..present.len());
        for (to, from) in self.rows.aux.iter_mut().zip(aux) {
            present.iter().for_each(|row| rows::append(to, from, *row..*row + 1));
        }
    }

    /// Returns whether `min` or `max` prefers the first buffered row, which won the last compaction.
    #[inline]
    pub(super) fn has_better(&self, function: &Reduce, values: &Column, row: usize) -> bool {
        let order = rows::compare(&self.rows.values, 0, values, row);
        if matches!(function, Reduce::Min) { order.is_lt() } else { order.is_gt() }
    }

    pub(super) fn needs_compaction(&self, function: &Reduce, folds: bool) -> bool {
        let rows_max = if folds { FOLDED_ROWS } else { SELECTOR_ROWS };
        self.rows.times.len() > rows_max.max(2 * self.kept)
            && (folds || (function.can_fold() && *function != Reduce::Stddev))
    }

    /// Discards the rows that the function no longer needs.
    pub(super) async fn compact(&mut self, function: &Reduce, context: &QueryContext) -> Result<()> {
        if *function == Reduce::Stddev {
            self.move_to_moments();
            return Ok(());
        }
        let (selected, all) = (self.select(function, &mut 0, context).await?, self.rows.drain());
        self.kept = selected.len();
        self.rows.append_picked(&all, &selected, None, context).await
    }

    /// Uses Welford's algorithm.
    fn move_to_moments(&mut self) {
        let values = self.rows.drain().values;
        for value in (0..values.len()).filter_map(|row| float_at(&values, row)).filter(|it| !it.is_nan()) {
            let [origin, count, mean, squares] = self.moments.get_or_insert([value, 0.0, 0.0, 0.0]);
            let deviation = value - *origin - *mean;
            *count += 1.0;
            *mean += deviation / *count;
            *squares += deviation * (value - *origin - *mean);
        }
    }

    pub(super) async fn stddev(&mut self, context: &QueryContext) -> Result<f64> {
        if self.moments.is_none() {
            return stddev(&self.rows.values, context).await;
        }
        self.move_to_moments();
        Ok(self.moments.map_or(f64::NAN, |[_, count, _, squares]| (squares / (count - 1.0)).sqrt()))
    }

    /// Returns the rows that the function picks.
    pub(super) async fn select(
        &self,
        function: &Reduce,
        rng_state: &mut u64,
        context: &QueryContext,
    ) -> Result<Vec<usize>> {
        let Points { times, values, .. } = &self.rows;
        match *function {
            Reduce::Mode => Ok(vec![mode(times, values, context).await?]),
            Reduce::Percentile(percentile) => match percentile_position(times.len() as u64, percentile) {
                Some(at) => sorted_rows(values, at as usize..at as usize + 1, context).await,
                None => Ok(Vec::new()),
            },
            Reduce::Distinct => distinct(times, values, context).await,
            Reduce::Sample(size) => sample(times.len(), size, rng_state, context).await,
            Reduce::Top(n) => best_rows(times, values, n, true, context).await,
            Reduce::Bottom(n) => best_rows(times, values, n, false, context).await,
            _ => Ok(vec![self.best(function)]),
        }
    }

    /// Returns the row that `min`, `max`, `first` or `last` picks. NaN is the worst value.
    pub(super) fn best(&self, function: &Reduce) -> usize {
        let (Points { times, values, .. }, mut best) = (&self.rows, 0);
        let is_nan = |row: usize| float_at(values, row).is_some_and(f64::is_nan);
        // Among equal timestamps the larger value wins, except that `first` prefers `false`.
        let prefers_smaller = *function == Reduce::Min
            || (*function == Reduce::First && values.field_type() == FieldType::Boolean);
        for row in 1..times.len() {
            let (a, b) = if prefers_smaller { (row, best) } else { (best, row) };
            let by_value = rows::compare(values, a, values, b).then_with(|| is_nan(row).cmp(&is_nan(best)));
            let order = match function {
                Reduce::First => times[row].cmp(&times[best]).then(by_value),
                Reduce::Last => times[best].cmp(&times[row]).then(by_value),
                _ => by_value.then(times[row].cmp(&times[best])),
            };
            if order.is_lt() {
                best = row;
            }
        }
        best
    }
}
