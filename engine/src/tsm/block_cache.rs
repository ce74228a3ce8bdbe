//! A per-core cache that accounts for all memory derived from TSM files, and for the tag catalogs.
//!
//! | Contents | Share of the limit | Eviction |
//! |---|---|---|
//! | Catalogs | Up to 1/4 | See `evictable.rs` |
//! | Top levels, tag page directories, slices, excerpts | Up to 1/2 | See `evictable.rs` |
//! | *Resident* state of shards and files | As needed | None |
//! | Tag catalogs of the write caches | About 3/8, taken from the above | See `index/catalog/` |
//! | *Pinned* state, which only its readers keep alive | As needed | None |
//! | Pages, extents, chunks and measurements | The rest, at least 1/8 | See `eviction.rs` |

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::ops::Range;
use std::rc::{Rc, Weak};

use hashbrown::HashMap;
use tidemark_memory::{Pool, Reservation};
use tidemark_model::series_key;

use super::cache_entries::CacheEntries;
pub use super::cache_entries::CacheEntry;
use super::catalog::{Catalog, FileMeasurement};
use super::evictable::{self, Charged, LoadGate, SlotPool};
use super::eviction::Stamp;
use super::extent::Extent;
use super::open_file::OpenFiles;
use super::shared_catalog::SharedCatalog;
use crate::task::Signal;

/// Data that was read ahead may take one part in this many of the room for new entries. It must stay cached
/// while its pages are decoded and other scans read ahead.
const READ_AHEAD_DIVISOR: usize = 3;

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
    bytes_max: usize,
    entries: RefCell<CacheEntries>,
    /// The stamp of the newest reader.
    now: Cell<Stamp>,
    /// Each reader that reads ahead holds a clone.
    read_ahead_shares: Rc<()>,
    catalogs: SlotPool,
    pub(super) catalogs_by_crc: RefCell<HashMap<u32, Weak<SharedCatalog>>>,
    metadata: SlotPool,
    resident: Pool,
    pub(crate) tag_catalogs: Pool,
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

impl BlockCache {
    pub fn new(bytes_max: usize) -> Rc<Self> {
        Rc::new(Self {
            bytes_max,
            entries: RefCell::new(CacheEntries::new(bytes_max)),
            now: Cell::new(Stamp(1)),
            read_ahead_shares: Rc::default(),
            catalogs: SlotPool::new("catalog cache", bytes_max / 4),
            catalogs_by_crc: RefCell::default(),
            metadata: SlotPool::new("file metadata cache", bytes_max / 2),
            resident: Pool::new("shard state", u64::MAX),
            tag_catalogs: Pool::new("tag catalogs", bytes_max as u64 / 8 * 3),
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
    pub(crate) fn charge_resident(&self, bytes: usize) -> Reservation {
        let charge = self.resident.charge(bytes as u64);
        self.make_room(0);
        charge
    }

    /// Charges state that lasts as long as its readers. They are usually done soon, so nothing is evicted
    /// before the next insert.
    pub(crate) fn charge_pinned(&self, bytes: usize) -> Reservation {
        self.pinned.charge(bytes as u64)
    }

    fn resident_bytes(&self) -> u64 {
        self.resident.used() + self.tag_catalogs.used()
    }

    /// Evicts metadata down to its share. Returns false if too much of it is pinned.
    pub(super) fn trim_metadata(&self) -> bool {
        // The shares leave an eighth for resident state.
        let excess = self.resident_bytes().saturating_sub(self.bytes_max as u64 / 8);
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
        match self.lookup(catalog, series_key::hash(name), self.now.get())? {
            CacheEntry::Measurement(measurement) if *measurement.name == *name => Some(measurement),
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
        self.entries.borrow().queues.bytes_min()
    }

    /// Returns the bytes of everything but the entries.
    fn other_bytes(&self) -> usize {
        self.catalogs.bytes() + self.metadata.bytes() + (self.resident_bytes() + self.pinned.used()) as usize
    }

    /// Evicts metadata and entries until `bytes` more fit.
    pub(crate) fn make_room(&self, bytes: usize) {
        self.trim_metadata();
        let mut entries = self.entries.borrow_mut();
        let limit = entries.queues.cede(self.other_bytes());
        let limit = limit.max(entries.queues.bytes().saturating_sub(SHRINK_BYTES_MAX));
        entries.evict(bytes, limit, &self.pinned);
    }

    /// Returns the stamp for a new reader.
    pub(super) fn next_stamp(&self) -> Stamp {
        self.now.update(|now| Stamp(now.0 + 1));
        self.now.get()
    }

    /// Returns how much one reader may read ahead. It counts as such a reader while it keeps `share`.
    pub(super) fn read_ahead_bytes(&self, share: &mut Option<Rc<()>>) -> usize {
        let readers = Rc::strong_count(share.get_or_insert_with(|| self.read_ahead_shares.clone())) - 1;
        let room = self.entries.borrow().queues.probation_bytes();
        room / READ_AHEAD_DIVISOR / readers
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

    /// Returns whether the cache is below the size limit for newly written data.
    pub(super) fn admits_written(&self) -> bool {
        self.entries.borrow().queues.bytes() < WRITTEN_BYTES_MAX.min(self.bytes_max / 4)
    }

    /// Inserts newly written data, unless the cache has reached the size limit for writes.
    pub(crate) fn put_written(&self, file: u64, offset: u64, value: impl FnOnce() -> Option<CacheEntry>) {
        if self.admits_written()
            && let Some(value) = value()
        {
            self.put_at(file, offset, value, Stamp::default());
        }
    }

    pub(super) fn lookup(&self, file: u64, offset: u64, stamp: Stamp) -> Option<CacheEntry> {
        let mut entries = self.entries.borrow_mut();
        let at = entries.find((file, offset))?;
        Some(entries.queues.get(at, stamp)?.1.clone())
    }

    pub(crate) fn get(&self, file: u64, offset: u64) -> Option<CacheEntry> {
        self.get_at(file, offset, self.now.get())
    }

    /// Like [`get`](Self::get), for the reader that has `stamp`.
    pub(super) fn get_at(&self, file: u64, offset: u64, stamp: Stamp) -> Option<CacheEntry> {
        let entry = self.lookup(file, offset, stamp);
        if entry.is_some() {
            self.count_hit();
        } else {
            self.count_miss();
        }
        entry
    }

    /// Returns an extent that covers `range`. The caller counts the hit or miss.
    pub(super) fn extent(&self, file: u64, range: &Range<u64>, stamp: Stamp) -> Option<Rc<Extent>> {
        let mut entries = self.entries.borrow_mut();
        let at = entries.find_extent(file, range)?;
        entries.queues.get(at, stamp)?.1.extent().cloned()
    }

    #[inline]
    pub(super) fn count_hit(&self) {
        self.hits.update(|hits| hits + 1);
    }

    pub(super) fn count_miss(&self) {
        self.misses.update(|misses| misses + 1);
    }

    /// Returns whether the entry exists, without marking it as used.
    pub(crate) fn contains(&self, file: u64, offset: u64) -> bool {
        self.entries.borrow().find((file, offset)).is_some()
    }

    /// Returns whether an extent covers `range`, without marking it as used.
    pub(super) fn covers(&self, file: u64, range: &Range<u64>) -> bool {
        self.entries.borrow().find_extent(file, range).is_some()
    }

    pub fn put(&self, file: u64, offset: u64, value: CacheEntry) {
        self.put_at(file, offset, value, self.now.get());
    }

    /// Like [`put`](Self::put), for an entry that was last used at `stamp`.
    pub(super) fn put_at(&self, file: u64, offset: u64, value: CacheEntry, stamp: Stamp) {
        let (key, bytes) = ((file, offset), value.memory_bytes());
        if bytes > self.entry_bytes_min() || self.entries.borrow().is_redundant(key, &value) {
            return;
        }
        self.entries.borrow_mut().remove_replaced(key, &value, &self.pinned);
        self.make_room(bytes);
        self.entries.borrow_mut().insert(key, value, stamp);
    }

    /// Evicts all entries of a file.
    pub(crate) fn evict_file(&self, file: u64) {
        self.entries.borrow_mut().remove_file(file, &self.pinned);
    }

    /// Returns the current size in bytes. Only state that cannot be evicted takes it above the limit.
    pub(crate) fn bytes(&self) -> usize {
        self.entries.borrow().queues.bytes() + self.other_bytes()
    }

    /// Returns the hit and miss counts since startup.
    pub(crate) fn hits_and_misses(&self) -> (u64, u64) {
        (self.hits.get(), self.misses.get())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bytes(length: usize) -> CacheEntry {
        CacheEntry::Bytes(vec![1; length].into())
    }

    /// Uses each of `count` entries twice as one reader, and returns the misses. The cache has room for 992.
    fn scan(cache: &BlockCache, file: u64, count: u64) -> usize {
        let stamp = cache.next_stamp();
        let is_miss = |offset: &u64| {
            let is_miss = cache.get_at(file, *offset, stamp).is_none();
            cache.put_at(file, *offset, bytes(4_000 - bytes(0).memory_bytes()), stamp);
            assert!(cache.get_at(file, *offset, stamp).is_some() && cache.bytes() <= cache.bytes_max);
            is_miss
        };
        (0..count).filter(is_miss).count()
    }

    #[test]
    fn large_scans_keep_other_entries_and_a_part_of_their_own() {
        let cache = BlockCache::new(4_000_000);
        scan(&cache, 0, 200);
        for misses_max in [2_000, 1_460, 1_460, 1_460] {
            assert!(scan(&cache, 1, 2_000) <= misses_max);
            assert_eq!(scan(&cache, 0, 200), 0);
        }
    }

    #[test]
    fn new_working_set_replaces_an_idle_one() {
        let cache = BlockCache::new(4_000_000);
        for file in 0..3 {
            let misses = [(); 4].map(|()| scan(&cache, file, 800));
            assert!(misses[2] < 400 && misses[3] == 0, "{misses:?}");
        }
    }

    #[test]
    fn segments_are_found_by_any_range_that_they_cover() {
        let cache = BlockCache::new(1 << 20);
        for (offset, length) in [(20, 5), (10, 5), (10, 30), (15, 5), (35, 15)] {
            cache.put(1, offset, CacheEntry::Segment(Extent::new(offset, &vec![0; length])));
        }
        let found = [9..12, 10..40, 22..30, 36..50, 30..45].map(|range| cache.covers(1, &range));
        assert_eq!(found, [false, true, true, true, false]);
        assert!(!cache.covers(2, &(36..37)));
        cache.evict_file(1);
        assert_eq!(cache.bytes(), 0);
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
