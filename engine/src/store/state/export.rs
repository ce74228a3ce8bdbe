//! The files that an export in progress has pinned.

use std::cell::RefCell;
use std::rc::Rc;

use crate::compact::file::ShardFile;
use crate::compact::manifest::FileEntry;
use crate::data::ShardId;
use crate::disk::Disk;
use crate::disk::memory::MemoryFile;
use crate::error::Result;

/// Set in the IDs of temporary files created for an export, and in no other file ID. Startup removes such
/// files.
const TEMPORARY_ID_BIT: u64 = 1 << 62;

/// Returns the ID of the temporary file for a request with this token.
pub(in crate::store) fn temporary_id(token: u64) -> u64 {
    TEMPORARY_ID_BIT | token >> 2
}

/// Cached rows that are exported as a file without being written to disk.
pub(in crate::store) struct CacheFile {
    pub id: u64,
    /// An error if the rows could not be encoded, or another export needed the memory.
    pub contents: Result<MemoryFile>,
}

/// A file that is exported in an older format.
pub(in crate::store) struct ConvertedFile<D: Disk> {
    pub entry: FileEntry,
    pub footer: Vec<u8>,
    pub original: Rc<ShardFile<D>>,
    /// Present between the reads of a download.
    pub copy: RefCell<Option<Rc<ShardFile<D>>>>,
}

/// Pins the files of one export. Files that a compaction has replaced are removed only after they are
/// unpinned.
pub(in crate::store) struct Export<D: Disk> {
    pub shard: ShardId,
    /// True if the files were created for this export.
    pub is_temporary: bool,
    pub files: Rc<Vec<Rc<ShardFile<D>>>>,
    pub cache_files: Vec<CacheFile>,
    pub converted: Vec<Rc<ConvertedFile<D>>>,
    /// When the export expires. Each read extends this time.
    pub expires_at_ns: u64,
}
