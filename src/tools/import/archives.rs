//! Reads the output of `influxd backup` (portable or legacy) as an import source. Several backups in one
//! directory are read oldest first, and a file from a later backup replaces an earlier one of the same name.
//!
//! ```text
//! portable   TIME.manifest (JSON) · TIME.meta · TIME.s<shard>.tar.gz
//! legacy     meta.NN · <database>.<policy>.<shard>.NN, each a tar
//! ```

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, BufReader, Read};
use std::path::{Path, PathBuf};

use flate2::read::GzDecoder;
use serde::Deserialize;

use super::merged_input::Diagnostics;
use super::source::ShardFiles;
use crate::common::work_dir::WorkDir;
use crate::tsm1::meta::{InfluxMeta, PortableMeta, read_legacy_meta};
use crate::{Result, failed_to};

/// The combined contents of the backups in a directory.
pub(crate) struct Backups {
    pub metadata: InfluxMeta,
    /// The archives of each shard, oldest first.
    pub shards: BTreeMap<u64, Vec<PathBuf>>,
    pub notes: Vec<String>,
    /// Messages about archives that a manifest lists but that do not exist.
    pub missing_files: Vec<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Manifest {
    meta: MetaFile,
    /// Whether the backup covers only a selected database, retention policy or shard.
    #[serde(default)]
    limited: bool,
    #[serde(default)]
    files: Option<Vec<ShardFile>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct MetaFile {
    file_name: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct ShardFile {
    #[serde(rename = "shardID")]
    shard: u64,
    file_name: String,
}

/// Reads the backups in a directory. Returns `None` if there are none.
pub(crate) fn find(dir: &Path) -> Result<Option<Backups>> {
    let mut names: Vec<String> = fs::read_dir(dir)
        .map_err(failed_to("list", dir))?
        .flatten()
        .filter_map(|entry| entry.file_name().into_string().ok())
        .collect();
    // File names contain a timestamp or sequence number, so this sorts oldest first.
    names.sort();
    let manifests: Vec<&String> = names.iter().filter(|name| name.ends_with(".manifest")).collect();
    if !manifests.is_empty() {
        return read_portable(dir, &manifests).map(Some);
    }
    let is_meta = |name: &&String| name.strip_prefix("meta.").is_some_and(is_number);
    match names.iter().rfind(is_meta) {
        Some(meta) => read_legacy(dir, meta, &names).map(Some),
        None => Ok(None),
    }
}

fn is_number(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit())
}

fn read_portable(dir: &Path, manifests: &[&String]) -> Result<Backups> {
    let (mut shards, mut notes, mut missing) = (BTreeMap::<u64, Vec<PathBuf>>::new(), Vec::new(), Vec::new());
    let mut metadata = None;
    for name in manifests {
        let path = dir.join(name);
        let text = fs::read(&path).map_err(failed_to("read", &path))?;
        let manifest: Manifest = serde_json::from_slice(&text).map_err(failed_to("parse", &path))?;
        if manifest.limited {
            notes.push(format!("{name} is a partial backup; data that it excludes is not imported"));
        }
        for file in manifest.files.unwrap_or_default() {
            let archive = dir.join(&file.file_name);
            if !archive.is_file() {
                missing.push(format!("{}: file is listed in {name} but does not exist", archive.display()));
            }
            // List a missing archive too, so that its shard is not imported from the other archives alone.
            shards.entry(file.shard).or_default().push(archive);
        }
        let path = dir.join(&manifest.meta.file_name);
        let bytes = fs::read(&path).map_err(failed_to("read", &path))?;
        let decoded = PortableMeta::read(&bytes);
        metadata =
            Some(decoded.map_err(|error| format!("failed to decode {}: {}", path.display(), error.0))?);
    }
    let metadata = metadata.ok_or_else(|| format!("{}: no backup found", dir.display()))?;
    Ok(Backups { metadata, shards, notes, missing_files: missing }.warn_if_merged())
}

fn read_legacy(dir: &Path, meta: &str, names: &[String]) -> Result<Backups> {
    let path = dir.join(meta);
    let bytes = fs::read(&path).map_err(failed_to("read", &path))?;
    let metadata = read_legacy_meta(&bytes)
        .map_err(|error| format!("failed to decode {}: {}", path.display(), error.0))?;
    let mut shards = BTreeMap::<u64, Vec<PathBuf>>::new();
    for name in names.iter().filter(|name| !name.starts_with("meta.")) {
        // Database and policy names may contain dots, so parse the numbers from the end.
        let mut parts = name.rsplitn(3, '.');
        let number = parts.next().filter(|number| is_number(number));
        let shard = parts.next().and_then(|shard| shard.parse().ok());
        if let (Some(_), Some(shard), Some(_)) = (number, shard, parts.next()) {
            shards.entry(shard).or_default().push(dir.join(name));
        }
    }
    let mut notes = Vec::new();
    if shards.is_empty() {
        notes.push(
            "the backup contains no data: `influxd backup` without -database saves only metadata".to_owned(),
        );
    }
    Ok(Backups { metadata, shards, notes, missing_files: Vec::new() }.warn_if_merged())
}

impl Backups {
    fn warn_if_merged(mut self) -> Self {
        if self.shards.values().any(|archives| archives.len() > 1) {
            self.notes
                .push("merging several backups: data that was deleted between them may reappear".to_owned());
        }
        self
    }
}

/// Shards whose archives have been unpacked. Dropping this deletes the unpacked files.
pub(crate) struct UnpackedShards<'a> {
    pub shards: Vec<ShardFiles>,
    work: &'a WorkDir,
    /// The subdirectory of the work directory that holds the files.
    name: String,
}

impl Drop for UnpackedShards<'_> {
    fn drop(&mut self) {
        let _ = self.work.remove_subdirectory(&self.name);
    }
}

/// Unpacks the shards that are stored in archives and passes the others through. Truncated or corrupt
/// archives are recorded in `diagnostics`.
pub(crate) fn unpack<'a>(
    shards: &[ShardFiles],
    work: &'a WorkDir,
    task_name: &str,
    diagnostics: &mut Diagnostics,
) -> Result<UnpackedShards<'a>> {
    let mut unpacked =
        UnpackedShards { shards: shards.to_vec(), work, name: format!("{task_name}.unpacked") };
    for (at, shard) in unpacked.shards.iter_mut().enumerate() {
        if shard.archives.is_empty() {
            continue;
        }
        let dir = work.path().join(&unpacked.name).join(at.to_string());
        fs::create_dir_all(&dir).map_err(failed_to("create directory", &dir))?;
        for archive in std::mem::take(&mut shard.archives) {
            if let Err(error) = unpack_archive(&archive, &dir) {
                diagnostics
                    .data_loss_messages
                    .push(format!("{}: failed to unpack the archive: {error}", archive.display()));
            }
        }
        let mut files: Vec<PathBuf> = fs::read_dir(&dir)
            .map_err(failed_to("list", &dir))?
            .flatten()
            .map(|entry| entry.path())
            .collect();
        files.retain(|path| path.extension().is_some_and(|extension| extension == "tsm"));
        files.sort();
        shard.tsm = files;
    }
    Ok(unpacked)
}

fn unpack_archive(archive: &Path, dir: &Path) -> io::Result<()> {
    let file = BufReader::new(File::open(archive)?);
    let is_gzipped = archive.extension().is_some_and(|extension| extension == "gz");
    let reader: Box<dyn Read> = if is_gzipped { Box::new(GzDecoder::new(file)) } else { Box::new(file) };
    let mut tar = tar::Archive::new(reader);
    for entry in tar.entries()? {
        let mut entry = entry?;
        // Use only the file name, because the path could point outside the directory.
        let path = entry.path()?.into_owned();
        let Some(name) = path.file_name().filter(|_| entry.header().entry_type().is_file()) else { continue };
        let is_shard_file =
            path.extension().is_some_and(|extension| extension == "tsm" || extension == "tombstone");
        if is_shard_file {
            let (destination, length) = (dir.join(name), entry.size());
            let copied = io::copy(&mut entry, &mut File::create(&destination)?)?;
            if copied != length {
                return Err(io::Error::new(
                    io::ErrorKind::UnexpectedEof,
                    format!("{} is incomplete", path.display()),
                ));
            }
        }
    }
    // Read to the end, where gzip verifies its checksum.
    io::copy(&mut tar.into_inner(), &mut io::sink()).map(drop)
}
