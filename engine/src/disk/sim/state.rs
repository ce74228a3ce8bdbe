//! The state of a simulated disk: its visible and durable contents, and the effect of a power failure on
//! them.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::rc::Rc;
use std::task::Waker;

use super::{SimOptions, StopMode};
use crate::disk::BLOCK_BYTES;

/// The granularity at which a block can be torn.
const SECTOR_BYTES: usize = 512;

#[derive(Default)]
pub(super) struct Inode {
    /// The contents visible to reads.
    pub(super) bytes: Vec<u8>,
    /// The contents guaranteed to survive a power failure.
    pub(super) durable: Vec<u8>,
    /// Indexes of the unsynced blocks, which may or may not survive a power failure.
    pub(super) dirty: BTreeSet<usize>,
    /// Whether the length is unsynced and may still become durable.
    pub(super) length_is_dirty: bool,
    /// The number of unclosed handles. A dropped handle still counts, because a real one closes
    /// asynchronously.
    pub(super) handles: usize,
}

#[derive(Clone)]
pub(super) enum Entry {
    Dir,
    File(Rc<RefCell<Inode>>),
}

/// An atomic namespace change. Each path is set to the entry, or removed if the entry is `None`.
pub(super) type DirChange = Vec<(String, Option<Entry>)>;

#[derive(Default)]
pub(super) struct State {
    pub(super) options: SimOptions,
    pub(super) random: Random,
    /// Space beyond the capacity that handles with a claim may use.
    pub(super) reserve_bytes: u64,
    /// The files and directories visible to readers, by path.
    pub(super) entries: BTreeMap<String, Entry>,
    /// The files and directories as of the last `sync_dir` of their parent.
    pub(super) durable_entries: BTreeMap<String, Entry>,
    /// Namespace changes that `sync_dir` has not yet made durable, oldest first.
    pub(super) pending_dir_changes: Vec<DirChange>,
    /// The number of writes, syncs, truncations and namespace changes so far.
    pub(super) changes: u64,
    pub(super) writes: u64,
    pub(super) written_bytes: u64,
    pub(super) removed_while_open: Vec<String>,
    pub(super) fails_removals: bool,
    pub(super) syncs: u64,
    pub(super) reads: u64,
    /// The value of `changes` at which the disk stops, and how operations behave afterward.
    pub(super) stop_at_change: Option<(u64, StopMode)>,
    /// Set once the disk has stopped.
    pub(super) stopped: Option<StopMode>,
    /// The value of `writes` at which a write fails.
    pub(super) fail_write_at: Option<u64>,
    /// The value of `syncs` at which a sync fails.
    pub(super) fail_sync_at: Option<u64>,
    /// The indexes of the reads that fail.
    pub(super) fail_reads_at: Range<u64>,
    /// Whether an operation has returned an injected EIO.
    pub(super) has_failed: bool,
    pub(super) is_paused: bool,
    /// The files with a write that has failed with EIO, or is waiting for the disk to resume.
    pub(super) stuck_files: BTreeSet<String>,
    pub(super) write_delay: Option<super::Delay>,
    /// Tasks that are waiting for the disk to resume or stop.
    pub(super) wakers: Vec<Waker>,
}

/// The result of an operation, as determined by the injected faults.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Outcome {
    Proceeds,
    Fails,
    /// The operation may take effect, but the disk stops before it completes.
    StopsDisk,
}

impl Inode {
    /// Makes the bytes in `start..end` durable.
    pub(super) fn sync_range(&mut self, start: usize, end: usize) {
        let end = end.min(self.bytes.len());
        if end > self.durable.len() {
            self.durable.resize(end, 0);
        }
        if start < end {
            self.durable[start..end].copy_from_slice(&self.bytes[start..end]);
        }
        for block in start / BLOCK_BYTES..end.div_ceil(BLOCK_BYTES) {
            self.dirty.remove(&block);
        }
        self.length_is_dirty = self.durable.len() != self.bytes.len();
    }

    pub(super) fn sync_length(&mut self) {
        if self.length_is_dirty {
            self.durable.resize(self.bytes.len(), 0);
            self.length_is_dirty = false;
        }
    }

    /// Simulates a failed sync. Some dirty blocks become durable. The rest never will, but remain readable.
    pub(super) fn fail_sync(&mut self, random: &mut Random) {
        for block in std::mem::take(&mut self.dirty) {
            if random.below(2) == 0 {
                self.sync_range(block * BLOCK_BYTES, (block + 1) * BLOCK_BYTES);
            }
        }
        self.length_is_dirty = false;
    }

    /// Returns one possible state of the file after a power failure. Each dirty block is lost, kept or torn.
    pub(super) fn after_crash(&self, random: &mut Random) -> Inode {
        let mut bytes = self.durable.clone();
        if self.length_is_dirty {
            let (low, high) = (bytes.len().min(self.bytes.len()), bytes.len().max(self.bytes.len()));
            let length = match random.below(3) {
                0 => bytes.len(),
                1 => self.bytes.len(),
                _ => low + random.below((high - low) as u64 + 1) as usize,
            };
            bytes.resize(length, 0);
        }
        for &block in &self.dirty {
            let survival_mode = random.below(4);
            for sector in 0..BLOCK_BYTES / SECTOR_BYTES {
                let start = block * BLOCK_BYTES + sector * SECTOR_BYTES;
                let end = (start + SECTOR_BYTES).min(bytes.len()).min(self.bytes.len());
                let survives = match survival_mode {
                    0 => false,
                    1 | 2 => true,
                    _ => random.below(2) == 0,
                };
                if survives && start < end {
                    bytes[start..end].copy_from_slice(&self.bytes[start..end]);
                }
            }
        }
        Inode { durable: bytes.clone(), bytes, ..Inode::default() }
    }
}

impl State {
    pub(super) fn is_dir(&self, path: &str) -> bool {
        path.is_empty() || matches!(self.entries.get(path), Some(Entry::Dir))
    }

    pub(super) fn used_bytes(&self) -> u64 {
        let files = self.entries.values().filter_map(|entry| match entry {
            Entry::File(inode) => Some(inode.borrow().bytes.len().next_multiple_of(BLOCK_BYTES) as u64),
            Entry::Dir => None,
        });
        files.sum()
    }

    pub(super) fn free_bytes(&self, has_claim: bool) -> u64 {
        let reserve = if has_claim { self.reserve_bytes } else { 0 };
        match self.options.capacity_bytes {
            Some(capacity) => capacity.saturating_add(reserve).saturating_sub(self.used_bytes()),
            None => u64::MAX,
        }
    }

    pub(super) fn stop(&mut self) {
        if self.stopped.is_none() {
            self.stopped = Some(self.stop_at_change.map_or(StopMode::Fails, |(_, mode)| mode));
        }
        self.wake();
    }

    pub(super) fn wake(&mut self) {
        for waker in self.wakers.drain(..) {
            waker.wake();
        }
    }

    /// Counts one change, and returns whether it proceeds or stops the disk.
    pub(super) fn count_change(&mut self) -> Outcome {
        let change = self.changes;
        self.changes += 1;
        match self.stop_at_change {
            Some((at, _)) if change >= at => Outcome::StopsDisk,
            _ => Outcome::Proceeds,
        }
    }

    pub(super) fn count_write(&mut self) -> Outcome {
        let outcome = self.count_change();
        let write = self.writes;
        self.writes += 1;
        match outcome {
            Outcome::Proceeds if self.fail_write_at == Some(write) => Outcome::Fails,
            outcome => outcome,
        }
    }

    pub(super) fn count_sync(&mut self) -> Outcome {
        let outcome = self.count_change();
        let sync = self.syncs;
        self.syncs += 1;
        match outcome {
            Outcome::Proceeds if self.fail_sync_at == Some(sync) => Outcome::Fails,
            outcome => outcome,
        }
    }

    pub(super) fn count_read(&mut self) -> Outcome {
        let read = self.reads;
        self.reads += 1;
        if self.fail_reads_at.contains(&read) { Outcome::Fails } else { Outcome::Proceeds }
    }

    /// Makes the pending changes to `dir` durable. Only the first `pending` entries of `pending_dir_changes`
    /// are considered, because later ones were made after the sync started.
    pub(super) fn sync_dir_changes(&mut self, dir: &str, pending: usize) {
        let mut still_pending = Vec::new();
        for (position, change) in std::mem::take(&mut self.pending_dir_changes).into_iter().enumerate() {
            if position < pending && change.iter().any(|(path, _)| parent_of(path) == dir) {
                apply_to_entries(&mut self.durable_entries, &change);
            } else {
                still_pending.push(change);
            }
        }
        self.pending_dir_changes = still_pending;
    }

    pub(super) fn entries_after_crash(&self, random: &mut Random) -> BTreeMap<String, Entry> {
        // Count the unsynced changes in each directory, then pick at random how many of them survive.
        let mut changes_by_dir: BTreeMap<&str, u64> = BTreeMap::new();
        for change in &self.pending_dir_changes {
            let dirs: BTreeSet<&str> = change.iter().map(|(path, _)| parent_of(path)).collect();
            for dir in dirs {
                *changes_by_dir.entry(dir).or_default() += 1;
            }
        }
        for count in changes_by_dir.values_mut() {
            *count = random.below(*count + 1);
        }
        let mut entries = self.durable_entries.clone();
        for change in &self.pending_dir_changes {
            let dirs: BTreeSet<&str> = change.iter().map(|(path, _)| parent_of(path)).collect();
            if dirs.iter().all(|dir| changes_by_dir[dir] > 0) {
                apply_to_entries(&mut entries, change);
            }
            for dir in dirs {
                if let Some(remaining) = changes_by_dir.get_mut(dir) {
                    *remaining = remaining.saturating_sub(1);
                }
            }
        }
        let mut surviving_entries: BTreeMap<String, Entry> = BTreeMap::new();
        // Parents sort before their children. An entry is lost if its parent directory is.
        for (path, entry) in entries {
            let parent = parent_of(&path);
            if !parent.is_empty() && !matches!(surviving_entries.get(parent), Some(Entry::Dir)) {
                continue;
            }
            let entry = match entry {
                Entry::Dir => Entry::Dir,
                Entry::File(inode) => Entry::File(Rc::new(RefCell::new(inode.borrow().after_crash(random)))),
            };
            surviving_entries.insert(path, entry);
        }
        surviving_entries
    }
}

pub(super) fn apply_to_entries(entries: &mut BTreeMap<String, Entry>, change: &DirChange) {
    for (path, entry) in change {
        match entry {
            Some(entry) => {
                entries.insert(path.clone(), entry.clone());
            }
            None => {
                entries.remove(path);
                let prefix = format!("{path}/");
                entries.retain(|name, _| !name.starts_with(&prefix));
            }
        }
    }
}

pub(super) fn normalize_path(path: &str) -> String {
    path.split('/').filter(|part| !part.is_empty() && *part != ".").collect::<Vec<_>>().join("/")
}

pub(super) fn parent_of(path: &str) -> &str {
    path.rfind('/').map_or("", |at| &path[..at])
}

/// A SplitMix64 generator, used to choose faults.
#[derive(Default)]
pub(super) struct Random(pub(super) u64);

impl Random {
    pub(super) fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    pub(super) fn below(&mut self, bound: u64) -> u64 {
        self.next() % bound.max(1)
    }
}
