//! The *reserve*: a file without contents that holds disk space for the work that frees a full disk.
//!
//! A disk handle with a [`Claim`] shortens the file whenever an operation runs out of space, and repeats the
//! operation. It releases little more than it needs. If it is urgent, other writers wait meanwhile.
//!
//! The file's length is the only state, so a crash cannot leave the reserve inconsistent. Cores change it
//! under a file lock. All functions block; see [`file_system`](super::file_system).

use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::file_system::{free_bytes, has_blocks_for_root, lacks_inodes, total_bytes};
use super::gate::Gate;
use super::spares::{self, SpareKind, Spares};
use super::{BLOCK_BYTES, Claim};

/// The name of a reserve's file.
pub const FILE_NAME: &str = "tidemark-reserve";
/// The name of the directory of spare files, next to a reserve's file.
pub const SPARES_NAME: &str = "tidemark-spares";

/// Room for the Raft log between two compactions, and for a snapshot of about 10,000 shards.
const METADATA_BYTES: u64 = 1 << 20;
/// The part that large files may not use, so that a rewrite on one core cannot fail a delete on another.
const RECORD_BYTES: u64 = 2 * METADATA_BYTES;
/// Room to rewrite a file, or to record a delete in 500 shard groups.
const BYTES_PER_CORE: u64 = 4 << 20;
/// The smallest reserve, which is also that of a file system without shards.
const BYTES_MIN: u64 = RECORD_BYTES + (1 << 20);
/// A larger reserve takes at most 1/N of its file system.
const FILE_SYSTEM_DIVISOR: u64 = 16;
/// Manifests and nearly empty TSM files are at most this long.
const SMALL_WRITE_BYTES: u64 = 256 << 10;
/// One spare of each kind per this much of the reserve gives 128 per core, which take 1.5 MiB.
const BYTES_PER_SPARE: u64 = BYTES_PER_CORE / 128;
/// A reserve grows in steps of each size in turn, until not even a block is free.
const STEP_BYTES: [u64; 3] = [1 << 20, 64 << 10, BLOCK_BYTES as u64];

/// A node's reserves, one for each of its file systems. Cheap to clone.
#[derive(Clone, Default)]
pub struct Reserves {
    by_dir: Arc<Vec<(PathBuf, Reserve)>>,
    pub(super) gate: Arc<Gate>,
}

#[derive(Clone)]
struct Reserve {
    /// The directory that contains the file.
    dir: PathBuf,
    device: u64,
    /// The file's length when none of it is in use.
    bytes: u64,
    /// Present where released space may go to root instead.
    spares: Option<Spares>,
}

impl Reserves {
    /// Creates the reserves, as far as there is space. A directory whose reserve cannot be created is passed
    /// to `on_error` and has none.
    pub fn create(data: &Path, meta: &Path, cores: usize, on_error: impl Fn(&Path, io::Error)) -> Self {
        let with_shards = RECORD_BYTES + cores as u64 * BYTES_PER_CORE;
        let mut reserves: Vec<(PathBuf, Reserve)> = Vec::new();
        for (dir, bytes) in [
            (data.to_owned(), with_shards),
            (data.join("data"), with_shards),
            (data.join("wal"), BYTES_MIN),
            (meta.to_owned(), BYTES_MIN),
        ] {
            // A missing subdirectory will be created on the file system of the data directory.
            let Ok(device) = fs::metadata(&dir).map(|it| it.dev()) else { continue };
            let existing = reserves.iter().find(|(_, it)| it.device == device).map(|(_, it)| it.clone());
            match existing.map_or_else(|| Reserve::create(&dir, device, bytes), Ok) {
                Ok(reserve) => reserves.push((dir, reserve)),
                Err(error) => on_error(&dir, error),
            }
        }
        Self { by_dir: Arc::new(reserves), gate: Arc::default() }
    }

    fn find(&self, path: &Path) -> Option<&Reserve> {
        let enclosing = self.by_dir.iter().filter(|(dir, _)| path.starts_with(dir));
        enclosing.max_by_key(|(dir, _)| dir.as_os_str().len()).map(|(_, reserve)| reserve)
    }

    /// Returns each reserve once, or none while released space is meant for an urgent operation.
    fn refillable(&self) -> impl Iterator<Item = &Reserve> {
        let distinct = self.by_dir.iter().filter(|(dir, reserve)| *dir == reserve.dir);
        distinct.map(|(_, reserve)| reserve).filter(|_| !self.gate.is_closed())
    }

    /// Frees up to `bytes` on the file system of `path`. Returns false if nothing is left for `claim`.
    pub(super) fn release(&self, path: &Path, claim: Claim, bytes: u64) -> io::Result<bool> {
        let Some(reserve) = self.find(path) else { return Ok(false) };
        let file = reserve.lock()?;
        let length = file.metadata()?.len();
        let remaining = length.saturating_sub(bytes).max(reserve.floor(claim, bytes));
        if remaining < length {
            file.set_len(remaining)?;
            // A journaling file system reuses blocks only after it has committed their release.
            file.sync_all()?;
        }
        Ok(remaining < length)
    }

    /// Creates `path` from a spare if its file system is full and has spares.
    pub(super) fn use_spare(&self, path: &Path, kind: SpareKind) -> io::Result<()> {
        if let Some(reserve) = self.find(path)
            && let Some(spares) = &reserve.spares
            && (free_bytes(&reserve.dir)? < spares::FILE_BYTES || lacks_inodes(&reserve.dir)?)
        {
            let _lock = reserve.lock()?;
            spares.move_to(path, kind)?;
        }
        Ok(())
    }

    /// Takes back as much of the released space as is free. The next call retries after a failure.
    pub(super) fn refill(&self) {
        for reserve in self.refillable().filter(|reserve| reserve.missing_bytes() > 0) {
            let _ = reserve.fill();
        }
    }

    /// Returns the space that a handle with `claim` may use in `dir`. Without a claim, that excludes what
    /// the reserve lacks. A snapshot needs a new file, so its claim gets `ENOSPC` if there is no inode.
    ///
    /// Also restores the reserves that fit as a whole, so that they come before new data. Restoring a part
    /// here would let every refused write take back what was just released.
    pub(super) fn available_bytes(&self, dir: &Path, claim: Option<Claim>) -> io::Result<u64> {
        for reserve in self.refillable() {
            let missing = reserve.missing_bytes();
            if missing > 0 && free_bytes(&reserve.dir).is_ok_and(|free| free >= missing + BYTES_MIN) {
                let _ = reserve.fill();
            }
            let _ = reserve.fill_spares();
        }
        if claim == Some(Claim::Snapshot) && lacks_inodes(dir)? {
            return Err(io::Error::from_raw_os_error(libc::ENOSPC));
        }
        let Some(reserve) = self.find(dir) else { return free_bytes(dir) };
        let (length, free) = (reserve.length(), free_bytes(dir)?);
        Ok(match claim {
            Some(claim) => free.saturating_add(length.saturating_sub(reserve.floor(claim, 0))),
            None => free.saturating_add(length).saturating_sub(reserve.bytes),
        })
    }
}

impl Reserve {
    fn create(dir: &Path, device: u64, bytes: u64) -> io::Result<Self> {
        let bytes = bytes.min(total_bytes(dir)? / FILE_SYSTEM_DIVISOR).max(BYTES_MIN);
        let spares = has_blocks_for_root(dir)
            .then(|| Spares { dir: dir.join(SPARES_NAME), count: bytes / BYTES_PER_SPARE });
        let reserve =
            Self { dir: dir.to_owned(), device, bytes: bytes.next_multiple_of(BLOCK_BYTES as u64), spares };
        let filled = reserve.trim().and_then(|()| reserve.fill());
        let _ = reserve.fill_spares();
        match filled {
            Err(error) if !matches!(error.raw_os_error(), Some(libc::ENOSPC | libc::EDQUOT)) => Err(error),
            _ => Ok(reserve),
        }
    }

    /// Replaces the used spares, unless the disk is still nearly full.
    fn fill_spares(&self) -> io::Result<()> {
        if let Some(spares) = &self.spares
            && !spares.is_complete()
            && free_bytes(&self.dir)? >= self.missing_bytes() + self.bytes / 2
        {
            let _lock = self.lock()?;
            spares.fill()?;
        }
        Ok(())
    }

    /// Shortens a file that was made for more cores, or that has holes because it is a copy.
    fn trim(&self) -> io::Result<()> {
        let file = self.lock()?;
        let metadata = file.metadata()?;
        let is_sparse = metadata.blocks() * 512 < metadata.len();
        file.set_len(if is_sparse { 0 } else { metadata.len().min(self.bytes) })
    }

    /// Returns the length that must remain after `claim` has released `bytes`.
    fn floor(&self, claim: Claim, bytes: u64) -> u64 {
        match claim {
            Claim::Metadata => 0,
            Claim::NodeState => METADATA_BYTES / 2,
            // Files without live rows can be removed even after deletes have used all of their share.
            Claim::Rewrite if bytes <= SMALL_WRITE_BYTES => METADATA_BYTES,
            Claim::Delete => METADATA_BYTES.midpoint(RECORD_BYTES),
            Claim::Rewrite => RECORD_BYTES,
            Claim::Snapshot if bytes <= SMALL_WRITE_BYTES => RECORD_BYTES + (self.bytes - RECORD_BYTES) / 4,
            Claim::Snapshot => RECORD_BYTES.midpoint(self.bytes),
        }
    }

    fn length(&self) -> u64 {
        fs::metadata(self.dir.join(FILE_NAME)).map_or(0, |metadata| metadata.len())
    }

    fn missing_bytes(&self) -> u64 {
        self.bytes.saturating_sub(self.length())
    }

    fn lock(&self) -> io::Result<File> {
        let mut options = File::options();
        options.write(true).create(true).truncate(false).custom_flags(libc::O_NOFOLLOW);
        let file = options.open(self.dir.join(FILE_NAME))?;
        file.lock()?;
        Ok(file)
    }

    fn fill(&self) -> io::Result<()> {
        let file = self.lock()?;
        let mut length = file.metadata()?.len();
        let mut steps = STEP_BYTES.into_iter().peekable();
        while length < self.bytes
            && let Some(&step) = steps.peek()
        {
            let bytes = step.min(self.bytes - length);
            let grown = allocate(&file, 0, length, bytes).or_else(|error| match error.raw_os_error() {
                Some(libc::ENOSPC | libc::EDQUOT) => Err(error),
                _ => file.write_all_at(&vec![0; bytes as usize], length),
            });
            if grown.is_ok() {
                length += bytes;
            } else {
                file.set_len(length)?;
                steps.next();
            }
        }
        Ok(())
    }
}

/// Allocates `bytes` beyond the end of a file without changing its length, unless the disk is nearly full.
pub(super) fn allocate_ahead(path: &Path, bytes: u64) -> io::Result<()> {
    if free_bytes(path)? < BYTES_MIN {
        return Ok(());
    }
    let file = File::options().write(true).open(path)?;
    allocate(&file, libc::FALLOC_FL_KEEP_SIZE, file.metadata()?.len(), bytes)
}

pub(super) fn allocate(file: &File, mode: i32, offset: u64, bytes: u64) -> io::Result<()> {
    // SAFETY: `fallocate` takes no pointers.
    match unsafe { libc::fallocate(file.as_raw_fd(), mode, offset as libc::off_t, bytes as libc::off_t) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_claim_leaves_space_for_the_more_urgent_ones() {
        let dir = tempfile::tempdir().unwrap();
        let reserves = Reserves::create(dir.path(), dir.path(), 1, |_, error| panic!("{error}"));
        let reserve = reserves.find(dir.path()).unwrap();
        for claim in [Claim::Snapshot, Claim::Rewrite, Claim::Delete, Claim::NodeState, Claim::Metadata] {
            let release = || reserves.release(&dir.path().join("wal/0"), claim, u64::MAX).unwrap();
            assert_eq!((release(), release()), (true, false), "{claim:?}");
        }
        assert_eq!(reserve.length(), 0);
        reserves.available_bytes(dir.path(), None).unwrap();
        assert_eq!(reserve.missing_bytes(), 0);
    }
}
