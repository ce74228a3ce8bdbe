//! The output of the parser: points, rejections and the [`Sink`] that receives them.
//!
//! A row layout is a measurement plus the names and types of a line's fields, in order.

use std::fmt;

use super::format;
use super::tables::RowLayout;

/// The series ID of every point that is parsed without the series cache, which is bypassed for clients that
/// rarely repeat a series. Two points with this ID may or may not belong to the same series.
pub const UNCACHED_SERIES: u32 = u32::MAX;

/// A point passed to a [`Sink`]. Its slices are valid only during the call.
#[derive(Debug, Clone, Copy)]
pub struct Point<'a> {
    /// The zero-based line number in the body.
    pub line: u32,
    /// The series ID, assigned from 0 in order of first appearance, or [`UNCACHED_SERIES`].
    pub series: u32,
    /// The hash of the canonical key, which selects the shard.
    pub hash: u64,
    /// The canonical series key.
    pub key: &'a [u8],
    pub layout: &'a RowLayout,
    /// In nanoseconds, within the valid time range.
    pub timestamp: i64,
    /// The field values in row layout order, in batch encoding.
    pub values: &'a [u8],
    /// The original line without its newline. Empty if the point did not come from line protocol.
    pub text: &'a [u8],
}

impl Point<'_> {
    /// Appends the point as a line with its timestamp in ns, without a newline.
    #[inline]
    pub fn put_line(&self, out: &mut Vec<u8>) {
        format::put_row(out, self.key, self.layout.field_refs(), self.values, self.timestamp);
    }
}

/// A [`Sink`]'s response to a point.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SinkAction {
    /// The sink consumed the point, by either accepting it or recording it as dropped.
    Continue,
    /// The sink did not consume the point. The parser returns, and offers the line again when it is resumed.
    Pause,
}

/// Receives the points of a body.
pub trait Sink {
    fn point(&mut self, point: &Point<'_>) -> SinkAction;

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
