//! Writes a backup for `influxd restore -portable`: `TIME.manifest` (JSON), `TIME.meta`, and
//! `TIME.s<shard>.tar.gz` for each non-empty shard.

use std::fs;
use std::io::{self, BufWriter, Write};
use std::path::Path;

use flate2::Compression;
use flate2::write::GzEncoder;
use prost::Message;
use serde_json::{Value, json};
use tidemark_meta::ClusterMeta;

use crate::common::influxdb_dir::{to_influxdb_meta, write_tsm_files};
use crate::common::owned_dir::{private_file, write_private};
use crate::tsm1::meta::PortableMeta;
use crate::{Result, failed_to};

/// Converts a native backup to a portable one in `dir`. Returns the users whose passwords influxd cannot
/// verify.
pub(crate) fn write(meta: &ClusterMeta, native_dir: &Path, dir: &Path) -> Result<Vec<String>> {
    let unpacked = native_dir.join("influxdb");
    write_tsm_files(meta, native_dir, ".", &unpacked)?;
    let file_prefix = unused_file_prefix(dir)?;
    let mut files = Vec::new();
    for database in &meta.databases {
        for policy in &database.retention_policies {
            for group in policy.live_groups() {
                let prefix = format!("{}/{}/{}", database.name, policy.name, group.id);
                let (shard_dir, file_name) =
                    (unpacked.join("data").join(&prefix), format!("{file_prefix}.s{}.tar.gz", group.id));
                if fs::read_dir(&shard_dir).map_err(failed_to("list", &shard_dir))?.next().is_none() {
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
        }
    }
    let (metadata, users_needing_password_reset) = to_influxdb_meta(meta)?;
    let inner = metadata.encode_to_vec();
    let (size, file_name) = (inner.len(), format!("{file_prefix}.meta"));
    let outer = PortableMeta { data: inner, last_node_id: 0 };
    let path = dir.join(&file_name);
    write_private(&path, &outer.encode_to_vec())?;
    let meta = json!({ "fileName": file_name, "size": size });
    let manifest: Value = json!({ "meta": meta, "limited": false, "files": files });
    let path = dir.join(format!("{file_prefix}.manifest"));
    write_private(&path, manifest.to_string().as_bytes())?;
    Ok(users_needing_password_reset)
}

/// Returns the prefix for the backup's file names: the current time, or the next second that no other backup
/// in the directory uses.
fn unused_file_prefix(dir: &Path) -> Result<String> {
    let entries = fs::read_dir(dir).map_err(failed_to("list", dir))?.flatten();
    let names: Vec<String> = entries.map(|entry| entry.file_name().to_string_lossy().into_owned()).collect();
    let mut time = chrono::Utc::now();
    loop {
        let prefix = time.format("%Y%m%dT%H%M%SZ").to_string();
        if !names.iter().any(|name| name.starts_with(&prefix)) {
            return Ok(prefix);
        }
        time += chrono::TimeDelta::seconds(1);
    }
}

/// Writes the files in the directory `shard` to a new `.tar.gz` file at `path`, with `prefix` as their
/// directory in the archive. Returns the uncompressed size.
fn archive(shard: &Path, prefix: &str, path: &Path) -> io::Result<u64> {
    let file = private_file().create_new(true).open(path)?;
    let encoder = GzEncoder::new(BufWriter::new(file), Compression::fast());
    let mut tar = tar::Builder::new(CountingWriter { inner: encoder, bytes: 0 });
    for entry in fs::read_dir(shard)? {
        let entry = entry?;
        tar.append_path_with_name(entry.path(), Path::new(prefix).join(entry.file_name()))?;
    }
    let CountingWriter { inner: encoder, bytes } = tar.into_inner()?;
    encoder.finish()?.into_inner().map_err(io::IntoInnerError::into_error)?.sync_all()?;
    Ok(bytes)
}

struct CountingWriter<W> {
    inner: W,
    bytes: u64,
}

impl<W: Write> Write for CountingWriter<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.inner.write(bytes)?;
        self.bytes += written as u64;
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}
