//! A per-core cache that accounts for all memory derived from TSM files.
//!
//! | Contents | Share of the limit | Eviction |
//! |---|---|---|
//! | Catalogs | Up to 1/4 | See `evictable.rs` |
//! | Top levels, tag page directories, slices, excerpts | Up to 1/2 | See `evictable.rs` |
//! | *Resident* state of shards and files | As needed | None |
//! | *Pinned* state, which only its readers keep alive | As needed | None |
//! | Pages, blocks, chunks and measurements | The rest, at least 1/8 | CLOCK (second chance) |

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::{Rc, Weak};

use hashbrown::HashMap;

use super::catalog::{Catalog, FileMeasurement};
use super::evictable::{self, Charged, LoadGate, SlotPool, charge_to};
use super::index::IndexPage;
use super::open_file::OpenFiles;
use super::shared_catalog::SharedCatalog;
use super::tag_page::TagPage;
use crate::model::series_key;
use crate::pool::{MemoryCharge, Pool};
use crate::prefetch::prefetch;
use crate::task::Signal;

/// Cached data of a file. Pages and chunks have passed their checksums before they are cached. The chunks of
/// a whole block are verified one by one, when they are first read.
#[derive(Debug, Clone)]
pub enum CacheEntry {
    Page(Rc<IndexPage>),
    TagPage(Rc<TagPage>),
    /// One chunk of a block that is too large to cache whole.
    Bytes(Rc<[u8]>),
    Block(Rc<BlockBytes>),
    /// Its key is the catalog's ID and the hash of the name.
    Measurement(Rc<FileMeasurement>),
}

/// The encoded data of a block.
#[derive(Debug)]
pub struct BlockBytes {
    pub bytes: Box<[u8]>,
    /// Bit `i` is set once chunk `i` has passed its checksum. Chunks after the first 64 are verified on every
    /// read.
    verified_chunks: Cell<u64>,
}

impl BlockBytes {
    /// Wraps data that was read from disk. Its chunks are not verified yet.
    pub(crate) fn unverified(bytes: &[u8]) -> Rc<Self> {
        Rc::new(Self { bytes: bytes.into(), verified_chunks: Cell::new(0) })
    }

    /// Wraps data that was just written and needs no verification.
    pub(crate) fn verified(bytes: &[u8]) -> Rc<Self> {
        Rc::new(Self { bytes: bytes.into(), verified_chunks: Cell::new(u64::MAX) })
    }

    pub(crate) fn is_verified(&self, chunk: usize) -> bool {
        chunk < 64 && self.verified_chunks.get() >> chunk & 1 == 1
    }

    pub(crate) fn mark_verified(&self, chunk: usize) {
        if chunk < 64 {
            self.verified_chunks.set(self.verified_chunks.get() | 1 << chunk);
        }
    }
}

/// A cache file ID and a byte offset in that file.
type Key = (u64, u64);

/// Memory overhead per entry: its header, and its part of the tables, which are a third empty on average.
const ENTRY_OVERHEAD_BYTES: usize = 160;

/// The limit of pinned state as a multiple of the cache's. It leaves room for one full write cache.
const PINNED_FACTOR: u64 = 3;

/// Newly written data is cached only while the cache is smaller than this. Recent data is queried most often,
/// but a write-only workload should not fill the cache.
const WRITTEN_BYTES_MAX: usize = 32 << 20;

/// The most that one call shrinks the entries by, so that a large charge does not stall the core.
const SHRINK_BYTES_MAX: usize = 1 << 20;

/// Limit on corrupt files waiting to be reported. Any others are detected again on their next read.
const CORRUPT_FILES_MAX: usize = 1_000;

#[derive(Debug)]
pub struct BlockCache {
    inner: RefCell<Inner>,
    catalogs: SlotPool,
    pub(super) catalogs_by_crc: RefCell<HashMap<u32, Weak<SharedCatalog>>>,
    metadata: SlotPool,
    resident: Pool,
    pinned: Pool,
    pub(crate) loads: LoadGate,
    next_file_id: Cell<u64>,
    /// Maps paths to cache file IDs for files that were written through the cache and have not been opened
    /// yet.
    written_files: RefCell<HashMap<String, u64>>,
    hits: Cell<u64>,
    misses: Cell<u64>,
    /// The file descriptors used to read on a cache miss.
    open_files: Rc<OpenFiles>,
    /// Paths of files in which corruption was detected.
    corrupt_files: RefCell<BTreeSet<String>>,
    corruption_found: Signal,
}

#[derive(Debug, Default)]
struct Inner {
    bytes_max: usize,
    bytes: usize,
    /// Maps each key to its index in `slots`.
    entries: HashMap<Key, usize>,
    slots: Vec<Option<Slot>>,
    free_slots: Vec<usize>,
    clock_hand: usize,
    /// The slot after the one that [`BlockCache::block`] returned last.
    next_slot: usize,
}

#[derive(Debug)]
struct Slot {
    key: Key,
    value: CacheEntry,
    bytes: usize,
    /// The CLOCK reference bit: set by a cache hit, cleared when the clock hand passes.
    is_used: bool,
}

impl BlockCache {
    pub fn new(bytes_max: usize) -> Rc<Self> {
        Rc::new(Self {
            inner: RefCell::new(Inner { bytes_max, ..Inner::default() }),
            catalogs: SlotPool::new("catalog cache", bytes_max / 4),
            catalogs_by_crc: RefCell::default(),
            metadata: SlotPool::new("file metadata cache", bytes_max / 2),
            resident: Pool::new("shard state", u64::MAX),
            pinned: Pool::new(
                "memory for long-running queries",
                PINNED_FACTOR.saturating_mul(bytes_max as u64),
            ),
            loads: LoadGate::default(),
            next_file_id: Cell::new(0),
            written_files: RefCell::default(),
            hits: Cell::new(0),
            misses: Cell::new(0),
            open_files: Rc::default(),
            corrupt_files: RefCell::default(),
            corruption_found: Signal::new(),
        })
    }

    /// Charges state that lasts as long as a shard or file.
    pub(crate) fn charge_resident(&self, bytes: usize) -> MemoryCharge {
        let charge = charge_to(&self.resident, bytes);
        self.make_room(0);
        charge
    }

    /// Charges state that lasts as long as its readers. They are usually done soon, so nothing is evicted
    /// before the next insert.
    pub(crate) fn charge_pinned(&self, bytes: usize) -> MemoryCharge {
        charge_to(&self.pinned, bytes)
    }

    /// Evicts metadata down to its share. Returns false if too much of it is pinned.
    pub(super) fn trim_metadata(&self) -> bool {
        // The shares leave an eighth for resident state.
        let excess = self.resident.used().saturating_sub(self.inner.borrow().bytes_max as u64 / 8);
        self.catalogs.trim(excess / 3) & self.metadata.trim(excess - excess / 3)
    }

    pub(super) fn put_metadata<T: 'static>(
        &self,
        slot: &Rc<evictable::Slot<T>>,
        value: T,
        heap_bytes: usize,
    ) -> Rc<Charged<T>> {
        let value = self.metadata.fill(slot, value, heap_bytes);
        self.make_room(0);
        value
    }

    pub(super) fn put_catalog(
        &self,
        slot: &Rc<evictable::Slot<Catalog>>,
        catalog: Catalog,
    ) -> Rc<Charged<Catalog>> {
        let bytes = catalog.memory_bytes();
        let catalog = self.catalogs.fill(slot, catalog, bytes);
        self.make_room(0);
        catalog
    }

    pub(super) fn measurement(&self, catalog: u64, name: &[u8]) -> Option<Rc<FileMeasurement>> {
        let inner = &mut *self.inner.borrow_mut();
        let slot = inner.slots[*inner.entries.get(&(catalog, series_key::hash(name)))?].as_mut()?;
        slot.is_used = true;
        match &slot.value {
            CacheEntry::Measurement(measurement) if *measurement.name == *name => Some(measurement.clone()),
            _ => None,
        }
    }

    pub(super) fn put_measurement(&self, catalog: u64, measurement: FileMeasurement) -> Rc<FileMeasurement> {
        let measurement = Rc::new(measurement);
        self.put(catalog, series_key::hash(&measurement.name), CacheEntry::Measurement(measurement.clone()));
        measurement
    }

    /// Returns the bytes that pages and blocks may always use.
    pub(super) fn entry_bytes_min(&self) -> usize {
        self.inner.borrow().bytes_max / 8
    }

    /// Returns the bytes of everything but the entries.
    fn other_bytes(&self) -> usize {
        self.catalogs.bytes() + self.metadata.bytes() + (self.resident.used() + self.pinned.used()) as usize
    }

    /// Evicts metadata and entries until `bytes` more fit.
    pub(crate) fn make_room(&self, bytes: usize) {
        self.trim_metadata();
        let (bytes_min, mut inner) = (self.entry_bytes_min(), self.inner.borrow_mut());
        let limit = inner.bytes_max.saturating_sub(self.other_bytes()).max(bytes_min);
        let target = limit.max(inner.bytes.saturating_sub(SHRINK_BYTES_MAX)).saturating_sub(bytes);
        inner.evict_down_to(target, &self.pinned);
    }

    /// Returns the core's file descriptor cache.
    pub(crate) fn open_files(&self) -> &Rc<OpenFiles> {
        &self.open_files
    }

    pub(crate) fn record_corruption(&self, path: &str) {
        let mut corrupt_files = self.corrupt_files.borrow_mut();
        if corrupt_files.len() < CORRUPT_FILES_MAX {
            corrupt_files.insert(path.to_owned());
        }
        self.corruption_found.raise();
    }

    /// Waits until [`take_corrupt_files`](Self::take_corrupt_files) has something to return.
    pub(crate) async fn wait_for_corruption(&self) {
        self.corruption_found.until(|| !self.corrupt_files.borrow().is_empty()).await;
    }

    /// Returns the files in which corruption was detected since the last call.
    pub(crate) fn take_corrupt_files(&self) -> BTreeSet<String> {
        self.corrupt_files.take()
    }

    /// Allocates a cache file ID. IDs are never reused.
    pub(crate) fn allocate_file_id(&self) -> u64 {
        self.next_file_id.replace(self.next_file_id.get() + 1)
    }

    /// Allocates a cache file ID for a file that is about to be written. The first reader to open `path`
    /// inherits the ID and its entries.
    pub(crate) fn begin_file(&self, path: &str) -> u64 {
        self.evict_unopened_file(path);
        let file = self.allocate_file_id();
        self.written_files.borrow_mut().insert(path.to_owned(), file);
        file
    }

    /// Returns the cache file ID for a file that is being opened.
    pub(crate) fn open_file(&self, path: &str) -> u64 {
        let written = self.written_files.borrow_mut().remove(path);
        written.unwrap_or_else(|| self.allocate_file_id())
    }

    /// Evicts the entries of a file that was written but never opened.
    pub(crate) fn evict_unopened_file(&self, path: &str) {
        let written = self.written_files.borrow_mut().remove(path);
        if let Some(file) = written {
            self.evict_file(file);
        }
    }

    /// Inserts newly written data, unless the cache has reached the size limit for writes.
    pub(crate) fn put_written(&self, file: u64, offset: u64, value: impl FnOnce() -> Option<CacheEntry>) {
        let Inner { bytes, bytes_max, .. } = *self.inner.borrow();
        if bytes < WRITTEN_BYTES_MAX.min(bytes_max / 4)
            && let Some(value) = value()
        {
            self.put(file, offset, value);
        }
    }

    pub(crate) fn get(&self, file: u64, offset: u64) -> Option<CacheEntry> {
        let mut inner = self.inner.borrow_mut();
        let slot = inner.entries.get(&(file, offset)).copied();
        let entry = slot.and_then(|at| inner.slots[at].as_mut());
        let counter = if entry.is_some() { &self.hits } else { &self.misses };
        counter.set(counter.get() + 1);
        entry.map(|slot| {
            slot.is_used = true;
            slot.value.clone()
        })
    }

    /// Returns a block that is cached whole. A miss is not counted, because the read that follows counts it.
    pub(crate) fn block(&self, file: u64, offset: u64) -> Option<Rc<BlockBytes>> {
        let inner = &mut *self.inner.borrow_mut();
        // Scans tend to read blocks in the order in which they were cached, which saves the hash lookup.
        let at = match inner.slots.get(inner.next_slot) {
            Some(Some(slot)) if slot.key == (file, offset) => inner.next_slot,
            _ => *inner.entries.get(&(file, offset))?,
        };
        inner.next_slot = at + 1;
        if let Some(Some(Slot { value: CacheEntry::Block(next), .. })) = inner.slots.get(at + 1) {
            prefetch(std::slice::from_ref(&**next), 0);
        }
        let slot = inner.slots[at].as_mut()?;
        let CacheEntry::Block(block) = &slot.value else { return None };
        slot.is_used = true;
        self.hits.set(self.hits.get() + 1);
        Some(block.clone())
    }

    /// Returns whether the entry exists, without marking it as used.
    pub(crate) fn contains(&self, file: u64, offset: u64) -> bool {
        self.inner.borrow().entries.contains_key(&(file, offset))
    }

    pub fn put(&self, file: u64, offset: u64, value: CacheEntry) {
        let bytes = ENTRY_OVERHEAD_BYTES
            + match &value {
                CacheEntry::Page(page) => page.memory_bytes(),
                CacheEntry::TagPage(page) => page.memory_bytes(),
                CacheEntry::Bytes(bytes) => bytes.len(),
                CacheEntry::Block(block) => block.bytes.len(),
                CacheEntry::Measurement(measurement) => measurement.memory_bytes,
            };
        if bytes > self.inner.borrow().bytes_max / 8 || self.contains(file, offset) {
            return;
        }
        self.make_room(bytes);
        let (mut inner, key) = (self.inner.borrow_mut(), (file, offset));
        let slot = Some(Slot { key, value, bytes, is_used: false });
        let at = match inner.free_slots.pop() {
            Some(at) => {
                inner.slots[at] = slot;
                at
            }
            None => {
                inner.slots.push(slot);
                inner.slots.len() - 1
            }
        };
        inner.entries.insert(key, at);
        inner.bytes += bytes;
    }

    /// Evicts all entries of a file.
    pub(crate) fn evict_file(&self, file: u64) {
        let mut inner = self.inner.borrow_mut();
        for at in 0..inner.slots.len() {
            if inner.slots[at].as_ref().is_some_and(|slot| slot.key.0 == file) {
                inner.remove(at);
            }
        }
    }

    /// Returns the current size in bytes. Only state that cannot be evicted takes it above the limit.
    pub(crate) fn bytes(&self) -> usize {
        self.inner.borrow().bytes + self.other_bytes()
    }

    /// Returns the hit and miss counts since startup.
    pub(crate) fn hits_and_misses(&self) -> (u64, u64) {
        (self.hits.get(), self.misses.get())
    }
}

impl Inner {
    fn evict_down_to(&mut self, target: usize, pinned: &Pool) {
        // Two passes are enough, because the first clears every `is_used` flag.
        let mut steps = self.slots.len() * 2;
        while self.bytes > target && steps > 0 {
            steps -= 1;
            self.clock_hand = if self.clock_hand + 1 >= self.slots.len() { 0 } else { self.clock_hand + 1 };
            match &mut self.slots[self.clock_hand] {
                Some(slot) if slot.is_used => slot.is_used = false,
                Some(slot) => {
                    if let CacheEntry::Page(page) = &slot.value
                        && Rc::strong_count(page) > 1
                    {
                        page.charge.get_or_init(|| charge_to(pinned, page.memory_bytes()));
                    }
                    self.remove(self.clock_hand);
                }
                None => {}
            }
        }
    }

    fn remove(&mut self, at: usize) {
        if let Some(slot) = self.slots[at].take() {
            self.entries.remove(&slot.key);
            self.bytes -= slot.bytes;
            self.free_slots.push(at);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bytes(length: usize) -> CacheEntry {
        CacheEntry::Bytes(vec![1; length].into())
    }

    #[test]
    fn block_lookup_is_independent_of_the_access_order() {
        let cache = BlockCache::new(1 << 20);
        for file in 0..4 {
            cache.put(file, 8, CacheEntry::Block(BlockBytes::verified(&[file as u8])));
        }
        cache.evict_file(2);
        let found = [0, 1, 2, 3, 0, 3].map(|file| cache.block(file, 8).map(|block| block.bytes[0]));
        assert_eq!(found, [Some(0), Some(1), None, Some(3), Some(0), Some(3)]);
        assert_eq!(cache.hits_and_misses(), (5, 0));
    }

    #[test]
    fn cache_respects_limit_and_retains_used_entries() {
        let cache = BlockCache::new(100_000);
        cache.put(0, 0, bytes(1000));
        for offset in 1..1000 {
            assert!(cache.get(0, 0).is_some(), "frequently used entry was evicted at offset {offset}");
            cache.put(0, offset, bytes(1000));
            assert!(cache.bytes() <= 100_000);
        }
        assert!(cache.get(0, 1).is_none());
        assert!(cache.get(0, 999).is_some());
        cache.evict_file(0);
        assert_eq!(cache.bytes(), 0);
        assert!(cache.get(0, 0).is_none());
    }

    #[test]
    fn written_entries_are_visible_after_open() {
        let cache = BlockCache::new(1 << 20);
        let file = cache.begin_file("a");
        cache.put_written(file, 7, || Some(bytes(100)));
        assert_eq!(cache.open_file("a"), file);
        assert!(cache.get(file, 7).is_some());
        // Once the file is open, its entries are evicted only when the reader is dropped.
        cache.evict_unopened_file("a");
        assert!(cache.get(file, 7).is_some());
        assert_ne!(cache.open_file("a"), file);
    }

    #[test]
    fn rewriting_a_path_evicts_its_old_entries() {
        let cache = BlockCache::new(1 << 20);
        let before = cache.begin_file("a");
        cache.put_written(before, 7, || Some(bytes(100)));
        let file = cache.begin_file("a");
        assert!(cache.get(file, 7).is_none() && cache.get(before, 7).is_none());
        cache.put_written(file, 7, || Some(bytes(100)));
        cache.evict_unopened_file("a");
        assert_eq!(cache.bytes(), 0);
    }

    #[test]
    fn writes_fill_at_most_a_quarter_of_the_cache() {
        let cache = BlockCache::new(100_000);
        let file = cache.begin_file("a");
        for offset in 0..100 {
            cache.put_written(file, offset, || Some(bytes(1000)));
        }
        assert!((25_000..27_000).contains(&cache.bytes()), "cache holds {} bytes", cache.bytes());
    }

    #[test]
    fn oversized_entries_are_not_cached() {
        let cache = BlockCache::new(10_000);
        cache.put(0, 0, bytes(9_000));
        assert_eq!(cache.bytes(), 0);
    }
}
