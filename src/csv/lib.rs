//! Converts CSV to line protocol: annotated CSV, Tidemark's own, and plain files with a header.
//!
//! [`check`] reads the whole input first. If exactly one reading fits, it returns a [`Plan`], by which a
//! [`Converter`] then turns each row into a point. Otherwise it refuses the file, and names the missing
//! flags. A row that does not fit the plan is a [`BadRow`], and is left out whole.
//!
//! Every pass reads `records` (lines and cells), then `tables` (annotations, headers and rows). A row's
//! conversion depends only on the plan and its table, so an import can resume at any row.
//!
//! This crate must not know about the server, files or the terminal.

mod annotations;
mod cell;
mod check;
mod convert;
mod dialect;
mod duplicates;
mod error;
mod header;
mod intervals;
mod local_time;
mod mapping;
mod options;
mod order;
mod plan;
mod records;
mod row;
mod tables;
mod tag_list;
mod targets;
#[cfg(test)]
mod tests;
mod time_detector;
mod time_format;
mod types;

pub use check::check;
pub use convert::{Converted, Converter, Outcome};
pub use error::{BadRow, Error};
pub use options::{Flags, Options};
pub use plan::Plan;
pub use records::{Open, REJECTS_HEADING, escape_for_rejects};
pub use targets::{Catalog, Schema};
pub use time_detector::plausible_times;
