//! Reads InfluxDB WAL segments. Deletes in the WAL apply only to the WAL's own data; TSM files have
//! tombstones.
//!
//! ```text
//! entry     u8 kind · u32 length · snappy block
//! 1 write   by key: u8 type · u16 length · key · u32 count · count × { i64 time · value }
//! 2 delete  newline-separated keys
//! 3 delete  i64 from · i64 to · by key: u32 length · key
//! ```
//! Entries have no checksum. A crash may truncate the last entry, in which case influxd continues with the
//! next segment. Any other unreadable entry is corruption, because it may have been acknowledged.

use std::collections::BTreeMap;

use tidemark_engine::data::binary::Malformed;
use tidemark_engine::data::{Column, ColumnData, StringColumn};

use super::block::{decompress, type_of};
use super::{ByteReader, Result};

/// Approximate memory overhead per key.
const KEY_OVERHEAD_BYTES: usize = 160;

/// The smallest unit that a disk writes. After a power loss, unwritten sectors may read as zeros.
const SECTOR_BYTES: usize = 512;

/// Timestamps and values of one type, in write order. The last value for a timestamp wins.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct TimedValues {
    pub times: Vec<i64>,
    pub values: ColumnData,
}

/// The combined contents of WAL segments.
#[derive(Debug, Default)]
pub(crate) struct Cache {
    /// Values by key, as runs of consecutive values of one type. A key has several runs only if influxd
    /// accepted values of different types.
    pub keys: BTreeMap<Vec<u8>, Vec<TimedValues>>,
    /// Approximate memory use.
    pub bytes: usize,
    decompressed: Vec<u8>,
}

/// How a segment ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SegmentEnd {
    Complete,
    /// The entry at this offset is truncated, because influxd stopped while writing it.
    Torn {
        offset: usize,
    },
}

/// A deleted key and inclusive time range, to be applied to files spilled from earlier segments.
pub(crate) type Delete<'a> = (&'a [u8], i64, i64);

impl Cache {
    /// Applies a segment and calls `on_delete` for each delete. Stops at a corrupt entry, and returns its
    /// offset and the error.
    pub(crate) fn add(
        &mut self,
        segment: &[u8],
        mut on_delete: impl FnMut(Delete<'_>),
    ) -> Result<SegmentEnd, (usize, Malformed)> {
        let mut rest = ByteReader(segment);
        let mut decompressed = std::mem::take(&mut self.decompressed);
        while !rest.is_empty() {
            let offset = segment.len() - rest.0.len();
            let entry = rest.u8().and_then(|kind| {
                let length = rest.u32()? as usize;
                decompress(rest.bytes(length)?, &mut decompressed)?;
                Ok(kind)
            });
            let kind = match entry {
                Ok(kind) => kind,
                Err(_) if is_torn(segment, offset) => return Ok(SegmentEnd::Torn { offset }),
                Err(error) => return Err((offset, error)),
            };
            self.apply_entry(kind, &decompressed, &mut on_delete).map_err(|error| (offset, error))?;
        }
        self.decompressed = decompressed;
        Ok(SegmentEnd::Complete)
    }

    fn apply_entry(&mut self, kind: u8, bytes: &[u8], on_delete: &mut impl FnMut(Delete<'_>)) -> Result<()> {
        let mut bytes = ByteReader(bytes);
        match kind {
            1 => {
                while !bytes.is_empty() {
                    self.write(&mut bytes)?;
                }
            }
            2 => {
                for key in bytes.0.split(|byte| *byte == b'\n') {
                    self.delete(key, i64::MIN, i64::MAX);
                    on_delete((key, i64::MIN, i64::MAX));
                }
            }
            3 => {
                let (from, to) = (bytes.i64()?, bytes.i64()?);
                while !bytes.is_empty() {
                    let length = bytes.u32()? as usize;
                    let key = bytes.bytes(length)?;
                    self.delete(key, from, to);
                    on_delete((key, from, to));
                }
            }
            _ => return Err(Malformed("unknown WAL entry type")),
        }
        Ok(())
    }

    /// Applies one key's values from a write entry.
    fn write(&mut self, bytes: &mut ByteReader<'_>) -> Result<()> {
        // WAL type codes are the TSM type codes plus one.
        let field_type = type_of(bytes.u8()?.wrapping_sub(1))?;
        let length = usize::from(bytes.u16()?);
        let (key, count) = (bytes.bytes(length)?, bytes.u32()?);
        if !self.keys.contains_key(key) {
            self.keys.insert(key.to_vec(), Vec::new());
            self.bytes += key.len() + KEY_OVERHEAD_BYTES;
        }
        let runs = self.keys.get_mut(key).expect("BUG: the key was just inserted");
        if runs.last().is_none_or(|last| last.values.field_type() != field_type) {
            runs.push(TimedValues { times: Vec::new(), values: Column::empty(field_type).data });
        }
        let TimedValues { times, values } = runs.last_mut().expect("BUG: the key has at least one run");
        let before = bytes.0.len();
        for _ in 0..count {
            let time = bytes.i64()?;
            match values {
                ColumnData::Float(values) => values.push(f64::from_bits(bytes.u64()?)),
                ColumnData::Integer(values) => values.push(bytes.i64()?),
                ColumnData::Unsigned(values) => values.push(bytes.u64()?),
                ColumnData::Boolean(values) => values.push(bytes.u8()? == 1),
                ColumnData::String(values) => {
                    let length = bytes.u32()? as usize;
                    values.push(bytes.bytes(length)?);
                }
            }
            times.push(time);
        }
        self.bytes += before - bytes.0.len();
        Ok(())
    }

    fn delete(&mut self, key: &[u8], from: i64, to: i64) {
        let Some(runs) = self.keys.get_mut(key) else { return };
        runs.iter_mut().for_each(|part| part.retain(|time| time < from || time > to));
        runs.retain(|part| !part.times.is_empty());
        if runs.is_empty() {
            self.keys.remove(key);
        }
    }
}

/// Returns whether the segment ends with an unfinished entry at `offset`, optionally followed by zeros.
fn is_torn(segment: &[u8], offset: usize) -> bool {
    let Some(last) = segment[offset..].iter().rposition(|&byte| byte != 0) else { return true };
    let written_end = (offset + last + 1).next_multiple_of(SECTOR_BYTES).min(segment.len());
    let mut entry = ByteReader(&segment[offset..written_end]);
    if !matches!(entry.u8(), Ok(1..=3)) {
        return false;
    }
    let Ok(length) = entry.u32() else { return true };
    // An entry that extends past the written data is either torn or has a corrupt length. If only the length
    // is corrupt, the Snappy block after it is still complete.
    length as usize > entry.0.len() && skip_snappy_block(&mut entry).is_err()
}

/// Advances past one Snappy block without decoding it. Fails if the input ends first. See
/// `format_description.txt` in the Snappy repository.
fn skip_snappy_block(bytes: &mut ByteReader<'_>) -> Result<()> {
    let mut remaining = bytes.varint()?;
    while remaining > 0 {
        let tag = bytes.u8()?;
        let size = usize::from(tag >> 2);
        // The lengths of the element's output and of its remaining input.
        let (output, input) = match tag & 3 {
            0 if size < 60 => (size + 1, size + 1),
            0 => {
                let size =
                    bytes.bytes(size - 59)?.iter().rfold(0, |size, &byte| (size << 8) | usize::from(byte));
                (size + 1, size + 1)
            }
            1 => ((size & 7) + 4, 1),
            2 => (size + 1, 2),
            _ => (size + 1, 4),
        };
        bytes.bytes(input)?;
        remaining = remaining.saturating_sub(output as u64);
    }
    Ok(())
}

impl TimedValues {
    /// Retains only the values whose timestamp satisfies `predicate`.
    pub(crate) fn retain(&mut self, predicate: impl Fn(i64) -> bool) {
        let indexes: Vec<usize> = (0..self.times.len()).filter(|&at| predicate(self.times[at])).collect();
        if indexes.len() < self.times.len() {
            *self = self.select(&indexes);
        }
    }

    /// Returns the values sorted by time, with only the last value for each timestamp.
    pub(crate) fn sorted_and_deduplicated(&self) -> Self {
        let mut order: Vec<usize> = (0..self.times.len()).collect();
        order.sort_by_key(|&at| self.times[at]);
        let duplicates = order.chunk_by(|&a, &b| self.times[a] == self.times[b]);
        self.select(&Vec::from_iter(duplicates.map(|run| run[run.len() - 1])))
    }

    fn select(&self, indexes: &[usize]) -> Self {
        let times = indexes.iter().map(|&at| self.times[at]).collect();
        Self { times, values: select_values(&self.values, indexes) }
    }
}

/// Returns the values at the given indexes.
pub(crate) fn select_values(values: &ColumnData, at: &[usize]) -> ColumnData {
    match values {
        ColumnData::Float(values) => ColumnData::Float(at.iter().map(|&at| values[at]).collect()),
        ColumnData::Integer(values) => ColumnData::Integer(at.iter().map(|&at| values[at]).collect()),
        ColumnData::Unsigned(values) => ColumnData::Unsigned(at.iter().map(|&at| values[at]).collect()),
        ColumnData::Boolean(values) => ColumnData::Boolean(at.iter().map(|&at| values[at]).collect()),
        ColumnData::String(values) => {
            let mut picked = StringColumn::default();
            at.iter().for_each(|&at| picked.push(values.get(at)));
            ColumnData::String(picked)
        }
    }
}
