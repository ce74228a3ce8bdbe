//! Shared handles to a shard's TSM files. Files are opened on first use.

use std::cell::RefCell;
use std::rc::Rc;

use tidemark_model::TimeRange;

use crate::compact::manifest::FileEntry;
use crate::disk::Disk;
use crate::error::{Error, Result};
use crate::tsm::{BlockCache, DerivedValues, TAIL_BYTES, TsmFile, TsmReader};

/// A TSM file of a shard, shared by the shard and the scans that are reading it. After a compaction replaces
/// the file, it stays on disk until the last of those scans ends.
pub struct ShardFile<D: Disk> {
    pub entry: FileEntry,
    lazy_reader: Rc<LazyReader<D>>,
}

/// A lazily opened reader. It is shared so that it survives changes to the file's manifest entry.
struct LazyReader<D: Disk> {
    path: String,
    disk: D,
    cache: Rc<BlockCache>,
    unique_id: u64,
    derived: DerivedValues,
    file: RefCell<Option<Rc<TsmFile<D>>>>,
}

impl<D: Disk> Drop for LazyReader<D> {
    fn drop(&mut self) {
        self.cache.evict_unopened_file(&self.path);
    }
}

pub(crate) const SUFFIX: &str = ".tsm";

/// Returns the name of the file with this ID within the shard directory.
pub fn file_name(id: u64) -> String {
    format!("{id:09}{SUFFIX}")
}

impl<D: Disk> ShardFile<D> {
    pub(crate) fn new(disk: &D, dir: &str, entry: FileEntry, cache: &Rc<BlockCache>) -> Self {
        let lazy_reader = LazyReader {
            path: format!("{dir}/{}", file_name(entry.id)),
            disk: disk.clone(),
            cache: cache.clone(),
            unique_id: cache.allocate_file_id(),
            derived: DerivedValues::new(cache),
            file: RefCell::new(None),
        };
        Self { entry, lazy_reader: Rc::new(lazy_reader) }
    }

    /// Returns a handle to the same file with an updated manifest entry.
    pub(crate) fn with_entry(&self, entry: FileEntry) -> Self {
        Self { entry, lazy_reader: self.lazy_reader.clone() }
    }

    /// Returns a range that covers all timestamps in the file.
    pub fn time_range(&self) -> TimeRange {
        TimeRange::new(self.entry.time_min, self.entry.time_max.saturating_add(1))
    }

    /// Returns a number that no other file of the store has had since startup.
    pub(crate) fn unique_id(&self) -> u64 {
        self.lazy_reader.unique_id
    }

    /// Returns the cached values that end with this file.
    pub(crate) fn derived(&self) -> &DerivedValues {
        &self.lazy_reader.derived
    }

    /// Returns the number of series if the file has been opened.
    pub(crate) fn series_count(&self) -> Option<u64> {
        self.lazy_reader.file.borrow().as_ref().map(|file| file.meta().series.into())
    }

    /// Returns a reader, opening the file or reading its top level again if necessary.
    pub async fn reader(&self) -> Result<TsmReader<D>> {
        match self.cached_reader() {
            Some(reader) => Ok(reader),
            None => Box::pin(self.load_reader()).await,
        }
    }

    fn cached_reader(&self) -> Option<TsmReader<D>> {
        self.lazy_reader.file.borrow().as_ref()?.cached_reader()
    }

    async fn load_reader(&self) -> Result<TsmReader<D>> {
        let LazyReader { cache, unique_id, file, .. } = &*self.lazy_reader;
        let _permit = cache.loads.enter(*unique_id, TAIL_BYTES).await;
        if let Some(reader) = self.cached_reader() {
            return Ok(reader);
        }
        let opened = file.borrow().clone();
        if let Some(opened) = opened {
            return opened.load_reader().await.map_err(|error| self.missing_as_corrupt(error));
        }
        let reader = self.open().await?;
        file.replace(Some(reader.file().clone()));
        Ok(reader)
    }

    /// Returns the shared reader if it is in memory. Otherwise opens a reader that leaves nothing cached.
    pub(crate) async fn temporary_reader(&self) -> Result<TsmReader<D>> {
        match self.cached_reader() {
            Some(reader) => Ok(reader),
            None => self.open().await,
        }
    }

    /// Opens a new reader.
    pub(crate) async fn open(&self) -> Result<TsmReader<D>> {
        let LazyReader { disk, path, cache, .. } = &*self.lazy_reader;
        TsmReader::open(disk, path, cache.clone()).await.map_err(|error| self.missing_as_corrupt(error))
    }

    /// Turns the failure to find this file into corruption, because the manifest lists it.
    pub(crate) fn missing_as_corrupt(&self, error: Error) -> Error {
        match error {
            Error::Io { errno: libc::ENOENT, .. } => self.corrupted(0, "the file is missing"),
            error => error,
        }
    }

    /// Records the file as corrupt and returns the corresponding error.
    pub(crate) fn corrupted(&self, offset: u64, description: &str) -> Error {
        self.lazy_reader.cache.record_corruption(self.path());
        Error::Corrupted { file: self.path().to_owned(), offset, what: description.to_owned() }
    }

    pub(crate) fn path(&self) -> &str {
        &self.lazy_reader.path
    }

    /// Returns whether anything but this handle refers to the file.
    pub(crate) fn is_shared(self: &Rc<Self>) -> bool {
        Rc::strong_count(self) > 1 || Rc::strong_count(&self.lazy_reader) > 1
    }

    /// Closes the file unless it is being read. It is reopened on demand.
    pub(crate) async fn close(&self) {
        if let Some(file) = self.lazy_reader.file.take() {
            file.close().await;
        }
    }
}
