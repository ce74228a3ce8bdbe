//! The store's write path. Writes are type-checked and queued. The commit loop appends all queued writes to
//! the WAL as one record, applies them to the caches, and wakes the callers.
//!
//! After startup, writes are deferred until the WAL has been replayed into the caches.

pub(super) mod pause;
pub(super) mod state;

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use futures_lite::future::{yield_now, zip};
use tidemark_memory::{Pool, Reservation};

use self::pause::CommitPacer;
use self::state::{CommitOperation, Completion, PendingCommit, version_min};
use super::replication::Admission;
use super::{ShardWrite, Store, WriteOutcome};
use crate::data::{Batch, ShardId};
use crate::disk::Disk;
use crate::error::{Error, Result};
use crate::limits::COMMIT_BYTES_MAX;
use crate::task::YieldBudget;
use crate::wal::Wal;

/// Approximate extra bytes that a row of a small series uses in a cache, compared with a batch.
const CACHE_ROW_BYTES: usize = 32;

/// Approximate cost of applying an operation to the caches, and of each of its bytes.
const APPLY_COST_NS: u64 = 2_000;
const APPLY_BYTE_COST_NS: u64 = 8;

/// Returns the bytes to reserve in `pool` for `writes`, including the per-row cache overhead.
fn pool_bytes(writes: &[ShardWrite], pool: &Pool) -> u64 {
    let sum = |bytes: fn(&Batch) -> usize| writes.iter().map(|write| bytes(&write.batch) as u64).sum::<u64>();
    let needed = sum(|batch| batch.plain_len() + CACHE_ROW_BYTES * batch.row_count());
    // Compression must not make a write too large.
    (needed + sum(|batch| batch.memory_bytes() - batch.plain_len())).min(needed.max(pool.limit()))
}

/// Counts a write as waiting for pool capacity until dropped.
struct CapacityWaiter<'a>(&'a Cell<usize>);

impl<'a> CapacityWaiter<'a> {
    fn new(waiting: &'a Cell<usize>) -> Self {
        waiting.set(waiting.get() + 1);
        Self(waiting)
    }
}

impl Drop for CapacityWaiter<'_> {
    fn drop(&mut self) {
        self.0.set(self.0.get() - 1);
    }
}

impl<D: Disk> Store<D> {
    /// Writes batches durably and returns one outcome per batch. Concurrent calls are ordered by their first
    /// poll.
    ///
    /// # Errors
    ///
    /// - `Error::Full` if a pool, the WAL or a cache is full. The caller may retry after
    ///   [`Store::wait_for_capacity`]. If a cache was full, some rows may already be stored.
    /// - `Error::ReadOnly` or `Error::DiskFull` if the batches could not be persisted. No rows are
    ///   acknowledged.
    pub async fn write(&self, mut writes: Vec<ShardWrite>, now_ns: u64) -> Result<Vec<WriteOutcome>> {
        let inner = &*self.0;
        if inner.is_closing.get() {
            return Err(Error::Closed);
        }
        if let Some(error) = self.read_only_error() {
            return Err(error);
        }
        if writes.iter().any(|write| inner.dropped_shards.borrow().contains(&write.shard)) {
            return Err(Error::Closed);
        }
        self.load_manifests_for(&writes).await?;
        if self.has_peers() && writes.iter().any(|write| self.admission(write) != Admission::Store) {
            return Box::pin(self.write_admitted(writes, now_ns)).await;
        }
        inner.latest_time_ns.set(inner.latest_time_ns.get().max(now_ns));
        let bytes: usize = writes.iter().map(|write| write.batch.plain_len()).sum();
        let reservation =
            self.reserve_capacity(pool_bytes(&writes, &inner.pools.write)).inspect_err(|_| {
                inner.stats.borrow_mut().writes_rejected += 1;
                inner.background.signal.raise();
            })?;
        let outcomes = writes.iter_mut().map(|write| self.remove_type_conflicts(write, false)).collect();
        writes.retain(|write| write.batch.row_count() > 0);
        self.enqueue_and_wait(CommitOperation::Write { writes }, bytes, Some(reservation)).await?;
        Ok(outcomes)
    }

    /// Removes the rows with a type conflict before the batch is logged. The check must precede logging
    /// because the registered types may change before a replay, which could then reject rows that were
    /// acknowledged.
    pub(super) fn remove_type_conflicts(&self, write: &mut ShardWrite, is_full: bool) -> WriteOutcome {
        let type_check = self.0.fields.borrow().remove_conflicts(write.group, &mut write.batch, is_full);
        if type_check.rejected_rows > 0 {
            self.0.stats.borrow_mut().points_dropped += u64::from(type_check.rejected_rows);
            if let Some(shard) = self.0.shards.borrow().get(&write.shard) {
                shard.count_rejected(u64::from(type_check.rejected_rows));
            }
        }
        type_check.into()
    }

    /// Writes the batches that are neither duplicates nor refused.
    async fn write_admitted(&self, writes: Vec<ShardWrite>, now_ns: u64) -> Result<Vec<WriteOutcome>> {
        let admissions: Vec<Admission> = writes.iter().map(|write| self.admission(write)).collect();
        let admitted = writes.into_iter().zip(&admissions).filter(|(_, result)| **result == Admission::Store);
        let admitted: Vec<_> = admitted.map(|(write, _)| write).collect();
        let written = if admitted.is_empty() { Vec::new() } else { self.write(admitted, now_ns).await? };
        let mut written = written.into_iter();
        let outcome = |admission| match admission {
            Admission::Store => written.next().unwrap_or_default(),
            Admission::Duplicate => WriteOutcome::default(),
            Admission::Refuse => WriteOutcome { is_refused: true, ..WriteOutcome::default() },
        };
        Ok(admissions.into_iter().map(outcome).collect())
    }

    /// Reserves `bytes` in the write pool. Fails with `Error::Limit` if they can never fit, and with
    /// `Error::Full` if the write pool, the index pool or the WAL is currently full. The WAL takes every
    /// write that passes, so it can exceed its limit by the size of the commit queue.
    fn reserve_capacity(&self, bytes: u64) -> Result<Reservation> {
        let max = self.0.pools.write.limit();
        if bytes > max {
            return Err(Error::Limit { name: Error::WRITE_POOL_LIMIT.into(), requested: bytes, max });
        }
        if self.is_index_full() {
            return Err(self.0.pools.index.reject().into());
        }
        if self.is_wal_full() {
            return Err(Error::Full { what: "the WAL".into() });
        }
        Ok(self.0.pools.write.try_reserve(bytes)?)
    }

    pub(super) fn is_wal_full(&self) -> bool {
        self.0.wal.get().is_some_and(Wal::is_full)
    }

    /// Waits until the pools and the WAL have capacity for `writes`, triggering snapshots in the meantime.
    /// Does not wait in vain: for a write pool that is too small, a WAL on a full disk, or a read-only store.
    pub async fn wait_for_capacity(&self, writes: &[ShardWrite]) {
        let inner = &*self.0;
        let (pool, needed) = (&inner.pools.write, pool_bytes(writes, &inner.pools.write));
        loop {
            let seen = inner.commit.capacity_freed.count();
            if needed > self.row_capacity() && needed <= pool.limit() {
                self.recall_index_loan();
            }
            let lacks_memory = self.is_index_full() || pool.free() < needed && needed <= pool.limit();
            let awaits_wal = self.is_wal_full() && !inner.space.is_full.get();
            if !(lacks_memory || awaits_wal) || self.read_only_error().is_some() {
                return;
            }
            // Any snapshot frees memory, whereas the WAL asks for those that it needs.
            let _waiting = lacks_memory.then(|| CapacityWaiter::new(&inner.commit.capacity_waiters));
            inner.background.signal.raise();
            inner.commit.capacity_freed.wait_after(seen).await;
        }
    }

    /// Queues an operation for the commit loop and waits until it has been logged and applied or deferred.
    pub(super) async fn enqueue_and_wait(
        &self,
        work: CommitOperation,
        bytes: usize,
        reservation: Option<Reservation>,
    ) -> Result<()> {
        let completion = Rc::new(Completion::default());
        self.0.commit.queue.borrow_mut().push_back(PendingCommit {
            work,
            bytes,
            reservation,
            completion: completion.clone(),
        });
        self.0.commit.queued.raise();
        completion.done.until(|| completion.result.borrow().is_some()).await;
        let result = completion.result.borrow_mut().take();
        result.unwrap_or(Err(Error::Closed))
    }

    /// Returns a number that identifies the group commit that is waiting for the disk, if one is.
    pub fn pending_commit(&self) -> Option<u64> {
        self.0.commit.is_appending.get().then(|| self.0.commit.committed.count())
    }

    /// Runs group commit and WAL maintenance, and finishes the WAL replay. Spawn this as its own task. It
    /// returns after [`Store::close`].
    pub async fn commit_loop(&self) {
        let Some(wal) = self.0.wal.get() else { return };
        let maintenance = wal.maintenance_loop(|result| {
            let _ = self.stop_on_write_error(match result {
                Err(error) if error.is_failed_removal() => self.schedule_removal_retry(error),
                result => result,
            });
            self.0.commit.capacity_freed.raise();
        });
        zip(self.finish_wal_replay(), zip(self.commit_groups(), maintenance)).await;
    }

    async fn commit_groups(&self) {
        let state = &self.0.commit;
        loop {
            state.queued.until(|| !state.queue.borrow().is_empty() || self.0.is_closed.get()).await;
            let group = self.take_group();
            if group.is_empty() {
                return;
            }
            state.is_committing.set(true);
            state.committing.set(version_min(group.iter()));
            let pacer = self.0.options.commit_pacer.as_deref();
            let pacer = pacer.filter(|pacer| pause::is_crowded(&group) && pacer.is_enabled());
            let append_time = self.commit(group, pacer).await;
            state.committing.set(None);
            state.is_committing.set(false);
            state.committed.raise();
            if let Some(pacer) = pacer {
                pause::wait(pacer, append_time, || state.queue_size().1).await;
            }
        }
    }

    /// Dequeues the operations for the next WAL record: up to `COMMIT_BYTES_MAX`, or one larger operation.
    /// Writes never share a record with a delete, which may use the disk's reserve.
    fn take_group(&self) -> Vec<PendingCommit> {
        let mut queue = self.0.commit.queue.borrow_mut();
        let mut group: Vec<PendingCommit> = Vec::new();
        let mut bytes = 0;
        while let Some(next) = queue.front() {
            if let Some(first) = group.first()
                && (bytes + next.bytes > COMMIT_BYTES_MAX || first.work.is_write() != next.work.is_write())
            {
                break;
            }
            bytes += next.bytes;
            group.extend(queue.pop_front());
        }
        group
    }

    /// Returns how long the WAL took by the clock of `pacer`, or zero without one.
    async fn commit(&self, group: Vec<PendingCommit>, pacer: Option<&dyn CommitPacer>) -> Duration {
        let inner = &*self.0;
        let (now_ns, mut append_ns) = (|| pacer.map_or(0, CommitPacer::monotonic_ns), 0);
        let mut entries = Vec::new();
        for pending in &group {
            pending.work.append_wal_entries(&mut entries);
        }
        // A recycled segment needs no free space, but the snapshot of its rows would use up the reserve.
        let has_space = match inner.space.is_full.get() && group[0].work.is_write() {
            true => Box::pin(self.check_disk_space()).await,
            false => Ok(()),
        };
        let appended = match inner.wal.get() {
            _ if entries.is_empty() => Ok(0),
            _ if has_space.is_err() => has_space.map(|()| 0),
            Some(wal) => {
                wal.expect_append(
                    entries.iter().map(|it| it.encoded_len() as u64).sum(),
                    inner.latest_time_ns.get(),
                );
                inner.commit.is_appending.set(true);
                let start_ns = now_ns();
                let appended = wal.append(&entries).await;
                append_ns = now_ns() - start_ns;
                inner.commit.is_appending.set(false);
                self.stop_on_write_error(appended)
            }
            None => Err(Error::Closed),
        };
        drop(entries);
        match appended {
            Ok(sequence) => {
                inner.background.wal_written_at_ns.set(inner.latest_time_ns.get());
                inner.commit.applying.set(Some((sequence, inner.commit.committing.get())));
                let (last, yield_budget) = (group.len() - 1, YieldBudget::new());
                for (at, pending) in group.into_iter().enumerate() {
                    let cost_ns = APPLY_COST_NS + APPLY_BYTE_COST_NS * pending.bytes as u64;
                    self.apply(pending, sequence, at == last).await;
                    // Always yield once, so that tests with small batches also see partly applied records.
                    if at == 0 { yield_now().await } else { yield_budget.consume_at_least(cost_ns).await }
                }
            }
            Err(error) => {
                if matches!(error, Error::DiskFull { .. }) {
                    inner.space.record_wal_failure(inner.latest_time_ns.get());
                }
                // The background task may be able to free disk space.
                inner.background.signal.raise();
                for pending in group {
                    pending.completion.complete(Err(error.clone()));
                }
            }
        }
        Duration::from_nanos(append_ns)
    }

    /// Applies a durable write or delete to the caches and wakes its caller. `is_last` is true for the last
    /// operation of the WAL record `sequence`.
    async fn apply(&self, pending: PendingCommit, sequence: u64, is_last: bool) {
        let inner = &*self.0;
        let wal_id = inner.options.wal_id;
        let (mut rows_rejected, mut is_shard_newly_dirty, mut replay_error) = (0, false, None);
        match pending.work {
            CommitOperation::Write { writes } => {
                let is_deferred = self.should_defer_writes();
                // This fails if the WAL entries found at startup could not be applied.
                let drained = if is_deferred { Ok(()) } else { self.wait_for_wal_replay().await };
                replay_error = drained.err();
                for write in writes {
                    if is_deferred {
                        self.defer_write(write, sequence);
                        continue;
                    }
                    let shard = inner.shards.borrow().get(&write.shard).cloned();
                    is_shard_newly_dirty |= shard.is_none_or(|shard| !shard.has_unsaved_writes());
                    rows_rejected += self.apply_write(write, sequence).dropped;
                }
            }
            CommitOperation::Delete { shards, body, tombstone } => {
                for shard in shards {
                    if inner.dropped_shards.borrow().contains(&shard.shard) {
                        self.forget_in_wal(shard.shard);
                        continue;
                    }
                    let shard = self.shard(shard);
                    is_shard_newly_dirty |= !shard.needs_snapshot();
                    let (version, now_ns) = (tombstone.predicate.before, inner.latest_time_ns.get());
                    shard.record_delete((wal_id, sequence), version, &body, Some(now_ns));
                    self.delete_from_cache(&shard, &tombstone).await;
                }
                self.record_schema_change();
            }
            CommitOperation::Relog { deletes } => {
                deletes.into_iter().for_each(|(shard, _)| self.finish_relog(shard, sequence));
            }
        }
        if is_last {
            inner.commit.applying.set(None);
        }
        drop(pending.reservation);
        // The rows may use less memory in the cache than was reserved for them.
        inner.commit.capacity_freed.raise();
        // Rows that a cache rejected must not be acknowledged, even though they are in the WAL. A replay may
        // restore them, as it may for any failed write.
        pending.completion.complete(match (replay_error, rows_rejected) {
            (Some(error), _) => Err(error),
            (None, 0) => Ok(()),
            (None, _) => Err(Error::Full { what: "the shard cache".into() }),
        });
        // The background task may be in a long idle sleep, and it now has work to schedule.
        if is_shard_newly_dirty || rows_rejected > 0 || self.is_snapshot_due() {
            inner.background.signal.raise();
        }
    }

    /// Marks all WAL entries of the shard as obsolete, so that their segments can be released.
    pub(super) fn forget_in_wal(&self, shard: ShardId) {
        if let Some(wal) = self.0.wal.get() {
            wal.forget_shard(shard);
        }
    }
}
