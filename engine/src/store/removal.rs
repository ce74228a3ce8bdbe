//! Removes replaced files and dropped shards.
//!
//! 1. Nothing is removed while a query or an export uses it, and files are closed before removal. NFS and
//!    FUSE keep an open file under a hidden name, which prevents removing its directory.
//! 2. A failed removal loses no data, so the store keeps accepting writes. The removal is retried every
//!    [`RETRY_INTERVAL_NS`].
//! 3. The next startup removes anything that remains at shutdown (sweep.rs, shard/directory.rs).

use std::rc::Rc;

use super::Store;
use super::state::removal::FileCleanupProblem;
use crate::data::{ShardId, ShardRef};
use crate::disk::{Disk, RemovalOutcome};
use crate::error::{Error, Result};
use crate::shard::{Shard, remove_directory};

const RETRY_INTERVAL_NS: u64 = 10 * 1_000_000_000;
/// A removal that keeps failing is reported again after this time.
const REPORT_INTERVAL_NS: u64 = 3600 * 1_000_000_000;
/// Maximum number of unread notices. Further notices are dropped.
const NOTICES_MAX: usize = 100;

impl<D: Disk> Store<D> {
    /// Drops a shard with all its data. Its files are removed now, or later if they are in use or the removal
    /// fails.
    ///
    /// Replay skips the shard's remaining WAL entries because `placement` returns `Gone`. A shard that has
    /// moved to another node may [return](Self::reopen_shard).
    pub async fn drop_shard(&self, shard: ShardRef) -> Result<()> {
        let inner = &*self.0;
        let Some(dropped) = inner.shards.borrow_mut().remove(&shard.shard) else { return Ok(()) };
        inner.dropped_shards.borrow_mut().insert(shard.shard);
        inner.unremoved_shards.borrow_mut().insert(shard.shard);
        dropped.is_dropped.set(true);
        self.announce_replica(shard.shard);
        self.record_schema_change();
        let _guard = inner.shard_files_lock.lock().await;
        self.uncharge(&dropped);
        self.forget_in_wal(shard.shard);
        self.cancel_exports(shard.shard);
        inner.stats.borrow_mut().shards_dropped += 1;
        inner.space.record_deletion();
        inner.commit.capacity_freed.raise();
        inner.removals.shards.borrow_mut().push(dropped);
        inner.background.signal.raise();
        self.stop_on_write_error(self.0.background.cancel_compaction(Some(shard.shard)).await)?;
        self.stop_on_write_error(self.remove_unused(inner.latest_time_ns.get()).await)
    }

    /// Treats a shard as dropped in all later requests, even if this core has never stored it.
    pub fn close_shard(&self, shard: ShardId) {
        self.0.dropped_shards.borrow_mut().insert(shard);
    }

    /// Like [`drop_shard`](Self::drop_shard), but returns whether the files are gone. Repeat it until then.
    pub async fn remove_shard(&self, shard: ShardRef) -> Result<bool> {
        let is_removed = || !self.0.unremoved_shards.borrow().contains(&shard.shard);
        if is_removed() {
            self.drop_shard(shard).await?;
        } else {
            self.0.background.signal.raise();
        }
        Ok(is_removed())
    }

    /// Lets a closed or dropped shard start again, empty. Every core must have
    /// [removed](Self::remove_shard) it, because they all use the same directory for it.
    pub fn reopen_shard(&self, shard: ShardId) {
        self.0.dropped_shards.borrow_mut().remove(&shard);
    }

    /// Removes and returns the pending notices about files that remain on disk, for the caller to log.
    pub fn take_file_cleanup_problems(&self) -> Vec<FileCleanupProblem> {
        self.0.removals.notices.take()
    }

    pub(super) fn push_removal_notice(&self, notice: FileCleanupProblem) {
        let mut notices = self.0.removals.notices.borrow_mut();
        if notices.len() < NOTICES_MAX {
            notices.push(notice);
        }
    }

    /// Schedules a retry after a failed removal. Returns the error only if it indicates a disk failure.
    pub(super) fn schedule_removal_retry(&self, error: Error) -> Result<()> {
        if error.is_failed_write() {
            return Err(error);
        }
        let (removals, now_ns) = (&self.0.removals, self.0.latest_time_ns.get());
        if removals.retry_ns.get().is_none() {
            removals.retry_ns.set(Some(now_ns.saturating_add(RETRY_INTERVAL_NS)));
            self.0.background.signal.raise();
        }
        if now_ns >= removals.report_ns.get() {
            removals.report_ns.set(now_ns.saturating_add(REPORT_INTERVAL_NS));
            self.push_removal_notice(FileCleanupProblem::Failed(error));
        }
        Ok(())
    }

    /// Returns when [`Store::remove_unused`] should run next, if a removal has failed or a dropped shard is
    /// still in use.
    pub(super) fn removal_due(&self, now_ns: u64) -> Option<u64> {
        let removals = &self.0.removals;
        let is_waiting = !removals.shards.borrow().is_empty();
        removals.retry_ns.get().or(is_waiting.then_some(now_ns.saturating_add(RETRY_INTERVAL_NS)))
    }

    /// Removes the replaced files and dropped shards that are no longer in use. The caller must hold
    /// `shard_files_lock`.
    pub(super) async fn remove_unused(&self, now_ns: u64) -> Result<()> {
        let inner = &*self.0;
        match inner.removals.retry_ns.get() {
            Some(retry_ns) if now_ns < retry_ns => return Ok(()),
            Some(_) => {
                inner.removals.retry_ns.set(None);
                if let Some(wal) = inner.wal.get() {
                    wal.request_maintenance();
                }
            }
            None => {}
        }
        self.remove_replaced_files().await?;
        self.remove_dropped_shards().await
    }

    async fn remove_replaced_files(&self) -> Result<()> {
        let inner = &*self.0;
        let unused: Vec<_> =
            inner.replaced_files.borrow_mut().extract_if(.., |file| !file.is_shared()).collect();
        for file in unused {
            file.close().await;
            if let Err(error) = inner.disk.remove_file(file.path()).await {
                inner.replaced_files.borrow_mut().push(file);
                self.schedule_removal_retry(error)?;
            }
        }
        Ok(())
    }

    async fn remove_dropped_shards(&self) -> Result<()> {
        let inner = &*self.0;
        let unused: Vec<_> =
            inner.removals.shards.borrow_mut().extract_if(.., |shard| !self.is_in_use(shard)).collect();
        for shard in unused {
            for file in shard.loaded_files().iter().flat_map(|set| set.files.iter()) {
                file.close().await;
            }
            match remove_directory(&inner.disk, &shard.dir).await {
                Ok(removed) => {
                    if removed == RemovalOutcome::ForeignFilesRemain {
                        self.push_removal_notice(FileCleanupProblem::ForeignFiles {
                            directory: shard.dir.clone(),
                        });
                    }
                    inner.unremoved_shards.borrow_mut().remove(&shard.id);
                }
                Err(error) => {
                    inner.removals.shards.borrow_mut().push(shard);
                    self.schedule_removal_retry(error)?;
                }
            }
        }
        Ok(())
    }

    /// Returns whether anything may still read, create or remove a file of a dropped shard.
    fn is_in_use(&self, shard: &Rc<Shard<D>>) -> bool {
        let is_in_shard_dir = |path: &str| path.rsplit_once('/').is_some_and(|(dir, _)| dir == shard.dir);
        Rc::strong_count(shard) > 1
            || shard.has_shared_files()
            || self.0.replaced_files.borrow().iter().any(|file| is_in_shard_dir(file.path()))
    }
}
