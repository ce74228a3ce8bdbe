//! The disk operations that an I/O error can name.

use std::fmt;

/// The operation that failed in an [`Error::Io`](crate::Error::Io).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Operation {
    Open,
    Read,
    Write,
    Sync,
    Length,
    Truncate,
    Close,
    Rename,
    Remove,
    RemoveDirectory,
    CreateDirectory,
    SyncDirectory,
    List,
    FreeBytes,
    Lock,
    /// An operation that only a later release knows.
    Unknown,
}

/// The names in messages and on the wire.
const NAMES: [(Operation, &str); 15] = [
    (Operation::Open, "open"),
    (Operation::Read, "read"),
    (Operation::Write, "write"),
    (Operation::Sync, "sync"),
    (Operation::Length, "length"),
    (Operation::Truncate, "truncate"),
    (Operation::Close, "close"),
    (Operation::Rename, "rename"),
    (Operation::Remove, "remove"),
    (Operation::RemoveDirectory, "remove directory"),
    (Operation::CreateDirectory, "create directory"),
    (Operation::SyncDirectory, "sync directory"),
    (Operation::List, "list"),
    (Operation::FreeBytes, "free bytes"),
    (Operation::Lock, "lock"),
];

impl Operation {
    pub(crate) fn name(self) -> &'static str {
        NAMES.iter().find(|(operation, _)| *operation == self).map_or("access", |(_, name)| name)
    }

    pub(crate) fn from_name(name: &str) -> Self {
        NAMES.iter().find(|(_, known)| *known == name).map_or(Self::Unknown, |(operation, _)| *operation)
    }
}

impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}
