//! Lets the WAL show that the metadata is from before this node received a replica.
//!
//! A node deletes the rows and files of shards that its metadata places elsewhere. But the metadata may be a
//! restored copy, and so may the data directory. Before a new replica serves, the node therefore records the
//! metadata index that added it, as the name of an empty directory beside the WALs. Startup does not open the
//! stores with metadata from before that index.

use tidemark_engine::Result;
use tidemark_engine::disk::{Claim, Disk};

pub(crate) const PREFIX: &str = "tidemark-arrival-";

/// Returns the recorded indexes. There are several only after an interrupted [`save`].
async fn list<D: Disk>(disk: &D) -> Result<Vec<u64>> {
    let entries = disk.list("wal").await?;
    Ok(entries.iter().filter_map(|entry| entry.name.strip_prefix(PREFIX)?.parse().ok()).collect())
}

pub(super) async fn save<D: Disk>(disk: &D, index: u64) -> Result<()> {
    disk.with_claim(Some(Claim::NodeState)).create_dir_all(&format!("wal/{PREFIX}{index}")).await?;
    remove(disk, |other| other < index).await
}

/// Returns whether this node has received a replica since the metadata had `index`.
pub(crate) async fn has_any_since<D: Disk>(disk: &D, index: u64) -> Result<bool> {
    Ok(list(disk).await?.into_iter().any(|arrival| arrival > index))
}

/// Removes the records after `index`. If any remain once the node has caught up, the cluster has lost that
/// part of its history, as when all voters were restored.
pub(crate) async fn forget_after<D: Disk>(disk: &D, index: u64) -> Result<()> {
    remove(disk, |other| other > index).await
}

async fn remove<D: Disk>(disk: &D, is_obsolete: impl Fn(u64) -> bool) -> Result<()> {
    for index in list(disk).await?.into_iter().filter(|index| is_obsolete(*index)) {
        // A concurrent call may have removed it, and a later one tries again.
        let _ = disk.remove_dir(&format!("wal/{PREFIX}{index}")).await;
    }
    Ok(())
}
