//! Encodes and decodes a column of any type by dispatching to the codec for that type.

use std::ops::Range;

use tidemark_model::FieldType;

use super::{DecodeError, Encodings, Prefix, SmallBuf, Values, boolean, cold, float, integer, string};
use crate::data::{Column, ColumnData, StringColumn};

/// Appends an encoded column to `out`.
pub fn encode_column(values: Values<'_>, Encodings { format, is_cold }: Encodings, out: &mut Vec<u8>) {
    let start = out.len();
    match values {
        Values::Float(values) => float::encode(values, format, out),
        Values::Integer(values) => integer::encode(values, format, out),
        Values::Unsigned(values) => {
            let signed: SmallBuf<i64> = values.iter().map(|&value| value as i64).collect();
            integer::encode(&signed, format, out);
        }
        Values::Boolean(values) => boolean::encode(values, out),
        Values::String(values) => string::encode(values, format, out),
    }
    if is_cold {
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
pub(crate) fn append_column(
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
        _ => Err(DecodeError("column type mismatch")),
    }
}

/// Replaces `column` with a non-empty range of the `count` values in `bytes`.
#[inline]
pub(crate) fn decode_range(
    field_type: FieldType,
    bytes: &[u8],
    count: usize,
    rows: Range<usize>,
    column: &mut Column,
) -> Result<(), DecodeError> {
    column.reset(field_type);
    let (prefix, is_hot) = (Prefix { count, wanted: rows.end }, bytes.first() != Some(&cold::PCO));
    match &mut column.data {
        ColumnData::Float(values) if is_hot => float::decode_prefix(bytes, prefix, values)?,
        ColumnData::Integer(values) if is_hot => integer::decode_prefix(bytes, prefix, values)?,
        data => *data = decode_column(field_type, bytes, count)?,
    }
    column.keep(rows);
    Ok(())
}

fn append(data: &mut ColumnData, more: ColumnData) -> Result<(), DecodeError> {
    match (data, more) {
        (ColumnData::Float(values), ColumnData::Float(more)) => values.extend(more),
        (ColumnData::Integer(values), ColumnData::Integer(more)) => values.extend(more),
        (ColumnData::Unsigned(values), ColumnData::Unsigned(more)) => values.extend(more),
        _ => return Err(DecodeError("column type mismatch")),
    }
    Ok(())
}
