//! An open file. Each operation owns its buffer and a reference to the file, which therefore stay valid if
//! the caller is canceled.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;

use tidemark_ring::Ring;

use super::DirectDisk;
use crate::disk::file_system::with_context;
use crate::disk::io_threads::{IoClass, IoThreads};
use crate::disk::read_range::read_range;
use crate::disk::write_lock::{acquire_write_lock, try_lock};
use crate::disk::{AlignedBuffer, BLOCK_BYTES, DiskFile, Operation};
use crate::error::Result;

/// An open file of a [`DirectDisk`].
pub struct DirectFile {
    handle: Rc<Handle>,
    path: PathBuf,
    class: IoClass,
    ring: Option<Rc<Ring>>,
}

/// Closes its file on a thread when it is dropped.
struct Handle {
    /// `None` only while the file is being closed.
    file: Option<Arc<File>>,
    threads: Rc<IoThreads>,
}

impl Handle {
    fn file(&self) -> &Arc<File> {
        self.file.as_ref().expect("BUG: the file is closed")
    }
}

impl AsFd for Handle {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.file().as_fd()
    }
}

impl Drop for Handle {
    fn drop(&mut self) {
        // Closing a removed file frees its blocks, which can be slow. This class also closes the file before
        // any later removal, which NFS and FUSE need.
        if let Some(file) = self.file.take() {
            self.threads.drop_in_background(IoClass::Namespace, file);
        }
    }
}

/// The result of one read or write, and its buffer.
type Transfer = (io::Result<usize>, AlignedBuffer);

impl DirectFile {
    pub(super) fn new(disk: &DirectDisk, file: File, path: PathBuf, class: IoClass) -> Self {
        let handle = Rc::new(Handle { file: Some(Arc::new(file)), threads: Rc::clone(&disk.threads) });
        Self { handle, path, class, ring: disk.ring.clone() }
    }

    /// Waits until this is the file's only writer.
    pub(super) async fn lock(&self) -> Result<()> {
        let attempt = async || self.call(|file| try_lock(file.as_raw_fd())).await;
        let sleep =
            async |time| self.handle.threads.run(IoClass::Bulk, move || std::thread::sleep(time)).await;
        acquire_write_lock(&self.path, attempt, sleep).await
    }

    /// Runs a blocking call on a thread.
    pub(super) async fn call<T: Send + 'static>(&self, call: impl FnOnce(&File) -> T + Send + 'static) -> T {
        let file = Arc::clone(self.handle.file());
        self.handle.threads.run(self.class, move || call(&file)).await
    }

    async fn read_once(&self, offset: u64, length: usize) -> Transfer {
        if let Some(ring) = &self.ring {
            return ring.read(self.handle.clone(), offset, length).await;
        }
        // Allocate on the core, because the allocator retains freed memory separately for each thread.
        let mut buffer = AlignedBuffer::with_capacity(length);
        let read = self.call(move |file| {
            buffer.resize(length);
            (file.read_at(buffer.as_mut_slice(), offset).inspect(|&count| buffer.resize(count)), buffer)
        });
        read.await
    }

    async fn read_blocks(&self, offset: u64, length: usize) -> Result<AlignedBuffer> {
        loop {
            match self.read_once(offset, length).await {
                (Err(error), _) if error.kind() == io::ErrorKind::Interrupted => {}
                (result, buffer) => return with_context(Operation::Read, &self.path, result.map(|_| buffer)),
            }
        }
    }

    /// Writes a part of `buffer` that starts `skipped` bytes in. The whole buffer belongs at `offset`.
    async fn write_once(&self, offset: u64, buffer: AlignedBuffer, skipped: usize) -> Transfer {
        let offset = offset + skipped as u64;
        match &self.ring {
            Some(ring) => ring.write(self.handle.clone(), offset, buffer, skipped).await,
            None => {
                self.call(move |file| (file.write_at(&buffer.as_slice()[skipped..], offset), buffer)).await
            }
        }
    }
}

/// Calls `write_once` with the number of bytes written so far, until that is all of `buffer`.
async fn write_all<F: Future<Output = Transfer>>(
    mut buffer: AlignedBuffer,
    mut write_once: impl FnMut(AlignedBuffer, usize) -> F,
) -> io::Result<AlignedBuffer> {
    let mut written = 0;
    while written < buffer.len() {
        let result;
        (result, buffer) = write_once(buffer, written).await;
        written += match result {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => 0,
            Err(error) => return Err(error),
            Ok(0) => return Err(io::Error::from_raw_os_error(libc::EIO)),
            // A file system with smaller blocks writes those that it has left.
            Ok(..BLOCK_BYTES) => return Err(io::Error::from_raw_os_error(libc::ENOSPC)),
            // Round a short write down to whole blocks so that the next write stays aligned.
            Ok(count) => count - count % BLOCK_BYTES,
        };
    }
    Ok(buffer)
}

impl DiskFile for DirectFile {
    async fn read_at(&self, offset: u64, length: usize) -> Result<Vec<u8>> {
        read_range(offset, length, |offset, length| self.read_blocks(offset, length)).await
    }

    async fn write_at(&self, offset: u64, buffer: AlignedBuffer) -> Result<AlignedBuffer> {
        assert!(
            offset.is_multiple_of(BLOCK_BYTES as u64) && buffer.len().is_multiple_of(BLOCK_BYTES),
            "BUG: unaligned write"
        );
        let written = write_all(buffer, |buffer, skipped| self.write_once(offset, buffer, skipped)).await;
        with_context(Operation::Write, &self.path, written)
    }

    async fn sync(&self) -> Result<()> {
        let synced = match &self.ring {
            Some(ring) => loop {
                match ring.sync_data(self.handle.clone()).await.0 {
                    Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                    result => break result.map(drop),
                }
            },
            None => self.call(File::sync_data).await,
        };
        with_context(Operation::Sync, &self.path, synced)
    }

    async fn length(&self) -> Result<u64> {
        let length = self.call(|file| file.metadata().map(|metadata| metadata.len())).await;
        with_context(Operation::Length, &self.path, length)
    }

    async fn truncate(&self, length: u64) -> Result<()> {
        with_context(Operation::Truncate, &self.path, self.call(move |file| file.set_len(length)).await)
    }

    async fn close(self) -> Result<()> {
        // If a canceled operation still uses the file, its end closes it.
        if let Some(mut handle) = Rc::into_inner(self.handle) {
            let file = handle.file.take();
            handle.threads.run(self.class, move || drop(file)).await;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use futures_lite::future::block_on;

    use super::*;

    #[test]
    fn short_and_interrupted_writes_continue_at_a_block_boundary() {
        // A negative result is an errno.
        let check = |results: &[i32], expected_starts: &[usize], expected_errno: Option<i32>| {
            let (mut buffer, mut starts) = (AlignedBuffer::new(), Vec::new());
            buffer.resize(3 * BLOCK_BYTES);
            let written = block_on(write_all(buffer, |buffer, skipped| {
                let result = results[starts.len()];
                starts.push(skipped);
                let result = usize::try_from(result).map_err(|_| io::Error::from_raw_os_error(-result));
                std::future::ready((result, buffer))
            }));
            let errno = written.err().and_then(|error| error.raw_os_error());
            assert_eq!((&starts[..], errno), (expected_starts, expected_errno));
        };
        check(&[12288], &[0], None);
        check(&[5120, -libc::EINTR, 4096, 4096], &[0, 4096, 4096, 8192], None);
        check(&[4096, 1024], &[0, 4096], Some(libc::ENOSPC));
        check(&[0], &[0], Some(libc::EIO));
        check(&[4096, -libc::EROFS], &[0, 4096], Some(libc::EROFS));
    }
}
