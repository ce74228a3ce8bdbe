//! Locates the metadata and shards to inspect.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{File, TryLockError};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use futures_lite::future::block_on;
use tidemark_cli::errln;
use tidemark_cli::server::{InspectArgs, SnapshotChoice, config_file};
use tidemark_engine::compact::manifest::Manifest;
use tidemark_engine::disk::Disk;
use tidemark_engine::disk::blocking::BlockingDisk;
use tidemark_meta::store::offline;
use tidemark_meta::{ClusterMeta, DatabaseInfo, RetentionPolicyInfo, ShardGroupInfo};

use super::output::CorruptionLog;
use crate::common::offline_server::load_config;
use crate::common::temp_dir::TempDir;
use crate::repository::checkout::{Checkout, Verification};
use crate::repository::legacy::METADATA_KEY;
use crate::repository::scope::Scope;
use crate::repository::{Entry, Repository, has_history};
use crate::select::{Request, Selected, combine};
use crate::storage::Access;
use crate::{Result, failed_to};

/// The directories and metadata of a stopped server or a backup.
pub(crate) struct DataLayout {
    /// Holds `data/<group>/<shard>`.
    pub root: PathBuf,
    pub disk: BlockingDisk,
    pub metadata: Arc<ClusterMeta>,
    pub is_backup: bool,
    /// True unless a database or retention policy filter was applied.
    is_unfiltered: bool,
    /// Corruption found in the metadata or during WAL replay.
    pub corruptions: Vec<String>,
    /// The shards that a snapshot lacks or has only from a stale replica, each with the reason.
    shortfalls: BTreeMap<u64, String>,
    /// Prevents a server from starting during the inspection.
    _lock: Option<File>,
    /// The snapshots that `root` presents, and their locked repository.
    _checkout: Option<(Checkout, Selected)>,
}

/// A shard to inspect.
#[derive(Debug, Clone)]
pub(crate) struct Shard {
    /// `None` if the shard is not in the metadata.
    pub parents: Option<ShardParents>,
    pub group: u64,
    pub id: u64,
}

#[derive(Debug, Clone)]
pub(crate) struct ShardParents {
    pub database: Arc<DatabaseInfo>,
    pub policy: Arc<RetentionPolicyInfo>,
    pub group: Arc<ShardGroupInfo>,
}

impl Shard {
    /// Returns the shard's directory, relative to the root.
    pub(crate) fn dir(&self) -> String {
        format!("data/{}/{}", self.group, self.id)
    }

    /// Returns `database.policy` for display.
    pub(crate) fn policy_name(&self) -> String {
        match &self.parents {
            Some(parents) => format!("{}.{}", parents.database.name, parents.policy.name),
            None => "(not in metadata)".to_owned(),
        }
    }
}

impl DataLayout {
    /// Opens the backup or data directory `dir` or, if it is `None`, the directories of the configuration.
    pub(crate) fn open(dir: Option<&Path>, args: &InspectArgs) -> Result<Self> {
        let has_choice = args.choice != SnapshotChoice::default();
        if has_choice && dir.is_none() {
            return Err("the flags that choose a snapshot require a repository".to_owned());
        }
        if let Some(dir) = dir {
            if has_choice || has_history(dir)? {
                return Self::open_snapshots(dir, args);
            }
            if dir.join(METADATA_KEY).is_file() {
                return Ok(Self::open_legacy_backup(dir));
            }
            // The meta directory is either inside the data directory or next to it.
            let parent = dir.parent().unwrap_or(Path::new("."));
            let meta = [dir, parent].map(|dir| dir.join("meta"));
            let meta = meta.into_iter().find(|meta| meta.join("journal").is_dir());
            let is_data = dir.join("data").is_dir() || dir.join("wal").exists();
            return match meta.filter(|_| is_data) {
                Some(meta) => Self::open_server(dir, &meta),
                None => Err(format!("{} is neither a backup nor a server's data directory", dir.display())),
            };
        }
        let config = load_config(config_file(args.config.as_ref()).as_deref())?;
        if !config.meta.dir.join("journal").is_dir() {
            return Err(format!(
                "{}: no metadata found; use -config to select another server",
                config.meta.dir.display()
            ));
        }
        Self::open_server(&config.data.dir, &config.meta.dir)
    }

    fn open_snapshots(location: &Path, args: &InspectArgs) -> Result<Self> {
        let (repository, checkout) =
            (Repository::open(location, Access::Read)?, Checkout::new(TempDir::new()?));
        let request = Request {
            scope: Scope::from_flags(&args.selection, None, None)?,
            measurement: None,
            shard: None,
        };
        let selected = Selected::new(repository, &args.choice, &request, &|_| false, checkout.path())?;
        // Standard output may be the exported points.
        selected
            .snapshots
            .iter()
            .for_each(|it| errln!("source: cluster {}, {}", it.meta.cluster_id, it.describe()));
        let (meta, mut shortfalls) = (combine::with_groups(&selected)?, BTreeMap::new());
        let verification = if args.choice.fill_gaps { Verification::Required } else { Verification::Skipped };
        for (_, snapshot, shard) in selected.shards(&meta) {
            let mut problems = selected.known_gaps(snapshot, shard);
            problems.extend(selected.read_shard(&checkout, (snapshot, shard), verification)?.problems);
            shortfalls.extend((!problems.is_empty()).then(|| (shard.shard.0, problems.join("; "))));
        }
        let layout = Self::of_backup(checkout.path(), meta, Vec::new());
        Ok(Self { shortfalls, _checkout: Some((checkout, selected)), ..layout })
    }

    fn open_legacy_backup(dir: &Path) -> Self {
        match Repository::open(dir, Access::Read).and_then(|it| Ok(it.load(&Entry::legacy())?)) {
            Ok(snapshot) => Self::of_backup(dir, snapshot.meta, Vec::new()),
            Err(corruption) => Self::of_backup(dir, ClusterMeta::default(), vec![corruption]),
        }
    }

    fn of_backup(dir: &Path, meta: ClusterMeta, corruptions: Vec<String>) -> Self {
        Self {
            root: dir.to_owned(),
            disk: BlockingDisk::new(dir),
            metadata: Arc::new(meta),
            is_backup: true,
            is_unfiltered: true,
            corruptions,
            shortfalls: BTreeMap::new(),
            _lock: None,
            _checkout: None,
        }
    }

    fn open_server(dir: &Path, meta: &Path) -> Result<Self> {
        let path = dir.join("lock");
        let lock = match File::open(&path) {
            Ok(lock) => Some(lock),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => None,
            Err(error) => return Err(failed_to("open", &path)(error)),
        };
        match lock.as_ref().map_or(Ok(()), File::try_lock_shared) {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => {
                return Err(format!(
                    "a server is running on {}; stop it, or inspect a backup instead",
                    dir.display()
                ));
            }
            Err(TryLockError::Error(error)) => return Err(failed_to("lock", &path)(error)),
        }
        let journal = "journal";
        let stored_meta = block_on(offline::read(BlockingDisk::new(meta), journal));
        let describe = |reason: String| format!("{}: {reason}", meta.display());
        let mut corruptions: Vec<String> = stored_meta
            .report
            .corruptions
            .iter()
            .map(|corruption| describe(describe_corruption(corruption)))
            .collect();
        corruptions.extend(stored_meta.error.map(|error| describe(error.to_string())));
        Ok(Self {
            root: dir.to_owned(),
            disk: BlockingDisk::new(dir),
            metadata: stored_meta.meta,
            is_backup: false,
            is_unfiltered: true,
            corruptions,
            shortfalls: BTreeMap::new(),
            _lock: lock,
            _checkout: None,
        })
    }

    /// Restricts the metadata to a database and retention policy. An empty name matches all.
    pub(crate) fn filter(&mut self, database: &str, policy: &str) -> Result<()> {
        if database.is_empty() && policy.is_empty() {
            return Ok(());
        }
        self.is_unfiltered = false;
        let meta = Arc::make_mut(&mut self.metadata);
        meta.databases.retain(|info| database.is_empty() || info.name == database);
        if meta.databases.is_empty() {
            return Err(format!("database not found: {database}"));
        }
        for info in meta.databases.iter_mut().filter(|_| !policy.is_empty()) {
            Arc::make_mut(info).retention_policies.retain(|info| info.name == policy);
        }
        match meta.databases.iter().all(|info| info.retention_policies.is_empty()) {
            true => Err(format!("retention policy not found: {policy}")),
            false => Ok(()),
        }
    }

    /// Returns the shards on disk, ordered by policy and time. Shards that are not in the metadata come last.
    pub(crate) fn shards(&self) -> Result<Vec<Shard>> {
        let mut dirs = BTreeSet::new();
        for group in self.numeric_entries("data")? {
            for shard in self.numeric_entries(&format!("data/{group}"))? {
                dirs.insert((group, shard));
            }
        }
        let mut shards = self.shards_in_metadata();
        shards.retain(|shard| {
            let is_on_disk = dirs.remove(&(shard.group, shard.id));
            let is_live = shard.parents.as_ref().is_some_and(|parents| parents.group.deleted_at.is_none());
            // A backup must contain every live shard. A server has only the shards that it owns and has
            // flushed.
            is_on_disk || self.is_backup && is_live
        });
        let unknown = dirs.into_iter().filter(|_| self.is_unfiltered);
        shards.extend(unknown.map(|(group, id)| Shard { parents: None, group, id }));
        Ok(shards)
    }

    /// Returns the numeric entry names of a directory in ascending order, or none if it does not exist.
    pub(crate) fn numeric_entries(&self, dir: &str) -> Result<Vec<u64>> {
        let entries = block_on(self.disk.list(dir)).map_err(|error| error.to_string())?;
        let mut numbers: Vec<u64> = entries.iter().filter_map(|entry| entry.name.parse().ok()).collect();
        numbers.sort_unstable();
        Ok(numbers)
    }

    /// Returns all shards in the metadata, whether or not they are on disk.
    pub(crate) fn shards_in_metadata(&self) -> Vec<Shard> {
        let mut shards = Vec::new();
        for database in &self.metadata.databases {
            for policy in &database.retention_policies {
                for group in policy.shard_groups.iter() {
                    let parents = ShardParents {
                        database: Arc::clone(database),
                        policy: Arc::clone(policy),
                        group: Arc::clone(group),
                    };
                    let group_shards = group.shards.iter();
                    shards.extend(group_shards.map(|shard| Shard {
                        parents: Some(parents.clone()),
                        group: group.id.0,
                        id: shard.id.0,
                    }));
                }
            }
        }
        shards
    }

    /// Reads a shard's manifest. If it is missing or corrupt, reports that and returns `None`.
    pub(crate) fn manifest(&self, shard: &Shard, corruptions: &mut CorruptionLog) -> Option<Manifest> {
        let dir = shard.dir();
        let entries = block_on(self.disk.list(&dir)).unwrap_or_default();
        let is_missing = self.is_backup && !entries.iter().any(|entry| entry.name == "manifest");
        match self.shortfalls.get(&shard.id) {
            Some(shortfall) => corruptions.report(format!("{}: {shortfall}", shard.policy_name())),
            None if is_missing => {
                corruptions.report(format!("{}/{dir}: manifest is missing", self.root.display()))
            }
            None => {}
        }
        if is_missing {
            return None;
        }
        let manifest = block_on(Manifest::read(&self.disk, &dir, &entries));
        manifest.inspect_err(|error| corruptions.report(self.describe_error(error))).ok()
    }

    /// Returns the path of a file for messages. The files of a snapshot are links into its repository.
    fn original_path(&self, file: &str) -> PathBuf {
        let path = if Path::new(file).starts_with(&self.root) { file.into() } else { self.root.join(file) };
        self.is_backup.then(|| path.read_link().ok()).flatten().unwrap_or(path)
    }

    /// Formats an error, with the full path of a corrupt file.
    pub(crate) fn describe_error(&self, error: &tidemark_engine::Error) -> String {
        match error {
            tidemark_engine::Error::Corrupted { file, offset, what } => {
                format!("{} at byte {offset}: {what}", self.original_path(file).display())
            }
            tidemark_engine::Error::Io { operation, path, errno } if self.is_backup => {
                let error = std::io::Error::from_raw_os_error(*errno);
                format!("{operation} {}: {error}", self.original_path(path).display())
            }
            error => error.to_string(),
        }
    }
}

pub(crate) fn describe_corruption(corruption: &tidemark_engine::journal::Corruption) -> String {
    format!("{} at byte {}: {}", corruption.file, corruption.offset, corruption.reason)
}
