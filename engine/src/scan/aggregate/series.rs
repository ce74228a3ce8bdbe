//! Adds series to a [`PartialTable`]. A *call* is one aggregate function in the query, such as `sum(value)`.
//!
//! Each series is read from its cursor in time order. A block that overlaps no other block and fits in one
//! window is aggregated from its statistics where possible, and only the columns that are still needed are
//! decoded. Two more optimizations avoid reads:
//! * For `min` and `max`, statistics give the value but not its timestamp. Only the best block of each window
//!   is read to find the timestamp, after the series' other blocks in that window have been compared.
//! * Without `GROUP BY time`, `first` scans from the start of the series and `last` from the end. The scan
//!   stops as soon as every call has a value or cannot beat the value from another series of the tag set.

use tidemark_model::{TimeRange, Value};

use super::numbering::TagSetNumbers;
use crate::data::{Column, Window};
use crate::disk::Disk;
use crate::error::Result;
use crate::scan::budget::Budget;
use crate::scan::context::ReadContext;
use crate::scan::cursor::advance;
use crate::scan::partial::PartialTable;
use crate::scan::projection::{Output, OutputRows, Projection, SeriesProjection, convert_column, view_as};
use crate::scan::request::{PartialCall, PartialKind};
use crate::scan::rows::Buffers;
use crate::scan::source::{Block, BlockStatistics, LimitHint, StoredRows, UNCHARGED_BYTES_MAX, UnreadBlock};
use crate::scan::tag_sets::{TagSets, next_series};
use crate::scan::window::BlockWindows;
use crate::tsm::Statistics;

/// Computes partial aggregates. One per scan.
pub(super) struct Aggregator {
    pub table: PartialTable,
    pub reserved_bytes: u64,
    calls: Vec<PartialCall>,
    /// The `GROUP BY time` interval. If `None`, the whole time range is one window.
    window: Option<Window>,
    /// Whether block statistics can replace the rows for any of the calls.
    uses_statistics: bool,
    has_sketches: bool,
    /// Whether all calls are `min` or `max`, over one window.
    seeks_extremes: bool,
    /// How each series is read: whole (`None`), or from one end for the calls of `first` or of `last`.
    sweeps: Vec<Option<PartialKind>>,
    block_windows: BlockWindows,
    /// The calls that the current series can still change.
    open_calls: Vec<usize>,
    /// The calls for which the current block must be read, and their fields.
    to_read: Vec<usize>,
    fields: Vec<usize>,
    /// For each `min` or `max` call, the best block so far of the current series and window.
    deferred: Vec<Option<Candidate>>,
    /// The slot of that window, if there is such a block.
    deferred_slot: Option<usize>,
}

/// An unread block that may contain a window's minimum or maximum.
struct Candidate {
    /// The block's minimum or maximum, from its statistics.
    value: Value,
    unread: UnreadBlock,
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
const CALL_NS: u64 = 30;
/// Cost in nanoseconds of evaluating a call from block statistics.
const STATS_NS: u64 = 30;

impl Aggregator {
    pub(super) fn new(
        projection: &Projection,
        time: TimeRange,
        window: Option<Window>,
        calls: &[PartialCall],
    ) -> Self {
        let ends = [PartialKind::First, PartialKind::Last];
        let sweeps = match window.is_none() && calls.iter().all(|call| ends.contains(&call.kind)) {
            true => ends
                .into_iter()
                .filter(|kind| calls.iter().any(|call| call.kind == *kind))
                .map(Some)
                .collect(),
            false => vec![None],
        };
        Self {
            table: PartialTable::new(window, time.start, calls, &projection.types),
            reserved_bytes: 0,
            calls: calls.to_vec(),
            window,
            uses_statistics: !projection.has_derivations()
                && !calls.iter().all(|call| call.kind.has_summary()),
            has_sketches: calls.iter().any(|call| call.kind.is_sketch()),
            seeks_extremes: window.is_none()
                && calls.iter().all(|call| matches!(call.kind, PartialKind::Min | PartialKind::Max)),
            sweeps,
            block_windows: BlockWindows::default(),
            open_calls: (0..calls.len()).collect(),
            to_read: Vec::new(),
            fields: Vec::new(),
            deferred: Vec::new(),
            deferred_slot: None,
        }
    }

    /// Adds the current series of `tag_sets` to the table's selected tag set or, with `numbers`, each to its
    /// own. Returns false if those do not fit in memory.
    pub(super) async fn add_series<D: Disk>(
        &mut self,
        context: &ReadContext<'_, D>,
        tag_sets: &mut TagSets<D>,
        mut numbers: Option<&mut TagSetNumbers>,
        Buffers { reader, batch }: &mut Buffers,
    ) -> Result<bool> {
        let (ReadContext { sources, projection, budget, .. }, cursor) = (context, &mut reader.cursor);
        while let Some(matched) = next_series!(tag_sets, sources) {
            let Some(series) = projection.for_series(matched.key) else { continue };
            if let Some(numbers) = &mut numbers {
                self.table.select(numbers.number_of(matched.key));
            }
            for sweep in 0..self.sweeps.len() {
                let end = self.sweeps[sweep];
                let (time, mut limit) =
                    end.map_or((context.time, LimitHint::NONE), |kind| self.begin_at_end(context.time, kind));
                cursor.open(sources, matched.locations, time, limit);
                while !self.open_calls.is_empty() && advance!(cursor, context, matched.key) {
                    let unread = cursor.block();
                    if !projection.may_pass(&series, sources, &unread.block)
                        || self.is_outdone(context, unread)
                    {
                        unread.finish();
                        continue;
                    }
                    let slot = self.slot_for_statistics(context, &series, unread);
                    if slot.is_some() && self.deferred_slot.is_some_and(|deferred| Some(deferred) != slot) {
                        self.read_deferred(context, &mut batch.stored).await?;
                    }
                    if let Some(slot) = slot
                        && self.add_statistics(context, slot, unread)
                    {
                        if !self.to_read.is_empty() {
                            self.read_calls(context, slot, unread, &mut batch.stored).await?;
                            batch.was_large |= batch.stored.bytes() > UNCHARGED_BYTES_MAX;
                        }
                        unread.finish();
                    } else {
                        if context.try_read(&series, unread, limit, batch)?.is_none() {
                            Box::pin(context.read(&series, unread, limit, batch)).await?;
                        }
                        limit.rows = usize::MAX;
                        self.add_rows(context, &batch.rows);
                        if self.has_sketches && !batch.rows.is_empty() {
                            Box::pin(self.add_to_sketches(context, &batch.rows)).await;
                        }
                    }
                    if numbers.is_none() {
                        self.reserve(budget)?;
                    }
                }
            }
            if self.deferred_slot.is_some() {
                self.read_deferred(context, &mut batch.stored).await?;
            }
            if numbers
                .as_ref()
                .is_some_and(|it| !it.reserve(budget, &mut self.reserved_bytes, self.table.bytes()))
            {
                return Ok(false);
            }
        }
        Ok(true)
    }

    #[inline]
    fn reserve(&mut self, budget: &Budget) -> Result<()> {
        match self.table.bytes() as u64 {
            bytes if bytes == self.reserved_bytes => Ok(()),
            bytes if self.table.has_summaries() => budget.resize_optional(&mut self.reserved_bytes, bytes),
            bytes => budget.resize(&mut self.reserved_bytes, bytes),
        }
    }

    /// Returns whether a call needs only one value of each series.
    #[inline]
    fn reads_ends(&self) -> bool {
        self.sweeps[0].is_some()
    }

    /// Opens the calls of `first` or `last`. Returns the part of `time` in which a value can win or tie.
    fn begin_at_end(&mut self, time: TimeRange, kind: PartialKind) -> (TimeRange, LimitHint) {
        self.open_calls.clear();
        self.open_calls.extend((0..self.calls.len()).filter(|call| self.calls[*call].kind == kind));
        let (slot, descending) = (self.table.get_or_create_slot(time.start), kind == PartialKind::Last);
        let selected = self.open_calls.iter().map(|call| self.table.selected_time(slot, *call));
        let time = match descending {
            true => TimeRange { start: selected.min().flatten().unwrap_or(time.start), ..time },
            false => TimeRange {
                end: selected.map(|it| it.map_or(time.end, |it| it + 1)).fold(time.start, i64::max),
                ..time
            },
        };
        (time, LimitHint { rows: 1, descending })
    }

    #[inline]
    fn add_rows<D: Disk>(&mut self, context: &ReadContext<'_, D>, rows: &OutputRows) {
        context
            .sources
            .yield_budget
            .record((CALL_NS + VALUE_NS * rows.len() as u64) * self.calls.len() as u64);
        if !self.reads_ends() {
            self.table.add_rows(&rows.times, &rows.columns);
        } else if !rows.is_empty() {
            let slot = self.table.get_or_create_slot(context.time.start);
            self.open_calls.retain(|call| {
                let column = &rows.columns[self.calls[*call].column];
                self.table.add_call_rows(slot, *call, &rows.times, column);
                !column.has_values()
            });
        }
    }

    async fn add_to_sketches<D: Disk>(&mut self, context: &ReadContext<'_, D>, rows: &OutputRows) {
        for (at, call) in self.calls.iter().enumerate().filter(|(_, call)| call.kind.is_sketch()) {
            self.table
                .add_to_sketch(at, &rows.times, &rows.columns[call.column], &context.sources.yield_budget)
                .await;
        }
    }

    /// Returns whether the statistics of a block show that its rows within the time range change no extreme.
    #[inline]
    fn is_outdone<D: Disk>(&mut self, context: &ReadContext<'_, D>, unread: &UnreadBlock) -> bool {
        if !self.seeks_extremes || unread.is_whole() {
            return false;
        }
        let Some(known) = context.sources.statistics(&unread.block) else { return false };
        context.sources.yield_budget.record(STATS_NS * (4 + self.calls.len() as u64));
        let slot = self.table.get_or_create_slot(context.time.start);
        let bound = |call: &PartialCall| {
            let (field, as_type) = context.projection.stored_field(call.column)?;
            let column = known.column(field).filter(|column| column.field_type() == as_type)?;
            Some(known.of(column)?.extreme(call.kind == PartialKind::Max))
        };
        let TimeRange { start, end } = unread.time;
        self.calls.iter().enumerate().all(|(at, call)| {
            bound(call).is_some_and(|value| !self.table.could_win(slot, at, &value, start, end - 1))
        })
    }

    /// Returns the slot of a block whose rows all count, and are all in one window.
    #[inline]
    fn slot_for_statistics<D: Disk>(
        &mut self,
        context: &ReadContext<'_, D>,
        series: &SeriesProjection,
        unread: &UnreadBlock,
    ) -> Option<usize> {
        if !self.uses_statistics || series.filter().is_some() || !unread.is_whole() {
            return None;
        }
        let start = match self.window {
            Some(window) => {
                self.block_windows.common_start(window, unread.block.time_min, unread.block.time_max)?
            }
            None => context.time.start,
        };
        Some(self.table.get_or_create_slot(start))
    }

    /// Evaluates the open calls from a block's statistics, and leaves the others in `to_read`. Returns false
    /// if the block has no statistics.
    fn add_statistics<D: Disk>(
        &mut self,
        context: &ReadContext<'_, D>,
        slot: usize,
        unread: &UnreadBlock,
    ) -> bool {
        let Some(known) = context.sources.statistics(&unread.block) else { return false };
        context.sources.yield_budget.record(STATS_NS * (4 + self.open_calls.len() as u64));
        self.to_read.clear();
        let (mut open_calls, reads_ends) = (std::mem::take(&mut self.open_calls), self.reads_ends());
        open_calls.retain(|&call| {
            match self.apply_statistics(context.projection, slot, call, &unread.block, &known) {
                StatsOutcome::Skip => {}
                StatsOutcome::Applied => return !reads_ends,
                StatsOutcome::Extreme(value) => self.defer(slot, call, value, unread),
                StatsOutcome::Read => self.to_read.push(call),
            }
            true
        });
        self.open_calls = open_calls;
        true
    }

    fn defer(&mut self, slot: usize, call: usize, value: Value, unread: &UnreadBlock) {
        self.deferred.resize_with(self.calls.len(), || None);
        if self.deferred[call]
            .as_ref()
            .is_none_or(|best| is_better(self.calls[call].kind, &value, &best.value))
        {
            self.deferred[call] = Some(Candidate { value, unread: unread.clone() });
            self.deferred_slot = Some(slot);
        }
    }

    /// Reads the deferred blocks, except where the window has a better value by now.
    async fn read_deferred<D: Disk>(
        &mut self,
        context: &ReadContext<'_, D>,
        stored: &mut StoredRows,
    ) -> Result<()> {
        let Some(slot) = self.deferred_slot.take() else { return Ok(()) };
        for call in 0..self.deferred.len() {
            if let Some(Candidate { value, mut unread }) = self.deferred[call].take()
                && self.table.could_win(slot, call, &value, unread.block.time_min, unread.block.time_max)
            {
                self.to_read.clear();
                self.to_read.push(call);
                self.read_calls(context, slot, &mut unread, stored).await?;
            }
        }
        Ok(())
    }

    /// Aggregates a whole block for the calls in `to_read`, and decodes only their columns.
    async fn read_calls<D: Disk>(
        &mut self,
        context: &ReadContext<'_, D>,
        slot: usize,
        unread: &mut UnreadBlock,
        stored: &mut StoredRows,
    ) -> Result<()> {
        let (sources, output) =
            (context.sources, |call: usize| &context.projection.outputs[self.calls[call].column]);
        self.fields.clear();
        self.fields.extend(self.to_read.iter().filter_map(|call| output(*call).field_index()));
        self.fields.sort_unstable();
        self.fields.dedup();
        while !sources.try_read(unread, &self.fields, LimitHint::NONE, stored)? {
            Box::pin(sources.load(unread, &self.fields)).await?;
        }
        let times = &stored.times;
        for &call in self.to_read.iter().filter(|_| !times.is_empty()) {
            sources.yield_budget.consume(CALL_NS + VALUE_NS * times.len() as u64).await;
            let Output::Field { field_index, as_type, cast } = *output(call) else { continue };
            let Some(column) = view_as(&stored.columns[field_index], as_type, cast) else { continue };
            if self.calls[call].kind.is_sketch() {
                Box::pin(self.table.add_to_sketch(call, times, &column, &sources.yield_budget)).await;
            }
            self.table.add_call_rows(slot, call, times, &column);
        }
        if self.reads_ends() {
            // The statistics have shown that each of these columns has a value.
            self.open_calls.retain(|call| self.to_read.binary_search(call).is_err());
        }
        Ok(())
    }

    /// Evaluates a call from the statistics of a block that fits in one window.
    #[inline]
    fn apply_statistics(
        &mut self,
        projection: &Projection,
        slot: usize,
        call: usize,
        block: &Block,
        known: &BlockStatistics<'_>,
    ) -> StatsOutcome {
        let (PartialCall { column, kind }, table) = (self.calls[call], &mut self.table);
        let Output::Field { field_index, as_type, cast } = projection.outputs[column] else {
            return StatsOutcome::Skip;
        };
        let Some(column) = known.column(field_index).filter(|column| column.count > 0) else {
            return StatsOutcome::Skip;
        };
        let (is_converted, earliest, latest) =
            (column.field_type() != as_type, block.time_min, block.time_max);
        if is_converted && convert_column(Column::empty(column.field_type()), as_type, cast).is_none() {
            return StatsOutcome::Skip;
        }
        match kind {
            PartialKind::Count => table.add_count(slot, call, column.count as u64),
            _ if is_converted => return StatsOutcome::Read,
            PartialKind::Sum => match known.of(column) {
                Some(Statistics::Float(floats)) => table.add_float_sum(slot, call, floats.sum),
                Some(other) if let Some(sum) = other.exact_integer_sum(column.count) => {
                    table.add_integer_sum(slot, call, sum)
                }
                _ => return StatsOutcome::Read,
            },
            PartialKind::Min | PartialKind::Max => {
                return match known.of(column).map(|it| it.extreme(kind == PartialKind::Max)) {
                    None => StatsOutcome::Read,
                    Some(value) if table.could_win(slot, call, &value, earliest, latest) => {
                        StatsOutcome::Extreme(value)
                    }
                    Some(_) => StatsOutcome::Skip,
                };
            }
            PartialKind::First | PartialKind::Last => match known.edge(column, kind == PartialKind::Last) {
                _ if !table.could_win_at(slot, call, earliest, latest) => return StatsOutcome::Skip,
                Some(value) => {
                    table.offer(slot, call, if kind == PartialKind::Last { latest } else { earliest }, &value)
                }
                None => return StatsOutcome::Read,
            },
            _ => return StatsOutcome::Read,
        }
        StatsOutcome::Applied
    }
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
