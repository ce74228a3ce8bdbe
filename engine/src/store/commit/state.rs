//! The entries of the commit queue.

use std::cell::RefCell;
use std::rc::Rc;

use crate::compact::tombstone::Tombstone;
use crate::error::Result;
use crate::model::{ShardRef, Version};
use crate::pool::Reservation;
use crate::store::ShardWrite;
use crate::task::Signal;
use crate::wal::Entry;

/// A write or delete queued for the commit loop.
pub(in crate::store) struct PendingCommit {
    pub work: CommitOperation,
    /// Size of the operation's WAL entries, excluding their headers.
    pub bytes: usize,
    /// Write pool capacity, released once the rows are charged to a cache.
    pub reservation: Option<Reservation>,
    pub completion: Rc<Completion>,
}

pub(in crate::store) enum CommitOperation {
    Write { writes: Vec<ShardWrite> },
    Delete { shards: Vec<ShardRef>, body: Vec<u8>, tombstone: Tombstone },
}

impl PendingCommit {
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes as u64
    }
}

/// Returns the lowest version among writes and deletes.
pub(in crate::store) fn version_min<'a>(commits: impl Iterator<Item = &'a PendingCommit>) -> Option<Version> {
    let operation_version = |work: &CommitOperation| match work {
        CommitOperation::Write { writes } => writes.iter().map(|write| write.batch.version()).min(),
        CommitOperation::Delete { tombstone, .. } => tombstone.predicate.before,
    };
    commits.filter_map(|pending| operation_version(&pending.work)).min()
}

/// Passes the result of a commit from the commit loop to the waiting caller.
#[derive(Default)]
pub(in crate::store) struct Completion {
    pub result: RefCell<Option<Result<()>>>,
    pub done: Signal,
}

impl Completion {
    pub(crate) fn complete(&self, result: Result<()>) {
        *self.result.borrow_mut() = Some(result);
        self.done.raise();
    }
}

impl CommitOperation {
    /// Appends this operation's WAL entries to `entries`.
    pub(crate) fn append_wal_entries<'a>(&'a self, entries: &mut Vec<Entry<'a>>) {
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
        }
    }
}
