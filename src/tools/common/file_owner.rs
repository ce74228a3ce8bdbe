//! File ownership. A tool that runs as root must not leave files that the service cannot open.

use std::os::unix::fs::{MetadataExt, lchown};
use std::path::Path;
use std::{fs, io};

use crate::{Result, failed_to};

/// A non-root user and group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Owner {
    pub user: u32,
    pub group: u32,
}

impl Owner {
    /// Returns the owner that new files in `dir` should get: the owner of `dir` or, if `dir` does not exist
    /// yet, of its nearest existing ancestor. Returns `None` if no change of owner is needed, because the
    /// process is not root or the directory belongs to root.
    pub(crate) fn for_dir(dir: &Path) -> Option<Self> {
        let is_root = fs::metadata("/proc/self").is_ok_and(|metadata| metadata.uid() == 0);
        let dir = std::path::absolute(dir).ok()?;
        let metadata = dir.ancestors().find_map(|path| fs::metadata(path).ok())?;
        (is_root && metadata.uid() != 0).then(|| Self { user: metadata.uid(), group: metadata.gid() })
    }

    /// Makes this the effective user of the process, so that even an interrupted tool leaves no root files.
    pub(crate) fn switch_to(self) -> io::Result<()> {
        // SAFETY: both calls take only an integer and access no memory.
        let has_switched = unsafe { libc::setegid(self.group) == 0 && libc::seteuid(self.user) == 0 };
        if has_switched { Ok(()) } else { Err(io::Error::last_os_error()) }
    }

    pub(crate) fn chown(self, path: &Path) -> io::Result<()> {
        lchown(path, Some(self.user), Some(self.group))
    }

    /// Changes the owner of a directory and everything in it.
    pub(crate) fn chown_recursive(self, path: &Path) -> io::Result<()> {
        if fs::symlink_metadata(path)?.is_dir() {
            for entry in fs::read_dir(path)? {
                self.chown_recursive(&entry?.path())?;
            }
        }
        self.chown(path)
    }
}

/// Gives a file to `owner`, who may have to resume a run that root started.
pub(crate) fn give_away(owner: Option<Owner>, path: &Path) -> Result<()> {
    owner.map_or(Ok(()), |owner| owner.chown(path)).map_err(failed_to("change the owner of", path))
}

/// Works like [`fs::create_dir_all`], but when run as root, gives new directories the owner of their nearest
/// existing ancestor.
pub(crate) fn create_owned_dir(dir: &Path) -> Result<()> {
    let owner = Owner::for_dir(dir);
    let new = Vec::from_iter(dir.ancestors().take_while(|it| !it.exists() && !it.as_os_str().is_empty()));
    fs::create_dir_all(dir).map_err(failed_to("create directory", dir))?;
    new.into_iter().try_for_each(|path| give_away(owner, path))
}
