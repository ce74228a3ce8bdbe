//! A [`Disk`] that uses blocking system calls, for sequential tools that run without an executor. The server
//! uses [`system`](super::system).

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use super::file_system::{create_root, free_bytes, ignore_not_found, list_dir, sync_dir, with_context};
use super::overlay::OverlayDisk;
use super::{AlignedBuffer, DirEntry, Disk, DiskFile, OpenMode, Operation};
use crate::error::Result;

#[derive(Clone)]
pub struct BlockingDisk {
    root: Rc<Path>,
    /// If set, files under `root` are never modified; changes go to this copy-on-write overlay instead.
    overlay: Option<Rc<OverlayDisk>>,
}

pub struct BlockingFile {
    file: File,
    path: PathBuf,
}

impl BlockingDisk {
    /// Creates a disk rooted at an existing directory.
    pub fn new(root: impl Into<PathBuf>) -> Self {
        let root: PathBuf = root.into();
        Self { root: root.into(), overlay: None }
    }

    /// Returns a copy-on-write view of the same root. Changes are stored in `dir` and are visible through the
    /// view.
    pub fn with_overlay(&self, dir: impl Into<PathBuf>) -> Self {
        Self { root: Rc::clone(&self.root), overlay: Some(Rc::new(OverlayDisk::new(&self.root, dir.into()))) }
    }

    /// Returns the file system path for the root-relative `path`, which is in the overlay if the file was
    /// changed.
    fn path(&self, path: &str) -> PathBuf {
        match &self.overlay {
            None => self.root.join(path),
            Some(overlay) => overlay.resolve(path.as_ref()),
        }
    }
}

impl Disk for BlockingDisk {
    type File = BlockingFile;

    async fn open(&self, path: &str, mode: OpenMode) -> Result<BlockingFile> {
        use std::os::unix::fs::OpenOptionsExt;
        let path = match &self.overlay {
            Some(overlay) if mode != OpenMode::Read => {
                with_context(Operation::Open, path.as_ref(), overlay.copy_up(path.as_ref()))?
            }
            _ => self.path(path),
        };
        let mut options = File::options();
        match mode {
            OpenMode::Read => options.read(true),
            OpenMode::Write => options.read(true).write(true).create(true),
            OpenMode::WriteDurable => options.read(true).write(true).create(true).custom_flags(libc::O_DSYNC),
        };
        let file = with_context(Operation::Open, &path, options.open(&path))?;
        Ok(BlockingFile { file, path })
    }

    async fn rename(&self, from: &str, to: &str) -> Result<()> {
        if let Some(overlay) = &self.overlay {
            return with_context(
                Operation::Rename,
                from.as_ref(),
                overlay.rename(from.as_ref(), to.as_ref()),
            );
        }
        let from = self.path(from);
        with_context(Operation::Rename, &from, fs::rename(&from, self.path(to)))
    }

    async fn remove_file(&self, path: &str) -> Result<()> {
        if let Some(overlay) = &self.overlay {
            return with_context(Operation::Remove, path.as_ref(), overlay.remove(path.as_ref()));
        }
        let path = self.path(path);
        with_context(Operation::Remove, &path, ignore_not_found(fs::remove_file(&path)))
    }

    async fn remove_dir(&self, path: &str) -> Result<()> {
        if let Some(overlay) = &self.overlay {
            return with_context(Operation::Remove, path.as_ref(), overlay.remove(path.as_ref()));
        }
        let path = self.path(path);
        with_context(Operation::Remove, &path, ignore_not_found(fs::remove_dir(&path)))
    }

    async fn create_dir_all(&self, path: &str) -> Result<()> {
        if let Some(overlay) = &self.overlay {
            return with_context(
                Operation::CreateDirectory,
                path.as_ref(),
                overlay.create_dir(path.as_ref()),
            );
        }
        let path = self.path(path);
        with_context(Operation::CreateDirectory, &path, create_root(&path))
    }

    async fn sync_dir(&self, path: &str) -> Result<()> {
        if self.overlay.is_some() {
            // Overlay changes do not need to be durable.
            return Ok(());
        }
        let path = self.path(path);
        with_context(Operation::Sync, &path, sync_dir(&path))
    }

    async fn list(&self, path: &str) -> Result<Vec<DirEntry>> {
        let listed = match &self.overlay {
            None => list_dir(&self.path(path)),
            Some(overlay) => overlay.list(path.as_ref()),
        };
        with_context(Operation::List, &self.root.join(path), listed)
    }

    async fn free_bytes(&self) -> Result<u64> {
        let dir = self.overlay.as_ref().map_or(&*self.root, |overlay| overlay.changes_dir());
        with_context(Operation::FreeBytes, dir, free_bytes(dir))
    }
}

impl DiskFile for BlockingFile {
    async fn read_at(&self, offset: u64, length: usize) -> Result<Vec<u8>> {
        let remaining = self.length().await?.saturating_sub(offset);
        let mut bytes = vec![0; length.min(usize::try_from(remaining).unwrap_or(usize::MAX))];
        with_context(Operation::Read, &self.path, self.file.read_exact_at(&mut bytes, offset))?;
        Ok(bytes)
    }

    async fn write_at(&self, offset: u64, buffer: AlignedBuffer) -> Result<AlignedBuffer> {
        with_context(Operation::Write, &self.path, self.file.write_all_at(buffer.as_slice(), offset))?;
        Ok(buffer)
    }

    async fn sync(&self) -> Result<()> {
        with_context(Operation::Sync, &self.path, self.file.sync_all())
    }

    async fn length(&self) -> Result<u64> {
        with_context(Operation::Length, &self.path, self.file.metadata().map(|metadata| metadata.len()))
    }

    async fn truncate(&self, length: u64) -> Result<()> {
        with_context(Operation::Truncate, &self.path, self.file.set_len(length))
    }

    async fn close(self) -> Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use futures_lite::future::block_on;
    use tidemark_model::FieldType;

    use super::*;
    use crate::codec::Encodings;
    use crate::data::{Column, ColumnData, Version};
    use crate::tsm::{BlockCache, ColumnSelection, TsmReader, TsmWriter};

    #[test]
    fn file_round_trips_without_an_executor() {
        let dir = tempfile::tempdir().expect("failed to create temp dir");
        let disk = BlockingDisk::new(dir.path());
        block_on(async {
            disk.create_dir_all("a/b").await.expect("failed to create directory");
            let mut writer =
                TsmWriter::create(&disk, "a/b/1.tsm", Encodings::HOT).await.expect("failed to create writer");
            writer.begin_series(b"m").expect("series is out of order");
            let field = writer.intern_field(b"v", FieldType::Integer);
            let column = Column { data: ColumnData::Integer(vec![7, 8]), present: None };
            writer.write_rows(&[1, 2], &[(field, &column)]).await.expect("write failed");
            writer
                .finish(Version::default(), Version::default())
                .await
                .expect("failed to finish file")
                .expect("file is empty");
            assert_eq!(disk.list("a/b").await.expect("list failed").len(), 1);
            let reader = TsmReader::open(&disk, "a/b/1.tsm", BlockCache::new(0)).await.expect("open failed");
            let series =
                reader.uncached_cursor().next().await.expect("read failed").expect("file has no series");
            let rows = reader.read_block(&series.blocks[0], ColumnSelection::All).await.expect("read failed");
            assert_eq!((rows.times, rows.columns), (vec![1, 2], vec![(field, column)]));
        });
    }
}
