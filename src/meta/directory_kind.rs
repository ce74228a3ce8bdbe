//! Tells backups and data directories apart, so that neither the server nor a tool modifies the wrong one.
//! These functions block; the server calls them only before its cores start.

use std::fs;
use std::path::Path;

use crate::codec::decode_meta;

/// The file that marks a directory as a backup. Backups of the first releases do not have it.
pub const BACKUP_MARKER: &str = ".tidemark-backup";
/// The file in which a backup stores the cluster metadata.
pub const BACKUP_METADATA_FILE: &str = "catalogue";

/// An empty directory with this name in the data directory makes even a single node track row versions.
pub const VERSIONS_MARKER: &str = "needs-versions";

/// A WAL directory is labeled with its node. The label is a directory, so that creating it is atomic, and its
/// name is this prefix and the node's token. In a cluster, an empty directory in it names the last process.
pub const WAL_LABEL_PREFIX: &str = "tidemark-node-";

/// Returns whether the directory holds a backup of this or an earlier release.
pub fn is_backup(path: &Path) -> bool {
    let metadata = path.join(BACKUP_METADATA_FILE);
    path.join(BACKUP_MARKER).is_file()
        || metadata.is_file() && fs::read(metadata).is_ok_and(|bytes| decode_meta(&bytes).is_ok())
}

/// Returns whether a server has run with this data directory.
pub fn is_data_directory(path: &Path) -> bool {
    path.join("lock").is_file() && fs::symlink_metadata(path.join("wal")).is_ok()
}
