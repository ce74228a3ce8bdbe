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
//! slices.rs   writes rows to Tidemark TSM files, one or more per target shard
//! convert.rs  runs these steps, verifies the files, and uploads them (target.rs)
//! ```
//! Each result is recorded on disk (work.rs), so an interrupted import can resume.

mod archives;
mod backup;
mod catalogue;
mod columns;
mod convert;
mod directory;
mod fields;
mod flags;
mod groups;
mod influxdb_files;
mod inputs;
mod inspect;
mod left_out;
mod move_in;
mod move_out;
mod own_server;
mod owner;
mod portable;
mod report;
mod restore;
mod slices;
mod source;
mod survey;
mod target;
mod work;

pub use backup::backup;
pub(crate) use backup::{is_backup, is_data_directory};
pub use inspect::inspect;
pub use move_in::move_in;
pub use move_out::move_out;
pub use restore::restore;

/// Errors are messages for the operator.
type Result<T, E = String> = std::result::Result<T, E>;

/// Returns a function that prefixes an error with `path`.
fn named<E: std::fmt::Display>(path: &std::path::Path) -> impl Fn(E) -> String + '_ {
    move |error| format!("{}: {error}", path.display())
}
