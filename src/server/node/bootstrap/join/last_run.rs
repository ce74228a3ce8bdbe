//! Tells whether the meta and data directories were last used together.
//!
//! If they were not, they may come from different copies of the server. A shard that the metadata has dropped
//! may then have had the same id as one that the data directory still needs.
//!
//! Each startup gives both directories a new random mark, and only then removes the older ones, so an
//! interruption leaves them a mark in common. Directories of earlier releases have none, and count as used
//! together. A crash between their first two marks only keeps the remains of dropped shards.

use tidemark_engine::Result;
use tidemark_engine::disk::{Claim, Disk};

/// The start of the name of a mark, which is an empty directory.
const PREFIX: &str = "last-run-";

pub(crate) fn is_mark(name: &str) -> bool {
    name.strip_prefix(PREFIX).is_some_and(|id| id.len() == 16 && u64::from_str_radix(id, 16).is_ok())
}

async fn marks<D: Disk>(disk: &D) -> Result<Vec<String>> {
    Ok(disk.list("").await?.into_iter().map(|entry| entry.name).filter(|name| is_mark(name)).collect())
}

pub(super) async fn differs<D: Disk>([meta, data]: [&D; 2]) -> Result<bool> {
    let (of_meta, of_data) = (marks(meta).await?, marks(data).await?);
    Ok(of_meta != of_data && !of_meta.iter().any(|mark| of_data.contains(mark)))
}

pub(super) async fn mark<D: Disk>(disks: [&D; 2], run: u64) -> Result<()> {
    let new = format!("{PREFIX}{run:016x}");
    for disk in disks {
        if let Err(error) = disk.with_claim(Some(Claim::NodeState)).create_dir_all(&new).await {
            // A first mark in only one directory would look like a difference.
            disks[0].remove_dir(&new).await?;
            return Err(error);
        }
    }
    for disk in disks {
        for old in marks(disk).await?.iter().filter(|name| **name != new) {
            disk.remove_dir(old).await?;
        }
    }
    Ok(())
}
