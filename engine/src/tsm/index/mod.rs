//! The block index. Pages of about [`PAGE_BYTES`] hold sorted, prefix-compressed series keys and their block
//! entries. A sparse top level locates the pages and is the only part that a reader keeps in memory. A
//! block's *layout* lists its column groups and their columns, and its *chunk table* describes each encoded
//! column. An *inline* block is small enough to be stored in the page itself. A series' *position* is its
//! zero-based index in the file, in key order.
//!
//! Each page directly follows the blocks that it describes, so a writer holds only one page and the top
//! level, regardless of the number of series. A series whose entries do not fit in a page continues as the
//! first series of the next page.
//!
//! ```text
//! page
//!   header:     i64 base time · u64 data offset · u32 first series position · u32 series count
//!               · u32 layouts offset · u32 flags (1: the first series continues from the previous page)
//!   per series: varint shared prefix length · varint suffix length · suffix · varint remaining length
//!               · varint (block count × 2 + has data) · [varint data offset, relative to the page's]
//!               · entries
//!   layouts:    varint count · layouts (see block.rs)
//! entry
//!   u8 flags (1: inline, 2: start is negative) · varint rows · scaled start · scaled (max time - min time)
//!   · varint layout · inline:    varint length of table and data · chunk table · data
//!                  · otherwise: varint table length · varint data length · chunk table
//!   start is relative to the base time for a series' first block, else to the previous block's max time
//!
//! top level, per page
//!   varint shared prefix length · varint suffix length · suffix · varint gap after the previous page
//!   · varint length · u32 crc32c · varint decompressed length (0: not compressed)
//!   · varint count of series that start in the page · u8 flags (1: continues) · i64 min time
//!   · varint (max time - min time)
//! ```
//! Pages are compressed on disk if that saves space (see `page_compression.rs`).

mod builder;
mod top_level;

use std::cell::OnceCell;
use std::collections::VecDeque;
use std::ops::{Deref, Range};
use std::rc::Rc;

use tidemark_memory::Reservation;
use tidemark_model::TimeRange;

use super::block::{BlockExtent, GroupChunks, take_chunks};
use super::key_compression::take_key;
use super::page_layouts::{LayoutRef, PageLayouts};
use crate::codec::DecodeError;
use crate::codec::varint::{
    take_byte, take_bytes, take_count, take_length, take_scaled, take_u32, take_u64, take_varint,
};
use crate::limits::BLOCK_ROWS_MAX;

pub(crate) use self::builder::PageBuilder;
pub use self::top_level::{TopEntry, TopLevel};

/// Target page size. A series lookup reads one page, but smaller pages enlarge the in-memory top level.
pub(crate) const PAGE_BYTES: usize = 16 << 10;
const PAGE_HEADER_BYTES: usize = 32;
const CONTINUES: u32 = 1;

const INLINE: u8 = 1;
const NEGATIVE_START: u8 = 2;

/// A verified, decompressed index page with its parsed header, or a *slice*: a copy of some of its series.
#[derive(Debug)]
pub struct IndexPage {
    pub bytes: Vec<u8>,
    /// The page's offset in the file.
    pub offset: u64,
    base_time: i64,
    data_base: u64,
    pub first_position: u32,
    pub series: u32,
    entries: Range<usize>,
    layouts: PageLayouts,
    /// The range of each series' block entries, once a series has been looked up by its position.
    directory: OnceCell<Box<[(u32, u32)]>>,
    /// The size of `bytes`, divided evenly among the series.
    pub(super) bytes_per_series: usize,
    /// The key before the first one of a slice. Empty at the start of the page.
    previous_key: Vec<u8>,
    /// The offset of `bytes` within the whole page.
    slice_offset: u32,
    /// False for a slice that ends before its page does.
    pub has_last_series: bool,
    /// Set if the page was evicted from the block cache while in use.
    pub(super) charge: OnceCell<Reservation>,
}

impl IndexPage {
    pub(crate) fn new(bytes: Vec<u8>, offset: u64) -> Result<Self, DecodeError> {
        let mut rest = bytes.as_slice();
        let base_time = take_u64(&mut rest)? as i64;
        let data_base = take_u64(&mut rest)?;
        let first_position = take_u32(&mut rest)?;
        let series = take_u32(&mut rest)?;
        let layouts_at = take_u32(&mut rest)? as usize;
        let mut tail =
            bytes.get(layouts_at..).ok_or(DecodeError("index page: layouts offset is out of bounds"))?;
        if layouts_at < PAGE_HEADER_BYTES || data_base > offset {
            return Err(DecodeError("index page: invalid header"));
        }
        let layouts = PageLayouts::take(&mut tail)?;
        Ok(Self {
            base_time,
            data_base,
            first_position,
            series,
            entries: PAGE_HEADER_BYTES..layouts_at,
            layouts,
            directory: OnceCell::new(),
            bytes_per_series: bytes.len() / series.max(1) as usize,
            bytes,
            offset,
            previous_key: Vec::new(),
            slice_offset: 0,
            has_last_series: true,
            charge: OnceCell::new(),
        })
    }

    /// Copies the series of a whole page, from the first that is before neither `key` nor `position`. Copies
    /// more than `bytes_max` only if that series is larger.
    pub(super) fn slice(&self, key: &[u8], position: u32, bytes_max: usize) -> Result<Self, DecodeError> {
        let (mut current_key, mut previous_key) = (Vec::new(), Vec::new());
        let (mut start, mut end) = (self.entries.start, self.entries.start);
        let (mut first_position, mut series) = (self.first_position, 0);
        let (mut first_layout, mut layouts_end) = (usize::MAX, 0);
        while let Some((entries, next)) = self.decode_series(end, &mut current_key)? {
            if series == 0 && (first_position < position || current_key.as_slice() < key) {
                (start, first_position) = (next, first_position.saturating_add(1));
                previous_key.clone_from(&current_key);
            } else if series == 0 || next - start <= bytes_max {
                self.for_each_block(entries, |block| {
                    first_layout = first_layout.min(block.layout as usize);
                    layouts_end = layouts_end.max(block.layout as usize + 1);
                })?;
                series += 1;
            } else {
                break;
            }
            end = next;
        }
        Ok(Self {
            bytes: self.bytes.get(start..end).ok_or(DecodeError("invalid block entry"))?.to_vec(),
            first_position,
            series,
            entries: 0..end - start,
            layouts: self.layouts.slice(first_layout..layouts_end),
            previous_key,
            directory: OnceCell::new(),
            bytes_per_series: (end - start) / series.max(1) as usize,
            slice_offset: start as u32,
            has_last_series: end >= self.entries.end,
            charge: OnceCell::new(),
            ..*self
        })
    }

    /// Returns whether a search for the first series that is before neither `key` nor `position` misses
    /// nothing and makes progress if it starts with this slice.
    pub(super) fn can_start_at(&self, key: &[u8], position: u32) -> bool {
        (self.previous_key.is_empty() || self.previous_key() < key || self.first_position <= position)
            && (self.has_last_series || position.saturating_sub(self.first_position) < self.series)
    }

    /// Returns the key that [`decode_series`](Self::decode_series) needs for the first series.
    pub(super) fn previous_key(&self) -> &[u8] {
        &self.previous_key
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        self.bytes.capacity()
            + self.previous_key.capacity()
            + self.layouts.memory_bytes()
            + size_of::<Self>()
            + size_of::<(u32, u32)>() * self.directory_length()
    }

    /// A slice has no directory. Nor has a page of tiny series, which it would enlarge by more than an
    /// eighth.
    fn directory_length(&self) -> usize {
        if self.slice_offset == 0 && self.bytes_per_series >= 64 { self.series as usize } else { 0 }
    }

    /// Returns the range of a series' block entries, unless only a cursor can find them.
    pub(super) fn entries_at(&self, position: u32) -> Option<Range<usize>> {
        let directory = self.directory.get_or_init(|| {
            let (mut at, mut key) = (self.entries.start, Vec::new());
            let next = |_| {
                let entries;
                (entries, at) = self.decode_series(at, &mut key).ok()??;
                Some((entries.start as u32, entries.end as u32))
            };
            (0..self.directory_length()).map_while(next).collect()
        });
        let (start, end) = *directory.get(position.checked_sub(self.first_position)? as usize)?;
        Some(start as usize..end as usize)
    }

    /// Returns whether any of the page's blocks may be stored outside the page.
    pub(crate) fn has_external_data(&self) -> bool {
        self.data_base < self.offset
    }

    /// Returns the offset of the first series within the page.
    pub(crate) fn series_start(&self) -> usize {
        self.entries.start
    }

    /// Returns the offset just past the last series.
    #[inline]
    pub(crate) fn series_end(&self) -> usize {
        self.entries.end
    }

    /// Decodes the series at offset `at`, replacing the previous key in `key` with its key. Returns the byte
    /// range of its block entries and the offset of the next series, or `None` at the end of the page.
    #[inline]
    pub(crate) fn decode_series(
        &self,
        at: usize,
        key: &mut Vec<u8>,
    ) -> Result<Option<(Range<usize>, usize)>, DecodeError> {
        if at >= self.entries.end {
            return Ok(None);
        }
        let mut rest = &self.bytes[at..self.entries.end];
        take_key(&mut rest, key)?;
        let length = take_length(&mut rest)?;
        let start = self.entries.end - rest.len();
        Ok(Some((start..start + length, start + length)))
    }

    /// Appends a series' block entries to `out`, given the range that [`Self::decode_series`] returned.
    pub(crate) fn blocks(
        self: &Rc<Self>,
        entries: Range<usize>,
        out: &mut Vec<BlockEntry>,
    ) -> Result<(), DecodeError> {
        self.for_each_block(entries, |block| out.push(BlockEntry { page: self.clone(), block }))
    }

    /// Like [`blocks`](Self::blocks), but only for the blocks that overlap `time`.
    pub(super) fn blocks_in(
        self: &Rc<Self>,
        entries: Range<usize>,
        time: TimeRange,
        out: &mut Vec<BlockEntry>,
    ) -> Result<(), DecodeError> {
        self.for_each_block(entries, |block| {
            if block.overlaps(&time) {
                out.push(BlockEntry { page: self.clone(), block });
            }
        })
    }

    /// Returns the block of a series that has exactly one.
    #[inline]
    pub(crate) fn only_block(
        self: &Rc<Self>,
        entries: Range<usize>,
    ) -> Result<Option<BlockEntry>, DecodeError> {
        let mut only = None;
        if self.bytes.get(entries.start).is_some_and(|head| head >> 1 == 1) {
            self.for_each_block(entries, |block| only = Some(block))?;
        }
        Ok(only.map(|block| BlockEntry { page: self.clone(), block }))
    }

    /// Returns the newest blocks of a series that overlap `time`, as few as are needed to reach `rows` rows.
    pub(crate) fn newest_blocks(
        self: &Rc<Self>,
        entries: Range<usize>,
        time: TimeRange,
        rows: usize,
    ) -> Result<NewestBlocks, DecodeError> {
        let (mut newest, mut newest_rows) = (VecDeque::<BlockInfo>::new(), 0);
        let mut older: Option<TimeRange> = None;
        self.for_each_block(entries, |block| {
            if !block.overlaps(&time) {
                return;
            }
            newest_rows += block.rows as usize;
            newest.push_back(block);
            while let Some(first) = newest.front().copied()
                && newest_rows - first.rows as usize >= rows
            {
                newest_rows -= first.rows as usize;
                let start = older.map_or(first.min_time, |older| older.start);
                older = Some(TimeRange::new(start, first.max_time.saturating_add(1)));
                newest.pop_front();
            }
        })?;
        let entry = |block| BlockEntry { page: self.clone(), block };
        Ok(NewestBlocks { blocks: newest.into_iter().map(entry).collect(), older })
    }

    #[inline]
    fn for_each_block(
        &self,
        entries: Range<usize>,
        mut visit: impl FnMut(BlockInfo),
    ) -> Result<(), DecodeError> {
        const MALFORMED: DecodeError = DecodeError("invalid block entry");
        let (end, layouts_end) = (entries.end, self.layouts.end());
        let mut bytes = self.bytes.get(entries).ok_or(MALFORMED)?;
        let head = take_varint(&mut bytes)?;
        let mut data_at = self.data_base;
        if head & 1 == 1 {
            data_at = data_at.checked_add(take_varint(&mut bytes)?).ok_or(MALFORMED)?;
        }
        let mut reference_time = self.base_time;
        for _ in 0..head >> 1 {
            let flags = take_byte(&mut bytes)?;
            let rows = take_count(&mut bytes, BLOCK_ROWS_MAX)?;
            let distance = take_scaled(&mut bytes)?;
            let min_time = match flags & NEGATIVE_START {
                0 => reference_time.checked_add_unsigned(distance),
                _ => reference_time.checked_sub_unsigned(distance),
            };
            let min_time = min_time.ok_or(MALFORMED)?;
            let max_time = min_time.checked_add_unsigned(take_scaled(&mut bytes)?).ok_or(MALFORMED)?;
            let layout = take_count(&mut bytes, layouts_end.saturating_sub(1))?;
            let is_inline = flags & INLINE != 0;
            let table_length = take_count(&mut bytes, self.bytes.len())?;
            let data_length = if is_inline { 0 } else { take_varint(&mut bytes)? };
            let table_at = end - bytes.len();
            take_bytes(&mut bytes, table_length)?;
            if rows == 0 || data_at.checked_add(data_length).is_none_or(|data_end| data_end > self.offset) {
                return Err(MALFORMED);
            }
            visit(BlockInfo {
                table_at: table_at as u32,
                table_length: table_length as u32,
                layout: layout as u32,
                rows: rows as u32,
                is_inline,
                min_time,
                max_time,
                data_at,
                data_length,
            });
            data_at += data_length;
            reference_time = max_time;
        }
        if bytes.is_empty() && layouts_end > 0 { Ok(()) } else { Err(MALFORMED) }
    }
}

/// The result of [`IndexPage::newest_blocks`].
pub(crate) struct NewestBlocks {
    /// In time order.
    pub blocks: Vec<BlockEntry>,
    /// A time range that covers the older matching blocks, if any were omitted.
    pub older: Option<TimeRange>,
}

/// A block's index entry. It is cheap to clone and keeps its page in memory.
#[derive(Debug, Clone)]
pub struct BlockEntry {
    page: Rc<IndexPage>,
    block: BlockInfo,
}

/// The decoded fields of a block entry.
#[derive(Debug, Clone, Copy)]
pub struct BlockInfo {
    /// Offset of the chunk table within the page.
    table_at: u32,
    /// Length of the chunk table, plus that of the data if the block is inline.
    table_length: u32,
    /// Index into the page's `layouts`.
    layout: u32,
    /// The row count, which is at least 1.
    pub rows: u32,
    /// True if the data is stored in the index page.
    pub is_inline: bool,
    /// Time of the first row.
    pub min_time: i64,
    /// Time of the last row.
    pub max_time: i64,
    /// File offset of the data. Meaningless for an inline block.
    pub data_at: u64,
    /// Length of the data in bytes, or 0 for an inline block.
    pub data_length: u64,
}

impl Deref for BlockEntry {
    type Target = BlockInfo;

    #[inline]
    fn deref(&self) -> &BlockInfo {
        &self.block
    }
}

impl BlockInfo {
    /// Returns whether the block's time range overlaps `range`.
    #[inline]
    pub(crate) fn overlaps(&self, range: &TimeRange) -> bool {
        self.min_time < range.end && self.max_time >= range.start
    }
}

impl BlockEntry {
    #[inline]
    pub(crate) fn layout(&self) -> LayoutRef<'_> {
        self.page.layouts.get(self.layout as usize)
    }

    pub(crate) fn extent(&self) -> BlockExtent {
        BlockExtent {
            rows: self.rows as usize,
            min_time: self.min_time,
            max_time: self.max_time,
            is_inline: self.is_inline,
        }
    }

    /// Returns the file offset of the entry's index page, for error messages.
    #[inline]
    pub fn page_offset(&self) -> u64 {
        self.page.offset
    }

    pub(super) fn page(&self) -> &Rc<IndexPage> {
        &self.page
    }

    /// Returns the length of the block's data, including any that is in the page.
    pub(crate) fn stored_bytes(&self) -> u64 {
        if self.is_inline { self.table_length.into() } else { self.data_length }
    }

    /// Returns the offset of the chunk table within [`page`](Self::page).
    pub(super) fn table_offset(&self) -> usize {
        self.table_at as usize
    }

    /// Returns the encoded chunk table, followed by the data if the block is inline.
    #[inline]
    pub(super) fn table_bytes(&self) -> &[u8] {
        let start = self.table_at as usize;
        &self.page.bytes[start..start + self.table_length as usize]
    }

    /// Decodes the chunk table. Also returns the data if the block is inline.
    pub(crate) fn chunks(&self) -> Result<(Vec<GroupChunks>, &[u8]), DecodeError> {
        let mut groups = Vec::with_capacity(self.layout().groups().len());
        let mut bytes = self.table_bytes();
        let length = take_chunks(self.layout().groups(), self.extent(), &mut bytes, &mut groups)?;
        let expected = if self.is_inline { bytes.len() as u64 } else { self.data_length };
        if length as u64 != expected || (!self.is_inline && !bytes.is_empty()) {
            return Err(DecodeError("the chunk sizes do not add up to the block length"));
        }
        Ok((groups, bytes))
    }

    /// Returns a value that identifies the block within its file.
    #[inline]
    pub(super) fn id(&self) -> (u64, u32) {
        (self.page.offset, self.page.slice_offset + self.table_at)
    }
}
