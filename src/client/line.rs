//! Encodes points as line protocol.
//!
//! `measurement,tag=value field=1.5,other="text" 1000`
//!
//! A backslash escapes a delimiter in a name. The backslash itself cannot be escaped, so one at the end of a
//! name or before a delimiter would change the meaning of the next character. Newlines cannot be escaped
//! reliably either. Such names are rejected.

use std::fmt::Write;

use crate::{Error, Point, Precision, Value};

/// The characters to escape in tags and field keys. Measurements do not escape the equals sign.
const DELIMITERS: [char; 3] = [',', ' ', '='];

/// Appends a point to `out`. After an error, `out` may end with a part of it.
pub(crate) fn put(
    out: &mut String,
    point: &Point,
    time_ns: Option<i64>,
    precision: Precision,
) -> Result<(), Error> {
    let measurement = point.measurement.as_str();
    if measurement.starts_with(['#', '\t', '\0']) {
        return Err(encoding_error("measurement", measurement, "starts with a comment marker, tab or NUL"));
    }
    put_name(out, "measurement", measurement, &DELIMITERS[..2])?;
    for (nth, (key, value)) in point.tags.iter().enumerate() {
        check_key("tag", key, point.tags[..nth].iter().map(|(key, _)| key))?;
        if !value.is_empty() {
            out.push(',');
            put_name(out, "tag key", key, &DELIMITERS)?;
            out.push('=');
            put_name(out, "tag value", value, &DELIMITERS)?;
        }
    }
    let mut delimiter = ' ';
    for (nth, (key, value)) in point.fields.iter().enumerate() {
        check_key("field", key, point.fields[..nth].iter().map(|(key, _)| key))?;
        if *value != Value::Null {
            out.push(delimiter);
            put_name(out, "field key", key, &DELIMITERS)?;
            out.push('=');
            put_value(out, key, value)?;
            delimiter = ',';
        }
    }
    if delimiter == ' ' {
        return Err(Error::Invalid(format!("a point in measurement {measurement:?} has no fields")));
    }
    if let Some(time_ns) = time_ns {
        let _ = write!(out, " {}", time_ns.div_euclid(precision.nanoseconds()));
    }
    Ok(())
}

/// Rejects a tag or field key that is `time` or repeats one of the point's `earlier` keys.
fn check_key<'k>(kind: &str, key: &str, mut earlier: impl Iterator<Item = &'k String>) -> Result<(), Error> {
    if key == "time" {
        return Err(Error::Invalid(format!(
            "a {kind} cannot be named \"time\": the name is reserved for the timestamp"
        )));
    }
    match earlier.any(|other| other == key) {
        true => Err(Error::Invalid(format!("duplicate {kind} {key:?}"))),
        false => Ok(()),
    }
}

fn encoding_error(kind: &str, name: &str, reason: &str) -> Error {
    Error::Invalid(format!("cannot encode {kind} {name:?} as line protocol: it {reason}"))
}

fn put_name(out: &mut String, kind: &str, name: &str, delimiters: &[char]) -> Result<(), Error> {
    if name.is_empty() {
        return Err(Error::Invalid(format!("a {kind} is empty")));
    }
    let mut chars = name.chars().peekable();
    while let Some(ch) = chars.next() {
        match ch {
            '\n' | '\r' => return Err(encoding_error(kind, name, "has a line break")),
            '\\' if chars.peek().is_none_or(|next| DELIMITERS.contains(next) || *next == '"') => {
                return Err(encoding_error(
                    kind,
                    name,
                    "has a backslash at the end or before a comma, equals sign, double quote or space",
                ));
            }
            ch if delimiters.contains(&ch) => out.push('\\'),
            _ => {}
        }
        out.push(ch);
    }
    Ok(())
}

fn put_value(out: &mut String, key: &str, value: &Value) -> Result<(), Error> {
    let _ = match value {
        Value::Null => Ok(()),
        Value::Boolean(value) => write!(out, "{value}"),
        Value::Integer(number) => write!(out, "{number}i"),
        Value::Unsigned(number) => {
            return Err(Error::Invalid(format!(
                "field {key:?} is out of range for a signed 64-bit integer: {number}"
            )));
        }
        Value::Float(number) if !number.is_finite() => {
            return Err(Error::Invalid(format!("field {key:?} is not a finite number: {number}")));
        }
        // The `Debug` format uses an exponent for very large and very small numbers.
        Value::Float(number) => write!(out, "{number:?}"),
        Value::String(text) => {
            out.push('"');
            for ch in text.chars() {
                if matches!(ch, '"' | '\\') {
                    out.push('\\');
                }
                out.push(ch);
            }
            out.push('"');
            Ok(())
        }
    };
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn points_are_encoded_as_line_protocol() {
        let check = |point: Point, expected: &str| assert_eq!(point.to_line().unwrap(), expected);
        check(Point::new("m").field("v", 1.0), "m v=1.0");
        check(Point::new("a b,c=d").field("v", 1), r"a\ b\,c=d v=1i");
        check(Point::new("m").tag("a b", "c=d,e").field("f, =", true), r"m,a\ b=c\=d\,e f\,\ \==true");
        check(
            Point::new("m").tag("path", r"C:\tmp").tag("none", "").field("v", 1e300),
            r"m,path=C:\tmp v=1e300",
        );
        check(Point::new("m").field("s", "a \"b\\\nm v=2"), "m s=\"a \\\"b\\\\\nm v=2\"");
        check(
            Point::new("m").field("a", None::<f64>).field("b", i64::MIN).time_ns(-1),
            "m b=-9223372036854775808i -1",
        );
    }

    #[test]
    fn unencodable_points_are_rejected() {
        let check = |point: Point, expected: &str| {
            let error = point.to_line().unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        };
        let point = |name: &str| Point::new(name).field("v", 1);
        check(point(""), "a measurement is empty");
        check(point("#m"), "comment");
        check(point("m\nother v=1"), "line break");
        check(point("m\\"), "backslash");
        check(Point::new("m"), "no field");
        check(Point::new("m").field("v", None::<f64>), "no field");
        check(Point::new("m").field("v", f64::NAN), "NaN");
        check(Point::new("m").field("v", u64::MAX), "out of range");
        check(Point::new("m").field("", 1), "a field key is empty");
        check(Point::new("m").field("time", 1), "timestamp");
        check(point("m").tag("", "x"), "a tag key is empty");
        check(point("m").tag("k", "a\n"), "line break");
        check(point("m").tag("k", r"C:\"), "backslash");
        check(point("m").tag("k", "a").tag("k", "b"), "duplicate tag");
    }

    #[test]
    fn timestamp_is_rounded_down_to_the_precision() {
        let mut out = String::new();
        put(&mut out, &Point::new("m").field("v", 1), Some(-1), Precision::Second).unwrap();
        assert_eq!(out, "m v=1i -1");
        assert!(put(&mut out, &Point::new("m").tag("k", "v"), None, Precision::Second).is_err());
    }
}
