//! The commit queue and the progress of the commit loop.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;

use tidemark_memory::Reservation;

use crate::compact::tombstone::Tombstone;
use crate::data::{ShardRef, Version};
use crate::error::Result;
use crate::store::ShardWrite;
use crate::task::Signal;
use crate::wal::Entry;

#[derive(Default)]
pub(in crate::store) struct CommitState {
    /// Writes and deletes waiting to be appended to the WAL, in arrival order.
    pub(super) queue: RefCell<VecDeque<PendingCommit>>,
    /// Raised when an operation is added to `queue`, and on close.
    pub queued: Signal,
    /// True while the commit loop holds requests that it has not completed.
    pub(super) is_committing: Cell<bool>,
    /// True while it waits for the WAL.
    pub(super) is_appending: Cell<bool>,
    /// The lowest version among the operations that the commit loop holds.
    pub(super) committing: Cell<Option<Version>>,
    /// Raised after each group commit, whether or not it succeeded.
    pub(super) committed: Signal,
    /// The sequence number and lowest version of the WAL record that is being applied to the caches. The
    /// record may be partly applied.
    pub applying: Cell<Option<(u64, Option<Version>)>>,
    /// Raised when the write pool, the index pool or the WAL may have more room.
    pub capacity_freed: Signal,
    /// Number of writes waiting for memory.
    pub capacity_waiters: Cell<usize>,
}

impl CommitState {
    /// Waits until every queued operation has completed.
    pub(crate) async fn wait_until_idle(&self) {
        self.committed.until(|| self.queue.borrow().is_empty() && !self.is_committing.get()).await;
    }

    /// Returns the lowest version among the operations that are queued or being committed.
    pub(crate) fn version_min(&self) -> Option<Version> {
        version_min(self.queue.borrow().iter()).into_iter().chain(self.committing.get()).min()
    }

    /// Returns the number of queued operations and their size in bytes.
    pub(crate) fn queue_size(&self) -> (u64, u64) {
        let queue = self.queue.borrow();
        (queue.len() as u64, queue.iter().map(|pending| pending.bytes as u64).sum())
    }
}

/// A write or delete queued for the commit loop.
pub(super) struct PendingCommit {
    pub work: CommitOperation,
    /// Size of the operation's WAL entries, excluding their headers and before compression.
    pub bytes: usize,
    /// Write pool capacity, released once the rows are charged to a cache.
    pub reservation: Option<Reservation>,
    pub completion: Rc<Completion>,
}

pub(in crate::store) enum CommitOperation {
    Write {
        writes: Vec<ShardWrite>,
    },
    Delete {
        shards: Vec<ShardRef>,
        body: Rc<[u8]>,
        tombstone: Rc<Tombstone>,
    },
    /// Logs deletes again that have been applied, given as the bodies of their entries.
    Relog {
        deletes: Vec<(ShardRef, Vec<Rc<[u8]>>)>,
    },
}

/// Returns the lowest version among writes and deletes.
pub(super) fn version_min<'a>(commits: impl Iterator<Item = &'a PendingCommit>) -> Option<Version> {
    let operation_version = |work: &CommitOperation| match work {
        CommitOperation::Write { writes } => writes.iter().map(|write| write.batch.version()).min(),
        CommitOperation::Delete { tombstone, .. } => tombstone.predicate.before,
        CommitOperation::Relog { .. } => None,
    };
    commits.filter_map(|pending| operation_version(&pending.work)).min()
}

/// Passes the result of a commit from the commit loop to the waiting caller.
#[derive(Default)]
pub(super) struct Completion {
    pub result: RefCell<Option<Result<()>>>,
    pub done: Signal,
}

impl Completion {
    pub(super) fn complete(&self, result: Result<()>) {
        *self.result.borrow_mut() = Some(result);
        self.done.raise();
    }
}

impl CommitOperation {
    pub(super) fn is_write(&self) -> bool {
        matches!(self, Self::Write { .. })
    }

    /// Appends this operation's WAL entries to `entries`.
    pub(super) fn append_wal_entries<'a>(&'a self, entries: &mut Vec<Entry<'a>>) {
        match self {
            Self::Write { writes } => entries.extend(writes.iter().map(|write| Entry::Write {
                shard: write.shard,
                group: write.group,
                batch: write.batch.as_bytes(),
            })),
            Self::Delete { shards, body, .. } => entries.extend(shards.iter().map(|shard| Entry::Delete {
                shard: shard.shard,
                group: shard.group,
                body,
            })),
            Self::Relog { deletes } => {
                for (ShardRef { shard, group }, bodies) in deletes {
                    entries.extend(bodies.iter().map(|body| Entry::Delete {
                        shard: *shard,
                        group: *group,
                        body,
                    }));
                }
            }
        }
    }
}
