//! Removes a directory that the engine created, without touching other files in it.

use super::Disk;
use crate::error::{Error, Result};

/// The outcome of removing a directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RemovalOutcome {
    Removed,
    /// The directory remains because it contains entries that the engine did not create.
    ForeignFilesRemain,
}

/// Removes the files in `directory` whose names match `is_engine_file`, and then the directory if it is
/// empty.
///
/// The call can be retried after an error. It fails with `ENOTEMPTY` while the file system retains a removed
/// file that is still open.
pub async fn remove_engine_files<D: Disk>(
    disk: &D,
    directory: &str,
    is_engine_file: fn(&str) -> bool,
) -> Result<RemovalOutcome> {
    let mut has_foreign = false;
    for entry in disk.list(directory).await? {
        if !entry.is_dir && is_engine_file(&entry.name) {
            disk.remove_file(&format!("{directory}/{}", entry.name)).await?;
        } else {
            has_foreign |= !is_removed_but_open(&entry.name);
        }
    }
    if has_foreign {
        return Ok(RemovalOutcome::ForeignFilesRemain);
    }
    match disk.remove_dir(directory).await {
        Ok(()) => Ok(RemovalOutcome::Removed),
        // An operator replaced the directory with a symbolic link.
        Err(Error::Io { errno: libc::ENOTDIR, .. }) => Ok(RemovalOutcome::ForeignFilesRemain),
        Err(error) => Err(error),
    }
}

/// Returns whether `name` is a placeholder that NFS or FUSE creates for a file that was removed while open.
fn is_removed_but_open(name: &str) -> bool {
    name.starts_with(".nfs") || name.starts_with(".fuse_hidden")
}

/// Turns a failed removal into success, for callers that leave the file to a retry or to the next startup.
pub(crate) fn ignore_failed_removal(result: Result<()>) -> Result<()> {
    result.or_else(|error| if error.is_failed_removal() { Ok(()) } else { Err(error) })
}
