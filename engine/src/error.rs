//! The engine's error type. The server translates these errors into messages for clients.

use std::borrow::Cow;
use std::fmt;

use crate::data::binary::{BinaryCodec, Malformed, take_byte};
use crate::disk::Operation;

pub type Result<T, E = Error> = std::result::Result<T, E>;

/// An engine error. It is `Clone` because a failed group commit fails every write in the group.
#[derive(Debug, Clone, PartialEq)]
pub enum Error {
    /// Data on disk is corrupt.
    Corrupted { file: String, offset: u64, what: String },
    /// A system call failed.
    Io { operation: Operation, path: String, errno: i32 },
    /// An earlier write or sync failed, so writes are disabled until a restart.
    ReadOnly { reason: String },
    /// The disk is out of space, or [out of inodes](Self::NO_INODES).
    DiskFull { free_bytes: u64 },
    /// A pool or queue is full. The caller may retry.
    Full { what: Cow<'static, str> },
    /// A fixed limit was exceeded.
    Limit { name: Cow<'static, str>, requested: u64, max: u64 },
    /// A query exceeded its memory budget.
    Budget { requested: u64, max: u64 },
    /// The request was canceled or its deadline passed.
    Cancelled,
    /// The store is closing, or the shard no longer exists.
    Closed,
    /// A read needs current replicas, and one may lack rows. Other nodes receive it as `Invalid`.
    StaleReplica,
    /// The request is invalid. The string explains why.
    Invalid(String),
}

impl Error {
    /// The name of the limit that a batch exceeds if it can never fit in the cache.
    pub const WRITE_POOL_LIMIT: &str = "write pool";

    /// Other queries hold the memory that a query needs.
    pub const QUERY_POOL_FULL: Self = Self::Full { what: Cow::Borrowed(tidemark_memory::QueryPool::NAME) };

    /// The disk has space, but no inode for another file. Callers treat it like any other full disk.
    pub const NO_INODES: Self = Self::DiskFull { free_bytes: u64::MAX };

    /// The name in the [`Limit`](Self::Limit) of a scan that selects too many series.
    pub const SERIES_LIMIT: &str = "max-select-series";

    /// Returns whether removing a file or directory failed while the disk is still writable. No data is lost,
    /// so the removal can be retried.
    pub fn is_failed_removal(&self) -> bool {
        matches!(self, Self::Io { operation: Operation::Remove | Operation::RemoveDirectory, .. })
            && !self.is_failed_write()
    }

    /// Returns whether the disk failed a write, a sync or a directory update. The state on disk is then
    /// unknown, so the engine stops writing until a restart has reread it.
    pub fn is_failed_write(&self) -> bool {
        match self {
            Self::Io { operation, errno, .. } => match operation {
                Operation::Write | Operation::Sync => true,
                Operation::Read
                | Operation::Open
                | Operation::Length
                | Operation::List
                | Operation::FreeBytes
                | Operation::Remove
                | Operation::RemoveDirectory => *errno == libc::EROFS,
                // A missing file, or running out of descriptors or memory, does not indicate a disk failure.
                _ => !matches!(*errno, libc::ENOENT | libc::EMFILE | libc::ENFILE | libc::ENOMEM),
            },
            Self::ReadOnly { .. } => true,
            _ => false,
        }
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Corrupted { file, offset, what } => {
                write!(f, "corrupted: {file} at byte {offset}: {what}")
            }
            Self::Io { operation, path, errno } => {
                write!(f, "{operation} {path}: {}", std::io::Error::from_raw_os_error(*errno))
            }
            Self::ReadOnly { reason } => write!(f, "read-only: {reason}"),
            Self::DiskFull { .. } if *self == Self::NO_INODES => f.write_str("disk full: no free inodes"),
            Self::DiskFull { free_bytes } => write!(f, "disk full: {free_bytes} bytes free"),
            Self::Full { what } => write!(f, "{what} is full"),
            Self::Limit { name, requested, max } => {
                write!(f, "{name} exceeded: {requested} requested, {max} allowed")
            }
            Self::Budget { requested, max } => {
                write!(f, "query needs {requested} bytes of memory, {max} are allowed")
            }
            Self::Cancelled => f.write_str("cancelled"),
            Self::Closed => f.write_str("closed"),
            Self::StaleReplica => f.write_str("a replica may lack rows"),
            Self::Invalid(what) => f.write_str(what),
        }
    }
}

impl std::error::Error for Error {}

impl From<tidemark_memory::Error> for Error {
    fn from(error: tidemark_memory::Error) -> Self {
        use tidemark_memory::Error::{Full, QueryTooLarge, TooLarge};
        match error {
            Full { pool, .. } => Self::Full { what: pool.into() },
            TooLarge { pool, requested, limit } => Self::Limit { name: pool.into(), requested, max: limit },
            QueryTooLarge { requested, limit } => Self::Budget { requested, max: limit },
        }
    }
}

/// The wire format of errors from remote queries. See docs/internals/protocol/queries.md.
impl BinaryCodec for Error {
    fn put(&self, out: &mut Vec<u8>) {
        match self {
            Self::Corrupted { file, offset, what } => put_parts(out, 0, [file, what], [*offset, 0]),
            Self::Io { operation, path, errno } => {
                put_parts(out, 1, [operation.name(), path], [u64::from(errno.unsigned_abs()), 0]);
            }
            Self::ReadOnly { reason } => put_parts(out, 2, [reason, ""], [0; 2]),
            Self::DiskFull { free_bytes } => put_parts(out, 3, [""; 2], [*free_bytes, 0]),
            Self::Full { what } => put_parts(out, 4, [what, ""], [0; 2]),
            Self::Limit { name, requested, max } => put_parts(out, 5, [name, ""], [*requested, *max]),
            Self::Budget { requested, max } => put_parts(out, 6, [""; 2], [*requested, *max]),
            Self::Cancelled => put_parts(out, 7, [""; 2], [0; 2]),
            Self::Closed => put_parts(out, 8, [""; 2], [0; 2]),
            Self::StaleReplica => put_parts(out, 9, [&self.to_string(), ""], [0; 2]),
            Self::Invalid(what) => put_parts(out, 9, [what, ""], [0; 2]),
        }
    }

    fn take(bytes: &mut &[u8]) -> Result<Self, Malformed> {
        let kind = take_byte(bytes)?;
        let (first, second) = (String::take(bytes)?, String::take(bytes)?);
        let (number, max) = (u64::take(bytes)?, u64::take(bytes)?);
        Ok(match kind {
            0 => Self::Corrupted { file: first, offset: number, what: second },
            1 => {
                let errno = i32::try_from(number).map_err(|_| Malformed("errno is out of range"))?;
                Self::Io { operation: Operation::from_name(&first), path: second, errno }
            }
            2 => Self::ReadOnly { reason: first },
            3 => Self::DiskFull { free_bytes: number },
            4 => Self::Full { what: first.into() },
            5 => Self::Limit { name: first.into(), requested: number, max },
            6 => Self::Budget { requested: number, max },
            7 => Self::Cancelled,
            8 => Self::Closed,
            9 => Self::Invalid(first),
            _ => return Err(Malformed("unknown error kind")),
        })
    }
}

/// Encodes every variant as two strings and two numbers. Errors are rare and small, so the unused fields do
/// not matter.
fn put_parts(out: &mut Vec<u8>, kind: u8, strings: [&str; 2], numbers: [u64; 2]) {
    out.push(kind);
    for text in strings {
        text.to_owned().put(out);
    }
    for number in numbers {
        number.put(out);
    }
}
