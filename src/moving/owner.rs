//! Whose the files are: a command that is run as root leaves nothing in a service's folder that the service cannot open.

use std::fs;
use std::io;
use std::os::unix::fs::{MetadataExt, lchown};
use std::path::Path;

/// Somebody who is not root.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Owner {
    pub user: u32,
    pub group: u32,
}

impl Owner {
    /// Who gets what is made in a folder, there or not yet. `None`: whoever runs this command.
    pub fn of(folder: &Path) -> Option<Self> {
        let is_root = fs::metadata("/proc/self").is_ok_and(|about| about.uid() == 0);
        let folder = std::path::absolute(folder).ok()?;
        let about = folder.ancestors().find_map(|path| fs::metadata(path).ok())?;
        (is_root && about.uid() != 0).then(|| Self { user: about.uid(), group: about.gid() })
    }

    pub fn take(self, path: &Path) -> io::Result<()> {
        lchown(path, Some(self.user), Some(self.group))
    }

    /// A folder with all that is in it.
    pub fn take_all(self, path: &Path) -> io::Result<()> {
        if fs::symlink_metadata(path)?.is_dir() {
            for entry in fs::read_dir(path)? {
                self.take_all(&entry?.path())?;
            }
        }
        self.take(path)
    }
}

/// As [`fs::create_dir_all`]; new folders are of whom the one around them is.
pub fn create_folder(folder: &Path) -> io::Result<Option<Owner>> {
    let owner = Owner::of(folder);
    let new: Vec<&Path> = folder.ancestors().take_while(|path| !path.exists()).collect();
    fs::create_dir_all(folder)?;
    if let Some(owner) = owner {
        new.into_iter().filter(|path| !path.as_os_str().is_empty()).try_for_each(|path| owner.take(path))?;
    }
    Ok(owner)
}
