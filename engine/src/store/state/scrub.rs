//! The position of the scrub between background steps.

use std::collections::VecDeque;

use crate::disk::Disk;
use crate::error::Error;
use crate::model::ShardId;
use crate::tsm::Scrub;

/// The progress of the current scrub and the time of its next step.
pub(in crate::store) struct ScrubState<D: Disk> {
    /// When the next chunk is due. `None` before the first call to `scrub`.
    pub due_ns: Option<u64>,
    pub is_running: bool,
    pub shards: Vec<ShardId>,
    /// IDs of the current shard's remaining files. Holding the files themselves would keep them on disk after
    /// a compaction.
    pub files: Vec<u64>,
    pub shard: Option<ShardId>,
    pub file: Option<Scrub<D>>,
    pub errors: VecDeque<Error>,
}

impl<D: Disk> Default for ScrubState<D> {
    fn default() -> Self {
        let (due_ns, is_running, shards, files, shard, errors) = Default::default();
        Self { due_ns, is_running, shards, files, shard, file: None, errors }
    }
}
