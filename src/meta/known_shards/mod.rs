//! A node's own record of the shards in its metadata, which outlives a restore of the meta directory.
//!
//! Restored metadata allocates ids a second time. The record tells a node which ids to have skipped, and
//! whether the cluster has already given one to another shard. There is a copy in the data directory and one
//! beside the WALs, because either may be restored too.
//!
//! A node starts only if its meta, data and WAL directories agree on the shard that each id stands for.

mod earlier_releases;

use std::collections::BTreeSet;

use hashbrown::HashMap;
use tidemark_engine::data::binary::{self, Malformed};
use tidemark_engine::data::{ShardGroupId, ShardId};
use tidemark_engine::disk::{Claim, DirEntry, Disk};
use tidemark_engine::journal::{Corruption, JournalOptions, Replay};
use tidemark_engine::wal::{EntryKind, WalOptions, WalReplay};
use tidemark_engine::{Error, Result, binary_struct};

use crate::{ClusterMeta, ShardGroupInfo};

/// The name of the copy in the WAL directory.
pub const WAL_ENTRY: &str = "tidemark-shards";

/// The two journals, relative to the data directory. A record is a cluster id and a list of [`KnownShard`]s.
pub const DIRS: [&str; 2] = ["known-shards", "wal/tidemark-shards"];

/// Restored metadata is never this many ids behind, even after a thousand recoveries. A directory with a
/// larger number is neither a shard group nor a shard.
pub const FORGOTTEN_IDS_MAX: u64 = 1 << 34;

const SHARDS_PER_RECORD: usize = 16_384;

/// The WAL entries whose replay changes a shard's points.
const CHANGES: [EntryKind; 2] = [EntryKind::Write, EntryKind::Delete];

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct KnownShard {
    pub shard: ShardId,
    pub group: ShardGroupId,
    /// The fingerprint of the group.
    fingerprint: u64,
}

binary_struct!(KnownShard { shard, group, fingerprint });

impl KnownShard {
    pub fn of_group(group: &ShardGroupInfo) -> impl Iterator<Item = Self> {
        group.shards.iter().map(|shard| Self {
            shard: shard.id,
            group: group.id,
            fingerprint: group.fingerprint,
        })
    }

    /// Returns the ids that name the shard's directory.
    pub fn ids(&self) -> (ShardGroupId, ShardId) {
        (self.group, self.shard)
    }

    /// Returns the live shards.
    pub fn all_of(meta: &ClusterMeta) -> impl Iterator<Item = Self> {
        meta.policies().flat_map(|policy| policy.live_groups()).flat_map(|group| Self::of_group(group))
    }
}

pub fn encode_records(cluster: u64, shards: &[KnownShard]) -> Vec<Vec<u8>> {
    Vec::from_iter(shards.chunks(SHARDS_PER_RECORD).map(|list| binary::encode(&(cluster, list.to_vec()))))
}

/// What the data and WAL directories say together.
#[derive(Debug, Default)]
pub struct Record {
    /// Sorted by shard. An id appears twice only if its group is contested.
    pub shards: Vec<KnownShard>,
    /// The ids that the data directory uses for one group and the WALs for another.
    pub contested: BTreeSet<ShardGroupId>,
    /// Those of [`DIRS`] whose absence is behind a conflict.
    missing_copies: Vec<&'static str>,
}

impl Record {
    /// Returns what to tell the operator if a conflict may only be due to a deleted copy.
    pub fn missing_copy_advice(&self) -> Option<String> {
        let dirs = Some(self.missing_copies.join(" and no ")).filter(|it| !it.is_empty())?;
        Some(format!(
            "data.dir has no {dirs}, as after release 0.2.0 or earlier: put back the meta, data and WAL \
             directories that belong together, or, if they do, create what is missing as an empty directory"
        ))
    }
}

/// Returns what the node knows of the cluster of `meta`, and of those that it was recovered from. A recovery
/// changes the cluster id, but not the files.
pub async fn read<D: Disk>(disk: &D, meta: &ClusterMeta) -> Record {
    let former = meta.recoveries.iter().map(|it| it.former_cluster);
    let clusters = Vec::from_iter(former.chain([meta.cluster_id]));
    let [mut of_files, mut of_wals] = read_by_directory(disk, &clusters).await;
    let unrecorded = earlier_releases::shards(disk, meta).await;
    of_files.extend(&unrecorded[0]);
    of_wals.extend(&unrecorded[1]);
    let shards = Vec::from_iter(&of_files | &of_wals);
    let displaced = BTreeSet::from_iter(displaced(&shards, meta));
    let by_shard = HashMap::<_, _>::from_iter(of_files.iter().map(|it| (it.shard, it)));
    let by_group = HashMap::<_, _>::from_iter(of_files.iter().map(|it| (it.group, it.fingerprint)));
    let mut contested = BTreeSet::new();
    for it in &of_wals {
        if let Some(other) = by_shard.get(&it.shard).filter(|other| **other != it) {
            contested.extend([it.group, other.group]);
        }
        let is_other_group = match by_group.get(&it.group) {
            Some(fingerprint) => *fingerprint != it.fingerprint,
            // Files without an entry are taken for those of the metadata's shard.
            None => displaced.contains(it) && may_have_files(disk, it.group).await,
        };
        contested.extend(is_other_group.then_some(it.group));
    }
    let is_conflict = |it: &KnownShard| displaced.contains(it) || contested.contains(&it.group);
    let missing = DIRS.into_iter().zip(&unrecorded).filter(|(_, shards)| shards.iter().any(is_conflict));
    let missing_copies = missing.map(|(dir, _)| dir).collect();
    Record { shards, contested, missing_copies }
}

/// Creates the directory of a copy, which shows that a release with a record has used its parent.
pub async fn create_copy<D: Disk>(disk: &D, dir: &str) -> Result<()> {
    disk.with_claim(Some(Claim::NodeState)).create_dir_all(dir).await
}

/// Returns the shards whose ids `cluster` can have forgotten, sorted. A recovery skips all earlier ids.
pub async fn read_since_recovery<D: Disk>(disk: &D, cluster: u64) -> Vec<KnownShard> {
    let [of_files, of_wals] = read_by_directory(disk, &[cluster]).await;
    Vec::from_iter(&of_files | &of_wals)
}

/// Returns false only if the data directory is known to hold nothing of the group.
pub async fn may_have_files<D: Disk>(disk: &D, group: ShardGroupId) -> bool {
    !is_empty(disk, &format!("data/{group}")).await
}

async fn is_empty<D: Disk>(disk: &D, dir: &str) -> bool {
    disk.list(dir).await.is_ok_and(|files| files.is_empty())
}

/// Returns the shards of the data directory, and any others that the WALs would change. An unreadable copy is
/// only logged, because the server replaces it.
///
/// Each copy describes its own directory. But a journal can lose entries without a trace, so the one beside
/// the WALs also describes the files that the other omits, unless that one was never written.
async fn read_by_directory<D: Disk>(disk: &D, clusters: &[u64]) -> [BTreeSet<KnownShard>; 2] {
    let read = async |dir: &str| {
        let mut shards = BTreeSet::new();
        if let Err(error) = read_copy(disk, dir, clusters, &mut shards).await {
            tracing::warn!(dir, %error, "failed to read a copy of this node's list of shards");
        }
        shards
    };
    let mut of_files = read(DIRS[0]).await;
    let others = &read(DIRS[1]).await - &of_files;
    let mut of_wals = BTreeSet::new();
    if others.is_empty() {
        return [of_files, of_wals];
    }
    // What is unreadable may hold anything.
    let copy = Replay::open(disk.clone(), DIRS[0], JournalOptions::without_preallocation()).await;
    let has_copy = !copy.is_ok_and(|it| it.report().segments == 0);
    let changed = shards_with_entries(disk, &CHANGES).await.ok();
    let described = BTreeSet::from_iter(of_files.iter().map(KnownShard::ids));
    for it in others {
        if changed.as_ref().is_none_or(|shards| shards.contains(&it.ids())) {
            of_wals.insert(it);
        } else if has_copy
            && !described.contains(&it.ids())
            && !is_empty(disk, &format!("data/{}/{}", it.group, it.shard)).await
        {
            of_files.insert(it);
        }
    }
    [of_files, of_wals]
}

async fn read_copy<D: Disk>(
    disk: &D,
    dir: &str,
    clusters: &[u64],
    shards: &mut BTreeSet<KnownShard>,
) -> Result<()> {
    if disk.list(dir).await?.is_empty() {
        return Ok(());
    }
    let mut replay = Replay::open(disk.clone(), dir, JournalOptions::without_preallocation()).await?;
    while let Some(record) = replay.next().await? {
        let offset = record.sequence;
        let malformed = |Malformed(what)| Error::Corrupted { file: dir.into(), offset, what: what.into() };
        let (owner, list): (u64, Vec<KnownShard>) = binary::decode_exact(record.body).map_err(malformed)?;
        if clusters.contains(&owner) {
            shards.extend(list);
        }
    }
    replay.report().corruptions.first().map_or(Ok(()), |Corruption { file, offset, reason, .. }| {
        Err(Error::Corrupted { file: file.clone(), offset: *offset, what: reason.to_string() })
    })
}

/// Returns the shards of `known` whose ids `meta` has given to other shards.
pub fn displaced(known: &[KnownShard], meta: &ClusterMeta) -> Vec<KnownShard> {
    if known.is_empty() {
        return Vec::new();
    }
    let live = HashMap::<_, _>::from_iter(KnownShard::all_of(meta).map(|it| (it.shard, it)));
    Vec::from_iter(known.iter().copied().filter(|it| live.get(&it.shard).is_some_and(|live| live != it)))
}

/// Returns whether the entry is named after a core, unlike a copy that is named after a date, for example.
pub fn is_wal(entry: &DirEntry) -> bool {
    entry.name.parse::<u16>().is_ok_and(|id| id.to_string() == entry.name)
}

/// Returns the shards that have rows in any WAL, including shards that were dropped or have moved away.
pub async fn wal_shards<D: Disk>(disk: &D) -> Result<BTreeSet<(ShardGroupId, ShardId)>> {
    shards_with_entries(disk, &[EntryKind::Write]).await
}

async fn shards_with_entries<D: Disk>(
    disk: &D,
    kinds: &[EntryKind],
) -> Result<BTreeSet<(ShardGroupId, ShardId)>> {
    let mut shards = BTreeSet::new();
    let entries = disk.list("wal").await?;
    // A link to a WAL is no directory, and neither is an unrelated file with a number for a name.
    for entry in entries.iter().filter(|entry| is_wal(entry)) {
        let Ok(id) = entry.name.parse() else { continue };
        if !entry.is_dir && disk.list(&format!("wal/{id}")).await.is_err() {
            continue;
        }
        let mut replay = WalReplay::open(disk.clone(), id, WalOptions::default()).await?;
        while let Some(record) = replay.next().await? {
            for entry in record.entries {
                let (id, kind, _) = entry.parts();
                if kinds.contains(&kind) {
                    shards.insert((id.group, id.shard));
                }
            }
        }
    }
    Ok(shards)
}

#[cfg(test)]
mod tests;
