//! `import-influxdb -verify`: compares the values of InfluxDB with those of Tidemark.
//!
//! ```text
//! files.rs    the source is a directory or a backup
//! running.rs  the source is a running server
//! compare.rs  compares checksums, and narrows the differing ranges down to values
//! policy.rs   reads the values of a retention policy from either server
//! server.rs   sends queries and writes, with retries
//! report.rs   counts and prints the differences
//! ```

mod compare;
mod files;
mod policy;
mod report;
mod running;
mod server;

pub(super) use files::{files, newest_time};
pub(super) use running::{is_url, running};

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Mode {
    /// Values that only Tidemark has are differences too.
    #[default]
    Exact,
    /// They are only counted, because clients already write to Tidemark.
    Superset,
}

/// The result of a comparison.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Verdict {
    Verified,
    Different,
    /// No difference was found, but errors kept some values from being compared.
    Inconclusive,
}
