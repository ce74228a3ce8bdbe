//! The results of replaying the WALs at startup, and the durable writes that have yet to reach the caches.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::RangeInclusive;

use tidemark_memory::Reservation;

use crate::data::ShardId;
use crate::disk::Disk;
use crate::error::Error;
use crate::journal::ReplayReport;
use crate::store::ShardWrite;
use crate::task::Signal;
use crate::wal::WalReplay;

pub(in crate::store) struct ReplayState<D: Disk> {
    pub unapplied: RefCell<UnappliedWrites>,
    /// Raised when all unapplied writes have reached the caches.
    pub finished: Signal,
    /// The last sequence number in this core's WAL of each shard that is gone. Used only during replay.
    pub(super) obsolete_entries: RefCell<BTreeMap<ShardId, u64>>,
    /// WALs of cores that no longer exist, replayed but not yet emptied.
    pub(super) orphan_wals: RefCell<Vec<OrphanWal<D>>>,
    /// Shards that have entries in this core's WAL but are now owned by another core.
    pub(super) foreign_shards: RefCell<BTreeSet<ShardId>>,
    /// The highest hybrid logical clock timestamp in the WALs replayed at startup.
    pub(super) max_hlc: Cell<u64>,
    /// Whether a replayed batch came from an earlier release, so that its rows depend on the field types.
    pub has_unchecked: Cell<bool>,
    /// Whether a snapshot ran out of disk space during replay.
    pub(super) is_disk_full: Cell<bool>,
    /// One result for each WAL replayed at startup.
    pub(super) results: RefCell<Vec<ReplayedWal>>,
}

impl<D: Disk> Default for ReplayState<D> {
    fn default() -> Self {
        Self {
            unapplied: RefCell::default(),
            finished: Signal::new(),
            obsolete_entries: RefCell::default(),
            orphan_wals: RefCell::default(),
            foreign_shards: RefCell::default(),
            max_hlc: Cell::new(0),
            has_unchecked: Cell::new(false),
            is_disk_full: Cell::new(false),
            results: RefCell::default(),
        }
    }
}

/// The result of replaying one WAL at startup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReplayedWal {
    pub wal_id: u64,
    /// Any corruption listed here affects acknowledged writes and must be reported to the operator.
    pub report: ReplayReport,
}

/// The fully replayed WAL of a core that no longer exists.
pub(super) struct OrphanWal<D: Disk> {
    pub wal_id: u64,
    pub replay: WalReplay<D>,
}

/// Summarizes the entries in this core's WAL that are not yet in TSM files.
#[derive(Debug, Default)]
pub(super) struct UnflushedEntries {
    /// The sequence numbers of the first and last WAL records that contain an unflushed entry.
    pub sequences: Option<RangeInclusive<u64>>,
    /// Number of records read since the start of `sequences`, including records after its end.
    records_since_first: u64,
    /// Number of records within `sequences`.
    pub records: u64,
    /// Total size of the entries that have not been applied yet.
    pub bytes: u64,
    /// True if any of the entries is not a write.
    pub has_non_writes: bool,
}

/// A durable write that is waiting to be applied to the cache.
pub(super) struct DeferredWrite {
    pub write: ShardWrite,
    pub sequence: u64,
    pub memory: Reservation,
}

/// Durable writes that have not been applied to the caches since startup.
#[derive(Default)]
pub(in crate::store) struct UnappliedWrites {
    pub(super) unflushed: UnflushedEntries,
    /// True until all unapplied writes have reached the caches.
    pub is_pending: bool,
    /// Writes that arrived after startup. They are applied after `unflushed`.
    pub(super) deferred_writes: VecDeque<DeferredWrite>,
    pub(super) deferred_bytes: u64,
    /// The error that prevented the WAL entries from being applied.
    pub error: Option<Error>,
}

impl UnflushedEntries {
    /// Counts a record. Call this before adding the record's entries.
    pub(crate) fn begin_record(&mut self) {
        self.records_since_first += u64::from(self.sequences.is_some());
    }

    /// Adds an entry of `bytes` bytes.
    pub(crate) fn add_entry(&mut self, sequence: u64, bytes: usize) {
        let first = self.sequences.as_ref().map_or(sequence, |range| *range.start());
        self.sequences = Some(first..=sequence);
        self.records_since_first = self.records_since_first.max(1);
        self.records = self.records_since_first;
        self.bytes += bytes as u64;
    }

    pub(crate) fn remove_entry(&mut self, bytes: usize) {
        self.bytes = self.bytes.saturating_sub(bytes as u64);
    }
}

impl UnappliedWrites {
    /// Returns the bytes waiting to be applied, both in the WAL and in memory.
    pub(crate) fn bytes(&self) -> u64 {
        self.unflushed.bytes + self.deferred_bytes
    }
}
