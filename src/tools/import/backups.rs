//! Lists the output of `influxd backup`, portable or legacy. Several backups in one directory are combined:
//! the newest provides the metadata, and each shard's archives are unpacked oldest first.
//!
//! ```text
//! portable   TIME.manifest (JSON) · TIME.meta · TIME.s<shard>.tar.gz
//! legacy     meta.NN · <database>.<policy>.<shard>.NN, each a tar
//! ```
//! Neither format records its filters, so a shard without an archive counts as lost. The exception is another
//! database than the only one of which a backup has archives, which shows that it was made with `-database`.
//! Tidemark's own manifests account for every selected shard.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use serde::Deserialize;

use super::inventory::{
    Absence, EMPTY_TAR_BYTES, FoundShards, Inventory, ListedShard, listed_shards, location,
};
use super::source::{entries, modified_at, read_metadata_file};
use super::version;
use crate::tsm1::meta::{InfluxMeta, PortableMeta, read_legacy_meta};
use crate::{Error, Result, failed_to};

/// The format of `TIME`.
const TIME_FORMAT: &str = "%Y%m%dT%H%M%SZ";

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Manifest {
    meta: MetaFile,
    /// Whether the backup covers only a selected database, retention policy or shard. influxd does not always
    /// set it.
    #[serde(default)]
    limited: bool,
    #[serde(default)]
    files: Option<Vec<ShardFile>>,
    /// Only Tidemark writes this field and the next two.
    #[serde(default)]
    missing_shards: Vec<MissingShard>,
    #[serde(default)]
    empty_shards: Option<Vec<u64>>,
    #[serde(default)]
    omits_users: bool,
}

/// A shard that could not be backed up in full.
#[derive(Deserialize)]
struct MissingShard {
    database: String,
    policy: String,
    #[serde(rename = "shardID")]
    shard: u64,
    reason: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct MetaFile {
    file_name: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct ShardFile {
    database: String,
    policy: String,
    #[serde(rename = "shardID")]
    shard: u64,
    file_name: String,
    /// The uncompressed size.
    #[serde(default)]
    size: u64,
}

/// The meaning of a file's name.
#[derive(Debug, PartialEq)]
enum Name<'a> {
    Manifest { time: &'a str },
    PortableMeta { time: &'a str },
    PortableArchive { time: &'a str, shard: u64 },
    LegacyMeta { increment: u64 },
    LegacyArchive { location: &'a str, shard: u64, increment: u64 },
}

impl<'a> Name<'a> {
    fn parse(name: &'a str) -> Option<Self> {
        let number = |text: &str, digits_min| {
            let is_valid = text.len() >= digits_min && text.bytes().all(|byte| byte.is_ascii_digit());
            text.parse::<u64>().ok().filter(|_| is_valid)
        };
        if let Some(time) = name.strip_suffix(".manifest") {
            return Some(Self::Manifest { time });
        }
        if let Some(time) = name.strip_suffix(".meta") {
            return parse_time(time).map(|_| Self::PortableMeta { time });
        }
        if let Some(stem) = name.strip_suffix(".tar.gz") {
            let (time, shard) = stem.rsplit_once(".s")?;
            return parse_time(time).and(Some(Self::PortableArchive { time, shard: number(shard, 1)? }));
        }
        // Database and policy names may contain dots, so parse the numbers from the end.
        let (stem, increment) = name.rsplit_once('.')?;
        let increment = number(increment, 2)?;
        if stem == "meta" {
            return Some(Self::LegacyMeta { increment });
        }
        let (location, shard) = stem.rsplit_once('.').filter(|(location, _)| location.contains('.'))?;
        Some(Self::LegacyArchive { location, shard: number(shard, 5)?, increment })
    }

    /// Returns `None` for a file of a legacy backup.
    fn portable_time(&self) -> Option<&'a str> {
        match *self {
            Self::Manifest { time } | Self::PortableMeta { time } | Self::PortableArchive { time, .. } => {
                Some(time)
            }
            Self::LegacyMeta { .. } | Self::LegacyArchive { .. } => None,
        }
    }
}

fn parse_time(text: &str) -> Option<i64> {
    chrono::NaiveDateTime::parse_from_str(text, TIME_FORMAT).ok()?.and_utc().timestamp_nanos_opt()
}

/// Returns whether a directory has any file of a backup in one of InfluxDB's formats.
pub(crate) fn is_influxdb_backup(dir: &Path) -> bool {
    entries(dir).is_ok_and(|entries| entries.iter().any(|(name, _)| Name::parse(name).is_some()))
}

/// Returns whether a directory has any file of a backup of InfluxDB 1.x.
pub(super) fn has_version_1(dir: &Path) -> bool {
    entries(dir).is_ok_and(|entries| version_1_files(&entries).next().is_some())
}

/// Leaves out the backups of InfluxDB 2.x, whose manifests and archives have names of the same form.
fn version_1_files(entries: &[(String, PathBuf)]) -> impl Iterator<Item = (Name<'_>, &Path)> {
    let others = BTreeSet::from_iter(entries.iter().filter_map(|(name, _)| version::backup_time(name)));
    let files = entries.iter().filter_map(|(name, path)| Some((Name::parse(name)?, path.as_path())));
    files.filter(move |(name, _)| name.portable_time().is_none_or(|time| !others.contains(time)))
}

/// Lists the 1.x backups in a directory. If `database` is given, the metadata is the newest that has it.
/// Portable backups from after `until` are ignored.
pub(super) fn list(dir: &Path, database: Option<&str>, until: Option<i64>) -> Result<Inventory> {
    let entries = entries(dir)?;
    let (mut portable, legacy): (Vec<_>, Vec<_>) =
        version_1_files(&entries).partition(|(name, _)| name.portable_time().is_some());
    if let Some(until) = until {
        portable
            .retain(|(name, _)| name.portable_time().and_then(parse_time).is_some_and(|time| time <= until));
        if portable.is_empty() {
            return Err(format!("{} has no portable backup that is as old as -time", dir.display()).into());
        }
    }
    let mut inventory = match portable.is_empty() {
        true => list_legacy(dir, &legacy, database)?,
        false => list_portable(dir, &portable, database)?,
    };
    if let Some((_, path)) = legacy.first().filter(|_| !portable.is_empty()) {
        missing_elsewhere(&mut inventory.shards).push(format!(
            "ignored {} files of a legacy backup, such as {}; to use them, move them to another directory",
            legacy.len(),
            path.display()
        ));
    }
    let is_merged = inventory.shards.values().any(|shard| shard.files.archives.len() > 1);
    let note = "merging several backups: data that was deleted between them may reappear";
    inventory.notes.extend(is_merged.then(|| note.to_owned()));
    Ok(inventory)
}

/// Returns the messages about what is missing and belongs to no shard. No shard has the id 0.
fn missing_elsewhere(shards: &mut FoundShards) -> &mut Vec<String> {
    &mut shards.entry((String::new(), 0)).or_default().files.missing
}

/// Reads the last of `paths` that has `database`, or else the last one. Returns its index too.
fn read_newest(
    paths: &[PathBuf],
    database: Option<&str>,
    decode: fn(&[u8]) -> Result<InfluxMeta, tidemark_engine::data::binary::Malformed>,
) -> Result<Option<(usize, InfluxMeta)>> {
    let mut newest = None;
    for (at, path) in paths.iter().enumerate().rev() {
        let metadata =
            decode(&read_metadata_file(path)?).map_err(|error| failed_to("decode", path)(error.0))?;
        if database.is_none_or(|name| metadata.databases.iter().any(|database| database.name == name)) {
            return Ok(Some((at, metadata)));
        }
        newest.get_or_insert((at, metadata));
    }
    Ok(newest)
}

fn read_manifest(path: &Path) -> Result<Manifest> {
    let manifest: Manifest =
        serde_json::from_slice(&read_metadata_file(path)?).map_err(failed_to("parse", path))?;
    let invalid =
        |name: &str| Err(format!("{} is corrupt: unexpected file name {name:?}", path.display()).into());
    if manifest.meta.file_name.contains('/') {
        return invalid(&manifest.meta.file_name);
    }
    for ShardFile { file_name, shard, .. } in manifest.files.iter().flatten() {
        if file_name.contains('/') || !file_name.ends_with(&format!(".s{shard}.tar.gz")) {
            return invalid(file_name);
        }
    }
    Ok(manifest)
}

/// Lists portable backups. `files` is sorted by name, which is oldest first.
fn list_portable(dir: &Path, files: &[(Name<'_>, &Path)], database: Option<&str>) -> Result<Inventory> {
    let (mut shards, mut notes, mut listed) = (FoundShards::new(), Vec::new(), BTreeSet::new());
    let (mut manifests, mut metadata_paths, mut incomplete) = (Vec::new(), Vec::new(), BTreeMap::new());
    // Tidemark's archives of whole shards, and the database of each of influxd's backups (`None` is all).
    let (mut empty_shards, mut whole, mut scopes) = (Vec::new(), BTreeSet::new(), BTreeSet::new());
    for (name, path) in files {
        let Name::Manifest { time } = name else { continue };
        let manifest = read_manifest(path)?;
        let (files, is_own) = (manifest.files.unwrap_or_default(), manifest.empty_shards.is_some());
        if !is_own && !manifest.limited {
            let first = files.first().map(|file| file.database.clone());
            scopes.insert(first.filter(|name| files.iter().all(|file| file.database == *name)));
        }
        for file in files {
            let archive = dir.join(&file.file_name);
            if is_own && !manifest.missing_shards.iter().any(|it| it.shard == file.shard) {
                whole.insert(archive.clone());
            }
            incomplete.remove(&file.shard);
            let shard = shards.entry((location(&file.database, &file.policy), file.shard)).or_default();
            shard.origin = format!("{} (listed in {})", archive.display(), path.display());
            listed.insert(archive.clone());
            if archive.is_file() {
                shard.files.unpacked_bytes = shard.files.unpacked_bytes.saturating_add(file.size);
                shard.files.archives.push(archive);
            } else {
                shard.files.missing.push(format!("{} does not exist", shard.origin));
            }
        }
        manifest.empty_shards.iter().flatten().for_each(|id| _ = incomplete.remove(id));
        empty_shards.push(manifest.empty_shards.unwrap_or_default());
        incomplete.extend(manifest.missing_shards.into_iter().map(|it| (it.shard, (*path, it))));
        metadata_paths.push(dir.join(&manifest.meta.file_name));
        manifests.push((*time, *path, manifest.omits_users));
    }
    for (path, MissingShard { database, policy, shard, reason }) in incomplete.into_values() {
        let shard = shards.entry((location(&database, &policy), shard)).or_default();
        shard.origin = path.display().to_string();
        let advice = if manifests.len() > 1 { "; `restore -time` selects an older one" } else { "" };
        shard.files.missing.push(format!("{} is an incomplete backup ({reason}){advice}", shard.origin));
    }
    listed.extend(metadata_paths.iter().cloned());
    let unlisted = files.iter().filter(|(_, path)| !listed.contains(*path)).filter_map(|(name, path)| {
        let (time, shard) = match name {
            Name::PortableArchive { time, shard } => (time, *shard),
            // No shard has the id 0.
            Name::PortableMeta { time } => (time, 0),
            _ => return None,
        };
        let message = format!(
            "no manifest lists {}; {time}.manifest is lost or corrupt, or that backup was interrupted",
            path.display()
        );
        Some((shard, *time, *path, message))
    });
    let unlisted: Vec<_> = unlisted.collect();
    let newest = read_newest(&metadata_paths, database, PortableMeta::read);
    let first_unlisted = unlisted.first().map(|(.., message)| message.clone());
    let with_cause = |error: Error| {
        first_unlisted.iter().fold(error, |error, cause| error.reword(|it| format!("{it}\n{cause}")))
    };
    let (at, mut metadata) = newest
        .and_then(|newest| newest.ok_or_else(|| format!("{} has no manifest", dir.display()).into()))
        .map_err(with_cause)?;
    match manifests[..=at].iter().rposition(|(.., omits_users)| !omits_users) {
        Some(older) if older < at => {
            match read_newest(&metadata_paths[older..=older], None, PortableMeta::read) {
                Ok(found) => {
                    metadata.users = found.map(|(_, metadata)| metadata.users).unwrap_or_default();
                    notes.push(format!("users and grants are from {}", manifests[older].1.display()));
                }
                Err(error) => missing_elsewhere(&mut shards).push(format!("no users or grants: {error}")),
            }
        }
        Some(_) => {}
        None => notes.push("the backup has no users, because it was limited to one database".to_owned()),
    }
    let locations: BTreeMap<u64, String> =
        listed_shards(&metadata).map(|shard| (shard.id, location(shard.database, shard.policy))).collect();
    if shards.keys().any(|(old, id)| locations.get(id).is_some_and(|new| new != old)) {
        // If older metadata is unreadable, its archives keep their names and are reported as not imported.
        let older = metadata_paths[..at]
            .iter()
            .filter_map(|path| PortableMeta::read(&read_metadata_file(path).ok()?).ok());
        for older in older.filter(|older| older.cluster_id == metadata.cluster_id) {
            follow_renames(&mut shards, &older, &locations);
        }
    }
    notes.extend(database.and_then(|name| note_newer_name(name, &metadata, &metadata_paths[at + 1..])));
    let (time, manifest, _) = manifests[at];
    for (id, backup_time, path, message) in unlisted {
        // What is left of an older backup can be used without its manifest, and must not block the newer one.
        let is_older = backup_time < time;
        if is_older && !locations.contains_key(&id) {
            notes.push(message);
            continue;
        }
        let shard = shards.entry((locations.get(&id).cloned().unwrap_or_default(), id)).or_default();
        shard.origin = path.display().to_string();
        if is_older {
            notes.push(message);
            // Its size is unknown, so it does not count as empty.
            shard.files.unpacked_bytes = shard.files.unpacked_bytes.saturating_add(2 * EMPTY_TAR_BYTES);
            shard.files.archives.push(path.to_owned());
            shard.files.archives.sort();
        } else {
            shard.files.missing.push(message);
        }
    }
    for archives in shards.values_mut().map(|shard| &mut shard.files.archives) {
        archives.drain(..archives.iter().rposition(|it| whole.contains(it)).unwrap_or(0));
    }
    let empty = BTreeSet::from_iter(empty_shards.swap_remove(at));
    let (written_at, manifest) = (parse_time(time).or_else(|| modified_at(manifest)), manifest.to_owned());
    let explain_absence = Box::new(move |shard: ListedShard<'_>| match starts_after(shard, written_at) {
        _ if empty.contains(&shard.id) => Absence::Empty,
        true => Absence::NeverWritten,
        false if scopes.iter().any(|scope| scope.as_ref().is_none_or(|name| name == shard.database)) => {
            Absence::Lost(manifest.with_extension(format!("s{}.tar.gz", shard.id)))
        }
        false => Absence::NotBackedUp,
    });
    let (metadata_path, has_older_backups) = (metadata_paths.swap_remove(at), at > 0);
    Ok(Inventory {
        metadata,
        metadata_path,
        shards,
        explain_absence,
        has_older_backups,
        written_at,
        notes,
        is_backup: true,
    })
}

/// Returns a note if the shards of `database` are in one of the `newer` metadata files, which lack that name.
fn note_newer_name(database: &str, metadata: &InfluxMeta, newer: &[PathBuf]) -> Option<String> {
    let ids =
        BTreeSet::from_iter(listed_shards(metadata).filter(|it| it.database == database).map(|it| it.id));
    newer.iter().rev().find_map(|path| {
        let newer = PortableMeta::read(&read_metadata_file(path).ok()?).ok()?;
        let name = listed_shards(&newer).find(|it| ids.contains(&it.id))?.database.to_owned();
        (newer.cluster_id == metadata.cluster_id).then(|| {
            format!(
                "database {database} is named {name} in {}; archives from after the rename are not \
                 restored; to include them, use -db {name}",
                path.display()
            )
        })
    })
}

/// Moves the shards of an `older` backup of the same cluster to their newest `locations`.
fn follow_renames(shards: &mut FoundShards, older: &InfluxMeta, locations: &BTreeMap<u64, String>) {
    for ListedShard { database, policy, id, .. } in listed_shards(older) {
        let old = location(database, policy);
        let Some(new) = locations.get(&id).filter(|new| **new != old) else { continue };
        let Some(found) = shards.remove(&(old, id)) else { continue };
        let shard = shards.entry((new.clone(), id)).or_default();
        shard.origin = found.origin;
        shard.files.unpacked_bytes = shard.files.unpacked_bytes.saturating_add(found.files.unpacked_bytes);
        shard.files.missing.extend(found.files.missing);
        shard.files.archives.extend(found.files.archives);
        shard.files.archives.sort();
    }
}

fn list_legacy(dir: &Path, files: &[(Name<'_>, &Path)], database: Option<&str>) -> Result<Inventory> {
    let (mut metadata_paths, mut archives) = (BTreeMap::new(), BTreeMap::<_, BTreeMap<u64, &Path>>::new());
    for (name, path) in files {
        match *name {
            Name::LegacyMeta { increment } => _ = metadata_paths.insert(increment, path.to_path_buf()),
            Name::LegacyArchive { location, shard, increment } => {
                archives.entry((location.to_owned(), shard)).or_default().insert(increment, *path);
            }
            _ => {}
        }
    }
    // Every backup writes the metadata, so no archive can have a higher number than the newest.
    let newest_increment = archives.values().flat_map(BTreeMap::keys).max().copied().unwrap_or(0);
    let no_metadata =
        || format!("{} does not exist", dir.join(format!("meta.{newest_increment:02}")).display());
    if metadata_paths.range(newest_increment..).next().is_none() {
        return Err(no_metadata().into());
    }
    let mut metadata_paths: Vec<PathBuf> = metadata_paths.into_values().collect();
    let (at, metadata) = read_newest(&metadata_paths, database, read_legacy_meta)?.ok_or_else(no_metadata)?;
    let mut shards = FoundShards::new();
    for (key, increments) in archives {
        let (shard, mut expected) = (shards.entry(key).or_default(), 0);
        for (increment, path) in increments {
            if increment != expected {
                let absent = path.with_extension(format!("{expected:02}"));
                let message = format!("{} does not exist, but a later archive does", absent.display());
                shard.files.missing.push(message);
            }
            expected = increment.saturating_add(1);
            shard.origin = path.display().to_string();
            shard.files.unpacked_bytes += path.metadata().map_or(0, |file| file.len());
            shard.files.archives.push(path.to_owned());
        }
    }
    let note = "the backup contains no data: `influxd backup` without -database saves only metadata";
    let notes = Vec::from_iter(shards.is_empty().then(|| note.to_owned()));
    let (metadata_path, has_older_backups) = (metadata_paths.swap_remove(at), at > 0);
    let (written_at, dir) = (modified_at(&metadata_path), dir.to_owned());
    let archived =
        listed_shards(&metadata).filter(|it| shards.contains_key(&(location(it.database, it.policy), it.id)));
    let covered = BTreeSet::from_iter(archived.map(|shard| shard.database.to_owned()));
    let explain_absence = Box::new(move |shard: ListedShard<'_>| {
        let location = location(shard.database, shard.policy);
        match (starts_after(shard, written_at), covered.is_empty() || covered.contains(shard.database)) {
            (true, _) => Absence::NeverWritten,
            (false, true) => Absence::Lost(dir.join(format!("{location}.{:05}.00", shard.id))),
            (false, false) => Absence::NotBackedUp,
        }
    });
    Ok(Inventory {
        metadata,
        metadata_path,
        shards,
        explain_absence,
        has_older_backups,
        written_at,
        notes,
        is_backup: true,
    })
}

fn starts_after(shard: ListedShard<'_>, time: Option<i64>) -> bool {
    time.is_some_and(|time| time < shard.group.start)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use prost::Message;
    use serde_json::json;

    use super::{Name, list};
    use crate::tsm1::meta::{Database, Group, InfluxMeta, Policy, PortableMeta, Shard};

    #[test]
    fn portable_backups_of_one_cluster_merge_across_a_rename() {
        for (second_cluster, expected) in [(1, (2, 0)), (2, (1, 1))] {
            let dir = tempfile::tempdir().unwrap();
            for (day, name, cluster_id) in [(1, "a", 1), (2, "b", second_cluster)] {
                let groups = vec![Group { id: 1, end: 1, shards: vec![Shard { id: 1 }], ..Group::default() }];
                let policies = vec![Policy { name: "r".into(), groups, ..Policy::default() }];
                let databases = vec![Database { name: name.into(), policies, ..Database::default() }];
                let data = InfluxMeta { cluster_id, databases, ..InfluxMeta::default() }.to_bytes();
                let file = |extension: &str| format!("2024010{day}T000000Z.{extension}");
                let archive = file("s1.tar.gz");
                let manifest = json!({
                    "meta": { "fileName": file("meta") },
                    "files": [{ "database": name, "policy": "r", "shardID": 1, "fileName": archive }],
                });
                let meta = PortableMeta { data, last_node_id: 0 };
                fs::write(dir.path().join(file("meta")), meta.encode_to_vec()).unwrap();
                fs::write(dir.path().join(file("manifest")), manifest.to_string()).unwrap();
                fs::write(dir.path().join(archive), "").unwrap();
            }
            let source = list(dir.path(), None, None).unwrap().into_source();
            assert_eq!((source.groups[0].shards[0].archives.len(), source.unlisted.len()), expected);
            let notes = list(dir.path(), Some("a"), None).unwrap().notes;
            assert_eq!(notes.iter().any(|note| note.ends_with("use -db b")), second_cluster == 1);
        }
    }

    #[test]
    fn only_the_files_of_a_backup_are_recognized() {
        let time = "20240102T030405Z";
        for (name, expected) in [
            ("20240102T030405Z.manifest", Some(Name::Manifest { time })),
            ("20240102T030405Z.meta", Some(Name::PortableMeta { time })),
            ("20240102T030405Z.s12.tar.gz", Some(Name::PortableArchive { time, shard: 12 })),
            ("meta.100", Some(Name::LegacyMeta { increment: 100 })),
            ("meta.a.b.00007.01", Some(Name::LegacyArchive { location: "meta.a.b", shard: 7, increment: 1 })),
            ("d.autogen.00007.01.pending", None),
            ("notes.2024.01.02", None),
            ("photos.s1.tar.gz", None),
            ("manifest", None),
            (".DS_Store", None),
        ] {
            assert_eq!(Name::parse(name), expected, "{name}");
        }
    }
}
