//! The values of a row: their bytes, one behind the other, whose types the shape knows.

use crate::model::field::{FieldType, Value};
use crate::model::varint::{put_varint, take_varint, unzigzag, zigzag};

/// Appends one value as it stands in a row.
pub fn put_value(out: &mut Vec<u8>, value: &Value) {
    match value {
        Value::Float(value) => out.extend_from_slice(&value.to_le_bytes()),
        Value::Integer(value) => put_varint(out, zigzag(*value)),
        Value::Unsigned(value) => put_varint(out, *value),
        Value::Boolean(value) => out.push(u8::from(*value)),
        Value::String(value) => {
            put_varint(out, value.len() as u64);
            out.extend_from_slice(value);
        }
    }
}

/// Takes one value of a row off the front of `bytes`; `None` when they are too short or malformed.
pub fn take_value(bytes: &mut &[u8], field_type: FieldType) -> Option<Value> {
    Some(match field_type {
        FieldType::Float => {
            let (head, rest) = bytes.split_first_chunk::<8>()?;
            *bytes = rest;
            Value::Float(f64::from_le_bytes(*head))
        }
        FieldType::Integer => Value::Integer(unzigzag(take_varint(bytes)?)),
        FieldType::Unsigned => Value::Unsigned(take_varint(bytes)?),
        FieldType::Boolean => {
            let (head, rest) = bytes.split_first()?;
            *bytes = rest;
            Value::Boolean(*head != 0)
        }
        FieldType::String => {
            let length = usize::try_from(take_varint(bytes)?).ok()?;
            let (head, rest) = bytes.split_at_checked(length)?;
            *bytes = rest;
            Value::String(head.to_vec())
        }
    })
}

/// Copies the values of a row: a single number, the most common one, without a call.
#[inline]
pub fn copy_values(to: &mut [u8], values: &[u8]) {
    match (to.first_chunk_mut::<8>(), values.first_chunk::<8>()) {
        (Some(to), Some(number)) if values.len() == 8 => *to = *number,
        _ => to.copy_from_slice(values),
    }
}

/// Bytes the first value of `values` takes; `None` when malformed.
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
