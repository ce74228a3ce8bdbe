//! Decodes *inline* blocks, which are small enough to be stored in their index page. In a shard with millions
//! of short series nearly every block is inline, and a compaction processes each of them.
//!
//! A *plain* block is an inline block whose columns all share the same timestamps (one column group) and have
//! no nulls and no statistics. Its chunk table is just the encoded length of each column (see `block.rs`), so
//! its rows can be appended to existing columns without intermediate allocations.

use super::block::{ColumnLayout, STATISTICS_ROWS_MIN};
use super::index::BlockEntry;
use crate::codec::varint::{take_bytes, take_count};
use crate::codec::{DecodeError, append_column, timestamp};
use crate::data::Column;

/// An inline block with one group, no nulls and no statistics.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PlainBlock<'a> {
    pub columns: &'a [ColumnLayout],
    entry: &'a BlockEntry,
}

impl BlockEntry {
    /// Returns the block as a [`PlainBlock`] if it qualifies.
    pub(crate) fn plain(&self) -> Option<PlainBlock<'_>> {
        let columns = self.layout().only_group()?;
        let is_plain = self.is_inline
            && (self.rows as usize) < STATISTICS_ROWS_MIN
            && columns.iter().all(|column| !column.is_nullable);
        is_plain.then_some(PlainBlock { columns, entry: self })
    }
}

impl PlainBlock<'_> {
    /// Appends the block's rows to `times` and `columns`, which must match [`Self::columns`] in order and
    /// type.
    pub(crate) fn append_to<'c>(
        &self,
        times: &mut Vec<i64>,
        columns: impl Iterator<Item = &'c mut Column>,
    ) -> Result<(), DecodeError> {
        let entry = self.entry;
        let rows = entry.rows as usize;
        let mut table = entry.table_bytes();
        let max_length = table.len();
        let times_length = take_count(&mut table, max_length)?;
        let mut data = table;
        for _ in self.columns {
            take_count(&mut data, max_length)?;
        }
        timestamp::decode(take_bytes(&mut data, times_length)?, rows, entry.min_time, entry.max_time, times)?;
        for (layout, column) in self.columns.iter().zip(columns) {
            let length = take_count(&mut table, max_length)?;
            let bytes = take_bytes(&mut data, length)?;
            append_column(bytes, rows, layout.field_type, &mut column.data)?;
        }
        if data.is_empty() {
            Ok(())
        } else {
            Err(DecodeError("the chunk sizes do not add up to the block length"))
        }
    }
}
