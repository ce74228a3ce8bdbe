//! The interface that every kind of storage implements.

use std::io::Read;
use std::path::{Path, PathBuf};

use crate::Result;

/// An entry of a listing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Object {
    pub key: String,
    pub bytes: u64,
    /// Changes whenever the object is written: the inode's change time, or the ETag.
    pub stamp: String,
}

/// What the holder of a lock does to the repository.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Access {
    /// Excludes `Delete`. It is granted without a lock if the storage is read-only.
    Read,
    /// Excludes `Add` and `Delete`.
    Add,
    /// Excludes everything.
    Delete,
}

/// A lock that is released when it is dropped, or when its process dies.
pub(crate) trait Lock: Send + Sync {
    /// Fails if the lock may have been lost, for example while the process was paused.
    fn check(&self) -> Result<()>;
}

/// Every error names the object's [`location`](Self::location).
pub(crate) trait Storage: Send + Sync {
    /// Returns the path or URL of an object for messages, or that of the storage if `key` is empty.
    fn location(&self, key: &str) -> String;

    /// Returns the names of the objects and directories at the top level. A storage that does not exist yet
    /// has none, but a missing bucket is an error.
    fn top_level_names(&self) -> Result<Vec<String>>;

    /// Returns all objects below the directory `dir`, at any depth and in any order.
    fn list(&self, dir: &str) -> Result<Vec<Object>>;

    /// Returns `None` if the object does not exist.
    fn stat(&self, key: &str) -> Result<Option<Object>>;

    /// Returns a reader of the object, or `None` if it does not exist. The reader fails if it ends early.
    fn open(&self, key: &str) -> Result<Option<Box<dyn Read + Send + '_>>>;

    /// Creates or replaces an object atomically and durably. A remote storage also verifies what it stored.
    fn put(&self, key: &str, bytes: &[u8]) -> Result<()>;

    /// Like [`put`](Self::put), but takes the contents from a local file, and deletes that file. Its memory
    /// use does not depend on the file's size.
    fn put_file(&self, key: &str, path: &Path) -> Result<()>;

    /// Deletes an object durably. Succeeds if it does not exist.
    fn delete(&self, key: &str) -> Result<()>;

    /// Discards what interrupted calls of [`put_file`](Self::put_file) have left behind for the keys that
    /// `is_ours` accepts. The caller must hold a lock for [`Access::Delete`].
    fn abort_uploads(&self, is_ours: &dyn Fn(&str) -> bool) -> Result<()>;

    /// Returns the object's path if the storage is a local directory.
    fn local_path(&self, key: &str) -> Option<PathBuf>;

    /// Fails at once if another process holds a conflicting lock. Locks are stored in the directory
    /// [`LOCKS_DIR`].
    fn lock(&self, access: Access) -> Result<Box<dyn Lock>>;
}

pub(crate) const LOCKS_DIR: &str = "locks";
