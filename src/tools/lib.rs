//! The `tidemarkd` tools: `import-influxdb`, `export-influxdb`, `backup`, `restore` and the read-only
//! `inspect`. Their command lines are defined in `tidemark_cli::server`.
//!
//! The tools use blocking I/O and do not depend on the server's per-core runtime. They either connect to a
//! running server or start a private one on a stopped server's directories.
//!
//! ```text
//! backup/      backup and its subcommands
//! cluster/     cluster status, can-stop and remove
//! restore/     restore
//! import/      import-influxdb
//! export/      export-influxdb
//! inspect/     inspect
//! common/      code that several commands share
//! repository/  snapshots and their files
//! select/      chooses the snapshots that a command reads
//! storage/     local directories and S3 buckets, under a backup repository
//! tsm1/        InfluxDB's file formats
//! ```

// `println!` and `eprintln!` panic on a closed pipe; see `tidemark_cli::print`.
#![cfg_attr(not(test), deny(clippy::print_stdout, clippy::print_stderr))]

mod backup;
pub mod cluster;
mod common;
mod export;
mod import;
mod inspect;
mod repository;
mod restore;
mod select;
mod storage;
pub mod tsm1;

pub use backup::create::backup;
pub use backup::list::list_snapshots;
pub use backup::prune::prune;
pub use export::export_influxdb;
pub use import::{import_influxdb, read_influxdb2_metadata};
pub use inspect::inspect;
pub use repository::verify::verify_backup;
pub use restore::restore;
pub use tidemark_shell::error::Error;
use tidemark_shell::error::{ErrorKind, Result};

/// Returns a function that formats an error as `failed to {operation} {path}: {error}`.
fn failed_to<E: std::fmt::Display>(operation: &'static str, path: &std::path::Path) -> impl Fn(E) -> Error {
    move |error| Error::other(error).context(format!("failed to {operation} {}", path.display()))
}

/// Converts an error of the storage engine, with its kind.
fn engine_error(error: tidemark_engine::Error) -> Error {
    let kind = match error {
        tidemark_engine::Error::Corrupted { .. } => ErrorKind::Corrupt,
        tidemark_engine::Error::DiskFull { .. } => ErrorKind::DiskFull,
        tidemark_engine::Error::ReadOnly { .. } => ErrorKind::ReadOnly,
        _ => ErrorKind::Other,
    };
    Error::new(kind, error)
}
