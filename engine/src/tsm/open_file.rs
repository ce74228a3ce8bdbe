//! Limits the number of file descriptors that a core uses for TSM files. At the limit, a file that has not
//! been read recently is closed, and it is transparently reopened on its next read.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::{Rc, Weak};

use crate::disk::{BLOCK_BYTES, Disk, DiskFile, OpenMode};
use crate::error::Result;

/// A core's currently open files.
#[derive(Default)]
pub(crate) struct OpenFiles {
    /// `None` means unlimited.
    max: Cell<Option<usize>>,
    /// The eviction queue, oldest first. Eviction moves a recently read file to the back instead of closing
    /// it.
    open: RefCell<VecDeque<Weak<dyn ClosableFile>>>,
    reads: Cell<u64>,
    read_bytes: Cell<u64>,
}

/// A file that can be closed, independent of its `Disk` type.
trait ClosableFile {
    /// Closes the file unless it is being read or was read since the last call. Returns whether it is closed.
    fn close_if_idle(&self) -> bool;
}

/// A read-only file whose descriptor may be closed and reopened between reads.
pub(super) struct OpenFile<D: Disk> {
    disk: D,
    path: String,
    files: Rc<OpenFiles>,
    handle: Rc<Handle<D>>,
}

struct Handle<D: Disk> {
    file: RefCell<Option<Rc<D::File>>>,
    /// Set by every read and cleared by `close_if_idle`.
    is_used: Cell<bool>,
}

impl<D: Disk> ClosableFile for Handle<D> {
    fn close_if_idle(&self) -> bool {
        let mut file = self.file.borrow_mut();
        let is_reading = file.as_ref().is_some_and(|file| Rc::strong_count(file) > 1);
        if self.is_used.replace(false) || is_reading {
            return false;
        }
        *file = None;
        true
    }
}

impl std::fmt::Debug for OpenFiles {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("OpenFiles").field("max", &self.max).field("open", &self.count()).finish()
    }
}

impl OpenFiles {
    /// Sets the limit on open files. Files with a read in progress may exceed it.
    pub(crate) fn set_max(&self, max: usize) {
        self.max.set(Some(max.max(1)));
    }

    /// Returns the number of open files, including dropped ones that are still in the queue.
    pub(crate) fn count(&self) -> usize {
        self.open.borrow().len()
    }

    /// Returns the number of reads since startup, and their size in bytes, rounded to whole disk blocks.
    pub(crate) fn reads_and_bytes(&self) -> (u64, u64) {
        (self.reads.get(), self.read_bytes.get())
    }

    fn add(&self, file: Weak<dyn ClosableFile>) {
        let Some(max) = self.max.get() else { return };
        let mut open = self.open.borrow_mut();
        if open.len() == open.capacity() {
            open.retain(|file| file.strong_count() > 0);
            let spare = open.len() / 2;
            open.reserve_exact(spare);
        }
        open.push_back(file);
        // Two passes are needed, because the first may only clear the `is_used` flags.
        for _ in 0..2 * open.len() {
            if open.len() <= max {
                return;
            }
            let Some(first) = open.pop_front() else { return };
            if first.upgrade().is_some_and(|file| !file.close_if_idle()) {
                open.push_back(first);
            }
        }
    }
}

impl<D: Disk> OpenFile<D> {
    pub(crate) async fn open(disk: &D, path: &str, files: &Rc<OpenFiles>) -> Result<Self> {
        let handle = Handle { file: RefCell::default(), is_used: Cell::new(true) };
        let file =
            Self { disk: disk.clone(), path: path.to_owned(), files: files.clone(), handle: Rc::new(handle) };
        file.file().await?;
        Ok(file)
    }

    pub(crate) fn path(&self) -> &str {
        &self.path
    }

    /// Returns the descriptor, reopening the file if necessary. Concurrent callers may each open it, but only
    /// the first descriptor is retained.
    async fn file(&self) -> Result<Rc<D::File>> {
        self.handle.is_used.set(true);
        if let Some(file) = &*self.handle.file.borrow() {
            return Ok(file.clone());
        }
        let opened = Rc::new(self.disk.open(&self.path, OpenMode::Read).await?);
        let mut slot = self.handle.file.borrow_mut();
        if let Some(file) = &*slot {
            return Ok(file.clone());
        }
        *slot = Some(opened.clone());
        drop(slot);
        let handle: Rc<dyn ClosableFile> = self.handle.clone();
        self.files.add(Rc::downgrade(&handle));
        Ok(opened)
    }

    /// Closes the descriptor, unless a read is using it.
    pub(crate) async fn close(&self) {
        if let Some(file) = self.handle.file.take().and_then(Rc::into_inner) {
            // Nothing was written to it, so an error loses nothing.
            let _ = file.close().await;
        }
    }

    pub(crate) async fn length(&self) -> Result<u64> {
        self.file().await?.length().await
    }

    pub(crate) async fn read_at(&self, offset: u64, length: usize) -> Result<Vec<u8>> {
        let bytes = self.file().await?.read_at(offset, length).await?;
        let transferred = (offset as usize % BLOCK_BYTES + bytes.len()).next_multiple_of(BLOCK_BYTES);
        self.files.reads.update(|reads| reads + 1);
        self.files.read_bytes.update(|total| total + transferred as u64);
        Ok(bytes)
    }
}

#[cfg(all(test, feature = "sim"))]
mod tests {
    use futures_lite::future::block_on;

    use super::*;
    use crate::disk::sim::SimDisk;

    #[test]
    fn files_are_reopened_when_over_the_limit() {
        block_on(async {
            let (disk, open) = (SimDisk::new(1), Rc::<OpenFiles>::default());
            open.set_max(3);
            let mut files = Vec::new();
            for number in 0..20u8 {
                let path = format!("{number}");
                disk.put_file(&path, vec![number; 5_000]);
                files.push(OpenFile::open(&disk, &path, &open).await.expect("failed to open the file"));
            }
            for round in 0..3 {
                for (number, file) in files.iter().enumerate() {
                    assert_eq!(file.read_at(4_999, 1).await, Ok(vec![number as u8]), "round {round}");
                    let is_open = |file: &&OpenFile<SimDisk>| file.handle.file.borrow().is_some();
                    assert!(files.iter().filter(is_open).count() <= 3);
                }
            }
            let reading = files[7].file().await.expect("failed to reopen the file");
            for file in &files {
                file.length().await.expect("failed to get the file length");
            }
            assert!(files[7].handle.file.borrow().is_some(), "a file that is being read must stay open");
            drop(reading);
        });
    }
}
