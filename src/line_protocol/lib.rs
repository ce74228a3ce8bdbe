//! The line protocol parser and formatter. Parse errors are reported per line.
//!
//! [`Parser`] processes a request body line by line, using these modules:
//!
//! - `fast` is the fast path, for lines with no escapes whose measurement and fields were seen before. It
//!   predicts names from earlier lines, converts eight digits at a time, and finds the end of an unpredicted
//!   key with SIMD (`structure`). Any other line falls back to the slow path.
//! - `line` is the slow path, a scalar reference parser. It defines the accepted syntax and produces all
//!   parse errors.
//! - `uncached` is the fast path for clients that rarely repeat a series. It bypasses the series cache until
//!   `reuse_sampler` detects repeats.
//! - `tables` assigns a dense ID to each distinct series and row layout (a measurement plus field names and
//!   types), so that a [`Sink`] can keep its state in vectors.
//!
//! Points from other protocols reach a sink through [`Points`]. `remote_write` fills those from the usual
//! messages of Prometheus.
//!
//! This crate does no I/O, and uses only the engine's data model and batch encoding. It must not know about
//! HTTP, cores, retention policies, shards or stored field types. Names and strings need not be UTF-8.

mod canonical;
pub mod encoding;
mod fast;
mod fast_state;
mod float;
pub mod format;
mod fuzz;
mod limits;
mod line;
mod masks;
mod number;
mod options;
mod parse;
mod pattern;
pub mod points;
mod predict;
mod raw_key;
pub mod remote_write;
mod reuse_sampler;
mod scratch;
mod sink;
mod structure;
mod tables;
mod uncached;

#[cfg(test)]
mod tests;

pub use encoding::BYTE_ORDER_MARK;
pub use fuzz::fuzz;
pub(crate) use limits::KEY_BYTES_MAX;
pub use limits::{Limits, ROW_FIELDS_MAX, quoted};
pub use line::{LineEndScanner, find_complete_line_end, is_definite_line_end};
pub use options::{Options, Precision};
pub use parse::{Parser, Step};
pub use points::Points;
pub use raw_key::KeyReader;
pub use scratch::Scratch;
pub use sink::{Point, Rejection, Sink, SinkAction, UNCACHED_SERIES};
pub use tables::RowLayout;
