//! One shard on its owning core: active series, cache generations, and the set of TSM files.
//!
//! For readers, [`Shard::view`] is the one entrance. A [`ShardView`] stays consistent for as long as it is held: files
//! that a compaction replaces stay readable, rows that a snapshot moves into a file stay in the view's caches, and what
//! arrives later is seen or not seen series by series, never half a row. Sources, oldest first: the files in their order,
//! then the cache. Of equal timestamps the later source's field wins, unless versions decide (`store/versions.rs`).
//!
//! Rows deleted are gone from the cache when the delete answers; in files they are masked by tombstones:
//! [`ShardView::masks`] gives the spans of one series in one file.

mod cache_view;
mod directory;
mod reorder_buffer;

use std::cell::{Cell, RefCell};
use std::rc::Rc;

pub use self::cache_view::CacheView;
pub(crate) use self::directory::remove_directory;
use self::directory::remove_leftovers;
use self::reorder_buffer::{Placed, ReorderBuffer};
use crate::cache::{Entered, Inserted, Places};
use crate::compact::file::{ShardFile, file_name};
use crate::compact::manifest::Manifest;
use crate::compact::plan::FileFacts;
use crate::compact::tombstone::{Mask, Tombstone, masks};
use crate::disk::Disk;
use crate::error::Result;
use crate::limits::COMPACTION_FILES_MAX;
use crate::model::{Batch, ShardGroupId, ShardId, Version};
use crate::scan::request::ShardRef;
use crate::stats::ShardWrites;
use crate::tsm::BlockCache;
use crate::wait::Gate;

/// Series of the hot generation that are moved to a smaller index in one go; beyond it the move waits for a quieter time.
const MOVED_SERIES_MAX: u64 = 20_000;

/// One per shard owned by this core.
pub struct Shard<D: Disk> {
    pub(crate) id: ShardId,
    pub(crate) group: ShardGroupId,
    pub(crate) folder: String,
    /// Without what is `held`.
    cache: RefCell<CacheView>,
    held: RefCell<ReorderBuffer>,
    /// Up to which sequence of which WAL entries are in the hot generation, and in the sealed one.
    hot_through: RefCell<Vec<(u64, u64)>>,
    sealed_through: RefCell<Vec<(u64, u64)>>,
    /// Read when first needed.
    files: RefCell<Option<FileSet<D>>>,
    /// Paths of the files that were set aside then, until they are reported.
    pub(crate) orphans: RefCell<Vec<String>>,
    /// `files` has tombstones that the manifest on the disk has not.
    is_ahead: Cell<bool>,
    /// Somebody has asked for its rows since the start.
    is_read: Cell<bool>,
    reading: Gate,
    /// Which of the last batches came after a newer one: the last one in the lowest bit.
    late: Cell<u16>,
    /// While the sealed generation still takes rows that come late.
    seam: Cell<Option<Seam>>,
    /// When the last write came, on the clock given to the store.
    pub(crate) written_at_ns: Cell<u64>,
    /// Bytes of rows that left the cache to make room since the shard last went cold.
    pub(crate) spilled_bytes: Cell<u64>,
    /// Anti-entropy waits for the shard to be one file.
    pub(crate) is_digest_wanted: Cell<bool>,
    /// Its files may need merging.
    pub(crate) wants_plan: Cell<bool>,
    /// Files of a merge that fit into its memory, as far as was seen.
    pub(crate) merge_files_max: Cell<usize>,
    pub(crate) is_dropped: Cell<bool>,
    /// Batches may come late from other nodes.
    pub(crate) has_peers: Cell<bool>,
    /// What the pools count for it.
    pub(crate) charged: Cell<CacheSize>,
    pub(crate) writes: Cell<ShardWrites>,
}

/// The files of a shard, their order and their deletes, at one moment. Cheap to clone.
pub struct FileSet<D: Disk> {
    pub(crate) manifest: Rc<Manifest>,
    /// Oldest first, as in the manifest.
    pub files: Rc<Vec<Rc<ShardFile<D>>>>,
    pub tombstones: Rc<Vec<Rc<Tombstone>>>,
}

impl<D: Disk> Clone for FileSet<D> {
    fn clone(&self) -> Self {
        Self {
            manifest: self.manifest.clone(),
            files: self.files.clone(),
            tombstones: self.tombstones.clone(),
        }
    }
}

/// What caches hold: rows, the series they belong to, and the memory of rows and of the active index.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub(crate) struct CacheSize {
    pub row_bytes: u64,
    pub index_bytes: u64,
    pub rows: u64,
    /// A series with rows in two generations counts twice.
    pub series: u64,
}

/// Where two generations meet, as long as the older one takes what belongs before.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Seam {
    /// The newest time there was.
    time: i64,
    /// So many more batches may bring such rows.
    batches: u32,
}

/// A record of a WAL of which more entries may come into the caches.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Unfinished {
    pub wal_id: u64,
    pub sequence: u64,
    /// The least version of its entries, if they have any.
    pub version_min: Option<Version>,
}

/// Batches after which none is expected any more that another core began to read before the newest there was.
const SEAM_BATCHES: u32 = u16::BITS;

/// What a scan reads of one shard.
pub struct ShardView<D: Disk> {
    pub shard: ShardRef,
    /// Oldest first; [`ShardFile::reader`] opens one.
    pub files: Rc<Vec<Rc<ShardFile<D>>>>,
    pub tombstones: Rc<Vec<Rc<Tombstone>>>,
    /// Newer than all files.
    pub cache: CacheView,
}

impl<D: Disk> ShardView<D> {
    /// What is deleted of this series in this file.
    pub fn masks(&self, file: &ShardFile<D>, key: &[u8]) -> Vec<Mask> {
        masks(&self.tombstones, file.entry.id, key).collect()
    }
}

impl<D: Disk> FileSet<D> {
    /// Makes the runtime side of a manifest; files that `before` has open stay so.
    pub(crate) fn new(
        mut manifest: Manifest,
        before: &[Rc<ShardFile<D>>],
        disk: &D,
        folder: &str,
        cache: &Rc<BlockCache>,
    ) -> Result<Self> {
        if manifest.files.iter().all(|file| file.versions.is_none()) {
            // Nothing stands below a floor any more.
            manifest.files.iter_mut().for_each(|file| file.floor = (0, 0));
        }
        let files = manifest
            .files
            .iter()
            .map(|entry| match before.iter().find(|file| file.entry.id == entry.id) {
                Some(file) if file.entry == *entry => file.clone(),
                Some(file) => Rc::new(file.with_entry(*entry)),
                None => Rc::new(ShardFile::new(disk, folder, *entry, cache)),
            })
            .collect();
        let tombstones = Rc::new(manifest.compile_tombstones()?);
        Ok(Self { manifest: Rc::new(manifest), files: Rc::new(files), tombstones })
    }

    /// Opens the files that were not there before. One that cannot be opened is told of by whoever reads it.
    async fn open_new(&self, before: &Self) {
        let is_new = |file: &&Rc<ShardFile<D>>| before.files.iter().all(|old| old.entry.id != file.entry.id);
        for file in self.files.iter().filter(is_new) {
            if let Ok(reader) = file.reader().await {
                let _ = reader.schema().await;
            }
        }
    }

    /// What the plan needs to know. Versions less than `settled` are of no use any more.
    pub(crate) fn facts(&self, settled: Version) -> Vec<FileFacts> {
        let masks = |id| self.tombstones.iter().filter(move |tombstone| tombstone.masks_file(id)).count();
        let files = self.manifest.files.iter();
        files
            .map(|file| FileFacts {
                level: file.level,
                bytes: file.bytes,
                tombstones: masks(file.id) + usize::from(file.has_versions_before(settled)),
            })
            .collect()
    }

    /// Whether rows of any file have versions.
    pub(crate) fn has_versions(&self) -> bool {
        self.manifest.files.iter().any(|file| file.versions.is_some())
    }
}

impl<D: Disk> Shard<D> {
    pub(crate) fn new(shard: ShardRef) -> Self {
        Self {
            id: shard.shard,
            group: shard.group,
            folder: format!("data/{}/{}", shard.group, shard.shard),
            cache: RefCell::new(CacheView::new()),
            held: RefCell::default(),
            hot_through: RefCell::default(),
            sealed_through: RefCell::default(),
            files: RefCell::new(None),
            orphans: RefCell::default(),
            is_ahead: Cell::new(false),
            is_read: Cell::new(false),
            reading: Gate::new(),
            late: Cell::new(0),
            seam: Cell::new(None),
            written_at_ns: Cell::new(0),
            spilled_bytes: Cell::new(0),
            is_digest_wanted: Cell::new(false),
            wants_plan: Cell::new(true),
            merge_files_max: Cell::new(COMPACTION_FILES_MAX),
            is_dropped: Cell::new(false),
            has_peers: Cell::new(false),
            charged: Cell::default(),
            writes: Cell::default(),
        }
    }

    /// The path of its file with this id.
    pub(crate) fn path(&self, id: u64) -> String {
        format!("{}/{}", self.folder, file_name(id))
    }

    /// The path of a file that comes in. A start that finds it removes it.
    pub(crate) fn incoming_path(&self, name: u64) -> String {
        format!("{}.{name:016x}", self.path(0))
    }

    pub fn reference(&self) -> ShardRef {
        ShardRef { shard: self.id, group: self.group }
    }

    /// What a scan reads: see the module's head.
    pub async fn view(&self, disk: &D, cache: &Rc<BlockCache>) -> Result<ShardView<D>> {
        self.is_read.set(true);
        let set = self.file_set(disk, cache).await?;
        // No wait between the two: a snapshot moves rows from the one to the other in one go.
        Ok(ShardView {
            shard: self.reference(),
            files: set.files,
            tombstones: set.tombstones,
            cache: self.cache(),
        })
    }

    /// Opens files that the shard is about to have, where it is one that is read: no question waits for it then.
    pub(crate) async fn prepare(&self, next: &FileSet<D>, before: &FileSet<D>) {
        if self.is_read.get() {
            next.open_new(before).await;
        }
    }

    /// The shard's files. At the first call the manifest is read, and what it does not name is removed.
    pub(crate) async fn file_set(&self, disk: &D, cache: &Rc<BlockCache>) -> Result<FileSet<D>> {
        if let Some(set) = self.files.borrow().as_ref() {
            return Ok(set.clone());
        }
        let _inside = self.reading.enter().await;
        if let Some(set) = self.files.borrow().as_ref() {
            return Ok(set.clone());
        }
        let entries = disk.list(&self.folder).await?;
        let manifest = Manifest::read(disk, &self.folder, &entries).await?;
        *self.orphans.borrow_mut() = remove_leftovers(disk, &self.folder, &entries, &manifest).await?;
        let set = FileSet::new(manifest, &[], disk, &self.folder, cache)?;
        *self.files.borrow_mut() = Some(set.clone());
        Ok(set)
    }

    /// The files, when they were read already.
    pub(crate) fn known_files(&self) -> Option<FileSet<D>> {
        self.files.borrow().clone()
    }

    /// Returns whether a view or a copy refers to any of the files.
    pub(crate) fn has_shared_files(&self) -> bool {
        let is_shared =
            |set: &FileSet<D>| Rc::strong_count(&set.files) > 1 || set.files.iter().any(ShardFile::is_shared);
        self.files.borrow().as_ref().is_some_and(is_shared)
    }

    /// The caches, with what was held back.
    pub(crate) fn cache(&self) -> CacheView {
        self.held.borrow_mut().note_look();
        self.put_held();
        self.cache.borrow().clone()
    }

    /// What the caches hold, and what is held back.
    pub(crate) fn cache_size(&self) -> CacheSize {
        let mut size = self.cache.borrow().size();
        size.row_bytes += self.held.borrow().bytes();
        size
    }

    /// Puts a batch into the hot generation. Also returns whether there may be series, fields or tag keys now
    /// that were not there before.
    pub(crate) fn insert(&self, batch: &Batch, wal_id: u64, sequence: u64) -> (Inserted, bool) {
        self.put_held();
        let places = self.arrive(batch, wal_id, sequence);
        self.put(batch, &places)
    }

    /// As [`insert`](Self::insert). Where batches came late just now, some may be held back until more have come, or somebody
    /// looks: see reorder_buffer.rs.
    pub(crate) fn insert_in_order(&self, batch: Batch, wal_id: u64, sequence: u64) -> (Inserted, bool) {
        let places = self.arrive(&batch, wal_id, sequence);
        let placed = Placed { batch, places };
        if self.late.get() == 0 || !self.held.borrow_mut().takes(&placed, &self.cache.borrow()) {
            self.put_held();
            return self.put(&placed.batch, &placed.places);
        }
        let inserted = placed.inserted();
        let first = self.held.borrow_mut().add(placed);
        if let Some(Placed { batch, places }) = first {
            self.put(&batch, &places);
        }
        (inserted, false)
    }

    /// Notes a batch, and finds where its rows belong.
    fn arrive(&self, batch: &Batch, wal_id: u64, sequence: u64) -> Places {
        self.note_through(wal_id, sequence);
        let cache = self.cache.borrow();
        let newest = self.held.borrow().time_max().max(cache.hot.borrow().time_range().end.saturating_sub(1));
        self.late.set(self.late.get() << 1 | u16::from(batch.times().1 < newest));
        Places::of(&mut cache.index.borrow_mut(), batch)
    }

    /// Puts what is held back where it belongs.
    fn put_held(&self) {
        let held = self.held.borrow_mut().take();
        for Placed { batch, places } in held {
            self.put(&batch, &places);
        }
    }

    fn put(&self, batch: &Batch, places: &Places) -> (Inserted, bool) {
        let cache = self.cache.borrow();
        let mut index = cache.index.borrow_mut();
        let mut hot = cache.hot.borrow_mut();
        let keeps_versions = self.keeps_versions();
        if keeps_versions {
            hot.keep_versions();
        }
        let seam = self.seam.get();
        let belongs_before = |time| seam.is_some_and(|seam: Seam| time <= seam.time);
        let mut inserted = hot.insert_some(batch, places, |time| !belongs_before(time));
        // A generation begins empty; what it meets has mostly rows in files.
        let mut is_new = false;
        let mut meet = |Entered { series, shapes }| {
            series.into_iter().for_each(|position| is_new |= index.meet_series(position));
            shapes.into_iter().for_each(|position| is_new |= index.meet_shape(position));
        };
        meet(hot.take_entered());
        if let Some((seam, sealed)) = seam.zip(cache.sealed.as_ref()) {
            let mut sealed = sealed.borrow_mut();
            if keeps_versions {
                sealed.keep_versions();
            }
            inserted += sealed.insert_some(batch, places, belongs_before);
            meet(sealed.take_entered());
            let batches = seam.batches.saturating_sub(1);
            let is_open = batches > 0 && inserted.full == 0;
            self.seam.set(is_open.then_some(Seam { batches, ..seam }));
        }
        (inserted, is_new)
    }

    /// Whether versions decide between the rows that come now and others.
    fn keeps_versions(&self) -> bool {
        self.has_peers.get() || self.files.borrow().as_ref().is_some_and(FileSet::has_versions)
    }

    /// The least version in the hot generation, or with `with_sealed` in both; `None` where versions do not decide.
    pub(crate) fn version_min(&self, with_sealed: bool) -> Option<Version> {
        if self.has_peers.get() {
            self.put_held();
        }
        self.cache.borrow().version_min(with_sealed)
    }

    /// The greatest version in the sealed generation, where versions decide.
    pub(crate) fn sealed_version_max(&self) -> Option<Version> {
        let cache = self.cache.borrow();
        let versions = cache.sealed.as_ref().and_then(|sealed| sealed.borrow().versions_kept());
        versions.map(|(_, max)| max)
    }

    /// Deletes that are about rows of this version, should they come now.
    pub(crate) fn deletes_behind(&self, version: Version) -> Vec<Rc<Tombstone>> {
        let files = self.files.borrow();
        let all = files.iter().flat_map(|set| set.tombstones.iter());
        all.filter(|delete| delete.predicate.before.is_some_and(|before| before > version)).cloned().collect()
    }

    /// Something is deleted: series, fields and tag keys may be gone, and would be new if they came again.
    pub(crate) fn forget_met(&self) {
        self.cache.borrow().index.borrow_mut().forget_met();
    }

    /// Counts a batch that was written.
    pub(crate) fn note_write(&self, inserted: Inserted) {
        let mut writes = self.writes.get();
        writes.batches += 1;
        writes.points += inserted.rows;
        writes.values += inserted.values;
        writes.points_full += inserted.full;
        self.writes.set(writes);
    }

    /// Counts rows that were rejected for their types.
    pub(crate) fn count_rejected(&self, rows: u64) {
        let writes = self.writes.get();
        self.writes.set(ShardWrites { points_dropped: writes.points_dropped + rows, ..writes });
    }

    /// An entry of a WAL is applied.
    pub(crate) fn note_through(&self, wal_id: u64, sequence: u64) {
        note_through(&mut self.hot_through.borrow_mut(), wal_id, sequence);
    }

    /// The same of a delete with this version: until the generation is in a file, a replay may bring it again.
    pub(crate) fn note_delete(&self, wal_id: u64, sequence: u64, version: Option<Version>) {
        self.note_through(wal_id, sequence);
        if let Some(version) = version.filter(|_| self.keeps_versions()) {
            self.cache.borrow().hot.borrow_mut().expect_version(version);
        }
    }

    /// Whether there are rows, or WAL entries applied, that no manifest knows of.
    pub(crate) fn needs_snapshot(&self) -> bool {
        self.cache.borrow().sealed.is_some() || !self.hot_through.borrow().is_empty()
    }

    /// Whether there are rows whose durable copy is in another core's WAL.
    pub(crate) fn has_rows_of_other_wals(&self, own: u64) -> bool {
        let is_other =
            |marks: &RefCell<Vec<(u64, u64)>>| marks.borrow().iter().any(|(wal_id, _)| *wal_id != own);
        is_other(&self.hot_through) || is_other(&self.sealed_through)
    }

    /// Starts a new hot generation, unless one is sealed already; the sealed one takes no more rows. `unfinished` counts as
    /// being in the new generation, not in the sealed one.
    pub(crate) fn seal(&self, unfinished: Option<Unfinished>) {
        self.begin_generation(unfinished);
        self.seam.set(None);
    }

    /// Like [`seal`](Self::seal), but where rows came late just now, the sealed generation still takes those that belong
    /// before the newest there is, for a while: cores that read requests side by side finish one before another that began
    /// earlier. In two files such rows would have the blocks on both sides of the seam read and written anew.
    ///
    /// The WAL entries that bring them count as being in the new generation, which holds what else they bring.
    pub(crate) fn seal_but_for_late(&self, unfinished: Option<Unfinished>) {
        self.put_held();
        let newest = self.cache.borrow().hot.borrow().time_range().end.saturating_sub(1);
        if self.begin_generation(unfinished) && self.late.get() != 0 {
            self.seam.set(Some(Seam { time: newest, batches: SEAM_BATCHES }));
        }
    }

    /// Whether the sealed generation still takes rows.
    pub(crate) fn takes_late(&self) -> bool {
        self.seam.get().is_some()
    }

    /// False when one is sealed already.
    fn begin_generation(&self, unfinished: Option<Unfinished>) -> bool {
        self.put_held();
        let mut cache = self.cache.borrow_mut();
        if cache.sealed.is_some() {
            return false;
        }
        cache.sealed = Some(std::mem::take(&mut cache.hot));
        let mut sealed = std::mem::take(&mut *self.hot_through.borrow_mut());
        if let Some(Unfinished { wal_id, sequence, version_min }) = unfinished
            && let Some((_, through)) = sealed.iter_mut().find(|mark| **mark == (wal_id, sequence))
        {
            *through = sequence - 1;
            self.note_through(wal_id, sequence);
            if let Some(version) = version_min.filter(|_| self.keeps_versions()) {
                cache.hot.borrow_mut().expect_version(version);
            }
        }
        *self.sealed_through.borrow_mut() = sealed;
        true
    }

    /// Up to which sequences the sealed generation reaches.
    pub(crate) fn sealed_through(&self) -> Vec<(u64, u64)> {
        self.sealed_through.borrow().clone()
    }

    /// Whether the files in force differ from what the manifest on the disk says.
    pub(crate) fn is_ahead(&self) -> bool {
        self.is_ahead.get()
    }

    /// Tombstones come into force, or out of it, without the manifest on the disk.
    pub(crate) fn go_ahead(&self, set: FileSet<D>, is_ahead: bool) {
        if is_ahead {
            self.forget_met();
        }
        *self.files.borrow_mut() = Some(set);
        self.is_ahead.set(is_ahead);
    }

    /// The manifest was switched: the files change, and with `is_snapshotted` the sealed generation is in them.
    pub(crate) fn switch(&self, set: FileSet<D>, is_snapshotted: bool) {
        self.put_held();
        self.go_ahead(set, false);
        if is_snapshotted {
            self.sealed_through.borrow_mut().clear();
            let mut cache = self.cache.borrow_mut();
            cache.sealed = None;
            shrink_index(&mut cache);
        }
    }
}

/// Raises a WAL's mark in a list of (WAL id, sequence).
pub(crate) fn note_through(marks: &mut Vec<(u64, u64)>, wal_id: u64, sequence: u64) {
    match marks.iter_mut().find(|(id, _)| *id == wal_id) {
        Some((_, known)) => *known = (*known).max(sequence),
        None => marks.push((wal_id, sequence)),
    }
}

/// Lets quiet series go when they are most of the index. Views keep the old index and generation.
fn shrink_index(cache: &mut CacheView) {
    let (live, all) = (cache.hot.borrow().series(), cache.index.borrow().len() as u64);
    if live == 0 {
        // Those that come next are most likely the same again.
        let versions = cache.hot.borrow().versions_kept();
        *cache = CacheView::expecting(all as usize);
        if let Some((version, _)) = versions {
            cache.hot.borrow_mut().expect_version(version);
        }
        return;
    }
    if live * 2 > all || live > MOVED_SERIES_MAX || Rc::strong_count(&cache.hot) > 1 {
        return;
    }
    let mut successor = cache.index.borrow().successor();
    cache.hot.borrow_mut().move_to(&cache.index.borrow(), &mut successor);
    cache.index = Rc::new(RefCell::new(successor));
}

#[cfg(all(test, feature = "sim"))]
mod tests;
