//! Saves many deletes with one manifest, in shards that are not being written.
//!
//! In a cluster, every replica in a delete's time range must record it, because matching rows may still
//! arrive. Where it masks no file, the delete is stored like a write: it is durable in the WAL, and the
//! shard's next snapshot moves it to the manifest. A shard that has only such *unsaved deletes* takes that
//! snapshot once it has about [`DELETES_PER_SAVE`] of them, or after [`DELAY_MAX_NS`].
//!
//! A core's unsaved deletes must fit in half of its block cache and in one WAL segment. Their memory is that
//! of all tombstones in their shards, because those are not pruned before the snapshot. A new delete saves
//! earlier ones until it fits, and otherwise writes its manifests at once.
//!
//! Unsaved deletes must not keep the WAL from releasing the segments that other shards fill, so they are
//! appended again. That changes their order relative to writes, which is safe because they have versions, and
//! because no file drops the version of a newer row while they are unsaved (`store/versions.rs`).

use std::rc::Rc;

use hashbrown::HashSet;

use crate::compact::tombstone::Tombstone;
use crate::data::{ShardId, ShardRef};
use crate::disk::Disk;
use crate::error::{Error, Result};
use crate::shard::Shard;
use crate::store::Store;
use crate::store::commit::state::CommitOperation;
use crate::wal::ENTRY_HEADER_BYTES;

/// Divides the manifests that frequent deletes write. Each unsaved delete takes about 600 bytes of memory per
/// shard, a span in the shard's status, and an index lookup after a crash.
const DELETES_PER_SAVE: u64 = 32;
/// Tombstones are charged to the block cache, and unsaved deletes may take 1/N of it. That is a sixteenth of
/// the store's memory: with 96 MiB, about ten small deletes in each of 900 shards.
const BLOCK_CACHE_DIVISOR: u64 = 2;
/// Bounds how long a rare delete holds those, and keeps an idle WAL from freeing its space.
const DELAY_MAX_NS: u64 = 3600 * 1_000_000_000;
/// Deletes are appended again once this many segments follow theirs. With fewer, a new copy could be due as
/// soon as it is written.
const SEGMENTS_BEHIND_MIN: u64 = 2;
/// They also wait until they add at most 1/N to the bytes that the WAL writes.
const OVERHEAD_DIVISOR: u64 = 16;
/// Approximate cost of listing the unsaved deletes of one shard.
const SHARD_COST_NS: u64 = 500;

impl<D: Disk> Store<D> {
    /// Returns whether `shards` may leave `delete` unsaved, whose WAL entries have `body_bytes` each. First
    /// snapshots shards as the limits require, so that deletes cannot outrun the background task.
    ///
    /// The caller must hold `shard_files_lock`.
    pub(in crate::store) async fn make_room_for_unsaved_delete(
        &self,
        shards: &[Rc<Shard<D>>],
        delete: &Tombstone,
        body_bytes: usize,
    ) -> Result<bool> {
        // On a full disk, each WAL record would take more of the reserve, even one that fails.
        if self.0.space.is_full.get() || self.check_disk_space().await.is_err() {
            return Ok(false);
        }
        match self.save_deletes_over_limits(shards, delete, body_bytes).await {
            Err(Error::DiskFull { .. }) => Ok(false),
            fits => fits,
        }
    }

    /// Returns whether `delete` fits. If it does not, all unsaved deletes have been saved, so none keeps its
    /// tombstone from being pruned.
    async fn save_deletes_over_limits(
        &self,
        shards: &[Rc<Shard<D>>],
        delete: &Tombstone,
        body_bytes: usize,
    ) -> Result<bool> {
        let (inner, options) = (&*self.0, &self.0.options);
        for shard in shards {
            // The limits differ, so that no single delete has to save every shard.
            let count_max = DELETES_PER_SAVE / 2 + shard.id.0 % DELETES_PER_SAVE;
            if shard.unsaved_deletes().is_some_and(|deletes| deletes.bodies.len() as u64 >= count_max) {
                self.snapshot(shard).await?;
            }
        }
        let targets: HashSet<ShardId> = shards.iter().map(|shard| shard.id).collect();
        let mut unsaved = inner.background.work_list.filter_map(|shard| {
            let wal_bytes = shard.unsaved_deletes()?.wal_bytes();
            Some((shard.tombstone_bytes(), wal_bytes, shard))
        });
        let mut memory_bytes = shards.len() * delete.unshared_bytes();
        let mut wal_bytes = shards.len() * (ENTRY_HEADER_BYTES + body_bytes);
        for shard in shards.iter().filter(|shard| shard.unsaved_deletes().is_none()) {
            memory_bytes += shard.tombstone_bytes();
        }
        for (memory, wal, _) in &unsaved {
            memory_bytes += memory;
            wal_bytes += wal;
        }
        // The largest go first, because they free the most for one manifest.
        unsaved.sort_unstable_by_key(|(memory, _, shard)| (*memory, shard.id));
        while memory_bytes as u64 > options.pools.block_cache_bytes / BLOCK_CACHE_DIVISOR
            || wal_bytes as u64 > options.wal_segment_bytes
        {
            let Some((memory, wal, shard)) = unsaved.pop() else { return Ok(false) };
            self.snapshot(&shard).await?;
            memory_bytes -= memory;
            wal_bytes -= wal;
            if targets.contains(&shard.id) {
                memory_bytes += shard.tombstone_bytes();
            }
        }
        Ok(true)
    }

    /// Returns when a shard that has only unsaved deletes is due for a snapshot. Replayed deletes are due at
    /// once, because their age is unknown.
    pub(super) fn unsaved_deletes_due(&self, shard: &Shard<D>) -> Option<u64> {
        let delay_ns = self.0.options.full_cold_ns.min(DELAY_MAX_NS);
        Some(shard.unsaved_deletes()?.since_ns.map_or(0, |since_ns| since_ns.saturating_add(delay_ns)))
    }

    /// Appends all unsaved deletes to the WAL again, if some pin an old segment. Returns whether it did.
    ///
    /// The caller must hold `shard_files_lock`.
    pub(super) async fn relog_unsaved_deletes(&self) -> Result<bool> {
        let (inner, segment_bytes) = (&*self.0, self.0.options.wal_segment_bytes);
        let Some(wal) = inner.wal.get().filter(|wal| wal.segments_after(0) > SEGMENTS_BEHIND_MIN) else {
            return Ok(false);
        };
        let Some((oldest, sequence)) = wal.oldest_unsnapshotted() else { return Ok(false) };
        if self.existing_shard(oldest).is_none_or(|shard| shard.unsaved_deletes().is_none()) {
            return Ok(false);
        }
        let sizes = inner.background.work_list.filter_map(|shard| Some(shard.unsaved_deletes()?.wal_bytes()));
        let bytes = sizes.into_iter().sum::<usize>() as u64;
        let segments_min = SEGMENTS_BEHIND_MIN + OVERHEAD_DIVISOR * bytes / segment_bytes;
        // Only replayed deletes can exceed a segment, and those are about to be saved.
        if bytes > segment_bytes || wal.segments_after(sequence) < segments_min {
            return Ok(false);
        }
        let mut deletes: Vec<(ShardRef, Vec<Rc<[u8]>>)> = Vec::new();
        for shard in inner.background.work_list.filter_map(Some) {
            deletes.extend(shard.unsaved_deletes().map(|it| (shard.reference(), it.bodies.clone())));
            inner.yield_budget.consume(SHARD_COST_NS).await;
        }
        // The commit loop may have stopped while the caller waited for the lock.
        if inner.is_closing.get() {
            return Err(Error::Closed);
        }
        self.enqueue_and_wait(CommitOperation::Relog { deletes }, bytes as usize, None).await.map(|()| true)
    }

    /// Releases the earlier copies of a shard's unsaved deletes, which are now in the WAL record `sequence`.
    pub(in crate::store) fn finish_relog(&self, shard: ShardRef, sequence: u64) {
        let Some(shard) = self.existing_shard(shard.shard) else { return self.forget_in_wal(shard.shard) };
        shard.record_sequence(self.0.options.wal_id, sequence);
        // A write may have arrived meanwhile, and its entry is still needed.
        if let Some(wal) = self.0.wal.get().filter(|_| !shard.has_unsaved_writes()) {
            wal.mark_snapshotted(shard.id, sequence - 1);
        }
    }
}
