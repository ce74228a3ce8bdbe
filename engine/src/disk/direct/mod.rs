//! A core's access to the file system, which bypasses the page cache where possible.
//!
//! 1. Reads and writes use O_DIRECT. If the file system rejects it, files are buffered, with the same
//!    guarantees.
//! 2. [`OpenMode::WriteDurable`] uses O_DSYNC. A durable write is then one operation, and in benchmarks it
//!    was no slower than a write followed by fdatasync.
//! 3. Reads, writes and syncs go through the core's ring if it has one. All other calls, and all calls of a
//!    core without a ring, block one of its [`IoThreads`].

mod file;
#[cfg(test)]
pub(crate) mod tests;

use std::fs::File;
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use tidemark_ring::Ring;

use super::file_system::{
    create_and_sync_dirs, free_bytes, ignore_not_found, list_dir, sync_dir, with_context,
};
use super::io_threads::{IoClass, IoThreads};
use super::{DirEntry, Disk, OpenMode, Operation};
use crate::error::Result;

pub use file::DirectFile;

/// A disk rooted at a directory of the real file system.
#[derive(Clone)]
pub struct DirectDisk {
    root: Rc<Path>,
    threads: Rc<IoThreads>,
    ring: Option<Rc<Ring>>,
}

impl DirectDisk {
    /// Creates a disk for the calling core.
    pub(super) fn new(root: PathBuf) -> Self {
        let threads = IoThreads::current().expect("BUG: the thread has no file I/O threads");
        Self { root: root.into(), threads, ring: Ring::current() }
    }

    fn path(&self, path: &str) -> PathBuf {
        match path.trim_matches('/') {
            "" => self.root.to_path_buf(),
            path => self.root.join(path),
        }
    }

    pub(super) async fn run_blocking<T: Send + 'static>(
        &self,
        operation: Operation,
        path: &Path,
        call: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
    ) -> Result<T> {
        self.run(IoClass::Namespace, operation, path, call).await
    }

    async fn run<T: Send + 'static>(
        &self,
        class: IoClass,
        operation: Operation,
        path: &Path,
        call: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
    ) -> Result<T> {
        let owned = path.to_path_buf();
        with_context(operation, path, self.threads.run(class, move || call(&owned)).await)
    }
}

impl Disk for DirectDisk {
    type File = DirectFile;

    async fn open(&self, path: &str, mode: OpenMode) -> Result<DirectFile> {
        let path = self.path(path);
        let class = match mode {
            OpenMode::Read => IoClass::Read,
            OpenMode::Write => IoClass::Bulk,
            OpenMode::WriteDurable => IoClass::Durable,
        };
        let file = self.run(class, Operation::Open, &path, move |path| open_file(path, mode)).await?;
        let file = DirectFile::new(self, file, path, class);
        if mode != OpenMode::Read {
            file.lock().await?;
        }
        Ok(file)
    }

    async fn rename(&self, from: &str, to: &str) -> Result<()> {
        let to = self.path(to);
        self.run(IoClass::Namespace, Operation::Rename, &self.path(from), move |from| {
            std::fs::rename(from, &to)
        })
        .await
    }

    async fn remove_file(&self, path: &str) -> Result<()> {
        let remove = |path: &Path| ignore_not_found(std::fs::remove_file(path));
        self.run(IoClass::Namespace, Operation::Remove, &self.path(path), remove).await
    }

    async fn remove_dir(&self, path: &str) -> Result<()> {
        let remove = |path: &Path| ignore_not_found(std::fs::remove_dir(path));
        self.run(IoClass::Namespace, Operation::RemoveDirectory, &self.path(path), remove).await
    }

    async fn create_dir_all(&self, path: &str) -> Result<()> {
        let root = self.root.to_path_buf();
        self.run(IoClass::Namespace, Operation::CreateDirectory, &self.path(path), move |path| {
            create_and_sync_dirs(path, &root)
        })
        .await
    }

    async fn sync_dir(&self, path: &str) -> Result<()> {
        self.run(IoClass::Durable, Operation::SyncDirectory, &self.path(path), sync_dir).await
    }

    async fn list(&self, path: &str) -> Result<Vec<DirEntry>> {
        self.run(IoClass::Namespace, Operation::List, &self.path(path), list_dir).await
    }

    async fn free_bytes(&self) -> Result<u64> {
        self.run(IoClass::Namespace, Operation::FreeBytes, &self.root, free_bytes).await
    }
}

/// Opens a file for direct I/O if possible, and for buffered I/O otherwise.
fn open_file(path: &Path, mode: OpenMode) -> io::Result<File> {
    let mut options = File::options();
    options.read(true).write(mode != OpenMode::Read).create(mode != OpenMode::Read);
    let mut flags = match mode {
        // Background checks must not make an idle node write access times.
        OpenMode::Read => libc::O_DIRECT | libc::O_NOATIME,
        OpenMode::Write => libc::O_DIRECT,
        OpenMode::WriteDurable => libc::O_DIRECT | libc::O_DSYNC,
    };
    loop {
        let opened = options.custom_flags(flags).open(path);
        let rejected = match opened.as_ref().err().and_then(io::Error::raw_os_error) {
            Some(libc::EINVAL | libc::EOPNOTSUPP) => libc::O_DIRECT,
            // Only a file's owner may use this flag.
            Some(libc::EPERM) => libc::O_NOATIME,
            _ => 0,
        };
        if flags & rejected == 0 {
            return opened;
        }
        flags &= !rejected;
    }
}
