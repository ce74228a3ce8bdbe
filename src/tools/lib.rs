//! The `tidemarkd` tools: `import-influxdb`, `export-influxdb`, `backup`, `restore` and the read-only
//! `inspect`.
//!
//! The tools use blocking I/O and do not depend on the server's per-core runtime. They either connect to a
//! running server or start a private one on a stopped server's directories. An import processes one shard
//! group at a time:
//!
//! ```text
//! source.rs   finds the shards in InfluxDB's directories or backups (archives.rs)
//! inputs.rs   merges a group's TSM files and WAL into a sorted stream of series
//! columns.rs  converts a series to rows
//! shard_writer.rs   writes rows to Tidemark TSM files, one or more per target shard
//! convert.rs  runs these steps, verifies the files, and uploads them (admin_client.rs)
//! ```
//! Each result is recorded on disk (work_dir.rs), so an interrupted import can resume.

// These macros panic on a closed pipe; see `tidemark_cli::print`.
#![cfg_attr(not(test), deny(clippy::print_stdout, clippy::print_stderr))]

pub mod backup;
pub mod common;
mod export;
mod import;
mod inspect;
pub mod tsm1;

pub use backup::create::{backup, is_backup, is_data_directory};
pub use backup::restore::restore;
pub use export::export_influxdb;
pub use import::import_influxdb;
pub use inspect::inspect;

/// Errors are messages for the operator.
type Result<T, E = String> = std::result::Result<T, E>;

/// Returns a function that prefixes an error with `path`.
fn with_path<E: std::fmt::Display>(path: &std::path::Path) -> impl Fn(E) -> String + '_ {
    move |error| format!("{}: {error}", path.display())
}
