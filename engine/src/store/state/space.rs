//! What the background task knows about a shortage of disk space.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;

use crate::data::ShardId;

/// The interval between checks of a full disk, which bounds how late background work notices free space.
pub(in crate::store) const CHECK_INTERVAL_NS: u64 = 1_000_000_000;

#[derive(Default)]
pub(in crate::store) struct SpaceState {
    /// Whether the last check found too little space for the WAL.
    pub is_full: Cell<bool>,
    /// Whether an append ran out of space since the last check. The WAL may have its own file system.
    pub has_wal_failed: Cell<bool>,
    /// When to check next. `u64::MAX` while there is no sign of a shortage.
    pub next_check_ns: Cell<u64>,
    /// The space that the last check found, including the reserve.
    pub available_bytes: Cell<u64>,
    /// The work to which an error of the current step belongs.
    pub attempt: Cell<Option<Work>>,
    pub failures: RefCell<BTreeMap<Work, Failure>>,
    /// The size, shard and ID of the files to purge, smallest last.
    pub purges: RefCell<Vec<(u64, ShardId, u64)>>,
}

/// Background work that needs disk space.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::store) enum Work {
    Snapshot,
    Compaction(ShardId),
    /// A rewrite of the file with this ID, without its deleted rows.
    Purge(ShardId, u64),
}

/// Failed work is repeated when `wanted_bytes` are available, or else at `retry_ns`.
#[derive(Default)]
pub(in crate::store) struct Failure {
    pub wanted_bytes: u64,
    pub retry_ns: u64,
    pub delay_ns: u64,
}

impl SpaceState {
    /// Returns false if there is no sign of a shortage, and no purge is left from the last one.
    pub(crate) fn needs_attention(&self) -> bool {
        self.next_check_ns.get() != u64::MAX || !self.purges.borrow().is_empty()
    }

    /// Returns whether `work` has failed and must not be repeated yet.
    pub(crate) fn is_postponed(&self, work: Work, now_ns: u64) -> bool {
        let is_waiting = |it: &Failure| now_ns < it.retry_ns && self.available_bytes.get() < it.wanted_bytes;
        self.failures.borrow().get(&work).is_some_and(is_waiting)
    }

    pub(crate) fn record_success(&self, work: Work) {
        self.failures.borrow_mut().remove(&work);
    }

    pub(crate) fn record_wal_failure(&self, now_ns: u64) {
        self.has_wal_failed.set(true);
        self.next_check_ns.set(self.next_check_ns.get().min(now_ns.saturating_add(CHECK_INTERVAL_NS)));
    }

    /// Records that rows were deleted or dropped, so that failed work may need less space now.
    pub(crate) fn record_deletion(&self) {
        for failure in self.failures.borrow_mut().values_mut() {
            (failure.wanted_bytes, failure.delay_ns) = (0, 0);
        }
        self.next_check_ns.set(0);
    }
}
