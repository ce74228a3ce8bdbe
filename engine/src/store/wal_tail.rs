//! Reads recent writes back from the WAL. A coordinator may stop after sending a write to only some replicas,
//! in which case the replicas that have the write re-replicate it.
//!
//! HLC stands for hybrid logical clock.

use super::Store;
use super::state::wal_tail::Write;
use crate::disk::Disk;
use crate::error::Result;
use crate::model::{Batch, ShardRef, Version};
use crate::wal::{Entry, WalReplay};

impl<D: Disk> Store<D> {
    /// Retains the WAL records written since `replicated_before`, even if they are already in TSM files.
    /// Writes from other nodes with lower HLC timestamps are known to be fully replicated.
    ///
    /// Call this periodically with the current HLC timestamp as `hlc`.
    pub fn retain_wal_since(&self, hlc: u64, replicated_before: u64) {
        if !self.0.orphan_wal_writes.borrow().0.is_empty() {
            self.0.orphan_wal_writes.borrow_mut().remove_before(replicated_before);
        }
        if let Some(wal) = self.0.wal.get() {
            wal.retain_from(self.0.hlc_index.borrow_mut().record(
                hlc,
                wal.last_sequence() + 1,
                replicated_before,
            ));
        }
    }

    /// Returns a reader for the writes received since the HLC timestamp `since`, oldest first.
    pub async fn wal_tail(&self, since: u64) -> Result<WalTail<D>> {
        let inner = &*self.0;
        let (first, last) = (
            inner.hlc_index.borrow().first_after(since),
            inner.wal.get().map_or(0, |wal| wal.last_sequence()),
        );
        let mut replay =
            WalReplay::open(inner.disk.clone(), inner.options.wal_id, inner.options.wal()).await?;
        replay.restrict_to(first..=last);
        let orphan_writes = inner
            .orphan_wal_writes
            .borrow()
            .0
            .range(since..)
            .flat_map(|(_, writes)| writes)
            .cloned()
            .collect();
        Ok(WalTail { orphan_writes, replay, first, last })
    }
}

/// Reads recent writes. See [`Store::wal_tail`].
pub struct WalTail<D: Disk> {
    orphan_writes: Vec<Write>,
    replay: WalReplay<D>,
    /// The first and last WAL sequence numbers to read.
    first: u64,
    last: u64,
}

impl<D: Disk> WalTail<D> {
    /// Returns the next writes whose versions satisfy `filter`, as shards and encoded batches, or `None` at
    /// the end.
    pub async fn next(&mut self, filter: impl Fn(Version) -> bool) -> Result<Option<Vec<Write>>> {
        let mut orphan_writes = std::mem::take(&mut self.orphan_writes);
        orphan_writes.retain(|(_, batch)| Batch::peek_version(batch).is_some_and(&filter));
        if !orphan_writes.is_empty() {
            return Ok(Some(orphan_writes));
        }
        while let Some(group) = self.replay.next().await? {
            if group.sequence > self.last {
                break;
            }
            if group.sequence < self.first {
                continue;
            }
            let writes = group.entries.iter().filter_map(|entry| match entry {
                Entry::Write { shard, group, batch } if Batch::peek_version(batch).is_some_and(&filter) => {
                    Some((ShardRef { shard: *shard, group: *group }, batch.to_vec()))
                }
                _ => None,
            });
            let writes: Vec<_> = writes.collect();
            if !writes.is_empty() {
                return Ok(Some(writes));
            }
        }
        Ok(None)
    }
}
