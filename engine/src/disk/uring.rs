//! The disk of the io_uring backend. It uses glommio's rings and bypasses the page cache where possible.
//!
//! 1. Reads and writes use O_DIRECT. An unaligned read is widened to whole blocks and then trimmed. If the
//!    file system rejects O_DIRECT, files are buffered, with the same guarantees.
//! 2. [`OpenMode::WriteDurable`] uses O_DSYNC. A durable write then takes one io_uring operation, and in
//!    benchmarks it was no slower than a write followed by fdatasync.
//! 3. glommio's rings have no namespace operations other than open. They also have no `fsync`, which
//!    directories need because `fdatasync` may skip their changes. These calls run on the executor's blocking
//!    thread so that they never block the core.
//! 4. Polling for completions (`IORING_SETUP_IOPOLL`) is disabled; see [`UringDisk::disable_polling`].
//! 5. Durable writes are completed by a kernel thread on the CPU that issued them. A busy core must yield the
//!    CPU to that thread; see [`is_writing`].
//! 6. glommio panics if a file is removed while it is being opened for direct I/O ([`open_file`]), or if a
//!    blocking call outlives the executor ([`finish_blocking_calls`]). It also panics on some layouts of
//!    `/sys`, so files on such devices are buffered; see [`sysfs`].
//! 7. Every file operation and blocking call of glommio is [`relayed`], so that it stores only one waker.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use glommio::GlommioError;
use glommio::io::{BufferedFile, DmaBuffer, DmaFile, OpenOptions};
use hashbrown::HashMap;

use super::file_system::{
    create_and_sync_dirs, disk_error, free_bytes, ignore_not_found, list_dir, sync_dir, with_context,
};
use super::read_range::read_range;
use super::write_lock::{acquire_write_lock, try_lock};
use super::{AlignedBuffer, BLOCK_BYTES, DirEntry, Disk, DiskFile, OpenMode, Operation, sysfs};
use crate::error::{Error, Result};
use crate::task::relayed;

/// The capacity of the cache of directories with polling disabled. It is cleared when it is full.
const UNPOLLED_DIRS_MAX: usize = 16 * 1024;

thread_local! {
    static WRITES_IN_FLIGHT: Cell<usize> = const { Cell::new(0) };
    /// Set by [`finish_blocking_calls`].
    static IS_STOPPING: Cell<bool> = const { Cell::new(false) };
    /// The target of `/proc/self`, once this thread has resolved it.
    static PROC_DIRECTORY: RefCell<Option<PathBuf>> = const { RefCell::new(None) };
}

/// Waits for the executor's blocking calls to end. Calls that start later never run or return.
///
/// Call this last before the executor exits, because the blocking thread panics if it finishes a call after
/// the executor is gone.
pub async fn finish_blocking_calls() {
    IS_STOPPING.set(true);
    // There is a single blocking thread, which runs calls in order.
    relayed(glommio::executor().spawn_blocking(|| ())).await;
}

/// Never returns once [`finish_blocking_calls`] has been called. Await this before each use of the blocking
/// thread.
async fn park_if_stopping() {
    if IS_STOPPING.get() {
        std::future::pending().await
    }
}

/// Returns whether this thread has writes or syncs in flight. Kernel threads may need this CPU to complete
/// them.
pub fn is_writing() -> bool {
    WRITES_IN_FLIGHT.get() > 0
}

/// Counts a write or sync as in flight until dropped.
struct InFlightWrite;

impl InFlightWrite {
    fn begin() -> Self {
        WRITES_IN_FLIGHT.set(WRITES_IN_FLIGHT.get() + 1);
        Self
    }
}

impl Drop for InFlightWrite {
    fn drop(&mut self) {
        WRITES_IN_FLIGHT.set(WRITES_IN_FLIGHT.get() - 1);
    }
}

/// A disk rooted at a directory of the real file system. Usable only inside a glommio executor.
#[derive(Clone)]
pub struct UringDisk {
    root: Rc<Path>,
    unpolled: Rc<RefCell<UnpolledCache>>,
}

/// The device numbers and directories for which completion polling is already disabled, and whether each
/// allows direct I/O.
#[derive(Default)]
struct UnpolledCache {
    devices: BTreeMap<u64, bool>,
    dirs: HashMap<PathBuf, bool>,
}

/// An open file of a [`UringDisk`].
pub struct UringFile {
    handle: Handle,
    path: PathBuf,
}

enum Handle {
    Direct(DmaFile),
    Buffered(BufferedFile),
}

impl Handle {
    fn descriptor(&self) -> RawFd {
        match self {
            Self::Direct(file) => file.as_raw_fd(),
            Self::Buffered(file) => file.as_raw_fd(),
        }
    }
}

/// The data for one write.
enum WriteSource<'a> {
    /// Written in place.
    Shared(Rc<DmaBuffer>),
    /// Copied before it is written.
    Borrowed(&'a [u8]),
}

impl WriteSource<'_> {
    fn as_slice(&self) -> &[u8] {
        match self {
            Self::Shared(memory) => memory.as_bytes(),
            Self::Borrowed(bytes) => bytes,
        }
    }
}

impl UringDisk {
    /// Creates a disk rooted at an existing directory.
    pub fn new(root: impl Into<PathBuf>) -> Self {
        let root: PathBuf = root.into();
        Self { root: root.into(), unpolled: Rc::default() }
    }

    fn path(&self, path: &str) -> PathBuf {
        match path.trim_matches('/') {
            "" => self.root.to_path_buf(),
            path => self.root.join(path),
        }
    }

    /// Ensures that glommio does not poll the device of `dir` for completions.
    ///
    /// glommio decides once per device whether to poll, by attempting a polled read of the first file that it
    /// opens there. It mistakes EOF on an empty file for success, after which every read fails on a device
    /// that cannot be polled. Where polling does work, the core spins while an operation is in flight. To
    /// prevent both problems, this method first opens an unnamed, write-only file. glommio's test read of
    /// that file fails, so it disables polling for the device.
    ///
    /// Returns false if the device must use buffered I/O, which is never polled.
    async fn disable_polling(&self, dir: &Path) -> Result<bool> {
        if let Some(&allows_direct) = self.unpolled.borrow().dirs.get(dir) {
            return Ok(allows_direct);
        }
        let device = self.run_blocking(Operation::Open, dir, |dir| Ok(std::fs::metadata(dir)?.dev())).await?;
        let cached = self.unpolled.borrow().devices.get(&device).copied();
        let allows_direct = match cached {
            Some(allows_direct) => allows_direct,
            None => {
                self.run_blocking(Operation::Open, dir, move |_| Ok(sysfs::is_device_readable(device)))
                    .await?
            }
        };
        if allows_direct && cached.is_none() {
            self.disable_device_polling(dir).await?;
        }
        let mut unpolled = self.unpolled.borrow_mut();
        if unpolled.dirs.len() == UNPOLLED_DIRS_MAX {
            unpolled.dirs.clear();
        }
        unpolled.devices.insert(device, allows_direct);
        unpolled.dirs.insert(dir.to_path_buf(), allows_direct);
        Ok(allows_direct)
    }

    async fn disable_device_polling(&self, dir: &Path) -> Result<()> {
        let directory = relayed(BufferedFile::open(dir))
            .await
            .map_err(|error| glommio_error(Operation::Open, dir, &error))?;
        let unnamed_file =
            relayed(OpenOptions::new().write(true).tmpfile(true).dma_open(descriptor_path(&directory).await))
                .await;
        relayed(directory.close()).await.map_err(|error| glommio_error(Operation::Close, dir, &error))?;
        if let Ok(file) = unnamed_file {
            return relayed(file.close()).await.map_err(|error| glommio_error(Operation::Close, dir, &error));
        }
        // The file system does not support O_TMPFILE or O_DIRECT.
        let path = dir.join(format!("probe-{}-{}.tmp", std::process::id(), glommio::executor().id()));
        if let Ok(handle) = open_file(OpenOptions::new().write(true).create(true), &path).await {
            UringFile { handle, path: path.clone() }.close().await?;
            // A leftover empty file is harmless, so do not fail the open.
            let _ = self.run_blocking(Operation::Remove, &path, |path| std::fs::remove_file(path)).await;
        }
        Ok(())
    }

    /// Runs file system calls on the blocking thread, so that they cannot stall the core.
    pub(super) async fn run_blocking<T: Send + 'static>(
        &self,
        operation: Operation,
        path: &Path,
        operation_fn: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
    ) -> Result<T> {
        park_if_stopping().await;
        let owned = path.to_path_buf();
        let result = relayed(glommio::executor().spawn_blocking(move || operation_fn(&owned))).await;
        with_context(operation, path, result)
    }
}

impl Disk for UringDisk {
    type File = UringFile;

    async fn open(&self, path: &str, mode: OpenMode) -> Result<UringFile> {
        let path = self.path(path);
        let allows_direct = self.disable_polling(path.parent().unwrap_or(&self.root)).await?;
        let open = async |options: &OpenOptions| match allows_direct {
            true => open_file(options, &path).await,
            false => open_buffered(options, &path).await.map(Handle::Buffered),
        };
        let mut options = OpenOptions::new();
        options.read(true);
        if mode != OpenMode::Read {
            options.write(true).create(true);
        }
        if mode == OpenMode::WriteDurable {
            options.custom_flags(libc::O_DSYNC);
        }
        if mode == OpenMode::Read {
            // Background checks must not make an idle node write access times. Only a file's owner may ask.
            let handle = match open(options.custom_flags(libc::O_NOATIME)).await {
                Err(Error::Io { errno: libc::EPERM, .. }) => open(options.custom_flags(0)).await,
                opened => opened,
            };
            return Ok(UringFile { handle: handle?, path });
        }
        let handle = open(&options).await?;
        acquire_write_lock(&path, async || try_lock(handle.descriptor()), glommio::timer::sleep).await?;
        Ok(UringFile { handle, path })
    }

    async fn rename(&self, from: &str, to: &str) -> Result<()> {
        let to = self.path(to);
        self.run_blocking(Operation::Rename, &self.path(from), move |from| std::fs::rename(from, &to)).await
    }

    async fn remove_file(&self, path: &str) -> Result<()> {
        let remove = |path: &Path| ignore_not_found(std::fs::remove_file(path));
        self.run_blocking(Operation::Remove, &self.path(path), remove).await
    }

    async fn remove_dir(&self, path: &str) -> Result<()> {
        // Other cores also remove directories that this one has used, so forget them all.
        self.unpolled.borrow_mut().dirs.clear();
        let remove = |path: &Path| ignore_not_found(std::fs::remove_dir(path));
        self.run_blocking(Operation::RemoveDirectory, &self.path(path), remove).await
    }

    async fn create_dir_all(&self, path: &str) -> Result<()> {
        let root = self.root.to_path_buf();
        self.run_blocking(Operation::CreateDirectory, &self.path(path), move |path| {
            create_and_sync_dirs(path, &root)
        })
        .await
    }

    async fn sync_dir(&self, path: &str) -> Result<()> {
        self.run_blocking(Operation::SyncDirectory, &self.path(path), sync_dir).await
    }

    async fn list(&self, path: &str) -> Result<Vec<DirEntry>> {
        self.run_blocking(Operation::List, &self.path(path), list_dir).await
    }

    async fn free_bytes(&self) -> Result<u64> {
        self.run_blocking(Operation::FreeBytes, &self.root, free_bytes).await
    }
}

impl UringFile {
    /// Reads whole blocks. Returns fewer bytes only at the end of the file or on a short read.
    async fn read_blocks(&self, offset: u64, length: usize) -> Result<glommio::io::ReadResult> {
        let result = match &self.handle {
            Handle::Direct(file) => relayed(file.read_at_aligned(offset, length)).await,
            Handle::Buffered(file) => relayed(file.read_at(offset, length)).await,
        };
        result.map_err(|error| self.error(Operation::Read, &error))
    }

    /// Issues one write of whole blocks, and returns the number of bytes written.
    async fn write_part(&self, offset: u64, bytes: WriteSource<'_>) -> Result<usize> {
        let _writing = InFlightWrite::begin();
        let result = match (&self.handle, bytes) {
            (Handle::Direct(file), WriteSource::Shared(memory)) => {
                relayed(file.write_rc_at(memory, offset)).await
            }
            (Handle::Direct(file), WriteSource::Borrowed(bytes)) => {
                let mut buffer = file.alloc_dma_buffer(bytes.len());
                buffer.as_bytes_mut().copy_from_slice(bytes);
                relayed(file.write_at(buffer, offset)).await
            }
            (Handle::Buffered(file), bytes) => {
                relayed(file.write_at(bytes.as_slice().to_vec(), offset)).await
            }
        };
        result.map_err(|error| self.error(Operation::Write, &error))
    }

    fn error(&self, operation: Operation, error: &GlommioError<()>) -> Error {
        glommio_error(operation, &self.path, error)
    }
}

impl DiskFile for UringFile {
    async fn read_at(&self, offset: u64, length: usize) -> Result<Vec<u8>> {
        read_range(offset, length, |offset, length| self.read_blocks(offset, length)).await
    }

    async fn write_at(&self, offset: u64, buffer: AlignedBuffer) -> Result<AlignedBuffer> {
        let block = BLOCK_BYTES as u64;
        assert!(
            offset.is_multiple_of(block) && buffer.len().is_multiple_of(BLOCK_BYTES),
            "BUG: unaligned write"
        );
        let Some(memory) = buffer.into_shared() else { return Ok(AlignedBuffer::new()) };
        let mut written = 0;
        while written < memory.len() {
            let rest = match written {
                0 => WriteSource::Shared(memory.clone()),
                // After a short write, copy the remaining bytes to a new buffer.
                _ => WriteSource::Borrowed(&memory.as_bytes()[written..]),
            };
            let count = self.write_part(offset + written as u64, rest).await?;
            // Round a short write down to whole blocks so that the next write stays aligned. If not even one
            // block was written, a file system with smaller blocks has run out of them.
            let aligned_count = count - count % BLOCK_BYTES;
            if aligned_count == 0 {
                return Err(disk_error(
                    Operation::Write,
                    &self.path,
                    if count > 0 { libc::ENOSPC } else { libc::EIO },
                ));
            }
            written += aligned_count;
        }
        Ok(AlignedBuffer::from_shared(memory))
    }

    async fn sync(&self) -> Result<()> {
        let _writing = InFlightWrite::begin();
        let result = match &self.handle {
            Handle::Direct(file) => relayed(file.fdatasync()).await,
            Handle::Buffered(file) => relayed(file.fdatasync()).await,
        };
        result.map_err(|error| self.error(Operation::Sync, &error))
    }

    async fn length(&self) -> Result<u64> {
        // glommio's `file_size` looks up the original path, which may now refer to another file.
        // SAFETY: the handle keeps the descriptor open. Reads and writes do not use the file position.
        let end = unsafe { libc::lseek(self.handle.descriptor(), 0, libc::SEEK_END) };
        u64::try_from(end).map_err(|_| {
            disk_error(
                Operation::Length,
                &self.path,
                io::Error::last_os_error().raw_os_error().unwrap_or(libc::EIO),
            )
        })
    }

    async fn truncate(&self, length: u64) -> Result<()> {
        park_if_stopping().await;
        let result = match &self.handle {
            Handle::Direct(file) => relayed(file.truncate(length)).await,
            Handle::Buffered(file) => relayed(file.truncate(length)).await,
        };
        result.map_err(|error| self.error(Operation::Truncate, &error))
    }

    async fn close(self) -> Result<()> {
        let Self { handle, path } = self;
        let result = match handle {
            Handle::Direct(file) => relayed(file.close()).await,
            Handle::Buffered(file) => relayed(file.close()).await,
        };
        result.map_err(|error| glommio_error(Operation::Close, &path, &error))
    }
}

/// Opens a file for direct I/O if possible, and for buffered I/O otherwise.
///
/// After a direct open, glommio calls `statfs` on the path and panics if the file was removed in between. To
/// avoid this, the file is first opened buffered and then reopened through its descriptor, whose path stays
/// valid while it is open.
async fn open_file(options: &OpenOptions, path: &Path) -> Result<Handle> {
    let buffered = open_buffered(options, path).await?;
    let Ok(direct) = relayed(options.dma_open(descriptor_path(&buffered).await)).await else {
        return Ok(Handle::Buffered(buffered));
    };
    relayed(buffered.close()).await.map_err(|error| glommio_error(Operation::Close, path, &error))?;
    Ok(Handle::Direct(direct))
}

async fn open_buffered(options: &OpenOptions, path: &Path) -> Result<BufferedFile> {
    relayed(options.buffered_open(path)).await.map_err(|error| glommio_error(Operation::Open, path, &error))
}

/// Returns the path of an open file in `/proc`.
async fn descriptor_path(file: &BufferedFile) -> PathBuf {
    proc_directory().await.join(format!("fd/{}", file.as_raw_fd()))
}

/// Returns this process's directory in `/proc`. A core's first call resolves it on the blocking thread.
///
/// Before Linux 5.12, io_uring's workers cannot resolve `/proc/self` themselves. The process id is no
/// substitute, because `/proc` may belong to another PID namespace.
async fn proc_directory() -> PathBuf {
    if let Some(directory) = PROC_DIRECTORY.with_borrow(Clone::clone) {
        return directory;
    }
    park_if_stopping().await;
    let resolve = || std::fs::canonicalize("/proc/self").unwrap_or_else(|_| "/proc/self".into());
    let directory = relayed(glommio::executor().spawn_blocking(resolve)).await;
    PROC_DIRECTORY.set(Some(directory.clone()));
    directory
}

fn glommio_error(operation: Operation, path: &Path, error: &GlommioError<()>) -> Error {
    // glommio looks up the path again after an open. If that lookup fails, its error has an `ErrorKind` but
    // no errno.
    let is_missing = matches!(
        error,
        GlommioError::EnhancedIoError { source, .. } if source.kind() == io::ErrorKind::NotFound
    );
    let fallback = if is_missing { libc::ENOENT } else { libc::EIO };
    disk_error(operation, path, error.raw_os_error().unwrap_or(fallback))
}

#[cfg(test)]
pub(crate) mod tests {
    use std::time::Duration;

    use futures_lite::future::or;
    use glommio::{LocalExecutorBuilder, Placement};

    use super::*;
    use crate::disk::write_lock::WRITE_LOCK_RETRY_INTERVAL;

    /// Runs a test on a real ring in a new subdirectory of `parent`.
    fn on_disk_in<F: Future<Output = ()>>(parent: &Path, test: impl FnOnce(UringDisk) -> F) {
        let dir = tempfile::tempdir_in(parent).unwrap();
        let executor = LocalExecutorBuilder::new(Placement::Unbound).make().unwrap();
        executor.run(test(UringDisk::new(dir.path())));
    }

    pub(crate) fn on_disk<F: Future<Output = ()>>(test: impl FnOnce(UringDisk) -> F) {
        on_disk_in(&std::env::temp_dir(), test);
    }

    pub(crate) fn pattern(blocks: usize) -> AlignedBuffer {
        let mut buffer = AlignedBuffer::new();
        let bytes: Vec<u8> = (0..blocks * BLOCK_BYTES).map(|at| (at % 251) as u8).collect();
        buffer.extend_from_slice(&bytes);
        buffer
    }

    pub(crate) async fn writes_and_reads(disk: impl Disk, mode: OpenMode) {
        let file = disk.open("f", mode).await.unwrap();
        let buffer = file.write_at(0, pattern(600)).await.unwrap();
        file.sync().await.unwrap();
        let expected = buffer.as_slice();
        for (offset, length) in [(0, 4096), (1, 1), (4095, 2), (5000, 100_000), (3, 600 * 4096 - 3), (7, 0)] {
            let actual = file.read_at(offset as u64, length).await.unwrap();
            assert!(
                actual == expected[offset..offset + length],
                "wrong data in {length} bytes at offset {offset}"
            );
        }
        let tail = file.read_at(600 * 4096 - 10, 100).await.unwrap();
        assert_eq!(tail, expected[600 * 4096 - 10..]);
        assert!(file.read_at(601 * 4096, 5).await.unwrap().is_empty());
        assert_eq!(file.length().await.unwrap(), 600 * 4096);
        file.truncate(5000).await.unwrap();
        assert_eq!(file.length().await.unwrap(), 5000);
        assert_eq!(file.read_at(4090, 10_000).await.unwrap(), expected[4090..5000]);
        file.close().await.unwrap();
        let file = disk.open("f", OpenMode::Read).await.unwrap();
        assert_eq!(file.read_at(4999, 10).await.unwrap(), expected[4999..5000]);
        file.close().await.unwrap();
    }

    #[test]
    fn write_is_in_flight_until_completed_or_canceled() {
        on_disk(|disk| async move {
            let file = disk.open("f", OpenMode::WriteDurable).await.unwrap();
            assert!(!is_writing());
            let mut writing = Box::pin(file.write_at(0, pattern(1)));
            assert!(futures_lite::future::poll_once(&mut writing).await.is_none());
            assert!(is_writing());
            writing.await.unwrap();
            assert!(!is_writing());
            let mut canceled = Box::pin(file.sync());
            assert!(futures_lite::future::poll_once(&mut canceled).await.is_none());
            assert!(is_writing());
            drop(canceled);
            assert!(!is_writing());
            file.close().await.unwrap();
        });
    }

    #[test]
    fn pending_operations_can_be_polled_any_number_of_times() {
        async fn check<T>(operation: impl Future<Output = Result<T>>) -> T {
            let mut operation = std::pin::pin!(operation);
            // The executor sees no completion until this task yields.
            for _ in 0..=u16::MAX {
                assert!(futures_lite::future::poll_once(&mut operation).await.is_none());
            }
            operation.await.unwrap()
        }
        on_disk(|disk| async move {
            let file = check(disk.open("f", OpenMode::Write)).await;
            check(disk.open("f", OpenMode::Read)).await.close().await.unwrap();
            check(file.write_at(0, pattern(1))).await;
            check(file.sync()).await;
            check(file.read_at(0, 1)).await;
            check(file.truncate(0)).await;
            check(file.close()).await;
            check(disk.remove_file("f")).await;
        });
    }

    #[test]
    fn written_data_is_readable_at_any_offset() {
        on_disk(|disk| writes_and_reads(disk, OpenMode::WriteDurable));
        on_disk(|disk| writes_and_reads(disk, OpenMode::Write));
    }

    #[test]
    fn reading_does_not_update_the_access_time() {
        on_disk(|disk| async move {
            std::fs::write(disk.path("f"), "text").unwrap();
            let times = std::fs::FileTimes::new().set_accessed(std::time::UNIX_EPOCH);
            std::fs::File::open(disk.path("f")).unwrap().set_times(times).unwrap();
            let file = disk.open("f", OpenMode::Read).await.unwrap();
            assert_eq!(file.read_at(0, 4).await.unwrap(), b"text");
            file.close().await.unwrap();
            assert_eq!(std::fs::metadata(disk.path("f")).unwrap().accessed().unwrap(), std::time::UNIX_EPOCH);
        });
    }

    #[test]
    fn direct_io_is_used_where_supported() {
        use std::os::unix::fs::OpenOptionsExt;
        on_disk(|disk| async move {
            let file = disk.open("f", OpenMode::WriteDurable).await.unwrap();
            let direct =
                std::fs::File::options().read(true).custom_flags(libc::O_DIRECT).open(disk.path("f"));
            assert!(matches!(file.handle, Handle::Direct(_)) || direct.is_err());
            file.close().await.unwrap();
        });
    }

    #[test]
    fn file_system_without_direct_io_is_supported() {
        let tmpfs_dir = Path::new("/dev/shm");
        if tmpfs_dir.is_dir() {
            on_disk_in(tmpfs_dir, |disk| writes_and_reads(disk, OpenMode::WriteDurable));
        }
    }

    pub(crate) async fn changes_entries(disk: impl Disk) {
        disk.create_dir_all("a/b/c").await.unwrap();
        disk.create_dir_all("a/b/c").await.unwrap();
        let file = disk.open("a/b/one", OpenMode::Write).await.unwrap();
        file.write_at(0, pattern(1)).await.unwrap();
        file.close().await.unwrap();
        disk.rename("a/b/one", "a/b/two").await.unwrap();
        disk.sync_dir("a/b").await.unwrap();
        let dir = DirEntry { name: "c".into(), is_dir: true, length: 0 };
        let two = DirEntry { name: "two".into(), is_dir: false, length: 4096 };
        assert_eq!(disk.list("a/b").await.unwrap(), [dir.clone(), two]);
        disk.remove_file("a/b/two").await.unwrap();
        disk.remove_file("a/b/two").await.unwrap();
        assert_eq!(disk.list("a/b").await.unwrap(), [dir]);
        assert!(disk.remove_dir("a").await.is_err_and(|error| error.is_failed_removal()));
        for directory in ["a/b/c", "a/b", "a", "a"] {
            disk.remove_dir(directory).await.unwrap();
        }
        assert!(disk.list("").await.unwrap().is_empty() && disk.list("a").await.unwrap().is_empty());
        assert!(disk.free_bytes().await.unwrap() > 0);
    }

    #[test]
    fn entries_are_created_listed_renamed_and_removed() {
        on_disk(changes_entries);
    }

    #[test]
    fn open_for_writing_waits_for_the_previous_writer() {
        on_disk(|disk| async move {
            let previous = disk.open("f", OpenMode::Write).await.unwrap();
            let mut next = std::pin::pin!(disk.open("f", OpenMode::WriteDurable));
            let is_opened = or(async { next.as_mut().await.is_ok() }, async {
                glommio::timer::sleep(WRITE_LOCK_RETRY_INTERVAL * 20).await;
                false
            });
            assert!(!is_opened.await);
            disk.open("f", OpenMode::Read).await.unwrap().close().await.unwrap();
            previous.close().await.unwrap();
            next.await.unwrap();
        });
    }

    #[test]
    fn open_racing_with_removal_succeeds_or_returns_enoent() {
        on_disk(|disk| async move {
            for round in 0..200 {
                std::fs::write(disk.path("f"), b"x").unwrap();
                let mut opening = std::pin::pin!(disk.open("f", OpenMode::Read));
                // An open takes several trips through the ring. Remove the file at a different step in each
                // round.
                let mut polls = 0;
                let opened = std::future::poll_fn(|context| {
                    if polls == round % 8 {
                        std::fs::remove_file(disk.path("f")).unwrap();
                    }
                    polls += 1;
                    opening.as_mut().poll(context)
                });
                match opened.await {
                    Ok(file) => {
                        assert_eq!(file.read_at(0, 1).await.unwrap(), b"x");
                        assert_eq!(file.length().await.unwrap(), 1);
                        file.close().await.unwrap();
                    }
                    Err(error) => assert!(matches!(error, Error::Io { errno: libc::ENOENT, .. }), "{error}"),
                }
            }
        });
    }

    #[test]
    fn proc_directory_is_resolved_once_on_the_blocking_thread() {
        on_disk(|disk| async move {
            let path = disk.path("f");
            let mut options = OpenOptions::new();
            options.write(true).create(true);
            let occupy_blocking_thread = || {
                let (release, released) = std::sync::mpsc::channel::<()>();
                let call = glommio::executor().spawn_blocking(move || released.recv().is_ok());
                (release, Box::pin(call))
            };

            let (release, mut call) = occupy_blocking_thread();
            assert!(futures_lite::future::poll_once(&mut call).await.is_none());
            let mut opening = std::pin::pin!(open_file(&options, &path));
            let is_opened = or(async { opening.as_mut().await.is_ok() }, async {
                glommio::timer::sleep(Duration::from_millis(200)).await;
                false
            })
            .await;
            drop(release);
            call.await;
            assert!(!is_opened, "the first open did not use the blocking thread");
            opening.await.unwrap();

            let (release, mut call) = occupy_blocking_thread();
            assert!(futures_lite::future::poll_once(&mut call).await.is_none());
            open_file(&options, &path).await.unwrap();
            drop(release);
            call.await;
        });
    }

    #[test]
    fn missing_file_error_has_path_and_errno() {
        on_disk(|disk| async move {
            match disk.open("nothing", OpenMode::Read).await {
                Err(Error::Io { operation: Operation::Open, path, errno: libc::ENOENT }) => {
                    assert!(path.ends_with("nothing"))
                }
                other => panic!("{:?}", other.err()),
            }
            let renamed = disk.rename("nothing", "x").await;
            assert!(matches!(
                renamed,
                Err(Error::Io { operation: Operation::Rename, errno: libc::ENOENT, .. })
            ));
            assert!(disk.sync_dir("nowhere").await.is_err());
        });
    }
}
