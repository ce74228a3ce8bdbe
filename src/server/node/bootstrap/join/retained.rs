//! Moves a data directory into a recovered cluster, and protects the replicas that it leaves behind.
//!
//! The recovered metadata may not list a local replica, because the survivor never saw it created or moved.
//! That is no evidence of a drop, and the replica may be the only one. Such shards are *retained*: startup
//! neither removes their files nor discards their WAL entries.

use std::collections::BTreeSet;

use tidemark_engine::data::binary::{self, Malformed};
use tidemark_engine::data::{ShardGroupId, ShardId};
use tidemark_engine::disk::Disk;
use tidemark_engine::journal::{Journal, JournalOptions};
use tidemark_engine::{Error, Result};
use tidemark_meta::directory_kind::VERSIONS_MARKER;
use tidemark_meta::store::offline;
use tidemark_meta::store::recover::former_journal;
use tidemark_meta::{ClusterMeta, LossCause};

use crate::cores::losses;
use crate::node::bootstrap::identity::Identity;

/// Holds a journal in which each record is a list of shards. Does not exist if there are none.
const DIR: &str = "retained-shards";

type Shard = (ShardGroupId, ShardId);

pub(super) async fn load<D: Disk>(disk: &D) -> Result<BTreeSet<Shard>> {
    let mut shards = BTreeSet::new();
    if !disk.list(DIR).await?.is_empty() {
        let on_record = |offset, body: &[u8]| {
            let malformed =
                |Malformed(what)| Error::Corrupted { file: DIR.into(), offset, what: what.into() };
            shards.extend(binary::decode_exact::<Vec<Shard>>(body).map_err(malformed)?);
            Ok(())
        };
        let options = JournalOptions::without_preallocation();
        Journal::open(disk.clone(), DIR, options, on_record).await?.0.close().await?;
    }
    Ok(shards)
}

/// Does nothing unless `meta` was recovered from the cluster of `identity`. Saves the new cluster id last, so
/// that the next startup repeats an interrupted call.
pub(super) async fn enter_recovered_cluster<D: Disk>(
    meta_disk: &D,
    disk: &D,
    meta: &ClusterMeta,
    identity: Identity,
) -> Result<()> {
    let Some(recovery) = meta.recovery_of(identity.cluster) else { return Ok(()) };
    let former = offline::read(meta_disk.clone(), &former_journal(identity.cluster)).await.meta;
    // A shard whose rows are all in the WAL has no directory.
    let mut shards = shard_directories(disk).await?;
    shards.extend(former.shards_on(identity.node).map(|(group, shard, _)| (group.id, shard.id)));
    for (group, shard, _) in meta.shards_on(identity.node) {
        shards.remove(&(group.id, shard.id));
    }
    if !shards.is_empty() {
        tracing::warn!(
            shards = shards.len(),
            "the recovered cluster does not list some of this node's replicas; their files are kept"
        );
        let options = JournalOptions::without_preallocation();
        let (journal, _) = Journal::open(disk.clone(), DIR, options, |_, _| Ok(())).await?;
        journal.append(&binary::encode(&Vec::from_iter(shards))).await?;
        journal.close().await?;
    }
    if former.index > recovery.last_entry.1 {
        tracing::warn!("the recovery has undone metadata changes that this node had applied; see SHOW LOSS");
        losses::record(disk, LossCause::RolledBack).await?;
    }
    // Earlier releases do not create the marker.
    disk.create_dir_all(VERSIONS_MARKER).await?;
    Identity { cluster: meta.cluster_id, ..identity }.save(disk).await
}

async fn shard_directories<D: Disk>(disk: &D) -> Result<BTreeSet<Shard>> {
    let ids = async |dir: &str| -> Result<Vec<u64>> {
        Ok(disk
            .list(dir)
            .await?
            .iter()
            .filter(|it| it.is_dir)
            .filter_map(|it| it.name.parse().ok())
            .collect())
    };
    let mut shards = BTreeSet::new();
    for group in ids("data").await? {
        let found = ids(&format!("data/{group}")).await?;
        shards.extend(found.into_iter().map(|shard| (ShardGroupId(group), ShardId(shard))));
    }
    Ok(shards)
}
