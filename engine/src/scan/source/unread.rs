//! The part of a block that a scan has yet to read.

use std::ops::Range;
use std::rc::Rc;

use tidemark_model::TimeRange;

use super::{Block, BlockData, LimitHint, SeriesInSource};
use crate::data::Rows;

/// A block whose rows no other source overrides and no tombstone deletes.
#[derive(Clone)]
pub(crate) struct UnreadBlock {
    pub block: Block,
    /// The rows that are left. This is within the time ranges of the block and of the scan.
    pub time: TimeRange,
    /// The position of the series in the block's source.
    position: u32,
    /// The decoded rows, if they had to be waited for.
    pub(super) loaded: Option<Rc<Rows>>,
}

impl UnreadBlock {
    #[inline]
    pub(crate) fn new(block: Block, position: u32, time: TimeRange) -> Self {
        let time = TimeRange {
            start: time.start.max(block.time_min),
            end: time.end.min(block.time_max.saturating_add(1)),
        };
        Self { block, time, position, loaded: None }
    }

    /// Presents the result of a merge as a block.
    pub(crate) fn merged(rows: Rows) -> Self {
        let (time_min, time_max) =
            rows.times.first().zip(rows.times.last()).map_or((0, -1), |(a, b)| (*a, *b));
        let block = Block { time_min, time_max, rows: rows.len(), source: 0, data: BlockData::Merged };
        let time = TimeRange::new(time_min, time_max.saturating_add(1));
        Self { block, time, position: 0, loaded: Some(Rc::new(rows)) }
    }

    /// Returns whether all rows of the block are left.
    #[inline]
    pub(crate) fn is_whole(&self) -> bool {
        self.time.start == self.block.time_min && self.time.end > self.block.time_max
    }

    #[inline]
    pub(crate) fn is_finished(&self) -> bool {
        self.time.start >= self.time.end
    }

    /// Discards the remaining rows.
    #[inline]
    pub(crate) fn finish(&mut self) {
        self.time.end = self.time.start;
    }

    /// Makes the rows within `time` unread again. Returns false if they cannot be read again.
    pub(crate) fn rewind(&mut self, time: TimeRange) -> bool {
        let is_readable = self.loaded.is_some() || !matches!(self.block.data, BlockData::Merged);
        self.time = if is_readable { time } else { self.time };
        is_readable
    }

    /// Returns the memory of the rows that have been waited for.
    pub(crate) fn loaded_bytes(&self) -> usize {
        self.loaded.as_deref().map_or(0, Rows::bytes)
    }

    /// Frees those rows if they can be read again.
    #[inline]
    pub(crate) fn unload(&mut self) {
        if !matches!(self.block.data, BlockData::Merged) {
            self.loaded = None;
        }
    }

    /// See [`Block::drop_copy`].
    pub(crate) fn drop_copy(&mut self) {
        self.block.drop_copy(SeriesInSource { source: self.block.source, position: self.position });
    }
}

impl LimitHint {
    pub(crate) const NONE: Self = Self { rows: usize::MAX, descending: false };

    /// Returns those of `rows` that the caller reads first.
    #[inline]
    pub(crate) fn narrow(self, rows: Range<usize>) -> Range<usize> {
        let count = rows.len().min(self.rows);
        if self.descending { rows.end - count..rows.end } else { rows.start..rows.start + count }
    }

    /// Returns the part of `time` that follows `first..=last` in the hint's direction.
    #[inline]
    pub(crate) fn after(self, time: TimeRange, first: i64, last: i64) -> TimeRange {
        match self.descending {
            true => TimeRange { end: first, ..time },
            false => TimeRange { start: last.saturating_add(1), ..time },
        }
    }
}
