//! Partial aggregates, which each core computes and the coordinator merges. A *tag set* is the group of
//! series that have the same values for the `GROUP BY` tags. A *call* is one aggregate function in the query,
//! such as `sum(value)`.
//!
//! A [`PartialTable`] covers one or many tag sets. Each `GROUP BY time` window of each gets an index, its
//! *slot*, and each call keeps one mergeable state per slot. Rows, block statistics and the results of other
//! tables can be added in any series order, but the rows of one series must arrive in time order. These rules
//! keep the result independent of how the work was divided:
//! * Counts and integer sums are exact.
//! * A float sum adds up subtotals in the order in which they arrive. A subtotal covers the rows of one block
//!   within one window and is computed by `kernel::sum_floats`, as the sums in block statistics are.
//! * Among equal values, `min` and `max` choose the earliest. Among values with equal timestamps, `first` and
//!   `last` choose the largest.

mod output;
mod slots;
mod state;

use std::ops::Range;

use smallvec::SmallVec;
use tidemark_model::{FieldType, Value};

use self::slots::Slots;
use self::state::{State, pick};
use super::open_chunk::OPEN_CHUNK_BYTES;
use super::request::{Groups, PartialCall, PartialColumn, PartialKind};
use super::summary::SummaryBuilder;
use super::window::runs;
use crate::data::{Column, Window};
use crate::task::YieldBudget;

/// The number of windows merged between yield checks.
const MERGE_STEP_WINDOWS: usize = 512;
/// Approximate cost in nanoseconds of merging one window start or one value.
const MERGE_NS: u64 = 30;

/// The most slots that the states have in advance.
const SPARE_SLOTS_MAX: usize = 256;

/// The consecutive rows that fall in one window.
struct SlotRun {
    slot: usize,
    rows: Range<usize>,
    /// The first and last time of the window.
    window: (i64, i64),
}

/// The partial aggregates of some tag sets, which are numbered from 0. Rows go to the selected one.
pub struct PartialTable {
    window: Option<Window>,
    /// The start time reported for the single window of a query without windows.
    range_start: i64,
    calls: SmallVec<PartialCall, 2>,
    /// One state per entry of `calls`.
    states: Vec<State>,
    /// One builder for each call that has a summary, in the order of `calls`.
    summaries: Vec<SummaryBuilder>,
    slots: Slots,
    /// The number of slots that each state has.
    state_slots: usize,
    /// The runs of the previous rows, which usually fit those of the next series too.
    runs: Vec<SlotRun>,
    /// The tag set that the slots of `runs` belong to.
    runs_tag_set: Option<usize>,
    /// The tag sets and the slots of the next chunk.
    pending_groups: Groups,
    pending_slots: Vec<usize>,
}

impl PartialTable {
    /// Creates an empty table. `types` holds the column types, indexed by [`PartialCall::column`].
    pub fn new(window: Option<Window>, range_start: i64, calls: &[PartialCall], types: &[FieldType]) -> Self {
        let states = calls.iter().map(|call| State::new(call.kind, types[call.column])).collect();
        Self {
            window,
            range_start,
            calls: SmallVec::from(calls),
            states,
            summaries: calls
                .iter()
                .zip(0..)
                .filter_map(|(call, at)| SummaryBuilder::new(at, call.kind))
                .collect(),
            slots: Slots::new(),
            state_slots: 0,
            runs: Vec::new(),
            runs_tag_set: None,
            pending_groups: Groups::default(),
            pending_slots: Vec::new(),
        }
    }

    #[inline]
    pub(crate) fn select(&mut self, tag_set: usize) {
        self.slots.select(tag_set);
    }

    /// Removes all tag sets. Keeps the buffers if they are small, because they are no longer charged.
    pub(crate) fn clear(&mut self, types: &[FieldType]) {
        if self.bytes() > OPEN_CHUNK_BYTES {
            *self = Self::new(self.window, self.range_start, &self.calls, types);
        }
        self.slots.clear();
        self.states.iter_mut().for_each(|state| state.resize(0));
        self.summaries.iter_mut().for_each(|summary| summary.clear(self.calls[summary.call].kind));
        (self.state_slots, self.runs_tag_set) = (0, None);
    }

    /// Returns the memory usage in bytes, excluding the contents of selected strings.
    #[inline]
    pub(crate) fn bytes(&self) -> usize {
        // Each window has a start time, a map entry, and a value and timestamp per call.
        self.slots.starts.len() * (8 + 20 + 17 * self.calls.len())
            + self.summaries.iter().map(|summary| summary.bytes).sum::<usize>()
    }

    #[inline]
    pub(crate) fn has_summaries(&self) -> bool {
        !self.summaries.is_empty()
    }

    /// Aggregates rows of one series, which must be in ascending time order. Sketches also need
    /// [`Self::add_to_sketch`].
    pub fn add_rows(&mut self, times: &[i64], columns: &[Column]) {
        if times.is_empty() {
            return;
        }
        self.find_runs(times);
        for (state, call) in self.states.iter_mut().zip(&self.calls) {
            state.add_runs(&self.runs, times, &columns[call.column]);
        }
        for summary in &mut self.summaries {
            let column = &columns[self.calls[summary.call].column];
            for run in &self.runs {
                summary.add_rows(run.slot, run.window.0, times, column, run.rows.clone());
            }
        }
    }

    #[inline]
    fn find_runs(&mut self, times: &[i64]) {
        let fits =
            |run: &SlotRun| run.window.0 <= times[run.rows.start] && times[run.rows.end - 1] <= run.window.1;
        if self.runs.last().is_none_or(|last| last.rows.end != times.len()) || !self.runs.iter().all(fits) {
            self.runs.clear();
            self.runs_tag_set = None;
            let mut runs = runs(self.window, self.range_start, times);
            while let Some(run) = runs.next() {
                self.runs.push(SlotRun { slot: 0, rows: run.rows, window: (run.start, runs.window_last()) });
            }
        }
        if self.runs_tag_set.replace(self.slots.selected) != Some(self.slots.selected) {
            let before = self.slots.starts.len();
            self.slots.reserve(self.runs.len());
            self.runs.iter_mut().for_each(|run| run.slot = self.slots.get_or_create(run.window.0));
            self.add_states(before);
        }
    }

    /// Aggregates rows for a single call. All rows must be within the window of `slot`.
    pub(crate) fn add_call_rows(&mut self, slot: usize, call: usize, times: &[i64], column: &Column) {
        self.states[call].add_rows(slot, times, column, 0..times.len());
        if let Ok(at) = self.summaries.binary_search_by_key(&call, |summary| summary.call) {
            self.summaries[at].add_rows(slot, self.slots.starts[slot], times, column, 0..times.len());
        }
    }

    /// Adds rows of one series to the sketches of `call`, if it has any. This is separate from
    /// [`Self::add_rows`] because a block of long strings takes too long to process without yielding.
    pub async fn add_to_sketch(
        &mut self,
        call: usize,
        times: &[i64],
        column: &Column,
        yield_budget: &YieldBudget,
    ) {
        let Ok(at) = self.summaries.binary_search_by_key(&call, |summary| summary.call) else { return };
        for run in runs(self.window, self.range_start, times) {
            let slot = self.get_or_create_slot(run.start);
            self.summaries[at].add_to_sketch(slot, column, run.rows, yield_budget).await;
        }
    }

    /// Returns the slot of the window that starts at `start`, creating it if necessary.
    #[inline]
    pub(crate) fn get_or_create_slot(&mut self, start: i64) -> usize {
        let (before, slot) = (self.slots.starts.len(), self.slots.get_or_create(start));
        self.add_states(before);
        slot
    }

    /// Makes room for the slots that were created since there were `before`.
    #[inline]
    fn add_states(&mut self, before: usize) {
        let count = self.slots.starts.len();
        if count > self.state_slots {
            self.state_slots = count + (count / 4).min(SPARE_SLOTS_MAX);
            self.states.iter_mut().for_each(|state| state.resize(self.state_slots));
        }
        self.summaries.iter_mut().for_each(|summary| (before..count).for_each(|_| summary.add_slot()));
    }

    /// Returns the timestamp of the value that a call has selected so far.
    pub(crate) fn selected_time(&self, slot: usize, call: usize) -> Option<i64> {
        self.states[call].selected_time(slot)
    }

    /// Adds `count` to a `count` call.
    #[inline]
    pub(crate) fn add_count(&mut self, slot: usize, call: usize, count: u64) {
        if let State::Count(counts) = &mut self.states[call] {
            counts[slot] = counts[slot].wrapping_add(count as i64);
        }
    }

    /// Adds a block's sum of floats, which must have been computed as the module documentation describes.
    #[inline]
    pub(crate) fn add_float_sum(&mut self, slot: usize, call: usize, sum: f64) {
        if let State::SumFloat(totals) = &mut self.states[call] {
            totals.add(slot, |current| current + sum);
        }
    }

    /// Adds a block's exact sum of signed or unsigned integers.
    #[inline]
    pub(crate) fn add_integer_sum(&mut self, slot: usize, call: usize, sum: i128) {
        if let State::SumInteger(totals) | State::SumUnsigned(totals) = &mut self.states[call] {
            totals.add(slot, |current| current.wrapping_add(sum));
        }
    }

    /// Updates a `min`, `max`, `first` or `last` call with one value, if it beats the value selected so far.
    pub(crate) fn offer(&mut self, slot: usize, call: usize, time: i64, value: &Value) {
        match (&mut self.states[call], value) {
            (State::Float(current), Value::Float(value)) => current.offer(slot, time, *value),
            (State::Integer(current), Value::Integer(value)) => current.offer(slot, time, *value),
            (State::Unsigned(current), Value::Unsigned(value)) => current.offer(slot, time, *value),
            (State::Boolean(current), Value::Boolean(value)) => current.offer(slot, time, *value),
            (State::String(current), Value::String(value)) => current.offer_string(slot, time, value),
            _ => {}
        }
    }

    /// Returns whether `value`, at some time in `earliest..=latest`, could replace the value that the call
    /// has selected so far. If not, a block with these statistics need not be read.
    pub(crate) fn could_win(
        &self,
        slot: usize,
        call: usize,
        value: &Value,
        earliest: i64,
        latest: i64,
    ) -> bool {
        match (&self.states[call], value) {
            (State::Float(current), Value::Float(value)) => current.could_win(slot, value, earliest, latest),
            (State::Integer(current), Value::Integer(value)) => {
                current.could_win(slot, value, earliest, latest)
            }
            (State::Unsigned(current), Value::Unsigned(value)) => {
                current.could_win(slot, value, earliest, latest)
            }
            (State::Boolean(current), Value::Boolean(value)) => {
                current.could_win(slot, value, earliest, latest)
            }
            (State::String(current), Value::String(value)) => {
                current.could_win(slot, value, earliest, latest)
            }
            _ => false,
        }
    }

    /// Returns whether any value in `earliest..=latest` could change the state of a `first` or `last` call.
    /// Always true for other calls.
    pub(crate) fn could_win_at(&self, slot: usize, call: usize, earliest: i64, latest: i64) -> bool {
        match &self.states[call] {
            State::Float(current) => current.could_win_at(slot, earliest, latest),
            State::Integer(current) => current.could_win_at(slot, earliest, latest),
            State::Unsigned(current) => current.could_win_at(slot, earliest, latest),
            State::Boolean(current) => current.could_win_at(slot, earliest, latest),
            State::String(current) => current.could_win_at(slot, earliest, latest),
            _ => true,
        }
    }

    /// Merges a range of windows from another table's result for the same calls.
    fn merge(&mut self, windows: &[i64], partials: &[PartialColumn], range: Range<usize>) {
        for row in range {
            let slot = self.get_or_create_slot(windows[row]);
            for (state, partial) in self.states.iter_mut().zip(partials) {
                state.merge(slot, partial, row);
                if partial.tied && partial.times.get(row).copied() == state.selected_time(slot) {
                    state.mark_tied(slot);
                }
            }
        }
    }

    /// Adds the slots of a tag set to the next chunk, in scan order. Windows without any value are omitted.
    fn queue_slots(&mut self, tag_set: usize, descending: bool) {
        let start = self.pending_slots.len();
        let has_value = |slot: &usize| self.states.iter().any(|state| state.is_present(*slot));
        self.slots.append_sorted(tag_set, has_value, &mut self.pending_slots);
        if descending {
            self.pending_slots[start..].reverse();
        }
    }

    /// Returns the window starts and one column per call.
    fn columns(&self, slots: &[usize]) -> (Vec<i64>, Vec<PartialColumn>) {
        (pick(&self.slots.starts, slots), self.states.iter().map(|state| state.build_column(slots)).collect())
    }

    fn finish(mut self, descending: bool) -> (Vec<i64>, Vec<PartialColumn>) {
        self.queue_slots(0, descending);
        self.columns(&self.pending_slots)
    }
}

/// Merges the partial aggregates that several cores computed for one tag set, yielding periodically.
///
/// `parts` holds the windows and columns of any number of [`super::request::ScanChunk::Partials`] from any
/// core. Each must have one column per entry of `kinds`. Rows with the same window start are merged.
pub async fn merge_partials(
    kinds: &[PartialKind],
    descending: bool,
    parts: &[(&[i64], &[PartialColumn])],
    yield_budget: &YieldBudget,
) -> (Vec<i64>, Vec<PartialColumn>) {
    let Some((_, template)) = parts.first() else { return (Vec::new(), Vec::new()) };
    let types: Vec<FieldType> = template.iter().map(|partial| partial.values.field_type()).collect();
    let calls: Vec<PartialCall> =
        kinds.iter().enumerate().map(|(column, kind)| PartialCall { column, kind: *kind }).collect();
    // The window length is irrelevant here because the window starts are already known.
    let mut table = PartialTable::new(None, 0, &calls, &types);
    table.summaries.clear();
    for (windows, partials) in parts {
        for from in (0..windows.len()).step_by(MERGE_STEP_WINDOWS) {
            let part = from..windows.len().min(from + MERGE_STEP_WINDOWS);
            let values = part.len() * (1 + kinds.len());
            table.merge(windows, partials, part);
            yield_budget.consume(MERGE_NS * values as u64).await;
        }
    }
    table.finish(descending)
}

#[cfg(test)]
mod tests;
