//! Protects the replicas that a cluster has forgotten, and moves a data directory into a recovered cluster.
//!
//! After a recovery, or a rollback of all voters, the metadata may not list a local replica because it never
//! saw it created or moved. That is no evidence of a drop, and the replica may be the only one. Such shards
//! are *retained*: startup neither removes their files nor discards their WAL entries. That lasts even if the
//! metadata lists them again, because the operator may yet return to the older copy. Only a drop that the
//! node applies to a shard that it owns removes them.

use std::collections::BTreeSet;

use tidemark_engine::data::binary::{self, Malformed};
use tidemark_engine::data::{NodeId, ShardGroupId, ShardId};
use tidemark_engine::disk::{Claim, Disk};
use tidemark_engine::journal::{Journal, JournalOptions};
use tidemark_engine::{Error, Result};
use tidemark_meta::directory_kind::VERSIONS_MARKER;
use tidemark_meta::known_shards::{self, KnownShard, wal_shards};
use tidemark_meta::store::offline;
use tidemark_meta::store::recover::former_journal;
use tidemark_meta::{ClusterMeta, LossCause};

use crate::cores::{arrivals, losses};
use crate::node::bootstrap::identity::Identity;

/// Holds a journal in which each record is a list of shards. Does not exist if there are none.
const DIR: &str = "retained-shards";

/// An empty directory that exists from when a restored meta directory is found until the shards are retained.
const PENDING: &str = "retention-pending";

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
    // The former metadata may itself be a restored copy.
    let has_later_replica = arrivals::has_any_since(disk, former.index).await?;
    let is_forgotten =
        |shard: &Shard| shard.1.0 > former.last_shard_id || has_later_replica && is_live(&former, shard);
    shards.extend(wal_shards(disk).await?.into_iter().filter(is_forgotten));
    retain_unlisted(disk, meta, identity.node, shards).await?;
    if former.index > recovery.last_entry.1 {
        tracing::warn!("the recovery has undone metadata changes that this node had applied; see SHOW LOSS");
        losses::record(disk, LossCause::RolledBack).await?;
    }
    // Earlier releases do not create the marker.
    disk.create_dir_all(VERSIONS_MARKER).await?;
    Identity { cluster: meta.cluster_id, ..identity }.save(disk).await
}

/// Records that [`keep_unlisted`] must follow, because catching up erases the evidence of a restore.
pub(super) async fn set_pending<D: Disk>(disk: &D) -> Result<()> {
    disk.with_claim(Some(Claim::NodeState)).create_dir_all(PENDING).await
}

pub(super) async fn is_pending<D: Disk>(disk: &D) -> Result<bool> {
    Ok(disk.list("").await?.iter().any(|entry| entry.name == PENDING))
}

/// Retains the local shards that `meta` does not place on `node`, if their ids are after `last_known`, the
/// last that its meta directory had at startup. If that is known to predate a replica, also retains those
/// that `meta` places elsewhere: the other nodes may have been restored too, and nothing shows if they were.
pub(super) async fn keep_unlisted<D: Disk>(
    disk: &D,
    meta: &ClusterMeta,
    node: NodeId,
    last_known: Shard,
) -> Result<()> {
    let mut shards = shard_directories(disk).await?;
    shards.extend(wal_shards(disk).await?);
    let is_pending = is_pending(disk).await?;
    shards.retain(|it| it.0 > last_known.0 || it.1 > last_known.1 || is_pending && is_live(meta, it));
    retain_unlisted(disk, meta, node, shards).await?;
    if is_pending { disk.remove_dir(PENDING).await } else { Ok(()) }
}

/// Returns the groups of the `retained` shards that the meta directory did not place on `node` at startup, as
/// `before`. The drop of a shard with such an id may concern another shard, or one that is believed lost.
pub(super) fn unconfirmed_groups(
    retained: &BTreeSet<Shard>,
    before: &ClusterMeta,
    node: NodeId,
    known: &[KnownShard],
) -> BTreeSet<ShardGroupId> {
    if retained.is_empty() {
        return BTreeSet::new();
    }
    let mut owned = BTreeSet::from_iter(before.shards_on(node).map(|(group, shard, _)| (group.id, shard.id)));
    for displaced in known_shards::displaced(known, before) {
        owned.remove(&(displaced.group, displaced.shard));
    }
    retained.difference(&owned).map(|(group, _)| *group).collect()
}

/// Reminds the operator of the retained shards that have files, and that no version places on `node`.
pub(super) async fn log_unlisted<D: Disk>(disk: &D, versions: [&ClusterMeta; 2], node: NodeId) -> Result<()> {
    let mut shards = load(disk).await?;
    if shards.is_empty() {
        return Ok(());
    }
    shards = &shards & &shard_directories(disk).await?;
    for (group, shard, _) in versions.into_iter().flat_map(|meta| meta.shards_on(node)) {
        shards.remove(&(group.id, shard.id));
    }
    if !shards.is_empty() {
        tracing::warn!(
            shards = shards.len(),
            "no query reads some of this node's shards, because the metadata does not list them: save them \
             with `tidemarkd inspect export -unlisted DATABASE`, and then delete {DIR} in the data directory"
        );
    }
    Ok(())
}

async fn open_journal<D: Disk>(disk: &D) -> Result<Journal<D>> {
    let (disk, options) = (disk.with_claim(Some(Claim::NodeState)), JournalOptions::without_preallocation());
    Ok(Journal::open(disk, DIR, options, |_, _| Ok(())).await?.0)
}

fn is_live(meta: &ClusterMeta, (group, shard): &Shard) -> bool {
    meta.live_group(*group).is_some_and(|group| group.shard(*shard).is_some())
}

async fn retain_unlisted<D: Disk>(
    disk: &D,
    meta: &ClusterMeta,
    node: NodeId,
    mut shards: BTreeSet<Shard>,
) -> Result<()> {
    for (group, shard, _) in meta.shards_on(node) {
        shards.remove(&(group.id, shard.id));
    }
    keep(disk, shards).await
}

pub(super) async fn keep<D: Disk>(disk: &D, mut shards: BTreeSet<Shard>) -> Result<()> {
    shards = &shards - &load(disk).await?;
    if !shards.is_empty() {
        tracing::warn!(
            shards = shards.len(),
            "the cluster's metadata does not list some of this node's replicas; their files are kept until \
             you delete {DIR} in the data directory"
        );
        let journal = open_journal(disk).await?;
        journal.append(&binary::encode(&Vec::from_iter(shards))).await?;
        journal.close().await?;
    }
    Ok(())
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
