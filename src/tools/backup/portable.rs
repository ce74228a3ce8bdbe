//! Writes a backup for `influxd restore -portable`: `TIME.manifest` (JSON), `TIME.meta`, and
//! `TIME.s<shard>.tar.gz` for each non-empty shard.
//!
//! The manifest has three fields that influxd ignores: `missingShards`, `emptyShards` and `omitsUsers`.

use std::fs::{self, File};
use std::io::{self, BufReader, BufWriter};
use std::path::{Path, PathBuf};

use flate2::Compression;
use flate2::bufread::GzDecoder;
use flate2::write::GzEncoder;
use prost::Message;
use serde_json::{Value, json};
use tidemark_cli::outln;
use tidemark_engine::disk::blocking::BlockingDisk;
use tidemark_engine::disk::file_system::sync_dir;
use tidemark_meta::ClusterMeta;

use crate::common::influxdb_dir::{left_out_metadata, to_influxdb_meta, write_tsm_files};
use crate::common::owned_dir::{
    Layout, OwnedDirectory, create_private_directory, private_file, write_private,
};
use crate::common::temp_dir::TempDir;
use crate::repository::checkout::{Checkout, Verification};
use crate::repository::files::{FILE_KEYS, PART_KEYS};
use crate::repository::location::reject_server_directory;
use crate::repository::scope::{Group, groups};
use crate::repository::snapshot::Snapshot;
use crate::repository::{Repository, legacy};
use crate::tsm1::meta::PortableMeta;
use crate::{Result, failed_to, storage};

/// A subdirectory of the output with a repository that holds the files until they are converted. It stays
/// after an incomplete run, so that the next one can resume.
pub(super) struct Staging {
    output: PathBuf,
    directory: OwnedDirectory,
}

impl Staging {
    pub(super) fn open(output: &Path) -> Result<Self> {
        if storage::open(output)?.local_path("").is_none() {
            return Err("-portable writes to a directory; to back up to S3, leave it out".into());
        }
        reject_server_directory(output)?;
        create_private_directory(output).map_err(failed_to("create directory", output))?;
        let layout = Layout {
            description: "Tidemark staging directory",
            marker: ".tidemark-staging",
            files: format!(
                r"repository/(\.tidemark-backup(\.part)?|locks/(write|delete)|{FILE_KEYS}|{PART_KEYS})"
            ),
            directories: "repository(/locks|/files(/[0-9]+){0,2})?".to_owned(),
            can_adopt: |_, _| false,
        };
        let directory = OwnedDirectory::claim(&output.join("tidemark-staging"), &layout)?;
        Ok(Self { output: output.to_owned(), directory })
    }

    pub(super) fn repository(&self) -> PathBuf {
        self.directory.path().join("repository")
    }

    /// Writes the portable backup. Returns its name for messages, and the number of fields that it lacks.
    ///
    /// Like influxd, it saves the `unscoped` metadata. Otherwise the backup of one database would show the
    /// others in the same directory as dropped.
    pub(super) fn convert(
        self,
        repository: Repository,
        snapshot: &Snapshot,
        mut unscoped: ClusterMeta,
    ) -> Result<(String, usize)> {
        unscoped.users.edit().retain(|_| snapshot.scope.database.is_none());
        let checkout = Checkout::new(TempDir::new_in(self.directory.path())?);
        for shard in legacy::shards(&snapshot.meta) {
            if let Ok(stored) = snapshot.shard(shard.shard) {
                checkout.add_shard(&repository, (shard, stored), Verification::Skipped)?;
            }
        }
        let (name, missing_fields) = write(snapshot, &unscoped, checkout.path(), &self.output)?;
        drop((checkout, repository));
        if snapshot.is_complete() {
            self.directory.remove()?;
        }
        Ok((format!("portable backup {name}"), missing_fields))
    }
}

/// Converts the shards in `input` to a portable backup in `dir`. Returns the prefix of its file names, and
/// the number of fields that it lacks.
fn write(snapshot: &Snapshot, unscoped: &ClusterMeta, input: &Path, dir: &Path) -> Result<(String, usize)> {
    let (meta, unpacked) = (&snapshot.meta, input.join("influxdb"));
    let left_out = write_tsm_files(meta, &BlockingDisk::new(input), &unpacked)?.left_out;
    left_out.iter().for_each(|(_, reason)| outln!("MISSING: {reason}"));
    let file_prefix = unused_file_prefix(dir, snapshot.time)?;
    let (mut files, mut missing, mut empty) = (Vec::new(), Vec::new(), Vec::new());
    for Group { database, policy, info: group } in groups(meta) {
        let field = left_out.iter().find(|(id, _)| *id == group.id).map(|(_, reason)| reason.clone());
        if let Some(reason) = group.shards.iter().find_map(|shard| snapshot.shortfall(shard.id)).or(field) {
            missing.push(json!({
                "database": database.name,
                "policy": policy.name,
                "shardID": group.id.0,
                "reason": reason,
            }));
        }
        let prefix = format!("{}/{}/{}", database.name, policy.name, group.id);
        let (shard_dir, file_name) =
            (unpacked.join("data").join(&prefix), format!("{file_prefix}.s{}.tar.gz", group.id));
        if fs::read_dir(&shard_dir).map_err(failed_to("list", &shard_dir))?.next().is_none() {
            empty.push(group.id.0);
            continue;
        }
        let path = dir.join(&file_name);
        let size = archive(&shard_dir, &prefix, &path).map_err(failed_to("write", &path))?;
        files.push(json!({
            "database": database.name,
            "policy": policy.name,
            "shardID": group.id.0,
            "fileName": file_name,
            "size": size,
            "lastModified": 0,
        }));
    }
    let mut scoped = unscoped.clone();
    scoped.databases.clone_from(&meta.databases);
    left_out_metadata(&scoped).iter().for_each(|text| outln!("left out: {text}"));
    let inner = to_influxdb_meta(unscoped)?.encode_to_vec();
    let (size, file_name) = (inner.len(), format!("{file_prefix}.meta"));
    let outer = PortableMeta { data: inner, last_node_id: 0 };
    let path = dir.join(&file_name);
    write_private(&path, &outer.encode_to_vec())?;
    let meta = json!({ "fileName": file_name, "size": size });
    let manifest: Value = json!({
        "meta": meta,
        "limited": false,
        "files": files,
        "missingShards": missing,
        "emptyShards": empty,
        "omitsUsers": snapshot.scope.database.is_some(),
    });
    let path = dir.join(format!("{file_prefix}.manifest"));
    write_private(&path, manifest.to_string().as_bytes())?;
    sync_dir(dir).map_err(failed_to("write", &path))?;
    Ok((file_prefix, left_out.len()))
}

/// Returns the prefix for the backup's file names: its time, or the next second that no other backup in the
/// directory uses.
fn unused_file_prefix(dir: &Path, time_ns: i64) -> Result<String> {
    let entries = fs::read_dir(dir).map_err(failed_to("list", dir))?.flatten();
    let names: Vec<String> = entries.map(|entry| entry.file_name().to_string_lossy().into_owned()).collect();
    let mut time = chrono::DateTime::from_timestamp_nanos(time_ns);
    loop {
        let prefix = time.format("%Y%m%dT%H%M%SZ").to_string();
        if !names.iter().any(|name| name.starts_with(&prefix)) {
            return Ok(prefix);
        }
        time += chrono::TimeDelta::seconds(1);
    }
}

/// Writes the files in the directory `shard` to a new `.tar.gz` file at `path`, with `prefix` as their
/// directory in the archive, and reads it back. Returns the uncompressed size.
fn archive(shard: &Path, prefix: &str, path: &Path) -> io::Result<u64> {
    let file = private_file().create_new(true).open(path)?;
    let encoder = GzEncoder::new(BufWriter::new(file), Compression::fast());
    let mut tar = tar::Builder::new(encoder);
    for entry in fs::read_dir(shard)? {
        let entry = entry?;
        tar.append_path_with_name(entry.path(), Path::new(prefix).join(entry.file_name()))?;
    }
    tar.into_inner()?.finish()?.into_inner().map_err(io::IntoInnerError::into_error)?.sync_all()?;
    // The decoder checks the length and checksum that the encoder has put at the end of the file.
    io::copy(&mut GzDecoder::new(BufReader::new(File::open(path)?)), &mut io::sink())
}

/// Returns the time of the newest backup in `dir`.
pub(super) fn last_time(dir: &Path) -> Option<i64> {
    let times = fs::read_dir(dir).ok()?.flatten().filter_map(|entry| {
        chrono::NaiveDateTime::parse_from_str(entry.file_name().to_str()?, "%Y%m%dT%H%M%SZ.manifest").ok()
    });
    times.max()?.and_utc().timestamp_nanos_opt()
}
