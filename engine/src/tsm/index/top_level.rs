//! The top level of the index, which locates its pages.

use crate::codec::DecodeError;
use crate::codec::varint::{put_varint, take_byte, take_count, take_length, take_u32, take_u64, take_varint};
use crate::tsm::key_compression::{put_key, take_key};

/// The top-level entry for one index page.
#[derive(Debug, Clone, PartialEq)]
pub struct TopEntry {
    /// The key of the first series.
    pub key: Vec<u8>,
    pub offset: u64,
    /// Length on disk.
    pub length: u32,
    pub crc: u32,
    /// Decompressed length, or 0 if the page is not compressed.
    pub raw_length: u32,
    /// Position of the first series.
    pub first_position: u32,
    /// The number of series that start in this page.
    pub series: u32,
    /// True if the first series continues from the previous page.
    pub continues: bool,
    /// Minimum and maximum timestamp of the page's blocks.
    pub min_time: i64,
    pub max_time: i64,
}

impl TopEntry {
    /// Returns the memory usage in bytes.
    pub(crate) fn memory_bytes(&self) -> usize {
        size_of::<Self>() + self.key.capacity()
    }
}

/// The sparse top level of the index, with one entry per page in key order.
#[derive(Debug, Default)]
pub struct TopLevel {
    pub pages: Vec<TopEntry>,
}

impl TopLevel {
    pub fn put(&self, out: &mut Vec<u8>) {
        put_varint(out, self.pages.len() as u64);
        let mut key: &[u8] = &[];
        let mut end = 0;
        for page in &self.pages {
            put_key(out, key, &page.key);
            put_varint(out, page.offset - end);
            put_varint(out, u64::from(page.length));
            out.extend_from_slice(&page.crc.to_le_bytes());
            put_varint(out, u64::from(page.raw_length));
            put_varint(out, u64::from(page.series));
            out.push(u8::from(page.continues));
            out.extend_from_slice(&page.min_time.to_le_bytes());
            put_varint(out, page.max_time.wrapping_sub(page.min_time) as u64);
            key = &page.key;
            end = page.offset + u64::from(page.length);
        }
    }

    /// Decodes the top level. All pages must end at or before file offset `limit`.
    pub fn take(mut bytes: &[u8], limit: u64) -> Result<Self, DecodeError> {
        const MALFORMED: DecodeError = DecodeError("invalid top-level index");
        let bytes = &mut bytes;
        let count = take_length(bytes)?;
        let mut pages: Vec<TopEntry> = Vec::with_capacity(count);
        let (mut key, mut end, mut position) = (Vec::new(), 0u64, 0u32);
        for _ in 0..count {
            take_key(bytes, &mut key)?;
            let offset = end.checked_add(take_varint(bytes)?).ok_or(MALFORMED)?;
            let length = take_count(bytes, u32::MAX as usize)? as u32;
            let crc = take_u32(bytes)?;
            let raw_length = take_count(bytes, u32::MAX as usize)? as u32;
            let series = take_count(bytes, (u32::MAX - position) as usize)? as u32;
            let continues = take_byte(bytes)? != 0;
            let min_time = take_u64(bytes)? as i64;
            let max_time = min_time.wrapping_add(take_varint(bytes)? as i64);
            end = offset.checked_add(u64::from(length)).ok_or(MALFORMED)?;
            let is_ordered = pages.last().is_none_or(|previous| match continues {
                true => previous.key <= key,
                false => previous.key < key,
            });
            if end > limit || !is_ordered || (continues && pages.is_empty()) {
                return Err(MALFORMED);
            }
            pages.push(TopEntry {
                key: key.clone(),
                offset,
                length,
                crc,
                raw_length,
                first_position: position.saturating_sub(u32::from(continues)),
                series,
                continues,
                min_time,
                max_time,
            });
            position += series;
        }
        if bytes.is_empty() { Ok(Self { pages }) } else { Err(MALFORMED) }
    }

    /// Returns the page at which to start scanning for the first series whose key is at least `key`. That
    /// series starts in this page or the next.
    pub(crate) fn page_for_key(&self, key: &[u8]) -> usize {
        let mut at = self.pages.partition_point(|page| page.key.as_slice() <= key);
        // Skip back over continuation pages of this key to the page in which the series starts.
        while at > 0 && self.pages[at - 1].key == key && self.pages[at - 1].continues {
            at -= 1;
        }
        at.saturating_sub(1)
    }

    /// Returns the page in which the series at `position` starts.
    pub(crate) fn page_for_position(&self, position: u32) -> Option<usize> {
        let mut at = self.pages.partition_point(|page| page.first_position <= position);
        while at > 0 && self.pages[at - 1].continues && self.pages[at - 1].first_position == position {
            at -= 1;
        }
        let at = at.checked_sub(1)?;
        let page = &self.pages[at];
        (position - page.first_position < page.series + u32::from(page.continues)).then_some(at)
    }

    /// Returns the memory usage in bytes.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.pages.iter().map(TopEntry::memory_bytes).sum()
    }
}
