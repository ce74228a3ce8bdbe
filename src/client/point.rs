//! The point builder.

use std::time::{SystemTime, UNIX_EPOCH};

use crate::{Error, Precision, Value, line};

/// A measurement name, tags, fields and a timestamp.
///
/// Names and values are escaped automatically. If one cannot be represented in line protocol, writing the
/// point fails; it is never stored as a different point.
///
/// ```
/// # use tidemark_client::Point;
/// let point = Point::new("air").tag("city", "San José, CA").field("temperature", 21.5).time_ns(1);
/// assert_eq!(point.to_line()?, r"air,city=San\ José\,\ CA temperature=21.5 1");
/// # Ok::<(), tidemark_client::Error>(())
/// ```
#[derive(Debug, Clone, PartialEq)]
#[must_use]
pub struct Point {
    pub(crate) measurement: String,
    pub(crate) tags: Vec<(String, String)>,
    pub(crate) fields: Vec<(String, Value)>,
    pub(crate) time_ns: Option<i64>,
}

impl Point {
    /// Creates a point without tags, fields or a timestamp.
    pub fn new(measurement: impl Into<String>) -> Self {
        Self { measurement: measurement.into(), tags: Vec::new(), fields: Vec::new(), time_ns: None }
    }

    /// Adds a tag. A tag with an empty value is omitted, because the server treats it as absent.
    pub fn tag(mut self, key: impl Into<String>, value: impl Into<String>) -> Self {
        self.tags.push((key.into(), value.into()));
        self
    }

    /// Adds a field. A `None` value is omitted. A point needs at least one field with a value.
    pub fn field(mut self, key: impl Into<String>, value: impl Into<Value>) -> Self {
        self.fields.push((key.into(), value.into()));
        self
    }

    /// Sets the timestamp. It defaults to the time at which the point is passed to a client or writer.
    pub fn time(self, time: SystemTime) -> Self {
        self.time_ns(nanoseconds(time))
    }

    /// Sets the timestamp in nanoseconds since the Unix epoch, regardless of the client's precision.
    pub fn time_ns(mut self, time_ns: i64) -> Self {
        self.time_ns = Some(time_ns);
        self
    }

    /// Encodes the point as line protocol, without a trailing newline.
    pub fn to_line(&self) -> Result<String, Error> {
        let mut out = String::new();
        line::put(&mut out, self, self.time_ns, Precision::Nanosecond)?;
        Ok(out)
    }
}

/// Converts `time` to nanoseconds since the Unix epoch, saturating if it is out of range.
pub(crate) fn nanoseconds(time: SystemTime) -> i64 {
    let clamped = |since: std::time::Duration| i64::try_from(since.as_nanos()).unwrap_or(i64::MAX);
    match time.duration_since(UNIX_EPOCH) {
        Ok(after) => clamped(after),
        Err(before) => -clamped(before.duration()),
    }
}
