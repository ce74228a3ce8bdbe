//! Links each batch to the previous one that this core sent to the same shard, which keeps the coverage of
//! the shard's replicas small. See [`coverage`](tidemark_engine::data::coverage).

use std::cell::RefCell;

use hashbrown::HashMap;
use tidemark_engine::data::coverage::{Span, Stream};
use tidemark_engine::data::{ShardId, Version};

/// Beyond this number of shards, all links are forgotten. That only costs each replica another span.
const SHARDS_MAX: usize = 1 << 16;

/// The streams of one core.
pub(crate) struct Streams {
    process: u64,
    /// The end of the last span that was sent to each shard.
    ends: RefCell<HashMap<ShardId, u64>>,
}

impl Streams {
    /// `random` distinguishes this process from the node's others.
    pub(crate) fn new(random: u64) -> Self {
        Self { process: random | 1, ends: RefCell::default() }
    }

    pub(super) fn forget(&self, shard: ShardId) {
        self.ends.borrow_mut().remove(&shard);
    }

    /// Returns the span of the next batch for `shard`, or `None` unless `version` is newer than the last.
    pub(super) fn next_span(&self, shard: ShardId, Version { timestamp, issuer }: Version) -> Option<Span> {
        let mut ends = self.ends.borrow_mut();
        if ends.len() >= SHARDS_MAX {
            ends.clear();
        }
        let start = ends.get(&shard).copied().unwrap_or(timestamp);
        let span = Span { stream: Stream { issuer, process: self.process }, start, end: timestamp + 1 };
        (start <= timestamp).then(|| ends.insert(shard, span.end)).map(|_| span)
    }
}
