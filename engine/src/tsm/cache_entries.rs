//! The entries of the block cache. Most are found by their exact offset, and segments by any range that they
//! cover. No cached segment contains another, so only the last one that starts before a range can cover it.

use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;

use hashbrown::HashMap;
use tidemark_memory::Pool;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::catalog::FileMeasurement;
use super::eviction::{EvictionQueues, Stamp};
use super::extent::Extent;
use super::index::IndexPage;
use super::tag_page::TagPage;

/// Memory overhead per entry: its header, and its part of the tables, which are a third empty on average.
const ENTRY_OVERHEAD_BYTES: usize = 192;

/// Cached data of a file. Everything but an extent has passed its checksum.
#[derive(Debug, Clone)]
pub enum CacheEntry {
    Page(Rc<IndexPage>),
    TagPage(Rc<TagPage>),
    /// One chunk of a block that is too large to cache whole.
    Bytes(Rc<[u8]>),
    /// One block, or an index page that was read ahead and has not been decoded yet.
    Extent(Rc<Extent>),
    /// The blocks of one index page, or a part of them.
    Segment(Rc<Extent>),
    /// Its key is the catalog's ID and the hash of the name.
    Measurement(Rc<FileMeasurement>),
}

impl CacheEntry {
    pub(super) fn memory_bytes(&self) -> usize {
        ENTRY_OVERHEAD_BYTES
            + match self {
                Self::Page(page) => page.memory_bytes(),
                Self::TagPage(page) => page.memory_bytes(),
                Self::Bytes(bytes) => bytes.len(),
                Self::Extent(extent) | Self::Segment(extent) => extent.memory_bytes(),
                Self::Measurement(measurement) => measurement.memory_bytes,
            }
    }

    pub(super) fn extent(&self) -> Option<&Rc<Extent>> {
        match self {
            Self::Extent(extent) | Self::Segment(extent) => Some(extent),
            _ => None,
        }
    }
}

/// A cache file ID and a byte offset in that file.
type Key = (u64, u64);

#[derive(Debug)]
pub(super) struct CacheEntries {
    pub queues: EvictionQueues<(Key, CacheEntry)>,
    /// Both map keys to indexes in `queues`.
    exact: HashMap<Key, u32>,
    segments: BTreeMap<Key, u32>,
}

impl CacheEntries {
    pub(super) fn new(bytes_max: usize) -> Self {
        Self { queues: EvictionQueues::new(bytes_max), exact: HashMap::new(), segments: BTreeMap::new() }
    }

    pub(super) fn find(&self, key: Key) -> Option<u32> {
        self.exact.get(&key).copied()
    }

    /// Returns the index of an extent that covers `range`.
    pub(super) fn find_extent(&self, file: u64, range: &Range<u64>) -> Option<u32> {
        let covers = |at: &u32| self.extent_at(*at).is_some_and(|extent| extent.covers(range));
        self.find((file, range.start)).filter(covers).or_else(|| {
            let (key, at) = self.segments.range(..=(file, range.start)).next_back()?;
            (key.0 == file && covers(at)).then_some(*at)
        })
    }

    fn extent_at(&self, at: u32) -> Option<&Rc<Extent>> {
        self.queues.peek(at)?.1.extent()
    }

    /// Returns whether inserting `entry` would add nothing.
    pub(super) fn is_redundant(&self, key: Key, entry: &CacheEntry) -> bool {
        match entry {
            CacheEntry::Segment(extent) => self.find_extent(key.0, &extent.range()).is_some(),
            // A decoded page replaces its extent.
            CacheEntry::Page(_) => self.find(key).is_some_and(|at| self.extent_at(at).is_none()),
            _ => self.find(key).is_some(),
        }
    }

    /// Removes the entries that `entry`, which is not redundant, replaces.
    pub(super) fn remove_replaced(&mut self, key: Key, entry: &CacheEntry, pinned: &Pool) {
        if let CacheEntry::Segment(extent) = entry {
            while let Some((_, &at)) = self.segments.range(key..=(key.0, u64::MAX)).next()
                && self.extent_at(at).is_some_and(|other| extent.covers(&other.range()))
            {
                self.remove(at, pinned);
            }
        } else if let Some(at) = self.find(key) {
            self.remove(at, pinned);
        }
    }

    /// Must follow [`remove_replaced`](Self::remove_replaced).
    pub(super) fn insert(&mut self, key: Key, entry: CacheEntry, stamp: Stamp) {
        let (bytes, is_segment) = (entry.memory_bytes(), matches!(entry, CacheEntry::Segment(_)));
        let hash = xxh3_64_with_seed(&key.1.to_le_bytes(), key.0);
        let at = self.queues.insert((key, entry), hash, bytes, stamp);
        let replaced = if is_segment { self.segments.insert(key, at) } else { self.exact.insert(key, at) };
        debug_assert!(replaced.is_none(), "BUG: duplicate block cache key");
    }

    /// Evicts entries until `new_bytes` more fit in `limit`.
    pub(super) fn evict(&mut self, new_bytes: usize, limit: usize, pinned: &Pool) {
        while self.queues.bytes() + new_bytes > limit
            && let Some((key, entry)) = self.queues.evict(new_bytes)
        {
            self.release(key, &entry, pinned);
        }
    }

    pub(super) fn remove_file(&mut self, file: u64, pinned: &Pool) {
        for at in self.queues.indexes() {
            if self.queues.peek(at).is_some_and(|(key, _)| key.0 == file) {
                self.remove(at, pinned);
            }
        }
    }

    fn remove(&mut self, at: u32, pinned: &Pool) {
        if let Some((key, entry)) = self.queues.remove(at) {
            self.release(key, &entry, pinned);
        }
    }

    /// Removes the key of an entry that has left the queues, and charges `pinned` if it is still in use.
    fn release(&mut self, key: Key, entry: &CacheEntry, pinned: &Pool) {
        match entry {
            CacheEntry::Segment(_) => self.segments.remove(&key),
            _ => self.exact.remove(&key),
        };
        let charge = match (entry, entry.extent()) {
            (CacheEntry::Page(page), _) if Rc::strong_count(page) > 1 => &page.charge,
            (_, Some(extent)) if Rc::strong_count(extent) > 1 => &extent.charge,
            _ => return,
        };
        charge.get_or_init(|| pinned.charge((entry.memory_bytes() - ENTRY_OVERHEAD_BYTES) as u64));
    }
}
