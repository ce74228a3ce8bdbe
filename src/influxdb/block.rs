//! A block: up to some thousand values of one key.
//!
//! ```text
//! u32 CRC-32 of the rest · u8 type · varint length of the times · times · values
//! ```
//! Times and values begin with a byte whose high half says how they are written:
//!
//! ```text
//! times     0  u64 first, u64 differences      1  u64 first, packed differences     2  u64 first, varint difference, varint count
//! integers  0  the same, folded (zigzag)       1  the same, folded                  2  the same, folded; count without the first
//! ```
//! The low half of a time's first byte is the power of ten by which its differences are to be multiplied. Floats: float.rs;
//! booleans: varint count, then bits from the highest on; strings: a snappy block of texts with their lengths.

use tidemark_engine::model::coded::Malformed;
use tidemark_engine::model::varint::unzigzag;
use tidemark_engine::model::{Column, ColumnData, FieldType};

use super::{Result, Taker, checksum, float, simple8b};

/// More values than any release writes into a block: a count beyond it is damage, and takes no memory.
const VALUES_MAX: usize = 1 << 20;

/// So many times longer than its compressed form a snappy block can be.
const SNAPPY_RATIO_MAX: usize = 32;

/// By the number that stands in TSM files.
pub const TYPES: [FieldType; 5] =
    [FieldType::Float, FieldType::Integer, FieldType::Boolean, FieldType::String, FieldType::Unsigned];

/// The type with this number in TSM files.
pub fn type_of(number: u8) -> Result<FieldType> {
    TYPES.get(usize::from(number)).copied().ok_or(Malformed("unknown type of values"))
}

/// A block whose checksum holds, taken apart.
#[derive(Debug, Clone, Copy)]
pub struct Block<'a> {
    pub field_type: FieldType,
    /// Fields that were written together mostly have the same bytes here.
    pub times: &'a [u8],
    pub values: &'a [u8],
}

impl<'a> Block<'a> {
    pub fn open(bytes: &'a [u8]) -> Result<Self> {
        let mut bytes = Taker(bytes);
        let known = bytes.u32()?;
        if checksum::of(bytes.0) != known {
            return Err(Malformed("block: checksum"));
        }
        let field_type = type_of(bytes.u8()?)?;
        let length = usize::try_from(bytes.varint()?).map_err(|_| Malformed("block: length of its times"))?;
        Ok(Self { field_type, times: bytes.bytes(length)?, values: bytes.0 })
    }
}

/// Takes blocks apart into columns; its buffers serve again.
#[derive(Debug, Default)]
pub struct Decoder {
    padded: Vec<u8>,
    texts: Vec<u8>,
}

impl Decoder {
    /// Appends the times of a block, which ascend.
    pub fn times(&self, bytes: &[u8], out: &mut Vec<i64>) -> Result<()> {
        let (mut bytes, start) = (Taker(bytes), out.len());
        let head = bytes.u8()?;
        let scale = 10u64.pow(u32::from(head & 15));
        match head >> 4 {
            0 => {
                let mut time = 0u64;
                plain(bytes.0, |difference| {
                    time = time.wrapping_add(difference);
                    out.push(time as i64);
                })?;
            }
            1 => {
                let mut time = bytes.u64()?;
                out.push(time as i64);
                simple8b::decode(bytes.0, |difference| {
                    time = time.wrapping_add(difference.wrapping_mul(scale));
                    out.push(time as i64);
                })?;
            }
            2 => {
                let first = bytes.u64()?;
                let difference = bytes.varint()?.wrapping_mul(scale);
                let count = count(bytes.varint()?)?;
                out.extend((0..count).map(|at| first.wrapping_add(difference.wrapping_mul(at)) as i64));
            }
            _ => return Err(Malformed("times: unknown encoding")),
        }
        match out[start..].windows(2).all(|pair| pair[0] < pair[1]) {
            true => Ok(()),
            false => Err(Malformed("times that do not ascend")),
        }
    }

    /// Appends the values of a block to a column of its type.
    pub fn values(&mut self, bytes: &[u8], out: &mut ColumnData) -> Result<()> {
        let (head, rest) = bytes.split_first().ok_or(Malformed("a block without values"))?;
        match (out, head >> 4) {
            (ColumnData::Float(values), 1) => float::decode(rest, &mut self.padded, values),
            (ColumnData::Integer(values), encoding) => integers(encoding, rest, |value| values.push(value)),
            (ColumnData::Unsigned(values), encoding) => {
                integers(encoding, rest, |value| values.push(value as u64))
            }
            (ColumnData::Boolean(values), 1) => {
                let mut rest = Taker(rest);
                let count = count(rest.varint()?)? as usize;
                if rest.0.len() < count.div_ceil(8) {
                    return Err(Malformed("booleans that end too early"));
                }
                values.extend((0..count).map(|at| rest.0[at / 8] >> (7 - at % 8) & 1 == 1));
                Ok(())
            }
            (ColumnData::String(values), 1) => {
                unsnap(rest, &mut self.texts)?;
                let mut texts = Taker(&self.texts);
                while !texts.is_empty() {
                    let length = texts.varint()?;
                    values.push(texts.bytes(usize::try_from(length).unwrap_or(usize::MAX))?);
                }
                Ok(())
            }
            _ => Err(Malformed("values: unknown encoding")),
        }
    }

    /// Times and values of a block of this type, in columns of their own.
    pub fn whole(&mut self, block: &Block<'_>) -> Result<(Vec<i64>, ColumnData)> {
        let (mut times, mut values) = (Vec::new(), Column::empty(block.field_type).data);
        self.times(block.times, &mut times)?;
        self.values(block.values, &mut values)?;
        match values.len() == times.len() {
            true => Ok((times, values)),
            false => Err(Malformed("not as many times as values")),
        }
    }
}

/// Decompresses over `out`. A block that claims more than it can hold is damage.
pub(super) fn unsnap(bytes: &[u8], out: &mut Vec<u8>) -> Result<()> {
    let bad = |_| Malformed("snappy");
    let length = snap::raw::decompress_len(bytes).map_err(bad)?;
    if length > SNAPPY_RATIO_MAX * (bytes.len() + 2) {
        return Err(Malformed("snappy: length"));
    }
    out.resize(length, 0);
    snap::raw::Decoder::new().decompress(bytes, out).map(drop).map_err(bad)
}

fn count(number: u64) -> Result<u64> {
    if number <= VALUES_MAX as u64 { Ok(number) } else { Err(Malformed("more values than a block can have")) }
}

fn plain(bytes: &[u8], mut each: impl FnMut(u64)) -> Result<()> {
    let (words, rest) = bytes.as_chunks::<8>();
    words.iter().for_each(|word| each(u64::from_be_bytes(*word)));
    if rest.is_empty() { Ok(()) } else { Err(Malformed("numbers: half a word")) }
}

fn integers(encoding: u8, bytes: &[u8], mut each: impl FnMut(i64)) -> Result<()> {
    let mut bytes = Taker(bytes);
    let mut value = 0i64;
    let mut add = |difference: u64| {
        value = value.wrapping_add(unzigzag(difference));
        each(value);
    };
    match encoding {
        0 => plain(bytes.0, add),
        1 => {
            add(bytes.u64()?);
            simple8b::decode(bytes.0, add)
        }
        2 => {
            add(bytes.u64()?);
            let difference = bytes.varint()?;
            let count = count(bytes.varint()?)?;
            (0..count).for_each(|_| add(difference));
            Ok(())
        }
        _ => Err(Malformed("integers: unknown encoding")),
    }
}
