//! Discovers the data to import from a stopped InfluxDB 1.x, given its root directory, its configuration
//! file, or a directory of backups.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};
use std::{fs, io};

use tidemark_engine::model::{TimeRange, series_key};

use super::archives::{self, Backups};
use super::metadata::to_schema;
use crate::common::metadata::Schema;
use crate::tsm1::meta::{Group, InfluxMeta};
use crate::{Result, failed_to};

/// The metadata and shard files of an import source.
pub(crate) struct Source {
    pub schema: Schema,
    pub groups: Vec<SourceGroup>,
    /// Notes for the operator.
    pub notes: Vec<String>,
    /// Messages about files that should exist but do not.
    pub missing_files: Vec<String>,
}

/// An InfluxDB shard group and its files.
#[derive(Debug, Clone)]
pub(crate) struct SourceGroup {
    pub database: String,
    pub policy: String,
    pub id: u64,
    pub start: i64,
    pub end: i64,
    pub shards: Vec<ShardFiles>,
}

/// The files of a shard. Each list is ordered oldest first.
#[derive(Debug, Clone, Default)]
pub(crate) struct ShardFiles {
    pub tsm: Vec<PathBuf>,
    pub wal: Vec<PathBuf>,
    /// Backup archives, which replace `tsm` and `wal` when the source is a backup.
    pub archives: Vec<PathBuf>,
}

/// InfluxDB's storage directories.
struct Dirs {
    meta: PathBuf,
    data: PathBuf,
    wal: PathBuf,
}

impl SourceGroup {
    pub(crate) fn name(&self) -> String {
        let start = chrono::DateTime::from_timestamp_nanos(self.start).format("%Y-%m-%dT%H:%M:%SZ");
        format!("{}.{} from {start}", self.database, self.policy)
    }

    pub(crate) fn time_range(&self) -> TimeRange {
        TimeRange::new(self.start, self.end)
    }

    pub(crate) fn files(&self) -> impl Iterator<Item = &PathBuf> {
        self.shards.iter().flat_map(|shard| shard.tsm.iter().chain(&shard.wal).chain(&shard.archives))
    }

    /// Returns the total size of the group's files.
    pub(crate) fn bytes(&self) -> u64 {
        self.files().filter_map(|path| Some(fs::metadata(path).ok()?.len())).sum()
    }

    /// Returns a hash of the paths, sizes and modification times of the group's files.
    pub(crate) fn fingerprint(&self) -> u64 {
        let mut text = Vec::new();
        for path in self.files().cloned().chain(self.shards.iter().flat_map(ShardFiles::tombstones)) {
            text.extend_from_slice(path.as_os_str().as_encoded_bytes());
            if let Ok(file_info) = fs::metadata(&path) {
                text.extend_from_slice(&file_info.len().to_be_bytes());
                text.extend_from_slice(&modified_ns(&file_info).to_be_bytes());
            }
        }
        series_key::hash(&text)
    }
}

impl ShardFiles {
    /// Returns the path of the tombstone file for each entry of `tsm`. The files need not exist.
    pub(crate) fn tombstones(&self) -> impl Iterator<Item = PathBuf> {
        // Cut at the first dot, which also handles `.tsm.bad`.
        self.tsm.iter().map(|path| {
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            path.with_file_name(format!("{}.tombstone", name.split('.').next().unwrap_or_default()))
        })
    }
}

impl Source {
    pub(crate) fn open(path: &Path) -> Result<Self> {
        let is_server = path.is_file() || path.join("meta/meta.db").is_file();
        if !is_server && let Some(backups) = archives::find(path)? {
            return Ok(Self::from_backups(backups));
        }
        let dirs = Dirs::find(path)?;
        let file = dirs.meta.join("meta.db");
        let bytes = fs::read(&file).map_err(failed_to("read", &file))?;
        let metadata = InfluxMeta::read(&bytes)
            .map_err(|error| format!("failed to decode {}: {}", file.display(), error.0))?;
        let mut notes = Vec::new();
        let mut shards_on_disk = dirs.shards(&mut notes)?;
        let mut groups = Vec::new();
        for (database, policy, group) in live_groups(&metadata) {
            let shard_key = |shard: u64| (database.to_owned(), policy.to_owned(), shard);
            let shards: Vec<_> =
                group.shards.iter().filter_map(|shard| shards_on_disk.remove(&shard_key(shard.id))).collect();
            groups.push(SourceGroup {
                database: database.to_owned(),
                policy: policy.to_owned(),
                id: group.id,
                start: group.start,
                end: group.end,
                shards,
            });
        }
        for ((database, policy, shard), files) in shards_on_disk {
            if !files.tsm.is_empty() || !files.wal.is_empty() {
                notes.push(format!("skipped shard {database}/{policy}/{shard}, which is not in meta.db"));
            }
        }
        Ok(Self::new(metadata, groups, notes, Vec::new()))
    }

    fn from_backups(backups: Backups) -> Self {
        let Backups { metadata, mut shards, notes, missing_files: missing } = backups;
        let groups = live_groups(&metadata).map(|(database, policy, group)| {
            let archives = group.shards.iter().filter_map(|shard| shards.remove(&shard.id));
            let files = |archives| ShardFiles { archives, ..ShardFiles::default() };
            SourceGroup {
                database: database.to_owned(),
                policy: policy.to_owned(),
                id: group.id,
                start: group.start,
                end: group.end,
                shards: archives.map(files).collect(),
            }
        });
        let groups = groups.collect();
        Self::new(metadata, groups, notes, missing)
    }

    fn new(
        metadata: InfluxMeta,
        mut groups: Vec<SourceGroup>,
        notes: Vec<String>,
        missing: Vec<String>,
    ) -> Self {
        // Import the newest groups first, because they are queried most.
        groups.sort_by_key(|group| std::cmp::Reverse(group.start));
        let files = groups.iter().flat_map(SourceGroup::files);
        let written = files.filter_map(|path| Some(modified_ns(&fs::metadata(path).ok()?))).max();
        Self { schema: to_schema(&metadata, written), groups, notes, missing_files: missing }
    }

    /// Returns the groups that have files. A partial backup's metadata also lists groups that it excludes.
    pub(crate) fn non_empty_groups(&self) -> impl Iterator<Item = &SourceGroup> {
        self.groups.iter().filter(|group| group.files().next().is_some())
    }

    pub(crate) fn non_empty_group_names(&self) -> BTreeSet<String> {
        self.non_empty_groups().map(SourceGroup::name).collect()
    }

    /// Returns a hash that changes if any source file changes.
    pub(crate) fn fingerprint(&self) -> u64 {
        self.groups.iter().fold(0, |sum, group| sum.wrapping_mul(31).wrapping_add(group.fingerprint()))
    }
}

fn live_groups(metadata: &InfluxMeta) -> impl Iterator<Item = (&str, &str, &Group)> {
    metadata.databases.iter().flat_map(|database| {
        database.policies.iter().flat_map(|policy| {
            let live = policy.groups.iter().filter(|group| group.deleted_at == 0);
            live.map(|group| (database.name.as_str(), policy.name.as_str(), group))
        })
    })
}

fn modified_ns(file_info: &fs::Metadata) -> i64 {
    let modified = file_info.modified().unwrap_or(SystemTime::UNIX_EPOCH);
    modified.duration_since(UNIX_EPOCH).map_or(0, |since| since.as_nanos() as i64)
}

impl Dirs {
    fn find(path: &Path) -> Result<Self> {
        if path.is_file() {
            return Self::from_config(path);
        }
        let subpath = |name: &str| path.join(name);
        if !subpath("meta/meta.db").is_file() {
            return Err(format!(
                "{} contains neither meta/meta.db nor a backup; specify an InfluxDB 1.x directory, \
                 its configuration file, or a backup directory",
                path.display()
            ));
        }
        Ok(Self { meta: subpath("meta"), data: subpath("data"), wal: subpath("wal") })
    }

    /// Reads the directories from an InfluxDB configuration file. Environment variables override it, as in
    /// influxd.
    fn from_config(path: &Path) -> Result<Self> {
        let text = fs::read_to_string(path).map_err(failed_to("read", path))?;
        let table: toml::Table = text.parse().map_err(failed_to("parse", path))?;
        let find = |section: &str, key: &str| {
            let variable = format!("INFLUXDB_{section}_{key}").to_uppercase().replace('-', "_");
            let from_env = std::env::var(variable).ok().filter(|value| !value.is_empty());
            let from_file = || Some(table.get(section)?.as_table()?.get(key)?.as_str()?.to_owned());
            from_env.or_else(from_file).map(PathBuf::from).ok_or_else(|| {
                format!(
                    "{} does not set [{section}] {key}; specify the InfluxDB directory instead",
                    path.display()
                )
            })
        };
        Ok(Self { meta: find("meta", "dir")?, data: find("data", "dir")?, wal: find("data", "wal-dir")? })
    }

    /// Lists the shards on disk, keyed by database, retention policy and shard id.
    fn shards(&self, notes: &mut Vec<String>) -> Result<BTreeMap<(String, String, u64), ShardFiles>> {
        let mut shards_on_disk: BTreeMap<_, ShardFiles> = BTreeMap::new();
        for (root, is_wal) in [(&self.data, false), (&self.wal, true)] {
            for (database, dir) in entries(root)?.into_iter().filter(|(_, path)| path.is_dir()) {
                for (policy, dir) in entries(&dir)?.into_iter().filter(|(name, _)| name != "_series") {
                    for (name, path) in entries(&dir)? {
                        let Ok(number) = name.parse::<u64>() else { continue };
                        if !path.is_dir() {
                            return Err(format!(
                                "shard {} uses a storage engine from before InfluxDB 0.11; convert \
                                 it with that release's `influx_tsm` first",
                                path.display()
                            ));
                        }
                        let files =
                            shards_on_disk.entry((database.clone(), policy.clone(), number)).or_default();
                        match is_wal {
                            true => files.wal = segments(&path)?,
                            false => files.tsm = tsm_files(&path, notes)?,
                        }
                    }
                }
            }
        }
        Ok(shards_on_disk)
    }
}

/// Lists TSM files by name, which is oldest first. Includes files that influxd renamed to `.tsm.bad`.
fn tsm_files(dir: &Path, notes: &mut Vec<String>) -> Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for (name, path) in entries(dir)? {
        if name.ends_with(".tsm.bad") {
            notes.push(format!(
                "{}: influxd marked this file as corrupt; trying to import it anyway",
                path.display()
            ));
        }
        if name.ends_with(".tsm") || name.ends_with(".tsm.bad") {
            files.push(path);
        }
    }
    Ok(files)
}

/// Lists WAL segments in numeric order, which differs from name order starting at 100,000.
fn segments(dir: &Path) -> Result<Vec<PathBuf>> {
    let number = |name: &str| name.strip_prefix('_')?.strip_suffix(".wal")?.parse::<u64>().ok();
    let mut files: Vec<_> =
        entries(dir)?.into_iter().filter_map(|(name, path)| Some((number(&name)?, path))).collect();
    files.sort();
    Ok(files.into_iter().map(|(_, path)| path).collect())
}

/// Lists a directory sorted by name. A missing directory counts as empty.
fn entries(dir: &Path) -> Result<Vec<(String, PathBuf)>> {
    let listed = match fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        listed => listed.map_err(failed_to("list", dir))?,
    };
    let mut sorted_entries = Vec::new();
    for entry in listed {
        let path = entry.map_err(failed_to("list", dir))?.path();
        let name = path.file_name().unwrap_or_default().to_str();
        let name = name.ok_or_else(|| format!("{}: file name is not valid UTF-8", path.display()))?;
        sorted_entries.push((name.to_owned(), path));
    }
    sorted_entries.sort();
    Ok(sorted_entries)
}
