//! A rejected line of line protocol, as `SHOW REJECTS` lists it.

use tidemark_engine::binary_struct;

/// A rejected line.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Reject {
    pub time_ns: i64,
    pub database: String,
    pub retention_policy: String,
    /// The write's `precision` parameter.
    pub precision: String,
    pub sender: String,
    pub reason: String,
    pub line: String,
}

binary_struct!(Reject { time_ns, database, retention_policy, precision, sender, reason, line });
