//! The state of the running compaction, kept between calls to `Store::background_step`.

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
    /// ID of the output file.
    pub id: u64,
    /// Compaction level of the output file.
    pub level: u8,
    /// Row versions in this range are no longer needed to resolve conflicts, so the output does not store
    /// them.
    pub omitted_versions: Range<Version>,
}
