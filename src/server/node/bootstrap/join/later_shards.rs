//! Protects the shards that a node has got since the time of a restored meta directory.
//!
//! Startup would delete the ones that the metadata places elsewhere, and new shards would take over the ones
//! whose ids it has yet to allocate. So the shards are [`retained`], and their ids are skipped.

use std::time::Duration;

use hashbrown::HashSet;
use tidemark_engine::Result;
use tidemark_engine::data::{NodeId, ShardGroupId, ShardId};
use tidemark_engine::disk::{Claim, Disk};
use tidemark_meta::MetaStore;
use tidemark_meta::known_shards::{self, KnownShard, Record};
use tidemark_runtime::{Priority, Runtime};

use super::observe::{Observation, later_directories};
use super::retained;
use crate::cores::arrivals;

/// Short, because another node that creates a shard group first can take a forgotten id.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Holds an empty directory `GROUP_SHARD` with the last ids of a meta directory that lacked later shards.
const LAST_KNOWN: &str = "last-known-ids";

/// Saves what [`protect`] needs, because catching up erases it, and the node may stop in between.
pub(super) async fn save_evidence<D: Disk>(disk: &D, found: &Observation) -> Result<()> {
    if found.has_later_replica {
        retained::set_pending(disk).await?;
    }
    if found.later_group.is_some() || found.has_later_shard {
        let (group, shard) = found.last_known();
        let marker = format!("{LAST_KNOWN}/{group}_{shard}");
        // A node that only lags must start on a full disk.
        if let Err(error) = disk.with_claim(Some(Claim::NodeState)).create_dir_all(&marker).await {
            tracing::warn!(%error, "failed to record that the metadata lacks some of this node's shards");
        }
    }
    Ok(())
}

async fn saved_ids<D: Disk>(disk: &D) -> Result<Vec<(ShardGroupId, ShardId)>> {
    let parse = |name: &str| {
        let (group, shard) = name.split_once('_')?;
        Some((ShardGroupId(group.parse().ok()?), ShardId(shard.parse().ok()?)))
    };
    Ok(disk.list(LAST_KNOWN).await?.iter().filter_map(|entry| parse(&entry.name)).collect())
}

/// Runs before the stores open, once the node has caught up as far as it will. `is_current` is whether the
/// metadata is known to be up to date. Returns the node's record of shards, to check the metadata against.
pub(super) async fn protect<D: Disk>(
    runtime: &Runtime,
    store: &MetaStore,
    disk: &D,
    found: &Observation,
    node: NodeId,
    is_current: bool,
) -> Result<Record> {
    let meta = store.current();
    let saved = saved_ids(disk).await?;
    let last_known = match found.is_meta_mismatched {
        // Nothing shows that the shards that the metadata has dropped were the ones on this disk.
        true => (ShardGroupId(0), ShardId(0)),
        false => saved.iter().copied().fold(found.last_known(), Ord::min),
    };
    let record = known_shards::read(disk, &meta).await;
    let displaced = known_shards::displaced(&record.shards, &meta);
    let known = known_shards::read_since_recovery(disk, meta.cluster_id).await;
    let mut forgotten = HashSet::<_>::from_iter(known.iter().copied().filter(|it| it.shard > last_known.1));
    // The record also has the shards of an earlier release.
    forgotten.extend(record.shards.iter().filter(|it| it.shard.0 > meta.last_shard_id));
    for live in KnownShard::all_of(&meta) {
        forgotten.remove(&live);
    }
    let has_later_group = found.later_group.is_some() || last_known != found.last_known();
    if has_later_group || !forgotten.is_empty() || retained::is_pending(disk).await? {
        retained::keep_unlisted(disk, &meta, node, last_known).await?;
    }
    retained::log_unlisted(disk, [&found.metadata, &meta], node).await?;
    // The files of displaced shards must outlive a drop of the shards that took their ids.
    retained::keep(disk, displaced.iter().map(|it| (it.group, it.shard)).collect()).await?;
    for (group, shard) in saved {
        disk.remove_dir(&format!("{LAST_KNOWN}/{group}_{shard}")).await?;
    }
    if !displaced.is_empty() || !record.contested.is_empty() {
        // The node refuses to start.
        return Ok(record);
    }
    let group = forgotten.iter().map(|it| it.group).chain(found.later_group).max().unwrap_or_default();
    let on_disk = match found.later_group {
        Some(_) => last_forgotten_shard(disk, found.last_known()).await?,
        None => ShardId(0),
    };
    store.set_used_ids(group, forgotten.iter().map(|it| it.shard).fold(on_disk, Ord::max));
    if store.lacks_used_ids() {
        // Otherwise the node may only be lagging.
        if is_current {
            tracing::error!(
                "the metadata is older than the data directory, so some shards belong to no database: mount \
                 the current meta.dir, or save them with `tidemarkd inspect export -unlisted DATABASE`"
            );
            store.skip_used_ids().await;
        }
        runtime.spawn(Priority::Control, skip_ids(runtime.clone(), store.clone()));
    }
    arrivals::forget_after(disk, meta.index).await?;
    Ok(record)
}

/// Returns the last shard after `last_known` that has a manifest or rows in a WAL, or else 0. This finds the
/// shards that the record lacks.
async fn last_forgotten_shard<D: Disk>(disk: &D, last_known: (ShardGroupId, ShardId)) -> Result<ShardId> {
    let in_wals = known_shards::wal_shards(disk).await?.into_iter().map(|(_, shard)| shard);
    let mut last = in_wals.filter(|shard| *shard > last_known.1).max().unwrap_or(ShardId(0));
    for group in later_directories(disk, "data", last_known.0.0).await? {
        for shard in later_directories(disk, &format!("data/{group}"), last_known.1.0).await? {
            if disk.list(&format!("data/{group}/{shard}")).await?.iter().any(|it| it.name == "manifest") {
                last = last.max(ShardId(shard));
            }
        }
    }
    Ok(last)
}

/// Tries until the metadata is past the used ids. That needs a majority, and the command's feature level.
async fn skip_ids(runtime: Runtime, store: MetaStore) {
    while store.lacks_used_ids() && store.fatal_error().is_none() {
        store.skip_used_ids().await;
        runtime.sleep(RETRY_INTERVAL).await;
    }
}

#[cfg(all(test, feature = "sim"))]
mod tests {
    use futures_lite::future::block_on;
    use tidemark_engine::disk::sim::SimDisk;
    use tidemark_engine::wal::{Entry, WalOptions, WalReplay};

    use super::*;

    #[test]
    fn only_a_shard_with_an_unallocated_id_counts_as_forgotten() -> Result<()> {
        for (path, expected) in [
            ("data/3/9/manifest", 9),
            ("data/2027", 0),
            ("data/2027/20270108/notes", 0),
            // A copy of a group that the metadata knows.
            ("data/99/3/manifest", 0),
        ] {
            let disk = SimDisk::new(1);
            block_on(disk.create_dir_all(path))?;
            let last = block_on(last_forgotten_shard(&disk, (ShardGroupId(2), ShardId(4))))?;
            assert_eq!(last, ShardId(expected), "{path}");
        }
        Ok(())
    }

    #[test]
    fn shard_that_is_only_in_a_wal_counts_as_forgotten() -> Result<()> {
        block_on(async {
            let disk = SimDisk::new(1);
            let (wal, _) = WalReplay::open(disk.clone(), 0, WalOptions::default()).await?.finish(0).await?;
            wal.append(&[Entry::Write { shard: ShardId(5), group: ShardGroupId(3), batch: b"rows" }]).await?;
            assert_eq!(last_forgotten_shard(&disk, (ShardGroupId(2), ShardId(4))).await?, ShardId(5));
            assert_eq!(last_forgotten_shard(&disk, (ShardGroupId(3), ShardId(5))).await?, ShardId(0));
            Ok(())
        })
    }
}
