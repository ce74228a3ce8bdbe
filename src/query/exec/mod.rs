//! Executes a plan, turning the sources' rows or partial aggregates into result rows.
//!
//! A long series is processed in several batches. Short series are processed together, as a
//! [run](crate::rows::RowBatch), whose size `run_limit` bounds.
//!
//! Streams are pull-based and follow one [`contract`]. A [`SelectStream`] buffers one chunk per core and the
//! state of the current series, which counts against the query's memory budget.
//!
//! A partial aggregate is one core's result for a window, such as its sum and count for a mean. A source is a
//! measurement or subquery in the FROM clause. A call is a function call in the select list.
//!
//! - [`call_streams`] opens one input stream for each way in which the calls need their rows read; see
//!   `read_mode`.
//! - `pushed` replaces those streams if the cores compute the functions.
//! - `by_series` replaces them for a `percentile` or `mode` that depends on the order of all rows.
//! - [`sources`] reads the sources of each stream. `subquery` reads those that are a [`PlanStream`].
//! - `scan` starts the scan of a measurement. [`series_limit`] and [`selector_columns`] restrict it.
//! - [`read_ahead`] combines the reads of many measurements into one request.
//! - [`merge`] combines the output of the cores, and [`tie_order`] orders rows with equal timestamps, using
//!   [`go_heap`].
//! - [`calls`] evaluates function calls. `output_queue` holds the results until `project` computes the
//!   output columns.
//! - `combine` joins several SELECTs, and `arrange` filters and sorts the rows of one.
//! - `regroup` splits series by computed tags, and `totals` adds them up. `lags` computes `lag`.

mod arrange;
mod by_series;
pub(crate) mod call_streams;
pub(crate) mod calls;
mod combine;
pub(crate) mod contract;
pub(crate) mod go_heap;
mod held_rows;
mod input_batch;
mod lags;
pub(crate) mod merge;
mod output_queue;
mod plan_stream;
mod project;
mod pushed;
pub(crate) mod read_ahead;
mod read_mode;
mod regroup;
mod row_stream;
mod run_limit;
mod scan;
mod select_stream;
pub(crate) mod selector_columns;
pub(crate) mod series_limit;
pub(crate) mod sources;
mod subquery;
pub(crate) mod tie_order;
mod totals;

pub(crate) use plan_stream::PlanStream;
pub(crate) use row_stream::RowStream;
pub(crate) use select_stream::SelectStream;
