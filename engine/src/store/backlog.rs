//! What is durable and not in the caches yet: what a start found in the WAL, and what is written before that is in its place.
//!
//! To read a WAL takes a fraction of the time that its rows take on their way into the caches. So a start only goes through it, and the
//! core takes writes; the commit loop then reads the WAL once more and places its rows. New writes wait behind them: of two values of a
//! field at one time the later one stays. Whoever looks at the caches waits until all are placed, and from then on nothing waits again.
//!
//! Deletes, and entries that concern other cores, are dealt with before anybody else is there: a start whose WAL has such places all of it.

use std::collections::VecDeque;
use std::ops::RangeInclusive;

use futures_lite::future::yield_now;

use super::{Placement, ShardWrite, Store};
use crate::cache::Inserted;
use crate::disk::Disk;
use crate::error::{Error, Result};
use crate::limits::BACKLOG_BYTES_MAX;
use crate::scan::request::ShardRef;
use crate::wal::{WalReplay, folder};

/// Part of the write pool that new writes may take while they wait.
const POOL_PART: u64 = 4;

/// The entries of the own WAL that are in no file.
#[derive(Debug, Default)]
pub(super) struct Found {
    /// The first and the last sequence with such an entry.
    sequences: Option<RangeInclusive<u64>>,
    /// Records read from the first on, and those of them up to the last.
    records_since: u64,
    records: u64,
    bytes: u64,
    /// There are others than writes.
    pub has_others: bool,
}

/// A write that waits for its place.
struct Waiting {
    write: ShardWrite,
    sequence: u64,
}

#[derive(Default)]
pub(super) struct Backlog {
    found: Found,
    /// Something waits.
    is_open: bool,
    waiting: VecDeque<Waiting>,
    waiting_bytes: u64,
    /// Why what was found cannot be placed.
    failed: Option<Error>,
}

impl Found {
    /// A record is read; its entries are noted next.
    pub fn begin_record(&mut self) {
        self.records_since += u64::from(self.sequences.is_some());
    }

    /// Notes an entry of so many bytes.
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
    /// Whether something waits.
    pub fn is_open(&self) -> bool {
        self.is_open
    }

    /// Bytes in the WAL and in memory that wait.
    pub fn bytes(&self) -> u64 {
        self.found.bytes + self.waiting_bytes
    }
}

impl<D: Disk> Store<D> {
    /// Has what was found wait until [`place`](Self::place) is called.
    pub(super) fn put_off(&self, found: Found) {
        let mut backlog = self.0.backlog.borrow_mut();
        backlog.is_open = found.sequences.is_some();
        backlog.found = found;
    }

    /// Answers when nothing waits any more. Call it outside of `structure`.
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

    /// Whether a write has to wait, too. There is room for some: for more than that the caller waits.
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

    /// Places all that waits; returns at once when there is nothing, or somebody is at it. Not to be dropped before its end.
    pub(super) async fn place(&self) {
        let inner = &*self.0;
        let records = inner.backlog.borrow().found.records;
        let Some(sequences) = inner.backlog.borrow_mut().found.sequences.take() else { return };
        if let Err(error) = self.place_found(sequences, records).await {
            // Its rows were acknowledged: better no answer than one without them. A restart tells what is lost, or finds it.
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

    /// Reads the WAL from the first to the last of these sequences, at least so many records, and applies what is in no file.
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
                // Written since: it waits in memory.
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
                // A batch may have taken a millisecond: others first.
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
            format!("{} records that were sound at the start are not any more", records - records_read);
        Err(Error::Corrupted { file: folder(wal_id), offset: 0, what })
    }

    /// Puts a durable write into its shard's cache, unless the shard was dropped.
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
