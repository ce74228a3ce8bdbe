//! *Spares*: empty files and directories that already own their blocks, for the records of deletes.
//!
//! While root uses the blocks that ext4 reserves for it, other users cannot allocate any, not even those that
//! the [reserve](super::reserve) releases. A delete then moves a spare to the path that it would create.
//! A spare is empty and never replaces anything, so the effect is that of creating the path.
//!
//! Spares are created in descending order and used in ascending order, so all exist if the first ones do.
//! All functions block. The caller must hold the reserve's lock to create or use spares.

use std::ffi::CString;
use std::fs::{self, File};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use super::file_system::sync_dir;
use super::reserve::allocate;

/// The space that a spare file owns. Most manifests and journal records need half of it.
pub(super) const FILE_BYTES: u64 = 8 << 10;

#[derive(Clone, Copy)]
pub(super) enum SpareKind {
    File,
    Directory,
}

#[derive(Clone)]
pub(super) struct Spares {
    pub dir: PathBuf,
    /// The number of spares of each kind.
    pub count: u64,
}

impl Spares {
    fn path(&self, kind: SpareKind, index: u64) -> PathBuf {
        self.dir.join(match kind {
            SpareKind::File => format!("file-{index}"),
            SpareKind::Directory => format!("dir-{index}"),
        })
    }

    fn is_ready(&self, kind: SpareKind, index: u64) -> bool {
        fs::symlink_metadata(self.path(kind, index)).is_ok_and(|it| match kind {
            SpareKind::File => it.is_file() && it.size() == 0 && it.blocks() * 512 >= FILE_BYTES,
            SpareKind::Directory => it.is_dir(),
        })
    }

    pub(super) fn is_complete(&self) -> bool {
        self.is_ready(SpareKind::File, 0) && self.is_ready(SpareKind::Directory, 0)
    }

    /// Creates the missing spares.
    pub(super) fn fill(&self) -> io::Result<()> {
        let mut options = File::options();
        options.write(true).create(true).truncate(false).custom_flags(libc::O_NOFOLLOW);
        for index in (0..self.count).rev() {
            fs::create_dir_all(self.path(SpareKind::Directory, index))?;
            if !self.is_ready(SpareKind::File, index) {
                let file = options.open(self.path(SpareKind::File, index))?;
                allocate(&file, libc::FALLOC_FL_KEEP_SIZE, 0, FILE_BYTES)?;
            }
        }
        Ok(())
    }

    /// Moves a spare to `path`, unless that exists. A directory also gets its missing parents.
    pub(super) fn move_to(&self, path: &Path, kind: SpareKind) -> io::Result<()> {
        if path.try_exists()? {
            return Ok(());
        }
        if let (SpareKind::Directory, Some(parent)) = (kind, path.parent()) {
            self.move_to(parent, kind)?;
        }
        let index =
            (0..self.count).find(|&index| self.is_ready(kind, index)).ok_or(io::ErrorKind::NotFound)?;
        rename_without_replacing(&self.path(kind, index), path)?;
        sync_dir(&self.dir)
    }
}

fn rename_without_replacing(from: &Path, to: &Path) -> io::Result<()> {
    let (from, to) = (CString::new(from.as_os_str().as_bytes())?, CString::new(to.as_os_str().as_bytes())?);
    let (base, flags) = (libc::AT_FDCWD, libc::RENAME_NOREPLACE);
    // SAFETY: both paths are NUL-terminated and outlive the call.
    match unsafe { libc::syscall(libc::SYS_renameat2, base, from.as_ptr(), base, to.as_ptr(), flags) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spare_brings_its_blocks_and_replaces_nothing() -> io::Result<()> {
        let root = tempfile::tempdir()?;
        let spares = Spares { dir: root.path().join("spares"), count: 2 };
        spares.fill()?;
        let manifest = root.path().join("group/shard/manifest");
        spares.move_to(&root.path().join("group/shard"), SpareKind::Directory)?;
        spares.move_to(&manifest, SpareKind::File)?;
        let created = fs::metadata(&manifest)?;
        assert!(created.size() == 0 && created.blocks() * 512 >= FILE_BYTES);
        fs::write(&manifest, "live")?;
        spares.move_to(&manifest, SpareKind::File)?;
        assert_eq!(fs::read(&manifest)?, b"live");
        assert!(!spares.is_complete());
        spares.fill()?;
        assert!(spares.is_complete());
        Ok(())
    }
}
