//! A private temporary directory that is deleted on drop.
//!
//! Its process holds a lock on a marker file inside it. A directory with an unlocked marker was left by a
//! killed process, and the next one that uses the same parent deletes it.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;

use crate::{Result, failed_to};

const PREFIX: &str = "tidemark-tmp-";
const MARKER: &str = ".tidemark-tmp";

pub(crate) struct TempDir {
    dir: tempfile::TempDir,
    _marker: File,
}

impl TempDir {
    /// Creates a directory in `TMPDIR`. The default is `/var/tmp`, because `/tmp` is often in memory.
    pub(crate) fn new() -> Result<Self> {
        let created = match std::env::var_os("TMPDIR").filter(|dir| !dir.is_empty()) {
            Some(dir) => Self::new_in(Path::new(&dir)),
            None => Self::new_in(Path::new("/var/tmp")).or_else(|_| Self::new_in(Path::new("/tmp"))),
        };
        created.map_err(|error| error.advice("set TMPDIR to a writable directory"))
    }

    pub(crate) fn new_in(parent: &Path) -> Result<Self> {
        let parent = std::path::absolute(parent).map_err(failed_to("resolve", parent))?;
        let dir = tempfile::Builder::new()
            .prefix(PREFIX)
            .permissions(Permissions::from_mode(0o700))
            .tempdir_in(&parent);
        let dir = dir.map_err(failed_to("create a temporary directory in", &parent))?;
        // The marker gets its name only once it is locked. Without locks it never does.
        let unnamed = dir.path().join(format!("{MARKER}.new"));
        let marker = File::create_new(&unnamed).map_err(failed_to("create", &unnamed))?;
        let owner = marker.metadata().map_err(failed_to("stat", &unnamed))?.uid();
        if marker.try_lock().is_ok() {
            fs::rename(&unnamed, dir.path().join(MARKER)).map_err(failed_to("rename", &unnamed))?;
        }
        remove_abandoned(&parent, owner);
        Ok(Self { dir, _marker: marker })
    }

    /// Returns an absolute path.
    pub(crate) fn path(&self) -> &Path {
        self.dir.path()
    }
}

fn remove_abandoned(parent: &Path, owner: u32) {
    for entry in fs::read_dir(parent).into_iter().flatten().flatten() {
        let is_ours = entry.file_name().to_string_lossy().starts_with(PREFIX)
            && entry.metadata().is_ok_and(|metadata| metadata.is_dir() && metadata.uid() == owner);
        let marker = is_ours.then(|| File::options().write(true).open(entry.path().join(MARKER)).ok());
        if let Some(_locked) = marker.flatten().filter(|marker| marker.try_lock().is_ok()) {
            let _ = fs::remove_dir_all(entry.path());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_directories_of_dead_processes_are_removed() {
        let parent = tempfile::tempdir().unwrap();
        let [abandoned, unmarked] = ["1-0", "2-0"].map(|name| parent.path().join(format!("{PREFIX}{name}")));
        for dir in [&abandoned, &unmarked] {
            fs::create_dir(dir).unwrap();
        }
        fs::write(abandoned.join(MARKER), "").unwrap();
        let live = TempDir::new_in(parent.path()).unwrap();
        drop(TempDir::new_in(parent.path()).unwrap());
        assert_eq!([&*abandoned, &unmarked, live.path()].map(Path::exists), [false, true, true]);
    }
}
