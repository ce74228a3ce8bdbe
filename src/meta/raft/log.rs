//! The in-memory Raft log. It mirrors the journal, starting shortly before the last snapshot.

use std::cell::Cell;

use raft::eraftpb::{ConfState, Entry, HardState, Snapshot};
use raft::{Error, GetEntriesContext, RaftState, Result, Storage, StorageError};

/// Approximate size of an entry, excluding its data.
const ENTRY_OVERHEAD_BYTES: usize = 24;

/// The Raft library's storage, owned by the [`super::Driver`]. It holds only durable entries.
#[derive(Default)]
pub(crate) struct Log {
    pub hard_state: HardState,
    /// The configuration that the library starts from. The library tracks later changes itself.
    pub members: ConfState,
    /// Index and term just before the first entry.
    base: (u64, u64),
    entries: Vec<Entry>,
    /// A snapshot for members whose next entry was compacted. It is built on demand and dropped at the next
    /// compaction.
    pub snapshot: Option<Snapshot>,
    /// Set when the library asks for a snapshot and no usable one exists. The driver then builds one.
    pub is_snapshot_requested: Cell<bool>,
}

impl Log {
    /// Creates an empty log that continues after `index` and `term`.
    pub(crate) fn after(index: u64, term: u64, members: ConfState) -> Self {
        let mut log = Self { base: (index, term), members, ..Self::default() };
        (log.hard_state.term, log.hard_state.commit) = (term, index);
        log
    }

    pub(crate) fn last(&self) -> u64 {
        self.base.0 + self.entries.len() as u64
    }

    /// Returns the index and term just before the first entry.
    pub(crate) fn base(&self) -> (u64, u64) {
        self.base
    }

    pub(crate) fn all_entries(&self) -> &[Entry] {
        &self.entries
    }

    /// Returns the entry at `index`, unless it was compacted or does not exist yet.
    pub(crate) fn entry(&self, index: u64) -> Option<&Entry> {
        self.entries.get(index.checked_sub(self.base.0 + 1)? as usize)
    }

    /// Appends entries, first truncating any existing ones at or after their first index. Returns `false` if
    /// they are not contiguous with the log.
    #[must_use]
    pub(crate) fn append(&mut self, entries: &[Entry]) -> bool {
        let Some(first) = entries.first() else { return true };
        if first.index <= self.base.0 || first.index > self.last() + 1 {
            return false;
        }
        self.entries.truncate((first.index - self.base.0 - 1) as usize);
        self.entries.extend_from_slice(entries);
        true
    }

    /// Discards the entries up to and including `index`.
    pub(crate) fn compact(&mut self, index: u64) {
        let count = (index.saturating_sub(self.base.0) as usize).min(self.entries.len());
        if let Some(last) = self.entries.drain(..count).next_back() {
            self.base = (last.index, last.term);
        }
    }

    /// Returns the index to compact to so that at most `count` entries and `bytes` bytes remain at or before
    /// `index`.
    pub(crate) fn compaction_index(&self, index: u64, count: usize, mut bytes: usize) -> u64 {
        let applied = index.saturating_sub(self.base.0) as usize;
        let mut retained = 0;
        for entry in self.entries[..applied.min(self.entries.len())].iter().rev().take(count) {
            let size = entry.data.len() + ENTRY_OVERHEAD_BYTES;
            if size > bytes {
                break;
            }
            (bytes, retained) = (bytes - size, retained + 1);
        }
        index - retained
    }
}

impl Storage for Log {
    fn initial_state(&self) -> Result<RaftState> {
        Ok(RaftState::new(self.hard_state.clone(), self.members.clone()))
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        bytes_max: impl Into<Option<u64>>,
        _: GetEntriesContext,
    ) -> Result<Vec<Entry>> {
        if low <= self.base.0 {
            return Err(Error::Store(StorageError::Compacted));
        }
        let at = |index: u64| (index - self.base.0 - 1) as usize;
        let requested = self.entries.get(at(low)..at(high)).ok_or(Error::Store(StorageError::Unavailable))?;
        let mut remaining_bytes = bytes_max.into().unwrap_or(u64::MAX);
        let fits = |(at, entry): &(usize, &Entry)| {
            let size = (entry.data.len() + ENTRY_OVERHEAD_BYTES) as u64;
            let fits = *at == 0 || size <= remaining_bytes;
            remaining_bytes = remaining_bytes.saturating_sub(size);
            fits
        };
        Ok(requested.iter().enumerate().take_while(fits).map(|(_, entry)| entry.clone()).collect())
    }

    fn term(&self, index: u64) -> Result<u64> {
        if index == self.base.0 {
            return Ok(self.base.1);
        }
        let at = index.checked_sub(self.base.0 + 1).ok_or(Error::Store(StorageError::Compacted))?;
        self.entries.get(at as usize).map(|entry| entry.term).ok_or(Error::Store(StorageError::Unavailable))
    }

    fn first_index(&self) -> Result<u64> {
        Ok(self.base.0 + 1)
    }

    fn last_index(&self) -> Result<u64> {
        Ok(self.last())
    }

    fn snapshot(&self, index_min: u64, to: u64) -> Result<Snapshot> {
        let usable = self.snapshot.as_ref().filter(|snapshot| {
            let meta = snapshot.get_metadata();
            let members = meta.get_conf_state();
            // A member ignores a snapshot whose configuration does not include it.
            let includes_recipient = [&members.voters, &members.learners, &members.voters_outgoing]
                .iter()
                .any(|list| list.contains(&to));
            includes_recipient && meta.index >= index_min.max(self.base.0)
        });
        self.is_snapshot_requested.set(self.is_snapshot_requested.get() || usable.is_none());
        usable.cloned().ok_or(Error::Store(StorageError::SnapshotTemporarilyUnavailable))
    }
}
