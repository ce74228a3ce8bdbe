//! Reads the state of a node's directories for the decision table, and leaves the evidence that it needs.
//!
//! A first startup takes these steps in order, so that an interruption never looks like a lost directory:
//! 1. Create the first WAL directory. A node that has an identity but no WAL has therefore lost its WAL.
//! 2. Save the identity.
//! 3. Label the WAL with the identity's token. WALs of earlier releases have no label until they are opened.

use std::sync::Arc;

use tidemark_engine::Result;
use tidemark_engine::data::{NodeId, ShardGroupId, ShardId};
use tidemark_engine::disk::{DirEntry, Disk};
use tidemark_meta::directory_kind::WAL_LABEL_PREFIX;
use tidemark_meta::known_shards::{self, FORGOTTEN_IDS_MAX};
use tidemark_meta::{ClusterMeta, MemberInfo, MetaStore};
use tidemark_runtime::Runtime;

use super::decision::{Data, Meta, State, Wal};
use super::last_run;
use super::lineage::Lineage;
use crate::cores::arrivals;
use crate::node::bootstrap::identity::Identity;

/// The operator creates this directory in an empty data directory to confirm that the old one is lost.
pub(super) const ACCEPT_DATA_LOSS: &str = "accept-data-loss";

/// Exists in the data directory after a startup was refused because a labeled WAL directory had no WAL.
pub(super) const WAL_WAS_MISSING: &str = "wal-was-missing";

/// What startup found in the directories.
pub(super) struct Observation {
    pub state: State,
    /// It may be new and not saved yet.
    pub identity: Identity,
    pub lineage: Lineage,
    pub accepts_data_loss: bool,
    /// Whether the node has run before, and its WAL is missing or was replaced by the operator.
    pub has_lost_wal: bool,
    pub was_wal_missing: bool,
    /// Whether the WAL and the data directory are from different runs, so that one is an older copy.
    pub is_wal_mismatched: bool,
    /// Whether the meta directory is older than the data directory.
    pub is_meta_outdated: bool,
    /// Whether the meta and data directories were not last used together.
    pub is_meta_mismatched: bool,
    /// Whether the node has received a replica since the time of its meta directory.
    pub has_later_replica: bool,
    /// The last shard group on disk, if the meta directory does not know it: it lags, or was restored.
    pub later_group: Option<ShardGroupId>,
    /// Whether the node's record has a shard that the meta directory does not know.
    pub has_later_shard: bool,
    /// The contents of the meta directory, before the node has caught up.
    pub metadata: Arc<ClusterMeta>,
}

impl Observation {
    /// Returns the last ids that the meta directory had allocated.
    pub(super) fn last_known(&self) -> (ShardGroupId, ShardId) {
        (ShardGroupId(self.metadata.last_shard_group_id), ShardId(self.metadata.last_shard_id))
    }
}

pub(super) async fn directories<D: Disk>(
    runtime: &Runtime,
    store: &MetaStore,
    [meta_disk, disk]: [&D; 2],
    joins: bool,
) -> Result<Observation> {
    let metadata = store.current();
    // The node that the meta directory belongs to, if the metadata lists it.
    let owner = metadata.members.iter().find(|info| info.member == store.member());
    let is_other_node = |saved: &Identity| owner.is_some_and(|owner| owner.token != saved.token);
    // An identity that no cluster has confirmed is only the token of an unfinished join.
    let saved = Identity::load(disk).await?.filter(|saved| saved.cluster != 0 || !is_other_node(saved));
    let has_shards = disk.list("data").await?.iter().any(is_numbered);
    let later_group = later_directories(disk, "data", metadata.last_shard_group_id).await?.into_iter().max();
    let is_other_cluster = |saved: &Identity| {
        metadata.index > 0
            && saved.cluster != metadata.cluster_id
            && metadata.recovery_of(saved.cluster).is_none()
    };
    let data = match (saved.filter(|saved| saved.cluster != 0 || owner.is_some()), has_shards) {
        (None, false) => Data::Missing,
        (None, true) => Data::Unidentified,
        (Some(saved), _) if is_other_node(&saved) || saved.cluster != 0 && is_other_cluster(&saved) => {
            Data::Foreign
        }
        (Some(_), false) => Data::Empty,
        (Some(_), true) => Data::Present,
    };
    let identity = saved.unwrap_or_else(|| unsaved_identity(runtime, store, owner));
    let (lineage, wal) = (Lineage::load(disk).await?, wal_state(disk, &identity).await?);
    let has_data = matches!(data, Data::Empty | Data::Present);
    let is_meta_outdated = has_data && owner.is_some() && metadata.index < lineage.meta_index;
    let meta = match is_meta_outdated && store.is_single_node() {
        // This copy is from before the node had peers, so it cannot catch up with them.
        true => Meta::Incomplete,
        false => meta_state(store, identity.node, joins),
    };
    // The last node of a cluster has nothing left to join.
    let is_last_node = has_data
        && !is_meta_outdated
        && store.is_single_node()
        && owner.is_some_and(|owner| owner.incarnation != 0 || !metadata.recoveries.is_empty());
    let accepts_data_loss =
        data == Data::Missing && disk.list("").await?.iter().any(|entry| entry.name == ACCEPT_DATA_LOSS);
    let has_only_replica =
        !accepts_data_loss && metadata.irreplaceable_shards_on(identity.node).next().is_some();
    let is_labeled = is_labeled(disk, &identity).await?;
    let was_wal_missing = disk.list("").await?.iter().any(|entry| entry.name == WAL_WAS_MISSING);
    let is_wal_replaced = wal == Wal::Empty && (!is_labeled || was_wal_missing);
    let has_points = has_shards || metadata.shards_on(identity.node).next().is_some();
    Ok(Observation {
        state: State { meta, data, wal, joins: joins && !is_last_node, has_only_replica },
        has_lost_wal: has_data && (wal == Wal::Missing || is_wal_replaced && has_points),
        was_wal_missing,
        is_wal_mismatched: has_data && lineage.differs_from_wal(disk, &label_path(&identity)).await?,
        identity,
        lineage,
        accepts_data_loss,
        is_meta_outdated,
        is_meta_mismatched: has_data && metadata.index > 0 && last_run::differs([meta_disk, disk]).await?,
        later_group: later_group.filter(|_| has_data && owner.is_some()).map(ShardGroupId),
        has_later_shard: known_shards::read_since_recovery(disk, metadata.cluster_id)
            .await
            .last()
            .is_some_and(|it| it.shard.0 > metadata.last_shard_id),
        metadata: Arc::clone(&metadata),
        has_later_replica: has_data
            && owner.is_some()
            && arrivals::has_any_since(disk, metadata.index).await?,
    })
}

fn unsaved_identity(runtime: &Runtime, store: &MetaStore, owner: Option<&MemberInfo>) -> Identity {
    // The first startup may have stopped after registering this node in the metadata but before saving the
    // identity. Reuse the registered token and ID, so that the node is not registered twice.
    if let Some(owner) = owner {
        return Identity { token: owner.token, cluster: 0, node: owner.node };
    }
    // Metadata that predates cluster support lists exactly one node.
    let metadata = store.current();
    let legacy_node = metadata.nodes.first().filter(|_| metadata.members.is_empty());
    Identity { token: runtime.random() | 1, cluster: 0, node: legacy_node.map_or(NodeId(0), |node| node.id) }
}

fn meta_state(store: &MetaStore, node: NodeId, joins: bool) -> Meta {
    let metadata = store.current();
    match (metadata.index, store.is_single_node()) {
        // With `join`, a new journal also opens without a Raft configuration.
        (0, false) if !joins => Meta::Incomplete,
        (0, _) => Meta::Missing,
        (_, false) if metadata.node(node).is_some() => Meta::Member,
        (_, false) => Meta::Unlisted,
        (_, true) if metadata.databases.is_empty() && metadata.users.is_empty() => Meta::Unused,
        (_, true) if metadata.live_shards().next().is_none() => Meta::StandaloneWithoutShards,
        (_, true) => Meta::Standalone,
    }
}

async fn wal_state<D: Disk>(disk: &D, identity: &Identity) -> Result<Wal> {
    let (entries, own_label) = (disk.list("wal").await?, label(identity));
    if entries.iter().any(|entry| entry.name.starts_with(WAL_LABEL_PREFIX) && entry.name != own_label) {
        return Ok(Wal::Foreign);
    }
    let mut state = Wal::Missing;
    for entry in entries.iter().filter(|entry| known_shards::is_wal(entry)) {
        match disk.list(&format!("wal/{}", entry.name)).await {
            Ok(files) if files.is_empty() => state = Wal::Empty,
            Ok(_) => return Ok(Wal::Present),
            Err(error) if entry.is_dir => return Err(error),
            // An unrelated file. Only listing it tells it from a symbolic link to a directory.
            Err(_) => {}
        }
    }
    Ok(state)
}

/// Returns the IDs after `last` that name a directory in `dir`.
pub(super) async fn later_directories<D: Disk>(disk: &D, dir: &str, last: u64) -> Result<Vec<u64>> {
    let entries = disk.list(dir).await?;
    let ids = entries.iter().filter(|it| it.is_dir && is_numbered(it)).filter_map(|it| it.name.parse().ok());
    Ok(ids.filter(|id: &u64| (1..FORGOTTEN_IDS_MAX).contains(&id.saturating_sub(last))).collect())
}

/// Returns whether the entry is named after an ID, as the directory of a shard group is.
fn is_numbered(entry: &DirEntry) -> bool {
    entry.name.parse::<u64>().is_ok_and(|id| id.to_string() == entry.name)
}

fn label(identity: &Identity) -> String {
    format!("{WAL_LABEL_PREFIX}{:016x}", identity.token)
}

async fn is_labeled<D: Disk>(disk: &D, identity: &Identity) -> Result<bool> {
    Ok(disk.list("wal").await?.iter().any(|entry| entry.name == label(identity)))
}

pub(super) fn label_path(identity: &Identity) -> String {
    format!("wal/{}", label(identity))
}

/// Records that the WAL is missing although its label is left. An empty replacement would otherwise look like
/// a WAL that was never written to.
pub(super) async fn record_missing_wal<D: Disk>(disk: &D, identity: &Identity) {
    if is_labeled(disk, identity).await.unwrap_or(false)
        && let Err(error) = disk.create_dir_all(WAL_WAS_MISSING).await
    {
        tracing::warn!(%error, "failed to record that the WAL is missing; SHOW LOSS may not list it");
    }
}

/// Step 1: creates the WAL directory of core 0 if the node has no WAL yet.
pub(super) async fn create_wal<D: Disk>(disk: &D, state: State) -> Result<()> {
    if state.wal == Wal::Missing { disk.create_dir_all("wal/0").await } else { Ok(()) }
}

/// Step 3: records which node the WAL belongs to.
pub(super) async fn label_wal<D: Disk>(disk: &D, identity: &Identity) -> Result<()> {
    if !is_labeled(disk, identity).await? {
        // A label without a record of shards would mark the WAL as that of an earlier release.
        known_shards::create_copy(disk, known_shards::DIRS[1]).await?;
    }
    disk.create_dir_all(&label_path(identity)).await
}
