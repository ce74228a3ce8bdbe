//! Lists the shards of a stopped InfluxDB 1.x, given its root directory or its configuration file, and those
//! in the engine directory of 2.x. As in influxd, files with other names are ignored.

use std::collections::HashSet;
use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use super::inventory::{Absence, FoundShard, FoundShards, Inventory, ListedShard, location};
use super::source::{ShardFiles, Source, entries, modified_at, read_metadata_file, tombstone_path};
use crate::tsm1::meta::InfluxMeta;
use crate::{Result, failed_to};

/// influxd keeps a shard's field types in these files. Recent releases append changes to the second, which
/// can be the only one after a crash. If either exists, influxd has opened the shard, and has therefore also
/// created its WAL directory.
const FIELDS_FILES: [&str; 2] = ["fields.idx", "fields.idxl"];

/// InfluxDB's storage directories.
pub(super) struct Dirs {
    meta: PathBuf,
    data: PathBuf,
    wal: PathBuf,
}

pub(super) fn list(dirs: &Dirs) -> Result<Inventory> {
    let metadata_path = dirs.meta.join("meta.db");
    let metadata = InfluxMeta::read(&read_metadata_file(&metadata_path)?)
        .map_err(|error| failed_to("decode", &metadata_path)(error.0))?;
    list_shards(dirs, metadata, metadata_path, &[])
}

/// Lists the `engine` directory of InfluxDB 2, except for the buckets with the `ignored` IDs.
pub(super) fn list_engine(
    engine: &Path,
    metadata: InfluxMeta,
    bolt: &Path,
    ignored: &[String],
) -> Result<Inventory> {
    let dirs = Dirs { meta: bolt.to_owned(), data: engine.join("data"), wal: engine.join("wal") };
    list_shards(&dirs, metadata, bolt.to_owned(), ignored)
}

fn list_shards(
    dirs: &Dirs,
    metadata: InfluxMeta,
    metadata_path: PathBuf,
    ignored: &[String],
) -> Result<Inventory> {
    let mut notes = Vec::new();
    let shards = dirs.shards(&metadata, ignored, &mut notes)?;
    let files = shards.values().flat_map(|shard| shard.files.tsm.iter().chain(&shard.files.wal));
    let written_at = files.filter_map(|path| modified_at(path)).max();
    let data = dirs.data.clone();
    let explain_absence = Box::new(move |shard: ListedShard<'_>| {
        // Creating or removing a shard's directory updates the modification time of its parent.
        let parent = data.join(shard.database).join(shard.policy);
        match modified_at(&parent).is_some_and(|modified| modified < shard.group.start) {
            true => Absence::NeverWritten,
            false => Absence::Lost(parent.join(shard.id.to_string())),
        }
    });
    let has_older_backups = false;
    Ok(Inventory {
        metadata,
        metadata_path,
        shards,
        explain_absence,
        has_older_backups,
        written_at,
        notes,
        is_backup: false,
    })
}

/// Returns the process ID of an influxd that has a file of `source` open. InfluxDB takes no lock, so this
/// finds only the processes of this machine that the user may inspect.
pub(super) fn running_influxd(source: &Source) -> Option<String> {
    // A server in a container has other paths.
    let identity = |path: &PathBuf| fs::metadata(path).ok().map(|file| (file.dev(), file.ino()));
    let files = HashSet::<_>::from_iter(source.groups.iter().flat_map(|it| it.files()).filter_map(identity));
    let is_source = |(_, path): &(String, PathBuf)| identity(path).is_some_and(|it| files.contains(&it));
    let process = entries(Path::new("/proc")).ok()?.into_iter().find(|(_, dir)| {
        fs::read_to_string(dir.join("comm")).is_ok_and(|name| name.starts_with("influxd"))
            && entries(&dir.join("fd")).is_ok_and(|open| open.iter().any(is_source))
    });
    process.map(|(id, _)| id)
}

impl Dirs {
    pub(super) fn find(path: &Path) -> Result<Self> {
        if path.is_file() {
            return Self::from_config(path);
        }
        let subpath = |name: &str| path.join(name);
        let dirs = Self { meta: subpath("meta"), data: subpath("data"), wal: subpath("wal") };
        if dirs.lacks_metadata() {
            // This reports a wrong path as such.
            entries(path)?;
            return Err(format!(
                "{} contains neither meta/meta.db nor a backup, and no influxd.bolt; specify an InfluxDB \
                 directory, its configuration file, or a backup directory",
                path.display()
            )
            .into());
        }
        Ok(dirs)
    }

    pub(super) fn paths(&self) -> [&Path; 3] {
        [&self.meta, &self.data, &self.wal]
    }

    /// Returns false if a lack of permission hides the answer.
    pub(super) fn lacks_metadata(&self) -> bool {
        self.meta.join("meta.db").metadata().is_err_and(|error| error.kind() != ErrorKind::PermissionDenied)
    }

    /// Reads the directories from an InfluxDB configuration file. Environment variables override it, as in
    /// influxd.
    fn from_config(path: &Path) -> Result<Self> {
        let text = String::from_utf8(read_metadata_file(path)?).map_err(|_| {
            format!(
                "{} is neither a directory nor a configuration file in UTF-8; if it is an archive, unpack it \
                 and specify the directory",
                path.display()
            )
        })?;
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

    fn shards(
        &self,
        metadata: &InfluxMeta,
        ignored: &[String],
        notes: &mut Vec<String>,
    ) -> Result<FoundShards> {
        let mut shards = FoundShards::new();
        for (key, shard) in shard_dirs(&self.data, metadata, ignored)? {
            let dir = self.data.join(&shard);
            let mut files = data_files(&dir, notes)?;
            let wal_dir = self.wal.join(&shard);
            if FIELDS_FILES.iter().any(|name| dir.join(name).exists()) && !wal_dir.is_dir() {
                files.missing.push(format!("the WAL directory {} does not exist", wal_dir.display()));
            }
            shards.insert(key, FoundShard { origin: dir.display().to_string(), files });
        }
        for (key, shard) in shard_dirs(&self.wal, metadata, ignored)? {
            let dir = self.wal.join(&shard);
            let found = shards.entry(key).or_insert_with(|| {
                let data_dir = self.data.join(&shard);
                let missing = vec![format!("{} does not exist, but its WAL does", data_dir.display())];
                let files = ShardFiles { missing, ..Default::default() };
                FoundShard { origin: dir.display().to_string(), files }
            });
            found.files.wal = segments(&dir)?;
        }
        for FoundShard { origin, files } in shards.values() {
            let is_empty = |path: &PathBuf| path.metadata().is_ok_and(|file| file.len() == 0);
            if files.tsm.is_empty() && files.missing.is_empty() && files.wal.iter().all(is_empty) {
                notes.push(format!("{origin} has no data; that is expected if all its points were deleted"));
            }
        }
        Ok(shards)
    }
}

/// Returns the key of each shard under `root`, and its directory relative to `root`. Skips the `ignored`
/// databases.
fn shard_dirs(
    root: &Path,
    metadata: &InfluxMeta,
    ignored: &[String],
) -> Result<Vec<((String, u64), PathBuf)>> {
    let subdirectories = |dir: &Path| -> Result<Vec<_>> {
        Ok(entries(dir)?.into_iter().filter(|(_, path)| path.is_dir()).collect())
    };
    let mut shards = Vec::new();
    if !root.try_exists().map_err(failed_to("list", root))? {
        return Ok(shards);
    }
    for (database, dir) in subdirectories(root)?.into_iter().filter(|(name, _)| !ignored.contains(name)) {
        if database == "lost+found" && !metadata.databases.iter().any(|listed| listed.name == database) {
            continue;
        }
        for (policy, dir) in subdirectories(&dir)?.into_iter().filter(|(name, _)| name != "_series") {
            for (name, path) in entries(&dir)? {
                let Ok(id) = name.parse::<u64>() else { continue };
                if path.is_file() {
                    return Err(format!(
                        "shard {} uses a storage engine from before InfluxDB 0.11; convert it with that \
                         release's `influx_tsm` first",
                        path.display()
                    )
                    .into());
                }
                let relative = PathBuf::from_iter([&database, &policy, &name]);
                shards.extend(path.is_dir().then(|| ((location(&database, &policy), id), relative)));
            }
        }
    }
    Ok(shards)
}

/// Lists TSM files by name, which is oldest first. Includes files that influxd renamed to `.tsm.bad`.
fn data_files(dir: &Path, notes: &mut Vec<String>) -> Result<ShardFiles> {
    let (mut files, entries) = (ShardFiles::default(), entries(dir)?);
    for (name, path) in entries.iter().filter(|it| it.0.ends_with(".tsm") || it.0.ends_with(".tsm.bad")) {
        let note =
            || format!("{}: influxd marked this file as corrupt; trying to import it anyway", path.display());
        notes.extend(name.ends_with(".bad").then(note));
        files.tsm.push(path.clone());
    }
    let expected: Vec<PathBuf> = files.tsm.iter().map(|tsm| tombstone_path(tsm)).collect();
    for (_, path) in
        entries.iter().filter(|(name, path)| name.ends_with(".tombstone") && !expected.contains(path))
    {
        let tsm = path.with_extension("tsm");
        files.missing.push(format!("{} does not exist, but its tombstone file does", tsm.display()));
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn archive_as_the_source_is_refused_with_advice() {
        let file = tempfile::NamedTempFile::new().expect("failed to create a file");
        fs::write(&file, b"\x1f\x8b\x08").expect("failed to write the file");
        assert!(Dirs::find(file.path()).is_err_and(|error| error.to_string().contains("unpack it")));
    }
}
