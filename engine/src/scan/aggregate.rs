//! Computes partial aggregates per window for the series of one tag set. A *tag set* is the group of series
//! that have the same values for the `GROUP BY` tags. A *call* is one aggregate function in the query, such
//! as `sum(value)`.
//!
//! Each series is read from its cursor in time order. A block that overlaps no other block and fits in one
//! window is aggregated from its statistics where possible, and only the columns that are still needed are
//! decoded. Two more optimizations avoid reads:
//! * For `min` and `max`, statistics give the value but not its timestamp. Only the best block of each window
//!   is read to find the timestamp, after the series' other blocks in that window have been compared.
//! * Without `GROUP BY time`, `first` scans from the start of the series and `last` from the end. The scan
//!   stops as soon as every call has a value or cannot beat the value from another series of the tag set.

use std::borrow::Cow;

use smallvec::{SmallVec, smallvec};

use super::budget::Budget;
use super::cursor::{Cursor, CursorItem, UnreadBlock};
use super::partial::PartialTable;
use super::projection::{Output, Projection, SeriesProjection, convert_column};
use super::request::{PartialCall, PartialKind};
use super::source::{ColumnStats, MatchedSeries, Sources};
use super::window::BlockWindows;
use crate::disk::Disk;
use crate::error::Result;
use crate::limits::rows_max;
use crate::model::{Rows, TimeRange, Value, Window, kernel};

/// Computes partial aggregates. Holds the parameters shared by all series of a scan.
pub(crate) struct PartialAggregator<'a, D: Disk> {
    pub sources: &'a Sources<D>,
    pub projection: &'a Projection,
    pub calls: &'a [PartialCall],
    /// The `GROUP BY time` interval. If `None`, the whole time range is one window.
    pub window: Option<Window>,
    pub time: TimeRange,
    /// Whether block statistics can replace the rows for any of the calls.
    pub uses_stats: bool,
    pub budget: &'a Budget,
}

/// The partial aggregates of one tag set, and the bytes reserved for them.
pub(crate) struct AggregationState {
    pub table: PartialTable,
    pub reserved_bytes: u64,
    block_windows: BlockWindows,
}

/// A list with at most one item per call. Most queries have few calls, and then need no allocation.
type PerCall<T> = SmallVec<[T; 4]>;

/// An unread block that may contain a window's minimum or maximum.
struct Candidate {
    /// The window's index in the [`PartialTable`], called `slot` throughout this file.
    slot: usize,
    /// The block's minimum or maximum, from its statistics.
    value: Value,
    unread: std::rc::Rc<UnreadBlock>,
}

/// The outcome of evaluating a call from a block's statistics.
enum StatsOutcome {
    /// The block contributes nothing to the call.
    Skip,
    /// The statistics were sufficient, and the call now has a value from this series.
    Applied,
    /// The block's minimum or maximum may be the best in its window. The block must be read to find its
    /// timestamp, unless a later block has a better value.
    Extreme(Value),
    /// The column must be read.
    Read,
}

/// Approximate cost in nanoseconds of aggregating one value, charged to the yield budget.
const VALUE_NS: u64 = 2;
/// Fixed cost in nanoseconds of a call, regardless of the row count.
const CALL_NS: u64 = 100;
/// Cost in nanoseconds of evaluating a call from block statistics.
const STATS_NS: u64 = 60;

impl<D: Disk> PartialAggregator<'_, D> {
    pub(crate) fn new_state(&self) -> AggregationState {
        let table = PartialTable::new(self.window, self.time.start, self.calls, &self.projection.types);
        AggregationState { table, reserved_bytes: 0, block_windows: BlockWindows::default() }
    }

    /// Adds one series to the aggregates.
    pub(crate) async fn add_series(
        &self,
        state: &mut AggregationState,
        matched_series: &MatchedSeries,
    ) -> Result<()> {
        let Some(series) = self.projection.for_series(&matched_series.key) else { return Ok(()) };
        let is_first_or_last = |kind: PartialKind| matches!(kind, PartialKind::First | PartialKind::Last);
        if self.window.is_none() && self.calls.iter().all(|call| is_first_or_last(call.kind)) {
            for kind in [PartialKind::First, PartialKind::Last] {
                if self.calls.iter().any(|call| call.kind == kind) {
                    self.add_first_or_last(state, matched_series, &series, kind).await?;
                }
            }
        } else {
            self.add_all_blocks(state, matched_series, &series).await?;
        }
        self.reserve(state)
    }

    fn reserve(&self, state: &mut AggregationState) -> Result<()> {
        let bytes = state.table.bytes() as u64;
        match state.table.has_summaries() {
            true => self.budget.resize_optional(&mut state.reserved_bytes, bytes),
            false => self.budget.resize(&mut state.reserved_bytes, bytes),
        }
    }

    /// Aggregates a whole series in ascending time order.
    async fn add_all_blocks(
        &self,
        state: &mut AggregationState,
        matched_series: &MatchedSeries,
        series: &SeriesProjection,
    ) -> Result<()> {
        let mut cursor =
            Cursor::new(self.sources, matched_series.locations.iter().cloned(), self.time, false, usize::MAX);
        let mut candidates: PerCall<Option<Candidate>> = self.calls.iter().map(|_| None).collect();
        let all_calls: PerCall<usize> = (0..self.calls.len()).collect();
        while let Some(item) = cursor.next(self.sources, &matched_series.key, &self.projection.fields).await?
        {
            match item {
                CursorItem::Rows(rows) => self.add_rows(state, series, rows, &mut []).await?,
                CursorItem::Unread(unread) => {
                    self.add_block(state, series, &cursor, unread, &all_calls, &mut candidates, &mut [])
                        .await?;
                }
            }
            self.reserve(state)?;
        }
        for (call, candidate) in candidates.into_iter().enumerate() {
            if let Some(candidate) = candidate {
                self.read_candidate(state, &cursor, call, candidate).await?;
            }
        }
        Ok(())
    }

    /// Evaluates the calls of one `kind`, `first` or `last`, for a query without `GROUP BY time`. Scans from
    /// the start or end of the series until each call has a value or can no longer beat another series'
    /// value.
    async fn add_first_or_last(
        &self,
        state: &mut AggregationState,
        matched_series: &MatchedSeries,
        series: &SeriesProjection,
        kind: PartialKind,
    ) -> Result<()> {
        let mut cursor = Cursor::new(
            self.sources,
            matched_series.locations.iter().cloned(),
            self.time,
            kind == PartialKind::Last,
            1,
        );
        let mut is_resolved: PerCall<bool> = self.calls.iter().map(|call| call.kind != kind).collect();
        let slot = state.table.get_or_create_slot(self.time.start);
        loop {
            let Some(bound) =
                cursor.bound(self.sources, &matched_series.key, &self.projection.fields).await?
            else {
                break;
            };
            for (call, is_resolved) in is_resolved.iter_mut().enumerate() {
                *is_resolved |= !state.table.could_win_at(slot, call, bound, bound);
            }
            let unresolved_calls: PerCall<usize> =
                (0..self.calls.len()).filter(|call| !is_resolved[*call]).collect();
            if unresolved_calls.is_empty() {
                break;
            }
            match cursor.next(self.sources, &matched_series.key, &self.projection.fields).await? {
                None => break,
                Some(CursorItem::Rows(rows)) => self.add_rows(state, series, rows, &mut is_resolved).await?,
                Some(CursorItem::Unread(unread)) => {
                    self.add_block(
                        state,
                        series,
                        &cursor,
                        unread,
                        &unresolved_calls,
                        &mut [],
                        &mut is_resolved,
                    )
                    .await?;
                }
            }
        }
        Ok(())
    }

    /// Aggregates decoded rows. Sets `is_resolved` as [`add_block`](Self::add_block) does.
    async fn add_rows(
        &self,
        state: &mut AggregationState,
        series: &SeriesProjection,
        rows: Rows,
        is_resolved: &mut [bool],
    ) -> Result<()> {
        // Every output column uses memory in every row, so process wide rows in smaller batches.
        for rows in rows.into_batches(rows_max(self.projection.width())) {
            let columns = self.calls.len().max(self.projection.width()) as u64;
            let cost_ns = 300 + (CALL_NS + VALUE_NS * rows.len() as u64) * columns;
            let rows = self.projection.project_and_derive(series, rows)?;
            state.table.add_rows(&rows.times, &rows.columns);
            for (at, call) in self.calls.iter().enumerate().filter(|(_, call)| call.kind.is_sketch()) {
                let (column, yield_budget) = (&rows.columns[call.column], &self.sources.yield_budget);
                Box::pin(state.table.add_to_sketch(at, &rows.times, column, yield_budget)).await;
            }
            for (is_resolved, call) in is_resolved.iter_mut().zip(self.calls) {
                *is_resolved |= rows.columns[call.column].has_values();
            }
            self.sources.yield_budget.consume(cost_ns).await;
        }
        Ok(())
    }

    /// Aggregates an unread block for the call indexes in `calls`. `candidates` holds, for each `min` or
    /// `max` call, the best block so far whose read was deferred.
    ///
    /// Sets `is_resolved[call]` for each call that got a value. A caller that does not need these flags
    /// passes an empty slice.
    async fn add_block(
        &self,
        state: &mut AggregationState,
        series: &SeriesProjection,
        cursor: &Cursor,
        unread: UnreadBlock,
        calls: &[usize],
        candidates: &mut [Option<Candidate>],
        is_resolved: &mut [bool],
    ) -> Result<()> {
        if !self.projection.may_pass(series, self.sources, &unread.block) {
            return Ok(());
        }
        let block = &unread.block;
        let start = match self.window {
            Some(window) => state.block_windows.common_start(window, block.time_min, block.time_max),
            None => Some(self.time.start),
        };
        let is_unchanged = series.filter().is_none() && !self.projection.has_derivations();
        let Some(start) = start.filter(|_| self.uses_stats && is_unchanged && unread.is_fully_in_range)
        else {
            let rows = cursor.read(self.sources, &unread, &self.projection.fields).await?;
            return self.add_rows(state, series, rows, is_resolved).await;
        };
        let slot = state.table.get_or_create_slot(start);
        let mut to_read = PerCall::new();
        let mut extremes = SmallVec::<[_; 2]>::new();
        for call in calls.iter().copied() {
            self.sources.yield_budget.consume(STATS_NS).await;
            match self.apply_stats(state, slot, call, &unread) {
                StatsOutcome::Skip => {}
                StatsOutcome::Applied => {
                    if let Some(resolved) = is_resolved.get_mut(call) {
                        *resolved = true;
                    }
                }
                StatsOutcome::Extreme(value) => extremes.push((call, value)),
                StatsOutcome::Read => to_read.push(call),
            }
        }
        if !to_read.is_empty() {
            // These columns must be read anyway, so compute their minimums and maximums now too.
            let columns = sorted_set(to_read.iter().map(|call| self.calls[*call].column));
            extremes.retain(|(call, _)| {
                let is_read_anyway = columns.binary_search(&self.calls[*call].column).is_ok();
                if is_read_anyway {
                    to_read.push(*call);
                }
                !is_read_anyway
            });
            let has_value = self.read_calls(state, cursor, slot, &to_read, &unread).await?;
            for (call, has_value) in to_read.iter().zip(has_value) {
                if let Some(resolved) = is_resolved.get_mut(*call) {
                    *resolved |= has_value;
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
                Some(current) if current.slot == slot && !is_better(kind, &value, &current.value) => continue,
                Some(current) if current.slot != slot => {
                    if let Some(current) = candidates[call].take() {
                        self.read_candidate(state, cursor, call, current).await?;
                    }
                }
                _ => {}
            }
            candidates[call] = Some(Candidate { slot, value, unread: unread.clone() });
        }
        Ok(())
    }

    /// Reads a deferred `min` or `max` block, unless the window already has a better value.
    async fn read_candidate(
        &self,
        state: &mut AggregationState,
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
        state: &mut AggregationState,
        cursor: &Cursor,
        slot: usize,
        calls: &[usize],
        unread: &UnreadBlock,
    ) -> Result<PerCall<bool>> {
        let Projection { fields, outputs, .. } = self.projection;
        let needed =
            sorted_set(calls.iter().filter_map(|call| outputs[self.calls[*call].column].field_index()));
        let fields = match needed.len() == fields.len() {
            true => Cow::Borrowed(fields),
            false => Cow::Owned(needed.iter().map(|at| fields[*at].clone()).collect()),
        };
        let rows = cursor.read(self.sources, unread, &fields).await?;
        if !rows.has_mixed_types() {
            return Ok(self.aggregate_calls(state, slot, calls, &rows).await);
        }
        let mut has_value: PerCall<bool> = smallvec![false; calls.len()];
        for run in rows.runs_of_one_type() {
            let run_has_value = self.aggregate_calls(state, slot, calls, &run).await;
            has_value
                .iter_mut()
                .zip(run_has_value)
                .for_each(|(has_value, run_has_value)| *has_value |= run_has_value);
        }
        Ok(has_value)
    }

    /// Aggregates rows that lie in one window and have a single type per field. Returns, for each of `calls`,
    /// whether the rows had a value.
    async fn aggregate_calls(
        &self,
        state: &mut AggregationState,
        slot: usize,
        calls: &[usize],
        rows: &Rows,
    ) -> PerCall<bool> {
        let finder = rows.finder();
        let mut has_value = PerCall::with_capacity(calls.len());
        for call in calls {
            self.sources.yield_budget.consume(CALL_NS + VALUE_NS * rows.len() as u64).await;
            let Output::Field { field_index, as_type, cast } =
                &self.projection.outputs[self.calls[*call].column]
            else {
                has_value.push(false);
                continue;
            };
            let name = &self.projection.fields[*field_index];
            let stored = finder.position(name).map(|at| &rows.columns[at]);
            let column = stored.and_then(|column| {
                if column.field_type() == *as_type {
                    Some(Cow::Borrowed(column))
                } else {
                    convert_column(column.clone(), *as_type, *cast).map(Cow::Owned)
                }
            });
            if let Some(column) = column.as_deref().filter(|_| self.calls[*call].kind.is_sketch()) {
                let yield_budget = &self.sources.yield_budget;
                Box::pin(state.table.add_to_sketch(*call, &rows.times, column, yield_budget)).await;
            }
            has_value.push(column.is_some_and(|column| {
                state.table.add_call_rows(slot, *call, &rows.times, &column);
                kernel::first_present(column.present.as_ref(), 0..column.len()).is_some()
            }));
        }
        has_value
    }

    /// Evaluates a call from the statistics of a block that fits in one window.
    fn apply_stats(
        &self,
        state: &mut AggregationState,
        slot: usize,
        call: usize,
        unread: &UnreadBlock,
    ) -> StatsOutcome {
        let PartialCall { column, kind } = self.calls[call];
        let Output::Field { field_index, as_type, cast } = &self.projection.outputs[column] else {
            return StatsOutcome::Skip;
        };
        let block = &unread.block;
        let stats = match self.sources.column_stats(block, &self.projection.fields[*field_index]) {
            None => return StatsOutcome::Read,
            Some(None) => return StatsOutcome::Skip,
            Some(Some(stats)) => stats,
        };
        if stats.count == 0 {
            return StatsOutcome::Skip;
        }
        if stats.field_type != *as_type {
            let empty = crate::model::Column::empty(stats.field_type);
            return match convert_column(empty, *as_type, *cast) {
                None => StatsOutcome::Skip,
                Some(_) if kind == PartialKind::Count => {
                    state.table.add_count(slot, call, stats.count as u64);
                    StatsOutcome::Applied
                }
                Some(_) => StatsOutcome::Read,
            };
        }
        let ColumnStats { count, min, max, sum, first, last, .. } = stats;
        let (earliest, latest) = (block.time_min, block.time_max);
        let has_no_nulls = count == block.rows;
        match kind {
            PartialKind::Moments
            | PartialKind::Values
            | PartialKind::Segments
            | PartialKind::Sketch
            | PartialKind::SketchUnion => StatsOutcome::Read,
            PartialKind::Count => {
                state.table.add_count(slot, call, count as u64);
                StatsOutcome::Applied
            }
            PartialKind::Sum => {
                if let Some(Value::Float(sum)) = sum {
                    state.table.add_float_sum(slot, call, sum);
                } else if let Some(sum) = exact_integer_sum(count, min, max, sum) {
                    state.table.add_integer_sum(slot, call, sum);
                } else {
                    return StatsOutcome::Read;
                }
                StatsOutcome::Applied
            }
            PartialKind::Min | PartialKind::Max => {
                let value = if kind == PartialKind::Min { min } else { max };
                match value {
                    None => StatsOutcome::Read,
                    Some(value) if state.table.could_win(slot, call, &value, earliest, latest) => {
                        StatsOutcome::Extreme(value)
                    }
                    Some(_) => StatsOutcome::Skip,
                }
            }
            PartialKind::First | PartialKind::Last => {
                let (value, time) =
                    if kind == PartialKind::First { (first, earliest) } else { (last, latest) };
                if !state.table.could_win_at(slot, call, earliest, latest) {
                    return StatsOutcome::Skip;
                }
                match value {
                    Some(value) if has_no_nulls => {
                        state.table.offer(slot, call, time, &value);
                        StatsOutcome::Applied
                    }
                    _ => StatsOutcome::Read,
                }
            }
        }
    }
}

/// Returns the sum of a block's integers, of which the statistics have only the lowest 64 bits. Returns
/// `None` if the minimum and maximum are too far apart to determine the other bits.
fn exact_integer_sum(
    count: usize,
    min: Option<Value>,
    max: Option<Value>,
    sum: Option<Value>,
) -> Option<i128> {
    let widen = |value: Option<Value>| match value? {
        Value::Integer(value) => Some(i128::from(value)),
        Value::Unsigned(value) => Some(i128::from(value)),
        _ => None,
    };
    let (lowest, highest) = (widen(min)? * count as i128, widen(max)? * count as i128);
    (highest - lowest < 1 << 64).then_some(kernel::restore_sum(widen(sum)? as u64, lowest))
}

fn sorted_set(indexes: impl Iterator<Item = usize>) -> PerCall<usize> {
    let mut indexes: PerCall<usize> = indexes.collect();
    indexes.sort_unstable();
    indexes.dedup();
    indexes
}

/// Returns whether a later block's minimum or maximum beats the current one. The earlier block wins ties.
fn is_better(kind: PartialKind, new: &Value, current: &Value) -> bool {
    use std::cmp::Ordering;
    let order = match (new, current) {
        (Value::Float(new), Value::Float(current)) => new.partial_cmp(current),
        (Value::Integer(new), Value::Integer(current)) => Some(new.cmp(current)),
        (Value::Unsigned(new), Value::Unsigned(current)) => Some(new.cmp(current)),
        (Value::Boolean(new), Value::Boolean(current)) => Some(new.cmp(current)),
        _ => None,
    };
    order == Some(if kind == PartialKind::Min { Ordering::Less } else { Ordering::Greater })
}
