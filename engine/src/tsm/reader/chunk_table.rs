//! Gives a scan the statistics and the cached data of a block from one decoding of its chunk table.

use std::rc::Rc;

use super::{ColumnSelection, ColumnSummary, TsmReader};
use crate::disk::Disk;
use crate::error::Result;
use crate::model::Column;
use crate::tsm::FieldId;
use crate::tsm::block::{Chunk, GroupChunks, decode_group_column, decode_times};
use crate::tsm::index::BlockEntry;

/// The selected columns of the most recently used chunk table. The buffers are reused from block to block.
/// All calls for one file must pass the same selection, and all readers must stay open while it is in use.
#[derive(Default)]
pub(crate) struct ChunkTable {
    /// The reader's address and the [`BlockEntry::id`] of the decoded block.
    block: Option<(usize, (u64, u32))>,
    groups: Vec<GroupChunks>,
    /// The offset of inline data within [`BlockEntry::table_bytes`].
    data_at: usize,
    /// Sorted by field. Empty until the statistics are needed.
    summaries: Vec<ColumnSummary>,
}

impl ChunkTable {
    fn inline_data<'b>(&self, block: &'b BlockEntry) -> &'b [u8] {
        &block.table_bytes()[self.data_at..]
    }
}

impl<D: Disk> TsmReader<D> {
    fn load_table(
        &self,
        table: &mut ChunkTable,
        block: &BlockEntry,
        selection: ColumnSelection<'_>,
    ) -> Result<()> {
        let id = Some((Rc::as_ptr(&self.inner).addr(), block.id()));
        if table.block != id {
            table.block = None;
            table.summaries.clear();
            let decoded = block.selected_chunks(|field| selection.contains(field), &mut table.groups);
            table.data_at = block.table_bytes().len() - self.or_corrupt(block.page_offset(), decoded)?.len();
            table.block = id;
        }
        Ok(())
    }

    /// Returns the [`summaries`](Self::summaries) of the selected columns, sorted by field.
    pub(crate) fn selected_summaries<'t>(
        &self,
        table: &'t mut ChunkTable,
        block: &BlockEntry,
        selection: ColumnSelection<'_>,
    ) -> Result<&'t [ColumnSummary]> {
        self.load_table(table, block, selection)?;
        if table.summaries.is_empty() {
            self.summarize(block, &table.groups, table.inline_data(block), &mut table.summaries)
                .inspect_err(|_| table.summaries.clear())?;
            table.summaries.sort_unstable_by_key(|summary| summary.field);
        }
        Ok(&table.summaries)
    }

    /// Decodes a block without I/O, passes each selected column to `visit`, and returns the timestamps.
    /// Returns `None` if the block is not in memory or has several groups.
    pub(crate) fn read_from_memory(
        &self,
        table: &mut ChunkTable,
        block: &BlockEntry,
        selection: ColumnSelection<'_>,
        mut visit: impl FnMut(FieldId, Column),
    ) -> Result<Option<Vec<i64>>> {
        if block.layout().only_group().is_none() {
            return Ok(None);
        }
        let cached = if block.is_inline { None } else { self.cached_block(block) };
        if cached.is_none() && !block.is_inline {
            return Ok(None);
        }
        self.load_table(table, block, selection)?;
        let group = &table.groups[0];
        if group.columns.is_empty() {
            return Ok(Some(Vec::new()));
        }
        let offset = if block.is_inline { block.page_offset() } else { block.data_at };
        let bytes = |chunk: &Chunk| match &cached {
            Some(cached) => self.verified_chunk(block, cached, chunk),
            None => Ok(&table.inline_data(block)[chunk.at..chunk.at + chunk.length]),
        };
        let times = self.or_corrupt(offset, decode_times(group, bytes(&group.times)?))?;
        for column in &group.columns {
            let values = decode_group_column(column, group.rows, bytes(&column.chunk)?);
            visit(column.layout.field, self.or_corrupt(offset, values)?);
        }
        Ok(Some(times))
    }
}
