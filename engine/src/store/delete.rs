//! Deletes rows. Cached rows are removed immediately. Rows in files are masked by tombstones, which readers
//! apply until a compaction removes the rows.
//!
//! A delete has three steps:
//!
//! 1. The tombstones take effect in memory.
//! 2. A WAL entry makes the delete durable for the caches and orders it relative to writes. The rows are then
//!    removed from the caches.
//! 3. A new manifest is written for each shard whose files may contain matching rows. Files without matching
//!    series get no tombstone. Other replicas leave the delete to their next snapshot
//!    (background/unsaved_deletes.rs).
//!
//! A running compaction continues, and passes the new tombstones on to its output.
//!
//! Cached rows are newer than rows in files, so removing a cached row first could expose an older value of
//! the same point. Masking the files first prevents that, even if a later step fails.
//!
//! If the WAL append fails, the delete has no effect. If a manifest write fails, the tombstone stays in
//! effect until a restart, and the shard's next manifest includes it. If the process is killed between the
//! steps, the delete was not acknowledged, and replay applies it to both caches and files. The replayed
//! delete may mask later writes that had already reached the files, but those writes follow it in the WAL, so
//! replay restores them.

use std::rc::Rc;

use hashbrown::{HashMap, HashSet};

use super::commit::state::CommitOperation;
use super::replay::CONCURRENT_DIR_READS;
use super::{DeleteRequest, Store};
use crate::compact::file::ShardFile;
use crate::compact::tombstone::{Predicate, Tombstone, predicate_from_bytes};
use crate::data::{ShardId, ShardRef};
use crate::disk::{Claim, Disk};
use crate::error::{Error, Result};
use crate::limits::{CACHE_GENERATION_BYTES_MAX, SORT_RUN_MAX};
use crate::scan::select::all_matching_positions;
use crate::shard::{FileSet, Shard};
use crate::task::join_all;

/// A larger cache is flushed before fields are dropped. Dropping them copies the other values within the
/// cache without reserving memory, and cannot yield within a series. This size holds about 20,000 short rows,
/// which take a few milliseconds.
const REWRITTEN_CACHE_BYTES_MAX: u64 = 256 << 10;
/// Approximate cost of copying a manifest and compiling its tombstones.
const TOMBSTONE_COST_NS: u64 = 10_000;

/// Whether each file that was searched, given by its shard and ID, has series that a delete matches.
type Matches = HashMap<(ShardId, u64), bool>;

/// A tombstone that has taken effect in a shard's memory.
struct Change<'a, D: Disk> {
    shard: &'a Shard<D>,
    previous: FileSet<D>,
    /// Whether an earlier delete had failed to write the manifest.
    was_dirty: bool,
    /// False if the WAL entry is enough to make the delete durable.
    needs_manifest: bool,
}

impl<D: Disk> Store<D> {
    /// Deletes rows. On return the delete is durable and visible to all later scans. Disk space is reclaimed
    /// in the background.
    pub async fn delete(&self, request: DeleteRequest, now_ns: u64) -> Result<()> {
        if self.0.is_closing.get() {
            return Err(Error::Closed);
        }
        if let Some(error) = self.read_only_error() {
            return Err(error);
        }
        self.stop_on_write_error(self.delete_rows(request, now_ns).await)
    }

    pub(super) async fn delete_rows(&self, request: DeleteRequest, now_ns: u64) -> Result<()> {
        let inner = &*self.0;
        inner.latest_time_ns.set(inner.latest_time_ns.get().max(now_ns));
        let DeleteRequest { shards, measurement, series, time, version, fields } = request;
        let predicate = Predicate { measurement, series, time, before: version, fields };
        let mut body = Vec::new();
        predicate.put(&mut body);
        // Never persist a predicate that cannot be decoded again.
        if predicate_from_bytes(&body)? != predicate {
            return Err(Error::Invalid("the delete condition is nested too deeply".to_owned()));
        }
        self.wait_for_wal_replay().await?;
        let tombstone = Rc::new(Tombstone::new(predicate.clone(), Vec::new())?);
        let _turn = inner.delete_lock.lock().await;
        // Reading the indexes takes most of the time, and must not hold up background work. While these
        // shards are in use, no others can take their IDs.
        let existing = |shard: &ShardRef| inner.shards.borrow().get(&shard.shard).cloned();
        let searched = Vec::from_iter(shards.iter().filter_map(existing));
        let matches = self.search_files(&searched, &tombstone).await;
        let _guard = inner.shard_files_lock.lock().await;
        if inner.is_closing.get() {
            return Err(Error::Closed);
        }
        // If older rows may still arrive from peers, create the shard even if it is empty, so that it can
        // record the delete.
        let expects_late_rows = |shard: &ShardRef| {
            version.is_some() && self.has_peers() && !inner.dropped_shards.borrow().contains(&shard.shard)
        };
        let find = |shard: &ShardRef| match expects_late_rows(shard) {
            true => Some(self.shard(*shard)),
            false => existing(shard),
        };
        let shards: Vec<_> = shards.iter().filter_map(find).collect();
        for shard in shards.iter().filter(|_| predicate.fields.is_some()) {
            // Another replay would check such batches against the fields' next types, and drop whole rows.
            if inner.replay.has_unchecked.get() || shard.cache_size().row_bytes > REWRITTEN_CACHE_BYTES_MAX {
                match self.flush_shard(shard).await.map(drop) {
                    Err(Error::DiskFull { .. }) if self.can_copy_cache(shard) => {}
                    Err(Error::DiskFull { .. }) => self.flush_with_reserve(shard).await?,
                    flushed => flushed?,
                }
            }
        }
        let span = predicate.span().filter(|_| self.has_peers());
        let may_stay_unsaved =
            span.is_some() && self.make_room_for_unsaved_delete(&shards, &tombstone, body.len()).await?;
        let mut files = Vec::with_capacity(shards.len());
        for shards in shards.chunks(CONCURRENT_DIR_READS) {
            let lookups =
                shards.iter().map(|shard| self.files_to_mask(shard, &tombstone, &matches)).collect();
            files.extend(join_all(lookups).await);
        }
        // Applying a delete again could remove rows that were restored since. One below the watermark was
        // applied before or was never acknowledged, and could remove newer rows, whose versions are gone. The
        // lookups above have loaded the replicas' states.
        let is_obsolete = |shard: &Shard<D>| {
            shard.replica().zip(span).is_some_and(|(replica, span)| {
                span.start < replica.state().watermark || replica.state().coverage.contains(&span)
            })
        };
        let (shards, files): (Vec<_>, Vec<_>) =
            shards.into_iter().zip(files).filter(|(shard, _)| !is_obsolete(shard)).unzip();
        let files = files.into_iter().collect::<Result<_>>()?;
        let mut changes = self.mask_in_memory(&shards, files, &predicate, may_stay_unsaved).await?;
        let body = Rc::from(body);
        let mut logged = self.log_delete(&shards, &changes, &body, &tombstone).await;
        if may_stay_unsaved && matches!(logged, Err(Error::DiskFull { .. })) {
            // The WAL may have its own file system, so the manifests may still fit.
            changes.iter_mut().for_each(|change| change.needs_manifest = true);
            logged = self.log_delete(&shards, &changes, &body, &tombstone).await;
        }
        if let Err(error) = logged {
            unmask(changes);
            return Err(error);
        }
        self.record_schema_change();
        let mut persisted = Ok(());
        for Change { shard, needs_manifest, .. } in changes {
            match span.filter(|_| !needs_manifest) {
                Some(span) => shard.cover_logged_delete(span),
                // Continue with the other shards after an error, to leave as little as possible for a retry.
                None => persisted = persisted.and(self.persist_manifest(shard).await),
            }
        }
        inner.space.record_deletion();
        inner.background.signal.raise();
        persisted?;
        inner.stats.borrow_mut().deletes += 1;
        Ok(())
    }

    /// Puts tombstones for each shard's `files` into effect. Changes nothing if it fails.
    async fn mask_in_memory<'a>(
        &self,
        shards: &'a [Rc<Shard<D>>],
        files: Vec<Vec<u64>>,
        predicate: &Predicate,
        may_stay_unsaved: bool,
    ) -> Result<Vec<Change<'a, D>>> {
        let mut changes = Vec::new();
        for (shard, files) in shards.iter().zip(files) {
            let was_dirty = shard.is_manifest_dirty();
            let needs_manifest = !may_stay_unsaved || was_dirty || !files.is_empty();
            match self.with_tombstone(shard, predicate, files).await {
                Ok(Some((previous, next))) => {
                    changes.push(Change { shard, previous, was_dirty, needs_manifest });
                    shard.set_files(next, true);
                }
                Ok(None) => {}
                Err(error) => {
                    unmask(changes);
                    return Err(error);
                }
            }
            self.0.yield_budget.consume(TOMBSTONE_COST_NS).await;
        }
        Ok(changes)
    }

    /// Appends a delete to the WAL for the shards that need an entry, and applies it to their caches. Commits
    /// even if none does, so that earlier writes are applied on return.
    ///
    /// The tombstones must be in effect, or a late write could still put matching rows into an empty cache.
    async fn log_delete(
        &self,
        shards: &[Rc<Shard<D>>],
        changes: &[Change<'_, D>],
        body: &Rc<[u8]>,
        tombstone: &Rc<Tombstone>,
    ) -> Result<()> {
        let unsaved = changes.iter().filter(|change| !change.needs_manifest);
        let unsaved: HashSet<ShardId> = unsaved.map(|change| change.shard.id).collect();
        // A shard can have unsaved writes and an empty cache, if it was snapshotted while a WAL record was
        // partly applied. Replay applies that whole record again, so the delete must follow it.
        let logged = shards.iter().filter(|shard| shard.has_unsaved_writes() || unsaved.contains(&shard.id));
        let shards = Vec::from_iter(logged.map(|shard| shard.reference()));
        let bytes = body.len() * shards.len();
        let operation = CommitOperation::Delete { shards, body: body.clone(), tombstone: tombstone.clone() };
        self.enqueue_and_wait(operation, bytes, None).await
    }

    /// Returns whether fields may be dropped from a large cache that does not fit on the disk. The copies
    /// count toward the write pool, and further drops fail once it is exceeded by a quarter.
    fn can_copy_cache(&self, shard: &Shard<D>) -> bool {
        let pool = &self.0.pools.write;
        !self.0.replay.has_unchecked.get()
            && pool.used() <= pool.limit().saturating_add(pool.limit() / 4)
            && shard.cache_size().row_bytes < CACHE_GENERATION_BYTES_MAX / 3
    }

    /// Removes matching rows from a shard's cache, including rows that are being snapshotted. Yields
    /// periodically.
    pub(super) async fn delete_from_cache(&self, shard: &Shard<D>, tombstone: &Tombstone) {
        let cache = shard.cache();
        let Predicate { time, before, .. } = tombstone.predicate;
        if cache.is_empty() || !cache.time_range().overlaps(&time) {
            return;
        }
        shard.reset_seen();
        let count = cache.index().borrow().len();
        for start in (0..count).step_by(SORT_RUN_MAX) {
            let end = count.min(start + SORT_RUN_MAX);
            for position in start as u32..end as u32 {
                if cache.row_count(position) > 0 && cache.with_key(position, |key| tombstone.masks_key(key)) {
                    match &tombstone.predicate.fields {
                        None => cache.delete(position, time, before),
                        Some(fields) => {
                            cache.drop_fields(position, fields, before);
                            self.0.yield_budget.consume(200 * cache.row_count(position) as u64).await;
                        }
                    }
                }
            }
            self.0.yield_budget.consume(200 * (end - start) as u64).await;
        }
        shard.reset_seen();
        self.charge(shard);
    }

    /// Adds a tombstone for the shard's current files. Call this only during startup, before other tasks run.
    pub(super) async fn mask_files(&self, shard: &Shard<D>, predicate: &Predicate) -> Result<()> {
        let delete = Tombstone::new(predicate.clone(), Vec::new())?;
        let all = shard.loaded_files().map(|set| set.files).unwrap_or_default();
        for file in all.iter().filter(|file| file.time_range().overlaps(&predicate.time)) {
            // Cache the reader, because the WAL may have many deletes for this shard.
            let _ = file.reader().await;
        }
        let files = self.files_to_mask(shard, &delete, &Matches::new()).await?;
        let unsaved = predicate.span().filter(|_| files.is_empty() && !shard.is_manifest_dirty());
        let Some((_, next)) = self.with_tombstone(shard, predicate, files).await? else { return Ok(()) };
        shard.set_files(next, true);
        if let Some(span) = unsaved {
            shard.cover_logged_delete(span);
            return Ok(());
        }
        match self.persist_manifest(shard).await {
            // The WAL keeps the delete until the shard's next snapshot, whose manifest has the tombstone.
            Err(Error::DiskFull { .. }) => Ok(()),
            persisted => persisted,
        }
    }

    /// Writes the shard's in-memory manifest to disk.
    async fn persist_manifest(&self, shard: &Shard<D>) -> Result<()> {
        let inner = &*self.0;
        let file_set = shard.file_set(&inner.disk, &inner.block_cache).await?;
        let disk = inner.disk.with_claim(Some(Claim::Delete));
        if file_set.files.is_empty() {
            disk.create_dir_all(&shard.dir).await?;
        }
        file_set.manifest.commit(&disk, &shard.dir).await?;
        shard.install_committed(file_set, false);
        shard.set_needs_planning(true);
        Ok(())
    }

    /// Searches the files of `shards` ahead of [`files_to_mask`](Self::files_to_mask), which deals with those
    /// that are not loaded, cannot be read or appear later.
    async fn search_files(&self, shards: &[Rc<Shard<D>>], delete: &Tombstone) -> Matches {
        let search = async |shard: &Rc<Shard<D>>| {
            let (mut found, files) =
                (Vec::new(), shard.loaded_files().map(|set| set.files).unwrap_or_default());
            for file in files.iter().filter(|file| file.time_range().overlaps(&delete.predicate.time)) {
                if let Ok(is_match) = self.has_series(file, delete).await {
                    found.push(((shard.id, file.entry.id), is_match));
                }
            }
            found
        };
        let mut matches = Matches::new();
        for shards in shards.chunks(CONCURRENT_DIR_READS) {
            matches.extend(join_all(shards.iter().map(&search).collect()).await.into_iter().flatten());
        }
        matches
    }

    /// Returns the sorted IDs of the shard's files that may contain matching rows and do not have this
    /// tombstone yet.
    async fn files_to_mask(&self, shard: &Shard<D>, delete: &Tombstone, known: &Matches) -> Result<Vec<u64>> {
        let predicate = &delete.predicate;
        let file_set = shard.file_set(&self.0.disk, &self.0.block_cache).await?;
        let mut files = Vec::new();
        for file in file_set.files.iter().filter(|file| file.time_range().overlaps(&predicate.time)) {
            let id = file.entry.id;
            let is_masked =
                |tombstone: &Rc<Tombstone>| tombstone.predicate == *predicate && tombstone.masks_file(id);
            let is_match = match known.get(&(shard.id, id)) {
                _ if file_set.tombstones.iter().any(is_masked) => false,
                Some(is_match) => *is_match,
                // Mask an unreadable file too. The next reader of the file reports the error.
                None => self.has_series(file, delete).await.unwrap_or(true),
            };
            if is_match {
                files.push(id);
            }
        }
        files.sort_unstable();
        Ok(files)
    }

    /// Returns whether a file contains any series, or any field to drop, that `delete` matches.
    async fn has_series(&self, file: &ShardFile<D>, delete: &Tombstone) -> Result<bool> {
        let predicate = &delete.predicate;
        if predicate.measurement.is_none() && predicate.series.is_none() {
            return Ok(true);
        }
        let (reader, filter) = (file.temporary_reader().await?, predicate.series.as_ref());
        let catalog = reader.catalog().await?;
        for measurement in catalog.names() {
            self.0.yield_budget.consume_at_least(200).await;
            if !delete.may_mask(measurement) {
                continue;
            }
            let measurement = reader.measurement(measurement).await?;
            if let Some(fields) = &predicate.fields {
                return Ok(measurement.fields().any(|field| fields.contains(&field.name)));
            }
            let Some(filter) = filter else { return Ok(true) };
            if !all_matching_positions(&reader, &measurement, filter, &self.0.yield_budget).await?.is_empty()
            {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns the shard's file set before and after adding a tombstone for `files`, or `None` if nothing has
    /// to change in memory or on disk.
    ///
    /// The caller must hold `shard_files_lock`, except during startup.
    async fn with_tombstone(
        &self,
        shard: &Shard<D>,
        predicate: &Predicate,
        files: Vec<u64>,
    ) -> Result<Option<(FileSet<D>, FileSet<D>)>> {
        let inner = &*self.0;
        let file_set = shard.file_set(&inner.disk, &inner.block_cache).await?;
        // Record the tombstone even if it masks no file, so that late writes are checked against it.
        let is_recorded = file_set.tombstones.iter().any(|tombstone| tombstone.predicate == *predicate);
        let span = predicate.span().filter(|_| self.has_peers());
        let is_covered =
            |span| shard.replica().is_some_and(|replica| replica.state().coverage.contains(&span));
        let must_record = span.is_some_and(|span| !is_recorded || !is_covered(span));
        if files.is_empty() && !must_record {
            // If an earlier attempt at this delete failed to write the manifest, the retry must write it.
            return Ok(shard.is_manifest_dirty().then(|| (file_set.clone(), file_set)));
        }
        let mut manifest = (*file_set.manifest).clone();
        manifest.tombstones.push((predicate.clone(), files));
        if let Some((replica, span)) = shard.replica().zip(span) {
            replica.save_to(&mut manifest, false).coverage.add(span);
        }
        let next = FileSet::new(manifest, &file_set.files, &inner.disk, &shard.dir, &inner.block_cache)?;
        Ok(Some((file_set, next)))
    }
}

/// Rolls back tombstones that have taken effect only in memory.
fn unmask<D: Disk>(changes: Vec<Change<'_, D>>) {
    for Change { shard, previous, was_dirty, .. } in changes {
        shard.set_files(previous, was_dirty);
    }
}
