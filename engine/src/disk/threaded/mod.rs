//! The disk of the epoll backend, which makes blocking system calls on [`IoThreads`].
//!
//! It opens files with the same flags and locks as [`uring`](super::uring), so it has the same durability. A
//! call owns its buffer and a reference to its file, which therefore stay valid if the caller is canceled.

mod pool;
#[cfg(test)]
mod tests;

use std::fs::File;
use std::io;
use std::ops::Deref;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;

use self::pool::IoClass;
use super::file_system::{
    create_and_sync_dirs, free_bytes, ignore_not_found, list_dir, sync_dir, with_context,
};
use super::read_range::read_range;
use super::write_lock::{acquire_write_lock, try_lock};
use super::{AlignedBuffer, BLOCK_BYTES, DirEntry, Disk, DiskFile, OpenMode, Operation};
use crate::error::Result;

pub use pool::IoThreads;

/// A disk rooted at a directory of the real file system.
#[derive(Clone)]
pub struct ThreadedDisk {
    root: Rc<Path>,
    threads: Rc<IoThreads>,
}

impl ThreadedDisk {
    pub(super) fn new(root: PathBuf, threads: Rc<IoThreads>) -> Self {
        Self { root: root.into(), threads }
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

impl Disk for ThreadedDisk {
    type File = ThreadedFile;

    async fn open(&self, path: &str, mode: OpenMode) -> Result<ThreadedFile> {
        let path = self.path(path);
        let class = match mode {
            OpenMode::Read => IoClass::Read,
            OpenMode::Write => IoClass::Bulk,
            OpenMode::WriteDurable => IoClass::Durable,
        };
        let file = self.run(class, Operation::Open, &path, move |path| open_file(path, mode)).await?;
        let file =
            ThreadedFile { file: Some(Arc::new(file)), path, class, threads: Rc::clone(&self.threads) };
        if mode != OpenMode::Read {
            let attempt = async || file.call(|file| try_lock(file.as_raw_fd())).await;
            let sleep = async |time| self.threads.run(IoClass::Bulk, move || std::thread::sleep(time)).await;
            acquire_write_lock(&file.path, attempt, sleep).await?;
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

/// An open file of a [`ThreadedDisk`].
pub struct ThreadedFile {
    /// `None` only while the file is being closed.
    file: Option<Arc<File>>,
    path: PathBuf,
    class: IoClass,
    threads: Rc<IoThreads>,
}

impl ThreadedFile {
    fn file(&self) -> &Arc<File> {
        self.file.as_ref().expect("BUG: the file is closed")
    }

    async fn call<T: Send + 'static>(&self, call: impl FnOnce(&File) -> T + Send + 'static) -> T {
        let file = Arc::clone(self.file());
        self.threads.run(self.class, move || call(&file)).await
    }

    async fn read_blocks(&self, offset: u64, length: usize) -> Result<Blocks> {
        // Allocate on the core, because the allocator retains freed memory separately for each thread.
        let mut buffer = AlignedBuffer::with_capacity(length);
        let read = self.call(move |file| {
            buffer.resize(length);
            let count = retry_if_interrupted(|| file.read_at(buffer.as_mut_slice(), offset))?;
            buffer.resize(count);
            Ok(Blocks(buffer))
        });
        with_context(Operation::Read, &self.path, read.await)
    }
}

impl DiskFile for ThreadedFile {
    async fn read_at(&self, offset: u64, length: usize) -> Result<Vec<u8>> {
        read_range(offset, length, |offset, length| self.read_blocks(offset, length)).await
    }

    async fn write_at(&self, offset: u64, buffer: AlignedBuffer) -> Result<AlignedBuffer> {
        assert!(
            offset.is_multiple_of(BLOCK_BYTES as u64) && buffer.len().is_multiple_of(BLOCK_BYTES),
            "BUG: unaligned write"
        );
        let write = self.call(move |file| write_blocks(file, offset, buffer.as_slice()).map(|()| buffer));
        with_context(Operation::Write, &self.path, write.await)
    }

    async fn sync(&self) -> Result<()> {
        with_context(Operation::Sync, &self.path, self.call(File::sync_data).await)
    }

    async fn length(&self) -> Result<u64> {
        with_context(
            Operation::Length,
            &self.path,
            self.call(|file| file.metadata().map(|it| it.len())).await,
        )
    }

    async fn truncate(&self, length: u64) -> Result<()> {
        with_context(Operation::Truncate, &self.path, self.call(move |file| file.set_len(length)).await)
    }

    async fn close(mut self) -> Result<()> {
        let file = self.file.take();
        self.threads.run(self.class, move || drop(file)).await;
        Ok(())
    }
}

impl Drop for ThreadedFile {
    fn drop(&mut self) {
        // Closing a removed file frees its blocks, which can be slow. This class also closes the file before
        // any later removal, which NFS and FUSE need.
        if let Some(file) = self.file.take() {
            self.threads.drop_in_background(IoClass::Namespace, file);
        }
    }
}

/// The result of an aligned read.
struct Blocks(AlignedBuffer);

impl Deref for Blocks {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        self.0.as_slice()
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

fn write_blocks(file: &File, offset: u64, bytes: &[u8]) -> io::Result<()> {
    let mut written = 0;
    while written < bytes.len() {
        let count = retry_if_interrupted(|| file.write_at(&bytes[written..], offset + written as u64))?;
        if count < BLOCK_BYTES {
            // A file system with smaller blocks writes those that it has left.
            return Err(io::Error::from_raw_os_error(if count > 0 { libc::ENOSPC } else { libc::EIO }));
        }
        // Round a short write down to whole blocks so that the next write stays aligned.
        written += count - count % BLOCK_BYTES;
    }
    Ok(())
}

fn retry_if_interrupted(mut call: impl FnMut() -> io::Result<usize>) -> io::Result<usize> {
    loop {
        match call() {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            result => return result,
        }
    }
}
