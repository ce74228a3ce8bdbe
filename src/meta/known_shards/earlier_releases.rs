//! Describes the directories of release 0.2.0 and earlier, which have no record of shards.
//!
//! Those releases cannot run with a group that has a fingerprint, and later ones create the directory of each
//! copy before they store a point. So everything in a directory without a copy has the fingerprint 0.

use std::collections::BTreeSet;

use hashbrown::{HashMap, HashSet};
use tidemark_engine::data::{ShardGroupId, ShardId};
use tidemark_engine::disk::Disk;

use super::{CHANGES, DIRS, FORGOTTEN_IDS_MAX, KnownShard, WAL_ENTRY, may_have_files, shards_with_entries};
use crate::ClusterMeta;
use crate::directory_kind::WAL_LABEL_PREFIX;

type Ids = (ShardGroupId, ShardId);

/// Returns the shards of the data directory and those of the WALs. Each is empty if it has a copy. An
/// unreadable WAL is left out, because the store fails to read it too.
pub(super) async fn shards<D: Disk>(disk: &D, meta: &ClusterMeta) -> [BTreeSet<KnownShard>; 2] {
    let mut found = [BTreeSet::new(), BTreeSet::new()];
    if !names(disk, "").await.iter().any(|name| name == DIRS[0]) {
        found[0] = without_renumbered_copies(shards_with_manifests(disk).await, meta);
        // A group can have field types before it has a manifest.
        for newer in KnownShard::all_of(meta).filter(|it| it.fingerprint != 0) {
            found[0].extend(may_have_files(disk, newer.group).await.then_some(newer.ids()));
        }
    }
    // An operator may move only the WALs themselves, which leaves the label behind too.
    let wal = names(disk, "wal").await;
    if wal.iter().any(|name| name.starts_with(WAL_LABEL_PREFIX)) && !wal.iter().any(|name| name == WAL_ENTRY)
    {
        found[1] = shards_with_entries(disk, &CHANGES).await.unwrap_or_default();
    }
    found.map(|ids| {
        ids.into_iter().map(|(group, shard)| KnownShard { shard, group, fingerprint: 0 }).collect()
    })
}

/// Earlier releases start although the operator has copied a shard's or group's directory to another number.
fn without_renumbered_copies(mut shards: BTreeSet<Ids>, meta: &ClusterMeta) -> BTreeSet<Ids> {
    let live = HashMap::<_, _>::from_iter(KnownShard::all_of(meta).map(|it| (it.shard, it)));
    let old_groups =
        HashSet::<_>::from_iter(live.values().filter(|it| it.fingerprint == 0).map(|it| it.group));
    shards.retain(|(group, shard)| match live.get(shard) {
        Some(live) => live.group == *group || live.fingerprint != 0,
        None => !old_groups.contains(group) && shard.0.saturating_sub(meta.last_shard_id) < FORGOTTEN_IDS_MAX,
    });
    shards
}

async fn names<D: Disk>(disk: &D, dir: &str) -> Vec<String> {
    disk.list(dir).await.unwrap_or_default().into_iter().map(|entry| entry.name).collect()
}

async fn shards_with_manifests<D: Disk>(disk: &D) -> BTreeSet<Ids> {
    let ids = async |dir: &str| {
        Vec::<u64>::from_iter(names(disk, dir).await.iter().filter_map(|it| it.parse().ok()))
    };
    let mut shards = BTreeSet::new();
    for group in ids("data").await {
        for shard in ids(&format!("data/{group}")).await {
            if names(disk, &format!("data/{group}/{shard}")).await.iter().any(|name| name == "manifest") {
                shards.insert((ShardGroupId(group), ShardId(shard)));
            }
        }
    }
    shards
}
