//! A [`Disk`] that uses blocking system calls, for sequential tools that run without an executor. The server
//! uses [`uring`](super::uring).

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use super::overlay::Aside;
use super::uring::{absent_is_fine, create_root, disk_error, free_bytes, list_folder, sync_folder};
use super::{AlignedBuffer, DirEntry, Disk, DiskFile, OpenMode};
use crate::error::Result;

#[derive(Clone)]
pub struct PlainDisk {
    root: Rc<Path>,
    /// If set, the root is never modified and all changes go to the overlay.
    aside: Option<Rc<Aside>>,
}

pub struct PlainFile {
    file: File,
    path: PathBuf,
}

fn told<T>(operation: &'static str, path: &Path, answer: io::Result<T>) -> Result<T> {
    answer.map_err(|error| disk_error(operation, path, error.raw_os_error().unwrap_or(libc::EIO)))
}

impl PlainDisk {
    /// Creates a disk rooted at an existing directory.
    pub fn new(root: impl Into<PathBuf>) -> Self {
        let root: PathBuf = root.into();
        Self { root: root.into(), aside: None }
    }

    /// Returns a copy-on-write view of the same root. Changes are stored in `dir` and are visible through the
    /// view.
    pub fn with_changes_in(&self, folder: impl Into<PathBuf>) -> Self {
        Self { root: Rc::clone(&self.root), aside: Some(Rc::new(Aside::new(&self.root, folder.into()))) }
    }

    /// Returns the real location of `path`.
    fn path(&self, path: &str) -> PathBuf {
        match &self.aside {
            None => self.root.join(path),
            Some(aside) => aside.find(path.as_ref()),
        }
    }
}

impl Disk for PlainDisk {
    type File = PlainFile;

    async fn open(&self, path: &str, mode: OpenMode) -> Result<PlainFile> {
        use std::os::unix::fs::OpenOptionsExt;
        let path = match &self.aside {
            Some(aside) if mode != OpenMode::Read => told("open", path.as_ref(), aside.bring(path.as_ref()))?,
            _ => self.path(path),
        };
        let mut options = File::options();
        match mode {
            OpenMode::Read => options.read(true),
            OpenMode::Write => options.read(true).write(true).create(true),
            OpenMode::WriteDurable => options.read(true).write(true).create(true).custom_flags(libc::O_DSYNC),
        };
        let file = told("open", &path, options.open(&path))?;
        Ok(PlainFile { file, path })
    }

    async fn rename(&self, from: &str, to: &str) -> Result<()> {
        if let Some(aside) = &self.aside {
            return told("rename", from.as_ref(), aside.rename(from.as_ref(), to.as_ref()));
        }
        let from = self.path(from);
        told("rename", &from, fs::rename(&from, self.path(to)))
    }

    async fn remove_file(&self, path: &str) -> Result<()> {
        if let Some(aside) = &self.aside {
            return told("remove", path.as_ref(), aside.remove(path.as_ref()));
        }
        let path = self.path(path);
        told("remove", &path, absent_is_fine(fs::remove_file(&path)))
    }

    async fn remove_dir(&self, path: &str) -> Result<()> {
        if let Some(aside) = &self.aside {
            return told("remove", path.as_ref(), aside.remove(path.as_ref()));
        }
        let path = self.path(path);
        told("remove", &path, absent_is_fine(fs::remove_dir(&path)))
    }

    async fn create_dir_all(&self, path: &str) -> Result<()> {
        if let Some(aside) = &self.aside {
            return told("create directory", path.as_ref(), aside.create_folder(path.as_ref()));
        }
        let path = self.path(path);
        told("create directory", &path, create_root(&path))
    }

    async fn sync_dir(&self, path: &str) -> Result<()> {
        if self.aside.is_some() {
            // Overlay changes do not need to be durable.
            return Ok(());
        }
        let path = self.path(path);
        told("sync", &path, sync_folder(&path))
    }

    async fn list(&self, path: &str) -> Result<Vec<DirEntry>> {
        let listed = match &self.aside {
            None => list_folder(&self.path(path)),
            Some(aside) => aside.list(path.as_ref()),
        };
        told("list", &self.root.join(path), listed)
    }

    async fn free_bytes(&self) -> Result<u64> {
        let folder = self.aside.as_ref().map_or(&*self.root, |aside| aside.folder());
        told("free bytes", folder, free_bytes(folder))
    }
}

impl DiskFile for PlainFile {
    async fn read_at(&self, offset: u64, length: usize) -> Result<Vec<u8>> {
        let left = self.length().await?.saturating_sub(offset);
        let mut bytes = vec![0; length.min(usize::try_from(left).unwrap_or(usize::MAX))];
        told("read", &self.path, self.file.read_exact_at(&mut bytes, offset))?;
        Ok(bytes)
    }

    async fn write_at(&self, offset: u64, buffer: AlignedBuffer) -> Result<AlignedBuffer> {
        told("write", &self.path, self.file.write_all_at(buffer.as_slice(), offset))?;
        Ok(buffer)
    }

    async fn sync(&self) -> Result<()> {
        told("sync", &self.path, self.file.sync_all())
    }

    async fn length(&self) -> Result<u64> {
        told("length", &self.path, self.file.metadata().map(|about| about.len()))
    }

    async fn truncate(&self, length: u64) -> Result<()> {
        told("truncate", &self.path, self.file.set_len(length))
    }

    async fn close(self) -> Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use futures_lite::future::block_on;

    use super::*;
    use crate::codec::Temperature;
    use crate::model::{Column, ColumnData, FieldType};
    use crate::tsm::{BlockCache, TsmReader, TsmWriter, Wanted};

    #[test]
    fn a_file_is_written_and_read_without_an_executor() {
        let folder = tempfile::tempdir().expect("create temp dir");
        let disk = PlainDisk::new(folder.path());
        block_on(async {
            disk.create_dir_all("a/b").await.expect("create directory");
            let mut writer =
                TsmWriter::create(&disk, "a/b/1.tsm", Temperature::Hot).await.expect("create writer");
            writer.begin_series(b"m").expect("in order");
            let field = writer.field(b"v", FieldType::Integer);
            let column = Column { data: ColumnData::Integer(vec![7, 8]), present: None };
            writer.write_rows(&[1, 2], &[(field, &column)]).await.expect("written");
            writer.finish((0, 0), (0, 0)).await.expect("finished").expect("a file");
            assert_eq!(disk.list("a/b").await.expect("listed").len(), 1);
            let reader = TsmReader::open(&disk, "a/b/1.tsm", BlockCache::new(0)).await.expect("opened");
            let series = reader.walk().next().await.expect("read").expect("a series");
            let rows = reader.read_block(&series.blocks[0], Wanted::All).await.expect("read");
            assert_eq!((rows.times, rows.columns), (vec![1, 2], vec![(field, column)]));
        });
    }
}
