//! Lists the output of `influx backup`. Each backup is a full copy of its buckets, so nothing is merged: the
//! newest provides the metadata, and each bucket comes from the newest that has it.
//!
//! ```text
//! 2.0     TIME.manifest (JSON) · TIME.bolt · TIME.s<shard>.tar.gz
//! later   TIME.manifest · TIME.bolt[.gz] · TIME.sqlite[.gz] · TIME.<shard>.tar[.gz]
//! ```
//! The Bolt file lists all buckets, even if only one was backed up. A manifest omits the shards that the
//! server has no files for.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use serde::Deserialize;

use super::catalog::Id;
use super::names::AUTOGEN;
use crate::import::archives::has_extension;
use crate::import::inventory::{
    Absence, EMPTY_TAR_BYTES, FoundShard, FoundShards, Inventory, ListedShard, listed_shards, location,
};
use crate::import::source::{ShardFiles, entries, read_metadata_file};
use crate::tsm1::meta::InfluxMeta;
use crate::{Result, failed_to};

/// The most that DEFLATE can compress. It limits the estimate from a damaged trailer.
const GZIP_RATIO_MAX: u64 = 1032;

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Manifest {
    /// Release 2.0 writes none.
    #[serde(default)]
    manifest_version: u32,
    kv: BoltFile,
    buckets: Option<Vec<BucketEntry>>,
    /// Replaces `buckets` in release 2.0.
    files: Option<Vec<Archive>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct BoltFile {
    file_name: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct BucketEntry {
    #[serde(rename = "bucketID")]
    id: Id,
    retention_policies: Vec<PolicyEntry>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct PolicyEntry {
    shard_groups: Vec<GroupEntry>,
}

#[derive(Deserialize)]
struct GroupEntry {
    shards: Vec<Archive>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Archive {
    #[serde(rename = "id", alias = "shardID")]
    shard: u64,
    /// Only in release 2.0.
    #[serde(rename = "bucketID")]
    bucket: Option<Id>,
    file_name: String,
    /// The size of the file, after compression.
    size: u64,
}

struct Backup {
    manifest: PathBuf,
    bolt: PathBuf,
    buckets: BTreeMap<Id, Vec<Archive>>,
}

/// The backups in a directory.
pub(super) struct Backups {
    dir: PathBuf,
    newest: Backup,
    /// Newest first.
    older: Vec<Backup>,
    /// The files that the newest manifest does not list, although they are not older.
    unlisted: Vec<PathBuf>,
}

/// Splits the name of a backup's file into its time and the rest.
pub(super) fn split_name(name: &str) -> Option<(&str, &str)> {
    let is_time = |text| chrono::NaiveDateTime::parse_from_str(text, "%Y%m%dT%H%M%SZ").is_ok();
    name.split_once('.').filter(|(time, _)| is_time(time))
}

impl Backups {
    pub(super) fn open(dir: &Path) -> Result<Self> {
        let entries = entries(dir)?;
        let files = entries.iter().filter_map(|(name, path)| split_name(name).map(|it| (it.0, it.1, path)));
        let version_1 = BTreeSet::from_iter(files.clone().filter(|it| it.1 == "meta").map(|it| it.0));
        let files = files.filter(|it| !version_1.contains(it.0));
        let mut manifests = files.clone().rev().filter(|it| it.1 == "manifest");
        let no_manifest =
            || format!("{} has no manifest; it is lost, or the backup was interrupted", dir.display());
        let (time, _, path) = manifests.next().ok_or_else(no_manifest)?;
        let newest = Backup::read(dir, path)?;
        let older = manifests.map(|it| Backup::read(dir, it.2)).collect::<Result<_>>()?;
        let archives = newest.buckets.values().flatten().map(|it| dir.join(&it.file_name));
        let listed = BTreeSet::from_iter(archives.chain([newest.bolt.clone()]));
        let has_data = |rest: &str| rest.split('.').any(|part| part == "bolt" || part == "tar");
        let unlisted = files.filter(|it| it.0 >= time && has_data(it.1) && !listed.contains(it.2));
        Ok(Self { dir: dir.to_owned(), newest, older, unlisted: unlisted.map(|it| it.2.clone()).collect() })
    }

    pub(super) fn bolt_file(&self) -> &Path {
        &self.newest.bolt
    }

    pub(super) fn has_bucket(&self, id: Id) -> bool {
        self.with_bucket(id).next().is_some()
    }

    /// Returns the buckets that only older backups have.
    pub(super) fn former_buckets(&self) -> BTreeSet<Id> {
        let ids = self.older.iter().flat_map(|it| it.buckets.keys());
        ids.filter(|id| !self.newest.buckets.contains_key(id)).copied().collect()
    }

    /// Returns the backups that have a bucket, newest first.
    fn with_bucket(&self, id: Id) -> impl Iterator<Item = (&Backup, &Vec<Archive>)> {
        let all = [&self.newest].into_iter().chain(&self.older);
        all.filter_map(move |backup| Some((backup, backup.buckets.get(&id)?)))
    }

    /// Lists the shards of all buckets except the `ignored` ones, under the buckets' IDs.
    pub(super) fn list(&self, metadata: InfluxMeta, ignored: &BTreeSet<Id>) -> Inventory {
        let (mut shards, mut notes, mut outdated) = (FoundShards::new(), Vec::new(), BTreeSet::new());
        let live = listed_shards(&metadata).filter(|it| it.group.deleted_at == 0);
        let (live, former) = (BTreeSet::from_iter(live.map(|it| it.id)), self.former_buckets());
        for id in self.newest.buckets.keys().chain(&former).filter(|id| !ignored.contains(id)) {
            let (mut backups, place) = (self.with_bucket(*id), location(&id.to_string(), AUTOGEN));
            let Some((chosen, archives)) = backups.next() else { continue };
            let manifest = chosen.manifest.display();
            shards.extend(archives.iter().map(|it| ((place.clone(), it.shard), self.find(it, chosen))));
            for archive in backups.flat_map(|it| it.1).filter(|it| live.contains(&it.shard)) {
                shards.entry((place.clone(), archive.shard)).or_insert_with(|| {
                    let origin = self.dir.join(&archive.file_name).display().to_string();
                    let missing = vec![format!("{manifest} lacks the shard, but the older {origin} has it")];
                    FoundShard { origin, files: ShardFiles { missing, ..ShardFiles::default() } }
                });
            }
            if former.contains(id) {
                notes.push(format!("the points of bucket {id} are from the older backup {manifest}"));
                outdated.insert(id.to_string());
            }
        }
        // No shard has the id 0.
        shards.entry((String::new(), 0)).or_default().files.missing.extend(self.unlisted.iter().map(
            |path| {
                format!(
                    "no manifest lists {}; it is lost or corrupt, or that backup was interrupted",
                    path.display()
                )
            },
        ));
        Inventory {
            metadata,
            metadata_path: self.newest.bolt.clone(),
            shards,
            has_older_backups: !outdated.is_empty(),
            explain_absence: Box::new(move |shard: ListedShard<'_>| {
                match outdated.contains(shard.database) {
                    true => Absence::NotBackedUp,
                    false => Absence::NeverWritten,
                }
            }),
            written_at: None,
            is_backup: true,
            notes,
        }
    }

    fn find(&self, archive: &Archive, backup: &Backup) -> FoundShard {
        let (path, mut files) = (self.dir.join(&archive.file_name), ShardFiles::default());
        let origin = format!("{} (listed in {})", path.display(), backup.manifest.display());
        match path.metadata().map(|it| it.len()) {
            Err(error) => files.missing.push(format!("{origin} cannot be read: {error}")),
            Ok(size) if size != archive.size => {
                files.missing.push(format!("{origin} has {size} bytes instead of {}", archive.size));
            }
            Ok(size) => {
                // These backups have no time filter, so an empty archive must not count as a filtered one.
                files.unpacked_bytes = size.max(gzip_size(&path, size).unwrap_or(0)).max(EMPTY_TAR_BYTES + 1);
                files.archives.push(path);
            }
        }
        FoundShard { origin, files }
    }
}

/// Returns the size in the trailer of a gzip file, which is that of the content modulo 4 GiB.
fn gzip_size(path: &Path, file_bytes: u64) -> Option<u64> {
    let (file, mut size) = (File::open(path).ok().filter(|_| has_extension(path, "gz"))?, [0; 4]);
    file.read_exact_at(&mut size, file_bytes.checked_sub(4)?).ok()?;
    Some(u64::from(u32::from_le_bytes(size)).min(file_bytes.saturating_mul(GZIP_RATIO_MAX)))
}

impl Backup {
    fn read(dir: &Path, path: &Path) -> Result<Self> {
        let manifest: Manifest =
            serde_json::from_slice(&read_metadata_file(path)?).map_err(failed_to("parse", path))?;
        let invalid = |problem: String| failed_to("read", path)(problem);
        let mut buckets = BTreeMap::<Id, Vec<Archive>>::new();
        match (manifest.manifest_version, manifest.buckets) {
            (0, None) => {
                for archive in manifest.files.into_iter().flatten() {
                    let id = archive.bucket.ok_or_else(|| invalid("a file has no bucketID".to_owned()))?;
                    buckets.entry(id).or_default().push(archive);
                }
            }
            (2, Some(entries)) => {
                for BucketEntry { id, retention_policies } in entries {
                    let groups = retention_policies.into_iter().flat_map(|it| it.shard_groups);
                    buckets.entry(id).or_default().extend(groups.flat_map(|it| it.shards));
                }
            }
            (version, _) => return Err(invalid(format!("unknown layout with manifestVersion {version}"))),
        }
        let check_name = |name: &str, expected: &[String]| {
            let rest = split_name(name).map(|(_, rest)| rest.strip_suffix(".gz").unwrap_or(rest));
            match expected.iter().any(|it| Some(it.as_str()) == rest) {
                true => Ok(()),
                false => Err(invalid(format!("unexpected file name {name:?}"))),
            }
        };
        check_name(&manifest.kv.file_name, &["bolt".to_owned()])?;
        for Archive { shard, file_name, .. } in buckets.values().flatten() {
            check_name(file_name, &[format!("{shard}.tar"), format!("s{shard}.tar")])?;
        }
        Ok(Self { manifest: path.to_owned(), bolt: dir.join(manifest.kv.file_name), buckets })
    }
}
