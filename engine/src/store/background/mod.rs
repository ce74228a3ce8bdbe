//! Runs snapshots, compactions and file removal. A *step* is one call to [`Store::background_step`], which
//! does a bounded amount of this work.
//!
//! In order of priority, a step takes a snapshot if memory or the WAL requires one, snapshots an idle shard,
//! continues the running compaction, plans a new compaction, frees an idle WAL's space, or scrubs files.
//! While disk space is short, [`space`] decides instead.
//!
//! A snapshot first *seals* the shard's cache: the cached rows become the *sealed generation*, which is
//! written to a file, while new writes go to a new generation.

mod back_pressure;
mod cold;
mod cold_snapshot;
mod space;
pub(super) mod state;
mod unsaved_deletes;

use std::ops::Range;
use std::rc::Rc;

use self::state::{RunningCompaction, was_applied};
use super::Store;
use super::state::space::Work;
use super::versions::version_floor;
use crate::codec::Encodings;
use crate::compact::file::ShardFile;
use crate::compact::manifest::{FileEntry, Manifest};
use crate::compact::merge::{CompactionCounts, Merge, VersionFilter};
use crate::compact::plan::{LEVEL_FULL, LEVEL_SNAPSHOT, Plan, plan};
use crate::compact::snapshot::write_snapshot;
use crate::data::{ShardId, Version};
use crate::disk::{Claim, Disk};
use crate::error::{Error, Result};
use crate::limits::COMPACTION_FILES_MAX;
use crate::shard::{FileSet, Shard};
use crate::tsm::FileMeta;

/// Time until the next step when no work is scheduled.
const IDLE_NS: u64 = 60 * 1_000_000_000;
/// A WAL with no live entries releases its disk space after this long without writes.
const WAL_IDLE_NS: u64 = 10 * 1_000_000_000;

/// Below this many rows per series, the caches count as sparse and snapshots are delayed. The fixed cost of a
/// block equals that of a few hundred rows, and is paid both when writing and when compacting it.
const SPARSE_ROWS: u64 = 512;
/// Multiplies the snapshot threshold when the caches are sparse.
const SPARSE_FACTOR: u64 = 4;

/// Approximate cost of checking whether one shard needs a compaction.
const PLANNING_COST_NS: u64 = 1_000;
/// A search for work may examine every shard, and each installed or dropped shard asks for one. A search
/// that finds nothing is therefore followed by a pause of about 50 times its cost.
const SEARCH_PAUSE_PER_1000_SHARDS_NS: u64 = 50 * 1_000 * PLANNING_COST_NS;

/// Specifies when to run the next background step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    /// There is more to do now.
    More,
    /// There is nothing to do before this time, unless [`Store::wait_for_background_work`] returns.
    IdleUntil(u64),
}

impl<D: Disk> Store<D> {
    /// Does a bounded amount of background work: one snapshot, or about `budget_bytes` of a compaction.
    ///
    /// An error affects only that unit of work. The next call retries it or moves on to another.
    pub async fn background_step(&self, now_ns: u64, budget_bytes: u64) -> Result<Step> {
        if self.0.is_closing.get() {
            return Err(Error::Closed);
        }
        self.0.background.last_signal_count.set(self.0.background.signal.count());
        self.expire_exports(now_ns);
        // Leave the caches and files alone. The WAL has everything that the next startup needs.
        if self.read_only_error().is_some() {
            return Ok(Step::IdleUntil(now_ns.saturating_add(IDLE_NS)));
        }
        self.0.space.attempt.set(None);
        let step = self.stop_on_write_error(self.step(now_ns, budget_bytes).await);
        if let Err(error) = &step {
            self.postpone_failed_work(error, now_ns).await;
        }
        step
    }

    async fn step(&self, now_ns: u64, budget_bytes: u64) -> Result<Step> {
        let inner = &*self.0;
        inner.latest_time_ns.set(inner.latest_time_ns.get().max(now_ns));
        self.wait_for_wal_replay().await?;
        let _guard = inner.shard_files_lock.lock().await;
        // Readers may have pinned more than the cache can keep.
        inner.block_cache.make_room(0);
        self.remove_unused(now_ns).await?;
        if inner.space.needs_attention()
            && let Some(step) = Box::pin(self.free_space_step(now_ns, budget_bytes)).await?
        {
            return Ok(step);
        }
        inner.space.attempt.set(Some(Work::Snapshot));
        if self.relog_unsaved_deletes().await? {
            return Ok(Step::More);
        }
        if let Some(shard) = self.shard_to_snapshot() {
            shard.seal_with_late_window(self.partly_applied_record());
            if !self.should_delay_snapshot(&shard) {
                let bytes = shard.charged_size.get().row_bytes;
                self.snapshot(&shard).await?;
                shard.spilled_bytes.set(shard.spilled_bytes.get() + bytes);
                return Ok(Step::More);
            }
        }
        if now_ns < inner.background.next_search_ns.get() {
            return Ok(Step::IdleUntil(inner.background.next_search_ns.get()));
        }
        if let Some(shard) = self.coldest_shard(now_ns) {
            match self.should_compact_cache(&shard) {
                true => self.track_progress(Box::pin(self.compact_cache(&shard))).await?,
                false => self.snapshot(&shard).await?,
            }
            shard.spilled_bytes.set(0);
            return Ok(Step::More);
        }
        if self.compaction_step(budget_bytes).await? || self.start_compaction(now_ns).await? {
            return Ok(Step::More);
        }
        if self.release_idle_wal(now_ns).await? {
            return Ok(Step::More);
        }
        if self.scrub_next_chunk_if_due(now_ns).await {
            return Ok(Step::More);
        }
        let pause_ns = inner.shards.borrow().len() as u64 / 1_000 * SEARCH_PAUSE_PER_1000_SHARDS_NS;
        if pause_ns > 0 {
            inner.background.next_search_ns.set(now_ns.saturating_add(pause_ns));
        }
        Ok(Step::IdleUntil(self.next_due(now_ns)))
    }

    /// Returns the running compaction's shard, bytes read so far, and total input bytes.
    pub fn compaction_progress(&self) -> Option<(ShardId, u64, u64)> {
        let running = self.0.background.compaction.borrow();
        running
            .as_ref()
            .map(|running| (running.shard.id, running.merge.counts.bytes_read, running.bytes_total))
    }

    /// Releases the disk space of an idle WAL. Returns false if it is too early or there is nothing to
    /// release.
    async fn release_idle_wal(&self, now_ns: u64) -> Result<bool> {
        let inner = &*self.0;
        if inner.background.wal_written_at_ns.get() == 0 {
            // The WAL was last written before the restart, so start the idle timer now.
            inner.background.wal_written_at_ns.set(now_ns);
        }
        inner.wal.get().into_iter().for_each(|wal| wal.expect_append(0, now_ns));
        let Some(wal) = inner.wal.get().filter(|wal| wal.can_reclaim_space()) else { return Ok(false) };
        if now_ns < inner.background.wal_written_at_ns.get().saturating_add(WAL_IDLE_NS) {
            return Ok(false);
        }
        // Avoid an immediate retry if this fails.
        inner.background.wal_written_at_ns.set(now_ns);
        match wal.reclaim_space().await {
            Ok(()) | Err(Error::DiskFull { .. }) => Ok(true),
            Err(error) if error.is_failed_removal() => self.schedule_removal_retry(error).map(|()| true),
            Err(error) => Err(error),
        }
    }

    /// Waits until background work becomes available ahead of the time that the last step returned.
    pub async fn wait_for_background_work(&self) {
        // Include signals raised during the last step, which may have arrived after it checked for work.
        self.0.background.signal.wait_after(self.0.background.last_signal_count.get()).await;
    }

    /// Returns whether memory use or the WAL size requires a snapshot.
    pub(super) fn is_snapshot_due(&self) -> bool {
        self.0.cache_size.get().row_bytes >= self.snapshot_threshold_bytes() || self.is_under_pressure()
    }

    /// Returns the total size of cached rows at which a snapshot is due.
    fn snapshot_threshold_bytes(&self) -> u64 {
        let inner = &*self.0;
        let cached = inner.cache_size.get();
        let is_sparse = cached.rows < SPARSE_ROWS * cached.series;
        let threshold =
            inner.options.cache_snapshot_bytes.saturating_mul(if is_sparse { SPARSE_FACTOR } else { 1 });
        threshold.min(self.row_capacity() / 2).max(1)
    }

    /// Returns whether a snapshot is needed regardless of the number of cached rows, because writes are
    /// blocked or the index pool or WAL is nearly full.
    fn is_under_pressure(&self) -> bool {
        let inner = &*self.0;
        inner.commit.capacity_waiters.get() > 0
            || self.is_index_nearly_full()
            || self.shard_filling_wal().is_some()
    }

    /// Returns the shard with the oldest entry that is still needed, if the WAL is nearly full.
    fn shard_filling_wal(&self) -> Option<ShardId> {
        self.0.wal.get()?.shard_to_snapshot()
    }

    /// Returns whether to delay the snapshot of a sealed generation by a few batches. A delay lets the file
    /// include rows that arrive out of order. On a replicated shard it also lets older writes from other
    /// nodes arrive, after which the file need not store row versions.
    fn should_delay_snapshot(&self, shard: &Shard<D>) -> bool {
        let (bytes, bytes_max) = (self.0.cache_size.get().row_bytes, self.snapshot_threshold_bytes());
        let waits_for_late = shard.accepts_late_rows() && bytes < bytes_max.saturating_add(bytes_max / 8);
        !self.is_under_pressure()
            && (waits_for_late || self.should_wait_for_watermark(shard, bytes, bytes_max))
    }

    /// Returns the shard to snapshot if memory use or the WAL size requires a snapshot.
    fn shard_to_snapshot(&self) -> Option<Rc<Shard<D>>> {
        if !self.is_snapshot_due() {
            return None;
        }
        let shards = self.0.shards.borrow();
        if let Some(shard) = self.shard_filling_wal().and_then(|shard| shards.get(&shard)) {
            return Some(shard.clone());
        }
        let candidates = shards.values().filter(|shard| shard.needs_snapshot());
        candidates.max_by_key(|shard| shard.charged_size.get()).cloned()
    }

    /// Writes a shard's cache to a level-1 file. The caller must hold `shard_files_lock`.
    pub(super) async fn snapshot(&self, shard: &Rc<Shard<D>>) -> Result<()> {
        self.snapshot_with_claim(shard, None).await
    }

    async fn snapshot_with_claim(&self, shard: &Rc<Shard<D>>, claim: Option<Claim>) -> Result<()> {
        self.track_progress(Box::pin(self.snapshot_untracked(shard, claim))).await
    }

    async fn snapshot_untracked(&self, shard: &Rc<Shard<D>>, claim: Option<Claim>) -> Result<()> {
        let (inner, disk) = (&*self.0, self.0.disk.with_claim(claim));
        let file_set = shard.file_set(&inner.disk, &inner.block_cache).await?;
        if file_set.files.is_empty() {
            disk.create_dir_all(&shard.dir).await?;
        }
        shard.seal(self.partly_applied_record());
        let cache = shard.cache();
        let mut manifest = (*file_set.manifest).clone();
        let id = self.allocate_file_id(shard, &mut manifest);
        let omitted_versions = version_floor(&file_set.manifest.files)..self.settled_version(shard, false);
        let meta = match cache.sealed() {
            Some(sealed) if !sealed.borrow().is_empty() => {
                let (index, block_cache, pool) = (cache.index(), &inner.block_cache, &inner.pools.compaction);
                let path = shard.path(id);
                write_snapshot(
                    &disk,
                    &path,
                    inner.file_format.get(),
                    index,
                    sealed,
                    block_cache,
                    pool,
                    &omitted_versions,
                    &inner.yield_budget,
                )
                .await?
            }
            _ => None,
        };
        drop(cache);
        if shard.is_dropped.get() {
            return Ok(());
        }
        if let Some(meta) = &meta {
            manifest.files.push(manifest_entry(id, LEVEL_SNAPSHOT, meta, &omitted_versions));
        }
        self.record_settled(shard, &mut manifest, omitted_versions.end, true);
        for (wal_id, sequence) in shard.sealed_sequences() {
            manifest.set_replayed(wal_id, sequence);
        }
        self.prune_tombstones(shard, &mut manifest, true);
        let next = FileSet::new(manifest, &file_set.files, &inner.disk, &shard.dir, &inner.block_cache)?;
        shard.preopen_files(&next, &file_set).await;
        self.discard_unlisted(shard, id, self.commit_manifest(shard, &next.manifest).await).await?;
        self.finish_snapshot(shard, next, meta).await
    }

    /// Releases the sealed generation and its WAL entries once the manifest lists files that contain all of
    /// its rows. `meta` describes the new file.
    pub(super) async fn finish_snapshot(
        &self,
        shard: &Rc<Shard<D>>,
        files: FileSet<D>,
        meta: Option<FileMeta>,
    ) -> Result<()> {
        let inner = &*self.0;
        let sealed_sequences = shard.sealed_sequences();
        shard.install_committed(files, true);
        inner.space.record_success(Work::Snapshot);
        shard.set_needs_planning(true);
        if shard.is_dropped.get() {
            return Ok(());
        }
        self.charge(shard);
        let local_entry = sealed_sequences.iter().find(|(wal_id, _)| *wal_id == inner.options.wal_id);
        if let (Some(wal), Some((_, sequence))) = (inner.wal.get(), local_entry) {
            wal.mark_snapshotted(shard.id, *sequence);
        }
        let mut stats = inner.stats.borrow_mut();
        stats.snapshots += 1;
        stats.snapshot_rows += meta.map_or(0, |meta| meta.rows);
        stats.snapshot_bytes += meta.map_or(0, |meta| meta.bytes);
        drop(stats);
        inner.commit.capacity_freed.raise();
        Ok(())
    }

    /// Allocates the shard's next file ID, skipping the ID that a running compaction is writing.
    pub(super) fn allocate_file_id(&self, shard: &Shard<D>, manifest: &mut Manifest) -> u64 {
        let running = self.0.background.compaction.borrow();
        let reserved =
            running.as_ref().filter(|running| running.shard.id == shard.id).map_or(0, |running| running.id);
        let id = manifest.next_file.max(reserved + 1);
        manifest.next_file = id + 1;
        id
    }

    /// Advances the running compaction. Returns false if there is none.
    async fn compaction_step(&self, budget_bytes: u64) -> Result<bool> {
        let inner = &*self.0;
        let running = inner.background.compaction.borrow_mut().take();
        let Some(mut running) = running else { return Ok(false) };
        inner.space.attempt.set(Some(running.work));
        inner.background.is_compacting.set(true);
        let step_result = running.merge.step(budget_bytes, &inner.yield_budget).await;
        inner.background.is_compacting.set(false);
        match step_result {
            Ok(true) => {
                *inner.background.compaction.borrow_mut() = Some(running);
                Ok(true)
            }
            Ok(false) => {
                let files_max = &running.shard.merge_files_max;
                files_max.set((files_max.get() * 2).min(COMPACTION_FILES_MAX));
                self.finish_compaction(running).await.map(|()| true)
            }
            Err(Error::Full { .. }) => {
                // Retry with fewer files. Three files always fit in the pool.
                running.shard.merge_files_max.set(running.inputs.len() / 2);
                inner.stats.borrow_mut().compactions_restarted += 1;
                running.merge.abandon().await?;
                Ok(true)
            }
            Err(error) => {
                // A file is corrupt or the disk is failing. Do not compact this shard again until it changes.
                running.shard.set_needs_planning(matches!(error, Error::DiskFull { .. }));
                inner.stats.borrow_mut().compaction_errors += 1;
                running.merge.abandon().await?;
                Err(error)
            }
        }
    }

    /// Completes the output file and replaces the input files with it in the shard's manifest.
    async fn finish_compaction(&self, running: RunningCompaction<D>) -> Result<()> {
        let inner = &*self.0;
        let RunningCompaction { shard, merge, work, inputs, applied, id, level, omitted_versions, .. } =
            running;
        let (meta, counts) = merge.finish().await?;
        let file_set = shard.file_set(&inner.disk, &inner.block_cache).await?;
        let mut manifest = (*file_set.manifest).clone();
        manifest.next_file = manifest.next_file.max(id + 1);
        let at = manifest.files.iter().position(|file| inputs.contains(&file.id)).unwrap_or(0);
        manifest.files.retain(|file| !inputs.contains(&file.id));
        if let Some(meta) = &meta {
            manifest.files.insert(at, manifest_entry(id, level, meta, &omitted_versions));
        }
        self.record_settled(&shard, &mut manifest, omitted_versions.end, false);
        for (predicate, files) in &mut manifest.tombstones {
            // A delete that arrived during the compaction masks its output, as if it had arrived just after.
            let is_late =
                files.iter().any(|it| inputs.contains(it) && !was_applied(&applied, predicate, *it));
            files.retain(|file| !inputs.contains(file));
            if is_late && meta.is_some() {
                files.insert(files.partition_point(|file| *file < id), id);
            }
        }
        self.prune_tombstones(&shard, &mut manifest, false);
        self.discard_unlisted(&shard, id, self.replace_files(&shard, &file_set, manifest).await).await?;
        inner.space.record_success(work);
        self.count_compaction(level, meta, counts);
        Ok(())
    }

    fn count_compaction(&self, level: u8, meta: Option<FileMeta>, counts: CompactionCounts) {
        let mut stats = self.0.stats.borrow_mut();
        stats.compactions += 1;
        stats.compactions_full += u64::from(level == LEVEL_FULL);
        stats.compaction_bytes_read += counts.bytes_read;
        stats.compaction_bytes_written += meta.map_or(0, |meta| meta.bytes);
        stats.compaction_blocks_copied += counts.blocks_copied;
        stats.compaction_blocks_merged += counts.blocks_merged;
    }

    /// Installs a new manifest. Files that it no longer lists are removed once their last reader is gone.
    pub(super) async fn replace_files(
        &self,
        shard: &Rc<Shard<D>>,
        file_set: &FileSet<D>,
        manifest: Manifest,
    ) -> Result<()> {
        let inner = &*self.0;
        let next = FileSet::new(manifest, &file_set.files, &inner.disk, &shard.dir, &inner.block_cache)?;
        shard.preopen_files(&next, file_set).await;
        self.commit_manifest(shard, &next.manifest).await?;
        let is_kept = |id: u64| next.manifest.files.iter().any(|entry| entry.id == id);
        let replaced = file_set.files.iter().filter(|file| !is_kept(file.entry.id));
        inner.replaced_files.borrow_mut().extend(replaced.cloned());
        shard.install_committed(next, false);
        Ok(())
    }

    /// Starts a compaction of the next shard that needs one. Returns false if none does. Shards take turns,
    /// because frequent deletes can make one need another compaction as soon as its last has finished.
    async fn start_compaction(&self, now_ns: u64) -> Result<bool> {
        let inner = &*self.0;
        let mut candidates =
            inner.background.work_list.filter_map(|shard| shard.needs_planning().then_some(shard));
        candidates.sort_by_key(|shard| (shard.id <= inner.background.last_compacted.get(), shard.id));
        for shard in candidates {
            inner.yield_budget.consume(PLANNING_COST_NS).await;
            let work = Work::Compaction(shard.id);
            if inner.space.is_postponed(work, now_ns) {
                continue;
            }
            inner.space.attempt.set(Some(work));
            let file_set = shard.file_set(&inner.disk, &inner.block_cache).await?;
            if shard.written_at_ns.get() == 0 {
                shard.written_at_ns.set(now_ns);
            }
            let summary = self.shard_summary(&shard, &file_set, now_ns);
            let settled_version = self.settled_version(&shard, true);
            let Some(plan) = plan(&file_set.summaries(settled_version), summary) else {
                let mut manifest = (*file_set.manifest).clone();
                // The snapshot that saves the deletes also prunes.
                if shard.unsaved_deletes().is_none() && self.prune_tombstones(&shard, &mut manifest, false) {
                    self.replace_files(&shard, &file_set, manifest).await?;
                    return Ok(true);
                }
                // Stop planning for this shard if more idle time cannot make its files eligible.
                let is_final = file_set.files.len() <= 1 && summary.is_cold || summary.is_overdue;
                shard.set_needs_planning(!is_final);
                continue;
            };
            inner.background.last_compacted.set(shard.id);
            self.start_plan(&shard, &file_set, plan, work).await?;
            return Ok(true);
        }
        Ok(false)
    }

    /// Starts the compaction that `plan` describes, or only updates the manifest if no rewrite is needed.
    async fn start_plan(
        &self,
        shard: &Rc<Shard<D>>,
        file_set: &FileSet<D>,
        plan: Plan,
        work: Work,
    ) -> Result<()> {
        let inner = &*self.0;
        inner.space.attempt.set(Some(work));
        let files = &file_set.files[plan.start..plan.start + plan.count];
        let inputs: Vec<u64> = files.iter().map(|file| file.entry.id).collect();
        let omitted_versions = self.omittable_versions(shard, file_set, plan);
        let masking = file_set.tombstones.iter().filter(|it| inputs.iter().any(|id| it.masks_file(*id)));
        let applied = Rc::new(Vec::from_iter(masking.cloned()));
        let needs_rewrite = !applied.is_empty()
            || files.iter().any(|file| file.entry.has_versions_before(omitted_versions.end));
        let is_cold = plan.level == LEVEL_FULL && inner.options.cold_codec;
        let encodings = Encodings { is_cold, ..self.hot_encodings() };
        let mut manifest = (*file_set.manifest).clone();
        if let ([file], false) = (files, needs_rewrite)
            && (!is_cold || file.reader().await?.meta().is_cold)
        {
            // A single file that needs no rewriting only changes its level.
            manifest.files[plan.start].level = plan.level;
            return self.replace_files(shard, file_set, manifest).await;
        }
        let id = self.allocate_file_id(shard, &mut manifest);
        let bytes_total = files.iter().map(|file| file.entry.bytes).sum();
        let filter = VersionFilter::All(omitted_versions.clone());
        let disk = inner.disk.with_claim(matches!(work, Work::Purge(..)).then_some(Claim::Rewrite));
        let (pool, path, tombstones) = (&inner.pools.compaction, shard.path(id), applied.clone());
        let merge =
            Merge::start(&disk, pool, &inner.block_cache, &path, files, tombstones, filter, encodings);
        let merge = merge.await.inspect_err(|error| {
            shard.set_needs_planning(matches!(error, Error::DiskFull { .. }));
            inner.stats.borrow_mut().compaction_errors += 1;
        })?;
        *inner.background.compaction.borrow_mut() = Some(RunningCompaction {
            shard: shard.clone(),
            merge,
            work,
            bytes_total,
            inputs,
            applied,
            id,
            level: plan.level,
            omitted_versions,
        });
        Ok(())
    }

    /// Starts merging `files`, which belong to `file_set`, into a new file at `path`.
    pub(super) async fn start_merge(
        &self,
        path: &str,
        files: &[Rc<ShardFile<D>>],
        file_set: &FileSet<D>,
        filter: VersionFilter,
        encodings: Encodings,
    ) -> Result<Merge<D>> {
        let (pool, tombstones) = (&self.0.pools.compaction, file_set.tombstones.clone());
        Merge::start(&self.0.disk, pool, &self.0.block_cache, path, files, tombstones, filter, encodings)
            .await
    }

    /// Returns the next time at which a shard goes cold, the WAL becomes idle, or a scrub or removal is due.
    fn next_due(&self, now_ns: u64) -> u64 {
        let mut due = now_ns.saturating_add(IDLE_NS).min(self.next_cold_time(now_ns).unwrap_or(u64::MAX));
        if self.0.wal.get().is_some_and(|wal| wal.can_reclaim_space()) {
            due = due.min(self.0.background.wal_written_at_ns.get().saturating_add(WAL_IDLE_NS));
        }
        due = due.min(self.0.space.next_check_ns.get());
        self.scrub_due().into_iter().chain(self.removal_due(now_ns)).fold(due, u64::min).max(now_ns + 1)
    }
}

/// Builds the manifest entry for a new file that omits the row versions in `omitted_versions`.
pub(super) fn manifest_entry(
    id: u64,
    level: u8,
    meta: &FileMeta,
    omitted_versions: &Range<Version>,
) -> FileEntry {
    let min = if meta.version_min < omitted_versions.start { meta.version_min } else { omitted_versions.end };
    let max = if meta.version_max < omitted_versions.end { omitted_versions.start } else { meta.version_max };
    FileEntry {
        id,
        level,
        bytes: meta.bytes,
        rows: meta.rows,
        time_min: meta.min_time,
        time_max: meta.max_time,
        versions: meta.has_versions.then_some((min, max)),
        floor: omitted_versions.start,
    }
}
