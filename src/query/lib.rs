//! The query engine: plans and executes SELECT and SHOW statements, and encodes their results.
//!
//! 1. [`compile`] validates the statement and computes its time range and [`window`]s. [`bind`] turns its
//!    names into typed columns, and [`plan`] decides what is read and which work the cores do.
//! 2. [`exec`] scans each source on all cores, merges the rows, and evaluates [`functions`], limits and
//!    subqueries.
//! 3. [`result`] passes chunks of the result to a sink, and [`encode`] writes them as JSON, CSV or
//!    MessagePack.
//!
//! [`select`] drives these steps, and [`context`] enforces limits and cancellation. [`show`] runs schema
//! queries, whose conditions become [`tag_filter`]s. [`samples`] reads series for Prometheus.
//!
//! This crate reads data only through [`DataSource`] and returns results only through [`ResultSink`]. It must
//! not know about HTTP, sockets, the runtime, or how a scan reaches a core or a replica.

mod bind;
pub mod compile;
pub mod context;
pub mod encode;
pub mod error;
mod exec;
pub mod explain;
mod functions;
pub mod into;
mod plan;
mod reject;
pub mod result;
mod rows;
pub mod samples;
mod select;
pub mod show;
pub mod source;
pub mod tag_filter;
pub mod window;
pub mod window_history;

pub use bind::{check_continuous_query, check_stored_types};
pub use context::{CancelReason, Limits, QueryContext};
pub use error::QueryError;
pub use reject::Reject;
pub use result::{Cell, Cells, ResultSink, Series};
pub use select::{StatementContext, select};
pub use source::{ChunkStream, DataSource, PolicyName};

#[cfg(test)]
mod conformance_tests;
#[cfg(test)]
mod select_tests;
