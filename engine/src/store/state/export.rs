//! The files that an export in progress has pinned.

use std::rc::Rc;

use crate::compact::file::ShardFile;
use crate::disk::Disk;
use crate::model::ShardId;

/// Pins the files of one export. Files that a compaction has replaced are removed only after they are
/// unpinned.
pub(in crate::store) struct Export<D: Disk> {
    pub shard: ShardId,
    /// True if the files were created for this export.
    pub is_temporary: bool,
    pub files: Rc<Vec<Rc<ShardFile<D>>>>,
    /// When the export expires. Each read extends this time.
    pub expires_at_ns: u64,
}
