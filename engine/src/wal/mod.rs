//! The write-ahead log. Each core has one, which protects the caches of all its shards.
//!
//! 1. [`Wal::append`] writes all entries of a group commit as one record, and returns when it is durable.
//!    After a crash, either all of the entries are present or none is.
//! 2. The caller applies the entries to its caches, periodically snapshots each shard's cache, and reports
//!    its progress with [`Wal::mark_snapshotted`].
//! 3. A segment is released once all its entries are snapshotted. [`Wal::oldest_unsnapshotted`] returns the
//!    shard that pins the oldest segment, so that the store can snapshot it before the WAL fills up.
//! 4. At startup, [`WalReplay`] returns the entries in order. It also reads the WALs of cores that no longer
//!    exist.
//!
//! The WAL does not interpret batches, assign shards to cores or schedule snapshots.
//!
//! A shard's *low watermark* is the lowest WAL sequence number that it has not yet snapshotted. A *spare* is
//! a zeroed or recycled file that is ready to become the next segment.

mod entry;
mod rate;
mod replay;
#[cfg(test)]
mod tests;
mod watermark;

use std::cell::{Cell, RefCell};

use crate::data::ShardId;
use crate::disk::{BLOCK_BYTES, Disk, ignore_failed_removal};
use crate::error::{Error, Result};
use crate::journal::{Journal, JournalOptions, SPARES_MIN};
use crate::task::Signal;
use rate::WriteRate;
use watermark::Watermarks;

pub(crate) use entry::ENTRY_HEADER_BYTES;
pub use entry::{Entry, EntryKind, decode_entries, encode_record};
pub use replay::{ReplayedGroup, WalReplay};

/// A WAL may use 1/N of the space that is left on its disk, so any number of WALs leave room for snapshots.
const FREE_SPACE_DIVISOR: u64 = 8;
/// A lack of disk space does not lower the size limit below this many segments, or 256 MiB by default.
const SEGMENTS_MIN: u64 = 32;
/// Extending a file makes the file system log about this much. Zeroing a segment first writes each record's
/// bytes twice instead, which pays only for smaller records.
const SMALL_RECORD_BYTES: u64 = 4 * BLOCK_BYTES as u64;

/// The layout and size limit of a WAL.
#[derive(Debug, Clone, Copy)]
pub struct WalOptions {
    pub journal: JournalOptions,
    /// The limit on unreleased record bytes, which bounds startup time. It must span several segments, so
    /// that the oldest can be released while the newest fills. A small disk lowers it.
    pub live_bytes_max: u64,
}

impl Default for WalOptions {
    /// Replaying 256 MiB takes about a second.
    fn default() -> Self {
        Self { journal: JournalOptions::preallocated(), live_bytes_max: 256 << 20 }
    }
}

/// A WAL's counters and current gauges.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct WalStats {
    pub records: u64,
    pub entries: u64,
    /// Bytes of the entries, before compression and padding.
    pub entry_bytes: u64,
    pub live_bytes_now: u64,
    pub segments_now: u64,
    pub spares_now: u64,
}

/// A core's WAL, open for writing and shared by the core's tasks.
pub struct Wal<D: Disk> {
    journal: Journal<D>,
    options: WalOptions,
    watermarks: RefCell<Watermarks>,
    /// The rates of all records, and of the small ones.
    rates: Cell<(WriteRate, WriteRate)>,
    /// Whether released segments will be needed again soon.
    is_busy: Cell<bool>,
    /// The size limit, given the last known free disk space.
    live_bytes_max: Cell<u64>,
    /// Signaled when maintenance is needed, and on close.
    maintenance_needed: Signal,
    is_closed: Cell<bool>,
    stats: Cell<WalStats>,
}

/// Returns the directory of a WAL.
pub fn dir(wal_id: u64) -> String {
    format!("wal/{wal_id}")
}

impl<D: Disk> Wal<D> {
    fn new(journal: Journal<D>, options: WalOptions, watermarks: Watermarks) -> Self {
        assert!(
            options.live_bytes_max >= 4 * options.journal.segment_bytes,
            "BUG: the WAL size limit must be at least four segments"
        );
        Self {
            journal,
            options,
            watermarks: RefCell::new(watermarks),
            rates: Cell::default(),
            is_busy: Cell::new(false),
            live_bytes_max: Cell::new(options.live_bytes_max),
            maintenance_needed: Signal::new(),
            is_closed: Cell::new(false),
            stats: Cell::new(WalStats::default()),
        }
    }

    /// Records that about `bytes` of entries will be appended next, or with 0 that time has passed, in order
    /// to measure the write rate. Once this has been called, new segments are zeroed only for a high rate of
    /// small records.
    pub(crate) fn expect_append(&self, bytes: u64, now_ns: u64) {
        let ((mut all, mut small), bytes) = (self.rates.get(), bytes.next_multiple_of(BLOCK_BYTES as u64));
        let small_bytes = if bytes <= SMALL_RECORD_BYTES { bytes } else { 0 };
        let segment_bytes = self.options.journal.segment_bytes;
        self.is_busy.set(all.add(bytes, now_ns) > segment_bytes);
        self.journal.set_preallocating(small.add(small_bytes, now_ns) > segment_bytes);
        self.rates.set((all, small));
        if bytes == 0 && !self.is_busy.get() && self.has_many_spares() {
            self.maintenance_needed.raise();
        }
    }

    /// Writes the entries as one record, and returns its sequence once it is durable. If the future is
    /// dropped, either all of the entries are stored or none is. The caller enforces the size limit.
    ///
    /// On error, nothing is acknowledged:
    /// - [`Error::DiskFull`]: retry when space is available. No restart is needed.
    /// - [`Error::ReadOnly`]: a write or sync failed. A restart is required.
    pub async fn append(&self, entries: &[Entry<'_>]) -> Result<u64> {
        let record = encode_record(entries);
        let bytes = record.body_len() as u64;
        let segment_count = self.journal.segment_count();
        let has_writes = entries.iter().any(|entry| matches!(entry, Entry::Write { .. }));
        let appended = match has_writes {
            true => self.journal.append_record(record).await?,
            false => Box::pin(self.journal.append_deletion(record.body())).await?,
        };
        {
            let mut watermarks = self.watermarks.borrow_mut();
            for entry in entries {
                watermarks.record(entry.shard(), appended.segment.epoch, appended.sequence);
            }
        }
        let mut stats = self.stats.get();
        stats.records += 1;
        stats.entries += entries.len() as u64;
        stats.entry_bytes += bytes;
        self.stats.set(stats);
        let has_rolled = self.journal.segment_count() > segment_count;
        if self.journal.needs_spare() || has_rolled && (self.is_large() || self.has_many_spares()) {
            self.maintenance_needed.raise();
        }
        Ok(appended.sequence)
    }

    /// Returns whether new writes must wait for a segment to be released. The newest one never is.
    pub(crate) fn is_full(&self) -> bool {
        self.journal.live_bytes() >= self.live_bytes_max() && self.journal.segment_count() > 1
    }

    /// Returns the shard to snapshot if the segments that are still needed take 3/4 of the size limit.
    pub(crate) fn shard_to_snapshot(&self) -> Option<ShardId> {
        let excess = self.journal.live_bytes().checked_sub(self.live_bytes_max() / 4 * 3)?;
        let (shard, sequence) = self.oldest_unsnapshotted()?;
        (excess > self.journal.releasable_bytes(sequence)).then_some(shard)
    }

    /// Returns whether the WAL is near a size at which the free disk space may limit it.
    fn is_large(&self) -> bool {
        self.journal.live_bytes() > SEGMENTS_MIN / 2 * self.options.journal.segment_bytes
    }

    fn has_many_spares(&self) -> bool {
        self.journal.spare_count() > SPARES_MIN
    }

    /// Records that the shard's entries up to and including `through` are durable in its files, or obsolete.
    pub fn mark_snapshotted(&self, shard: ShardId, through: u64) {
        self.watermarks.borrow_mut().mark_snapshotted(shard, through);
        self.maintenance_needed.raise();
    }

    /// Records that the shard was removed from this core, so none of its entries needs replay.
    pub(crate) fn forget_shard(&self, shard: ShardId) {
        self.mark_snapshotted(shard, u64::MAX);
    }

    /// Returns the shard's lowest sequence that would need replay.
    pub(crate) fn low_watermark(&self, shard: ShardId) -> Option<u64> {
        self.watermarks.borrow().low_watermark(shard)
    }

    /// Returns the shard that pins the oldest segment, and its lowest unsnapshotted sequence.
    pub(crate) fn oldest_unsnapshotted(&self) -> Option<(ShardId, u64)> {
        self.watermarks.borrow().lowest()
    }

    /// Returns the number of unreleased segments that begin after the record `sequence`.
    pub(crate) fn segments_after(&self, sequence: u64) -> u64 {
        self.journal.segments_after(sequence) as u64
    }

    /// Returns the highest sequence assigned so far.
    pub(crate) fn last_sequence(&self) -> u64 {
        self.journal.next_sequence() - 1
    }

    /// Returns the size of the records that would need replay, plus those that share a segment with them.
    pub(crate) fn live_bytes(&self) -> u64 {
        self.journal.live_bytes()
    }

    pub(crate) fn live_bytes_max(&self) -> u64 {
        self.live_bytes_max.get()
    }

    /// Returns the error that writes fail with, if the WAL is closed or read-only.
    pub(crate) fn write_error(&self) -> Option<Error> {
        self.journal.write_error()
    }

    /// Returns [`Error::DiskFull`] if appends are out of disk space; see [`Journal::check_space_for_append`].
    pub(crate) async fn check_free_space(&self) -> Result<()> {
        self.journal.check_space_for_append().await
    }

    pub fn stats(&self) -> WalStats {
        WalStats {
            live_bytes_now: self.journal.live_bytes(),
            segments_now: self.journal.segment_count() as u64,
            spares_now: self.journal.spare_count() as u64,
            ..self.stats.get()
        }
    }

    /// Releases segments and zeroes spares until [`Wal::close`] is called. Run this as a separate task so
    /// that appends never wait for it. The result of each round is passed to `on_round`, and failed work is
    /// retried in the next.
    pub(crate) async fn maintenance_loop(&self, on_round: impl Fn(Result<()>)) {
        loop {
            let seen = self.maintenance_needed.count();
            if self.is_closed.get() {
                return;
            }
            on_round(self.run_maintenance().await);
            self.maintenance_needed.wait_after(seen).await;
        }
    }

    /// Makes [`Wal::maintenance_loop`] run another round.
    pub(crate) fn request_maintenance(&self) {
        self.maintenance_needed.raise();
    }

    /// Runs one round of [`Wal::maintenance_loop`].
    pub async fn run_maintenance(&self) -> Result<()> {
        let (segment_bytes, is_busy) = (self.options.journal.segment_bytes, self.is_busy.get());
        let share = match self.is_large() || is_busy {
            true => self.journal.free_bytes().await.unwrap_or(0) / FREE_SPACE_DIVISOR,
            false => 0,
        };
        if self.is_large() {
            // A sudden loss of space starts a snapshot, but leaves writers the usual room until it ends.
            let gradual = self.live_bytes_max().min(self.live_bytes() / 3 * 4);
            let bytes_max = share.max(SEGMENTS_MIN * segment_bytes).max(gradual);
            self.live_bytes_max.set(bytes_max.min(self.options.live_bytes_max));
        }
        // Spares are used before any new file is made, so they never enlarge the WAL beyond its last peak.
        let spares_max = if is_busy { SPARES_MIN.max((share / segment_bytes) as usize) } else { SPARES_MIN };
        let trimmed = self.journal.limit_spares(spares_max).await;
        let spare = self.journal.make_spare().await;
        // Release segments even if creating the spare failed, because that may free the space it needs.
        self.journal.release(self.first_needed_sequence()).await.and(trimmed)?;
        match spare {
            Err(Error::DiskFull { .. }) => Ok(()),
            spare => spare,
        }
    }

    /// Returns whether [`Wal::reclaim_space`] would free space: no entry is needed, and the files are not
    /// empty.
    pub(crate) fn can_reclaim_space(&self) -> bool {
        self.oldest_unsnapshotted().is_none()
            && self.journal.write_error().is_none()
            && !self.journal.uses_no_space()
    }

    /// Frees the disk space of an idle WAL. One empty file remains, whose name records the next sequence
    /// number, and the next append creates a new segment. Concurrent appends are safe and their records are
    /// retained.
    pub(crate) async fn reclaim_space(&self) -> Result<()> {
        self.rates.take();
        self.is_busy.set(false);
        // If not even an empty file can be created, removing the others makes room for the next attempt.
        let rolled = self.journal.roll_to_empty().await;
        if !matches!(rolled, Ok(()) | Err(Error::DiskFull { .. })) {
            return rolled;
        }
        self.journal.release(self.first_needed_sequence()).await?;
        self.journal.drop_spares().await.and(rolled)
    }

    /// Closes the WAL. If no entry needs replay, the WAL is left empty.
    pub(crate) async fn close(&self) -> Result<()> {
        self.is_closed.set(true);
        self.maintenance_needed.raise();
        if self.can_reclaim_space() {
            match ignore_failed_removal(self.reclaim_space().await) {
                // If the disk is full, the next startup only replays more than necessary.
                Ok(()) | Err(Error::DiskFull { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        self.journal.close().await
    }

    /// Returns the lowest sequence that must be retained.
    fn first_needed_sequence(&self) -> u64 {
        self.oldest_unsnapshotted().map_or(self.journal.next_sequence(), |(_, sequence)| sequence)
    }
}
