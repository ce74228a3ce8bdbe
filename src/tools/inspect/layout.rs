//! Locates the metadata and shards to inspect.

use std::collections::BTreeSet;
use std::fs::{File, TryLockError};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use futures_lite::future::block_on;
use tidemark_config::Effective;
use tidemark_engine::compact::manifest::Manifest;
use tidemark_engine::disk::Disk;
use tidemark_engine::disk::blocking::PlainDisk;
use tidemark_meta::store::offline;
use tidemark_meta::{Data, DatabaseInfo, RetentionPolicyInfo, ShardGroupInfo};

use super::super::backup::create::{CATALOGUE, catalogue_of};
use super::super::{Result, named};
use super::Damages;

/// The directories and metadata of a stopped server or a backup.
pub struct Place {
    /// Holds `data/<group>/<shard>`.
    pub root: PathBuf,
    pub disk: PlainDisk,
    pub catalogue: Arc<Data>,
    pub is_backup: bool,
    /// True unless a database or retention policy filter was applied.
    is_whole: bool,
    /// Corruption found in the metadata or during WAL replay.
    pub damages: Vec<String>,
    /// Prevents a server from starting during the inspection.
    _lock: Option<File>,
}

/// A shard to inspect.
#[derive(Debug, Clone)]
pub struct Shard {
    /// `None` if the shard is not in the metadata.
    pub known: Option<Known>,
    pub group: u64,
    pub id: u64,
}

#[derive(Debug, Clone)]
pub struct Known {
    pub database: Arc<DatabaseInfo>,
    pub policy: Arc<RetentionPolicyInfo>,
    pub group: Arc<ShardGroupInfo>,
}

impl Shard {
    /// Returns the shard's directory, relative to the root.
    pub fn folder(&self) -> String {
        format!("data/{}/{}", self.group, self.id)
    }

    /// Returns `database.policy` for display.
    pub fn policy(&self) -> String {
        match &self.known {
            Some(known) => format!("{}.{}", known.database.name, known.policy.name),
            None => "(not in metadata)".to_owned(),
        }
    }
}

impl Place {
    pub fn open(folder: Option<&Path>, config: Option<&Path>) -> Result<Self> {
        if let Some(folder) = folder {
            if folder.join(CATALOGUE).is_file() {
                return Ok(Self::of_backup(folder));
            }
            // The meta directory is either inside the data directory or next to it.
            let beside = folder.parent().unwrap_or(Path::new("."));
            let meta = [folder, beside].map(|folder| folder.join("meta"));
            let meta = meta.into_iter().find(|meta| meta.join("journal").is_dir());
            let is_data = folder.join("data").is_dir() || folder.join("wal").exists();
            return match meta.filter(|_| is_data) {
                Some(meta) => Self::of_server(folder, &meta),
                None => {
                    Err(format!("{} is neither a backup nor a server's data directory", folder.display()))
                }
            };
        }
        let config = Effective::load(config, |name| std::env::var(name).ok());
        let config = config.and_then(|effective| effective.config()).map_err(|error| error.to_string())?;
        if !config.meta.dir.join("journal").is_dir() {
            return Err(format!(
                "{}: no metadata found; use -config to select another server",
                config.meta.dir.display()
            ));
        }
        Self::of_server(&config.data.dir, &config.meta.dir)
    }

    fn of_backup(folder: &Path) -> Self {
        let (data, damages) = match catalogue_of(folder) {
            Ok(data) => (data, Vec::new()),
            Err(damage) => (Data::default(), vec![damage]),
        };
        Self {
            root: folder.to_owned(),
            disk: PlainDisk::new(folder),
            catalogue: Arc::new(data),
            is_backup: true,
            is_whole: true,
            damages,
            _lock: None,
        }
    }

    fn of_server(folder: &Path, meta: &Path) -> Result<Self> {
        let path = folder.join("lock");
        let lock = match File::open(&path) {
            Ok(lock) => Some(lock),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => None,
            Err(error) => return Err(named(&path)(error)),
        };
        match lock.as_ref().map_or(Ok(()), File::try_lock_shared) {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => {
                return Err(format!(
                    "a server is running on {}; stop it, or inspect a backup instead",
                    folder.display()
                ));
            }
            Err(TryLockError::Error(error)) => return Err(named(&path)(error)),
        }
        let journal = "journal";
        let read = block_on(offline::read(PlainDisk::new(meta), journal));
        let told = |what: String| format!("{}: {what}", meta.display());
        let mut damages: Vec<String> =
            read.report.damages.iter().map(|damage| told(damage_text(damage))).collect();
        damages.extend(read.error.map(|error| told(error.to_string())));
        Ok(Self {
            root: folder.to_owned(),
            disk: PlainDisk::new(folder),
            catalogue: read.data,
            is_backup: false,
            is_whole: true,
            damages,
            _lock: lock,
        })
    }

    /// Restricts the metadata to a database and retention policy. An empty name matches all.
    pub fn choose(&mut self, database: &str, policy: &str) -> Result<()> {
        if database.is_empty() && policy.is_empty() {
            return Ok(());
        }
        self.is_whole = false;
        let data = Arc::make_mut(&mut self.catalogue);
        data.databases.retain(|known| database.is_empty() || known.name == database);
        if data.databases.is_empty() {
            return Err(format!("database not found: {database}"));
        }
        for known in data.databases.iter_mut().filter(|_| !policy.is_empty()) {
            Arc::make_mut(known).retention_policies.retain(|known| known.name == policy);
        }
        match data.databases.iter().all(|known| known.retention_policies.is_empty()) {
            true => Err(format!("retention policy not found: {policy}")),
            false => Ok(()),
        }
    }

    /// Returns the shards on disk, ordered by policy and time. Shards that are not in the metadata come last.
    pub fn shards(&self) -> Result<Vec<Shard>> {
        let mut folders = BTreeSet::new();
        for group in self.numbers("data")? {
            for shard in self.numbers(&format!("data/{group}"))? {
                folders.insert((group, shard));
            }
        }
        let mut shards = self.known_shards();
        shards.retain(|shard| {
            let is_there = folders.remove(&(shard.group, shard.id));
            let is_live = shard.known.as_ref().is_some_and(|known| known.group.deleted_at.is_none());
            // A backup must contain every live shard. A server has only the shards that it owns and has
            // flushed.
            is_there || self.is_backup && is_live
        });
        let unknown = folders.into_iter().filter(|_| self.is_whole);
        shards.extend(unknown.map(|(group, id)| Shard { known: None, group, id }));
        Ok(shards)
    }

    /// Returns the numeric entry names of a directory in ascending order, or none if it does not exist.
    pub fn numbers(&self, folder: &str) -> Result<Vec<u64>> {
        let entries = block_on(self.disk.list(folder)).map_err(|error| error.to_string())?;
        let mut numbers: Vec<u64> = entries.iter().filter_map(|entry| entry.name.parse().ok()).collect();
        numbers.sort_unstable();
        Ok(numbers)
    }

    /// Returns all shards in the metadata, whether or not they are on disk.
    pub fn known_shards(&self) -> Vec<Shard> {
        let mut shards = Vec::new();
        for database in &self.catalogue.databases {
            for policy in &database.retention_policies {
                for group in &policy.shard_groups {
                    let known = Known {
                        database: Arc::clone(database),
                        policy: Arc::clone(policy),
                        group: Arc::clone(group),
                    };
                    let of_group = group.shards.iter();
                    shards.extend(of_group.map(|shard| Shard {
                        known: Some(known.clone()),
                        group: group.id.0,
                        id: shard.id.0,
                    }));
                }
            }
        }
        shards
    }

    /// Reads a shard's manifest. If it is missing or corrupt, reports that and returns `None`.
    pub fn manifest(&self, shard: &Shard, damages: &mut Damages) -> Option<Manifest> {
        let folder = shard.folder();
        let entries = block_on(self.disk.list(&folder)).unwrap_or_default();
        if self.is_backup && !entries.iter().any(|entry| entry.name == "manifest") {
            damages.tell(format!("{}/{folder}: manifest is missing", self.root.display()));
            return None;
        }
        match block_on(Manifest::read(&self.disk, &folder, &entries)) {
            Ok(manifest) => Some(manifest),
            Err(error) => {
                damages.tell(self.place_of(&error));
                None
            }
        }
    }

    /// Formats an error, with the full path of a corrupt file.
    pub fn place_of(&self, error: &tidemark_engine::Error) -> String {
        match error {
            tidemark_engine::Error::Corrupted { file, offset, what } => {
                format!("{} at byte {offset}: {what}", self.root.join(file).display())
            }
            error => error.to_string(),
        }
    }
}

pub fn damage_text(damage: &tidemark_engine::journal::Damage) -> String {
    format!("{} at byte {}: {}", damage.file, damage.offset, damage.what)
}
