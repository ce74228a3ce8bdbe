//! A segment of the WAL: what was written, and deletes of what the WAL itself has; files have their tombstones.
//!
//! ```text
//! entry     u8 kind · u32 length · snappy block
//! 1 write   by key: u8 type · u16 length · key · u32 count · count × { i64 time · value }
//! 2 delete  keys, a line feed between them
//! 3 delete  i64 from · i64 to · by key: u32 length · key
//! ```
//! There is no checksum. After a kill the last entry may be cut off; a server goes on with the next segment then.

use std::collections::BTreeMap;

use tidemark_engine::model::coded::Malformed;
use tidemark_engine::model::{Column, ColumnData, StringColumn};

use super::block::{type_of, unsnap};
use super::{Result, Taker};

/// What keys and columns take beside their bytes, about.
const KEY_BYTES: usize = 160;

/// Values of one type in the order in which they came; of equal times the last holds.
#[derive(Debug, Clone, PartialEq)]
pub struct Arrived {
    pub times: Vec<i64>,
    pub values: ColumnData,
}

/// What segments hold in sum.
#[derive(Debug, Default)]
pub struct Cache {
    /// By key. More than one type only where a server had let two in.
    pub keys: BTreeMap<Vec<u8>, Vec<Arrived>>,
    /// Memory, about.
    pub bytes: usize,
    unsnapped: Vec<u8>,
}

/// How a segment ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SegmentEnd {
    Whole,
    /// An entry is cut off here: the server was stopped while it wrote.
    Torn {
        offset: usize,
    },
}

/// A delete that came after what files made of earlier segments hold.
pub type Delete<'a> = (&'a [u8], i64, i64);

impl Cache {
    /// Adds a segment. `on_delete` hears of every delete, too. The error is about an entry that is whole and yet none, at this
    /// offset.
    pub fn add(
        &mut self,
        segment: &[u8],
        mut on_delete: impl FnMut(Delete<'_>),
    ) -> Result<SegmentEnd, (usize, Malformed)> {
        let mut rest = Taker(segment);
        let mut unsnapped = std::mem::take(&mut self.unsnapped);
        while !rest.is_empty() {
            let offset = segment.len() - rest.0.len();
            let entry = rest.u8().and_then(|kind| {
                let length = rest.u32()? as usize;
                unsnap(rest.bytes(length)?, &mut unsnapped)?;
                Ok(kind)
            });
            let Ok(kind) = entry else { return Ok(SegmentEnd::Torn { offset }) };
            self.entry(kind, &unsnapped, &mut on_delete).map_err(|error| (offset, error))?;
        }
        self.unsnapped = unsnapped;
        Ok(SegmentEnd::Whole)
    }

    fn entry(&mut self, kind: u8, bytes: &[u8], on_delete: &mut impl FnMut(Delete<'_>)) -> Result<()> {
        let mut bytes = Taker(bytes);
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
            _ => return Err(Malformed("WAL: unknown kind of entry")),
        }
        Ok(())
    }

    /// The values of one key.
    fn write(&mut self, bytes: &mut Taker<'_>) -> Result<()> {
        // The numbers of files, and one.
        let field_type = type_of(bytes.u8()?.wrapping_sub(1))?;
        let length = usize::from(bytes.u16()?);
        let (key, count) = (bytes.bytes(length)?, bytes.u32()?);
        if !self.keys.contains_key(key) {
            self.keys.insert(key.to_vec(), Vec::new());
            self.bytes += key.len() + KEY_BYTES;
        }
        let parts = self.keys.get_mut(key).expect("BUG: it was just put there");
        if parts.last().is_none_or(|last| last.values.field_type() != field_type) {
            parts.push(Arrived { times: Vec::new(), values: Column::empty(field_type).data });
        }
        let Arrived { times, values } = parts.last_mut().expect("BUG: it was just put there");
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
        let Some(parts) = self.keys.get_mut(key) else { return };
        parts.iter_mut().for_each(|part| part.retain(|time| time < from || time > to));
        parts.retain(|part| !part.times.is_empty());
        if parts.is_empty() {
            self.keys.remove(key);
        }
    }
}

impl Arrived {
    /// Keeps the values of some times.
    pub fn retain(&mut self, is_kept: impl Fn(i64) -> bool) {
        let kept: Vec<usize> = (0..self.times.len()).filter(|&at| is_kept(self.times[at])).collect();
        if kept.len() < self.times.len() {
            self.values = picked(&self.values, &kept);
            self.times = kept.iter().map(|&at| self.times[at]).collect();
        }
    }

    /// In the order of time, of each time the last value.
    pub fn in_order(&self) -> Self {
        let mut order: Vec<usize> = (0..self.times.len()).collect();
        order.sort_by_key(|&at| self.times[at]);
        let is_last =
            |at: usize| order.get(at + 1).is_none_or(|&next| self.times[next] != self.times[order[at]]);
        let kept: Vec<usize> = (0..order.len()).filter(|&at| is_last(at)).map(|at| order[at]).collect();
        Self { times: kept.iter().map(|&at| self.times[at]).collect(), values: picked(&self.values, &kept) }
    }
}

/// The values at these places.
pub fn picked(values: &ColumnData, at: &[usize]) -> ColumnData {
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
