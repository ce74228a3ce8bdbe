//! Where the data lies that is looked at, and which shards there are.

use std::collections::BTreeSet;
use std::fs::{File, TryLockError};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use futures_lite::future::block_on;
use tidemark_engine::compact::manifest::Manifest;
use tidemark_engine::disk::Disk;
use tidemark_engine::disk::plain::PlainDisk;

use super::super::backup::{CATALOGUE, catalogue_of};
use super::super::{Result, named};
use super::Damages;
use crate::config::Effective;
use crate::meta::store::stopped;
use crate::meta::{Data, DatabaseInfo, RetentionPolicyInfo, ShardGroupInfo};

/// A server's folders, or a backup.
pub struct Place {
    /// Holds `data/<group>/<shard>`.
    pub root: PathBuf,
    pub disk: PlainDisk,
    pub catalogue: Arc<Data>,
    pub is_backup: bool,
    /// Nothing was chosen out of it.
    is_whole: bool,
    /// What is wrong with the catalogue.
    pub damages: Vec<String>,
    /// No server starts here meanwhile.
    _lock: Option<File>,
}

/// A shard that has a folder.
#[derive(Debug, Clone)]
pub struct Shard {
    /// `None`: the catalogue does not know it.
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
    /// Below the root.
    pub fn folder(&self) -> String {
        format!("data/{}/{}", self.group, self.id)
    }

    /// The policy it is of, as people name it.
    pub fn policy(&self) -> String {
        match &self.known {
            Some(known) => format!("{}.{}", known.database.name, known.policy.name),
            None => "unknown to the catalogue".to_owned(),
        }
    }
}

impl Place {
    pub fn open(folder: Option<&Path>, config: Option<&Path>) -> Result<Self> {
        if let Some(folder) = folder {
            if folder.join(CATALOGUE).is_file() {
                return Ok(Self::of_backup(folder));
            }
            // The meta folder stands in the data folder, or beside it.
            let beside = folder.parent().unwrap_or(Path::new("."));
            let meta = [folder, beside].map(|folder| folder.join("meta"));
            let meta = meta.into_iter().find(|meta| meta.join("journal").is_dir());
            let is_data = folder.join("data").is_dir() || folder.join("wal").exists();
            return match meta.filter(|_| is_data) {
                Some(meta) => Self::of_server(folder, &meta),
                None => Err(format!("{}: no backup, and no data folder of a server", folder.display())),
            };
        }
        let config = Effective::load(config, |name| std::env::var(name).ok());
        let config = config.and_then(|effective| effective.config()).map_err(|error| error.to_string())?;
        if !config.meta.dir.join("journal").is_dir() {
            return Err(format!("{}: no catalogue; -config names another server", config.meta.dir.display()));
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
                    "a server runs on {}: stop it, or inspect a backup of it",
                    folder.display()
                ));
            }
            Err(TryLockError::Error(error)) => return Err(named(&path)(error)),
        }
        let journal = "journal";
        let read = block_on(stopped::read(PlainDisk::new(meta), journal));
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

    /// Leaves of the catalogue what is asked for; an empty name stands for all.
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

    /// Shards with a folder, by policy and time. Those that the catalogue does not know come last.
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
            // A backup has them all; a server has those it owns, once there is something in their files.
            is_there || self.is_backup && is_live
        });
        let unknown = folders.into_iter().filter(|_| self.is_whole);
        shards.extend(unknown.map(|(group, id)| Shard { known: None, group, id }));
        Ok(shards)
    }

    /// Numbers that are names in a folder, ascending; none where there is no such folder.
    pub fn numbers(&self, folder: &str) -> Result<Vec<u64>> {
        let entries = block_on(self.disk.list(folder)).map_err(|error| error.to_string())?;
        let mut numbers: Vec<u64> = entries.iter().filter_map(|entry| entry.name.parse().ok()).collect();
        numbers.sort_unstable();
        Ok(numbers)
    }

    /// All that the catalogue has, there or not.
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

    /// The manifest of a shard; `None`: it is damaged.
    pub fn manifest(&self, shard: &Shard, damages: &mut Damages) -> Option<Manifest> {
        let folder = shard.folder();
        let entries = block_on(self.disk.list(&folder)).unwrap_or_default();
        if self.is_backup && !entries.iter().any(|entry| entry.name == "manifest") {
            damages.tell(format!("{}/{folder}: its manifest is missing", self.root.display()));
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

    /// An error with the whole path of the file it is about.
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
