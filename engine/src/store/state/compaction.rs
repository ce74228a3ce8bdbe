//! The compaction that a store keeps between background steps.

use std::ops::Range;
use std::rc::Rc;

use crate::compact::merge::Merge;
use crate::disk::Disk;
use crate::model::Version;
use crate::shard::Shard;

/// A compaction in progress.
pub(in crate::store) struct RunningCompaction<D: Disk> {
    pub shard: Rc<Shard<D>>,
    pub merge: Merge<D>,
    /// Total size of the input files.
    pub bytes_total: u64,
    /// IDs of the input files.
    pub inputs: Vec<u64>,
    pub id: u64,
    pub level: u8,
    /// The range of row versions that the output omits.
    pub omitted_versions: Range<Version>,
}
