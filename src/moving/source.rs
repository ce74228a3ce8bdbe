//! What there is to be moved: the folders of an InfluxDB 1.x that is stopped, found by the folder that holds them or by its
//! configuration.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use tidemark_engine::model::{TimeRange, series_key};

use super::archives::{self, Backups};
use super::{Result, named};
use crate::influxdb::catalogue::{Catalogue, Group};

/// Everything a move needs to know of it.
pub struct Source {
    pub catalogue: Catalogue,
    pub groups: Vec<SourceGroup>,
    /// What its owner should know, in sentences.
    pub notes: Vec<String>,
    /// What should be there and is not.
    pub missing: Vec<String>,
    /// When something was last written there, ns.
    pub written_at: i64,
}

/// A group of shards with its files.
#[derive(Debug, Clone)]
pub struct SourceGroup {
    pub database: String,
    pub policy: String,
    pub id: u64,
    pub start: i64,
    pub end: i64,
    pub shards: Vec<ShardFiles>,
}

/// The files of a shard, each kind in the order of age.
#[derive(Debug, Clone, Default)]
pub struct ShardFiles {
    pub tsm: Vec<PathBuf>,
    pub wal: Vec<PathBuf>,
    /// Of backups, instead of both.
    pub archives: Vec<PathBuf>,
}

/// Where a server keeps what.
struct Folders {
    meta: PathBuf,
    data: PathBuf,
    wal: PathBuf,
}

impl SourceGroup {
    pub fn name(&self) -> String {
        let start = chrono::DateTime::from_timestamp_nanos(self.start).format("%Y-%m-%dT%H:%M:%SZ");
        format!("{}.{} from {start}", self.database, self.policy)
    }

    pub fn time(&self) -> TimeRange {
        TimeRange::new(self.start, self.end)
    }

    pub fn files(&self) -> impl Iterator<Item = &PathBuf> {
        self.shards.iter().flat_map(|shard| shard.tsm.iter().chain(&shard.wal).chain(&shard.archives))
    }

    /// Bytes of its files.
    pub fn bytes(&self) -> u64 {
        self.files().filter_map(|path| Some(fs::metadata(path).ok()?.len())).sum()
    }

    /// A number that changes when any of its files does.
    pub fn fingerprint(&self) -> u64 {
        let mut text = Vec::new();
        for path in self.files().cloned().chain(self.shards.iter().flat_map(ShardFiles::tombstones)) {
            text.extend_from_slice(path.as_os_str().as_encoded_bytes());
            if let Ok(about) = fs::metadata(&path) {
                text.extend_from_slice(&about.len().to_be_bytes());
                text.extend_from_slice(&modified_ns(&about).to_be_bytes());
            }
        }
        series_key::hash(&text)
    }
}

impl ShardFiles {
    pub fn tombstones(&self) -> impl Iterator<Item = PathBuf> {
        // Also of one that ends in `.tsm.bad`.
        self.tsm.iter().map(|path| {
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            path.with_file_name(format!("{}.tombstone", name.split('.').next().unwrap_or_default()))
        })
    }
}

impl Source {
    pub fn open(path: &Path) -> Result<Self> {
        let is_server = path.is_file() || path.join("meta/meta.db").is_file();
        if !is_server && let Some(backups) = archives::find(path)? {
            return Ok(Self::of_backups(backups));
        }
        let folders = Folders::find(path)?;
        let file = folders.meta.join("meta.db");
        let bytes = fs::read(&file).map_err(named(&file))?;
        let catalogue =
            Catalogue::read(&bytes).map_err(|error| format!("{}: {}", file.display(), error.0))?;
        let mut notes = Vec::new();
        let mut found = folders.shards(&mut notes)?;
        let mut groups = Vec::new();
        for (database, policy, group) in live_groups(&catalogue) {
            let place = |shard: u64| (database.to_owned(), policy.to_owned(), shard);
            let shards: Vec<_> =
                group.shards.iter().filter_map(|shard| found.remove(&place(shard.id))).collect();
            groups.push(SourceGroup {
                database: database.to_owned(),
                policy: policy.to_owned(),
                id: group.id,
                start: group.start,
                end: group.end,
                shards,
            });
        }
        for ((database, policy, shard), files) in found {
            if !files.tsm.is_empty() || !files.wal.is_empty() {
                notes.push(format!(
                    "left out: {database}/{policy}/{shard}, a shard that meta.db does not know"
                ));
            }
        }
        Ok(Self::with(catalogue, groups, notes, Vec::new()))
    }

    fn of_backups(backups: Backups) -> Self {
        let Backups { catalogue, mut shards, notes, missing } = backups;
        let groups = live_groups(&catalogue).map(|(database, policy, group)| {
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
        Self::with(catalogue, groups, notes, missing)
    }

    fn with(
        catalogue: Catalogue,
        mut groups: Vec<SourceGroup>,
        notes: Vec<String>,
        missing: Vec<String>,
    ) -> Self {
        // The newest first: they are asked for most.
        groups.sort_by_key(|group| std::cmp::Reverse(group.start));
        let files = groups.iter().flat_map(SourceGroup::files);
        let written = files.filter_map(|path| Some(modified_ns(&fs::metadata(path).ok()?))).max();
        Self { catalogue, groups, notes, missing, written_at: written.unwrap_or(0) }
    }

    /// Whether the files are still what they were.
    pub fn fingerprint(&self) -> u64 {
        self.groups.iter().fold(0, |sum, group| sum.wrapping_mul(31).wrapping_add(group.fingerprint()))
    }
}

fn live_groups(catalogue: &Catalogue) -> impl Iterator<Item = (&str, &str, &Group)> {
    catalogue.databases.iter().flat_map(|database| {
        database.policies.iter().flat_map(|policy| {
            let live = policy.groups.iter().filter(|group| group.deleted_at == 0);
            live.map(|group| (database.name.as_str(), policy.name.as_str(), group))
        })
    })
}

fn modified_ns(about: &fs::Metadata) -> i64 {
    let modified = about.modified().unwrap_or(SystemTime::UNIX_EPOCH);
    modified.duration_since(UNIX_EPOCH).map_or(0, |since| since.as_nanos() as i64)
}

impl Folders {
    fn find(path: &Path) -> Result<Self> {
        if path.is_file() {
            return Self::configured(path);
        }
        let below = |name: &str| path.join(name);
        if !below("meta/meta.db").is_file() {
            return Err(format!(
                "{} has no meta/meta.db and no backup: name the folder of an InfluxDB 1.x, its configuration file, or a folder \
                 with backups",
                path.display()
            ));
        }
        Ok(Self { meta: below("meta"), data: below("data"), wal: below("wal") })
    }

    /// As a configuration says, and the environment of this program, which a server would listen to as well.
    fn configured(path: &Path) -> Result<Self> {
        let text = fs::read_to_string(path).map_err(named(path))?;
        let table: toml::Table = text.parse().map_err(named(path))?;
        let find = |section: &str, key: &str| {
            let variable = format!("INFLUXDB_{section}_{key}").to_uppercase().replace('-', "_");
            let set = std::env::var(variable).ok().filter(|value| !value.is_empty());
            let written = || Some(table.get(section)?.as_table()?.get(key)?.as_str()?.to_owned());
            set.or_else(written).map(PathBuf::from).ok_or_else(|| {
                format!(
                    "{} says nothing of [{section}] {key}: name the server's folder instead",
                    path.display()
                )
            })
        };
        Ok(Self { meta: find("meta", "dir")?, data: find("data", "dir")?, wal: find("data", "wal-dir")? })
    }

    /// All shards with files, by database, policy and number.
    fn shards(&self, notes: &mut Vec<String>) -> Result<BTreeMap<(String, String, u64), ShardFiles>> {
        let mut found: BTreeMap<_, ShardFiles> = BTreeMap::new();
        for (top, is_wal) in [(&self.data, false), (&self.wal, true)] {
            for (database, folder) in entries(top)?.into_iter().filter(|(_, path)| path.is_dir()) {
                for (policy, folder) in entries(&folder)?.into_iter().filter(|(name, _)| name != "_series") {
                    for (name, path) in entries(&folder)? {
                        let Ok(number) = name.parse::<u64>() else { continue };
                        if !path.is_dir() {
                            return Err(format!(
                                "{} is a shard of an engine before 0.11: convert it with `influx_tsm` of that release first",
                                path.display()
                            ));
                        }
                        let files = found.entry((database.clone(), policy.clone(), number)).or_default();
                        match is_wal {
                            true => files.wal = segments(&path)?,
                            false => files.tsm = tsm_files(&path, notes)?,
                        }
                    }
                }
            }
        }
        Ok(found)
    }
}

/// TSM files in the order of their names, which is that of their age. One that a server has put aside as damaged goes along.
fn tsm_files(folder: &Path, notes: &mut Vec<String>) -> Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for (name, path) in entries(folder)? {
        if name.ends_with(".tsm.bad") {
            notes.push(format!("{}: the server had put it aside as damaged; it is tried", path.display()));
        }
        if name.ends_with(".tsm") || name.ends_with(".tsm.bad") {
            files.push(path);
        }
    }
    Ok(files)
}

/// Segments in the order of their numbers: from 100,000 on names sort otherwise.
fn segments(folder: &Path) -> Result<Vec<PathBuf>> {
    let number = |name: &str| name.strip_prefix('_')?.strip_suffix(".wal")?.parse::<u64>().ok();
    let mut files: Vec<_> =
        entries(folder)?.into_iter().filter_map(|(name, path)| Some((number(&name)?, path))).collect();
    files.sort();
    Ok(files.into_iter().map(|(_, path)| path).collect())
}

/// What is in a folder, by name; nothing in one that does not exist.
fn entries(folder: &Path) -> Result<Vec<(String, PathBuf)>> {
    let listed = match fs::read_dir(folder) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        listed => listed.map_err(named(folder))?,
    };
    let mut all = Vec::new();
    for entry in listed {
        let path = entry.map_err(named(folder))?.path();
        let name = path.file_name().unwrap_or_default().to_str();
        let name = name.ok_or_else(|| format!("{}: its name is no UTF-8", path.display()))?;
        all.push((name.to_owned(), path));
    }
    all.sort();
    Ok(all)
}
