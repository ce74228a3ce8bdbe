//! Exposes the state of this core's replicas to the replication protocol, and decides which batches they
//! accept. See docs/internals/replication.md.
//!
//! The *fence* is a hybrid logical clock (HLC) timestamp below which no node will send another batch. The
//! store refuses such batches, so that what it reports below the fence is final.

use std::rc::Rc;

use super::{ShardWrite, Store};
use crate::data::replica_state::{ReplicaState, WatermarkAdvance};
use crate::data::{ShardId, ShardRef};
use crate::disk::Disk;
use crate::error::{Error, Result};
use crate::shard::ChangeLog;

/// The replicas that have changed. See [`Store::replica_changes`].
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ReplicaChanges {
    pub states: Vec<(ShardId, ReplicaState)>,
    /// Pass this to the next call to get the later changes.
    pub cursor: u64,
    /// False if more changes follow.
    pub is_complete: bool,
    /// The replicas gain no more batches below this timestamp, except by a repair.
    pub fenced_until: u64,
    /// The timestamp just after the newest write or delete in any replica, with its shard.
    pub newest: Option<(u64, ShardId)>,
}

/// What a replica does with a batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Admission {
    Store,
    /// It has the batch already. Applying it again could undo later overwrites and deletes.
    Duplicate,
    Refuse,
}

impl<D: Disk> Store<D> {
    /// Starts tracking coverage, because the node with this ID now has peers.
    pub fn enable_replication(&self, node: u64) {
        let log = self.0.change_log.get_or_init(|| Rc::new(ChangeLog::new(node)));
        self.0.shards.borrow().values().for_each(|shard| shard.enable_replication(log));
    }

    pub(super) fn has_peers(&self) -> bool {
        self.0.change_log.get().is_some()
    }

    /// Refuses new batches with a timestamp below `fence` until the store is reopened.
    pub fn raise_fence(&self, fence: u64) {
        self.0.fence.set(self.0.fence.get().max(fence));
    }

    /// Returns the state of the replicas that changed after `cursor` and that `is_wanted`, up to about
    /// `spans_max` spans. Returns `None` until the WAL has been replayed.
    pub fn replica_changes(
        &self,
        mut cursor: u64,
        spans_max: usize,
        is_wanted: impl Fn(ShardId) -> bool,
    ) -> Option<ReplicaChanges> {
        let inner = &*self.0;
        let unapplied = inner.replay.unapplied.borrow();
        let log = inner.change_log.get().filter(|_| !unapplied.is_pending && unapplied.error.is_none())?;
        let (shards, mut states, mut spans) = (inner.shards.borrow(), Vec::new(), 0);
        while let Some((number, id)) = log.next_after(cursor).filter(|_| spans < spans_max) {
            (cursor, spans) = (number, spans + 1);
            if is_wanted(id) {
                let state = shards.get(&id).map(|shard| shard.replica_state()).unwrap_or_default();
                spans += state.coverage.spans().len() + state.imports.len();
                states.push((id, state));
            }
        }
        let fenced_until =
            inner.fence.get().min(inner.commit.version_min().map_or(u64::MAX, |it| it.timestamp));
        if log.newest().is_some_and(|(_, shard)| !shards.contains_key(&shard)) {
            log.reset_newest(
                shards.iter().map(|(id, shard)| (shard.replica_state().stored_until(), *id)).max(),
            );
        }
        let (is_complete, newest) = (log.next_after(cursor).is_none(), log.newest());
        Some(ReplicaChanges { states, cursor, is_complete, fenced_until, newest })
    }

    /// Returns the state of a replica, after loading its manifest and replaying the WAL.
    pub async fn replica_state(&self, shard: ShardRef) -> Result<ReplicaState> {
        self.wait_for_wal_replay().await?;
        let shard = self.writable_shard(shard)?;
        shard.file_set(&self.0.disk, &self.0.block_cache).await?;
        Ok(shard.replica_state())
    }

    /// Like [`replica_state`](Self::replica_state), but also works while the store is read-only.
    pub async fn read_replica_state(&self, shard: ShardRef) -> Result<ReplicaState> {
        self.wait_for_wal_replay().await?;
        if !self.has_peers() || self.0.dropped_shards.borrow().contains(&shard.shard) {
            return Err(Error::Closed);
        }
        let shard = self.shard(shard);
        shard.file_set(&self.0.disk, &self.0.block_cache).await?;
        Ok(shard.replica_state())
    }

    /// Returns a timestamp above every write and delete in the replicas and in the WALs that were replayed.
    pub fn stored_until(&self) -> u64 {
        let shards = self.0.shards.borrow();
        let ends = shards.values().map(|shard| shard.replica_state().stored_until());
        ends.fold(self.max_replayed_hlc().saturating_add(1), u64::max)
    }

    /// Includes a replica in the next changes, because it has new owners that have not seen its state.
    pub fn announce_replica(&self, shard: ShardId) {
        if let Some(log) = self.0.change_log.get() {
            log.record(shard);
        }
    }

    /// Raises a replica's watermark, which lets it drop the row versions and tombstones below it.
    pub async fn advance_watermark(&self, shard: ShardRef, advance: WatermarkAdvance) -> Result<()> {
        let (inner, shard) = (&*self.0, self.writable_shard(shard)?);
        let manifest = shard.file_set(&inner.disk, &inner.block_cache).await?.manifest;
        let previous = shard.watermark();
        shard.update_replica(|replica| replica.advance(advance));
        let files = manifest.files.iter().filter_map(|file| file.versions).map(|(_, max)| max);
        let deletes = manifest.tombstones.iter().filter_map(|(predicate, _)| predicate.before);
        if files.chain(deletes).any(|version| (previous..shard.watermark()).contains(&version.timestamp)) {
            shard.set_needs_planning(true);
            inner.background.signal.raise();
        }
        Ok(())
    }

    /// Marks the replicas in which a reader has found a corrupt file since the last call, and returns them.
    pub fn mark_corrupt_replicas(&self) -> Vec<ShardRef> {
        let mut corrupt = self.take_corrupt_shards();
        corrupt.retain(|shard| !self.shard(*shard).replica_state().is_corrupt);
        for shard in &corrupt {
            self.shard(*shard).update_replica(|replica| replica.set_corrupt(true));
        }
        corrupt
    }

    /// Loads the manifests of the shards in `writes`, which [`admission`](Self::admission) depends on.
    pub(super) async fn load_manifests_for(&self, writes: &[ShardWrite]) -> Result<()> {
        for write in writes.iter().filter(|_| self.has_peers()) {
            if self.0.dropped_shards.borrow().contains(&write.shard) {
                return Err(Error::Closed);
            }
            let shard = self.shard(ShardRef { shard: write.shard, group: write.group });
            if shard.loaded_files().is_none() {
                shard.file_set(&self.0.disk, &self.0.block_cache).await?;
            }
        }
        Ok(())
    }

    pub(super) fn admission(&self, write: &ShardWrite) -> Admission {
        let shards = self.0.shards.borrow();
        let Some(replica) = shards.get(&write.shard).and_then(|shard| shard.replica()) else {
            return Admission::Store;
        };
        if write.batch.span().is_some_and(|span| replica.state().coverage.contains(&span)) {
            Admission::Duplicate
        } else if write.batch.version().timestamp < replica.fence().max(self.0.fence.get()) {
            Admission::Refuse
        } else {
            Admission::Store
        }
    }

    /// Returns whether a write arrives so late that a newer delete may already apply to its rows.
    pub fn may_be_deleted(&self, write: &ShardWrite) -> bool {
        let shard = self.0.shards.borrow().get(&write.shard).cloned();
        self.admission(write) != Admission::Store
            || shard.is_some_and(|shard| !shard.deletes_newer_than(write.batch.version()).is_empty())
    }
}
