//! Holds writes that are durable but not yet applied to the caches: WAL entries found at startup, and new
//! writes that arrive before those are applied.
//!
//! Reading a WAL is much faster than inserting its rows into the caches. Startup therefore only scans the WAL
//! before the core accepts writes. The commit loop then reads the WAL again and applies its rows. New writes
//! queue behind them, so the last value written for a field and timestamp still wins. Readers wait until the
//! backlog is drained, which happens once per startup.
//!
//! If the WAL contains deletes or entries for other cores, startup applies all of it before serving any
//! request.

use std::collections::VecDeque;
use std::ops::RangeInclusive;

use futures_lite::future::yield_now;

use super::{Placement, ShardWrite, Store};
use crate::cache::Inserted;
use crate::disk::Disk;
use crate::error::{Error, Result};
use crate::limits::BACKLOG_BYTES_MAX;
use crate::model::ShardRef;
use crate::wal::{WalReplay, folder};

/// Deferred writes may use the write pool's size divided by this.
const POOL_PART: u64 = 4;

/// Summarizes the entries in this core's WAL that are not yet in TSM files.
#[derive(Debug, Default)]
pub(super) struct Found {
    /// The first and last sequence numbers that have such an entry.
    sequences: Option<RangeInclusive<u64>>,
    /// Number of records read from the start of `sequences` onward. `records` counts only those within
    /// `sequences`.
    records_since: u64,
    records: u64,
    bytes: u64,
    /// True if any of the entries is not a write.
    pub has_others: bool,
}

/// A durable write that is waiting to be applied to the cache.
struct Waiting {
    write: ShardWrite,
    sequence: u64,
}

#[derive(Default)]
pub(super) struct Backlog {
    found: Found,
    /// True until the backlog has been drained.
    is_open: bool,
    waiting: VecDeque<Waiting>,
    waiting_bytes: u64,
    /// The error that prevented the WAL entries from being applied.
    failed: Option<Error>,
}

impl Found {
    /// Counts a record. Call this before adding the record's entries.
    pub fn begin_record(&mut self) {
        self.records_since += u64::from(self.sequences.is_some());
    }

    /// Adds an entry of `bytes` bytes.
    pub fn note(&mut self, sequence: u64, bytes: usize) {
        let first = self.sequences.as_ref().map_or(sequence, |known| *known.start());
        self.sequences = Some(first..=sequence);
        self.records_since = self.records_since.max(1);
        self.records = self.records_since;
        self.bytes += bytes as u64;
    }

    fn forget(&mut self, bytes: usize) {
        self.bytes = self.bytes.saturating_sub(bytes as u64);
    }
}

impl Backlog {
    /// Returns whether any entries or writes are waiting to be applied.
    pub fn is_open(&self) -> bool {
        self.is_open
    }

    /// Returns the bytes waiting to be applied, both in the WAL and in memory.
    pub fn bytes(&self) -> u64 {
        self.found.bytes + self.waiting_bytes
    }
}

impl<D: Disk> Store<D> {
    /// Defers the unflushed entries until [`drain_backlog`](Self::drain_backlog) is called.
    pub(super) fn put_off(&self, found: Found) {
        let mut backlog = self.0.backlog.borrow_mut();
        backlog.is_open = found.sequences.is_some();
        backlog.found = found;
    }

    /// Waits until the backlog is drained. The caller must not hold `structure_lock`.
    pub(super) async fn placed(&self) -> Result<()> {
        let inner = &*self.0;
        let is_over = || !inner.backlog.borrow().is_open || inner.is_closed.get();
        inner.placed.until(is_over).await;
        let backlog = inner.backlog.borrow();
        match &backlog.failed {
            Some(error) => Err(error.clone()),
            None if backlog.is_open => Err(Error::Closed),
            None => Ok(()),
        }
    }

    /// Returns whether a new write should be added to the backlog. If the backlog is full, returns false, and
    /// the caller must wait for it to drain.
    pub(super) fn puts_off_writes(&self) -> bool {
        let bytes_max = (self.0.pools.write.max() / POOL_PART).min(BACKLOG_BYTES_MAX);
        let backlog = self.0.backlog.borrow();
        backlog.is_open && backlog.failed.is_none() && backlog.waiting_bytes <= bytes_max
    }

    pub(super) fn put_off_write(&self, write: ShardWrite, sequence: u64) {
        let bytes = write.batch.as_bytes().len() as u64;
        self.0.pools.write.charge(bytes);
        let mut backlog = self.0.backlog.borrow_mut();
        backlog.waiting_bytes += bytes;
        backlog.waiting.push_back(Waiting { write, sequence });
    }

    /// Applies the backlog to the caches. Returns immediately if it is empty or another task is draining it.
    ///
    /// Not cancellation safe.
    pub(super) async fn place(&self) {
        let inner = &*self.0;
        let records = inner.backlog.borrow().found.records;
        let Some(sequences) = inner.backlog.borrow_mut().found.sequences.take() else { return };
        if let Err(error) = self.place_found(sequences, records).await {
            // These rows were acknowledged, so queries must fail rather than return results without them. A
            // restart either recovers the rows or reports the loss.
            self.refuse(&error);
            inner.backlog.borrow_mut().failed = Some(error);
        }
        while let Some(Waiting { write, sequence }) = self.next_waiting() {
            self.place_write(write, sequence);
            yield_now().await;
        }
        let mut backlog = inner.backlog.borrow_mut();
        backlog.found = Found::default();
        backlog.is_open = false;
        drop(backlog);
        inner.placed.raise();
        inner.background.raise();
    }

    fn next_waiting(&self) -> Option<Waiting> {
        let mut backlog = self.0.backlog.borrow_mut();
        let next = backlog.waiting.pop_front()?;
        let bytes = next.write.batch.as_bytes().len() as u64;
        backlog.waiting_bytes -= bytes;
        self.0.pools.write.give_back(bytes);
        Some(next)
    }

    /// Applies the unflushed WAL entries in `sequences`. Fails if fewer than `records` records are readable.
    async fn place_found(&self, sequences: RangeInclusive<u64>, records: u64) -> Result<()> {
        let inner = &*self.0;
        let wal_id = inner.options.wal_id;
        let mut replay = WalReplay::open(inner.disk.clone(), wal_id, inner.options.wal()).await?;
        replay.keep_only(sequences.clone());
        let (mut copied, mut records_read) = (Vec::new(), 0);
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
                let shard = ShardRef { shard: entry.shard(), group: entry.group() };
                let is_here = matches!((inner.options.placement)(shard), Placement::Here);
                if !is_here || !self.is_needed(shard, wal_id, sequence).await? {
                    continue;
                }
                let (kind, body) = super::replay::parts(entry);
                inner.backlog.borrow_mut().found.forget(body.len());
                copied.clear();
                copied.extend_from_slice(body);
                copied = self.replay_entry(shard, kind, copied, wal_id, sequence).await?;
                // Applying a batch can take a millisecond, so let other tasks run.
                yield_now().await;
            }
            let inside = inner.structure.enter().await;
            self.make_room().await?;
            drop(inside);
        }
        if records_read >= records {
            return Ok(());
        }
        if inner.is_closed.get() {
            return Err(Error::Closed);
        }
        let what =
            format!("{} records that were valid at startup are no longer readable", records - records_read);
        Err(Error::Corrupted { file: folder(wal_id), offset: 0, what })
    }

    /// Applies a durable write to its shard's cache, unless the shard was dropped.
    pub(super) fn place_write(&self, write: ShardWrite, sequence: u64) -> Inserted {
        let inner = &*self.0;
        if inner.dropped.borrow().contains(&write.shard) {
            self.forget_in_wal(write.shard);
            return Inserted::default();
        }
        let shard = self.shard(ShardRef { shard: write.shard, group: write.group });
        let batch = shard.without_deleted(write.batch);
        let (inserted, is_new) = shard.insert_in_order(batch, inner.options.wal_id, sequence);
        if is_new {
            self.note_schema_change();
        }
        shard.written_at_ns.set(inner.now_ns.get());
        self.charge(&shard);
        shard.note_write(inserted);
        let mut stats = inner.stats.borrow_mut();
        stats.batches_written += 1;
        stats.points_written += inserted.rows;
        stats.values_written += inserted.values;
        stats.points_full += inserted.full;
        inserted
    }
}
