//! The progress of the scrub, which periodically rereads all files to detect corruption.

use std::collections::VecDeque;

use crate::data::ShardId;
use crate::disk::Disk;
use crate::error::Error;
use crate::tsm::Scrub;

/// The progress of the current scrub and the time at which it continues.
pub(in crate::store) struct ScrubState<D: Disk> {
    /// When the next chunk is due. `None` until the first scrub is scheduled.
    pub due_ns: Option<u64>,
    pub is_running: bool,
    /// Shards that have not been scrubbed yet, with the next one last.
    pub shards: Vec<ShardId>,
    /// IDs of the current shard's remaining files. Holding the files themselves would keep them on disk after
    /// a compaction.
    pub files: Vec<u64>,
    /// The shard being scrubbed.
    pub shard: Option<ShardId>,
    /// The position in the file being scrubbed.
    pub file: Option<Scrub<D>>,
    /// Errors that `Store::take_scrub_error` has not returned yet.
    pub errors: VecDeque<Error>,
}

impl<D: Disk> Default for ScrubState<D> {
    fn default() -> Self {
        let (due_ns, is_running, shards, files, shard, errors) = Default::default();
        Self { due_ns, is_running, shards, files, shard, file: None, errors }
    }
}
