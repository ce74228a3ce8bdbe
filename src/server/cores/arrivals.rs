//! Lets the WAL show that the metadata is from before this node received a replica.
//!
//! Startup skips the WAL's rows for other nodes' shards, which have usually moved away. But the metadata may
//! be a restored copy, and so may the data directory. Before a new replica serves, the node therefore records
//! the metadata index that added it, as the name of an empty directory beside the WALs.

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
    for older in list(disk).await?.into_iter().filter(|other| *other < index) {
        // A concurrent call may have removed it.
        let _ = disk.remove_dir(&format!("wal/{PREFIX}{older}")).await;
    }
    Ok(())
}

/// Returns whether this node has received a replica since the metadata had `index`.
pub(super) async fn has_any_since<D: Disk>(disk: &D, index: u64) -> Result<bool> {
    Ok(list(disk).await?.into_iter().any(|arrival| arrival > index))
}
