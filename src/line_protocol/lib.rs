//! The line protocol parser and formatter. Parse errors are reported per line.
//!
//! [`Parser`] processes a request body line by line, using these modules:
//!
//! - `fast` is the fast path, for lines with a known shape and no escapes. It compares names against
//!   predictions, converts eight digits at a time, and finds the end of an unpredicted key with SIMD
//!   (`structure`). Any other line falls back to the slow path.
//! - `line` is the slow path, a scalar reference parser. It defines the accepted syntax and produces all
//!   parse errors.
//! - `uncached` is the fast path for clients that rarely repeat a series. It bypasses the series cache until
//!   `reuse_sampler` detects repeats.
//! - `tables` assigns a dense ID to each distinct series and shape (a measurement plus field names and
//!   types), so that a [`Sink`] can keep its state in vectors.
//!
//! Points from other protocols reach a sink through [`Points`].
//!
//! This module does no I/O and knows nothing about retention policies, shards or stored field types. Names
//! and strings need not be UTF-8.

mod canonical;
pub mod encoding;
mod fast;
pub mod format;
mod line;
mod number;
mod parse;
pub mod points;
mod predict;
mod raw_key;
mod reuse_sampler;
mod structure;
mod tables;
mod uncached;

#[cfg(test)]
mod tests;

use std::fmt;

use tidemark_engine::model::{TIME_MAX, TIME_MIN};

pub use encoding::BYTE_ORDER_MARK;
pub use line::{LineEndScanner, is_definite_line_end};
pub use parse::{Parser, Scratch, Step};
pub use points::Points;
pub use raw_key::KeyReader;
pub use tables::Shape;

/// The maximum length of a series key, and of a series key, separator and field key combined, as in InfluxDB.
pub const KEY_BYTES_MAX: usize = 65_535;

/// The maximum number of fields in a row. A wider line is split into rows with the same timestamp, which are
/// merged on read. Batches store the field count as a `u16`, and a shape should fit in a page.
pub const ROW_FIELDS_MAX: usize = 4_096;

/// The unit of timestamps in a body.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Precision {
    #[default]
    Nanosecond,
    Microsecond,
    Millisecond,
    Second,
    Minute,
    Hour,
}

impl Precision {
    /// Parses the `precision` parameter of a write. An empty string means nanoseconds.
    pub fn from_token(token: &str) -> Option<Self> {
        Some(match token {
            "" | "n" | "ns" => Self::Nanosecond,
            "u" | "us" | "µ" => Self::Microsecond,
            "ms" => Self::Millisecond,
            "s" => Self::Second,
            "m" => Self::Minute,
            "h" => Self::Hour,
            _ => return None,
        })
    }

    /// Returns the token that [`from_token`](Self::from_token) parses to this precision.
    pub fn token(self) -> &'static str {
        match self {
            Self::Nanosecond => "ns",
            Self::Microsecond => "u",
            Self::Millisecond => "ms",
            Self::Second => "s",
            Self::Minute => "m",
            Self::Hour => "h",
        }
    }

    /// Returns the length of one unit in nanoseconds.
    pub fn nanoseconds(self) -> i64 {
        match self {
            Self::Nanosecond => 1,
            Self::Microsecond => 1_000,
            Self::Millisecond => 1_000_000,
            Self::Second => 1_000_000_000,
            Self::Minute => 60_000_000_000,
            Self::Hour => 3_600_000_000_000,
        }
    }

    /// Converts `units` to a nanosecond timestamp. Returns `None` if it is out of range.
    #[inline]
    pub fn timestamp(self, units: i64) -> Option<i64> {
        let timestamp = units.checked_mul(self.nanoseconds())?;
        (TIME_MIN..=TIME_MAX).contains(&timestamp).then_some(timestamp)
    }

    /// Rounds `now`, in nanoseconds, down to a whole unit. The result is the timestamp for points without
    /// one.
    pub fn truncate(self, now: i64) -> i64 {
        now - now.rem_euclid(self.nanoseconds())
    }
}

/// Options for parsing a body.
#[derive(Debug, Clone, Copy)]
pub struct Options {
    pub precision: Precision,
    /// The receive time in nanoseconds, used for points without a timestamp.
    pub now: i64,
    /// Accept unsigned integers such as `1u`. InfluxDB's release builds reject them as invalid numbers.
    pub unsigned: bool,
    /// Drop points whose key is not printable text (`validate-keys`).
    pub validate_keys: bool,
}

/// The series ID shared by all uncached series. Two points with this ID may or may not belong to the same
/// series.
pub const UNCACHED_SERIES: u32 = u32::MAX;

/// A point passed to a [`Sink`]. Its slices are valid only during the call.
#[derive(Debug, Clone, Copy)]
pub struct Point<'a> {
    /// The zero-based line number in the body.
    pub line: u32,
    /// The series ID, assigned from 0 in order of first appearance, or [`UNCACHED_SERIES`].
    pub series: u32,
    /// Placement hash of the canonical key.
    pub hash: u64,
    /// The canonical series key.
    pub key: &'a [u8],
    pub shape: &'a Shape,
    /// In nanoseconds, within the valid time range.
    pub timestamp: i64,
    /// The field values in shape order, in batch encoding.
    pub values: &'a [u8],
    /// The original line without its newline. Empty if the point did not come from line protocol.
    pub text: &'a [u8],
}

impl Point<'_> {
    /// Appends the point as a line with its timestamp in ns, without a newline.
    pub fn put_line(&self, out: &mut Vec<u8>) {
        format::put_row(out, self.key, self.shape.field_refs(), self.values, self.timestamp);
    }
}

/// A [`Sink`]'s response to a point.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Flow {
    /// The sink consumed the point, by either accepting it or recording it as dropped.
    Continue,
    /// The sink did not consume the point. The parser stops and offers the line again in the next step.
    Pause,
}

/// Receives the points of a body.
pub trait Sink {
    fn point(&mut self, point: &Point<'_>) -> Flow;

    /// Reports a well-formed line that cannot be stored.
    fn reject(&mut self, line: u32, reason: &Rejection<'_>);
}

/// The reason that a well-formed point cannot be stored. The messages match InfluxDB's.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Rejection<'a> {
    /// A tag is named `time`.
    TimeTag { measurement: &'a [u8] },
    /// The only field is named `time`.
    TimeFieldOnly { measurement: &'a [u8] },
    /// A key is not printable UTF-8.
    InvalidUnicode { key: &'a [u8] },
    /// A preformatted message.
    Other(&'a str),
}

impl fmt::Display for Rejection<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::TimeTag { measurement } => {
                let name = String::from_utf8_lossy(measurement);
                write!(f, "invalid tag key: input tag \"time\" on measurement \"{name}\" is invalid")
            }
            Self::TimeFieldOnly { measurement } => {
                let name = String::from_utf8_lossy(measurement);
                write!(f, "invalid field name: input field \"time\" on measurement \"{name}\" is invalid")
            }
            Self::InvalidUnicode { key } => {
                write!(f, "key contains invalid unicode: \"{}\"", String::from_utf8_lossy(key))
            }
            Self::Other(reason) => f.write_str(reason),
        }
    }
}

/// Returns the position of the newline that ends the first line, or `None` if the line may be incomplete.
/// Used to split a stream at line boundaries.
pub fn complete_line(bytes: &[u8]) -> Option<usize> {
    let newline = memchr::memchr(b'\n', bytes)?;
    if memchr::memchr2(b'"', b'\\', &bytes[..newline]).is_none() {
        return Some(newline);
    }
    let end = line::end_of_line(bytes, 0);
    line::is_definite_line_end(bytes, end).then_some(end)
}

/// Parses a body with both the fast and the slow path and compares the results. This is the fuzzer's entry
/// point.
///
/// # Panics
///
/// Panics if the results differ or a point is malformed.
pub fn fuzz(body: &[u8]) {
    parse::fuzz(body);
}
