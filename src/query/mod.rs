//! THE READ PATH in one screen.
//!
//! 1. [`plan`]: semantic checks of the statement, its time range and [`window`]s; sources, wildcards and types, looked up in
//!    the catalogues of [`source`]; what the cores read or fold, which calls run here, how columns are made;
//! 2. [`exec`]: all sources, each a scan of all cores, merged; calls with their [`functions`]; limits; subqueries;
//! 3. [`result`]: pieces for a sink that encodes them.
//!
//! [`select`] joins the three. [`control`] keeps a query within its bounds. [`show`] answers what exists, with conditions
//! made [`tag_filter`]s.

pub mod control;
pub mod error;
pub mod exec;
pub mod explain;
pub mod functions;
pub mod into;
pub mod plan;
pub mod result;
pub mod rows;
pub mod select;
pub mod show;
pub mod source;
pub mod tag_filter;
pub mod tracker;
pub mod window;

pub use control::{Control, End, Limits};
pub use error::QueryError;
pub use result::{Cell, Cells, ResultSink, Series};
pub use select::{Context, select};
pub use source::{ChunkStream, DataSource, Place};

#[cfg(test)]
mod conformance_tests;
#[cfg(test)]
mod select_tests;
