//! Replays WAL entries that are not yet in TSM files at startup. When possible, applying them is deferred
//! until the core accepts writes (see unapplied.rs).
//!
//! The core's own WAL is replayed first, followed by the *orphaned* WALs of cores that no longer exist. This
//! order is safe even if an earlier startup replayed an orphaned WAL and crashed before removing it: that
//! startup wrote the entries to TSM files and recorded this in the manifests, so they are skipped.
//!
//! Entries for shards that belong to other cores, or that the cluster metadata does not list yet, are
//! returned to the caller. They remain in this core's WALs until [`Store::release_foreign`].

pub(super) mod foreign;
pub(super) mod state;
mod unapplied;

use std::rc::Rc;

use self::foreign::{ForeignEntries, ForeignEntry};
use self::state::{OrphanWal, UnflushedEntries};
use super::{FileCleanupProblem, Placement, ReplayedWal, Store};
use crate::compact::tombstone::{Tombstone, predicate_from_bytes};
use crate::data::{Batch, BatchBuilder, IdSet, ShardRef};
use crate::disk::Disk;
use crate::error::{Error, Result};
use crate::journal::ReplayReport;
use crate::limits::CACHE_GENERATION_BYTES_MAX;
use crate::task::join_all;
use crate::wal::{Entry, EntryKind, WalReplay};

/// Number of directories to read concurrently. Each takes several disk round trips, and a node may have
/// thousands. Opening a manifest briefly takes two file descriptors, so a core needs twice this many.
pub(super) const CONCURRENT_DIR_READS: usize = 16;

impl<D: Disk> Store<D> {
    /// Replays all WALs assigned to this core and opens its own WAL for writing. Returns the entries that
    /// belong to other cores.
    pub(super) async fn replay(&self) -> Result<ForeignEntries<D>> {
        let inner = &*self.0;
        self.read_manifests().await?;
        let mut foreign = ForeignEntries::new();
        let local_wal_id = inner.options.wal_id;
        let mut unflushed = UnflushedEntries::default();
        let replay = self.read_wal(local_wal_id, &mut foreign, Some(&mut unflushed)).await?;
        let highest_flushed = self.highest_flushed_sequence(local_wal_id).await?;
        let (wal, report) = replay.finish(highest_flushed).await?;
        self.record_replay(local_wal_id, &report);
        for shard in inner.shards.borrow().values() {
            if let Some(file_set) = shard.loaded_files() {
                wal.mark_snapshotted(shard.id, file_set.manifest.replayed_up_to(local_wal_id));
            }
        }
        for (shard, sequence) in inner.replay.obsolete_entries.take() {
            wal.mark_snapshotted(shard, sequence);
        }
        let _ = inner.wal.set(wal);
        let orphan_ids: Vec<u64> =
            inner.options.wal_ids_replayed.iter().copied().filter(|wal_id| *wal_id != local_wal_id).collect();
        let can_defer = !unflushed.has_non_writes && foreign.is_empty() && orphan_ids.is_empty();
        self.defer_replay(unflushed);
        if !can_defer {
            self.finish_wal_replay().await;
            self.wait_for_wal_replay().await?;
        }
        for wal_id in orphan_ids {
            let replay = self.read_wal(wal_id, &mut foreign, None).await?;
            self.record_replay(wal_id, replay.report());
            inner.replay.orphan_wals.borrow_mut().push(OrphanWal { wal_id, replay });
        }
        // Entries from orphaned WALs are not in this core's WAL, so a snapshot must make them durable.
        self.snapshot_adopted().await?;
        if foreign.is_empty() {
            self.release_foreign().await?;
        }
        Ok(foreign)
    }

    /// Returns the result of replaying each WAL at startup, including any corruption found.
    pub fn replays(&self) -> Vec<ReplayedWal> {
        self.0.replay.results.borrow().clone()
    }

    /// Returns the highest hybrid logical clock (HLC) timestamp in the WALs replayed at startup.
    pub fn max_replayed_hlc(&self) -> u64 {
        self.0.replay.max_hlc.get()
    }

    /// Loads all manifests concurrently. Replay would otherwise load them one at a time.
    async fn read_manifests(&self) -> Result<()> {
        let inner = &*self.0;
        let shards: Vec<_> = inner.shards.borrow().values().cloned().collect();
        for shards in shards.chunks(CONCURRENT_DIR_READS) {
            let reading = shards.iter().map(|shard| shard.file_set(&inner.disk, &inner.block_cache));
            join_all(reading.collect()).await.into_iter().try_for_each(|file_set| file_set.map(drop))?;
        }
        for path in shards.iter().flat_map(|shard| shard.orphans.take()) {
            self.push_removal_notice(FileCleanupProblem::Orphan { path });
        }
        Ok(())
    }

    fn record_replay(&self, wal_id: u64, report: &ReplayReport) {
        let inner = &*self.0;
        let mut stats = inner.stats.borrow_mut();
        stats.wal_records_replayed += report.records;
        stats.wal_corruptions += report.corruptions.len() as u64 + report.corruptions_unlisted;
        inner.replay.results.borrow_mut().push(ReplayedWal { wal_id, report: report.clone() });
    }

    /// Reads one WAL to its end. If `unflushed` is given, entries for this core's shards are counted there
    /// instead of being applied.
    async fn read_wal(
        &self,
        wal_id: u64,
        foreign: &mut ForeignEntries<D>,
        mut unflushed: Option<&mut UnflushedEntries>,
    ) -> Result<WalReplay<D>> {
        let inner = &*self.0;
        let mut replay = WalReplay::open(inner.disk.clone(), wal_id, inner.options.wal()).await?;
        let (mut buffer, mut verified_groups) = (Vec::new(), IdSet::default());
        while let Some(group) = replay.next().await? {
            let sequence = group.sequence;
            if let Some(unflushed) = &mut unflushed {
                unflushed.begin_record();
            }
            for entry in &group.entries {
                let (shard, kind, body) = entry.parts();
                inner.stats.borrow_mut().wal_entries_replayed += 1;
                if let Entry::Write { batch, .. } = entry {
                    let hlc = Batch::peek_version(batch).map_or(0, |version| version.timestamp);
                    inner.replay.max_hlc.set(inner.replay.max_hlc.get().max(hlc));
                }
                match (inner.options.placement)(shard) {
                    Placement::Here => {
                        if let Some(unflushed) = &mut unflushed {
                            if self.needs_replay(shard, wal_id, sequence).await? {
                                // Report a corrupt field type journal now, not at the group's next write.
                                if !verified_groups.contains(&shard.group) {
                                    verified_groups.insert(shard.group);
                                    inner.type_authority.load(shard.group).await?;
                                }
                                unflushed.add_entry(sequence, body.len());
                                unflushed.has_non_writes |= kind != EntryKind::Write;
                            }
                            continue;
                        }
                        buffer.clear();
                        buffer.extend_from_slice(body);
                        buffer = self.replay_entry(shard, kind, buffer, wal_id, sequence).await?;
                    }
                    Placement::Elsewhere | Placement::Unknown => {
                        foreign.count(wal_id, sequence);
                        if wal_id == inner.options.wal_id {
                            inner.replay.foreign_shards.borrow_mut().insert(shard.shard);
                        }
                    }
                    Placement::Gone if wal_id == inner.options.wal_id => {
                        inner.replay.obsolete_entries.borrow_mut().insert(shard.shard, sequence);
                    }
                    Placement::Gone => {}
                }
            }
            self.snapshot_while_over_limit().await?;
            (inner.options.on_replay)(wal_id, replay.progress());
            // Yield so that the read-ahead for the next segment is submitted to the disk.
            futures_lite::future::yield_now().await;
        }
        (inner.options.on_replay)(wal_id, replay.progress());
        Ok(replay)
    }

    /// Returns whether an entry must be replayed, which is the case if its shard still exists and the shard's
    /// files do not contain it.
    async fn needs_replay(&self, shard: ShardRef, wal_id: u64, sequence: u64) -> Result<bool> {
        if self.0.dropped_shards.borrow().contains(&shard.shard) {
            return Ok(false);
        }
        let file_set = self.shard(shard).file_set(&self.0.disk, &self.0.block_cache).await?;
        Ok(sequence > file_set.manifest.replayed_up_to(wal_id))
    }

    /// Applies one entry unless the shard's files already contain it. Returns `body` so that the caller can
    /// reuse the buffer.
    async fn replay_entry(
        &self,
        shard: ShardRef,
        kind: EntryKind,
        mut body: Vec<u8>,
        wal_id: u64,
        sequence: u64,
    ) -> Result<Vec<u8>> {
        let inner = &*self.0;
        if !self.needs_replay(shard, wal_id, sequence).await? {
            return Ok(body);
        }
        let malformed = |what: &str| Error::Corrupted {
            file: crate::wal::dir(wal_id),
            offset: 0,
            what: format!("record {sequence}: {what}"),
        };
        match kind {
            EntryKind::Write => {
                let mut batch = Batch::from_bytes(body).map_err(|error| malformed(error.0))?;
                // Batches are type-checked before they are logged. Only WALs from earlier releases still
                // contain rejected rows.
                if !batch.are_types_checked() {
                    inner.replay.has_unchecked.set(true);
                    let _pin = inner.type_authority.load(shard.group).await?;
                    inner.fields.borrow().remove_conflicts(shard.group, &mut batch, false);
                }
                if inner.dropped_shards.borrow().contains(&shard.shard) {
                    return Ok(batch.into_bytes());
                }
                let shard = self.shard(shard);
                // `snapshot_while_over_limit` keeps the caches far below their capacity. Any row that the
                // cache rejects now was also rejected originally, and was never acknowledged.
                let span = shard.replica().map(|replica| replica.span_of(&batch));
                let batch = match span.is_some_and(|span| shard.has_settled(&span)) {
                    true => BatchBuilder::new().finish(batch.version().timestamp, batch.version().issuer),
                    false => shard.without_deleted(batch),
                };
                shard.record_coverage(span, shard.insert(&batch, wal_id, sequence).0);
                self.charge(&shard);
                body = batch.into_bytes();
            }
            EntryKind::Delete => {
                let predicate = predicate_from_bytes(&body)?;
                let tombstone = Tombstone::new(predicate, Vec::new())?;
                let shard = self.shard(shard);
                shard.record_delete(
                    (wal_id, sequence),
                    tombstone.predicate.before,
                    &Rc::from(&body[..]),
                    None,
                );
                self.delete_from_cache(&shard, &tombstone).await;
                if !tombstone.predicate.span().is_some_and(|span| shard.has_settled(&span)) {
                    self.mask_files(&shard, &tombstone.predicate).await?;
                }
            }
            EntryKind::ShardDropped => {
                if let Some(shard) = inner.shards.borrow_mut().remove(&shard.shard) {
                    self.uncharge(&shard);
                }
            }
        }
        Ok(body)
    }

    /// Snapshots the largest shards until the caches and indexes are within their limits, because the WAL may
    /// have been written with more memory.
    ///
    /// Call this only between records. A manifest can only mark whole records as flushed.
    async fn snapshot_while_over_limit(&self) -> Result<()> {
        let inner = &*self.0;
        // The rows were in memory before the restart. If they do not fit on the disk, they must stay there,
        // because only a running server can delete data.
        let row_bytes = || inner.cache_size.get().row_bytes;
        let exceeds_pools = || row_bytes() > self.row_capacity() / 2 || self.is_index_full();
        while row_bytes() > CACHE_GENERATION_BYTES_MAX / 2
            || exceeds_pools() && !inner.replay.is_disk_full.get()
        {
            let largest =
                inner.shards.borrow().values().max_by_key(|shard| shard.charged_size.get()).cloned();
            let Some(largest) = largest.filter(|shard| shard.needs_snapshot()) else { return Ok(()) };
            match self.snapshot(&largest).await {
                Err(Error::DiskFull { .. }) if !inner.replay.is_disk_full.replace(true) => {}
                result => result?,
            }
        }
        Ok(())
    }

    /// Returns the highest sequence number of a WAL that any of this core's manifests refers to.
    async fn highest_flushed_sequence(&self, wal_id: u64) -> Result<u64> {
        let inner = &*self.0;
        let shards: Vec<_> = inner.shards.borrow().values().cloned().collect();
        let mut highest = 0;
        for shard in shards {
            let file_set = shard.file_set(&inner.disk, &inner.block_cache).await?;
            highest = highest.max(file_set.manifest.replayed_up_to(wal_id));
        }
        Ok(highest)
    }

    /// Snapshots the shards that have cached rows from other WALs, because this core's WAL does not protect
    /// those rows.
    async fn snapshot_adopted(&self) -> Result<()> {
        let inner = &*self.0;
        let local_wal_id = inner.options.wal_id;
        let shards: Vec<_> = inner.shards.borrow().values().cloned().collect();
        for shard in shards.iter().filter(|shard| shard.has_rows_of_other_wals(local_wal_id)) {
            self.flush_with_reserve(shard).await?;
        }
        Ok(())
    }

    /// Durably applies entries that another core found for this core's shards.
    pub async fn adopt(&self, entries: Vec<ForeignEntry>) -> Result<()> {
        self.finish_wal_replay().await;
        self.wait_for_wal_replay().await?;
        let _guard = self.0.shard_files_lock.lock().await;
        let is_unknown = |shard: &ShardRef| (self.0.options.placement)(*shard) == Placement::Unknown;
        let unknown_shards: Vec<ShardRef> =
            entries.iter().map(|entry| entry.shard).filter(is_unknown).collect();
        for record in entries.chunk_by(|a, b| (a.wal_id, a.sequence) == (b.wal_id, b.sequence)) {
            for ForeignEntry { shard, wal_id, sequence, kind, body } in record {
                self.replay_entry(*shard, *kind, body.clone(), *wal_id, *sequence).await?;
            }
            self.snapshot_while_over_limit().await?;
        }
        self.record_schema_change();
        self.snapshot_adopted().await?;
        for shard in unknown_shards {
            self.flush_and_unload(shard).await?;
        }
        Ok(())
    }

    /// Snapshots a shard and unloads it. Its future owner will find the files.
    async fn flush_and_unload(&self, shard: ShardRef) -> Result<()> {
        let loaded = self.0.shards.borrow().get(&shard.shard).cloned();
        let Some(shard) = loaded else { return Ok(()) };
        self.flush_with_reserve(&shard).await?;
        self.0.shards.borrow_mut().remove(&shard.id);
        self.uncharge(&shard);
        Ok(())
    }

    /// Releases the entries of other cores from this core's WAL and empties the orphaned WALs. Call this
    /// after all owning cores have adopted their entries.
    pub async fn release_foreign(&self) -> Result<()> {
        let inner = &*self.0;
        for shard in inner.replay.foreign_shards.take() {
            self.forget_in_wal(shard);
        }
        for orphan in inner.replay.orphan_wals.take() {
            let highest_flushed = self.highest_flushed_sequence(orphan.wal_id).await?;
            orphan.replay.retire(highest_flushed).await?;
        }
        Ok(())
    }
}
