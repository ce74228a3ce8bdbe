//! Partial aggregates, which each core computes and the coordinator merges. A *tag set* is the group of
//! series that have the same values for the `GROUP BY` tags. A *call* is one aggregate function in the query,
//! such as `sum(value)`.
//!
//! A [`PartialTable`] covers one tag set. Each `GROUP BY time` window gets an index, its *slot*, and each
//! call keeps one mergeable state per slot. Rows, block statistics and the results of other tables can be
//! added in any series order, but the rows of one series must arrive in time order. These rules keep the
//! result independent of how the work was divided:
//! * Counts and integer sums are exact.
//! * A float sum adds up subtotals in the order in which they arrive. A subtotal covers the rows of one block
//!   within one window and is computed by [`kernel::sum_floats`], as the sums in block statistics are.
//! * Among equal values, `min` and `max` choose the earliest. Among values with equal timestamps, `first` and
//!   `last` choose the largest.

mod state;

use std::ops::Range;

use hashbrown::HashMap;
use smallvec::SmallVec;

use self::state::{State, pick};
use super::request::{Groups, PartialCall, PartialColumn, PartialKind, ScanChunk, ScanGroup};
use super::rows::CHUNK_ROWS;
use super::summary::{SummaryBuilder, WindowSummary};
use super::window::runs;
use crate::model::{Column, FieldType, Value, Window, kernel};
use crate::task::YieldBudget;

/// The number of windows merged between yield checks.
const MERGE_STEP_WINDOWS: usize = 512;
/// Approximate cost in nanoseconds of merging one window start or one value.
const MERGE_NS: u64 = 30;

/// The size from which a chunk of summaries is complete.
const SUMMARY_CHUNK_BYTES: usize = 256 << 10;
/// Approximate cost in nanoseconds of finishing the summaries of a window.
const SUMMARY_NS: u64 = 1_000;

/// The partial aggregates of one tag set.
pub struct PartialTable {
    window: Option<Window>,
    /// The start time reported for the single window of a query without windows.
    range_start: i64,
    calls: SmallVec<[PartialCall; 2]>,
    /// One state per entry of `calls`.
    states: Vec<State>,
    /// One builder for each call that has a summary, in the order of `calls`.
    summaries: Vec<SummaryBuilder>,
    /// The start time of each slot's window, in order of arrival.
    window_starts: Vec<i64>,
    /// Maps a window's start time to its slot. Empty while `window_starts` ascends, which it usually does.
    slots: HashMap<i64, usize>,
    /// The most recently used slot. The next lookup is usually for the slot after it.
    last_slot: usize,
}

impl PartialTable {
    /// Creates an empty table. `types` holds the column types, indexed by [`PartialCall::column`].
    pub fn new(window: Option<Window>, range_start: i64, calls: &[PartialCall], types: &[FieldType]) -> Self {
        let states = calls.iter().map(|call| State::new(call.kind, types[call.column])).collect();
        Self {
            window,
            range_start,
            calls: SmallVec::from_slice(calls),
            states,
            summaries: calls
                .iter()
                .zip(0..)
                .filter_map(|(call, at)| SummaryBuilder::new(at, call.kind))
                .collect(),
            window_starts: Vec::new(),
            slots: HashMap::new(),
            last_slot: 0,
        }
    }

    /// Returns the memory usage in bytes, excluding the contents of selected strings.
    pub(crate) fn bytes(&self) -> usize {
        // Each window has a start time, a map entry, and a value and timestamp per call.
        self.window_starts.len() * (8 + 20 + 17 * self.calls.len())
            + self.summaries.iter().map(|summary| summary.bytes).sum::<usize>()
    }

    pub(crate) fn has_summaries(&self) -> bool {
        !self.summaries.is_empty()
    }

    /// Aggregates rows of one series, which must be in ascending time order. Sketches also need
    /// [`Self::add_to_sketch`].
    pub fn add_rows(&mut self, times: &[i64], columns: &[Column]) {
        let mut runs = runs(self.window, self.range_start, times);
        loop {
            let mut slots = [0; kernel::INTERLEAVED_RANGES];
            let mut rows: [Range<usize>; kernel::INTERLEAVED_RANGES] = Default::default();
            let mut count = 0;
            for run in runs.by_ref().take(kernel::INTERLEAVED_RANGES) {
                (slots[count], rows[count]) = (self.get_or_create_slot(run.start), run.rows);
                count += 1;
            }
            if count == 0 {
                return;
            }
            for (state, call) in self.states.iter_mut().zip(&self.calls) {
                state.add_runs(&slots[..count], times, &columns[call.column], &rows);
            }
            for summary in &mut self.summaries {
                let column = &columns[self.calls[summary.call].column];
                for (slot, rows) in slots[..count].iter().zip(&rows) {
                    summary.add_rows(*slot, times, column, rows.clone());
                }
            }
        }
    }

    /// Aggregates rows for a single call. All rows must be within the window of `slot`.
    pub(crate) fn add_call_rows(&mut self, slot: usize, call: usize, times: &[i64], column: &Column) {
        self.states[call].add_rows(slot, times, column, 0..times.len());
        if let Ok(at) = self.summaries.binary_search_by_key(&call, |summary| summary.call) {
            self.summaries[at].add_rows(slot, times, column, 0..times.len());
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
        for candidate in [self.last_slot, self.last_slot + 1] {
            if self.window_starts.get(candidate) == Some(&start) {
                self.last_slot = candidate;
                return candidate;
            }
        }
        let new_slot = self.window_starts.len();
        let slot = match self.slots.is_empty().then(|| self.search_ascending(start)) {
            Some(Ok(slot)) => slot,
            Some(Err(slot)) if slot == new_slot => slot,
            _ => {
                let known = self.slots.len();
                self.slots.extend(self.window_starts[known..].iter().copied().zip(known..));
                *self.slots.entry(start).or_insert(new_slot)
            }
        };
        if slot == new_slot {
            self.window_starts.push(start);
            self.states.iter_mut().for_each(State::add_slot);
            self.summaries.iter_mut().for_each(SummaryBuilder::add_slot);
        }
        self.last_slot = slot;
        slot
    }

    fn search_ascending(&self, start: i64) -> Result<usize, usize> {
        match self.window_starts.last() {
            Some(last) if start <= *last => self.window_starts.binary_search(&start),
            _ => Err(self.window_starts.len()),
        }
    }

    /// Adds `count` to a `count` call.
    pub(crate) fn add_count(&mut self, slot: usize, call: usize, count: u64) {
        if let State::Count(counts) = &mut self.states[call] {
            counts[slot] = counts[slot].wrapping_add(count as i64);
        }
    }

    /// Adds a block's sum of floats, which must have been computed as the module documentation describes.
    pub(crate) fn add_float_sum(&mut self, slot: usize, call: usize, sum: f64) {
        if let State::SumFloat(totals) = &mut self.states[call] {
            totals.add(slot, |current| current + sum);
        }
    }

    /// Adds a block's exact sum of signed or unsigned integers.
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

    /// Reserves capacity for `windows` more windows.
    fn reserve(&mut self, windows: usize) {
        self.window_starts.reserve(windows);
        self.slots.reserve(windows);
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

    /// Returns the chunks of the tag set: its summaries, and then its windows in scan order.
    pub async fn into_chunks(
        mut self,
        group: ScanGroup,
        descending: bool,
        yield_budget: &YieldBudget,
    ) -> Vec<ScanChunk> {
        let mut chunks = Vec::with_capacity(1 + usize::from(self.has_summaries()));
        let (mut summaries, mut bytes) = (Vec::new(), 0);
        for builder in &mut self.summaries {
            let call = builder.call as u32;
            for (slot, &window) in self.window_starts.iter().enumerate() {
                let mut cost_ns = SUMMARY_NS;
                builder.finish_slot(slot, |summary| {
                    cost_ns += summary.variable_cost_ns();
                    let summary = WindowSummary { call, window, summary };
                    bytes += summary.bytes();
                    summaries.push(summary);
                    if bytes >= SUMMARY_CHUNK_BYTES {
                        let summaries = std::mem::take(&mut summaries);
                        chunks.push(ScanChunk::Summaries { groups: Groups::one(&group, 0), summaries });
                        bytes = 0;
                    }
                });
                yield_budget.consume(cost_ns).await;
            }
        }
        if !summaries.is_empty() {
            chunks.push(ScanChunk::Summaries { groups: Groups::one(&group, 0), summaries });
        }
        let (windows, partials) = self.finish(descending);
        match windows.len() {
            0 => chunks.clear(),
            1..=CHUNK_ROWS => chunks.push(ScanChunk::Partials {
                groups: Groups::one(&group, windows.len()),
                windows,
                partials,
            }),
            length => chunks.extend((0..length).step_by(CHUNK_ROWS).map(|start| {
                let end = length.min(start + CHUNK_ROWS);
                ScanChunk::Partials {
                    groups: Groups::one(&group, end - start),
                    windows: windows[start..end].to_vec(),
                    partials: partials.iter().map(|partial| partial.slice(start, end)).collect(),
                }
            })),
        }
        chunks
    }

    /// Returns the window starts and one column per call. Windows without any value are omitted.
    fn finish(mut self, descending: bool) -> (Vec<i64>, Vec<PartialColumn>) {
        let mut order: SmallVec<[usize; 8]> = (0..self.window_starts.len())
            .filter(|slot| self.states.iter().any(|state| state.is_present(*slot)))
            .collect();
        order.sort_unstable_by_key(|slot| self.window_starts[*slot]);
        if descending {
            order.reverse();
        }
        let windows = pick(&mut self.window_starts, &order);
        let partials = self.states.iter_mut().map(|state| state.build_column(&order)).collect();
        (windows, partials)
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
    table.reserve(parts.iter().map(|(windows, _)| windows.len()).max().unwrap_or(0));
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
