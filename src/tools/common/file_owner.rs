//! File ownership. A tool that runs as root must not leave files that the service cannot open.

use std::os::unix::fs::{MetadataExt, lchown};
use std::path::Path;
use std::{fs, io};

/// A non-root user and group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Owner {
    pub user: u32,
    pub group: u32,
}

impl Owner {
    /// Returns the owner for new files in a directory, which need not exist yet. Returns `None` if they
    /// should belong to the current user.
    pub fn of(folder: &Path) -> Option<Self> {
        let is_root = fs::metadata("/proc/self").is_ok_and(|about| about.uid() == 0);
        let folder = std::path::absolute(folder).ok()?;
        let about = folder.ancestors().find_map(|path| fs::metadata(path).ok())?;
        (is_root && about.uid() != 0).then(|| Self { user: about.uid(), group: about.gid() })
    }

    pub fn take(self, path: &Path) -> io::Result<()> {
        lchown(path, Some(self.user), Some(self.group))
    }

    /// Changes the owner of a directory and everything in it.
    pub fn take_all(self, path: &Path) -> io::Result<()> {
        if fs::symlink_metadata(path)?.is_dir() {
            for entry in fs::read_dir(path)? {
                self.take_all(&entry?.path())?;
            }
        }
        self.take(path)
    }
}

/// Works like [`fs::create_dir_all`], but gives new directories the owner of their nearest existing ancestor.
pub fn create_folder(folder: &Path) -> io::Result<Option<Owner>> {
    let owner = Owner::of(folder);
    let new: Vec<&Path> = folder.ancestors().take_while(|path| !path.exists()).collect();
    fs::create_dir_all(folder)?;
    if let Some(owner) = owner {
        new.into_iter().filter(|path| !path.as_os_str().is_empty()).try_for_each(|path| owner.take(path))?;
    }
    Ok(owner)
}
