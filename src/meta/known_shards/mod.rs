//! A node's own record of the shards in its metadata, which outlives a restore of the meta directory.
//!
//! Restored metadata allocates ids a second time. The record tells a node which ids to have skipped, and
//! whether the cluster has already given one to another shard. There is a copy in the data directory and one
//! beside the WALs, because either may be restored too.

use std::collections::BTreeSet;

use hashbrown::HashMap;
use tidemark_engine::data::binary::{self, Malformed};
use tidemark_engine::data::{ShardGroupId, ShardId};
use tidemark_engine::disk::{DirEntry, Disk};
use tidemark_engine::journal::{Corruption, JournalOptions, Replay};
use tidemark_engine::wal::{EntryKind, WalOptions, WalReplay};
use tidemark_engine::{Error, Result, binary_struct};

use crate::{ClusterMeta, ShardGroupInfo};

/// The name of the copy in the WAL directory.
pub const WAL_ENTRY: &str = "tidemark-shards";

/// The two journals, relative to the data directory. A record is a cluster id and a list of [`KnownShard`]s.
pub const DIRS: [&str; 2] = ["known-shards", "wal/tidemark-shards"];

const SHARDS_PER_RECORD: usize = 16_384;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct KnownShard {
    pub shard: ShardId,
    pub group: ShardGroupId,
    /// The fingerprint of the group, plus the shard's position in it.
    fingerprint: u64,
}

binary_struct!(KnownShard { shard, group, fingerprint });

impl KnownShard {
    pub fn of_group(group: &ShardGroupInfo) -> impl Iterator<Item = Self> {
        group.shards.iter().zip(0..).map(|(shard, position)| Self {
            shard: shard.id,
            group: group.id,
            fingerprint: group.fingerprint.wrapping_add(position),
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

/// What the two copies say together.
#[derive(Debug, Default)]
pub struct Record {
    /// Sorted by shard.
    pub shards: Vec<KnownShard>,
    /// The ids that the files use for one group and the WALs for another. Replay would mix the two.
    pub contested: BTreeSet<ShardGroupId>,
}

/// Returns what the node knows of the cluster of `meta`, and of those that it was recovered from. A recovery
/// changes the cluster id, but not the files.
pub async fn read<D: Disk>(disk: &D, meta: &ClusterMeta) -> Record {
    let former = meta.recoveries.iter().map(|it| it.former_cluster);
    let clusters = Vec::from_iter(former.chain([meta.cluster_id]));
    let [of_files, of_wals] = read_by_directory(disk, &clusters).await;
    let mut contested = BTreeSet::new();
    if !of_wals.is_empty() {
        let described = BTreeSet::from_iter(of_files.iter().map(KnownShard::ids));
        // Files without an entry are taken for those of the metadata's shard.
        let displaced = BTreeSet::from_iter(displaced(&Vec::from_iter(of_wals.iter().copied()), meta));
        for it in of_wals.iter().filter(|it| described.contains(&it.ids()) || displaced.contains(it)) {
            if may_have_files(disk, &format!("data/{}", it.group)).await {
                contested.insert(it.group);
            }
        }
    }
    Record { shards: Vec::from_iter(&of_files | &of_wals), contested }
}

/// Returns the shards whose ids `cluster` can have forgotten, sorted. A recovery skips all earlier ids.
pub async fn read_since_recovery<D: Disk>(disk: &D, cluster: u64) -> Vec<KnownShard> {
    let [of_files, of_wals] = read_by_directory(disk, &[cluster]).await;
    Vec::from_iter(&of_files | &of_wals)
}

async fn may_have_files<D: Disk>(disk: &D, dir: &str) -> bool {
    !disk.list(dir).await.is_ok_and(|files| files.is_empty())
}

/// Returns the shards of the data directory, and any others that the WALs would change. An unreadable copy is
/// only logged, because the server replaces it.
///
/// Each copy describes its own directory. But a journal can lose entries without a trace, so the one beside
/// the WALs also describes the files that the other omits. A data directory without a copy is from an earlier
/// release, whose files no entry describes.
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
    let changed = shards_with_entries(disk, &[EntryKind::Write, EntryKind::Delete]).await.ok();
    let described = BTreeSet::from_iter(of_files.iter().map(KnownShard::ids));
    for it in others {
        if changed.as_ref().is_none_or(|shards| shards.contains(&it.ids())) {
            of_wals.insert(it);
        } else if has_copy
            && !described.contains(&it.ids())
            && may_have_files(disk, &format!("data/{}/{}", it.group, it.shard)).await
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
