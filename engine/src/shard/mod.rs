//! A shard on its owning core: the index of active series, the cache generations, and the TSM files.
//!
//! All reads go through [`Shard::view`]. A [`ShardReadView`] stays consistent while it is held. Files that a
//! compaction replaces remain readable, and rows that a snapshot writes to a file remain in the read view's
//! caches. Later writes may be visible for some series and not for others, but a row is never partly visible.
//!
//! From oldest to newest, the sources are the files in manifest order and then the cache. For equal
//! timestamps, the field from the later source wins, unless the rows have versions (see `store/versions.rs`).
//!
//! A delete removes rows from the cache before it returns. Rows in files are masked by tombstones, and
//! [`ShardReadView::masks`] returns the deleted ranges of a series in a file.
//!
//! New rows go to the *hot* generation of the cache. A snapshot *seals* that generation and writes it to a
//! file. A batch is *late* if an earlier batch had newer timestamps. A *row layout* is a measurement and the
//! ordered list of fields that a row has. A *version* is a write's hybrid logical clock timestamp and node
//! ID.

mod cache_view;
mod directory;
mod measurement_tally;
mod memory;
mod pauses;
mod range_writes;
mod reorder_buffer;
mod replica;
mod unsaved_deletes;
pub(crate) mod work_list;

use std::cell::{Cell, OnceCell, Ref, RefCell};
use std::rc::Rc;

use self::directory::remove_leftovers;
use self::memory::ShardMemory;
use self::pauses::Pauses;
use self::reorder_buffer::{ReorderBuffer, ResolvedBatch};
use self::replica::Replica;
use self::unsaved_deletes::UnsavedDeletes;
use crate::cache::{BatchPositions, FirstSeen, InsertCounts, TimeFilter};
use crate::compact::file::{ShardFile, file_name};
use crate::compact::manifest::{Manifest, advance_sequence};
use crate::compact::plan::FileSummary;
use crate::compact::tombstone::{Mask, Tombstone, masks};
use crate::data::replica_state::ReplicaState;
use crate::data::{Batch, ShardGroupId, ShardId, ShardRef, Version};
use crate::disk::Disk;
use crate::error::Result;
use crate::limits::COMPACTION_FILES_MAX;
use crate::stats::ShardWrites;
use crate::task::LocalMutex;
use crate::tsm::BlockCache;

pub(crate) use self::cache_view::CacheSize;
pub use self::cache_view::CacheView;
pub(crate) use self::directory::remove_directory;
pub(crate) use self::measurement_tally::MeasurementTally;
pub use self::memory::{FILE_BYTES_MAX, SHARD_BYTES_MAX};
pub(crate) use self::pauses::PAUSE_NS_MIN;
pub use self::range_writes::DIGEST_RANGES;
pub(crate) use self::range_writes::RangeWrites;
pub(crate) use self::replica::ChangeLog;

/// The index is shrunk only if the hot generation has at most this many series, because shrinking moves them
/// all to a new index without yielding.
const MOVED_SERIES_MAX: u64 = 20_000;

/// A shard owned by this core.
pub(crate) struct Shard<D: Disk> {
    pub(crate) id: ShardId,
    pub(crate) group: ShardGroupId,
    pub(crate) dir: String,
    /// Excludes the batches in `reorder_buffer`.
    cache: RefCell<CacheView>,
    reorder_buffer: RefCell<ReorderBuffer>,
    /// For each WAL ID, the last sequence number applied to the hot generation.
    hot_sequences: RefCell<Vec<(u64, u64)>>,
    /// For each WAL ID, the last sequence number applied to the sealed generation.
    sealed_sequences: RefCell<Vec<(u64, u64)>>,
    unsaved_deletes: RefCell<Option<Box<UnsavedDeletes>>>,
    /// Loaded on first use.
    files: RefCell<Option<FileSet<D>>>,
    /// Paths of TSM files that were found without a manifest and renamed, and that have not been logged yet.
    pub(crate) orphans: RefCell<Vec<String>>,
    /// True if `files` has tombstones that a delete has yet to write to the on-disk manifest.
    is_manifest_dirty: Cell<bool>,
    /// True if a read view has been requested since startup.
    has_been_read: Cell<bool>,
    /// Held while `files` is loaded, so that only one task reads and cleans the directory.
    load_lock: LocalMutex,
    /// One bit per recent batch, set if it arrived after a batch with newer timestamps. The lowest bit is the
    /// most recent batch.
    late_history: Cell<u16>,
    /// Set while the sealed generation still accepts late rows.
    late_window: Cell<Option<LateWindow>>,
    /// The time of the last write. Zero until the first write or until the background task starts the idle
    /// timer.
    pub(crate) written_at_ns: Cell<u64>,
    pub(crate) pauses: Cell<Pauses>,
    /// Bytes of rows that were snapshotted to free memory or WAL space since the last snapshot due to
    /// idleness.
    pub(crate) spilled_bytes: Cell<u64>,
    /// Set once anti-entropy has asked for a digest.
    pub(crate) range_writes: RefCell<Option<Box<RangeWrites>>>,
    /// True if the files may need compaction.
    needs_planning: Cell<bool>,
    /// `None` if the shard belongs to no store.
    work_list: Option<work_list::WorkListLink<D>>,
    /// The current estimate of how many files fit in a compaction's memory.
    pub(crate) merge_files_max: Cell<usize>,
    pub(crate) is_dropped: Cell<bool>,
    /// Set if the node has peers, so that batches may arrive late or not at all.
    replica: OnceCell<Box<RefCell<Replica>>>,
    /// The cache size currently charged to the memory pools.
    pub(crate) charged_size: Cell<CacheSize>,
    pub(crate) writes: Cell<ShardWrites>,
    /// Shared by the shards of a database once its statistics have been collected.
    pub(crate) measurement_tally: Cell<Option<Rc<MeasurementTally>>>,
}

/// An immutable snapshot of a shard's files and tombstones. Cheap to clone.
pub(crate) struct FileSet<D: Disk> {
    pub(crate) manifest: Rc<Manifest>,
    /// Oldest first, as in the manifest.
    pub files: Rc<Vec<Rc<ShardFile<D>>>>,
    pub tombstones: Rc<Vec<Rc<Tombstone>>>,
    memory: Rc<ShardMemory>,
}

impl<D: Disk> Clone for FileSet<D> {
    fn clone(&self) -> Self {
        Self {
            manifest: self.manifest.clone(),
            files: self.files.clone(),
            tombstones: self.tombstones.clone(),
            memory: self.memory.clone(),
        }
    }
}

/// The period after sealing during which late rows still go to the sealed generation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct LateWindow {
    /// The newest timestamp when the generation was sealed. Rows up to this time count as late.
    time_max: i64,
    /// The number of batches until the window closes.
    batches_left: u32,
}

/// A WAL record whose entries may not all have been applied to the caches yet.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PartialRecord {
    pub wal_id: u64,
    pub sequence: u64,
    /// The minimum version of its entries, if they have versions.
    pub version_min: Option<Version>,
}

/// The length of a late window in batches. By then, the requests that other cores were parsing when the
/// generation was sealed should have arrived.
const LATE_WINDOW_BATCHES: u32 = u16::BITS;

/// A consistent read view of one shard for scans.
pub struct ShardReadView<D: Disk> {
    pub shard: ShardRef,
    /// Oldest first. Use [`ShardFile::reader`] to open a file.
    pub files: Rc<Vec<Rc<ShardFile<D>>>>,
    pub tombstones: Rc<Vec<Rc<Tombstone>>>,
    /// Newer than all files.
    pub cache: CacheView,
}

impl<D: Disk> ShardReadView<D> {
    /// Returns the masks that apply to a series in a file.
    pub fn masks(&self, file: &ShardFile<D>, key: &[u8]) -> Vec<Mask> {
        masks(&self.tombstones, file.entry.id, key).collect()
    }
}

impl<D: Disk> FileSet<D> {
    /// Builds the file set for a manifest. Handles in `previous` are reused, so open files stay open.
    pub(crate) fn new(
        mut manifest: Manifest,
        previous: &[Rc<ShardFile<D>>],
        disk: &D,
        dir: &str,
        cache: &Rc<BlockCache>,
    ) -> Result<Self> {
        if manifest.files.iter().all(|file| file.versions.is_none()) {
            // A file's `floor` is the lower bound for the versions that it omits, which only matters when
            // some file stores versions.
            manifest.files.iter_mut().for_each(|file| file.floor = Version::default());
        }
        let files = manifest
            .files
            .iter()
            .map(|entry| match previous.iter().find(|file| file.entry.id == entry.id) {
                Some(file) if file.entry == *entry => file.clone(),
                Some(file) => Rc::new(file.with_entry(*entry)),
                None => Rc::new(ShardFile::new(disk, dir, *entry, cache)),
            })
            .collect();
        let tombstones = Rc::new(manifest.compile_tombstones()?);
        manifest.files.shrink_to_fit();
        manifest.tombstones.shrink_to_fit();
        let memory = Rc::new(ShardMemory::new(&manifest, &tombstones, cache));
        Ok(Self { manifest: Rc::new(manifest), files: Rc::new(files), tombstones, memory })
    }

    /// Returns the compaction planner's input. Row versions below `watermark` are no longer needed. A file
    /// that stores versions, all of them below `watermark`, counts as having one more tombstone, so that the
    /// planner rewrites it.
    pub(crate) fn summaries(&self, watermark: Version) -> Vec<FileSummary> {
        let masks = |id| self.tombstones.iter().filter(move |tombstone| tombstone.masks_file(id)).count();
        let files = self.manifest.files.iter();
        files
            .map(|file| FileSummary {
                level: file.level,
                bytes: file.bytes,
                cleanup_count: masks(file.id) + usize::from(file.has_versions_before(watermark)),
            })
            .collect()
    }

    /// Returns whether any file has row versions.
    pub(crate) fn has_versions(&self) -> bool {
        self.manifest.files.iter().any(|file| file.versions.is_some())
    }
}

impl<D: Disk> Shard<D> {
    pub(crate) fn new(shard: ShardRef) -> Self {
        Self {
            id: shard.shard,
            group: shard.group,
            dir: format!("data/{}/{}", shard.group, shard.shard),
            cache: RefCell::new(CacheView::new()),
            reorder_buffer: RefCell::default(),
            hot_sequences: RefCell::default(),
            sealed_sequences: RefCell::default(),
            unsaved_deletes: RefCell::default(),
            files: RefCell::new(None),
            orphans: RefCell::default(),
            is_manifest_dirty: Cell::new(false),
            has_been_read: Cell::new(false),
            load_lock: LocalMutex::new(),
            late_history: Cell::new(0),
            late_window: Cell::new(None),
            written_at_ns: Cell::new(0),
            pauses: Cell::default(),
            spilled_bytes: Cell::new(0),
            range_writes: RefCell::default(),
            needs_planning: Cell::new(true),
            work_list: None,
            merge_files_max: Cell::new(COMPACTION_FILES_MAX),
            is_dropped: Cell::new(false),
            replica: OnceCell::new(),
            charged_size: Cell::default(),
            writes: Cell::default(),
            measurement_tally: Cell::default(),
        }
    }

    /// Returns the path of the TSM file with this ID.
    pub(crate) fn path(&self, id: u64) -> String {
        format!("{}/{}", self.dir, file_name(id))
    }

    /// Returns the temporary path for a file that is being received. Leftover files are removed at startup.
    pub(crate) fn incoming_path(&self, upload_id: u64) -> String {
        format!("{}.{upload_id:016x}", self.path(0))
    }

    pub(crate) fn reference(&self) -> ShardRef {
        ShardRef { shard: self.id, group: self.group }
    }

    /// Starts tracking coverage, unless it is tracked already.
    pub(crate) fn enable_replication(&self, log: &Rc<ChangeLog>) {
        self.replica.get_or_init(|| {
            let mut replica = Replica::new(self.id, Rc::clone(log));
            if let Some(file_set) = self.loaded_files() {
                replica.load(&file_set.manifest, false);
            }
            if self.needs_snapshot() {
                replica.add_standalone_rows();
            }
            Box::new(RefCell::new(replica))
        });
    }

    /// Returns the replication state, or `None` on a node without peers.
    pub(crate) fn replica(&self) -> Option<Ref<'_, Replica>> {
        self.replica.get().map(|replica| replica.borrow())
    }

    /// Does nothing on a node without peers.
    pub(crate) fn update_replica(&self, update: impl FnOnce(&mut Replica)) {
        if let Some(replica) = self.replica.get() {
            update(&mut replica.borrow_mut());
        }
    }

    pub(crate) fn replica_state(&self) -> ReplicaState {
        self.replica().map(|replica| replica.state().clone()).unwrap_or_default()
    }

    /// Returns the lowest HLC timestamp that may still arrive. On a node without peers, none is lower than
    /// those already stored, so the watermark is infinite.
    pub(crate) fn watermark(&self) -> u64 {
        self.replica().map_or(u64::MAX, |replica| replica.state().watermark)
    }

    /// Returns a consistent read view for a scan. See the module documentation for its guarantees.
    pub(crate) async fn view(&self, disk: &D, cache: &Rc<BlockCache>) -> Result<ShardReadView<D>> {
        self.has_been_read.set(true);
        let file_set = self.file_set(disk, cache).await?;
        // Do not await between reading the files and the cache. A snapshot moves rows from one to the other
        // atomically.
        Ok(ShardReadView {
            shard: self.reference(),
            files: file_set.files,
            tombstones: file_set.tombstones,
            cache: self.cache().for_queries(cache.clone()),
        })
    }

    /// Opens the new files in `next` ahead of time if the shard has been queried, so that queries do not have
    /// to wait for them. Errors are ignored here, because the next read reports them.
    pub(crate) async fn preopen_files(&self, next: &FileSet<D>, previous: &FileSet<D>) {
        if !self.has_been_read.get() {
            return;
        }
        let is_new =
            |file: &&Rc<ShardFile<D>>| previous.files.iter().all(|old| old.entry.id != file.entry.id);
        for file in next.files.iter().filter(is_new) {
            if let Ok(reader) = file.reader().await {
                let _ = reader.catalog().await;
            }
        }
    }

    /// Returns the shard's files. The first call reads the manifest and cleans up the files that it does not
    /// list.
    pub(crate) async fn file_set(&self, disk: &D, cache: &Rc<BlockCache>) -> Result<FileSet<D>> {
        if let Some(file_set) = self.files.borrow().as_ref() {
            return Ok(file_set.clone());
        }
        let _guard = self.load_lock.lock().await;
        if let Some(file_set) = self.files.borrow().as_ref() {
            return Ok(file_set.clone());
        }
        let entries = disk.list(&self.dir).await?;
        let manifest = Manifest::read(disk, &self.dir, &entries).await?;
        *self.orphans.borrow_mut() = remove_leftovers(disk, &self.dir, &entries, &manifest).await?;
        let file_set = FileSet::new(manifest, &[], disk, &self.dir, cache)?;
        self.update_replica(|replica| replica.load(&file_set.manifest, false));
        *self.files.borrow_mut() = Some(file_set.clone());
        Ok(file_set)
    }

    /// Returns the files if the manifest has already been loaded.
    pub(crate) fn loaded_files(&self) -> Option<FileSet<D>> {
        self.files.borrow().clone()
    }

    /// Returns whether a read view or a shard transfer refers to any of the files.
    pub(crate) fn has_shared_files(&self) -> bool {
        let is_shared = |file_set: &FileSet<D>| {
            Rc::strong_count(&file_set.files) > 1 || file_set.files.iter().any(ShardFile::is_shared)
        };
        self.files.borrow().as_ref().is_some_and(is_shared)
    }

    /// Flushes the reorder buffer and returns the caches.
    pub(crate) fn cache(&self) -> CacheView {
        self.reorder_buffer.borrow_mut().record_read();
        self.flush_reorder_buffer();
        self.cache.borrow().clone()
    }

    /// Returns the number of series that have, or recently had, rows in the caches.
    pub(crate) fn active_series(&self) -> u64 {
        self.cache.borrow().index().borrow().len() as u64
    }

    /// Returns the size of the caches, including the bytes in the reorder buffer.
    pub(crate) fn cache_size(&self) -> CacheSize {
        let mut size = self.cache.borrow().size();
        size.row_bytes += self.reorder_buffer.borrow().bytes();
        size
    }

    /// Inserts a batch into the hot generation. Also returns whether it may have added new series, fields or
    /// tag keys.
    pub(crate) fn insert(&self, batch: &Batch, wal_id: u64, sequence: u64) -> (InsertCounts, bool) {
        self.flush_reorder_buffer();
        let positions = self.register_batch(batch, wal_id, sequence);
        self.apply_batch(batch, &positions)
    }

    /// Inserts a batch like [`insert`](Self::insert), but may hold it in the reorder buffer if recent batches
    /// arrived late. A buffered batch enters the cache after more batches arrive or before the next read.
    pub(crate) fn insert_in_order(&self, batch: Batch, wal_id: u64, sequence: u64) -> (InsertCounts, bool) {
        let positions = self.register_batch(&batch, wal_id, sequence);
        let resolved = ResolvedBatch { batch, positions };
        if self.late_history.get() == 0
            || !self.reorder_buffer.borrow_mut().try_admit(&resolved, &self.cache.borrow())
        {
            self.flush_reorder_buffer();
            return self.apply_batch(&resolved.batch, &resolved.positions);
        }
        let inserted = resolved.insert_counts();
        let first = self.reorder_buffer.borrow_mut().add(resolved);
        if let Some(ResolvedBatch { batch, positions }) = first {
            self.apply_batch(&batch, &positions);
        }
        (inserted, false)
    }

    /// Records a batch's WAL sequence number and whether it is late, and resolves its series and row layouts
    /// in the index.
    fn register_batch(&self, batch: &Batch, wal_id: u64, sequence: u64) -> BatchPositions {
        self.unsaved_deletes.take();
        self.record_sequence(wal_id, sequence);
        self.range_writes.borrow_mut().iter_mut().for_each(|writes| writes.record(batch.times()));
        let cache = self.cache.borrow();
        let newest = self
            .reorder_buffer
            .borrow()
            .time_max()
            .max(cache.hot.borrow().time_range().end.saturating_sub(1));
        self.late_history.set(self.late_history.get() << 1 | u16::from(batch.times().1 < newest));
        BatchPositions::resolve(&mut cache.index.borrow_mut(), batch)
    }

    /// Moves all batches from the reorder buffer into the cache.
    fn flush_reorder_buffer(&self) {
        let batches = self.reorder_buffer.borrow_mut().take();
        for ResolvedBatch { batch, positions } in batches {
            self.apply_batch(&batch, &positions);
        }
    }

    /// Inserts a batch into the hot generation, and its late rows into the sealed one while that accepts
    /// them. Also returns whether the batch may have added new series, fields or tag keys.
    fn apply_batch(&self, batch: &Batch, positions: &BatchPositions) -> (InsertCounts, bool) {
        let cache = self.cache.borrow();
        let mut index = cache.index.borrow_mut();
        let mut hot = cache.hot.borrow_mut();
        let tracks_versions = self.tracks_versions();
        if tracks_versions {
            hot.track_versions();
        }
        let late_window = self.late_window.get();
        let late_until = late_window.map(|late_window| late_window.time_max);
        let mut inserted = hot.insert_filtered(batch, positions, TimeFilter { late_until, is_late: false });
        // Each generation starts empty, so a series that is new to the generation usually has rows in files
        // already. Only the index knows whether the series is new to the shard.
        let mut is_new = false;
        let mut mark_seen = |FirstSeen { series, marker_series, layouts }| {
            marker_series.into_iter().for_each(|position| is_new |= index.mark_marker_series_seen(position));
            series.into_iter().for_each(|position| is_new |= index.mark_series_seen(position));
            layouts.into_iter().for_each(|position| is_new |= index.mark_layout_seen(position));
        };
        mark_seen(hot.take_first_seen());
        if let Some((late_window, sealed)) = late_window.zip(cache.sealed.as_ref()) {
            let mut sealed = sealed.borrow_mut();
            if tracks_versions {
                sealed.track_versions();
            }
            inserted += sealed.insert_filtered(batch, positions, TimeFilter { late_until, is_late: true });
            mark_seen(sealed.take_first_seen());
            let batches = late_window.batches_left.saturating_sub(1);
            let is_open = batches > 0 && inserted.dropped == 0;
            self.late_window.set(is_open.then_some(LateWindow { batches_left: batches, ..late_window }));
        }
        (inserted, is_new)
    }

    /// Returns whether incoming rows need versions to resolve conflicts with other rows.
    fn tracks_versions(&self) -> bool {
        self.replica.get().is_some() || self.files.borrow().as_ref().is_some_and(FileSet::has_versions)
    }

    /// Returns the minimum version in the hot generation, or in both if `with_sealed` is set. Returns `None`
    /// if versions are not tracked.
    pub(crate) fn version_min(&self, with_sealed: bool) -> Option<Version> {
        if self.replica.get().is_some() {
            self.flush_reorder_buffer();
        }
        self.cache.borrow().version_min(with_sealed)
    }

    /// Returns the maximum version in the sealed generation, if versions are tracked.
    pub(crate) fn sealed_version_max(&self) -> Option<Version> {
        let cache = self.cache.borrow();
        let versions = cache.sealed.as_ref().and_then(|sealed| sealed.borrow().tracked_version_range());
        versions.map(|(_, max)| max)
    }

    /// Returns the deletes that are newer than `version`, and so apply to late rows with that version.
    pub(crate) fn deletes_newer_than(&self, version: Version) -> Vec<Rc<Tombstone>> {
        let files = self.files.borrow();
        let all = files.iter().flat_map(|file_set| file_set.tombstones.iter());
        all.filter(|delete| delete.predicate.before.is_some_and(|before| before > version)).cloned().collect()
    }

    /// Forgets which series, fields and tag keys have been seen. A delete may have removed them, so they must
    /// count as new when they are written again.
    pub(crate) fn reset_seen(&self) {
        self.cache.borrow().index.borrow_mut().clear_seen();
    }

    pub(crate) fn record_write_time(&self, now_ns: u64) {
        let previous_ns = self.written_at_ns.replace(now_ns);
        if previous_ns > 0 {
            self.pauses.update(|pauses| pauses.after_write(previous_ns, now_ns));
        }
    }

    /// Adds a written batch to the write statistics.
    pub(crate) fn record_write(&self, inserted: InsertCounts) {
        let mut writes = self.writes.get();
        writes.batches += 1;
        writes.points += inserted.rows;
        writes.values += inserted.values;
        writes.points_cache_full += inserted.dropped;
        self.writes.set(writes);
    }

    /// Counts rows that were rejected because of a field type conflict.
    pub(crate) fn count_rejected(&self, rows: u64) {
        let writes = self.writes.get();
        self.writes.set(ShardWrites { points_dropped: writes.points_dropped + rows, ..writes });
    }

    /// Records that a WAL entry has been applied to the hot generation.
    pub(crate) fn record_sequence(&self, wal_id: u64, sequence: u64) {
        self.join_work_list();
        advance_sequence(&mut self.hot_sequences.borrow_mut(), wal_id, sequence);
    }

    /// Returns whether there are rows or applied WAL entries that the manifest does not cover.
    pub(crate) fn needs_snapshot(&self) -> bool {
        self.cache.borrow().sealed.is_some() || !self.hot_sequences.borrow().is_empty()
    }

    /// Returns whether any cached rows are durable only in another core's WAL.
    pub(crate) fn has_rows_of_other_wals(&self, local_wal_id: u64) -> bool {
        let is_other = |sequences: &RefCell<Vec<(u64, u64)>>| {
            sequences.borrow().iter().any(|(wal_id, _)| *wal_id != local_wal_id)
        };
        is_other(&self.hot_sequences) || is_other(&self.sealed_sequences)
    }

    /// Seals the hot generation and starts a new one, unless a sealed generation already exists. The sealed
    /// generation accepts no more rows. The sequence number of `partial_record` is assigned to the new
    /// generation, so that the snapshot does not mark that WAL record as flushed.
    pub(crate) fn seal(&self, partial_record: Option<PartialRecord>) {
        self.begin_generation(partial_record);
        self.late_window.set(None);
    }

    /// Seals like [`seal`](Self::seal), but if recent batches arrived late, the sealed generation briefly
    /// keeps accepting rows up to its newest timestamp.
    ///
    /// Cores parse requests concurrently, so a request can overtake an earlier one. If the late rows went to
    /// the next file, compaction would have to re-encode the overlapping blocks of both files.
    ///
    /// A late batch may be split between the two generations. Its WAL entry is attributed to the new one, so
    /// that the entry is retained until all of its rows are in files.
    pub(crate) fn seal_with_late_window(&self, partial_record: Option<PartialRecord>) {
        self.flush_reorder_buffer();
        let newest = self.cache.borrow().hot.borrow().time_range().end.saturating_sub(1);
        if self.begin_generation(partial_record) && self.late_history.get() != 0 {
            self.late_window.set(Some(LateWindow { time_max: newest, batches_left: LATE_WINDOW_BATCHES }));
        }
    }

    /// Returns whether the sealed generation still accepts late rows.
    pub(crate) fn accepts_late_rows(&self) -> bool {
        self.late_window.get().is_some()
    }

    /// Seals the hot generation and starts a new one. Returns false if a sealed generation already exists.
    fn begin_generation(&self, partial_record: Option<PartialRecord>) -> bool {
        self.flush_reorder_buffer();
        let mut cache = self.cache.borrow_mut();
        if cache.sealed.is_some() {
            return false;
        }
        self.unsaved_deletes.take();
        cache.sealed = Some(std::mem::take(&mut cache.hot));
        self.update_replica(Replica::seal);
        let mut sealed = std::mem::take(&mut *self.hot_sequences.borrow_mut());
        if let Some(PartialRecord { wal_id, sequence, version_min }) = partial_record
            && let Some((_, last_sequence)) = sealed.iter_mut().find(|entry| **entry == (wal_id, sequence))
        {
            *last_sequence = sequence - 1;
            self.record_sequence(wal_id, sequence);
            if let Some(version) = version_min.filter(|_| self.tracks_versions()) {
                cache.hot.borrow_mut().expect_version(version);
            }
        }
        *self.sealed_sequences.borrow_mut() = sealed;
        self.join_work_list();
        true
    }

    /// Returns the last sequence number that the sealed generation contains for each WAL ID.
    pub(crate) fn sealed_sequences(&self) -> Vec<(u64, u64)> {
        self.sealed_sequences.borrow().clone()
    }

    /// Returns whether a delete has yet to write the in-memory manifest to disk.
    pub(crate) fn is_manifest_dirty(&self) -> bool {
        self.is_manifest_dirty.get()
    }

    /// Replaces the in-memory file set without writing the manifest, for example to apply or roll back
    /// tombstones.
    pub(crate) fn set_files(&self, file_set: FileSet<D>, is_dirty: bool) {
        if is_dirty {
            self.reset_seen();
        }
        *self.files.borrow_mut() = Some(file_set);
        self.is_manifest_dirty.set(is_dirty);
    }

    /// Installs the file set of a newly committed manifest. If `is_snapshotted` is set, the files contain the
    /// sealed generation, which is then dropped.
    pub(crate) fn install_committed(&self, file_set: FileSet<D>, is_snapshotted: bool) {
        self.flush_reorder_buffer();
        self.update_replica(|replica| replica.load(&file_set.manifest, is_snapshotted));
        let memory = file_set.memory.clone();
        self.set_files(file_set, false);
        if is_snapshotted {
            self.sealed_sequences.take();
            let mut cache = self.cache.borrow_mut();
            cache.sealed.take().iter().for_each(|sealed| memory.release_generation(sealed));
            let index = cache.index.clone();
            shrink_index(&mut cache);
            if !Rc::ptr_eq(&index, &cache.index) {
                memory.release_index(&index);
            }
        }
    }
}

impl<D: Disk> Drop for Shard<D> {
    fn drop(&mut self) {
        if let Some(FileSet { memory, .. }) = self.files.get_mut() {
            let cache = self.cache.get_mut();
            cache.caches().for_each(|generation| memory.release_generation(generation));
            memory.release_index(&cache.index);
        }
    }
}

/// Drops the series without rows in the hot generation from the index, if they make up at least half of it.
/// Existing read views keep the old index and generation.
fn shrink_index(cache: &mut CacheView) {
    let (live_series, indexed_series) =
        (cache.hot.borrow().series_count(), cache.index.borrow().len() as u64);
    if live_series == 0 {
        // The same series will probably be written again, so size the new index for them.
        let versions = cache.hot.borrow().tracked_version_range();
        *cache = CacheView::with_capacity(indexed_series as usize);
        if let Some((version, _)) = versions {
            cache.hot.borrow_mut().expect_version(version);
        }
        return;
    }
    if live_series * 2 > indexed_series || live_series > MOVED_SERIES_MAX || Rc::strong_count(&cache.hot) > 1
    {
        return;
    }
    let mut successor = cache.index.borrow().with_same_layouts();
    cache.hot.borrow_mut().move_to(&cache.index.borrow(), &mut successor);
    cache.index = Rc::new(RefCell::new(successor));
}

#[cfg(all(test, feature = "sim"))]
mod tests;
