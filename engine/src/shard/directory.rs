//! Classifies the files in a shard's directory and decides when they may be removed.
//!
//!     manifest, manifest.new         see compact/manifest.rs
//!     000000007.tsm                  a finished file
//!     000000007.tsm.tmp              a file being written
//!     000000000.tsm.<16 hex digits>  a file being received
//!     000000007.tsm.orphan-<n>       a finished file that was found without any manifest
//!
//! Files with other names were not created by the engine, which never removes them.

use crate::compact::file::{SUFFIX, file_name};
use crate::compact::manifest::Manifest;
use crate::disk::{DirEntry, Disk, RemovalOutcome, ignore_failed_removal, remove_engine_files};
use crate::error::Result;
use crate::tsm::TEMPORARY_SUFFIX;

const MANIFEST: &str = "manifest";
const ORPHAN: &str = ".orphan-";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum FileKind {
    Manifest,
    Finished(u64),
    Unfinished,
    Orphan,
}

/// Classifies a file name. Returns `None` if the engine does not create files with this name.
fn classify(name: &str) -> Option<FileKind> {
    if matches!(name, MANIFEST | "manifest.new") {
        return Some(FileKind::Manifest);
    }
    let id = name.split_once(SUFFIX)?.0.parse().ok()?;
    let rest = name.strip_prefix(&file_name(id))?;
    let is_incoming =
        |hex: &str| id == 0 && hex.len() == 16 && hex.bytes().all(|byte| byte.is_ascii_hexdigit());
    match rest {
        "" => Some(FileKind::Finished(id)),
        TEMPORARY_SUFFIX => Some(FileKind::Unfinished),
        _ if rest.strip_prefix('.').is_some_and(is_incoming) => Some(FileKind::Unfinished),
        _ => rest.strip_prefix(ORPHAN)?.parse::<u64>().ok().map(|_| FileKind::Orphan),
    }
}

/// Removes the files that `manifest` does not list. Returns the paths of files that were renamed to orphans
/// instead.
///
/// Without a manifest on disk, nothing proves that a finished file is obsolete. The server may have stopped
/// during the shard's first snapshot, but the manifest may also have been lost. Such a file is renamed so
/// that no new file overwrites it.
pub(super) async fn remove_leftovers<D: Disk>(
    disk: &D,
    dir: &str,
    entries: &[DirEntry],
    manifest: &Manifest,
) -> Result<Vec<String>> {
    let exists = |name: &str| entries.iter().any(|entry| entry.name == name);
    let mut orphans = Vec::new();
    for entry in entries.iter().filter(|entry| !entry.is_dir) {
        let path = format!("{dir}/{}", entry.name);
        match classify(&entry.name) {
            None | Some(FileKind::Manifest | FileKind::Orphan) => {}
            Some(FileKind::Finished(id)) if manifest.files.iter().any(|file| file.id == id) => {}
            Some(FileKind::Finished(_)) if !exists(MANIFEST) => {
                let existing =
                    (1..).take_while(|number| exists(&format!("{}{ORPHAN}{number}", entry.name))).count();
                let orphan = format!("{path}{ORPHAN}{}", existing + 1);
                disk.rename(&path, &orphan).await?;
                orphans.push(orphan);
            }
            Some(FileKind::Finished(_) | FileKind::Unfinished) => {
                ignore_failed_removal(disk.remove_file(&path).await)?
            }
        }
    }
    Ok(orphans)
}

/// Removes the directory of a dropped shard whose files are closed. Safe to retry after an error.
pub(crate) async fn remove_directory<D: Disk>(disk: &D, dir: &str) -> Result<RemovalOutcome> {
    // `remove_engine_files` syncs the directory when it lists it, so the manifest's removal is durable before
    // any TSM file is deleted.
    disk.remove_file(&format!("{dir}/{MANIFEST}")).await?;
    remove_engine_files(disk, dir, |name| classify(name).is_some()).await
}
