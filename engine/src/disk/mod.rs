//! The disk I/O abstraction.
//!
//! The engine relies on these guarantees, which the production and simulated implementations both provide:
//! 1. On a file opened with [`OpenMode::WriteDurable`], data is on stable storage when `write_at` returns.
//! 2. Creating, renaming or removing a file is durable once `sync_dir` on its directory returns.
//! 3. Buffers, offsets and lengths of writes are multiples of [`BLOCK_BYTES`]. Reads may cover any range.
//! 4. Writes are not atomic. After a crash, any prefix or any subset of a write's blocks may be present.
//!
//! Paths are relative to the disk's root and use `/`.

pub mod blocking;
pub mod direct;
pub mod file_system;
mod gate;
pub mod io_threads;
pub(crate) mod memory;
mod operation;
mod overlay;
mod read_range;
mod removal;
pub mod reserve;
#[cfg(feature = "sim")]
pub mod sim;
mod spares;
pub mod system;
mod write_lock;

use crate::error::Result;

pub use operation::Operation;
pub(crate) use removal::ignore_failed_removal;
pub use removal::{RemovalOutcome, remove_engine_files};
pub use tidemark_ring::{AlignedBuffer, BLOCK_BYTES};

/// The size at which a small journal is compacted in any case.
const NEARLY_FULL_BYTES: u64 = 1 << 20;

/// How a file is opened.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OpenMode {
    /// Read-only.
    Read,
    /// Writes are durable only after an explicit `sync`. Creates the file if it is missing.
    Write,
    /// Each write is durable when it returns (O_DSYNC). Creates the file if it is missing.
    WriteDurable,
}

/// The purpose for which a disk handle may use the [`reserve`] of a full disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Claim {
    /// The Raft log, which every drop and delete passes through.
    Metadata,
    /// The small files without which a node cannot start or stay in its cluster.
    NodeState,
    /// The records of a delete.
    Delete,
    /// A file that replaces larger ones.
    Rewrite,
    /// A cache snapshot, which may free nothing until other shards have been snapshotted too.
    Snapshot,
}

/// A directory entry.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct DirEntry {
    pub name: String,
    pub is_dir: bool,
    /// File size in bytes, or 0 for a directory.
    pub length: u64,
}

/// A handle to a disk. It is cheap to clone and is used by one core.
pub trait Disk: Clone + 'static {
    type File: DiskFile;

    async fn open(&self, path: &str, mode: OpenMode) -> Result<Self::File>;
    /// Renames a file, replacing `to` if it exists.
    async fn rename(&self, from: &str, to: &str) -> Result<()>;
    /// Removes a file. Succeeds if the file does not exist.
    async fn remove_file(&self, path: &str) -> Result<()>;
    /// Removes an empty directory. Succeeds if it does not exist. There is no recursive removal; see
    /// [`remove_engine_files`].
    async fn remove_dir(&self, path: &str) -> Result<()>;
    /// Creates a directory and its parents, and makes them durable. Existing directories are synced too,
    /// because another core may have just created them.
    async fn create_dir_all(&self, path: &str) -> Result<()>;
    async fn sync_dir(&self, path: &str) -> Result<()>;
    /// Returns a directory's entries sorted by name, or an empty list if it does not exist.
    ///
    /// Also syncs the directory, because a killed process can leave entries that are visible but not durable,
    /// and the caller will depend on them.
    async fn list(&self, path: &str) -> Result<Vec<DirEntry>>;
    /// Returns the free space available for writes.
    async fn free_bytes(&self) -> Result<u64>;

    /// Like [`Disk::free_bytes`], for a directory that may be on another file system.
    async fn free_bytes_in(&self, _dir: &str) -> Result<u64> {
        self.free_bytes().await
    }

    /// Returns a handle to the same disk that has `claim` on the reserve, if the disk has one.
    #[must_use]
    fn with_claim(&self, _claim: Option<Claim>) -> Self {
        self.clone()
    }

    /// Returns free space to the reserve, after work that may have used it.
    async fn refill_reserve(&self) {}

    /// Returns whether journals should be compacted early, because they may soon grow into the reserve.
    async fn is_nearly_full(&self) -> bool {
        self.with_claim(None).free_bytes().await.is_ok_and(|bytes| bytes < NEARLY_FULL_BYTES)
    }
}

/// An open file. Close it with [`DiskFile::close`]; a dropped file is closed later, in the background.
pub trait DiskFile: 'static {
    /// Reads `length` bytes at `offset`. Returns fewer only at the end of the file.
    async fn read_at(&self, offset: u64, length: usize) -> Result<Vec<u8>>;
    /// Writes the whole buffer and returns it for reuse.
    async fn write_at(&self, offset: u64, buffer: AlignedBuffer) -> Result<AlignedBuffer>;
    async fn sync(&self) -> Result<()>;
    /// Returns the current length in bytes.
    async fn length(&self) -> Result<u64>;
    async fn truncate(&self, length: u64) -> Result<()>;
    async fn close(self) -> Result<()>;
}
