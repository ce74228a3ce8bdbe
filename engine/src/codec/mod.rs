//! Column encodings for TSM blocks.
//!
//! | type | encodings |
//! |---|---|
//! | timestamps | regular (no bytes), runs, differences, linear ([`timestamp`]) |
//! | integer, unsigned | constant, FOR, delta FOR, patched delta, patched FOR ([`integer`]) |
//! | float | constant, ALP, ALP-RD, raw ([`float`]) |
//! | boolean, presence | bitmap, runs ([`boolean`]) |
//! | string | dictionary with packed ids, list with lz4 ([`string`]) |
//! | integer, unsigned, float, cold | pco ([`cold`]) |
//!
//! Encoders choose the smallest encoding for each block. The first byte identifies the encoding, and the
//! caller supplies the value count. All integers are little-endian.
//!
//! Decoders accept untrusted input. They return either an error or exactly the requested number of values,
//! never panic, and never allocate more than the count or the input size justifies.

pub mod alp;
pub mod bitpack;
pub mod boolean;
pub mod cold;
pub mod delta;
pub mod dictionary;
pub mod float;
pub mod integer;
pub mod lanes;
pub mod patched;
pub mod string;
pub mod timestamp;
pub mod varint;

use std::fmt;

use crate::model::{ColumnData, FieldType, StringColumn};

pub use float::FloatHint;

/// Describes the malformed part of an encoded column. The caller adds the file and offset.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DecodeError(pub &'static str);

impl fmt::Display for DecodeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "malformed {}", self.0)
    }
}

impl std::error::Error for DecodeError {}

/// A scratch buffer that avoids heap allocation for small blocks. With millions of small series, allocation
/// would cost more than encoding.
type SmallBuf<T> = smallvec::SmallVec<[T; 32]>;

/// The non-null values of one column of a block.
#[derive(Debug, Clone, Copy)]
pub enum Values<'a> {
    Float(&'a [f64]),
    Integer(&'a [i64]),
    Unsigned(&'a [u64]),
    Boolean(&'a [bool]),
    String(&'a StringColumn),
}

impl<'a> Values<'a> {
    pub fn from_column(data: &'a ColumnData) -> Self {
        match data {
            ColumnData::Float(values) => Self::Float(values),
            ColumnData::Integer(values) => Self::Integer(values),
            ColumnData::Unsigned(values) => Self::Unsigned(values),
            ColumnData::Boolean(values) => Self::Boolean(values),
            ColumnData::String(values) => Self::String(values),
        }
    }
}

/// The trade-off between decoding speed and size.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Temperature {
    /// Encodings that decode at memory speed.
    #[default]
    Hot,
    /// Uses pco, which decodes several times more slowly, for columns where it is smaller.
    Cold,
}

/// Appends an encoded column to `out`.
pub fn encode_column(values: Values<'_>, temperature: Temperature, hint: &mut FloatHint, out: &mut Vec<u8>) {
    let start = out.len();
    match values {
        Values::Float(values) => float::encode(values, hint, out),
        Values::Integer(values) => integer::encode(values, out),
        Values::Unsigned(values) => {
            let signed: SmallBuf<i64> = values.iter().map(|&value| value as i64).collect();
            integer::encode(&signed, out);
        }
        Values::Boolean(values) => boolean::encode(values, out),
        Values::String(values) => string::encode(values, out),
    }
    if temperature == Temperature::Cold {
        cold::replace_if_smaller(values, start, out);
    }
}

/// Decodes `count` values. Fails unless `bytes` contains exactly that many.
pub fn decode_column(field_type: FieldType, bytes: &[u8], count: usize) -> Result<ColumnData, DecodeError> {
    if bytes.first() == Some(&cold::PCO) {
        return cold::decode(field_type, bytes, count);
    }
    let mut data = match field_type {
        FieldType::Float => ColumnData::Float(Vec::with_capacity(count)),
        FieldType::Integer => ColumnData::Integer(Vec::with_capacity(count)),
        FieldType::Boolean => ColumnData::Boolean(Vec::with_capacity(count)),
        FieldType::String => ColumnData::String(StringColumn::default()),
        FieldType::Unsigned => {
            let mut values = Vec::with_capacity(count);
            integer::decode(bytes, count, &mut values)?;
            // `collect` reuses the allocation.
            return Ok(ColumnData::Unsigned(values.into_iter().map(|value| value as u64).collect()));
        }
    };
    append_column(bytes, count, field_type, &mut data)?;
    Ok(data)
}

/// Decodes `count` values and appends them to `data`, which must have type `field_type`. Fails unless `bytes`
/// contains exactly that many.
pub fn append_column(
    bytes: &[u8],
    count: usize,
    field_type: FieldType,
    data: &mut ColumnData,
) -> Result<(), DecodeError> {
    if bytes.first() == Some(&cold::PCO) {
        return append(data, cold::decode(field_type, bytes, count)?);
    }
    match (data, field_type) {
        (ColumnData::Float(values), FieldType::Float) => float::decode(bytes, count, values),
        (ColumnData::Integer(values), FieldType::Integer) => integer::decode(bytes, count, values),
        (ColumnData::Boolean(values), FieldType::Boolean) => boolean::decode(bytes, count, values),
        (ColumnData::String(values), FieldType::String) => string::decode(bytes, count, values),
        (ColumnData::Unsigned(values), FieldType::Unsigned) => {
            let mut signed = Vec::with_capacity(count);
            integer::decode(bytes, count, &mut signed)?;
            values.extend(signed.into_iter().map(|value| value as u64));
            Ok(())
        }
        _ => Err(DecodeError("column: type mismatch")),
    }
}

fn append(data: &mut ColumnData, more: ColumnData) -> Result<(), DecodeError> {
    match (data, more) {
        (ColumnData::Float(values), ColumnData::Float(more)) => values.extend(more),
        (ColumnData::Integer(values), ColumnData::Integer(more)) => values.extend(more),
        (ColumnData::Unsigned(values), ColumnData::Unsigned(more)) => values.extend(more),
        _ => return Err(DecodeError("column: type mismatch")),
    }
    Ok(())
}
