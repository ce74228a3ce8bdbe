//! Encoding of a point's values, in parsers and in batches. They are concatenated without type tags, because
//! the row layout gives the types. A *row layout* is a measurement plus the ordered list of fields that a row
//! has.

use crate::value::{FieldType, Value};
use crate::varint::{put_prefixed, put_varint, take_prefixed, take_varint, unzigzag, zigzag};

/// Appends one value in the row encoding.
pub fn put_value(out: &mut Vec<u8>, value: &Value) {
    match value {
        Value::Float(value) => out.extend_from_slice(&value.to_le_bytes()),
        Value::Integer(value) => put_varint(out, zigzag(*value)),
        Value::Unsigned(value) => put_varint(out, *value),
        Value::Boolean(value) => out.push(u8::from(*value)),
        Value::String(value) => put_prefixed(out, value),
    }
}

/// Decodes one value and advances `bytes`. Returns `None` if the input is truncated or malformed.
pub fn take_value(bytes: &mut &[u8], field_type: FieldType) -> Option<Value> {
    Some(match field_type {
        FieldType::Float => {
            let (head, rest) = bytes.split_first_chunk::<8>()?;
            *bytes = rest;
            Value::Float(f64::from_le_bytes(*head))
        }
        FieldType::Integer => Value::Integer(unzigzag(take_varint(bytes)?)),
        FieldType::Unsigned => Value::Unsigned(take_varint(bytes)?),
        FieldType::Boolean => Value::Boolean(*bytes.split_off_first()? != 0),
        FieldType::String => Value::String(take_prefixed(bytes)?.to_vec()),
    })
}

/// Copies a row's values, avoiding a `memcpy` call in the common case of a single eight-byte value.
#[inline]
pub fn copy_values(to: &mut [u8], values: &[u8]) {
    match (to.first_chunk_mut::<8>(), values.first_chunk::<8>()) {
        (Some(to), Some(number)) if values.len() == 8 => *to = *number,
        _ => to.copy_from_slice(values),
    }
}

/// Returns the encoded length of the first value in `values`, or `None` if it is malformed.
#[inline]
pub fn value_length(values: &[u8], field_type: FieldType) -> Option<usize> {
    let length = match field_type {
        FieldType::Float => 8,
        FieldType::Boolean => 1,
        FieldType::Integer | FieldType::Unsigned => {
            let mut rest = values;
            take_varint(&mut rest)?;
            values.len() - rest.len()
        }
        FieldType::String => {
            let mut rest = values;
            let length = usize::try_from(take_varint(&mut rest)?).ok()?;
            (values.len() - rest.len()).checked_add(length)?
        }
    };
    (length <= values.len()).then_some(length)
}
