//! The mergeable state of one call in a [`PartialTable`](super::PartialTable).

use std::ops::Range;

use tidemark_model::FieldType;

use super::SlotRun;
use crate::data::{Bitmap, Column, ColumnData, StringColumn, kernel};
use crate::scan::request::{PartialColumn, PartialKind};

/// Minimum total number of rows for summing the floats of several windows in one interleaved loop. For fewer
/// rows, out-of-order execution already overlaps the separate sums.
const INTERLEAVE_ROWS_MIN: usize = 128;

/// A plain loop over at most this many rows is faster than a call of a vectorized kernel.
const SHORT_RUN_ROWS: usize = 16;

/// The state of one call, with one slot per window.
pub(super) enum State {
    Count(Vec<i64>),
    SumFloat(Totals<f64>),
    SumInteger(Totals<i128>),
    SumUnsigned(Totals<i128>),
    Float(SelectorState<f64>),
    Integer(SelectorState<i64>),
    Unsigned(SelectorState<u64>),
    Boolean(SelectorState<bool>),
    String(SelectorState<Vec<u8>>),
    /// The sum of a non-numeric type, which never has a value.
    NonNumericSum(FieldType),
}

/// The running sum of each slot. `present` marks the slots that have received a value.
pub(super) struct Totals<T> {
    values: Vec<T>,
    present: Vec<bool>,
}

/// The value that a selector (`min`, `max`, `first` or `last`) has chosen so far in each slot, and its
/// timestamp.
pub(super) struct SelectorState<T> {
    kind: PartialKind,
    values: Vec<T>,
    times: Vec<i64>,
    present: Vec<bool>,
    /// For `first` and `last`, whether more than one value was offered with the selected timestamp.
    tied: Vec<bool>,
}

impl State {
    pub(super) fn new(kind: PartialKind, field_type: FieldType) -> Self {
        match (kind, field_type) {
            _ if kind.is_count() => Self::Count(Vec::new()),
            (PartialKind::Sum, FieldType::Float) => Self::SumFloat(Totals::new()),
            (PartialKind::Sum, FieldType::Integer) => Self::SumInteger(Totals::new()),
            (PartialKind::Sum, FieldType::Unsigned) => Self::SumUnsigned(Totals::new()),
            (PartialKind::Sum, other) => Self::NonNumericSum(other),
            (_, FieldType::Float) => Self::Float(SelectorState::new(kind)),
            (_, FieldType::Integer) => Self::Integer(SelectorState::new(kind)),
            (_, FieldType::Unsigned) => Self::Unsigned(SelectorState::new(kind)),
            (_, FieldType::Boolean) => Self::Boolean(SelectorState::new(kind)),
            (_, FieldType::String) => Self::String(SelectorState::new(kind)),
        }
    }

    /// Adds empty slots or removes the last ones.
    pub(super) fn resize(&mut self, slots: usize) {
        match self {
            Self::Count(counts) => counts.resize(slots, 0),
            // -0.0 is the identity of float addition: -0.0 + x == x for every x, including the sign of zero.
            Self::SumFloat(totals) => totals.resize(slots, -0.0),
            Self::SumInteger(totals) | Self::SumUnsigned(totals) => totals.resize(slots, 0),
            Self::Float(selected) => selected.resize(slots, 0.0),
            Self::Integer(selected) => selected.resize(slots, 0),
            Self::Unsigned(selected) => selected.resize(slots, 0),
            Self::Boolean(selected) => selected.resize(slots, false),
            Self::String(selected) => selected.resize(slots, Vec::new()),
            Self::NonNumericSum(_) => {}
        }
    }

    #[inline]
    pub(super) fn add_rows(&mut self, slot: usize, times: &[i64], column: &Column, rows: Range<usize>) {
        let present = column.present.as_ref();
        match (self, &column.data) {
            (Self::Count(counts), _) => counts[slot] += kernel::count_present(present, rows) as i64,
            (Self::SumFloat(totals), ColumnData::Float(values)) => {
                if let Some(sum) = kernel::sum_floats(values, present, rows) {
                    totals.add(slot, |current| current + sum);
                }
            }
            (Self::SumInteger(totals), ColumnData::Integer(values)) => {
                if let Some(sum) = kernel::sum_integers(values, present, rows) {
                    totals.add(slot, |current| current.wrapping_add(sum));
                }
            }
            (Self::SumUnsigned(totals), ColumnData::Unsigned(values)) => {
                if let Some(sum) = kernel::sum_integers(values, present, rows) {
                    totals.add(slot, |current| current.wrapping_add(sum));
                }
            }
            (Self::Float(current), ColumnData::Float(values)) => {
                current.add_rows(slot, times, values, present, rows)
            }
            (Self::Integer(current), ColumnData::Integer(values)) => {
                current.add_rows(slot, times, values, present, rows)
            }
            (Self::Unsigned(current), ColumnData::Unsigned(values)) => {
                current.add_rows(slot, times, values, present, rows);
            }
            (Self::Boolean(current), ColumnData::Boolean(values)) => {
                current.add_rows(slot, times, values, present, rows)
            }
            (Self::String(current), ColumnData::String(values)) => {
                current.add_strings(slot, times, values, present, rows);
            }
            _ => {}
        }
    }

    /// Has the effect of [`Self::add_rows`] for each run, but looks at the types only once.
    pub(super) fn add_runs(&mut self, runs: &[SlotRun], times: &[i64], column: &Column) {
        let has_short_runs = times.len() <= SHORT_RUN_ROWS * runs.len();
        match (&mut *self, &column.data, &column.present) {
            (Self::Count(counts), _, None) => {
                runs.iter().for_each(|run| counts[run.slot] += run.rows.len() as i64)
            }
            (Self::SumFloat(totals), ColumnData::Float(values), None) => totals.add_runs(runs, values),
            (Self::SumInteger(totals), ColumnData::Integer(values), None) if has_short_runs => {
                for run in runs {
                    let add = |sum: i128, value: &i64| sum.wrapping_add((*value).into());
                    totals.add(run.slot, |current| values[run.rows.clone()].iter().fold(current, add));
                }
            }
            (Self::Float(current), ColumnData::Float(values), None) if has_short_runs => {
                current.add_short_runs(runs, times, values)
            }
            (Self::Integer(current), ColumnData::Integer(values), None) if has_short_runs => {
                current.add_short_runs(runs, times, values)
            }
            _ => runs.iter().for_each(|run| self.add_rows(run.slot, times, column, run.rows.clone())),
        }
    }

    pub(super) fn merge(&mut self, slot: usize, partial: &PartialColumn, row: usize) {
        if !partial.values.is_present(row) {
            return;
        }
        let time = partial.times.get(row).copied();
        match (self, &partial.values.data, time) {
            (Self::Count(counts), ColumnData::Integer(values), _) => {
                counts[slot] = counts[slot].wrapping_add(values[row]);
            }
            (Self::SumFloat(totals), ColumnData::Float(values), _) => {
                totals.add(slot, |current| current + values[row]);
            }
            (Self::SumInteger(totals), ColumnData::Integer(values), _) => {
                totals.add(slot, |current| current.wrapping_add(partial.with_carry(row, values[row])));
            }
            (Self::SumUnsigned(totals), ColumnData::Unsigned(values), _) => {
                totals.add(slot, |current| current.wrapping_add(partial.with_carry(row, values[row])));
            }
            (Self::Float(current), ColumnData::Float(values), Some(time)) => {
                current.offer(slot, time, values[row])
            }
            (Self::Integer(current), ColumnData::Integer(values), Some(time)) => {
                current.offer(slot, time, values[row]);
            }
            (Self::Unsigned(current), ColumnData::Unsigned(values), Some(time)) => {
                current.offer(slot, time, values[row]);
            }
            (Self::Boolean(current), ColumnData::Boolean(values), Some(time)) => {
                current.offer(slot, time, values[row]);
            }
            (Self::String(current), ColumnData::String(values), Some(time)) => {
                current.offer_string(slot, time, values.get(row));
            }
            _ => {}
        }
    }

    #[inline]
    pub(super) fn is_present(&self, slot: usize) -> bool {
        match self {
            Self::Count(counts) => counts[slot] != 0,
            Self::SumFloat(totals) => totals.present[slot],
            Self::SumInteger(totals) | Self::SumUnsigned(totals) => totals.present[slot],
            Self::Float(selected) => selected.present[slot],
            Self::Integer(selected) => selected.present[slot],
            Self::Unsigned(selected) => selected.present[slot],
            Self::Boolean(selected) => selected.present[slot],
            Self::String(selected) => selected.present[slot],
            Self::NonNumericSum(_) => false,
        }
    }

    /// Returns whether `first` or `last` saw several values with the selected timestamp.
    pub(super) fn is_tied(&self, slot: usize) -> bool {
        match self {
            Self::Float(selected) => selected.tied[slot],
            Self::Integer(selected) => selected.tied[slot],
            Self::Unsigned(selected) => selected.tied[slot],
            Self::Boolean(selected) => selected.tied[slot],
            Self::String(selected) => selected.tied[slot],
            _ => false,
        }
    }

    pub(super) fn mark_tied(&mut self, slot: usize) {
        match self {
            Self::Float(selected) => selected.tied[slot] = true,
            Self::Integer(selected) => selected.tied[slot] = true,
            Self::Unsigned(selected) => selected.tied[slot] = true,
            Self::Boolean(selected) => selected.tied[slot] = true,
            Self::String(selected) => selected.tied[slot] = true,
            _ => {}
        }
    }

    /// Returns the timestamp of the selected value.
    pub(super) fn selected_time(&self, slot: usize) -> Option<i64> {
        let (times, present) = match self {
            Self::Float(selected) => (&selected.times, &selected.present),
            Self::Integer(selected) => (&selected.times, &selected.present),
            Self::Unsigned(selected) => (&selected.times, &selected.present),
            Self::Boolean(selected) => (&selected.times, &selected.present),
            Self::String(selected) => (&selected.times, &selected.present),
            _ => return None,
        };
        present[slot].then(|| times[slot])
    }

    /// Builds the result column, with one row for each slot in `order`.
    pub(super) fn build_column(&self, order: &[usize]) -> PartialColumn {
        let bits = || order.iter().map(|slot| self.is_present(*slot));
        let present = bits().any(|is_present| !is_present).then(|| Bitmap::from_iter(bits()));
        let (data, times) = match self {
            Self::Count(counts) => (ColumnData::Integer(pick(counts, order)), Vec::new()),
            Self::SumFloat(totals) => (ColumnData::Float(totals.values_in_order(order)), Vec::new()),
            Self::SumInteger(totals) => totals.split(order, |sum| sum as i64, ColumnData::Integer),
            Self::SumUnsigned(totals) => totals.split(order, |sum| sum as u64, ColumnData::Unsigned),
            Self::Float(current) => {
                (ColumnData::Float(pick(&current.values, order)), pick(&current.times, order))
            }
            Self::Integer(current) => {
                (ColumnData::Integer(pick(&current.values, order)), pick(&current.times, order))
            }
            Self::Unsigned(current) => {
                (ColumnData::Unsigned(pick(&current.values, order)), pick(&current.times, order))
            }
            Self::Boolean(current) => {
                (ColumnData::Boolean(pick(&current.values, order)), pick(&current.times, order))
            }
            Self::String(current) => {
                let mut strings = StringColumn::default();
                order.iter().for_each(|slot| strings.push(&current.values[*slot]));
                (ColumnData::String(strings), pick(&current.times, order))
            }
            Self::NonNumericSum(field_type) => {
                let values = Column::absent(*field_type, order.len());
                return PartialColumn { values, times: Vec::new(), tied: false };
            }
        };
        let tied = order.iter().any(|slot| self.is_tied(*slot));
        PartialColumn { values: Column { data, present }, times, tied }
    }
}

/// Returns the values of the slots in `order`.
pub(super) fn pick<T: Copy>(values: &[T], order: &[usize]) -> Vec<T> {
    order.iter().map(|slot| values[*slot]).collect()
}

impl<T: Copy + Default> Totals<T> {
    fn new() -> Self {
        Self { values: Vec::new(), present: Vec::new() }
    }

    fn resize(&mut self, slots: usize, neutral: T) {
        self.values.resize(slots, neutral);
        self.present.resize(slots, false);
    }

    #[inline]
    pub(super) fn add(&mut self, slot: usize, add: impl FnOnce(T) -> T) {
        self.values[slot] = add(self.values[slot]);
        self.present[slot] = true;
    }

    /// Returns the totals in the given slot order. Slots without a value hold zero, which is how a [`Column`]
    /// stores absent rows.
    fn values_in_order(&self, order: &[usize]) -> Vec<T> {
        order.iter().map(|slot| if self.present[*slot] { self.values[*slot] } else { T::default() }).collect()
    }
}

impl Totals<f64> {
    fn add_runs(&mut self, runs: &[SlotRun], values: &[f64]) {
        for runs in runs.chunks(kernel::INTERLEAVED_RANGES) {
            if runs[runs.len() - 1].rows.end - runs[0].rows.start < INTERLEAVE_ROWS_MIN {
                for run in runs {
                    // This is the order in which `kernel::sum_floats` adds so few values.
                    let sum = values[run.rows.clone()].iter().fold(-0.0, |sum, value| sum + value);
                    self.add(run.slot, |current| current + sum);
                }
                continue;
            }
            let rows = std::array::from_fn(|at| runs.get(at).map_or(0..0, |run| run.rows.clone()));
            for (run, sum) in runs.iter().zip(kernel::sum_float_ranges(values, &rows)) {
                self.add(run.slot, |current| current + sum);
            }
        }
    }
}

impl Totals<i128> {
    /// Returns the wrapped sums and their [carries](PartialColumn::times), in the given slot order.
    fn split<T: Into<i128>>(
        &self,
        order: &[usize],
        wrap: impl Fn(i128) -> T,
        column: fn(Vec<T>) -> ColumnData,
    ) -> (ColumnData, Vec<i64>) {
        let sums = || order.iter().map(|slot| self.values[*slot]);
        let carry = |sum: i128| (sum.wrapping_sub(wrap(sum).into()) >> 64) as i64;
        let has_wrapped = sums().any(|sum| carry(sum) != 0);
        let carries = if has_wrapped { sums().map(carry).collect() } else { Vec::new() };
        (column(sums().map(&wrap).collect()), carries)
    }
}

impl<T: PartialOrd + Clone> SelectorState<T> {
    fn new(kind: PartialKind) -> Self {
        Self { kind, values: Vec::new(), times: Vec::new(), present: Vec::new(), tied: Vec::new() }
    }

    fn resize(&mut self, slots: usize, zero: T) {
        self.values.resize(slots, zero);
        self.times.resize(slots, 0);
        self.present.resize(slots, false);
        self.tied.resize(slots, false);
    }

    #[inline]
    pub(super) fn offer(&mut self, slot: usize, time: i64, value: T) {
        if matches!(self.kind, PartialKind::First | PartialKind::Last) && self.present[slot] {
            let is_tie = time == self.times[slot];
            if is_tie || self.could_win_at(slot, time, time) {
                self.tied[slot] = is_tie;
            }
        }
        if self.could_win(slot, &value, time, time) {
            self.set(slot, time, value);
        }
    }

    fn set(&mut self, slot: usize, time: i64, value: T) {
        self.values[slot] = value;
        self.times[slot] = time;
        self.present[slot] = true;
    }

    pub(super) fn could_win_at(&self, slot: usize, earliest: i64, latest: i64) -> bool {
        !self.present[slot]
            || match self.kind {
                PartialKind::First => earliest <= self.times[slot],
                PartialKind::Last => latest >= self.times[slot],
                _ => true,
            }
    }

    #[inline]
    pub(super) fn could_win(&self, slot: usize, value: &T, earliest: i64, latest: i64) -> bool {
        if !self.present[slot] {
            return true;
        }
        let (current, current_time) = (&self.values[slot], self.times[slot]);
        match self.kind {
            PartialKind::Min => {
                value < current || (value == current && earliest < current_time) || is_nan(current)
            }
            PartialKind::Max => {
                value > current || (value == current && earliest < current_time) || is_nan(current)
            }
            PartialKind::First => earliest < current_time || (earliest == current_time && value > current),
            PartialKind::Last => latest > current_time || (latest == current_time && value > current),
            _ => false,
        }
    }
}

#[expect(clippy::eq_op, reason = "only a NaN differs from itself")]
fn is_nan<T: PartialOrd>(value: &T) -> bool {
    value != value
}

impl<T: kernel::Scalar> SelectorState<T> {
    fn add_short_runs(&mut self, runs: &[SlotRun], times: &[i64], values: &[T]) {
        let offer =
            |this: &mut Self, run: &SlotRun, row: usize| this.offer(run.slot, times[row], values[row]);
        match self.kind {
            PartialKind::Min => self.add_extremes(runs, times, values, |a, b| a < b),
            PartialKind::Max => self.add_extremes(runs, times, values, |a, b| a > b),
            PartialKind::First => runs.iter().for_each(|run| offer(self, run, run.rows.start)),
            _ => runs.iter().for_each(|run| offer(self, run, run.rows.end - 1)),
        }
    }

    #[inline]
    fn add_extremes(
        &mut self,
        runs: &[SlotRun],
        times: &[i64],
        values: &[T],
        is_better: impl Fn(T, T) -> bool,
    ) {
        for SlotRun { slot, rows, .. } in runs {
            // Most series do not reach the value that an earlier one has set.
            let current = self.values[*slot];
            if self.present[*slot] && values[rows.clone()].iter().all(|value| is_better(current, *value)) {
                continue;
            }
            let (mut best_row, mut best) = (rows.start, values[rows.start]);
            if is_nan(&best) {
                self.add_rows(*slot, times, values, None, rows.clone());
                continue;
            }
            for (row, &value) in rows.clone().zip(&values[rows.clone()]) {
                best_row = std::hint::select_unpredictable(is_better(value, best), row, best_row);
                best = if is_better(value, best) { value } else { best };
            }
            if self.could_win(*slot, &best, times[best_row], times[best_row]) {
                self.set(*slot, times[best_row], best);
            }
        }
    }

    #[inline]
    fn add_rows(
        &mut self,
        slot: usize,
        times: &[i64],
        values: &[T],
        present: Option<&Bitmap>,
        rows: Range<usize>,
    ) {
        let is_min_or_max = matches!(self.kind, PartialKind::Min | PartialKind::Max);
        if is_min_or_max && present.is_none() && self.present[slot] {
            // Most series do not improve on the window's current minimum or maximum, so compute the best
            // value first, and search for its row only if it can win.
            let Some((earliest, latest)) = rows.clone().next().zip(rows.clone().next_back()) else { return };
            let best = kernel::extreme_value(&values[rows.clone()], self.kind == PartialKind::Max);
            if best.is_some_and(|best| !self.could_win(slot, &best, times[earliest], times[latest])) {
                return;
            }
        }
        let row = match self.kind {
            PartialKind::Min => kernel::argmin(values, present, rows),
            PartialKind::Max => kernel::argmax(values, present, rows),
            PartialKind::First => kernel::first_present(present, rows),
            PartialKind::Last => kernel::last_present(present, rows),
            _ => None,
        };
        if let Some(row) = row {
            self.offer(slot, times[row], values[row]);
        }
    }
}

impl SelectorState<Vec<u8>> {
    pub(super) fn offer_string(&mut self, slot: usize, time: i64, value: &[u8]) {
        // Most values lose on their timestamp alone, so copy the string only if it can win or tie.
        if self.could_win_at(slot, time, time) {
            self.offer(slot, time, value.to_vec());
        }
    }

    fn add_strings(
        &mut self,
        slot: usize,
        times: &[i64],
        values: &StringColumn,
        present: Option<&Bitmap>,
        rows: Range<usize>,
    ) {
        let mut best: Option<usize> = None;
        match self.kind {
            PartialKind::First => best = kernel::first_present(present, rows),
            PartialKind::Last => best = kernel::last_present(present, rows),
            PartialKind::Min => kernel::for_each_present(present, rows, |row| {
                if best.is_none_or(|current| values.get(row) < values.get(current)) {
                    best = Some(row);
                }
            }),
            PartialKind::Max => kernel::for_each_present(present, rows, |row| {
                if best.is_none_or(|current| values.get(row) > values.get(current)) {
                    best = Some(row);
                }
            }),
            _ => {}
        }
        if let Some(row) = best {
            self.offer_string(slot, times[row], values.get(row));
        }
    }
}
