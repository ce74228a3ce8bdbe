//! Encodes index pages.

use super::{CONTINUES, INLINE, NEGATIVE_START, PAGE_BYTES, PAGE_HEADER_BYTES, TopEntry};
use crate::codec::varint::{put_scaled, put_varint};
use crate::tsm::block::{BlockExtent, BlockLayout};
use crate::tsm::key_compression::put_key;

/// Builds one index page.
#[derive(Debug, Default)]
pub(crate) struct PageBuilder {
    /// Entries of finished series, without the header.
    entries: Vec<u8>,
    series: u32,
    layouts: Vec<BlockLayout>,
    /// The key of the last finished series.
    key: Vec<u8>,
    /// Block entries of the current series.
    blocks: Vec<u8>,
    /// Scratch buffer for the current series' encoded block count and data offset.
    head: Vec<u8>,
    block_count: u64,
    /// Offset from `data_base` of the current series' first block that is not inline.
    data_offset: Option<u64>,
    last_max_time: i64,
    /// The min time of the page's first block. Each series' start time is stored relative to it.
    base_time: Option<i64>,
    /// File offset at which the page's block data begins.
    data_base: u64,
    first_position: u32,
    /// True if the first series continues from the previous page.
    continues: bool,
    first_key: Vec<u8>,
    min_time: i64,
    max_time: i64,
}

impl PageBuilder {
    /// Starts a page whose block data begins at file offset `data_base` and whose first series has position
    /// `first_position`.
    pub(crate) fn start(&mut self, data_base: u64, first_position: u32, continues: bool) {
        self.entries.clear();
        self.layouts.clear();
        self.series = 0;
        self.key.clear();
        self.blocks.clear();
        self.block_count = 0;
        self.data_offset = None;
        self.base_time = None;
        self.data_base = data_base;
        self.first_position = first_position;
        self.continues = continues;
        self.first_key.clear();
        (self.min_time, self.max_time) = (i64::MAX, i64::MIN);
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.entries.is_empty() && self.block_count == 0
    }

    pub(crate) fn is_full(&self) -> bool {
        self.entries.len() + self.blocks.len() >= PAGE_BYTES
    }

    /// Adds a block to the current series. Inline `data` is copied into the page. Otherwise the data must be
    /// at file offset `offset`.
    pub(crate) fn add_block(
        &mut self,
        layout: &BlockLayout,
        extent: BlockExtent,
        chunk_table: &[u8],
        offset: u64,
        data: &[u8],
    ) {
        let base = *self.base_time.get_or_insert(extent.min_time);
        let layout_at = self.layouts.iter().rposition(|other| other == layout).unwrap_or_else(|| {
            self.layouts.push(layout.clone());
            self.layouts.len() - 1
        });
        let out = &mut self.blocks;
        let reference_time = if self.block_count == 0 { base } else { self.last_max_time };
        let is_negative_start = extent.min_time < reference_time;
        out.push((u8::from(extent.is_inline) * INLINE) | (u8::from(is_negative_start) * NEGATIVE_START));
        put_varint(out, extent.rows as u64);
        put_scaled(out, extent.min_time.abs_diff(reference_time));
        put_scaled(out, extent.max_time.abs_diff(extent.min_time));
        put_varint(out, layout_at as u64);
        if extent.is_inline {
            put_varint(out, (chunk_table.len() + data.len()) as u64);
            out.extend_from_slice(chunk_table);
            out.extend_from_slice(data);
        } else {
            put_varint(out, chunk_table.len() as u64);
            put_varint(out, data.len() as u64);
            out.extend_from_slice(chunk_table);
            self.data_offset.get_or_insert(offset - self.data_base);
        }
        self.block_count += 1;
        self.last_max_time = extent.max_time;
        self.min_time = self.min_time.min(extent.min_time);
        self.max_time = self.max_time.max(extent.max_time);
    }

    /// Finishes the current series. Does nothing if it has no blocks in this page.
    pub(crate) fn end_series(&mut self, key: &[u8]) {
        if self.block_count == 0 {
            return;
        }
        if self.series == 0 {
            self.first_key = key.to_vec();
        }
        self.head.clear();
        put_varint(&mut self.head, self.block_count * 2 + u64::from(self.data_offset.is_some()));
        if let Some(offset) = self.data_offset {
            put_varint(&mut self.head, offset);
        }
        put_key(&mut self.entries, &self.key, key);
        put_varint(&mut self.entries, (self.head.len() + self.blocks.len()) as u64);
        self.entries.extend_from_slice(&self.head);
        self.entries.extend_from_slice(&self.blocks);
        self.key.clear();
        self.key.extend_from_slice(key);
        self.series += 1;
        self.blocks.clear();
        self.block_count = 0;
        self.data_offset = None;
    }

    /// Returns the uncompressed page and its top-level entry. The caller fills in the offset, lengths and
    /// checksum.
    pub(crate) fn finish(&mut self) -> (Vec<u8>, TopEntry) {
        debug_assert!(self.block_count == 0, "BUG: page finished in the middle of a series");
        let mut out = Vec::with_capacity(PAGE_HEADER_BYTES + self.entries.len() + 64);
        out.extend_from_slice(&self.base_time.unwrap_or(0).to_le_bytes());
        out.extend_from_slice(&self.data_base.to_le_bytes());
        out.extend_from_slice(&self.first_position.to_le_bytes());
        out.extend_from_slice(&self.series.to_le_bytes());
        out.extend_from_slice(&((PAGE_HEADER_BYTES + self.entries.len()) as u32).to_le_bytes());
        out.extend_from_slice(&(u32::from(self.continues) * CONTINUES).to_le_bytes());
        out.extend_from_slice(&self.entries);
        put_varint(&mut out, self.layouts.len() as u64);
        for layout in &self.layouts {
            layout.put(&mut out);
        }
        let top = TopEntry {
            key: std::mem::take(&mut self.first_key),
            offset: 0,
            length: 0,
            crc: 0,
            raw_length: 0,
            first_position: self.first_position,
            series: self.series - u32::from(self.continues),
            continues: self.continues,
            min_time: self.min_time,
            max_time: self.max_time,
        };
        (out, top)
    }
}
