//! Merges the sources of a series that overlap or have tombstones. Newer files and the cache override older
//! files, and deleted rows are removed.
//!
//! Each source (a TSM file or a shard's cache) that contains the series provides one *input*: a sequence of
//! non-overlapping blocks in time order. [`Merge::next`] picks the input with the earliest next row:
//! 1. If its block ends before every other input begins and no tombstone overlaps it, the block is returned
//!    unread. The caller can use its statistics, read only some columns, or skip it.
//! 2. Otherwise the overlapping inputs are read and merged, up to the time at which the first of their blocks
//!    ends.
//!
//! To *list* an input's blocks is to fetch their time ranges from the file's index without reading their
//! data. This happens only when the cursor reaches the file's time range.
//!
//! Inputs are ordered from oldest to newest. For equal timestamps, the newer input's field wins. If rows have
//! versions (the write's hybrid logical clock timestamp and node ID), the higher version wins instead.
//!
//! A descending cursor returns items in reverse order, but the rows within an item are always ascending.

use tidemark_model::TimeRange;

use crate::compact::ordering::merge_rows;
use crate::compact::tombstone::Mask;
use crate::data::{Rows, split_for_merge};
use crate::disk::Disk;
use crate::error::Result;
use crate::scan::context::directed_time;
use crate::scan::source::{BlockList, LimitHint, SeriesLocation, Sources, UnreadBlock};

/// With more sources than this, a cursor has inputs only for those that it has reached and not yet passed.
const EAGER_INPUTS_MAX: usize = 16;

/// Iterates over one series of a scan. Holds at most one decoded block per input.
pub(super) struct Merge {
    inputs: Vec<CursorInput>,
    /// The sources that have no input yet, with the one that starts first at the end.
    waiting: Vec<(TimeRange, SeriesLocation)>,
    /// The time range left to read. [`Merge::advance_past`] narrows it.
    time: TimeRange,
    descending: bool,
    /// A hint for how many rows the caller will need.
    rows_hint: usize,
    /// A stack of batches to merge and return before anything else, with the next batch on top. Each batch
    /// holds the rows of several inputs, in input order.
    pending_merges: Vec<Vec<Rows>>,
}

struct CursorInput {
    location: SeriesLocation,
    /// A time range that contains all remaining rows of this input. It is used instead of the blocks' ranges
    /// until they are listed.
    span: TimeRange,
    /// The listed blocks that have not been read, the next one last. `None` until `span` is listed.
    blocks: Option<BlockList>,
    /// The time range of the blocks that the last listing omitted. They are listed once `blocks` is
    /// exhausted.
    unlisted: Option<TimeRange>,
    /// Whether blocks have been listed at least once. Only the first listing is limited by `rows_hint`.
    was_listed: bool,
    /// The unconsumed rows of the most recently read block.
    head: Option<Rows>,
    /// The tombstones that apply to this series in this input's source.
    tombstones: Vec<Mask>,
}

impl CursorInput {
    #[inline]
    fn new((span, location): (TimeRange, SeriesLocation)) -> Self {
        Self {
            location,
            span,
            blocks: None,
            unlisted: None,
            was_listed: false,
            head: None,
            tombstones: Vec::new(),
        }
    }

    /// Returns the first and last timestamp of the next block, mapped by [`directed_time`], or `None` if the
    /// input is exhausted.
    fn extent(&self, time: TimeRange, descending: bool) -> Option<(i64, i64)> {
        let (first, last) = if let Some(rows) = &self.head {
            (*rows.times.first()?, *rows.times.last()?)
        } else if let Some(blocks) = &self.blocks {
            let block = blocks.last()?;
            (block.time_min.max(time.start), block.time_max.min(time.end - 1))
        } else {
            (self.span.start.max(time.start), (self.span.end - 1).min(time.end - 1))
        };
        Some(if descending { (!last, !first) } else { (first, last) })
    }
}

/// Returns the first time of a range in scan order, mapped by [`directed_time`].
fn directed_start(span: TimeRange, descending: bool) -> i64 {
    if descending { !(span.end - 1) } else { span.start }
}

impl Merge {
    /// Creates a cursor over the series' locations, skipping sources that do not overlap `time`. `rows_hint`
    /// is the number of rows after which the caller may stop.
    pub(super) fn new<D: Disk>(
        sources: &Sources<D>,
        locations: impl IntoIterator<Item = SeriesLocation>,
        time: TimeRange,
        descending: bool,
        rows_hint: usize,
    ) -> Self {
        let locations = locations.into_iter();
        let count = locations.size_hint().0;
        let overlapping = locations
            .map(|location| (sources.span(location.occurrence), location))
            .filter(|(span, _)| span.overlaps(&time));
        let (mut inputs, mut waiting) = (Vec::new(), Vec::new());
        if count <= EAGER_INPUTS_MAX {
            inputs = Vec::with_capacity(count);
            inputs.extend(overlapping.map(CursorInput::new));
        } else {
            waiting.reserve_exact(count);
            waiting.extend(overlapping);
            waiting.sort_unstable_by_key(|(span, _)| !directed_start(*span, descending));
        }
        Self { inputs, waiting, time, descending, rows_hint, pending_merges: Vec::new() }
    }

    /// Returns a lower bound (an upper bound if descending) on the timestamps of the remaining rows, or
    /// `None` at the end.
    pub(super) async fn bound<D: Disk>(
        &mut self,
        sources: &Sources<D>,
        key: &[u8],
        fields: &[Vec<u8>],
    ) -> Result<Option<i64>> {
        if let Some(rows) = self.pending_merges.last() {
            let next_start = match self.descending {
                false => rows.iter().filter_map(|rows| rows.times.first()).min(),
                true => rows.iter().filter_map(|rows| rows.times.last()).max(),
            };
            return Ok(next_start.copied());
        }
        loop {
            let Some((input, next_start, _)) = self.next_input() else { return Ok(None) };
            if self.inputs[input].blocks.is_some() {
                return Ok(Some(directed_time(next_start, self.descending)));
            }
            self.list_blocks(input, sources, key, fields).await?;
        }
    }

    /// Returns the memory of the blocks and rows that the cursor holds. Only an input's next block can have
    /// been copied from a cache.
    pub(super) fn bytes(&self) -> u64 {
        let input_bytes = |input: &CursorInput| {
            let blocks = input.blocks.as_ref().and_then(|blocks| blocks.split_last());
            blocks.map_or(0, |(next, later)| next.memory_bytes() + size_of_val(later))
                + input.head.as_ref().map_or(0, Rows::bytes)
        };
        let pending = self.pending_merges.iter().flatten().map(Rows::bytes);
        self.inputs.iter().map(input_bytes).chain(pending).sum::<usize>() as u64
    }

    /// See [`UnreadBlock::drop_copy`].
    pub(super) fn drop_copies(&mut self) {
        for input in &mut self.inputs {
            if let Some(block) = input.blocks.as_mut().and_then(|blocks| blocks.last_mut()) {
                block.drop_copy(input.location.occurrence);
            }
        }
    }

    /// Returns the next item, or `None` at the end.
    pub(super) async fn next<D: Disk>(
        &mut self,
        sources: &Sources<D>,
        key: &[u8],
        fields: &[Vec<u8>],
    ) -> Result<Option<UnreadBlock>> {
        loop {
            if let Some(rows) = self.pending_merges.pop() {
                return Ok(Some(UnreadBlock::merged(
                    Box::pin(merge_rows(rows, &sources.yield_budget)).await,
                )));
            }
            let Some((input, _, block_end)) = self.next_input() else { return Ok(None) };
            let overlapping_inputs: Vec<usize> = (0..self.inputs.len())
                .filter(|other| *other != input)
                .filter(|other| {
                    let extent = self.inputs[*other].extent(self.time, self.descending);
                    extent.is_some_and(|(start, _)| start <= block_end)
                })
                .collect();
            if let Some(unlisted_input) = overlapping_inputs
                .iter()
                .chain([&input])
                .copied()
                .find(|at| self.inputs[*at].blocks.is_none())
            {
                self.list_blocks(unlisted_input, sources, key, fields).await?;
                continue;
            }
            if overlapping_inputs.is_empty() {
                if let Some(item) = self.take_non_overlapping(input) {
                    return Ok(Some(item));
                }
                self.read_head(input, sources).await?;
                if let Some(rows) = self.inputs[input].head.take() {
                    return Ok(Some(UnreadBlock::merged(rows)));
                }
                continue;
            }
            if self.rows_hint == 1
                && let Some(row) = self.take_first_row(input, &overlapping_inputs, sources)
            {
                return Ok(Some(UnreadBlock::merged(row)));
            }
            let mut merge_inputs = overlapping_inputs;
            merge_inputs.push(input);
            merge_inputs.sort_unstable();
            let mut is_all_read = true;
            for at in &merge_inputs {
                is_all_read &= self.inputs[*at].head.is_some();
                self.read_head(*at, sources).await?;
            }
            // Reading can shrink a block because of tombstones or the time range, so recheck the overlap
            // before merging.
            if is_all_read {
                self.pending_merges = self.take_up_to_horizon(&merge_inputs);
            }
        }
    }

    /// Returns the index of the input whose next row may come first, and the start and end of that input's
    /// [`CursorInput::extent`]. Also discards blocks that are no longer in the time range.
    fn next_input(&mut self) -> Option<(usize, i64, i64)> {
        let time = self.time;
        for input in &mut self.inputs {
            // Drop leading blocks that are out of range because `advance_past` narrowed the range.
            while input.head.is_none()
                && let Some(blocks) = &mut input.blocks
                && blocks
                    .last()
                    .is_some_and(|block| block.time_max < time.start || block.time_min >= time.end)
            {
                blocks.pop();
            }
            if input.head.is_none()
                && input.blocks.as_ref().is_some_and(BlockList::is_empty)
                && let Some(unlisted) = input.unlisted.take()
            {
                (input.span, input.blocks) = (unlisted, None);
            }
        }
        if !self.waiting.is_empty() {
            self.start_waiting_inputs();
        }
        self.earliest_input()
    }

    /// Drops exhausted inputs, and adds those that may have rows before the next block ends.
    #[inline(never)]
    fn start_waiting_inputs(&mut self) {
        let (time, descending) = (self.time, self.descending);
        self.inputs.retain(|input| input.extent(time, descending).is_some());
        while let Some((span, _)) = self.waiting.last()
            && self
                .earliest_input()
                .is_none_or(|(_, start, end)| directed_start(*span, descending) <= end.max(start))
            && let Some(next) = self.waiting.pop()
        {
            let at = self.inputs.partition_point(|input| input.location.occurrence < next.1.occurrence);
            self.inputs.insert(at, CursorInput::new(next));
        }
    }

    #[inline]
    fn earliest_input(&self) -> Option<(usize, i64, i64)> {
        let (time, descending) = (self.time, self.descending);
        self.inputs
            .iter()
            .enumerate()
            .filter_map(|(at, input)| input.extent(time, descending).map(|(start, end)| (at, start, end)))
            .min_by_key(|(_, start, _)| *start)
    }

    async fn list_blocks<D: Disk>(
        &mut self,
        input: usize,
        sources: &Sources<D>,
        key: &[u8],
        fields: &[Vec<u8>],
    ) -> Result<()> {
        let CursorInput { location, span, was_listed, .. } = &self.inputs[input];
        // Use the hint only for the first listing. If that was not enough, all remaining blocks may be
        // needed.
        let hint = LimitHint { rows: self.rows_hint, descending: self.descending };
        let hint = (!was_listed).then_some(hint);
        let time = TimeRange::new(self.time.start.max(span.start), self.time.end.min(span.end));
        let listed = sources.list_blocks(location, key, fields, time, hint).await?;
        let mut blocks = listed.blocks;
        if !self.descending {
            blocks.reverse();
        }
        let input = &mut self.inputs[input];
        if listed.unlisted.is_none() {
            input.location.blocks = None;
        }
        (input.blocks, input.unlisted, input.was_listed) = (Some(blocks), listed.unlisted, true);
        input.tombstones = listed.tombstones;
        Ok(())
    }

    /// Takes the next block of input `at`, which no other input overlaps, without reading it. Returns `None`
    /// if a tombstone overlaps the block or it is already decoded.
    fn take_non_overlapping(&mut self, at: usize) -> Option<UnreadBlock> {
        let time = self.time;
        let input = &mut self.inputs[at];
        if input.head.is_none()
            && let Some(block) = input.blocks.as_mut().and_then(BlockList::pop)
        {
            let span = TimeRange::new(block.time_min, block.time_max.saturating_add(1));
            if !input.tombstones.iter().any(|mask| mask.time.overlaps(&span)) {
                return Some(UnreadBlock::new(block, input.location.occurrence.position, time));
            }
            if let Some(blocks) = &mut input.blocks {
                blocks.push(block);
            }
        }
        None
    }

    /// Returns only the first row of an input's next block, if that row is known without reading the block
    /// and all `others` start later.
    fn take_first_row<D: Disk>(&mut self, at: usize, others: &[usize], sources: &Sources<D>) -> Option<Rows> {
        let start_time =
            |at: usize| self.inputs[at].extent(self.time, self.descending).map(|extent| extent.0);
        let first = start_time(at)?;
        if others.iter().any(|other| start_time(*other).is_none_or(|start_time| start_time <= first)) {
            return None;
        }
        let (input, time) = (&self.inputs[at], directed_time(first, self.descending));
        let block = input.blocks.as_ref().filter(|_| input.head.is_none())?.last()?;
        let is_edge = time == if self.descending { block.time_max } else { block.time_min };
        if !is_edge || input.tombstones.iter().any(|mask| mask.time.contains(time)) {
            return None;
        }
        let row = sources.edge_row(block, self.descending)?;
        self.advance_past(time);
        Some(row)
    }

    /// Narrows the time range to the rows after `time` in the cursor's direction.
    fn advance_past(&mut self, time: i64) {
        if self.descending {
            self.time.end = time;
        } else {
            self.time.start = time.saturating_add(1);
        }
    }

    /// Reads the input's next block into `head`, unless `head` is already set. `head` stays `None` if all of
    /// the block's rows are deleted or out of range.
    async fn read_head<D: Disk>(&mut self, at: usize, sources: &Sources<D>) -> Result<()> {
        let input = &mut self.inputs[at];
        if input.head.is_some() {
            return Ok(());
        }
        let Some(block) = input.blocks.as_mut().and_then(BlockList::pop) else { return Ok(()) };
        let mut rows = sources.read_to_merge(&block).await?;
        rows.retain_range(self.time);
        let input = &mut self.inputs[at];
        input.tombstones.iter().for_each(|mask| mask.apply(&mut rows));
        input.head = (!rows.is_empty()).then_some(rows);
        Ok(())
    }

    /// Takes the decoded rows (`head`) of these inputs, up to the *horizon*: the earliest time at which one
    /// of the heads ends. Splits the rows into batches that are small enough to merge, and returns the
    /// batches in reverse scan order. All inputs must overlap the input that starts first.
    fn take_up_to_horizon(&mut self, inputs: &[usize]) -> Vec<Vec<Rows>> {
        let descending = self.descending;
        let horizon = inputs
            .iter()
            .filter_map(|at| self.inputs[*at].extent(self.time, descending).map(|(_, end)| end))
            .min()
            .expect("BUG: inputs to merge must have rows");
        let mut rows_to_merge = Vec::with_capacity(inputs.len());
        for at in inputs {
            let input = &mut self.inputs[*at];
            let Some(rows) = input.head.take() else { continue };
            let (prefix, remainder) = split(rows, directed_time(horizon, descending), descending);
            input.head = (!remainder.is_empty()).then_some(remainder);
            if !prefix.is_empty() {
                rows_to_merge.push(prefix);
            }
        }
        let mut parts = split_for_merge(rows_to_merge);
        parts.retain(|part| !part.is_empty());
        if !descending {
            parts.reverse();
        }
        parts
    }
}

/// Splits rows into those up to and including `horizon` in the scan direction, and the rest.
fn split(rows: Rows, horizon: i64, descending: bool) -> (Rows, Rows) {
    let at = rows.times.partition_point(|time| if descending { *time < horizon } else { *time <= horizon });
    let (low, high) = split_at_row(rows, at);
    if descending { (high, low) } else { (low, high) }
}

fn split_at_row(rows: Rows, at: usize) -> (Rows, Rows) {
    let length = rows.len();
    if at == 0 {
        return (Rows::default(), rows);
    }
    if at == length {
        return (rows, Rows::default());
    }
    (rows.slice(0, at), rows.slice(at, length))
}
