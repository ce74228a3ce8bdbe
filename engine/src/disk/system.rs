//! The production disk: a [`DirectDisk`] whose handles with a [`Claim`] may use the
//! [reserve](super::reserve).

use std::io;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use super::direct::{DirectDisk, DirectFile};
use super::reserve::{Reserves, allocate_ahead};
use super::spares::SpareKind;
use super::{AlignedBuffer, BLOCK_BYTES, Claim, DirEntry, Disk, DiskFile, OpenMode, Operation};
use crate::error::{Error, Result};

/// Each further attempt releases this much more, for directories and the file system's own records.
const OVERHEAD_BYTES: u64 = 8 << 10;
/// How often a snapshot or rewrite releases space for one operation. If it fails, it is repeated later.
const BACKGROUND_RELEASES_MAX: u64 = 16;
/// The Raft log owns one to two times this much beyond its end, enough for 64 entries. Drops then succeed
/// even if another program takes whatever the reserve releases.
const LOG_AHEAD_BYTES: u64 = 256 << 10;

/// A disk rooted at a directory of the real file system. Usable only on the core that created it.
#[derive(Clone)]
pub struct SystemDisk {
    shared: Rc<Shared>,
    claim: Option<Claim>,
}

struct Shared {
    direct: DirectDisk,
    root: PathBuf,
    reserves: Reserves,
}

/// An open file of a [`SystemDisk`].
pub struct SystemFile {
    direct: DirectFile,
    disk: SystemDisk,
    /// The path, if the file was opened with a claim.
    claimed_path: Option<Box<str>>,
}

impl SystemDisk {
    /// Creates a disk rooted at an existing directory. Call it on a core.
    pub fn new(root: impl Into<PathBuf>) -> Self {
        Self::with_reserves(root, Reserves::default())
    }

    /// Like [`SystemDisk::new`], for a directory that `reserves` were created for.
    pub fn with_reserves(root: impl Into<PathBuf>, reserves: Reserves) -> Self {
        let root: PathBuf = root.into();
        let direct = DirectDisk::new(root.clone());
        Self { shared: Rc::new(Shared { direct, root, reserves }), claim: None }
    }

    async fn run_blocking<T: Send + 'static>(
        &self,
        path: &str,
        call: impl FnOnce(&Reserves, &Path) -> io::Result<T> + Send + 'static,
    ) -> Result<T> {
        let (reserves, path) = (self.shared.reserves.clone(), self.shared.root.join(path.trim_matches('/')));
        self.shared.direct.run_blocking(Operation::FreeBytes, &path, move |path| call(&reserves, path)).await
    }

    /// Returns whether a statement or the node itself fails if this handle finds no space.
    fn is_urgent(&self) -> bool {
        matches!(self.claim, Some(Claim::Metadata | Claim::NodeState | Claim::Delete))
    }

    /// Waits until this handle may take free space.
    async fn wait_for_turn(&self) {
        let gate = &self.shared.reserves.gate;
        if gate.is_closed() && !self.is_urgent() {
            Box::pin(gate.wait_until_open()).await;
        }
    }

    /// Runs an operation that needs `bytes` at `path`. If the disk is full and this handle has a claim,
    /// releases a part of the reserve and repeats the operation.
    ///
    /// An urgent operation closes the [gate](super::gate), and fails only after its share of the reserve is
    /// spent. That ends the loop, because the reserve is not refilled while the gate is closed.
    async fn with_space<T>(&self, path: &str, bytes: u64, run: impl AsyncFn() -> Result<T>) -> Result<T> {
        let (mut releases, mut is_spent, mut gate_guard) = (0, false, None);
        loop {
            self.wait_for_turn().await;
            let result = run().await;
            let (Err(Error::DiskFull { .. }), Some(claim)) = (&result, self.claim) else { return result };
            if is_spent || !self.is_urgent() && releases == BACKGROUND_RELEASES_MAX {
                return result;
            }
            if self.is_urgent() {
                gate_guard.get_or_insert_with(|| self.shared.reserves.gate.close());
            }
            let bytes = bytes.max(BLOCK_BYTES as u64) + releases * OVERHEAD_BYTES;
            let release = self.run_blocking(path, move |reserves, path| reserves.release(path, claim, bytes));
            // One more attempt follows, because another core may have just released the rest.
            is_spent = Box::pin(release).await != Ok(true);
            releases += 1;
        }
    }

    /// Creates `path` from a spare if this is a delete's handle and the disk is full. After a failure, the
    /// caller creates it as usual.
    async fn use_spare(&self, path: &str, kind: SpareKind) {
        if self.claim == Some(Claim::Delete) {
            let _ = self.run_blocking(path, move |reserves, path| reserves.use_spare(path, kind)).await;
        }
    }

    /// Allocates space for the next appends if this is the metadata's handle. Not all file systems can.
    async fn allocate_log_ahead(&self, path: &str) {
        if self.claim == Some(Claim::Metadata) {
            let _ = self.run_blocking(path, |_, path| allocate_ahead(path, 2 * LOG_AHEAD_BYTES)).await;
        }
    }
}

impl Disk for SystemDisk {
    type File = SystemFile;

    async fn open(&self, path: &str, mode: OpenMode) -> Result<SystemFile> {
        if mode == OpenMode::WriteDurable {
            self.use_spare(path, SpareKind::File).await;
        }
        let open = async || self.shared.direct.open(path, mode).await;
        let direct = match mode {
            OpenMode::Read => open().await?,
            OpenMode::Write | OpenMode::WriteDurable => self.with_space(path, 0, open).await?,
        };
        if mode == OpenMode::WriteDurable {
            self.allocate_log_ahead(path).await;
        }
        Ok(SystemFile { direct, disk: self.clone(), claimed_path: self.claim.map(|_| path.into()) })
    }

    async fn rename(&self, from: &str, to: &str) -> Result<()> {
        self.with_space(to, 0, async || self.shared.direct.rename(from, to).await).await
    }

    async fn remove_file(&self, path: &str) -> Result<()> {
        self.shared.direct.remove_file(path).await
    }

    async fn remove_dir(&self, path: &str) -> Result<()> {
        self.shared.direct.remove_dir(path).await
    }

    async fn create_dir_all(&self, path: &str) -> Result<()> {
        self.use_spare(path, SpareKind::Directory).await;
        self.with_space(path, 0, async || self.shared.direct.create_dir_all(path).await).await
    }

    async fn sync_dir(&self, path: &str) -> Result<()> {
        self.shared.direct.sync_dir(path).await
    }

    async fn list(&self, path: &str) -> Result<Vec<DirEntry>> {
        self.shared.direct.list(path).await
    }

    async fn free_bytes(&self) -> Result<u64> {
        self.free_bytes_in("").await
    }

    async fn free_bytes_in(&self, dir: &str) -> Result<u64> {
        let claim = self.claim;
        self.run_blocking(dir, move |reserves, dir| reserves.available_bytes(dir, claim)).await
    }

    fn with_claim(&self, claim: Option<Claim>) -> Self {
        Self { shared: self.shared.clone(), claim }
    }

    async fn refill_reserve(&self) {
        self.wait_for_turn().await;
        let refill = self.run_blocking("", |reserves, _| {
            reserves.refill();
            Ok(())
        });
        let _ = refill.await;
    }
}

impl SystemFile {
    async fn write_with_claim(&self, path: &str, offset: u64, bytes: &[u8]) -> Result<()> {
        // A failed write does not return its buffer, so each attempt needs a copy.
        let write = async || {
            let mut copy = AlignedBuffer::with_capacity(bytes.len());
            copy.extend_from_slice(bytes);
            self.direct.write_at(offset, copy).await
        };
        self.disk.with_space(path, bytes.len() as u64, write).await?;
        if offset % LOG_AHEAD_BYTES + bytes.len() as u64 >= LOG_AHEAD_BYTES {
            self.disk.allocate_log_ahead(path).await;
        }
        Ok(())
    }
}

impl DiskFile for SystemFile {
    async fn read_at(&self, offset: u64, length: usize) -> Result<Vec<u8>> {
        self.direct.read_at(offset, length).await
    }

    async fn write_at(&self, offset: u64, buffer: AlignedBuffer) -> Result<AlignedBuffer> {
        let Some(path) = &self.claimed_path else {
            self.disk.wait_for_turn().await;
            return self.direct.write_at(offset, buffer).await;
        };
        Box::pin(self.write_with_claim(path, offset, buffer.as_slice())).await?;
        Ok(buffer)
    }

    async fn sync(&self) -> Result<()> {
        self.direct.sync().await
    }

    async fn length(&self) -> Result<u64> {
        self.direct.length().await
    }

    async fn truncate(&self, length: u64) -> Result<()> {
        self.direct.truncate(length).await
    }

    async fn close(self) -> Result<()> {
        self.direct.close().await
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use futures_lite::future::{block_on, or, pending, poll_once, yield_now, zip};

    use super::*;
    use crate::disk::io_threads::IoThreads;
    use crate::disk::reserve::FILE_NAME;

    const FULL: Result<()> = Err(Error::DiskFull { free_bytes: 0 });

    /// Passes an ordinary handle and a delete's handle to `test`.
    fn on_disk(test: impl AsyncFnOnce(SystemDisk, SystemDisk)) {
        let (dir, _threads) = (tempfile::tempdir().unwrap(), IoThreads::install().unwrap());
        let reserves = Reserves::create(dir.path(), dir.path(), 1, |_, error| panic!("{error}"));
        let disk = SystemDisk::with_reserves(dir.path(), reserves);
        block_on(test(disk.clone(), disk.with_claim(Some(Claim::Delete))));
    }

    fn length(disk: &SystemDisk, path: &str) -> u64 {
        disk.shared.root.join(path).metadata().unwrap().len()
    }

    #[test]
    fn delete_fails_only_after_its_share_of_the_reserve_is_spent() {
        on_disk(async |_, delete| {
            assert_eq!(delete.with_space("file", 0, async || FULL).await, FULL);
            let Shared { reserves, root, .. } = &*delete.shared;
            assert!(!reserves.release(root, Claim::Delete, 1).unwrap());
        });
    }

    #[test]
    fn delete_uses_the_space_that_another_core_released_last() {
        on_disk(async |_, delete| {
            let Shared { reserves, root, .. } = &*delete.shared;
            let write = async || match reserves.release(root, Claim::Delete, u64::MAX).unwrap() {
                true => FULL,
                false => Ok(()),
            };
            assert_eq!(delete.with_space("file", 0, write).await, Ok(()));
        });
    }

    #[test]
    fn refill_leaves_the_space_that_a_delete_released() {
        on_disk(async |disk, delete| {
            let before = length(&disk, FILE_NAME);
            let write = async || {
                disk.shared.reserves.refill();
                disk.free_bytes().await?;
                if length(&disk, FILE_NAME) < before { Ok(()) } else { FULL }
            };
            assert_eq!(delete.with_space("file", 0, write).await, Ok(()));
            disk.refill_reserve().await;
            assert_eq!(length(&disk, FILE_NAME), before);
        });
    }

    #[test]
    fn other_writers_wait_until_a_delete_without_space_ends() {
        for claim in [None, Some(Claim::Snapshot), Some(Claim::Rewrite)] {
            on_disk(async |disk, delete| {
                let file = disk.with_claim(claim).open("other", OpenMode::Write).await.unwrap();
                let attempts = Cell::new(0);
                let stall = async || match attempts.replace(attempts.get() + 1) {
                    0 => FULL,
                    _ => pending().await,
                };
                let mut stalled = Box::pin(delete.with_space("file", 0, stall));
                let second_attempt = async {
                    while attempts.get() < 2 {
                        yield_now().await;
                    }
                    Ok(())
                };
                or(&mut stalled, second_attempt).await.unwrap();

                let mut block = AlignedBuffer::new();
                block.resize(BLOCK_BYTES);
                let mut write = Box::pin(file.write_at(0, block));
                assert!(poll_once(&mut write).await.is_none());
                IoThreads::current().unwrap().finish_calls();
                assert_eq!(length(&disk, "other"), 0, "{claim:?}");
                assert!(disk.open("other", OpenMode::Read).await.is_ok());
                assert!(delete.create_dir_all("dir").await.is_ok());
                assert!(zip(write, async { drop(stalled) }).await.0.is_ok());
            });
        }
    }
}
