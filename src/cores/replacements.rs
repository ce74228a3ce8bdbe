//! The replicas on a core that wait for their files to be replaced with those of another replica.

use std::cell::RefCell;
use std::collections::BTreeMap;

use tidemark_engine::model::{NodeId, ShardId, ShardRef};
use tidemark_engine::task::Signal;

/// A request to replace a replica's files.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Replacement {
    pub shard: ShardRef,
    /// The replica to fetch from, or `None` if any serving replica will do.
    pub source: Option<NodeId>,
}

/// Holds at most one request per shard. It is not persisted, because the cause is detected again.
#[derive(Default)]
pub(crate) struct ReplacementQueue {
    pending: RefCell<BTreeMap<ShardId, Replacement>>,
    added: Signal,
}

impl ReplacementQueue {
    /// Adds a request. One that names its source takes precedence, because only that replica is known to
    /// contain the local rows.
    pub(crate) fn add(&self, request: Replacement) {
        let mut pending = self.pending.borrow_mut();
        let existing = pending.entry(request.shard.shard).or_insert(request);
        existing.source = request.source.or(existing.source);
        self.added.raise();
    }

    pub(crate) fn remove(&self, shard: ShardId) {
        self.pending.borrow_mut().remove(&shard);
    }

    pub(crate) fn contains(&self, shard: ShardId) -> bool {
        self.pending.borrow().contains_key(&shard)
    }

    /// Waits until there are requests, and returns all of them.
    pub(crate) async fn pending(&self) -> Vec<Replacement> {
        self.added.until(|| !self.pending.borrow().is_empty()).await;
        self.pending.borrow().values().copied().collect()
    }
}
