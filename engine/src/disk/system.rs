//! The production disk. It selects its backend at run time, so that the engine is compiled only once.

use std::path::PathBuf;

use super::threaded::{IoThreads, ThreadedDisk, ThreadedFile};
use super::uring::{UringDisk, UringFile};
use super::{AlignedBuffer, DirEntry, Disk, DiskFile, OpenMode};
use crate::error::Result;

/// A disk rooted at a directory of the real file system. Usable only on the core that created it.
#[derive(Clone)]
pub enum SystemDisk {
    Uring(UringDisk),
    Threaded(ThreadedDisk),
}

/// An open file of a [`SystemDisk`].
pub enum SystemFile {
    Uring(UringFile),
    Threaded(ThreadedFile),
}

/// Calls a method of the backend and awaits it.
macro_rules! forward {
    ($self:ident.$method:ident($($argument:ident),*)) => {
        match $self {
            Self::Uring(backend) => backend.$method($($argument),*).await,
            Self::Threaded(backend) => backend.$method($($argument),*).await,
        }
    };
}

impl SystemDisk {
    /// Creates a disk rooted at an existing directory. It uses this core's [`IoThreads`] if there are any,
    /// and io_uring otherwise.
    pub fn new(root: impl Into<PathBuf>) -> Self {
        match IoThreads::current() {
            Some(threads) => Self::Threaded(ThreadedDisk::new(root.into(), threads)),
            None => Self::Uring(UringDisk::new(root)),
        }
    }
}

impl Disk for SystemDisk {
    type File = SystemFile;

    async fn open(&self, path: &str, mode: OpenMode) -> Result<SystemFile> {
        match self {
            Self::Uring(disk) => disk.open(path, mode).await.map(SystemFile::Uring),
            Self::Threaded(disk) => disk.open(path, mode).await.map(SystemFile::Threaded),
        }
    }

    async fn rename(&self, from: &str, to: &str) -> Result<()> {
        forward!(self.rename(from, to))
    }

    async fn remove_file(&self, path: &str) -> Result<()> {
        forward!(self.remove_file(path))
    }

    async fn remove_dir(&self, path: &str) -> Result<()> {
        forward!(self.remove_dir(path))
    }

    async fn create_dir_all(&self, path: &str) -> Result<()> {
        forward!(self.create_dir_all(path))
    }

    async fn sync_dir(&self, path: &str) -> Result<()> {
        forward!(self.sync_dir(path))
    }

    async fn list(&self, path: &str) -> Result<Vec<DirEntry>> {
        forward!(self.list(path))
    }

    async fn free_bytes(&self) -> Result<u64> {
        forward!(self.free_bytes())
    }
}

impl DiskFile for SystemFile {
    async fn read_at(&self, offset: u64, length: usize) -> Result<Vec<u8>> {
        forward!(self.read_at(offset, length))
    }

    async fn write_at(&self, offset: u64, buffer: AlignedBuffer) -> Result<AlignedBuffer> {
        forward!(self.write_at(offset, buffer))
    }

    async fn sync(&self) -> Result<()> {
        forward!(self.sync())
    }

    async fn length(&self) -> Result<u64> {
        forward!(self.length())
    }

    async fn truncate(&self, length: u64) -> Result<()> {
        forward!(self.truncate(length))
    }

    async fn close(self) -> Result<()> {
        forward!(self.close())
    }
}
