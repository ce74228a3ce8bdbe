//! Implements `-export`, which reads one or all databases with queries and writes them as line protocol or
//! as Parquet.
//!
//! The export succeeds only if every query returned a complete result. An error stops it. After a warning,
//! such as one about a stale replica, it continues and is reported as incomplete.

mod line_checks;
mod line_output;
mod line_protocol;
mod options;
mod parquet;
mod pieces;
mod report;
mod series_filter;
mod server;

pub use self::line_protocol::{policy_statement, write_context};
pub(crate) use self::options::Options;
pub use self::options::parse_time;
pub use self::pieces::{SPLITS_PER_TAG, split_series};
use self::server::Server;
use crate::connection::Connection;
use crate::error::Result;

/// Runs the export, and prints its problems and totals.
pub(crate) fn run(connection: &Connection, options: &Options) -> Result {
    let server = Server::new(connection);
    if options.is_parquet() { parquet::run(&server, options) } else { line_protocol::run(&server, options) }
}
