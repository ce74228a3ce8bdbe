//! A backup repository: immutable snapshots that share their files. See
//! docs/internals/formats/repository.md.
//!
//! ```text
//! .tidemark-backup                       marks the location as a repository
//! snapshots/<sequence>-<id>.snapshot     the metadata and the list of files (snapshot.rs)
//! snapshots/<sequence>-<id>.copy         the same bytes, so that losing one file loses no snapshot
//! snapshots/<sequence>-<id>.pruned       a removed snapshot, until its files are deleted
//! files/<group>/<shard>/<hash>.tsm       (files.rs)
//! `catalogue`, data/                     a backup of release 0.1.1 (legacy.rs)
//! ```
//!
//! Invariant: a snapshot is written after its files are durable, and removed before they are deleted. A
//! process that is killed therefore leaves only unused files, or a snapshot with one of its two copies.
//! A file that no snapshot lists may still be needed, because its snapshot may be lost.

pub(crate) mod checkout;
pub(crate) mod coverage;
pub(crate) mod files;
#[cfg(test)]
pub(crate) mod fixtures;
pub(crate) mod legacy;
pub(crate) mod location;
pub(crate) mod loss;
pub(crate) mod problem;
pub(crate) mod scope;
pub(crate) mod snapshot;
pub(crate) mod verify;

use std::collections::BTreeSet;
use std::path::Path;

use tidemark_meta::directory_kind::BACKUP_MARKER;

use self::files::{FILES_DIR, move_object, read_object};
use self::problem::Problem;
use self::snapshot::Snapshot;
use crate::common::owned_dir::FINDER_FILE;
use crate::storage::{self, Access, LOCKS_DIR, Lock, Object, Storage};
use crate::{Error, Result};

const SNAPSHOTS_DIR: &str = "snapshots";
const PRUNED_EXTENSION: &str = "pruned";

/// The shortest prefix of an ID that selects a snapshot.
const ID_DIGITS_MIN: usize = 4;

pub(crate) struct Repository {
    pub storage: Box<dyn Storage>,
    lock: Box<dyn Lock>,
}

/// Names a snapshot. Entries sort oldest first, even if the clock was set back between backups.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Entry {
    /// 0 for the legacy backup.
    sequence: u64,
    pub id: String,
}

impl Entry {
    fn from_key(key: &str) -> Option<Self> {
        let (sequence, id) =
            key.strip_prefix(SNAPSHOTS_DIR)?.strip_prefix('/')?.split_once('.')?.0.split_once('-')?;
        let entry = Self { sequence: sequence.parse().ok().filter(|number| *number > 0)?, id: id.to_owned() };
        let is_id = id.len() == legacy::ID.len() && id.bytes().all(|byte| byte.is_ascii_hexdigit());
        (is_id && entry.keys().iter().any(|own| own == key)).then_some(entry)
    }

    pub(crate) fn legacy() -> Self {
        Self { sequence: 0, id: legacy::ID.to_owned() }
    }

    pub(crate) fn is_legacy(&self) -> bool {
        self.sequence == 0
    }

    /// Returns whether `id` is this snapshot's ID, or a long enough prefix of it.
    pub(crate) fn has_id(&self, id: &str) -> bool {
        id.len() >= ID_DIGITS_MIN && self.id.starts_with(&id.to_ascii_lowercase())
    }

    fn key(&self, extension: &str) -> String {
        format!("{SNAPSHOTS_DIR}/{:06}-{}.{extension}", self.sequence, self.id)
    }

    fn keys(&self) -> [String; 2] {
        ["snapshot", "copy"].map(|extension| self.key(extension))
    }
}

/// One of a snapshot's two files that is missing or corrupt.
pub(crate) struct BadCopy {
    key: String,
    pub is_missing: bool,
    pub problem: Problem,
}

impl Repository {
    /// Opens and locks a repository that has at least one snapshot.
    pub(crate) fn open(location: &Path, access: Access) -> Result<Self> {
        let storage = storage::open(location)?;
        // Do not create lock files in an unrelated directory.
        if list_entries(&*storage)?.is_empty() {
            let (name, names) = (storage.location(""), storage.top_level_names()?);
            let has = |name: &str| names.iter().any(|other| other == name);
            return Err(Error::from(if has(BACKUP_MARKER) || has(legacy::DATA_DIR) {
                let (snapshots, metadata) =
                    (storage.location(SNAPSHOTS_DIR), storage.location(legacy::METADATA_KEY));
                format!("{name} has no snapshots: there are none in {snapshots}, and {metadata} is missing")
            } else if names.is_empty() {
                format!("{name} is empty or does not exist")
            } else {
                format!("{name} is not a backup repository")
            }));
        }
        if access != Access::Read {
            check_location(&*storage)?;
        }
        Ok(Self { lock: storage.lock(access)?, storage })
    }

    /// Like [`open`](Self::open), but also accepts a repository that has no snapshots left.
    pub(crate) fn open_even_if_empty(location: &Path, access: Access) -> Result<Self> {
        let storage = storage::open(location)?;
        if storage.stat(BACKUP_MARKER)?.is_none() {
            return Self::open(location, access);
        }
        check_location(&*storage)?;
        Ok(Self { lock: storage.lock(access)?, storage })
    }

    /// Opens a repository to add a snapshot. Creates it if the location is new or empty.
    pub(crate) fn open_or_create(location: &Path) -> Result<Self> {
        let storage = storage::open(location)?;
        check_location(&*storage)?;
        let lock = storage.lock(Access::Add)?;
        mark_as_repository(&*storage)?;
        legacy::restrict(&*storage);
        Ok(Self { storage, lock })
    }

    /// Returns all snapshots, oldest first.
    pub(crate) fn entries(&self) -> Result<Vec<Entry>> {
        list_entries(&*self.storage)
    }

    /// Returns the snapshot whose ID starts with `id`.
    pub(crate) fn find(&self, id: &str) -> Result<Entry> {
        let (mut entries, name) = (self.entries()?, self.storage.location(""));
        entries.retain(|entry| entry.has_id(id));
        match <[Entry; 1]>::try_from(entries) {
            Ok([entry]) => Ok(entry),
            Err(none) if none.is_empty() => {
                Err(format!("{name} has no snapshot {id:?}; see `tidemarkd backup list`").into())
            }
            Err(_) => Err(format!("several snapshots in {name} start with {id}; give the whole ID").into()),
        }
    }

    pub(crate) fn load(&self, entry: &Entry) -> Result<Snapshot, Problem> {
        if entry.is_legacy() {
            return legacy::load(&*self.storage);
        }
        let [first, second] = entry.keys();
        self.load_copy(entry, &first)
            .or_else(|problem| self.load_copy(entry, &second).map_err(|other| problem.and(other)))
    }

    fn load_copy(&self, entry: &Entry, key: &str) -> Result<Snapshot, Problem> {
        let corrupt = |reason| Problem::corrupt(&self.storage.location(key), reason);
        let snapshot =
            Snapshot::decode(&read_object(&*self.storage, key)?).map_err(|error| corrupt(error.0))?;
        if snapshot.id == entry.id { Ok(snapshot) } else { Err(corrupt("it holds another snapshot")) }
    }

    /// Like [`load`](Self::load), but reads both copies.
    pub(crate) fn load_and_check(&self, entry: &Entry) -> Result<(Snapshot, Option<BadCopy>), Problem> {
        if entry.is_legacy() {
            return Ok((legacy::load(&*self.storage)?, None));
        }
        let [first, second] = entry.keys();
        let (snapshot, key, problem) = match (self.load_copy(entry, &first), self.load_copy(entry, &second)) {
            (Ok(snapshot), Ok(_)) => return Ok((snapshot, None)),
            (Ok(snapshot), Err(problem)) => (snapshot, second, problem),
            (Err(problem), Ok(snapshot)) => (snapshot, first, problem),
            (Err(problem), Err(other)) => return Err(problem.and(other)),
        };
        Ok((snapshot, Some(BadCopy { is_missing: self.storage.stat(&key)?.is_none(), key, problem })))
    }

    /// Replaces a bad copy with the other one.
    pub(crate) fn repair_copy(&self, entry: &Entry, bad: &BadCopy) -> Result<()> {
        let [first, second] = entry.keys();
        let intact = if bad.key == first { second } else { first };
        self.storage.put(&bad.key, &read_object(&*self.storage, &intact)?)
    }

    /// Saves a snapshot as the newest one, sets its ID, and reads it back.
    pub(crate) fn add(&self, snapshot: &mut Snapshot) -> Result<()> {
        let (id, bytes) = snapshot.encode();
        let sequence = self.entries()?.last().map_or(0, |newest| newest.sequence).saturating_add(1);
        let entry = Entry { sequence, id };
        for key in entry.keys() {
            self.lock.check()?;
            self.storage.put(&key, &bytes)?;
            self.load_copy(&entry, &key)?;
        }
        snapshot.id = entry.id;
        Ok(())
    }

    /// Removes a snapshot, but not its files. A readable one stays [pruned](Self::pruned_entries) until it is
    /// [forgotten](Self::forget).
    pub(crate) fn remove(&self, entry: &Entry) -> Result<()> {
        self.lock.check()?;
        if entry.is_legacy() {
            // Without its metadata, nothing else may identify the directory for a rerun.
            mark_as_repository(&*self.storage)?;
            return legacy::remove(&*self.storage);
        }
        let keys = entry.keys();
        let readable = keys.iter().find(|key| self.load_copy(entry, key).is_ok());
        keys.iter().filter(|key| Some(*key) != readable).try_for_each(|key| self.storage.delete(key))?;
        readable.map_or(Ok(()), |key| move_object(&*self.storage, key, &entry.key(PRUNED_EXTENSION)))
    }

    /// Returns the removed snapshots whose files may not have been deleted yet.
    pub(crate) fn pruned_entries(&self) -> Result<Vec<Entry>> {
        let entry = |object: Object| {
            let stem = object.key.strip_suffix(PRUNED_EXTENSION)?;
            Entry::from_key(&format!("{stem}snapshot"))
        };
        Ok(self.storage.list(SNAPSHOTS_DIR)?.into_iter().filter_map(entry).collect())
    }

    pub(crate) fn load_pruned(&self, entry: &Entry) -> Result<Snapshot, Problem> {
        self.load_copy(entry, &entry.key(PRUNED_EXTENSION))
    }

    /// Deletes what is left of a removed snapshot, after its files.
    pub(crate) fn forget(&self, entry: &Entry) -> Result<()> {
        self.delete_file(&entry.key(PRUNED_EXTENSION))
    }

    /// Returns the temporary files that interrupted writes of snapshots have left.
    pub(crate) fn unfinished_snapshots(&self) -> Result<Vec<Object>> {
        let mut objects = self.storage.list(SNAPSHOTS_DIR)?;
        objects.retain(|object| object.key.strip_suffix(".part").and_then(Entry::from_key).is_some());
        Ok(objects)
    }

    /// Deletes a file that no snapshot needs.
    pub(crate) fn delete_file(&self, key: &str) -> Result<()> {
        self.lock.check()?;
        self.storage.delete(key)
    }
}

fn mark_as_repository(storage: &dyn Storage) -> Result<()> {
    match storage.stat(BACKUP_MARKER)? {
        Some(_) => Ok(()),
        None => storage.put(BACKUP_MARKER, b"This is a Tidemark backup repository.\n"),
    }
}

/// Fails unless the location is a repository or has nothing in it that belongs to anyone else.
fn check_location(storage: &dyn Storage) -> Result<()> {
    storage.local_path("").map_or(Ok(()), |root| location::reject_server_directory(&root))?;
    for dir in [SNAPSHOTS_DIR, FILES_DIR] {
        // Two repositories could share the target, and a prune would delete the other's files.
        if let Some(link) = storage.local_path(dir).filter(|path| path.is_symlink()) {
            return Err(
                format!("{} is a symbolic link; link the whole repository instead", link.display()).into()
            );
        }
    }
    let mut names = storage.top_level_names()?;
    if names.iter().any(|name| name == BACKUP_MARKER)
        || list_entries(storage)?.iter().any(|entry| !entry.is_legacy())
    {
        return Ok(());
    }
    let reason = if names.iter().any(|name| name == legacy::METADATA_KEY) {
        legacy::read_metadata(storage, legacy::METADATA_KEY).err().map(|problem| problem.to_string())
    } else {
        // An interrupted first backup leaves these behind. That of release 0.1.1 leaves only `data`.
        let leftovers =
            ["lost+found", FINDER_FILE, LOCKS_DIR, legacy::DATA_DIR, &format!("{BACKUP_MARKER}.part")];
        names.retain(|name| !leftovers.contains(&name.as_str()));
        let data = storage.list(legacy::DATA_DIR)?.into_iter().map(|object| object.key);
        let foreign = names.into_iter().chain(data.filter(|key| !legacy::is_shard_key(key))).min();
        foreign.map(|name| format!("it contains {name}"))
    };
    reason.map_or(Ok(()), |reason| {
        let name = storage.location("");
        Err(format!(
            "{name} is not a backup repository and is not empty ({reason}); choose a new or empty one"
        )
        .into())
    })
}

fn list_entries(storage: &dyn Storage) -> Result<Vec<Entry>> {
    let objects = storage.list(SNAPSHOTS_DIR)?;
    let mut entries: BTreeSet<Entry> =
        objects.iter().filter_map(|object| Entry::from_key(&object.key)).collect();
    if storage.stat(legacy::METADATA_KEY)?.is_some() {
        entries.insert(Entry::legacy());
    }
    Ok(entries.into_iter().collect())
}

/// Returns whether `location` has snapshots besides a legacy backup.
pub(crate) fn has_history(location: &Path) -> Result<bool> {
    Ok(list_entries(&*storage::open(location)?)?.iter().any(|entry| !entry.is_legacy()))
}
