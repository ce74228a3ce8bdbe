//! The wire format of columns and numeric arrays. Numbers use their in-memory representation, so encoding and
//! decoding query results is as fast as a copy.
//!
//! ```text
//! numbers  fixed width, little-endian
//! bitmap   one u64 per 64 rows
//! column   u8 type | varint rows | u8 has bitmap | bitmap, if any | values
//! values   numeric: 8 bytes each; boolean: 1 byte each; string: u32 end offsets, then the contents
//! ```
//!
//! Decoding validates that the data has one element per row, that string offsets are in bounds, and that no
//! bit is set past the last row.

use tidemark_model::{FieldType, Value};

use super::binary::{BinaryCodec, Malformed, take_byte, take_bytes};
use super::{Bitmap, Column, ColumnData, StringColumn};

/// A number with a fixed-width encoding.
pub(crate) trait Number<const BYTES: usize>: Copy {
    fn to_bytes(self) -> [u8; BYTES];
    fn from_bytes(bytes: [u8; BYTES]) -> Self;
}

macro_rules! number {
    ($($number:ty, $bytes:literal;)*) => {
        $(impl Number<$bytes> for $number {
            fn to_bytes(self) -> [u8; $bytes] {
                self.to_le_bytes()
            }

            fn from_bytes(bytes: [u8; $bytes]) -> Self {
                Self::from_le_bytes(bytes)
            }
        })*
    };
}

number! { i64, 8; u64, 8; f64, 8; u32, 4; }

/// Appends numbers without a count prefix.
pub(crate) fn put_numbers<const BYTES: usize, T: Number<BYTES>>(out: &mut Vec<u8>, numbers: &[T]) {
    let start = out.len();
    out.resize(start + numbers.len() * BYTES, 0);
    for (to, number) in out[start..].as_chunks_mut().0.iter_mut().zip(numbers) {
        *to = number.to_bytes();
    }
}

pub(crate) fn take_numbers<const BYTES: usize, T: Number<BYTES>>(
    bytes: &mut &[u8],
    count: usize,
) -> Result<Vec<T>, Malformed> {
    let length = count.checked_mul(BYTES).ok_or(Malformed("value count is too large"))?;
    let encoded = take_bytes(bytes, length)?;
    Ok(encoded.as_chunks().0.iter().map(|number| T::from_bytes(*number)).collect())
}

impl BinaryCodec for FieldType {
    fn put(&self, out: &mut Vec<u8>) {
        out.push(*self as u8);
    }

    fn take(bytes: &mut &[u8]) -> Result<Self, Malformed> {
        Self::from_byte(take_byte(bytes)?).ok_or(Malformed("unknown field type"))
    }
}

/// Encoded as the type followed by the value.
impl BinaryCodec for Value {
    fn put(&self, out: &mut Vec<u8>) {
        self.field_type().put(out);
        match self {
            Self::Float(value) => put_numbers(out, &[*value]),
            Self::Integer(value) => value.put(out),
            Self::Unsigned(value) => value.put(out),
            Self::Boolean(value) => value.put(out),
            Self::String(value) => value.put(out),
        }
    }

    fn take(bytes: &mut &[u8]) -> Result<Self, Malformed> {
        Ok(match FieldType::take(bytes)? {
            FieldType::Float => Self::Float(take_numbers(bytes, 1)?[0]),
            FieldType::Integer => Self::Integer(BinaryCodec::take(bytes)?),
            FieldType::Unsigned => Self::Unsigned(BinaryCodec::take(bytes)?),
            FieldType::Boolean => Self::Boolean(BinaryCodec::take(bytes)?),
            FieldType::String => Self::String(BinaryCodec::take(bytes)?),
        })
    }
}

impl BinaryCodec for Column {
    fn put(&self, out: &mut Vec<u8>) {
        self.field_type().put(out);
        (self.len() as u64).put(out);
        self.present.is_some().put(out);
        if let Some(present) = &self.present {
            put_numbers(out, &present.words);
        }
        match &self.data {
            ColumnData::Float(values) => put_numbers(out, values),
            ColumnData::Integer(values) => put_numbers(out, values),
            ColumnData::Unsigned(values) => put_numbers(out, values),
            ColumnData::Boolean(values) => out.extend(values.iter().map(|value| u8::from(*value))),
            ColumnData::String(strings) => {
                put_numbers(out, &strings.ends);
                out.extend_from_slice(&strings.bytes);
            }
        }
    }

    fn take(bytes: &mut &[u8]) -> Result<Self, Malformed> {
        let field_type = FieldType::take(bytes)?;
        let rows = usize::try_from(u64::take(bytes)?).map_err(|_| Malformed("row count is too large"))?;
        let present = if bool::take(bytes)? { Some(take_bitmap(bytes, rows)?) } else { None };
        let data = match field_type {
            FieldType::Float => ColumnData::Float(take_numbers(bytes, rows)?),
            FieldType::Integer => ColumnData::Integer(take_numbers(bytes, rows)?),
            FieldType::Unsigned => ColumnData::Unsigned(take_numbers(bytes, rows)?),
            FieldType::Boolean => {
                let values = take_bytes(bytes, rows)?;
                if values.iter().any(|value| *value > 1) {
                    return Err(Malformed("invalid boolean"));
                }
                ColumnData::Boolean(values.iter().map(|value| *value == 1).collect())
            }
            FieldType::String => {
                let ends: Vec<u32> = take_numbers(bytes, rows)?;
                if !ends.is_sorted() {
                    return Err(Malformed("string offsets are out of order"));
                }
                let strings = take_bytes(bytes, ends.last().map_or(0, |end| *end as usize))?.to_vec();
                ColumnData::String(StringColumn { ends, bytes: strings })
            }
        };
        Ok(Self { data, present })
    }
}

fn take_bitmap(bytes: &mut &[u8], rows: usize) -> Result<Bitmap, Malformed> {
    let words: Vec<u64> = take_numbers(bytes, rows.div_ceil(64))?;
    let has_excess_bits =
        !rows.is_multiple_of(64) && words.last().is_some_and(|word| word >> (rows % 64) != 0);
    if has_excess_bits {
        Err(Malformed("bitmap has bits set beyond the last row"))
    } else {
        Ok(Bitmap { words, len: rows })
    }
}
