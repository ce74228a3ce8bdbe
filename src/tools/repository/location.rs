//! Checks that the directory of a backup does not belong to a server or to another backup.

use std::fs;
use std::path::{Component, Path, PathBuf};

use tidemark_meta::directory_kind::{is_backup, is_data_directory};

use crate::{Result, failed_to};

/// The file that a server creates in a separate `wal-dir` to link it to its data directory.
const WAL_MARKER_FILE: &str = "tidemark-stamp";

/// Resolves the symbolic links in a path whose last components need not exist.
pub(crate) fn resolve(path: &Path) -> Result<PathBuf> {
    let mut resolved = PathBuf::new();
    for component in std::path::absolute(path).map_err(failed_to("resolve", path))?.components() {
        match component {
            Component::ParentDir => _ = resolved.pop(),
            other => resolved.push(other),
        }
        resolved = fs::canonicalize(&resolved).unwrap_or(resolved);
    }
    Ok(resolved)
}

/// Returns whether a directory has a WAL or Raft log segment or a snapshot, named `<16 digits>-<16
/// digits>.<extension>`.
fn has_log_files(dir: &Path) -> bool {
    fs::read_dir(dir).into_iter().flatten().flatten().any(|entry| {
        let name = entry.file_name();
        let stem = name.to_str().and_then(|name| name.strip_suffix(".seg").or(name.strip_suffix(".snap")));
        stem.and_then(|stem| stem.split_once('-')).is_some_and(|(a, b)| a.len() == 16 && b.len() == 16)
    })
}

/// Fails if `path` is, or is inside, a server's data, WAL or meta directory.
pub(crate) fn reject_server_directory(path: &Path) -> Result<()> {
    for dir in resolve(path)?.ancestors() {
        let kind = if is_data_directory(dir) {
            "data"
        } else if dir.join(WAL_MARKER_FILE).is_file() || has_log_files(&dir.join("0")) {
            "WAL"
        } else if has_log_files(&dir.join("journal")) {
            "meta"
        } else {
            continue;
        };
        return Err(format!(
            "cannot keep backups in {}: {} is the {kind} directory of a server; choose a directory \
             outside it",
            path.display(),
            dir.display()
        )
        .into());
    }
    Ok(())
}

/// Fails if `path/data` is a symbolic link into a server's directories or another backup. The shards there
/// have the same names as this backup's, and would be deleted.
pub(super) fn reject_foreign_shards(path: &Path) -> Result<()> {
    let link = path.join("data");
    if !link.is_symlink() {
        return Ok(());
    }
    let canonical_path = fs::canonicalize(path).map_err(failed_to("resolve", path))?;
    let shards = fs::canonicalize(&link).map_err(failed_to("resolve", &link))?;
    let mut roots =
        shards.ancestors().filter(|root| *root != canonical_path && shards.starts_with(root.join("data")));
    match roots.find(|root| is_data_directory(root) || is_backup(root)) {
        None => reject_server_directory(&link),
        Some(root) => Err(format!(
            "{} links into {}, which belongs to a server or another backup: change the link",
            link.display(),
            root.display()
        )
        .into()),
    }
}
