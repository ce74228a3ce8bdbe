//! Executes a plan, turning the sources' rows or partial aggregates into result rows, one series at a time.
//!
//! A [`SelectStream`] is pull-based. It buffers one chunk per core and the state of the current series, with
//! two exceptions that count against the query's memory budget. A subquery that groups by more tags than its
//! outer query buffers each outer series to sort it by time, and functions buffer the windows that they need.
//!
//! - [`call_streams`] opens one stream per `read_mode` that the calls need, and [`sources`] reads the sources
//!   of each stream. A source that is a subquery is another [`SelectStream`].
//! - `scan` starts the scan of a measurement. [`series_limit`] and [`selector_columns`] restrict it.
//! - [`merge`] combines the output of the cores, and [`tie_order`] orders rows with equal timestamps.
//! - [`calls`] evaluates function calls, and `project` computes the output columns.
//! - [`regroup`] regroups the series of a subquery.

pub mod call_streams;
pub mod calls;
pub mod first_last;
pub mod go_heap;
pub mod merge;
mod project;
mod read_mode;
pub mod regroup;
mod scan;
mod select_stream;
pub mod selector_columns;
pub mod series_limit;
pub mod sources;
pub mod tie_order;

pub use select_stream::SelectStream;
