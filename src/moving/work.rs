//! The folder of a move: files on their way, and what each piece came to. Killed at any moment, a move goes on with the pieces that
//! have no record yet.

use std::fs::{self, File, TryLockError};
use std::io::Write;
use std::path::{Path, PathBuf};

use tidemark_engine::coded_struct;
use tidemark_engine::disk::uring::sync_folder;
use tidemark_engine::model::coded::{self, Coded};

use super::owner::{Owner, create_folder};
use super::{Result, named};

/// What of a measurement was read, and what stands in the new files.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Moved {
    pub measurement: Vec<u8>,
    pub values: u64,
    pub sum: u64,
    pub left_out: u64,
}

/// A piece that is with the server.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Record {
    /// Of the source's files: others mean another move.
    pub fingerprint: u64,
    pub measurements: Vec<Moved>,
    /// What could not be read, and so is missing.
    pub lost: Vec<String>,
    pub notes: Vec<String>,
    /// Bytes of the new files.
    pub bytes: u64,
    /// There are values beyond the span of their group.
    pub has_strays: bool,
}

coded_struct!(Moved { measurement, values, sum, left_out });
coded_struct!(Record { fingerprint, measurements, lost, notes, bytes, has_strays });

pub struct Work {
    pub folder: PathBuf,
    /// Who gets what stays when it is done.
    owner: Option<Owner>,
    _lock: File,
}

impl Drop for Work {
    fn drop(&mut self) {
        // What stays is for a later move, maybe of another user. After a kill he can still read and replace it.
        if let Some(owner) = self.owner {
            let _ = owner.take_all(&self.folder);
        }
    }
}

const LOCK: &str = "lock";
const TARGET: &str = "target";

impl Work {
    pub fn open(folder: &Path) -> Result<Self> {
        let owner = create_folder(folder).map_err(named(folder))?;
        let path = folder.join(LOCK);
        let lock = File::create(&path).map_err(named(&path))?;
        owner.map_or(Ok(()), |owner| owner.take(&path)).map_err(named(&path))?;
        match lock.try_lock() {
            Ok(()) => Ok(Self { folder: folder.to_owned(), owner, _lock: lock }),
            Err(TryLockError::WouldBlock) => Err(format!("{}: another move works here", folder.display())),
            Err(TryLockError::Error(error)) => Err(named(&path)(error)),
        }
    }

    /// Forgets what was done for another server, and files that were on their way.
    pub fn begin(&self, cluster: u64) -> Result<()> {
        let path = self.folder.join(TARGET);
        let is_same = fs::read(&path).is_ok_and(|bytes| coded::whole(&bytes) == Ok(cluster));
        for entry in fs::read_dir(&self.folder).map_err(named(&self.folder))? {
            let path = entry.map_err(named(&self.folder))?.path();
            let ending = path.extension().and_then(|ending| ending.to_str()).unwrap_or_default();
            let is_left = matches!(ending, "tsm" | "tmp" | "index") || ending.starts_with("wal");
            if is_left || !is_same && matches!(ending, "record" | "txt") {
                fs::remove_file(&path).map_err(named(&path))?;
            }
        }
        self.save(TARGET, &cluster)
    }

    pub fn record(&self, name: &str) -> Option<Record> {
        coded::whole(&fs::read(self.folder.join(format!("{name}.record"))).ok()?).ok()
    }

    /// Durable when it answers.
    pub fn keep(&self, name: &str, record: &Record) -> Result<()> {
        self.save(&format!("{name}.record"), record)
    }

    fn save(&self, name: &str, value: &impl Coded) -> Result<()> {
        let (path, beside) = (self.folder.join(name), self.folder.join(format!("{name}.tmp")));
        let mut file = File::create(&beside).map_err(named(&beside))?;
        file.write_all(&coded::bytes_of(value)).and_then(|()| file.sync_all()).map_err(named(&beside))?;
        fs::rename(&beside, &path).and_then(|()| sync_folder(&self.folder)).map_err(named(&path))
    }

    /// Puts the values that were left out into one file; `None` when there are none.
    pub fn gather_left_out(&self, pieces: &[String], path: &Path) -> Result<Option<PathBuf>> {
        let mut all = None;
        for piece in pieces {
            let part = self.folder.join(format!("{piece}.txt"));
            let Ok(mut part) = File::open(&part) else { continue };
            if all.is_none() {
                all = Some(File::create(path).map_err(named(path))?);
                self.owner.map_or(Ok(()), |owner| owner.take(path)).map_err(named(path))?;
            }
            if let Some(all) = &mut all {
                std::io::copy(&mut part, all).map_err(named(path))?;
            }
        }
        match all {
            Some(all) => all.sync_all().map(|()| Some(path.to_owned())).map_err(named(path)),
            None => Ok(None),
        }
    }

    /// Nothing is left to do.
    pub fn remove(self) -> Result<()> {
        fs::remove_dir_all(&self.folder).map_err(named(&self.folder))
    }
}
