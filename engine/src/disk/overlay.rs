//! A copy-on-write overlay over a read-only directory. Changes go to a second directory, which is searched
//! first. Tools use it to run startup recovery on a stopped server's data without modifying that data.

use std::cell::RefCell;
use std::collections::HashSet;
use std::path::{Path, PathBuf};
use std::{fs, io};

use super::DirEntry;
use super::file_system::{ignore_not_found, list_dir};

/// The overlay's state. Paths passed to its methods are relative to `root`.
pub(super) struct OverlayDisk {
    /// The base directory, which is never modified.
    root: PathBuf,
    /// The directory that holds created and modified files.
    changes: PathBuf,
    /// Removed or renamed paths, which must be hidden in the base directory.
    hidden: RefCell<HashSet<PathBuf>>,
}

impl OverlayDisk {
    pub(crate) fn new(root: &Path, changes: PathBuf) -> Self {
        Self { root: root.to_owned(), changes, hidden: RefCell::default() }
    }

    /// Returns the directory that holds the changes.
    pub(crate) fn changes_dir(&self) -> &Path {
        &self.changes
    }

    /// Returns where `path` is read from: the changes directory if it was modified, removed or renamed, and
    /// otherwise the base directory.
    pub(crate) fn resolve(&self, path: &Path) -> PathBuf {
        let changed = self.changes.join(path);
        if self.is_hidden(path) || changed.exists() { changed } else { self.root.join(path) }
    }

    fn is_hidden(&self, path: &Path) -> bool {
        let hidden = self.hidden.borrow();
        !hidden.is_empty() && path.ancestors().any(|path| hidden.contains(path))
    }

    /// Copies the file into the overlay if necessary, and returns its writable location.
    pub(crate) fn copy_up(&self, path: &Path) -> io::Result<PathBuf> {
        let (from, to) = (self.resolve(path), self.changes.join(path));
        if let Some(dir) = to.parent() {
            fs::create_dir_all(dir)?;
        }
        if from != to && from.is_file() {
            fs::copy(&from, &to)?;
        }
        Ok(to)
    }

    pub(crate) fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let copied = self.copy_up(from)?;
        let to = self.changes.join(to);
        if let Some(dir) = to.parent() {
            fs::create_dir_all(dir)?;
        }
        fs::rename(copied, to)?;
        self.hidden.borrow_mut().insert(from.to_owned());
        Ok(())
    }

    pub(crate) fn remove(&self, path: &Path) -> io::Result<()> {
        let changed = self.changes.join(path);
        ignore_not_found(if changed.is_dir() {
            fs::remove_dir_all(changed)
        } else {
            fs::remove_file(changed)
        })?;
        self.hidden.borrow_mut().insert(path.to_owned());
        Ok(())
    }

    pub(crate) fn create_dir(&self, path: &Path) -> io::Result<()> {
        fs::create_dir_all(self.changes.join(path))
    }

    pub(crate) fn list(&self, path: &Path) -> io::Result<Vec<DirEntry>> {
        let mut entries = list_dir(&self.changes.join(path))?;
        let changed: HashSet<String> = entries.iter().map(|entry| entry.name.clone()).collect();
        let base_entries = list_dir(&self.root.join(path))?.into_iter();
        entries.extend(
            base_entries
                .filter(|entry| !changed.contains(&entry.name) && !self.is_hidden(&path.join(&entry.name))),
        );
        entries.sort_unstable();
        Ok(entries)
    }
}

#[cfg(test)]
mod tests {
    use futures_lite::future::block_on;

    use crate::disk::blocking::BlockingDisk;
    use crate::disk::{AlignedBuffer, BLOCK_BYTES, Disk, DiskFile, OpenMode};

    #[test]
    fn overlay_shows_changes_without_modifying_the_base() {
        let (root, changes) = (
            tempfile::tempdir().expect("failed to create temp dir"),
            tempfile::tempdir().expect("failed to create temp dir"),
        );
        for (path, text) in [("a/1", "one"), ("a/2", "two"), ("a/3", "three"), ("b/1", "x")] {
            std::fs::create_dir_all(root.path().join(path).parent().expect("path has no parent"))
                .expect("failed to create directory");
            std::fs::write(root.path().join(path), text).expect("write failed");
        }
        let disk = BlockingDisk::new(root.path()).with_overlay(changes.path());
        block_on(async {
            let names = async |path| {
                let entries = disk.list(path).await.expect("list failed");
                entries.into_iter().map(|entry| entry.name).collect::<Vec<_>>().join(" ")
            };
            let read = async |path| {
                let file = disk.open(path, OpenMode::Read).await.ok()?;
                Some(String::from_utf8_lossy(&file.read_at(0, 5).await.expect("read failed")).into_owned())
            };
            disk.remove_file("a/1").await.expect("remove failed");
            disk.rename("a/2", "a/4").await.expect("rename failed");
            disk.remove_dir("b").await.expect("remove failed");
            disk.create_dir_all("b").await.expect("failed to create directory");
            let file = disk.open("a/3", OpenMode::Write).await.expect("open failed");
            let mut buffer = AlignedBuffer::new();
            buffer.extend_from_slice(&[b'z'; BLOCK_BYTES]);
            file.write_at(BLOCK_BYTES as u64, buffer).await.expect("write failed");
            assert_eq!((names("a").await.as_str(), names("b").await.as_str()), ("3 4", ""));
            assert_eq!(
                read("a/3").await.as_deref(),
                Some("three"),
                "existing contents were copied to the overlay"
            );
            assert_eq!(read("a/4").await.as_deref(), Some("two"));
            assert_eq!((read("a/1").await, read("a/2").await, read("b/1").await), (None, None, None));
        });
        let read_base =
            |path| std::fs::read_to_string(root.path().join(path)).expect("failed to read base file");
        assert_eq!(
            [read_base("a/1"), read_base("a/2"), read_base("a/3"), read_base("b/1")],
            ["one", "two", "three", "x"]
        );
    }
}
