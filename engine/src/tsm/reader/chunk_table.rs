//! Gives a scan the statistics and the cached data of a block from one decoding of its chunk table.
//!
//! A scan knows its fields by their *positions* in its own list. The table is decoded only as far as the last
//! of them, and statistics only when they are asked for.

use std::ops::Range;
use std::rc::Rc;

use tidemark_model::{FieldType, TimeRange};

use super::TsmReader;
use crate::codec::timestamp::RangeDecoder;
use crate::codec::varint::{take_count, take_scaled};
use crate::codec::{DecodeError, decode_range};
use crate::data::Column;
use crate::disk::Disk;
use crate::error::Result;
use crate::prefetch::prefetch;
use crate::tsm::block::{
    Chunk, ColumnChunk, ColumnLayout, STATISTICS_ROWS_MIN, decode_group_column, take_chunk,
};
use crate::tsm::index::BlockEntry;
use crate::tsm::{FieldId, FileMeasurement, Statistics, statistics};

/// The position of each of a file's columns that a scan reads.
pub(crate) struct FieldPositions {
    /// Sorted. A field has an ID for each of its types.
    by_id: Box<[(FieldId, u32)]>,
    field_count: usize,
}

impl FieldPositions {
    pub(crate) fn new(measurement: &FileMeasurement, names: &[Vec<u8>]) -> Self {
        let ids = names.iter().zip(0..).flat_map(|(name, at)| measurement.ids(name).map(move |id| (id, at)));
        let mut by_id: Box<[_]> = ids.collect();
        by_id.sort_unstable();
        Self { by_id, field_count: names.len() }
    }

    #[inline(always)]
    fn get(&self, id: FieldId) -> Option<usize> {
        // The IDs are usually consecutive.
        let guess = id.0.checked_sub(self.by_id.first()?.0.0)? as usize;
        let at = match self.by_id.get(guess) {
            Some((found, _)) if *found == id => guess,
            _ => self.by_id.binary_search_by_key(&id, |(id, _)| *id).ok()?,
        };
        Some(self.by_id[at].1 as usize)
    }
}

/// A scanned column of a block.
#[derive(Clone, Copy)]
pub(crate) struct TableColumn {
    layout: ColumnLayout,
    chunk: Chunk,
    group: usize,
    /// The number of rows that have a value.
    pub count: usize,
    /// An offset within [`BlockEntry::table_bytes`].
    statistics_at: usize,
}

impl TableColumn {
    #[inline]
    pub(crate) fn field_type(&self) -> FieldType {
        self.layout.field_type
    }

    /// Returns `None` for strings, small blocks, and columns that contain NaN.
    #[inline(always)]
    pub(crate) fn statistics(&self, block: &BlockEntry) -> Option<Statistics> {
        if (block.rows as usize) < STATISTICS_ROWS_MIN {
            return None;
        }
        let bytes = &mut block.table_bytes().get(self.statistics_at..)?;
        statistics::take(self.field_type(), self.count as u64, bytes).ok()?
    }
}

/// The scanned columns of the most recently used chunk table. All calls for one file must pass the same
/// fields, and all readers must stay open while it is in use.
#[derive(Default)]
pub(crate) struct ChunkTable {
    /// The file's address and the [`BlockEntry::id`] of the decoded block.
    block: Option<(usize, (u64, u32))>,
    /// The timestamps of each group, with their count, first and last.
    groups: Vec<(Chunk, (usize, i64, i64))>,
    /// By position. Every chunk is within the block's data.
    pub columns: Vec<Option<TableColumn>>,
    /// True if a field has several types, which `columns` cannot represent.
    pub has_mixed_types: bool,
    /// The offset of inline data within [`BlockEntry::table_bytes`].
    data_at: usize,
    times: RangeDecoder,
}

impl ChunkTable {
    fn decode(&mut self, block: &BlockEntry, fields: &FieldPositions) -> Result<(), DecodeError> {
        self.groups.clear();
        self.columns.clear();
        self.columns.resize(fields.field_count, None);
        self.has_mixed_types = false;
        let (table, is_inline) = (block.table_bytes(), block.is_inline);
        let has_statistics = block.rows as usize >= STATISTICS_ROWS_MIN;
        let (mut bytes, mut length, mut found) = (table, 0, 0);
        'groups: for (group, columns) in block.layout().groups().enumerate() {
            let (mut rows, mut first, mut last) = (block.rows as usize, block.min_time, block.max_time);
            if group > 0 {
                rows = take_count(&mut bytes, rows)?;
                first = first.wrapping_add(take_scaled(&mut bytes)? as i64);
                last = last.wrapping_sub(take_scaled(&mut bytes)? as i64);
            }
            self.groups.push((take_chunk(&mut bytes, is_inline, &mut length)?, (rows, first, last)));
            for &layout in columns {
                let chunk = take_chunk(&mut bytes, is_inline, &mut length)?;
                let count = rows - if layout.is_nullable { take_count(&mut bytes, rows)? } else { 0 };
                let statistics_at = table.len() - bytes.len();
                if has_statistics {
                    statistics::skip(layout.field_type, &mut bytes)?;
                }
                let Some(at) = fields.get(layout.field) else { continue };
                self.has_mixed_types |= self.columns[at].is_some();
                self.columns[at] = Some(TableColumn { layout, chunk, group, count, statistics_at });
                found += 1;
                // Inline data begins where the table ends.
                if found == fields.by_id.len() && !is_inline {
                    break 'groups;
                }
            }
        }
        self.data_at = table.len() - bytes.len();
        if length as u64 > if is_inline { bytes.len() as u64 } else { block.data_length } {
            return Err(DecodeError("the chunk sizes do not add up to the block length"));
        }
        Ok(())
    }
}

impl<D: Disk> TsmReader<D> {
    /// Makes `table` describe `block`.
    #[inline]
    pub(crate) fn load_table(
        &self,
        table: &mut ChunkTable,
        block: &BlockEntry,
        fields: &FieldPositions,
    ) -> Result<()> {
        let id = Some((Rc::as_ptr(&self.inner).addr(), block.id()));
        if table.block != id {
            table.block = None;
            self.or_corrupt(block.page_offset(), table.decode(block, fields))?;
            table.block = id;
        }
        Ok(())
    }

    /// Decodes the fields at `positions` of the block that `table` describes. `narrow` chooses among the rows
    /// within `time`. A column that the block does not have is left empty.
    ///
    /// Returns false if the block is not in memory, or if the fields do not share their timestamps.
    pub(crate) fn read_from_memory(
        &self,
        table: &mut ChunkTable,
        block: &BlockEntry,
        positions: &[usize],
        time: TimeRange,
        narrow: impl FnOnce(Range<usize>) -> Range<usize>,
        (times, columns): (&mut Vec<i64>, &mut [Column]),
    ) -> Result<bool> {
        let mut groups = positions.iter().filter_map(|at| Some(table.columns[*at].as_ref()?.group));
        let Some(group) = groups.next() else {
            times.clear();
            return Ok(true);
        };
        if groups.any(|other| other != group) {
            return Ok(false);
        }
        let cached = if block.is_inline { None } else { self.cached_block(block) };
        if cached.is_none() && !block.is_inline {
            return Ok(false);
        }
        let offset = if block.is_inline { block.page_offset() } else { block.data_at };
        let bytes = |chunk: &Chunk| match &cached {
            _ if chunk.length == 0 => Ok(&[][..]),
            Some(cached) => self.verified_chunk(block, cached, chunk),
            None => Ok(&block.table_bytes()[table.data_at + chunk.at..][..chunk.length]),
        };
        let (times_chunk, extent @ (count, ..)) = table.groups[group];
        let rows =
            self.or_corrupt(offset, table.times.decode(bytes(&times_chunk)?, extent, time, narrow, times))?;
        for &at in positions {
            let out = &mut columns[at];
            let Some(column) = table.columns[at].as_ref().filter(|_| !rows.is_empty()) else {
                out.clear();
                continue;
            };
            let (bytes, nulls) = (bytes(&column.chunk)?, count - column.count);
            // The next block usually has this column at about the same offset.
            [0, 64].into_iter().for_each(|line| prefetch(bytes, block.data_length as usize + line));
            if nulls == 0 {
                self.or_corrupt(offset, decode_range(column.field_type(), bytes, count, rows.clone(), out))?;
            } else {
                let column =
                    ColumnChunk { layout: column.layout, chunk: column.chunk, nulls, statistics: None };
                *out = self.or_corrupt(offset, decode_group_column(&column, count, bytes))?;
                out.keep(rows.clone());
            }
        }
        Ok(true)
    }
}
