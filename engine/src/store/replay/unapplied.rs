//! Tracks the writes that are durable but not yet applied to the caches: WAL entries found at startup, and
//! new writes that arrive before those entries are applied.
//!
//! Reading a WAL is much faster than inserting its rows into the caches. Startup therefore only scans the WAL
//! before the core accepts writes. The commit loop then reads the WAL again and applies its rows. New writes
//! queue behind them, so the last value written for a field and timestamp still wins. Readers wait until all
//! of them are applied, which happens once per startup.
//!
//! If the WAL contains deletes or entries for other cores, startup applies all of it before serving any
//! request.

use std::ops::RangeInclusive;

use futures_lite::future::yield_now;

use super::state::{DeferredWrite, UnflushedEntries};
use crate::cache::InsertCounts;
use crate::data::ShardRef;
use crate::disk::Disk;
use crate::error::{Error, Result};
use crate::limits::DEFERRED_WRITE_BYTES_MAX;
use crate::store::{Placement, ShardWrite, Store};
use crate::wal::{WalReplay, dir};

/// Deferred writes may use the write pool's size divided by this.
const POOL_DIVISOR: u64 = 4;

impl<D: Disk> Store<D> {
    /// Defers the unflushed entries until [`finish_wal_replay`](Self::finish_wal_replay) is called.
    pub(super) fn defer_replay(&self, unflushed: UnflushedEntries) {
        let mut unapplied = self.0.replay.unapplied.borrow_mut();
        unapplied.is_pending = unflushed.sequences.is_some();
        unapplied.unflushed = unflushed;
    }

    /// Waits until the WAL entries found at startup, and the writes deferred behind them, have been applied
    /// to the caches. The caller must not hold `shard_files_lock`.
    pub(in crate::store) async fn wait_for_wal_replay(&self) -> Result<()> {
        let inner = &*self.0;
        let is_done = || !inner.replay.unapplied.borrow().is_pending || inner.is_closed.get();
        inner.replay.finished.until(is_done).await;
        let unapplied = inner.replay.unapplied.borrow();
        match &unapplied.error {
            Some(error) => Err(error.clone()),
            None if unapplied.is_pending => Err(Error::Closed),
            None => Ok(()),
        }
    }

    pub(in crate::store) fn is_replaying_wal(&self) -> bool {
        let unapplied = self.0.replay.unapplied.borrow();
        unapplied.is_pending && unapplied.error.is_none()
    }

    /// Returns whether a new write should be deferred. If too many bytes are already deferred, returns false,
    /// and the caller must wait for the replay to finish.
    pub(in crate::store) fn should_defer_writes(&self) -> bool {
        let bytes_max = (self.0.pools.write.limit() / POOL_DIVISOR).min(DEFERRED_WRITE_BYTES_MAX);
        self.is_replaying_wal() && self.0.replay.unapplied.borrow().deferred_bytes <= bytes_max
    }

    /// Defers a durable write until the WAL is replayed. `sequence` is the sequence number of its WAL record.
    pub(in crate::store) fn defer_write(&self, write: ShardWrite, sequence: u64) {
        let bytes = write.batch.memory_bytes() as u64;
        let memory = self.0.pools.write.charge(bytes);
        let mut unapplied = self.0.replay.unapplied.borrow_mut();
        unapplied.deferred_bytes += bytes;
        unapplied.deferred_writes.push_back(DeferredWrite { write, sequence, memory });
    }

    /// Applies the unflushed WAL entries and the deferred writes to the caches. Returns immediately if there
    /// are none or another task is applying them.
    ///
    /// Not cancellation safe.
    pub(in crate::store) async fn finish_wal_replay(&self) {
        let inner = &*self.0;
        let records = inner.replay.unapplied.borrow().unflushed.records;
        let Some(sequences) = inner.replay.unapplied.borrow_mut().unflushed.sequences.take() else { return };
        if let Err(error) = self.apply_unflushed(sequences, records).await {
            // These rows were acknowledged, so queries must fail rather than return results without them. A
            // restart either recovers the rows or reports the loss.
            self.set_read_only(&error);
            inner.replay.unapplied.borrow_mut().error = Some(error);
        }
        while let Some((write, sequence)) = self.pop_deferred_write() {
            self.apply_write(write, sequence);
            yield_now().await;
        }
        let mut unapplied = inner.replay.unapplied.borrow_mut();
        unapplied.unflushed = UnflushedEntries::default();
        unapplied.is_pending = false;
        drop(unapplied);
        inner.replay.finished.raise();
        inner.background.signal.raise();
    }

    fn pop_deferred_write(&self) -> Option<(ShardWrite, u64)> {
        let mut unapplied = self.0.replay.unapplied.borrow_mut();
        let next = unapplied.deferred_writes.pop_front()?;
        unapplied.deferred_bytes -= next.memory.bytes();
        Some((next.write, next.sequence))
    }

    /// Applies the unflushed WAL entries in `sequences`. Fails if fewer than `records` records are readable.
    async fn apply_unflushed(&self, sequences: RangeInclusive<u64>, records: u64) -> Result<()> {
        let inner = &*self.0;
        let wal_id = inner.options.wal_id;
        let mut replay = WalReplay::open(inner.disk.clone(), wal_id, inner.options.wal()).await?;
        replay.restrict_to(sequences.clone());
        let (mut buffer, mut records_read) = (Vec::new(), 0);
        while !inner.is_closed.get()
            && let Some(group) = replay.next().await?
        {
            let sequence = group.sequence;
            if sequence > *sequences.end() {
                // This record was written after startup, so its writes are queued in memory.
                break;
            }
            records_read += u64::from(sequences.contains(&sequence));
            for entry in &group.entries {
                let (shard, kind, body) = entry.parts();
                let is_local = matches!((inner.options.placement)(shard), Placement::Here);
                if !is_local || !self.needs_replay(shard, wal_id, sequence).await? {
                    continue;
                }
                inner.replay.unapplied.borrow_mut().unflushed.remove_entry(body.len());
                buffer.clear();
                buffer.extend_from_slice(body);
                buffer = self.replay_entry(shard, kind, buffer, wal_id, sequence).await?;
                // Applying a batch can take a millisecond, so let other tasks run.
                yield_now().await;
            }
            let guard = inner.shard_files_lock.lock().await;
            self.snapshot_while_over_limit().await?;
            drop(guard);
        }
        if records_read >= records {
            return Ok(());
        }
        if inner.is_closed.get() {
            return Err(Error::Closed);
        }
        let what =
            format!("{} records that were valid at startup are no longer readable", records - records_read);
        Err(Error::Corrupted { file: dir(wal_id), offset: 0, what })
    }

    /// Applies a durable write to its shard's cache, unless the shard was dropped.
    pub(in crate::store) fn apply_write(&self, write: ShardWrite, sequence: u64) -> InsertCounts {
        let inner = &*self.0;
        if inner.dropped_shards.borrow().contains(&write.shard) {
            self.forget_in_wal(write.shard);
            return InsertCounts::default();
        }
        let shard = self.shard(ShardRef { shard: write.shard, group: write.group });
        let span = shard.replica().map(|replica| replica.span_of(&write.batch));
        let batch = shard.without_deleted(write.batch);
        let (inserted, has_schema_changed) = shard.insert_in_order(batch, inner.options.wal_id, sequence);
        shard.record_coverage(span, inserted);
        if has_schema_changed {
            self.record_schema_change();
        }
        shard.record_write_time(inner.latest_time_ns.get());
        self.charge(&shard);
        shard.record_write(inserted);
        let mut stats = inner.stats.borrow_mut();
        stats.batches_written += 1;
        stats.points_written += inserted.rows;
        stats.values_written += inserted.values;
        stats.points_cache_full += inserted.dropped;
        inserted
    }
}
