//! Formats points as line protocol, for exports, subscriptions and the shell.
//!
//! The output parses back to the same point. Names are escaped as in `series_key`, floats use their shortest
//! representation, integers have an `i` or `u` suffix, and strings are quoted. The exception is a Prometheus
//! sample that is not finite. It appears as `value=NaN`, `value=+Inf` or `value=-Inf`, for the list of
//! rejected points.

use std::borrow::Borrow;
use std::fmt::NumBuffer;

use tidemark_model::point;
use tidemark_model::{FieldType, MARKER_FIELD, Value, series_key};

/// Appends `measurement,tag=value field=value timestamp` without a newline. `key` is a canonical series key.
pub fn put_point<'a>(
    out: &mut Vec<u8>,
    key: &[u8],
    fields: impl Iterator<Item = (&'a [u8], impl Borrow<Value>)>,
    timestamp: i64,
) {
    out.extend_from_slice(key);
    for (at, (name, value)) in fields.enumerate() {
        out.push(if at == 0 { b' ' } else { b',' });
        match value.borrow() {
            Value::Integer(bits) if name == MARKER_FIELD => put_marker(out, f64::from_bits(*bits as u64)),
            value => {
                put_field_key(out, name);
                out.push(b'=');
                put_value(out, value);
            }
        }
    }
    out.push(b' ');
    out.extend_from_slice(timestamp.format_into(&mut NumBuffer::new()).as_bytes());
}

/// Appends a sample that is not finite as a field, in Prometheus's spelling.
#[cold]
fn put_marker(out: &mut Vec<u8>, sample: f64) {
    out.extend_from_slice(match sample {
        f64::INFINITY => b"value=+Inf",
        f64::NEG_INFINITY => b"value=-Inf",
        _ => b"value=NaN",
    });
}

/// Appends a row as a line without a newline. `values` holds the field values in batch encoding.
pub(crate) fn put_row<'a>(
    out: &mut Vec<u8>,
    key: &[u8],
    fields: impl Iterator<Item = (FieldType, &'a [u8])>,
    mut values: &[u8],
    timestamp: i64,
) {
    let fields = fields.map(|(field_type, name)| {
        let value = point::take_value(&mut values, field_type);
        (name, value.expect("BUG: row has fewer values than its layout has fields"))
    });
    put_point(out, key, fields, timestamp);
}

/// Appends an escaped measurement name.
#[inline]
pub fn put_measurement(out: &mut Vec<u8>, name: &[u8]) {
    series_key::escape_measurement_into(out, name);
}

/// Appends an escaped `,key=value`, or nothing if the value is empty.
pub fn put_tag(out: &mut Vec<u8>, key: &[u8], value: &[u8]) {
    if value.is_empty() {
        return;
    }
    out.push(b',');
    series_key::escape_tag_into(out, key);
    out.push(b'=');
    series_key::escape_tag_into(out, value);
}

/// Appends an escaped field key.
#[inline]
pub fn put_field_key(out: &mut Vec<u8>, name: &[u8]) {
    series_key::escape_tag_into(out, name);
}

/// Appends a field value in line protocol syntax.
pub fn put_value(out: &mut Vec<u8>, value: &Value) {
    match value {
        Value::Float(value) => put_float(out, *value),
        Value::Integer(value) => {
            out.extend_from_slice(value.format_into(&mut NumBuffer::new()).as_bytes());
            out.push(b'i');
        }
        Value::Unsigned(value) => {
            out.extend_from_slice(value.format_into(&mut NumBuffer::new()).as_bytes());
            out.push(b'u');
        }
        Value::Boolean(value) => out.extend_from_slice(if *value { b"true" } else { b"false" }),
        Value::String(value) => put_string(out, value),
    }
}

/// Appends a quoted and escaped string.
pub fn put_string(out: &mut Vec<u8>, text: &[u8]) {
    out.push(b'"');
    for &byte in text {
        if matches!(byte, b'"' | b'\\') {
            out.push(b'\\');
        }
        out.push(byte);
    }
    out.push(b'"');
}

/// Appends a finite float. Line protocol cannot express infinity or NaN, and no float field holds them.
fn put_float(out: &mut Vec<u8>, value: f64) {
    debug_assert!(value.is_finite(), "BUG: stored float is not finite");
    let mut buffer = zmij::Buffer::new();
    let text = buffer.format_finite(value);
    // Omit a trailing `.0`, as InfluxDB's export does.
    out.extend_from_slice(text.strip_suffix(".0").unwrap_or(text).as_bytes());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_formatted_as_line_protocol() {
        let check = |value: Value, expected: &str| {
            let mut out = Vec::new();
            put_value(&mut out, &value);
            assert_eq!(String::from_utf8_lossy(&out), expected);
        };
        check(Value::Float(1.0), "1");
        check(Value::Float(-0.64), "-0.64");
        check(Value::Float(1e300), "1e+300");
        check(Value::Integer(i64::MIN), "-9223372036854775808i");
        check(Value::Unsigned(u64::MAX), "18446744073709551615u");
        check(Value::Boolean(true), "true");
        check(Value::String(b"a \"b\" \\c, d=e".to_vec()), r#""a \"b\" \\c, d=e""#);
    }

    #[test]
    fn names_are_escaped_according_to_their_role() {
        let mut out = Vec::new();
        put_measurement(&mut out, b"a,b c=d");
        put_tag(&mut out, b"k,=", b"v w");
        put_tag(&mut out, b"empty", b"");
        out.push(b' ');
        put_field_key(&mut out, b"f g,h=");
        assert_eq!(String::from_utf8_lossy(&out), r"a\,b\ c=d,k\,\==v\ w f\ g\,h\=");
    }
}
