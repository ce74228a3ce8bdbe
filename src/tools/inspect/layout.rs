//! Locates the metadata and shards to inspect.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use futures_lite::future::block_on;
use tidemark_cli::errln;
use tidemark_cli::server::{InspectArgs, SnapshotChoice, config_file};
use tidemark_engine::compact::manifest::{FileEntry, Manifest};
use tidemark_engine::data::{NodeId, ShardGroupId, ShardId, ShardRef};
use tidemark_engine::disk::Disk;
use tidemark_engine::disk::blocking::BlockingDisk;
use tidemark_meta::ClusterMeta;
use tidemark_meta::identity::Identity;
use tidemark_meta::known_shards::{self, Record};
use tidemark_meta::store::offline;

use super::output::CorruptionLog;
use super::rows::TolerantReader;
use crate::common::offline_server::{load_config, lock_data_dir};
use crate::common::temp_dir::TempDir;
use crate::repository::checkout::{Checkout, Verification};
use crate::repository::legacy::{METADATA_KEY, file_key, shard_dir};
use crate::repository::scope::{Group, Scope, policies};
use crate::repository::{Repository, has_history};
use crate::select::{Request, Selected, combine};
use crate::storage::Access;
use crate::{Result, engine_error};

/// The directories and metadata of a stopped server or a backup.
pub(crate) struct DataLayout {
    /// The data directory or the repository.
    pub location: PathBuf,
    /// Holds `data/<group>/<shard>`.
    pub disk: BlockingDisk,
    /// Lists only the databases and retention policies in `scope`.
    pub metadata: Arc<ClusterMeta>,
    pub corruptions: CorruptionLog,
    /// The node that the directories belong to, if they name one.
    pub node: Option<NodeId>,
    /// The groups whose entries in the WALs may belong to other groups than their files do.
    pub(super) contested: BTreeSet<ShardGroupId>,
    scope: Scope,
    /// A message for each shard that a snapshot lacks, or has only in part.
    shortfalls: BTreeMap<ShardId, String>,
    /// Prevents a server from starting during the inspection.
    _lock: Option<File>,
    /// The snapshots that `disk` presents, and their locked repository.
    checkout: Option<(Checkout, Selected)>,
}

/// A shard to inspect.
pub(crate) struct Shard<'m> {
    pub id: ShardRef,
    /// `None` if the shard is not in the metadata.
    pub group: Option<Group<'m>>,
}

impl Shard<'_> {
    /// Returns `database.policy` for display.
    pub(crate) fn policy_name(&self) -> String {
        match self.group {
            Some(group) => format!("{}.{}", group.database.name, group.policy.name),
            None => "(not in metadata)".to_owned(),
        }
    }
}

impl DataLayout {
    /// Opens the backup or data directory `dir` or, if it is `None`, the directories of the configuration.
    pub(crate) fn open(dir: Option<&Path>, args: &InspectArgs) -> Result<Self> {
        let scope = Scope::from_flags(&args.selection, None, None)?;
        let mut layout = Self::locate(dir, args, scope)?;
        layout.scope.check_names(&layout.metadata)?;
        layout.scope.retain_policies(Arc::make_mut(&mut layout.metadata));
        Ok(layout)
    }

    fn locate(dir: Option<&Path>, args: &InspectArgs, scope: Scope) -> Result<Self> {
        let dir = match (dir, args.choice != SnapshotChoice::default()) {
            (None, true) => return Err("the flags that choose a snapshot require a repository".into()),
            (None, false) => return Self::configured(args.config.as_ref(), scope),
            (Some(dir), false) if !has_history(dir)? && !dir.join(METADATA_KEY).is_file() => dir,
            (Some(dir), _) => return Self::open_snapshots(dir, &args.choice, scope),
        };
        // The meta directory is either inside the data directory or next to it.
        let meta = [dir, dir.parent().unwrap_or(Path::new("."))].map(|dir| dir.join("meta"));
        let meta = meta.into_iter().find(|meta| meta.join("journal").is_dir());
        match meta.filter(|_| dir.join("data").is_dir() || dir.join("wal").exists()) {
            Some(meta) => Self::open_server(dir, &meta, scope),
            None => {
                Err(format!("{} is neither a backup nor a server's data directory", dir.display()).into())
            }
        }
    }

    /// Opens the stopped server that the value of `-config` selects.
    pub(crate) fn configured(flag: Option<&PathBuf>, scope: Scope) -> Result<Self> {
        let config = load_config(config_file(flag).as_deref())?;
        let dir = &config.meta.dir;
        if !dir.join("journal").is_dir() {
            return Err(format!(
                "{}: no metadata found; use -config to select another server",
                dir.display()
            )
            .into());
        }
        let (layout, wal_dir) = (Self::open_server(&config.data.dir, dir, scope)?, &config.data.wal_dir);
        let [linked, configured] = [&layout.location.join("wal"), wal_dir].map(|it| it.canonicalize().ok());
        if !wal_dir.as_os_str().is_empty() && linked != configured {
            let dir = wal_dir.display();
            layout.corruptions.report(format!("the server has not used the WAL in {dir}; start it once"));
        }
        Ok(layout)
    }

    fn open_snapshots(location: &Path, choice: &SnapshotChoice, scope: Scope) -> Result<Self> {
        let (repository, checkout) =
            (Repository::open(location, Access::Read)?, Checkout::new(TempDir::new()?));
        let request = Request { scope, measurement: None, shard: None };
        let selected = Selected::new(repository, choice, &request, &|_| false, checkout.path())?;
        for snapshot in &selected.snapshots {
            // Standard output may be the exported points.
            errln!("source: cluster {}, {}", snapshot.meta.cluster_id, snapshot.describe());
        }
        let (meta, mut shortfalls) = (combine::with_groups(&selected)?, BTreeMap::new());
        let verification = if choice.fill_gaps { Verification::Required } else { Verification::Skipped };
        for (_, snapshot, shard) in selected.shards(&meta) {
            let mut problems = selected.known_gaps(snapshot, shard);
            problems.extend(selected.read_shard(&checkout, (snapshot, shard), verification)?.problems);
            shortfalls.extend((!problems.is_empty()).then(|| (shard.shard, problems.join("; "))));
        }
        Ok(Self {
            location: location.to_owned(),
            disk: BlockingDisk::new(checkout.path()),
            metadata: Arc::new(meta),
            corruptions: CorruptionLog::new(checkout.path()),
            node: None,
            contested: BTreeSet::new(),
            scope: request.scope,
            shortfalls,
            _lock: None,
            checkout: Some((checkout, selected)),
        })
    }

    fn open_server(dir: &Path, meta_dir: &Path, scope: Scope) -> Result<Self> {
        let lock = lock_data_dir(dir, File::try_lock_shared, "stop it, or use a backup instead")?;
        let stored = block_on(offline::read(BlockingDisk::new(meta_dir), "journal"));
        let corruptions = CorruptionLog::new(dir);
        corruptions.report_records(meta_dir, &stored.report.corruptions);
        stored.error.iter().for_each(|error| corruptions.report(format!("{}: {error}", meta_dir.display())));
        let (disk, meta) = (BlockingDisk::new(dir), &stored.meta);
        let identity = corruptions.check(block_on(Identity::read(&disk))).flatten();
        let wals = block_on(disk.list("wal")).unwrap_or_default();
        if identity.is_some_and(|it| ![0, meta.cluster_id].contains(&it.cluster)) {
            corruptions.report(format!("{} belongs to another cluster than the metadata", dir.display()));
        } else if meta.live_shards().next().is_some() && wals.iter().all(|it| it.name.parse::<u64>().is_err())
        {
            corruptions.report(format!("{} has no WAL; mount its disks", dir.display()));
        }
        let (metadata, contested) = without_displacing_groups(&disk, stored.meta, &corruptions);
        Ok(Self {
            location: dir.to_owned(),
            disk,
            metadata,
            corruptions,
            node: identity.map(|it| it.node).filter(|node| node.0 != 0),
            contested,
            scope,
            shortfalls: BTreeMap::new(),
            _lock: lock,
            checkout: None,
        })
    }

    pub(crate) fn is_backup(&self) -> bool {
        self.checkout.is_some()
    }

    /// Returns the shards on disk and those that a backup lacks, ordered by policy and time. Shards that are
    /// not in the metadata come last.
    pub(crate) fn shards(&self) -> Result<Vec<Shard<'_>>> {
        let (mut dirs, mut shards) = (BTreeSet::new(), Vec::new());
        for group in self.numeric_entries("data")? {
            let ids = self.numeric_entries(&format!("data/{group}"))?;
            dirs.extend(ids.into_iter().map(|id| (ShardGroupId(group), ShardId(id))));
        }
        for (database, policy) in policies(&self.metadata) {
            for info in policy.shard_groups.iter() {
                for id in info.shards.iter().map(|shard| ShardRef { group: info.id, shard: shard.id }) {
                    if dirs.remove(&(id.group, id.shard)) || self.shortfalls.contains_key(&id.shard) {
                        shards.push(Shard { id, group: Some(Group { database, policy, info }) });
                    }
                }
            }
        }
        let unknown = dirs.into_iter().filter(|_| self.scope == Scope::ALL);
        shards.extend(unknown.map(|(group, shard)| Shard { id: ShardRef { group, shard }, group: None }));
        Ok(shards)
    }

    /// Returns the numeric entry names of a directory in ascending order, or none if it does not exist.
    pub(crate) fn numeric_entries(&self, dir: &str) -> Result<Vec<u64>> {
        let entries = block_on(self.disk.list(dir)).map_err(engine_error)?;
        let mut numbers: Vec<u64> = entries.iter().filter_map(|entry| entry.name.parse().ok()).collect();
        numbers.sort_unstable();
        Ok(numbers)
    }

    /// Reads a shard's manifest. Reports what a backup lacks of the shard, and a manifest that is unreadable.
    pub(crate) fn manifest(&self, shard: &Shard<'_>) -> Option<Manifest> {
        if let Some(shortfall) = self.shortfalls.get(&shard.id.shard) {
            self.corruptions.report(format!("{}: {shortfall}", shard.policy_name()));
        }
        let dir = shard_dir(shard.id);
        let read = async { Manifest::read(&self.disk, &dir, &self.disk.list(&dir).await?).await };
        self.corruptions.check(block_on(read))
    }

    /// Opens a file of a shard, or reports why it cannot.
    pub(crate) fn open_file(&self, shard: &Shard<'_>, file: &FileEntry) -> Option<TolerantReader<'_>> {
        TolerantReader::open(&self.disk, &file_key(shard.id, file.id), &self.corruptions)
    }
}

/// Removes the groups that restored metadata has created with the ids of the shards on `disk`.
/// Also reports and returns the ids that the WALs and the files use for different groups.
fn without_displacing_groups(
    disk: &BlockingDisk,
    mut meta: Arc<ClusterMeta>,
    corruptions: &CorruptionLog,
) -> (Arc<ClusterMeta>, BTreeSet<ShardGroupId>) {
    let record = block_on(known_shards::read(disk, &meta));
    record.missing_copy_advice().into_iter().for_each(|advice| corruptions.report(advice));
    let Record { shards, mut contested, .. } = record;
    // The advice relies on `-unlisted` for the files of every contested group.
    let mut groups = contested.clone();
    contested.retain(|group| block_on(known_shards::may_have_files(disk, *group)));
    for group in &contested {
        corruptions.report(format!(
            "the WAL may hold deletes or rows of another shard group with the id {group}; export with \
             -unlisted twice, to different files and databases: before and after you move data/{group} out \
             of the data directory"
        ));
    }
    groups.extend(known_shards::displaced(&shards, &meta).iter().map(|it| it.group));
    for group in groups.difference(&contested) {
        errln!("note: the directories use the id {group} for different shard groups; see -unlisted");
    }
    if !groups.is_empty() {
        let databases = Arc::make_mut(&mut meta).databases.iter_mut();
        for policy in databases.flat_map(|it| &mut Arc::make_mut(it).retention_policies) {
            Arc::make_mut(policy).shard_groups.retain(|group| !groups.contains(&group.id));
        }
    }
    (meta, contested)
}
