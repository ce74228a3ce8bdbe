//! Computes partial aggregates per window for the series of one tag set.
//!
//! Each series is read from its cursor in time order. A block that overlaps no other block and fits in one
//! window is aggregated from its statistics where possible, and only the columns that are still needed are
//! decoded. Two more optimizations avoid reads:
//! * The block with a window's minimum or maximum is read only once no later block of the series can beat it.
//! * Without windows, `first` and `last` scan from the corresponding end. They stop as soon as every call has
//!   a value or cannot beat the value from another series of the tag set.

use std::collections::HashSet;

use super::budget::Budget;
use super::cursor::{Cursor, Piece, Unread};
use super::partial::PartialTable;
use super::projection::{Output, Projection, SeriesProjection, converted};
use super::request::{PartialCall, PartialKind};
use super::source::{ColumnFacts, FoundSeries, Sources};
use super::window::start_of_both;
use crate::disk::Disk;
use crate::error::Result;
use crate::limits::rows_max;
use crate::model::{Rows, TimeRange, Value, Window, kernel};

/// Computes partial aggregates. Holds the parameters shared by all series of a scan.
pub struct Fold<'a, D: Disk> {
    pub sources: &'a Sources<D>,
    pub projection: &'a Projection,
    pub calls: &'a [PartialCall],
    pub window: Option<Window>,
    pub time: TimeRange,
    pub budget: &'a Budget,
}

/// The partial aggregates of one tag set, and the bytes reserved for them.
pub struct FoldState {
    pub table: PartialTable,
    held: u64,
}

/// An unread block that may contain a window's minimum or maximum.
struct Candidate {
    slot: usize,
    value: Value,
    unread: std::rc::Rc<Unread>,
}

/// The outcome of evaluating a call from a block's statistics.
enum Answer {
    /// The block contributes nothing to the call.
    Done,
    /// The statistics were sufficient, and the call now has a value from this series.
    Found,
    /// The block may contain the minimum or maximum.
    Extreme(Value),
    /// The column must be read.
    Read,
}

/// Approximate cost in nanoseconds of aggregating one value, charged to the yield budget.
const FOLD_UNITS: u64 = 2;
/// Fixed cost in nanoseconds of a call, regardless of the row count.
const FOLD_CALL_UNITS: u64 = 100;
/// Cost in nanoseconds of evaluating a call from block statistics.
const ANSWER_UNITS: u64 = 60;

impl<D: Disk> Fold<'_, D> {
    pub fn state(&self) -> FoldState {
        let table = PartialTable::new(self.window, self.time.start, self.calls, &self.projection.types());
        FoldState { table, held: 0 }
    }

    /// Adds one series to the aggregates.
    pub async fn series(&self, state: &mut FoldState, found: &FoundSeries) -> Result<()> {
        let Some(series) = self.projection.for_series(&found.key) else { return Ok(()) };
        let is_end = |kind: PartialKind| matches!(kind, PartialKind::First | PartialKind::Last);
        if self.window.is_none() && self.calls.iter().all(|call| is_end(call.kind)) {
            for kind in [PartialKind::First, PartialKind::Last] {
                if self.calls.iter().any(|call| call.kind == kind) {
                    self.end(state, found, &series, kind).await?;
                }
            }
        } else {
            self.whole(state, found, &series).await?;
        }
        let bytes = state.table.bytes() as u64;
        self.budget.change(&mut state.held, bytes)
    }

    /// Returns the tag set's window starts and partial aggregates, and releases its memory reservation.
    pub fn finish(
        &self,
        state: FoldState,
        descending: bool,
    ) -> (Vec<i64>, Vec<super::request::PartialColumn>) {
        self.budget.give_back(state.held);
        state.table.finish(descending)
    }

    /// Aggregates a whole series in ascending time order.
    async fn whole(
        &self,
        state: &mut FoldState,
        found: &FoundSeries,
        series: &SeriesProjection,
    ) -> Result<()> {
        let mut cursor =
            Cursor::new(self.sources, found.occurrences.iter().cloned(), self.time, false, usize::MAX);
        let mut candidates: Vec<Option<Candidate>> = self.calls.iter().map(|_| None).collect();
        let all: Vec<usize> = (0..self.calls.len()).collect();
        while let Some(piece) = cursor.next(self.sources, &found.key, &self.projection.wanted).await? {
            match piece {
                Piece::Rows(rows) => {
                    self.rows(state, series, rows).await;
                }
                Piece::Unread(unread) => {
                    self.unread(state, series, &cursor, unread, &all, &mut candidates, &mut []).await?;
                }
            }
            let bytes = state.table.bytes() as u64;
            self.budget.change(&mut state.held, bytes)?;
        }
        for (call, candidate) in candidates.into_iter().enumerate() {
            if let Some(candidate) = candidate {
                self.read_candidate(state, &cursor, call, candidate).await?;
            }
        }
        Ok(())
    }

    /// Evaluates the `first` or `last` calls of a query without windows. Scans from the corresponding end of
    /// the series until every call is resolved.
    async fn end(
        &self,
        state: &mut FoldState,
        found: &FoundSeries,
        series: &SeriesProjection,
        kind: PartialKind,
    ) -> Result<()> {
        let mut cursor = Cursor::new(
            self.sources,
            found.occurrences.iter().cloned(),
            self.time,
            kind == PartialKind::Last,
            1,
        );
        let mut is_found: Vec<bool> = self.calls.iter().map(|call| call.kind != kind).collect();
        let mut candidates: Vec<Option<Candidate>> = self.calls.iter().map(|_| None).collect();
        let slot = state.table.slot(self.time.start);
        loop {
            let Some(bound) = cursor.bound(self.sources, &found.key, &self.projection.wanted).await? else {
                break;
            };
            for (call, is_found) in is_found.iter_mut().enumerate() {
                *is_found |= !state.table.could_win_at(slot, call, bound, bound);
            }
            let missing: Vec<usize> = (0..self.calls.len()).filter(|call| !is_found[*call]).collect();
            if missing.is_empty() {
                break;
            }
            match cursor.next(self.sources, &found.key, &self.projection.wanted).await? {
                None => break,
                Some(Piece::Rows(rows)) => {
                    let there = self.rows(state, series, rows).await;
                    is_found.iter_mut().zip(there).for_each(|(found, there)| *found |= there);
                }
                Some(Piece::Unread(unread)) => {
                    self.unread(state, series, &cursor, unread, &missing, &mut candidates, &mut is_found)
                        .await?;
                }
            }
        }
        Ok(())
    }

    /// Aggregates decoded rows. Returns, for each call, whether the rows had a value.
    async fn rows(&self, state: &mut FoldState, series: &SeriesProjection, rows: Rows) -> Vec<bool> {
        // Every output column uses memory in every row, so process wide rows in smaller batches.
        let rows_max = rows_max(self.projection.outputs.len());
        if rows.len() <= rows_max {
            return self.some_rows(state, series, rows).await;
        }
        let mut there = vec![false; self.calls.len()];
        for start in (0..rows.len()).step_by(rows_max) {
            let part = rows.part(start, rows.len().min(start + rows_max));
            let in_part = self.some_rows(state, series, part).await;
            there.iter_mut().zip(in_part).for_each(|(there, in_part)| *there |= in_part);
        }
        there
    }

    async fn some_rows(&self, state: &mut FoldState, series: &SeriesProjection, rows: Rows) -> Vec<bool> {
        let rows = self.projection.project(series, rows);
        state.table.fold_rows(&rows.times, &rows.columns);
        self.sources
            .pace
            .spent(300 + (FOLD_CALL_UNITS + FOLD_UNITS * rows.len() as u64) * self.calls.len() as u64)
            .await;
        self.calls
            .iter()
            .map(|call| {
                let column = &rows.columns[call.column];
                kernel::first_present(column.present.as_ref(), 0..column.len()).is_some()
            })
            .collect()
    }

    /// Aggregates an unread block for the given calls. Sets `is_found`, which may be empty, for calls that
    /// got a value.
    async fn unread(
        &self,
        state: &mut FoldState,
        series: &SeriesProjection,
        cursor: &Cursor,
        unread: Unread,
        calls: &[usize],
        candidates: &mut [Option<Candidate>],
        is_found: &mut [bool],
    ) -> Result<()> {
        if let Some(filter) = series.filter() {
            let bounds = |at: usize| {
                self.projection.filter_field(at).and_then(|name| self.sources.bounds(&unread.block, name))
            };
            if !filter.may_pass(&bounds) {
                return Ok(());
            }
        }
        let block = &unread.block;
        let start = start_of_both(self.window, self.time.start, block.time_min, block.time_max);
        let Some(start) = start.filter(|_| series.filter().is_none() && unread.is_whole) else {
            let rows = cursor.read(self.sources, &unread, &self.projection.wanted).await?;
            let there = self.rows(state, series, rows).await;
            is_found.iter_mut().zip(there).for_each(|(found, there)| *found |= there);
            return Ok(());
        };
        let slot = state.table.slot(start);
        let mut read = Vec::new();
        let mut extremes = Vec::new();
        for call in calls.iter().copied() {
            self.sources.pace.spent(ANSWER_UNITS).await;
            match self.answer(state, slot, call, &unread) {
                Answer::Done => {}
                Answer::Found => {
                    if let Some(found) = is_found.get_mut(call) {
                        *found = true;
                    }
                }
                Answer::Extreme(value) => extremes.push((call, value)),
                Answer::Read => read.push(call),
            }
        }
        if !read.is_empty() {
            // These columns must be read anyway, so compute their minimums and maximums now too.
            let columns: HashSet<_> = read.iter().map(|call| self.calls[*call].column).collect();
            extremes.retain(|(call, _)| {
                let is_along = columns.contains(&self.calls[*call].column);
                if is_along {
                    read.push(*call);
                }
                !is_along
            });
            let there = self.read_calls(state, cursor, slot, &read, &unread).await?;
            for (call, there) in read.iter().zip(there) {
                if let Some(found) = is_found.get_mut(*call) {
                    *found |= there;
                }
            }
        }
        if extremes.is_empty() {
            return Ok(());
        }
        let unread = std::rc::Rc::new(unread);
        for (call, value) in extremes {
            let kind = self.calls[call].kind;
            match &candidates[call] {
                Some(held) if held.slot == slot && !is_better(kind, &value, &held.value) => continue,
                Some(held) if held.slot != slot => {
                    if let Some(held) = candidates[call].take() {
                        self.read_candidate(state, cursor, call, held).await?;
                    }
                }
                _ => {}
            }
            candidates[call] = Some(Candidate { slot, value, unread: unread.clone() });
        }
        Ok(())
    }

    async fn read_candidate(
        &self,
        state: &mut FoldState,
        cursor: &Cursor,
        call: usize,
        candidate: Candidate,
    ) -> Result<()> {
        let block = &candidate.unread.block;
        if state.table.could_win(candidate.slot, call, &candidate.value, block.time_min, block.time_max) {
            self.read_calls(state, cursor, candidate.slot, &[call], &candidate.unread).await?;
        }
        Ok(())
    }

    /// Reads and aggregates the columns for `calls` from a block that fits in one window. Returns which calls
    /// had a value.
    async fn read_calls(
        &self,
        state: &mut FoldState,
        cursor: &Cursor,
        slot: usize,
        calls: &[usize],
        unread: &Unread,
    ) -> Result<Vec<bool>> {
        let mut wanted: Vec<Vec<u8>> = Vec::new();
        let mut is_wanted = HashSet::new();
        for call in calls {
            if let Output::Field { wanted: at, .. } = &self.projection.outputs[self.calls[*call].column]
                && is_wanted.insert(*at)
            {
                wanted.push(self.projection.wanted[*at].clone());
            }
        }
        let rows = cursor.read(self.sources, unread, &wanted).await?;
        if !rows.has_mixed_types() {
            return Ok(self.fold_calls(state, slot, calls, &rows).await);
        }
        let mut there = vec![false; calls.len()];
        for run in rows.runs_of_one_type() {
            let in_run = self.fold_calls(state, slot, calls, &run).await;
            there.iter_mut().zip(in_run).for_each(|(there, in_run)| *there |= in_run);
        }
        Ok(there)
    }

    /// Aggregates rows of one window in which every field has a single column. Returns which calls had a
    /// value.
    async fn fold_calls(
        &self,
        state: &mut FoldState,
        slot: usize,
        calls: &[usize],
        rows: &Rows,
    ) -> Vec<bool> {
        let finder = rows.finder();
        let mut there = Vec::with_capacity(calls.len());
        for call in calls {
            self.sources.pace.spent(FOLD_CALL_UNITS + FOLD_UNITS * rows.len() as u64).await;
            let Output::Field { wanted, as_type, cast } = &self.projection.outputs[self.calls[*call].column]
            else {
                there.push(false);
                continue;
            };
            let name = &self.projection.wanted[*wanted];
            let stored = finder.position(name).map(|at| &rows.columns[at]);
            let column = stored.and_then(|column| {
                if column.field_type() == *as_type {
                    Some(std::borrow::Cow::Borrowed(column))
                } else {
                    converted(column.clone(), *as_type, *cast).map(std::borrow::Cow::Owned)
                }
            });
            there.push(column.is_some_and(|column| {
                state.table.fold_call(slot, *call, &rows.times, &column);
                kernel::first_present(column.present.as_ref(), 0..column.len()).is_some()
            }));
        }
        there
    }

    /// Evaluates a call from the statistics of a block that fits in one window.
    fn answer(&self, state: &mut FoldState, slot: usize, call: usize, unread: &Unread) -> Answer {
        let PartialCall { column, kind } = self.calls[call];
        let Output::Field { wanted, as_type, cast } = &self.projection.outputs[column] else {
            return Answer::Done;
        };
        let block = &unread.block;
        let facts = match self.sources.facts(block, &self.projection.wanted[*wanted]) {
            None => return Answer::Read,
            Some(None) => return Answer::Done,
            Some(Some(facts)) => facts,
        };
        if facts.count == 0 {
            return Answer::Done;
        }
        if facts.field_type != *as_type {
            let none = crate::model::Column::empty(facts.field_type);
            return match converted(none, *as_type, *cast) {
                None => Answer::Done,
                Some(_) if kind == PartialKind::Count => {
                    state.table.add_count(slot, call, facts.count as u64);
                    Answer::Found
                }
                Some(_) => Answer::Read,
            };
        }
        let ColumnFacts { count, min, max, sum, first, last, .. } = facts;
        let (earliest, latest) = (block.time_min, block.time_max);
        let is_full = count == block.rows;
        match kind {
            PartialKind::Count => {
                state.table.add_count(slot, call, count as u64);
                Answer::Found
            }
            PartialKind::Sum => match sum {
                Some(sum) => {
                    state.table.add_sum(slot, call, &sum);
                    Answer::Found
                }
                None => Answer::Read,
            },
            PartialKind::Min | PartialKind::Max => {
                let value = if kind == PartialKind::Min { min } else { max };
                match value {
                    None => Answer::Read,
                    Some(value) if state.table.could_win(slot, call, &value, earliest, latest) => {
                        Answer::Extreme(value)
                    }
                    Some(_) => Answer::Done,
                }
            }
            PartialKind::First | PartialKind::Last => {
                let (value, time) =
                    if kind == PartialKind::First { (first, earliest) } else { (last, latest) };
                if !state.table.could_win_at(slot, call, earliest, latest) {
                    return Answer::Done;
                }
                match value {
                    Some(value) if is_full => {
                        state.table.offer(slot, call, time, &value);
                        Answer::Found
                    }
                    _ => Answer::Read,
                }
            }
        }
    }
}

/// Returns whether a later block's minimum or maximum beats the current one. The earlier block wins ties.
fn is_better(kind: PartialKind, new: &Value, held: &Value) -> bool {
    use std::cmp::Ordering;
    let order = match (new, held) {
        (Value::Float(new), Value::Float(held)) => new.partial_cmp(held),
        (Value::Integer(new), Value::Integer(held)) => Some(new.cmp(held)),
        (Value::Unsigned(new), Value::Unsigned(held)) => Some(new.cmp(held)),
        (Value::Boolean(new), Value::Boolean(held)) => Some(new.cmp(held)),
        _ => None,
    };
    order == Some(if kind == PartialKind::Min { Ordering::Less } else { Ordering::Greater })
}
