//! Reads a backup directory, which has the same layout as a server's data directory:
//!
//! ```text
//! .tidemark-backup           marks the directory as a backup (owned_dir.rs)
//! .tidemark-first-run        the cluster's id, until the first run writes the metadata
//! `catalogue`                the metadata file: cluster metadata at the start of the backup
//! data/<group>/<shard>/      the shard's manifest and its TSM files
//! ```

use std::fs;
use std::path::Path;

use tidemark_cli::outln;
use tidemark_meta::codec::decode_meta;
pub(crate) use tidemark_meta::directory_kind::{
    BACKUP_MARKER as MARKER, BACKUP_METADATA_FILE as METADATA_FILE, is_backup, is_data_directory,
};
use tidemark_meta::{ClusterMeta, DatabaseInfo, RetentionPolicyInfo, ShardGroupInfo, ShardInfo};

use crate::{Result, failed_to};

pub(crate) const MANIFEST: &str = "manifest";

/// Reads the metadata of a backup.
pub(crate) fn read_metadata(dir: &Path) -> Result<ClusterMeta> {
    let path = dir.join(METADATA_FILE);
    let bytes = fs::read(&path).map_err(failed_to("read", &path))?;
    decode_meta(&bytes).map_err(|error| format!("failed to decode {}: {}", path.display(), error.0))
}

/// A shard group with its database and retention policy.
pub(crate) type Group<'a> = (&'a DatabaseInfo, &'a RetentionPolicyInfo, &'a ShardGroupInfo);

/// Returns all shard groups that are not deleted.
pub(crate) fn live_groups(meta: &ClusterMeta) -> impl Iterator<Item = Group<'_>> {
    let policies = meta
        .databases
        .iter()
        .flat_map(|database| database.retention_policies.iter().map(move |policy| (&**database, &**policy)));
    policies
        .flat_map(|(database, policy)| policy.live_groups().map(move |group| (database, policy, &**group)))
}

pub(crate) fn describe_group((database, policy, group): Group<'_>) -> String {
    let start = chrono::DateTime::from_timestamp_nanos(group.start).format("%Y-%m-%dT%H:%M:%SZ");
    format!("{}.{}, group {} from {start}", database.name, policy.name, group.id)
}

/// Returns a shard's directory, relative to the backup root.
pub(crate) fn shard_dir(group: &ShardGroupInfo, shard: &ShardInfo) -> String {
    format!("data/{}/{}", group.id, shard.id)
}

/// Prints a `MISSING:` line for each shard group with absent shards. Returns whether the backup is complete.
pub(crate) fn check_complete(dir: &Path, meta: &ClusterMeta) -> bool {
    let mut is_complete = true;
    for group in live_groups(meta) {
        let shards = &group.2.shards;
        let is_present = |shard: &&ShardInfo| dir.join(shard_dir(group.2, shard)).join(MANIFEST).is_file();
        let missing = shards.len() - shards.iter().filter(is_present).count();
        if missing > 0 {
            outln!(
                "MISSING: {}: {missing} of {} shards are not in the backup",
                describe_group(group),
                shards.len()
            );
            is_complete = false;
        }
    }
    is_complete
}
