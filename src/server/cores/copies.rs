//! The progress of the shard copies that this node is fetching.

use tidemark_engine::binary_struct;
use tidemark_engine::data::{NodeId, ShardId};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CopyProgress {
    pub shard: ShardId,
    pub source: NodeId,
    pub bytes: u64,
    pub fetched_bytes: u64,
    /// How long it took to fetch those.
    pub elapsed_ns: u64,
}

binary_struct!(CopyProgress { shard, source, bytes, fetched_bytes, elapsed_ns });

impl CopyProgress {
    pub(crate) fn bytes_left(&self) -> u64 {
        self.bytes.saturating_sub(self.fetched_bytes)
    }

    /// Extrapolates from the average rate so far.
    pub(crate) fn seconds_left(&self) -> Option<u64> {
        let ratio = self.bytes_left() as f64 / self.fetched_bytes as f64;
        (self.fetched_bytes > 0).then(|| (ratio * self.elapsed_ns as f64 / 1e9).ceil() as u64)
    }
}
