//! Reads an input file of a compaction in series key order, with read-ahead. The buffers of finished series
//! are reused.

use std::collections::VecDeque;
use std::rc::Rc;

use crate::compact::file::ShardFile;
use crate::compact::merge::CompactionCounts;
use crate::data::versions::is_version_column;
use crate::data::{Field, Rows, Version};
use crate::disk::Disk;
use crate::error::Result;
use crate::tsm::{BlockEntry, ColumnSelection, Schema, SeriesCursor, SeriesEntry, TsmReader};

/// Approximate in-memory size of a block entry.
const BLOCK_ENTRY_BYTES: u64 = 192;
/// Overhead per series that counts against the read-ahead limit, in addition to its block data.
const SERIES_OVERHEAD_BYTES: u64 = 256;

/// A read-ahead cursor over one input file of a compaction.
pub(super) struct CompactionInput<D: Disk> {
    pub id: u64,
    /// The file's rows that have no version count as newer than this version and older than any greater one.
    pub floor: Version,
    pub reader: TsmReader<D>,
    pub schema: Rc<Schema>,
    schema_bytes: u64,
    cursor: SeriesCursor<D>,
    /// Series that have been read ahead but not yet merged, in key order.
    pub buffered: VecDeque<Series>,
    spare_series: Vec<Series>,
    /// Scratch buffer for the index entry that `cursor` reads next.
    entry: SeriesEntry,
    /// Size of the schema and the most recent read-ahead, including series that have been consumed.
    pub buffered_bytes: u64,
    is_at_end: bool,
}

/// A block entry, with its data if that has been read ahead. Blocks stored inside an index page (inline
/// blocks) are never read ahead.
pub(super) type Block = (BlockEntry, Option<Vec<u8>>);

/// A series of an input file and its remaining blocks.
#[derive(Default)]
pub(super) struct Series {
    pub key: Vec<u8>,
    /// The series' position in the input file.
    pub position: u32,
    pub blocks: VecDeque<Block>,
}

impl<D: Disk> CompactionInput<D> {
    pub(crate) async fn open(file: &ShardFile<D>) -> Result<Self> {
        let reader = file.reader().await?;
        let schema = reader.schema().await?;
        Ok(Self {
            id: file.entry.id,
            floor: file.entry.floor,
            schema_bytes: schema.memory_bytes() as u64,
            schema,
            cursor: reader.uncached_cursor(),
            reader,
            buffered: VecDeque::new(),
            spare_series: Vec::new(),
            entry: SeriesEntry::default(),
            buffered_bytes: 0,
            is_at_end: false,
        })
    }

    /// Returns the next series without consuming it.
    pub(crate) fn peek(&self) -> Option<&Series> {
        self.buffered.front()
    }

    /// Refills the read-ahead buffer if it is empty. Returns whether a refill was attempted.
    pub(crate) async fn fill(
        &mut self,
        read_ahead_bytes: u64,
        counts: &mut CompactionCounts,
    ) -> Result<bool> {
        if !self.buffered.is_empty() || self.is_at_end {
            return Ok(false);
        }
        self.buffered_bytes = 0;
        let mut bytes = 0;
        while bytes < read_ahead_bytes {
            if !self.cursor.next_into(&mut self.entry).await? {
                self.is_at_end = true;
                break;
            }
            let entry = &mut self.entry;
            let length: u64 = entry.blocks.iter().map(BlockEntry::stored_bytes).sum();
            bytes += SERIES_OVERHEAD_BYTES + length;
            counts.bytes_read += (entry.key.len() + entry.blocks.len()) as u64;
            self.buffered_bytes += entry.key.len() as u64 + BLOCK_ENTRY_BYTES * entry.blocks.len() as u64;
            let mut series = self.spare_series.pop().unwrap_or_default();
            series.key.clear();
            series.key.extend_from_slice(&entry.key);
            series.position = entry.position;
            series.blocks.extend(entry.blocks.drain(..).map(|block| (block, None)));
            self.buffered.push_back(series);
        }
        self.buffered_bytes += self.schema_bytes + self.cursor.page_bytes() as u64;
        self.read_data(read_ahead_bytes, counts).await?;
        Ok(true)
    }

    /// Reads the data of the buffered blocks, up to `read_ahead_bytes`. The last series may be much larger
    /// than that limit, so its remaining blocks are read on demand.
    async fn read_data(&mut self, read_ahead_bytes: u64, counts: &mut CompactionCounts) -> Result<()> {
        let mut total_bytes = 0;
        let mut to_read: Vec<BlockEntry> = Vec::new();
        for (block, _) in self.buffered.iter().flat_map(|series| &series.blocks) {
            if block.is_inline {
                continue;
            }
            if total_bytes + block.data_length > read_ahead_bytes && !to_read.is_empty() {
                break;
            }
            total_bytes += block.data_length;
            to_read.push(block.clone());
        }
        counts.bytes_read += total_bytes;
        self.buffered_bytes += total_bytes;
        let blocks = self.buffered.iter_mut().flat_map(|series| &mut series.blocks);
        let mut slots = blocks.filter(|(block, _)| !block.is_inline);
        let mut rest = to_read.as_slice();
        while !rest.is_empty() {
            let run = self.reader.read_run_bytes(rest).await?;
            rest = rest.get(run.len()..).unwrap_or_default();
            for (bytes, slot) in run.into_iter().zip(&mut slots) {
                slot.1 = Some(bytes);
            }
        }
        Ok(())
    }

    /// Stores a finished series so that its buffers can be reused.
    pub(crate) fn recycle(&mut self, mut series: Series) {
        series.blocks.clear();
        self.spare_series.push(series);
    }

    /// Removes the first of `blocks` and returns it with its data. If the data was not read ahead, reads it
    /// together with the blocks that follow.
    pub(crate) async fn take_block(
        &self,
        blocks: &mut VecDeque<Block>,
        read_ahead_bytes: u64,
        counts: &mut CompactionCounts,
    ) -> Result<Option<(BlockEntry, Vec<u8>)>> {
        if blocks.front().is_some_and(|(_, bytes)| bytes.is_none()) {
            let mut length = 0;
            let to_read: Vec<BlockEntry> = blocks
                .iter()
                .take_while(|(block, bytes)| {
                    let is_included = bytes.is_none() && (length == 0 || length < read_ahead_bytes);
                    length += block.data_length.max(1);
                    is_included
                })
                .map(|(block, _)| block.clone())
                .collect();
            let run = self.reader.read_run_bytes(&to_read).await?;
            for (bytes, slot) in run.into_iter().zip(blocks.iter_mut()) {
                counts.bytes_read += bytes.len() as u64;
                slot.1 = Some(bytes);
            }
        }
        Ok(blocks.pop_front().and_then(|(block, bytes)| Some((block, bytes?))))
    }

    /// Returns whether any row of the block has a version.
    pub(crate) fn has_versions(&self, block: &BlockEntry) -> bool {
        let mut columns = block.layout().columns();
        self.reader.meta().has_versions
            && columns.any(|column| {
                self.schema.field(column.field).is_some_and(|entry| is_version_column(&entry.name))
            })
    }

    pub(crate) fn decode(&self, block: &BlockEntry, bytes: &[u8]) -> Result<Rows> {
        decode_rows(&self.reader, &self.schema, block, bytes)
    }
}

/// Decodes all columns of a block from its verified data.
pub(super) fn decode_rows<D: Disk>(
    reader: &TsmReader<D>,
    schema: &Schema,
    block: &BlockEntry,
    bytes: &[u8],
) -> Result<Rows> {
    let decoded = reader.decode_block(block, bytes, ColumnSelection::All)?;
    let mut rows = Rows { times: decoded.times, ..Rows::default() };
    for (field, column) in decoded.columns {
        let entry = schema
            .field(field)
            .ok_or_else(|| reader.corrupted(block.page_offset(), "block entry: unknown field"))?;
        rows.fields.push(Field { name: entry.name.clone(), field_type: column.field_type() });
        rows.columns.push(column);
    }
    Ok(rows)
}
