//! A *legacy* backup is a directory that release 0.1.1 wrote. It counts as a repository's oldest snapshot,
//! and stays unchanged until it is pruned. It has the layout of a server's data directory:
//!
//! ```text
//! `catalogue`                the cluster metadata, without a checksum
//! data/<group>/<shard>/      the shard's manifest and its TSM files
//! ```
//! Other snapshots never refer to these files, because that release would delete them in its next backup.

use std::collections::HashSet;
use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::sync::LazyLock;

use regex::Regex;
use tidemark_engine::compact::file::file_name;
use tidemark_engine::compact::manifest::Manifest;
use tidemark_engine::data::ShardRef;
use tidemark_meta::ClusterMeta;
use tidemark_meta::codec::decode_meta;
pub(crate) use tidemark_meta::directory_kind::BACKUP_METADATA_FILE as METADATA_KEY;

use super::files::{StoredFile, anchored, move_object, read_object};
use super::location::reject_foreign_shards;
use super::problem::Problem;
use super::scope::Scope;
use super::snapshot::{Snapshot, StoredShard};
use crate::Result;
use crate::storage::{Object, Storage};

/// The ID of the snapshot.
pub(super) const ID: &str = "00000000";

pub(crate) const DATA_DIR: &str = "data";

/// Holds the metadata while the files are deleted, so that an interrupted prune still knows them.
pub(crate) const PRUNED_KEY: &str = "catalogue.pruned";

/// Returns a shard's directory, relative to the root of a legacy backup or a data directory.
pub(crate) fn shard_dir(shard: ShardRef) -> String {
    format!("{DATA_DIR}/{}/{}", shard.group, shard.shard)
}

pub(crate) fn file_key(shard: ShardRef, file: u64) -> String {
    format!("{}/{}", shard_dir(shard), file_name(file))
}

pub(crate) fn is_shard_key(key: &str) -> bool {
    static KEYS: LazyLock<Regex> =
        LazyLock::new(|| anchored(r"data/[0-9]+/[0-9]+/(manifest(\.new)?|[0-9]{9,}\.(tsm|part))"));
    KEYS.is_match(key)
}

pub(crate) fn shards(meta: &ClusterMeta) -> impl Iterator<Item = ShardRef> {
    meta.live_shards().map(|(group, shard)| ShardRef { group: group.id, shard: shard.id })
}

pub(super) fn read_metadata(storage: &dyn Storage, key: &str) -> Result<ClusterMeta, Problem> {
    let bytes = read_object(storage, key)?;
    decode_meta(&bytes).map_err(|error| Problem::corrupt(&storage.location(key), error.0))
}

pub(super) fn load(storage: &dyn Storage) -> Result<Snapshot, Problem> {
    let meta = read_metadata(storage, METADATA_KEY)?;
    let written = storage.local_path(METADATA_KEY).and_then(|path| fs::metadata(path).ok());
    Ok(Snapshot {
        id: ID.to_owned(),
        time: written.map_or(0, |metadata| metadata.mtime().saturating_mul(1_000_000_000)),
        source: meta.nodes.first().map(|node| node.http_address.clone()).unwrap_or_default(),
        // The filters were not recorded. The widest scope is the one that is pruned last.
        scope: Scope::ALL,
        shards: shards(&meta).map(|shard| (shard.shard, load_shard(storage, shard))).collect(),
        meta,
        checks: Vec::new(),
        loss: None,
    })
}

fn load_shard(storage: &dyn Storage, shard: ShardRef) -> Result<StoredShard> {
    let key = format!("{}/manifest", shard_dir(shard));
    let manifest = Manifest::from_bytes(&read_object(storage, &key)?)
        .map_err(|(_, reason)| format!("{} is corrupt: {reason}", storage.location(&key)))?;
    let files = manifest.files.iter();
    let files =
        files.map(|file| StoredFile { key: file_key(shard, file.id), bytes: file.bytes, checksum: None });
    Ok(StoredShard { files: files.collect(), manifest, ..StoredShard::default() })
}

/// Makes a legacy backup private, because it has password hashes. Ignores errors, because some network
/// file systems have no modes. Skips a symbolic link, because its target may be shared.
pub(super) fn restrict(storage: &dyn Storage) {
    for (key, mode) in [(METADATA_KEY, 0o600), (DATA_DIR, 0o700)] {
        let is_open =
            |path: &_| fs::symlink_metadata(path).is_ok_and(|it| !it.is_symlink() && it.mode() & 0o77 != 0);
        if let Some(path) = storage.local_path(key).filter(is_open) {
            let _ = fs::set_permissions(path, Permissions::from_mode(mode));
        }
    }
}

/// Removes the snapshot. [`delete_files`] must follow.
pub(super) fn remove(storage: &dyn Storage) -> Result<()> {
    storage.local_path("").map_or(Ok(()), |root| reject_foreign_shards(&root))?;
    // Without the metadata, nothing shows which files in `data` belong to it. They stay.
    match read_metadata(storage, METADATA_KEY) {
        Ok(_) => move_object(storage, METADATA_KEY, PRUNED_KEY),
        Err(_) => storage.delete(METADATA_KEY),
    }
}

/// Returns the files of the shards that are listed in the metadata at `metadata_key`.
pub(crate) fn shard_files(storage: &dyn Storage, metadata_key: &str) -> Result<Vec<Object>> {
    let dirs: HashSet<String> = shards(&read_metadata(storage, metadata_key)?).map(shard_dir).collect();
    let mut objects = storage.list(DATA_DIR)?;
    objects.retain(|Object { key, .. }| {
        is_shard_key(key) && key.rsplit_once('/').is_some_and(|(dir, _)| dirs.contains(dir))
    });
    Ok(objects)
}

/// Deletes the files of a removed legacy backup, if there is one.
pub(crate) fn delete_files(storage: &dyn Storage) -> Result<()> {
    if storage.stat(PRUNED_KEY)?.is_none() {
        return Ok(());
    }
    if storage.stat(METADATA_KEY)?.is_none() {
        storage.local_path("").map_or(Ok(()), |root| reject_foreign_shards(&root))?;
        shard_files(storage, PRUNED_KEY)?.iter().try_for_each(|object| storage.delete(&object.key))?;
    }
    storage.delete(PRUNED_KEY)
}
