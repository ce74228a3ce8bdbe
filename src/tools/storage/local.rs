//! A storage in a local directory. Only its owner can read the files and directories that it creates.
//!
//! The locks are `flock` locks on two files:
//!
//! ```text
//!           locks/write   locks/delete
//! Read                    shared
//! Add       exclusive
//! Delete    exclusive     exclusive
//! ```

use std::fs::{self, File, Metadata, TryLockError};
use std::io::{self, ErrorKind, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use tidemark_engine::disk::file_system::sync_dir;

use super::{Access, LOCKS_DIR, Lock, Object, Storage};
use crate::common::file_owner::Owner;
use crate::common::owned_dir::{create_private_directory, private_file, write_private};
use crate::{Result, failed_to};

pub(super) struct LocalStorage {
    root: PathBuf,
    /// If root writes to another user's directory, that user gets the new files, and can still use it.
    owner: Option<Owner>,
}

/// Only closing the files releases their locks.
impl Lock for Vec<File> {
    fn check(&self) -> Result<()> {
        Ok(())
    }
}

fn unless_missing<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

fn object(key: String, metadata: &Metadata) -> Object {
    Object { key, bytes: metadata.len(), stamp: format!("{}.{}", metadata.ctime(), metadata.ctime_nsec()) }
}

/// Returns the directory that contains `path`.
fn parent(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

impl LocalStorage {
    pub(super) fn new(root: &Path) -> Self {
        Self { root: root.to_owned(), owner: Owner::for_dir(root).filter(|_| root.is_dir()) }
    }

    fn give_to_owner(&self, path: &Path) -> io::Result<()> {
        self.owner.map_or(Ok(()), |owner| owner.chown(path))
    }

    fn open_lock_file(&self, key: &str) -> Result<File> {
        let path = self.create_parents(key)?;
        let file = private_file().create(true).open(&path);
        file.and_then(|file| self.give_to_owner(&path).map(|()| file)).map_err(failed_to("open", &path))
    }

    /// Durably creates the directories that lead to an object. Returns the object's path.
    fn create_parents(&self, key: &str) -> Result<PathBuf> {
        let mut path = self.root.clone();
        for name in key.split('/') {
            if !path.is_dir() {
                create_private_directory(&path)
                    .and_then(|_| self.give_to_owner(&path))
                    .and_then(|()| sync_dir(parent(&path)))
                    .map_err(failed_to("create directory", &path))?;
            }
            path.push(name);
        }
        Ok(path)
    }

    fn names(&self, dir: &str) -> Result<Vec<String>> {
        let path = self.root.join(dir);
        let entries = unless_missing(fs::read_dir(&path)).map_err(failed_to("list", &path))?;
        let names =
            entries.into_iter().flatten().map(|entry| Ok(entry?.file_name().to_string_lossy().into()));
        names.collect::<io::Result<_>>().map_err(failed_to("list", &path))
    }

    /// Returns `None` if the lock file is not accessible and the lock is only for reading.
    fn lock_file(&self, name: &str, access: Access) -> Result<Option<File>> {
        let key = format!("{LOCKS_DIR}/{name}");
        let path = self.root.join(&key);
        let (locked, file) = if access == Access::Read {
            let Ok(file) = File::open(&path) else { return Ok(None) };
            (file.try_lock_shared(), file)
        } else {
            // NFS needs write access for an exclusive lock.
            let file = self.open_lock_file(&key)?;
            (file.try_lock(), file)
        };
        match locked {
            Ok(()) => Ok(Some(file)),
            Err(TryLockError::WouldBlock) => {
                Err(format!("{} is in use by another process; wait for it to finish", self.root.display())
                    .into())
            }
            // Some network file systems have no locks. Only a deletion can do harm without them.
            Err(TryLockError::Error(_)) if access != Access::Delete => Ok(None),
            Err(TryLockError::Error(error)) => Err(failed_to("lock", &path)(error)),
        }
    }
}

impl Storage for LocalStorage {
    fn location(&self, key: &str) -> String {
        if key.is_empty() {
            self.root.display().to_string()
        } else {
            self.root.join(key).display().to_string()
        }
    }

    fn top_level_names(&self) -> Result<Vec<String>> {
        self.names("")
    }

    /// Follows `dir` if it is a symbolic link, but no link below it.
    fn list(&self, dir: &str) -> Result<Vec<Object>> {
        let mut objects = Vec::new();
        for key in self.names(dir)?.into_iter().map(|name| format!("{dir}/{name}")) {
            let path = self.root.join(&key);
            match unless_missing(fs::symlink_metadata(&path)).map_err(failed_to("stat", &path))? {
                Some(metadata) if metadata.is_dir() && !key.ends_with("/lost+found") => {
                    objects.extend(self.list(&key)?);
                }
                Some(metadata) if metadata.is_file() => objects.push(object(key, &metadata)),
                _ => {}
            }
        }
        Ok(objects)
    }

    fn stat(&self, key: &str) -> Result<Option<Object>> {
        let path = self.root.join(key);
        let metadata = unless_missing(fs::metadata(&path)).map_err(failed_to("stat", &path))?;
        Ok(metadata.filter(Metadata::is_file).map(|metadata| object(key.to_owned(), &metadata)))
    }

    fn open(&self, key: &str) -> Result<Option<Box<dyn Read + Send + '_>>> {
        if self.stat(key)?.is_none() {
            return Ok(None);
        }
        let path = self.root.join(key);
        Ok(Some(Box::new(File::open(&path).map_err(failed_to("open", &path))?)))
    }

    fn put(&self, key: &str, bytes: &[u8]) -> Result<()> {
        let temp_path = self.create_parents(&format!("{key}.part"))?;
        // An interrupted run may have left the temporary file behind.
        unless_missing(fs::remove_file(&temp_path)).map_err(failed_to("delete", &temp_path))?;
        write_private(&temp_path, bytes)?;
        self.put_file(key, &temp_path)
    }

    /// `path` must be on the storage's file system.
    fn put_file(&self, key: &str, path: &Path) -> Result<()> {
        self.give_to_owner(path)
            .and_then(|()| File::open(path)?.sync_all())
            .map_err(failed_to("write", path))?;
        let target = self.create_parents(key)?;
        fs::rename(path, &target)
            .and_then(|()| sync_dir(parent(&target)))
            .map_err(failed_to("rename a temporary file to", &target))
    }

    /// Also removes the directories that become empty, except those at the top level.
    fn delete(&self, key: &str) -> Result<()> {
        let path = self.root.join(key);
        if unless_missing(fs::remove_file(&path)).map_err(failed_to("delete", &path))?.is_none() {
            return Ok(());
        }
        sync_dir(parent(&path)).map_err(failed_to("delete", &path))?;
        let directories = path.ancestors().skip(1).take(key.matches('/').count().saturating_sub(1));
        let _ = directories.into_iter().try_for_each(fs::remove_dir);
        Ok(())
    }

    /// A rename leaves nothing behind.
    fn abort_uploads(&self, _: &dyn Fn(&str) -> bool) -> Result<()> {
        Ok(())
    }

    fn local_path(&self, key: &str) -> Option<PathBuf> {
        Some(self.root.join(key))
    }

    fn lock(&self, access: Access) -> Result<Box<dyn Lock>> {
        let mut files = Vec::new();
        if access != Access::Read {
            files.extend(self.lock_file("write", access)?);
        }
        if access == Access::Add {
            // Readers do not create the file that they lock.
            self.open_lock_file(&format!("{LOCKS_DIR}/delete"))?;
        } else {
            files.extend(self.lock_file("delete", access)?);
        }
        Ok(Box::new(files))
    }
}
