//! Frees a full disk, and postpones work that does not fit on it.
//!
//! The disk is *full* while it has no room for another WAL segment. The core then refuses writes, and uses
//! the [reserve](crate::disk::reserve) for two kinds of work:
//!
//! 1. It *purges* the files that have tombstones, smallest first. A purge is a compaction of one file, so it
//!    needs space only for that file's live rows, and removes the file only after the manifest is durable.
//! 2. It snapshots the shards in the order of their WAL entries, which frees the WAL.

use std::rc::Rc;

use super::Step;
use crate::compact::manifest::Manifest;
use crate::compact::plan::Plan;
use crate::data::ShardId;
use crate::disk::{Claim, Disk, ignore_failed_removal};
use crate::error::{Error, Result};
use crate::shard::Shard;
use crate::store::Store;
use crate::store::state::space::{CHECK_INTERVAL_NS, Work};

/// Failed work may only have competed with another core's, so it is also repeated without new space. The
/// delay grows by a factor of `RETRY_FACTOR` up to this limit.
const RETRY_DELAY_MAX_NS: u64 = 3600 * 1_000_000_000;
const RETRY_FACTOR: u64 = 8;
/// The limit for a snapshot that should have fit. The free space does not show when a quota is raised or
/// inodes are freed, and writes depend on snapshots.
const BLIND_RETRY_DELAY_MAX_NS: u64 = 5 * CHECK_INTERVAL_NS;
/// Failed work is repeated at once when the available space has grown by 1/N.
const GROWTH_DIVISOR: u64 = 8;
/// With less than this left, the snapshots' share of the reserve is too small for even a few rows.
const SPENT_BYTES: u64 = 256 << 10;
/// Approximate cost of looking for the tombstones of one shard.
const SHARD_COST_NS: u64 = 200;

impl<D: Disk> Store<D> {
    /// Returns [`Error::DiskFull`] if the disk is full.
    pub(in crate::store) async fn check_disk_space(&self) -> Result<()> {
        let (journal, free_bytes) = (self.0.options.wal().journal, self.0.disk.free_bytes().await?);
        match free_bytes < journal.segment_bytes + journal.free_bytes_min {
            true => Err(Error::DiskFull { free_bytes }),
            false => Ok(()),
        }
    }

    /// Does the work of a step while space is short. Returns `None` if ordinary work should run instead.
    pub(super) async fn free_space_step(&self, now_ns: u64, budget_bytes: u64) -> Result<Option<Step>> {
        let space = &self.0.space;
        if now_ns >= space.next_check_ns.get() {
            self.review_space(now_ns).await?;
        }
        if !self.0.background.has_compaction() {
            self.start_purge(now_ns).await?;
        }
        let may_snapshot = !space.is_postponed(Work::Snapshot, now_ns);
        if may_snapshot && !space.is_full.get() {
            return Ok(None);
        }
        // Ordinary compactions free space too, but must not compete for what the reserve releases.
        let has_worked = self.compaction_step(budget_bytes).await?
            || may_snapshot && self.snapshot_oldest().await?
            || self.0.disk.free_bytes().await? >= self.0.options.wal_segment_bytes
                && self.start_compaction(now_ns).await?;
        let until_ns = space.next_check_ns.get().max(now_ns + 1);
        Ok(Some(if has_worked { Step::More } else { Step::IdleUntil(until_ns) }))
    }

    /// Measures the free space, and schedules the work that it calls for.
    async fn review_space(&self, now_ns: u64) -> Result<()> {
        let space = &self.0.space;
        space.next_check_ns.set(now_ns.saturating_add(CHECK_INTERVAL_NS));
        let is_full = matches!(self.check_disk_space().await, Err(Error::DiskFull { .. }));
        space.is_full.set(space.has_wal_failed.take() || is_full);
        // Work that is this late is no longer needed.
        space.failures.borrow_mut().retain(|_, it| now_ns < it.retry_ns.saturating_add(RETRY_DELAY_MAX_NS));
        if space.is_full.get() {
            self.shrink_wal().await?;
        } else if space.failures.borrow().is_empty() {
            space.next_check_ns.set(u64::MAX);
            return Ok(());
        }
        self.measure_available_space().await?;
        self.schedule_purges(now_ns).await;
        Ok(())
    }

    async fn measure_available_space(&self) -> Result<u64> {
        self.0.disk.refill_reserve().await;
        let bytes = self.0.disk.with_claim(Some(Claim::Rewrite)).free_bytes().await?;
        self.0.space.available_bytes.set(bytes);
        Ok(bytes)
    }

    /// Lists the files to purge. Unless writes are affected, only shards whose compaction failed need it.
    async fn schedule_purges(&self, now_ns: u64) {
        let space = &self.0.space;
        let purges_all = space.is_full.get() || space.is_postponed(Work::Snapshot, now_ns);
        let shards: Vec<_> = self.0.shards.borrow().values().cloned().collect();
        let mut purges = Vec::new();
        for shard in shards {
            self.0.yield_budget.consume(SHARD_COST_NS).await;
            let has_failed = space.failures.borrow().contains_key(&Work::Compaction(shard.id));
            let Some(file_set) = shard.loaded_files().filter(|_| purges_all || has_failed) else { continue };
            let is_masked = |id| file_set.tombstones.iter().any(|tombstone| tombstone.masks_file(id));
            let masked = file_set.manifest.files.iter().filter(|file| is_masked(file.id));
            purges.extend(masked.map(|file| (file.bytes, shard.id, file.id)));
        }
        purges.sort_unstable_by(|one, other| other.cmp(one));
        space.purges.replace(purges);
    }

    async fn start_purge(&self, now_ns: u64) -> Result<()> {
        let space = &self.0.space;
        loop {
            let Some((_, shard, id)) = space.purges.borrow_mut().pop() else { return Ok(()) };
            let work = Work::Purge(shard, id);
            if !space.is_postponed(work, now_ns)
                && let Some(shard) = self.existing_shard(shard)
                && let Some(file_set) = shard.loaded_files()
                && let Some(start) = file_set.manifest.files.iter().position(|file| file.id == id)
            {
                let plan = Plan { start, count: 1, level: file_set.manifest.files[start].level };
                return self.start_plan(&shard, &file_set, plan, work).await;
            }
        }
    }

    /// Snapshots the shard with the oldest WAL entry. Returns false if there is none.
    async fn snapshot_oldest(&self) -> Result<bool> {
        let oldest = self.0.wal.get().and_then(|wal| wal.oldest_unsnapshotted());
        let shard = oldest.and_then(|(shard, _)| self.existing_shard(shard));
        let Some(shard) = shard.filter(|shard| shard.needs_snapshot()) else { return Ok(false) };
        self.0.space.attempt.set(Some(Work::Snapshot));
        // The last shard's snapshot is certain to free the WAL, so it may go on when the others may not.
        let is_last =
            self.0.background.work_list.filter_map(|it| it.needs_snapshot().then_some(())).len() == 1;
        let is_spent = self.0.disk.with_claim(Some(Claim::Snapshot)).free_bytes().await? < SPENT_BYTES;
        let claim = if is_last && is_spent { Claim::Rewrite } else { Claim::Snapshot };
        self.snapshot_with_claim(&shard, Some(claim)).await?;
        self.shrink_wal().await.map(|()| true)
    }

    pub(super) fn existing_shard(&self, id: ShardId) -> Option<Rc<Shard<D>>> {
        self.0.shards.borrow().get(&id).cloned()
    }

    async fn shrink_wal(&self) -> Result<()> {
        let Some(wal) = self.0.wal.get() else { return Ok(()) };
        match ignore_failed_removal(wal.reclaim_space().await) {
            Err(Error::DiskFull { .. }) => Ok(()),
            result => result,
        }
    }

    /// Postpones the work that failed with `error`, if repeating it now would be futile.
    pub(super) async fn postpone_failed_work(&self, error: &Error, now_ns: u64) {
        let space = &self.0.space;
        let Some(work) = space.attempt.take() else { return };
        if !matches!(error, Error::DiskFull { .. }) && !matches!(work, Work::Purge(..)) {
            return;
        }
        let available = self.measure_available_space().await.unwrap_or(0);
        let is_blind = work == Work::Snapshot
            && available / 2 > self.0.cache_size.get().row_bytes
            && self.check_disk_space().await.is_ok();
        let delay_max_ns = if is_blind { BLIND_RETRY_DELAY_MAX_NS } else { RETRY_DELAY_MAX_NS };
        space.next_check_ns.set(0);
        let mut failures = space.failures.borrow_mut();
        let failure = failures.entry(work).or_default();
        let wanted_bytes = available.saturating_add(available / GROWTH_DIVISOR + 1);
        failure.wanted_bytes = failure.wanted_bytes.max(wanted_bytes);
        // Cores that failed together must not retry together.
        let first_delay_ns = CHECK_INTERVAL_NS + self.0.options.wal_id * CHECK_INTERVAL_NS / RETRY_FACTOR;
        failure.delay_ns = (failure.delay_ns * RETRY_FACTOR).max(first_delay_ns).min(delay_max_ns);
        failure.retry_ns = now_ns.saturating_add(failure.delay_ns);
    }

    /// Passes on the result of committing a manifest that lists the new file `id`. If the disk was full,
    /// removes that file, provided that the manifest on disk does not list it.
    pub(super) async fn discard_unlisted(&self, shard: &Shard<D>, id: u64, commit: Result<()>) -> Result<()> {
        if matches!(commit, Err(Error::DiskFull { .. })) {
            let disk = &self.0.disk;
            let manifest = Manifest::read(disk, &shard.dir, &disk.list(&shard.dir).await?).await?;
            if manifest.files.iter().all(|file| file.id != id) {
                ignore_failed_removal(disk.remove_file(&shard.path(id)).await)?;
            }
        }
        commit
    }

    /// Replaces a shard's manifest, even on a full disk.
    pub(super) async fn commit_manifest(&self, shard: &Shard<D>, manifest: &Manifest) -> Result<()> {
        manifest.commit(&self.0.disk.with_claim(Some(Claim::Rewrite)), &shard.dir).await
    }

    /// Snapshots both generations of a shard's cache, using the reserve if necessary.
    pub(in crate::store) async fn flush_with_reserve(&self, shard: &Rc<Shard<D>>) -> Result<()> {
        for _ in 0..2 {
            if shard.needs_snapshot() {
                self.snapshot_with_claim(shard, Some(Claim::Snapshot)).await?;
            }
        }
        Ok(())
    }
}
