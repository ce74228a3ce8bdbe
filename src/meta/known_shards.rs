//! A node's own record of the shards in its metadata, which outlives a restore of the meta directory.
//!
//! Restored metadata allocates ids a second time. The record tells a node which ids to have skipped, and
//! whether the cluster has already given one to another shard. There is a copy in the data directory and one
//! beside the WALs, because either may be restored too.

use std::collections::BTreeSet;

use hashbrown::{HashMap, HashSet};
use tidemark_engine::data::binary::{self, Malformed};
use tidemark_engine::data::{ShardGroupId, ShardId};
use tidemark_engine::disk::Disk;
use tidemark_engine::journal::{Corruption, Journal, JournalOptions, Replay};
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

    /// Returns the live shards.
    pub fn all_of(meta: &ClusterMeta) -> impl Iterator<Item = Self> {
        meta.policies().flat_map(|policy| policy.live_groups()).flat_map(|group| Self::of_group(group))
    }
}

pub fn encode_records(cluster: u64, shards: &[KnownShard]) -> Vec<Vec<u8>> {
    Vec::from_iter(shards.chunks(SHARDS_PER_RECORD).map(|list| binary::encode(&(cluster, list.to_vec()))))
}

/// Returns what either copy knows of `cluster`, sorted by shard. `stored` is what the meta directory holds
/// before the node catches up.
///
/// An earlier release uses the WALs without updating the copy beside them. That copy therefore yields to the
/// shards of `stored` that have no fingerprint.
pub async fn read<D: Disk>(disk: &D, cluster: u64, stored: &ClusterMeta) -> Vec<KnownShard> {
    let [mut shards, mut beside_wals] = read_copies(disk, cluster).await;
    beside_wals.retain(|it| !shards.contains(it));
    if !beside_wals.is_empty() {
        let earlier = stored.live_shards().filter(|(group, _)| group.fingerprint == 0);
        let earlier = HashSet::<_>::from_iter(earlier.map(|(_, shard)| shard.id));
        shards.extend(beside_wals.into_iter().filter(|it| !earlier.contains(&it.shard)));
    }
    Vec::from_iter(shards)
}

/// Adds the shards whose ids `stored` has yet to allocate to the copy in the data directory. A node does this
/// before it catches up, so that [`read`] still returns them afterwards.
pub async fn copy_later_shards<D: Disk>(disk: &D, cluster: u64, stored: &ClusterMeta) -> Result<()> {
    let [in_data_directory, beside_wals] = read_copies(disk, cluster).await;
    let missing = beside_wals.difference(&in_data_directory).copied();
    let later = Vec::from_iter(missing.filter(|it| it.shard.0 > stored.last_shard_id));
    if later.is_empty() {
        return Ok(());
    }
    let options = JournalOptions::without_preallocation();
    let (journal, _) = Journal::open(disk.clone(), DIRS[0], options, |_, _| Ok(())).await?;
    for record in encode_records(cluster, &later) {
        journal.append(&record).await?;
    }
    journal.close().await
}

/// An unreadable copy is only logged, because the server replaces it.
async fn read_copies<D: Disk>(disk: &D, cluster: u64) -> [BTreeSet<KnownShard>; 2] {
    let mut copies = [BTreeSet::new(), BTreeSet::new()];
    for (dir, shards) in DIRS.into_iter().zip(&mut copies) {
        if let Err(error) = read_copy(disk, dir, cluster, shards).await {
            tracing::warn!(dir, %error, "failed to read a copy of this node's list of shards");
        }
    }
    copies
}

async fn read_copy<D: Disk>(
    disk: &D,
    dir: &str,
    cluster: u64,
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
        shards.extend(list.into_iter().filter(|_| owner == cluster));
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

#[cfg(test)]
mod tests {
    use futures_lite::future::block_on;
    use tidemark_engine::data::NodeId;
    use tidemark_engine::disk::sim::SimDisk;

    use super::*;
    use crate::Command;
    use crate::apply::apply;

    fn meta_with_shard(feature_level: u32) -> ClusterMeta {
        let mut meta = ClusterMeta { feature_level, ..ClusterMeta::default() };
        let (http_address, tcp_address) = ("a:1".into(), "a:2".into());
        for command in [
            Command::SetNode {
                id: NodeId(1),
                http_address,
                tcp_address,
                is_meta: true,
                is_data: true,
                cores: 1,
            },
            Command::CreateDatabase { name: "db".into(), spec: None, autocreate: true },
            Command::CreateShardGroup {
                database: "db".into(),
                retention_policy: "autogen".into(),
                timestamp: 0,
                shards_per_node: 1,
                unreachable: Vec::new(),
            },
        ] {
            apply(&mut meta, &command).expect("failed to apply a command");
        }
        meta
    }

    /// Returns a disk on which only the copy beside the WALs has a shard, and that shard.
    async fn disk_with_wal_copy() -> Result<(SimDisk, Vec<KnownShard>)> {
        let (disk, known) = (SimDisk::new(1), Vec::from_iter(KnownShard::all_of(&meta_with_shard(6))));
        let options = JournalOptions::without_preallocation();
        let (journal, _) = Journal::open(disk.clone(), DIRS[1], options, |_, _| Ok(())).await?;
        journal.append(&encode_records(0, &known)[0]).await?;
        Ok((disk, known))
    }

    #[test]
    fn copy_beside_the_wals_yields_to_a_shard_of_an_earlier_release() -> Result<()> {
        block_on(async {
            let ((disk, known), earlier) = (disk_with_wal_copy().await?, meta_with_shard(5));
            copy_later_shards(&disk, 0, &earlier).await?;
            assert_eq!(read(&disk, 0, &earlier).await, []);
            assert_eq!(read(&disk, 0, &meta_with_shard(6)).await, known);
            Ok(())
        })
    }

    #[test]
    fn shard_is_displaced_by_one_without_a_fingerprint_that_arrives_later() -> Result<()> {
        block_on(async {
            let (disk, known) = disk_with_wal_copy().await?;
            let (restored, caught_up) = (ClusterMeta::default(), meta_with_shard(5));
            copy_later_shards(&disk, 0, &restored).await?;
            for stored in [&restored, &caught_up] {
                assert_eq!(displaced(&read(&disk, 0, stored).await, &caught_up), known);
            }
            Ok(())
        })
    }
}
