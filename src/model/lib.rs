//! The data model: values, series keys, points and times.
//!
//! A *point* is one line of line protocol: a [series key](series_key), a timestamp and the [values](Value) of
//! its fields. Measurement, tag and field names are byte strings, because line protocol does not require
//! UTF-8. The parsers and the engine also share [`varint`], in which points are encoded, and [`cpu`], which
//! selects the instruction set of their hot loops. The server and the shell share [`spreadsheet`], which
//! escapes text in CSV.
//!
//! This crate must not know about storage, the network or queries.

pub mod cpu;
pub mod label;
mod marker;
pub mod point;
pub mod series_key;
pub mod spreadsheet;
mod time;
mod value;
pub mod varint;

pub use marker::MARKER_FIELD;
pub use series_key::SeriesKey;
pub use time::{TIME_MAX, TIME_MIN, TimeRange};
pub use value::{FieldType, Value};
