//! Shared handles to a shard's TSM files. Files are opened on first use.

use std::cell::RefCell;
use std::rc::Rc;

use crate::compact::manifest::FileEntry;
use crate::disk::Disk;
use crate::error::Result;
use crate::model::TimeRange;
use crate::tsm::{BlockCache, TsmReader};

/// A TSM file of a shard, shared by the shard and its views. After a compaction replaces the file, it stays
/// on disk until the last view is dropped.
pub struct ShardFile<D: Disk> {
    pub entry: FileEntry,
    opening: Rc<Opening<D>>,
}

/// A lazily opened reader. It is shared so that it survives changes to the file's manifest entry.
struct Opening<D: Disk> {
    path: String,
    disk: D,
    cache: Rc<BlockCache>,
    reader: RefCell<Option<TsmReader<D>>>,
}

impl<D: Disk> Drop for Opening<D> {
    fn drop(&mut self) {
        self.cache.forget_written(&self.path);
    }
}

pub(crate) const SUFFIX: &str = ".tsm";

/// Returns the name of the file with this ID within the shard directory.
pub fn file_name(id: u64) -> String {
    format!("{id:09}{SUFFIX}")
}

impl<D: Disk> ShardFile<D> {
    pub(crate) fn new(disk: &D, folder: &str, entry: FileEntry, cache: &Rc<BlockCache>) -> Self {
        let opening = Opening {
            path: format!("{folder}/{}", file_name(entry.id)),
            disk: disk.clone(),
            cache: cache.clone(),
            reader: RefCell::new(None),
        };
        Self { entry, opening: Rc::new(opening) }
    }

    /// Returns a handle to the same file with an updated manifest entry.
    pub(crate) fn with_entry(&self, entry: FileEntry) -> Self {
        Self { entry, opening: self.opening.clone() }
    }

    /// Returns a range that covers all timestamps in the file.
    pub fn time_range(&self) -> TimeRange {
        TimeRange::new(self.entry.time_min, self.entry.time_max.saturating_add(1))
    }

    /// Returns the file's reader, opening the file if necessary. Concurrent callers may each open it, but
    /// only the first reader is retained.
    pub async fn reader(&self) -> Result<TsmReader<D>> {
        let opening = &*self.opening;
        if let Some(reader) = opening.reader.borrow().as_ref() {
            return Ok(reader.clone());
        }
        let reader = TsmReader::open(&opening.disk, &opening.path, opening.cache.clone()).await?;
        Ok(opening.reader.borrow_mut().get_or_insert(reader).clone())
    }

    /// Returns the shared reader if the file is open. Otherwise opens a reader without retaining it.
    pub(crate) async fn reader_for_once(&self) -> Result<TsmReader<D>> {
        let opening = &*self.opening;
        if let Some(reader) = opening.reader.borrow().as_ref() {
            return Ok(reader.clone());
        }
        TsmReader::open(&opening.disk, &opening.path, opening.cache.clone()).await
    }

    pub fn path(&self) -> &str {
        &self.opening.path
    }

    pub fn is_open(&self) -> bool {
        self.opening.reader.borrow().is_some()
    }

    /// Returns whether anything but this handle refers to the file.
    pub(crate) fn is_shared(self: &Rc<Self>) -> bool {
        Rc::strong_count(self) > 1 || Rc::strong_count(&self.opening) > 1
    }

    /// Closes the file unless it is being read. It is reopened on demand.
    pub(crate) async fn close(&self) {
        let reader = self.opening.reader.borrow_mut().take();
        if let Some(reader) = reader {
            reader.close().await;
        }
    }
}
