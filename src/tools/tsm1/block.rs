//! Decodes TSM blocks. A block holds the values of one key, usually up to 1,000.
//!
//! ```text
//! u32 CRC-32 of the rest · u8 type · varint length of the times · times · values
//! ```
//! The timestamp and value sections each start with a byte whose high nibble selects the encoding:
//!
//! ```text
//! 0  raw         u64 first · u64 deltas
//! 1  simple8b    u64 first · packed deltas
//! 2  run-length  u64 first · varint delta · varint count
//! ```
//! For timestamps, the low nibble is the power of ten that scales the deltas. Integers use the same encodings
//! with zigzag values, and their run-length count excludes the first value. Booleans are a varint count
//! followed by bits, most significant first. Strings are length-prefixed and Snappy-compressed. For floats,
//! see float.rs.

use tidemark_engine::data::ColumnData;
use tidemark_engine::data::binary::Malformed;
use tidemark_model::FieldType;
use tidemark_model::varint::unzigzag;

use super::{ByteReader, Result, checksum, float, simple8b};

/// Maximum values per block, well above what any InfluxDB release writes. A larger count is reported as
/// corruption before any memory is allocated.
const VALUES_MAX: usize = 1 << 20;

/// Upper bound on Snappy's compression ratio.
const SNAPPY_RATIO_MAX: usize = 32;

/// Field types, indexed by their type code in TSM files.
pub(crate) const TYPES: [FieldType; 5] =
    [FieldType::Float, FieldType::Integer, FieldType::Boolean, FieldType::String, FieldType::Unsigned];

/// Returns the field type for a TSM type code.
pub(crate) fn type_of(number: u8) -> Result<FieldType> {
    TYPES.get(usize::from(number)).copied().ok_or(Malformed("unknown value type"))
}

/// A block with a verified checksum, split into its sections.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Block<'a> {
    pub field_type: FieldType,
    /// Encoded timestamps. Fields that were written together usually have identical bytes here.
    pub times: &'a [u8],
    pub values: &'a [u8],
}

impl<'a> Block<'a> {
    pub(crate) fn open(bytes: &'a [u8]) -> Result<Self> {
        let mut bytes = ByteReader(bytes);
        let expected = bytes.u32()?;
        if checksum::crc32(bytes.0) != expected {
            return Err(Malformed("block checksum mismatch"));
        }
        let field_type = type_of(bytes.u8()?)?;
        let length =
            usize::try_from(bytes.varint()?).map_err(|_| Malformed("invalid timestamp section length"))?;
        Ok(Self { field_type, times: bytes.bytes(length)?, values: bytes.0 })
    }
}

/// Decodes blocks into columns, reusing its buffers.
#[derive(Debug, Default)]
pub(crate) struct Decoder {
    /// Scratch buffer for a zero-padded copy of a float section.
    padded: Vec<u8>,
    /// Scratch buffer for a decompressed string section.
    strings: Vec<u8>,
}

impl Decoder {
    /// Decodes a timestamp section and appends it to `out`. Fails unless the timestamps are strictly
    /// ascending.
    pub(crate) fn times(&self, bytes: &[u8], out: &mut Vec<i64>) -> Result<()> {
        let (mut bytes, start) = (ByteReader(bytes), out.len());
        let head = bytes.u8()?;
        let scale = 10u64.pow(u32::from(head & 15));
        match head >> 4 {
            0 => {
                let mut time = 0u64;
                decode_raw(bytes.0, |delta| {
                    time = time.wrapping_add(delta);
                    out.push(time as i64);
                })?;
            }
            1 => {
                let mut time = bytes.u64()?;
                out.push(time as i64);
                simple8b::decode(bytes.0, |delta| {
                    time = time.wrapping_add(delta.wrapping_mul(scale));
                    out.push(time as i64);
                })?;
            }
            2 => {
                let first = bytes.u64()?;
                let delta = bytes.varint()?.wrapping_mul(scale);
                let count = check_count(bytes.varint()?)?;
                out.extend((0..count).map(|at| first.wrapping_add(delta.wrapping_mul(at)) as i64));
            }
            _ => return Err(Malformed("unknown timestamp encoding")),
        }
        match out[start..].windows(2).all(|pair| pair[0] < pair[1]) {
            true => Ok(()),
            false => Err(Malformed("timestamps are not ascending")),
        }
    }

    /// Decodes a value section and appends it to `out`, which must have the block's type.
    pub(crate) fn values(&mut self, bytes: &[u8], out: &mut ColumnData) -> Result<()> {
        let (head, rest) = bytes.split_first().ok_or(Malformed("block has no values"))?;
        match (out, head >> 4) {
            (ColumnData::Float(values), 1) => float::decode(rest, &mut self.padded, values),
            (ColumnData::Integer(values), encoding) => {
                decode_integers(encoding, rest, |value| values.push(value))
            }
            (ColumnData::Unsigned(values), encoding) => {
                decode_integers(encoding, rest, |value| values.push(value as u64))
            }
            (ColumnData::Boolean(values), 1) => {
                let mut rest = ByteReader(rest);
                let count = check_count(rest.varint()?)? as usize;
                if rest.0.len() < count.div_ceil(8) {
                    return Err(Malformed("truncated boolean block"));
                }
                values.extend((0..count).map(|at| rest.0[at / 8] >> (7 - at % 8) & 1 == 1));
                Ok(())
            }
            (ColumnData::String(values), 1) => {
                decompress(rest, &mut self.strings)?;
                let mut strings = ByteReader(&self.strings);
                while !strings.is_empty() {
                    let length = strings.varint()?;
                    values.push(strings.bytes(usize::try_from(length).unwrap_or(usize::MAX))?);
                }
                Ok(())
            }
            _ => Err(Malformed("unknown value encoding")),
        }
    }
}

/// Decompresses Snappy data into `out`, replacing its contents. Rejects an implausible decompressed length.
pub(super) fn decompress(bytes: &[u8], out: &mut Vec<u8>) -> Result<()> {
    let to_malformed = |_| Malformed("invalid Snappy data");
    let length = snap::raw::decompress_len(bytes).map_err(to_malformed)?;
    if length > SNAPPY_RATIO_MAX * (bytes.len() + 2) {
        return Err(Malformed("invalid Snappy length"));
    }
    out.resize(length, 0);
    snap::raw::Decoder::new().decompress(bytes, out).map(drop).map_err(to_malformed)
}

fn check_count(number: u64) -> Result<u64> {
    if number <= VALUES_MAX as u64 { Ok(number) } else { Err(Malformed("block value count is too large")) }
}

fn decode_raw(bytes: &[u8], mut on_value: impl FnMut(u64)) -> Result<()> {
    let (words, rest) = bytes.as_chunks::<8>();
    words.iter().for_each(|word| on_value(u64::from_be_bytes(*word)));
    if rest.is_empty() { Ok(()) } else { Err(Malformed("raw block length is not a multiple of 8")) }
}

fn decode_integers(encoding: u8, bytes: &[u8], mut on_value: impl FnMut(i64)) -> Result<()> {
    let mut bytes = ByteReader(bytes);
    let mut value = 0i64;
    let mut add = |delta: u64| {
        value = value.wrapping_add(unzigzag(delta));
        on_value(value);
    };
    match encoding {
        0 => decode_raw(bytes.0, add),
        1 => {
            add(bytes.u64()?);
            simple8b::decode(bytes.0, add)
        }
        2 => {
            add(bytes.u64()?);
            let delta = bytes.varint()?;
            let count = check_count(bytes.varint()?)?;
            (0..count).for_each(|_| add(delta));
            Ok(())
        }
        _ => Err(Malformed("unknown integer encoding")),
    }
}
