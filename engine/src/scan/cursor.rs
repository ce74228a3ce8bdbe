//! Reads selected columns of one series in time order. Newer files and the cache override older files, and
//! deleted rows are removed.
//!
//! Each occurrence of the series in a source (a file or a shard's cache) is a cursor input: a sequence of
//! non-overlapping blocks in time order. [`Cursor::next`] picks the input with the earliest next row:
//! 1. If its block ends before every other input begins and no tombstone overlaps it, the block is returned
//!    unread. The caller can use its statistics, read only some columns, or skip it.
//! 2. Otherwise the overlapping inputs are read and merged, up to the time at which the first of their blocks
//!    ends.
//!
//! An input's blocks are listed from the file's index only when the cursor reaches the file's time range.
//! Inputs are ordered from oldest to newest. For equal timestamps the newer input's field wins or, if rows
//! have versions, the higher version.
//!
//! A descending cursor returns items in reverse order, but the rows within an item are always ascending.

use std::collections::VecDeque;

use super::source::{Block, First, Found, Occurrence, Sources};
use crate::compact::ordering::merged;
use crate::compact::tombstone::Mask;
use crate::disk::Disk;
use crate::error::Result;
use crate::model::{Rows, TimeRange, in_parts};

/// The next part of a series, returned by [`Cursor::next`].
pub enum Piece {
    /// A block that no other source or tombstone overlaps. Read it with [`Cursor::read`].
    Unread(Unread),
    /// Rows within the time range that are not deleted. Never empty.
    Rows(Rows),
}

/// A block that has not been read yet. See [`CursorItem::Unread`].
pub struct Unread {
    pub occurrence: Occurrence,
    pub block: Block,
    /// True if all of the block's rows are within the cursor's time range.
    pub is_whole: bool,
}

/// Iterates over one series of a scan. Holds at most one decoded block per input.
pub struct Cursor {
    lanes: Vec<Lane>,
    time: TimeRange,
    descending: bool,
    /// A hint for how many rows the caller will need.
    rows_wanted: usize,
    /// A stack of batches to merge and return before anything else, with the next batch on top. Each batch
    /// holds the rows of several inputs, in input order.
    overlapping: Vec<Vec<Rows>>,
}

struct Lane {
    found: Found,
    /// Contains all remaining rows. Narrows as blocks are listed.
    span: TimeRange,
    blocks: Option<VecDeque<Block>>,
    /// The time range of the blocks that the last listing omitted. They are listed once `blocks` is
    /// exhausted.
    older: Option<TimeRange>,
    is_listed_before: bool,
    /// The unconsumed rows of the most recently read block.
    head: Option<Rows>,
    /// The deletes that apply to this input's source.
    removed: Vec<Mask>,
}

/// Maps a timestamp to a sort key that ascends in the scan direction. The mapping is its own inverse.
#[inline]
fn directed(time: i64, descending: bool) -> i64 {
    if descending { !time } else { time }
}

impl Lane {
    /// Returns the directed time bounds of the next block, or `None` if the input is exhausted.
    fn extent(&self, time: TimeRange, descending: bool) -> Option<(i64, i64)> {
        let (first, last) = if let Some(rows) = &self.head {
            (*rows.times.first()?, *rows.times.last()?)
        } else if let Some(blocks) = &self.blocks {
            let block = blocks.front()?;
            (block.time_min.max(time.start), block.time_max.min(time.end - 1))
        } else {
            (self.span.start.max(time.start), (self.span.end - 1).min(time.end - 1))
        };
        Some(if descending { (!last, !first) } else { (first, last) })
    }
}

impl Cursor {
    /// Creates a cursor, skipping occurrences outside `time`. `rows_hint` is the number of rows after which
    /// the caller may stop.
    pub fn new<D: Disk>(
        sources: &Sources<D>,
        occurrences: impl IntoIterator<Item = Found>,
        time: TimeRange,
        descending: bool,
        rows_wanted: usize,
    ) -> Self {
        let lanes = occurrences
            .into_iter()
            .map(|found| (sources.span(found.occurrence), found))
            .filter(|(span, _)| span.overlaps(&time))
            .map(|(span, found)| Lane {
                found,
                span,
                blocks: None,
                older: None,
                is_listed_before: false,
                head: None,
                removed: Vec::new(),
            })
            .collect();
        Self { lanes, time, descending, rows_wanted, overlapping: Vec::new() }
    }

    /// Returns a lower bound (an upper bound if descending) on the timestamps of the remaining rows, or
    /// `None` at the end.
    pub async fn bound<D: Disk>(
        &mut self,
        sources: &Sources<D>,
        key: &[u8],
        wanted: &[Vec<u8>],
    ) -> Result<Option<i64>> {
        if let Some(rows) = self.overlapping.last() {
            let near = match self.descending {
                false => rows.iter().filter_map(|rows| rows.times.first()).min(),
                true => rows.iter().filter_map(|rows| rows.times.last()).max(),
            };
            return Ok(near.copied());
        }
        loop {
            let Some((lane, near, _)) = self.nearest() else { return Ok(None) };
            if self.lanes[lane].blocks.is_some() {
                return Ok(Some(directed(near, self.descending)));
            }
            self.list(lane, sources, key, wanted).await?;
        }
    }

    /// Returns the next item, or `None` at the end.
    pub async fn next<D: Disk>(
        &mut self,
        sources: &Sources<D>,
        key: &[u8],
        wanted: &[Vec<u8>],
    ) -> Result<Option<Piece>> {
        loop {
            if let Some(rows) = self.overlapping.pop() {
                return Ok(Some(Piece::Rows(merged(rows, &sources.pace).await)));
            }
            let Some((lane, _, far)) = self.nearest() else { return Ok(None) };
            let beside: Vec<usize> = (0..self.lanes.len())
                .filter(|other| {
                    let extent = self.lanes[*other].extent(self.time, self.descending);
                    *other != lane && extent.is_some_and(|(near, _)| near <= far)
                })
                .collect();
            if let Some(unlisted) =
                beside.iter().chain([&lane]).copied().find(|at| self.lanes[*at].blocks.is_none())
            {
                self.list(unlisted, sources, key, wanted).await?;
                continue;
            }
            if beside.is_empty() {
                if let Some(piece) = self.take_alone(lane, sources, wanted).await? {
                    return Ok(Some(piece));
                }
                continue;
            }
            if self.rows_wanted == 1
                && let Some(row) = self.take_first_row(lane, &beside, sources, wanted)
            {
                return Ok(Some(Piece::Rows(row)));
            }
            let mut merging = beside;
            merging.push(lane);
            merging.sort_unstable();
            let mut is_all_read = true;
            for at in &merging {
                is_all_read &= self.lanes[*at].head.is_some();
                self.read_head(*at, sources, wanted).await?;
            }
            // Reading can shrink a block because of tombstones or the time range, so recheck the overlap
            // before merging.
            if is_all_read {
                self.overlapping = self.take_up_to_horizon(&merging);
            }
        }
    }

    /// Reads the rows of an unread block that are within the time range.
    pub async fn read<D: Disk>(
        &self,
        sources: &Sources<D>,
        unread: &Unread,
        wanted: &[Vec<u8>],
    ) -> Result<Rows> {
        let mut rows = sources.read(&unread.block, wanted).await?;
        if !unread.is_whole {
            rows.cut_to(self.time);
        }
        Ok(rows)
    }

    /// Returns a partly consumed block from [`next`](Self::next) to the cursor. Iteration continues with the
    /// rows after `resume` in the cursor's direction.
    pub fn put_back(&mut self, unread: Unread, resume: i64) {
        self.go_past(resume);
        let lane = self.lanes.iter_mut().find(|lane| lane.found.occurrence == unread.occurrence);
        if let Some(blocks) = lane.and_then(|lane| lane.blocks.as_mut()) {
            blocks.push_front(unread.block);
        }
    }

    /// Returns the input whose next row may come first, and its directed extent.
    fn nearest(&mut self) -> Option<(usize, i64, i64)> {
        let (time, descending) = (self.time, self.descending);
        for lane in &mut self.lanes {
            // Drop leading blocks that are out of range because `put_back` narrowed the range.
            while lane.head.is_none()
                && let Some(blocks) = &mut lane.blocks
                && blocks
                    .front()
                    .is_some_and(|block| block.time_max < time.start || block.time_min >= time.end)
            {
                blocks.pop_front();
            }
            if lane.head.is_none()
                && lane.blocks.as_ref().is_some_and(VecDeque::is_empty)
                && let Some(older) = lane.older.take()
            {
                (lane.span, lane.blocks) = (older, None);
            }
        }
        self.lanes
            .iter()
            .enumerate()
            .filter_map(|(at, lane)| lane.extent(time, descending).map(|(near, far)| (at, near, far)))
            .min_by_key(|(_, near, _)| *near)
    }

    async fn list<D: Disk>(
        &mut self,
        lane: usize,
        sources: &Sources<D>,
        key: &[u8],
        wanted: &[Vec<u8>],
    ) -> Result<()> {
        let Lane { found, span, is_listed_before, .. } = &self.lanes[lane];
        // Use the hint only for the first listing. If that was not enough, all remaining blocks may be
        // needed.
        let first = First { rows: self.rows_wanted, descending: self.descending };
        let first = (!is_listed_before).then_some(first);
        let time = TimeRange::new(self.time.start.max(span.start), self.time.end.min(span.end));
        let listed = sources.list(found, key, wanted, time, first).await?;
        let mut blocks = VecDeque::from(listed.blocks);
        if self.descending {
            blocks.make_contiguous().reverse();
        }
        let lane = &mut self.lanes[lane];
        if listed.older.is_none() {
            lane.found.blocks = None;
        }
        (lane.blocks, lane.older, lane.is_listed_before) = (Some(blocks), listed.older, true);
        lane.removed = listed.removed;
        Ok(())
    }

    async fn take_alone<D: Disk>(
        &mut self,
        at: usize,
        sources: &Sources<D>,
        wanted: &[Vec<u8>],
    ) -> Result<Option<Piece>> {
        let time = self.time;
        let lane = &mut self.lanes[at];
        if lane.head.is_none()
            && let Some(block) = lane.blocks.as_mut().and_then(VecDeque::pop_front)
        {
            let span = TimeRange::new(block.time_min, block.time_max.saturating_add(1));
            if !lane.removed.iter().any(|removed| removed.time.overlaps(&span)) {
                let is_whole = time.start <= span.start && span.end <= time.end;
                let block = match block.rows {
                    1 if is_whole => match block.into_rows() {
                        Ok(rows) => return Ok(Some(Piece::Rows(rows))),
                        Err(block) => block,
                    },
                    _ => block,
                };
                return Ok(Some(Piece::Unread(Unread {
                    occurrence: lane.found.occurrence,
                    block,
                    is_whole,
                })));
            }
            if let Some(blocks) = &mut lane.blocks {
                blocks.push_front(block);
            }
        }
        self.read_head(at, sources, wanted).await?;
        Ok(self.lanes[at].head.take().map(Piece::Rows))
    }

    /// Returns only the first row of an input's next block, if that row is known without reading the block
    /// and all `others` start later.
    fn take_first_row<D: Disk>(
        &mut self,
        at: usize,
        beside: &[usize],
        sources: &Sources<D>,
        wanted: &[Vec<u8>],
    ) -> Option<Rows> {
        let near = |at: usize| self.lanes[at].extent(self.time, self.descending).map(|extent| extent.0);
        let first = near(at)?;
        if beside.iter().any(|other| near(*other).is_none_or(|near| near <= first)) {
            return None;
        }
        let (lane, time) = (&self.lanes[at], directed(first, self.descending));
        let block = lane.blocks.as_ref().filter(|_| lane.head.is_none())?.front()?;
        let is_edge = time == if self.descending { block.time_max } else { block.time_min };
        if !is_edge || lane.removed.iter().any(|removed| removed.time.contains(time)) {
            return None;
        }
        let row = sources.edge(block, wanted, self.descending)?;
        self.go_past(time);
        Some(row)
    }

    /// Narrows the time range to the rows after `time` in the cursor's direction.
    fn go_past(&mut self, time: i64) {
        if self.descending {
            self.time.end = time;
        } else {
            self.time.start = time.saturating_add(1);
        }
    }

    /// Reads the input's next block into `head`, unless `head` is already set. `head` stays `None` if all of
    /// the block's rows are deleted or out of range.
    async fn read_head<D: Disk>(
        &mut self,
        at: usize,
        sources: &Sources<D>,
        wanted: &[Vec<u8>],
    ) -> Result<()> {
        let lane = &mut self.lanes[at];
        if lane.head.is_some() {
            return Ok(());
        }
        let Some(block) = lane.blocks.as_mut().and_then(VecDeque::pop_front) else { return Ok(()) };
        let mut rows = sources.read_to_merge(&block, wanted).await?;
        rows.cut_to(self.time);
        let lane = &mut self.lanes[at];
        lane.removed.iter().for_each(|removed| removed.apply(&mut rows));
        lane.head = (!rows.is_empty()).then_some(rows);
        Ok(())
    }

    /// Takes rows from the heads of these inputs, up to the time at which the first head ends, and splits
    /// them into batches that are small enough to merge. All inputs must overlap the nearest one.
    fn take_up_to_horizon(&mut self, lanes: &[usize]) -> Vec<Vec<Rows>> {
        let descending = self.descending;
        let horizon = lanes
            .iter()
            .filter_map(|at| self.lanes[*at].extent(self.time, descending).map(|(_, far)| far))
            .min()
            .expect("BUG: inputs to merge must have rows");
        let mut taken = Vec::with_capacity(lanes.len());
        for at in lanes {
            let lane = &mut self.lanes[*at];
            let Some(rows) = lane.head.take() else { continue };
            let (done, left) = split(rows, directed(horizon, descending), descending);
            lane.head = (!left.is_empty()).then_some(left);
            if !done.is_empty() {
                taken.push(done);
            }
        }
        let mut parts = in_parts(taken);
        parts.retain(|part| !part.is_empty());
        if !descending {
            parts.reverse();
        }
        parts
    }
}

/// Splits rows into those up to and including `horizon` in the scan direction, and the rest.
fn split(rows: Rows, horizon: i64, descending: bool) -> (Rows, Rows) {
    let (low, high) = if descending {
        let at = rows.times.partition_point(|time| *time < horizon);
        cut(rows, at)
    } else {
        let at = rows.times.partition_point(|time| *time <= horizon);
        cut(rows, at)
    };
    if descending { (high, low) } else { (low, high) }
}

fn cut(rows: Rows, at: usize) -> (Rows, Rows) {
    let length = rows.len();
    if at == 0 {
        return (Rows::default(), rows);
    }
    if at == length {
        return (rows, Rows::default());
    }
    let part = |start: usize, end: usize| Rows {
        times: rows.times[start..end].to_vec(),
        fields: rows.fields.clone(),
        columns: rows.columns.iter().map(|column| column.slice(start, end)).collect(),
    };
    (part(0, at), part(at, length))
}
