//! A point as a program puts it together.

use std::time::{SystemTime, UNIX_EPOCH};

use crate::{Error, Precision, Value, line};

/// One timestamped set of fields.
///
/// Any text may be given. What line protocol cannot say is an error when the point is written, never another point.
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
    pub fn new(measurement: impl Into<String>) -> Self {
        Self { measurement: measurement.into(), tags: Vec::new(), fields: Vec::new(), time_ns: None }
    }

    /// An empty value is left out: to the server that is the same.
    pub fn tag(mut self, key: impl Into<String>, value: impl Into<String>) -> Self {
        self.tags.push((key.into(), value.into()));
        self
    }

    /// `None` is left out; one field must remain.
    pub fn field(mut self, key: impl Into<String>, value: impl Into<Value>) -> Self {
        self.fields.push((key.into(), value.into()));
        self
    }

    /// Without a time, a point gets that at which it is handed to a client or a writer.
    pub fn time(self, time: SystemTime) -> Self {
        self.time_ns(nanoseconds(time))
    }

    /// Nanoseconds since 1970, whatever the client's precision.
    pub fn time_ns(mut self, time_ns: i64) -> Self {
        self.time_ns = Some(time_ns);
        self
    }

    /// The point in line protocol, without a newline.
    pub fn to_line(&self) -> Result<String, Error> {
        let mut out = String::new();
        line::put(&mut out, self, self.time_ns, Precision::Nanosecond)?;
        Ok(out)
    }
}

/// Since 1970; a time beyond what a timestamp holds becomes the last it holds.
pub(crate) fn nanoseconds(time: SystemTime) -> i64 {
    let clamped = |since: std::time::Duration| i64::try_from(since.as_nanos()).unwrap_or(i64::MAX);
    match time.duration_since(UNIX_EPOCH) {
        Ok(after) => clamped(after),
        Err(before) => -clamped(before.duration()),
    }
}
