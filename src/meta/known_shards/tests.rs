//! Combines directories from different histories in every way, and checks what the record makes of them.

use std::sync::Arc;

use futures_lite::future::block_on;
use tidemark_engine::disk::sim::SimDisk;
use tidemark_engine::journal::Journal;
use tidemark_engine::wal::Entry;

use super::*;
use crate::apply::apply;
use crate::directory_kind::WAL_LABEL_PREFIX;
use crate::{Command, ShardInfo};

const fn shard(group: u64, shard: u64, fingerprint: u64) -> KnownShard {
    KnownShard { shard: ShardId(shard), group: ShardGroupId(group), fingerprint }
}

/// The shards to which different histories have given the id 5. An earlier release has created the first.
const RIVALS: [KnownShard; 4] = [shard(2, 5, 0), shard(2, 5, 7), shard(2, 5, 8), shard(3, 5, 9)];

/// A data or WAL directory.
#[derive(Debug, Clone, Copy)]
struct Directory {
    /// The shard of the directory's history, if that has allocated the id.
    shard: Option<KnownShard>,
    has_points: bool,
    has_copy: bool,
}

impl Directory {
    fn all() -> Vec<Self> {
        let mut all =
            Vec::from([false, true].map(|has_copy| Self { shard: None, has_points: false, has_copy }));
        for (shard, has_points) in RIVALS.into_iter().flat_map(|it| [(it, false), (it, true)]) {
            all.push(Self { shard: Some(shard), has_points, has_copy: true });
            if shard.fingerprint == 0 {
                all.push(Self { shard: Some(shard), has_points, has_copy: false });
            }
        }
        all
    }

    fn stored(self) -> Option<KnownShard> {
        self.shard.filter(|_| self.has_points)
    }
}

fn metadata(live: Option<KnownShard>) -> Arc<ClusterMeta> {
    let mut meta = ClusterMeta::default();
    let command = Command::CreateDatabase { name: "db".into(), spec: None, autocreate: true };
    assert!(apply(&mut meta, &command).is_ok());
    if let Some(KnownShard { shard, group: id, fingerprint }) = live {
        let shards = vec![ShardInfo { id: shard, epoch: 0, owners: Vec::new() }];
        let (start, end, (deleted_at, type_authority, last_delete)) = (0, 1, Default::default());
        let group =
            ShardGroupInfo { id, start, end, deleted_at, type_authority, shards, last_delete, fingerprint };
        let database = Arc::make_mut(&mut meta.databases[0]);
        Arc::make_mut(&mut database.retention_policies[0]).shard_groups.insert(Arc::new(group));
        (meta.last_shard_group_id, meta.last_shard_id) = (id.0, shard.0);
    }
    Arc::new(meta)
}

async fn disk_with(data: Directory, wal: Directory) -> Result<SimDisk> {
    let disk = SimDisk::new(1);
    disk.create_dir_all(&format!("wal/{WAL_LABEL_PREFIX}1")).await?;
    for (dir, it) in DIRS.into_iter().zip([data, wal]).filter(|(_, it)| it.has_copy) {
        let options = JournalOptions::without_preallocation();
        let (journal, _) = Journal::open(disk.clone(), dir, options, |_, _| Ok(())).await?;
        for record in encode_records(0, it.shard.as_slice()) {
            journal.append(&record).await?;
        }
        journal.close().await?;
    }
    if let Some(KnownShard { shard, group, .. }) = data.stored() {
        disk.create_dir_all(&format!("data/{group}/{shard}/manifest")).await?;
    }
    if let Some(KnownShard { shard, group, .. }) = wal.stored() {
        let (log, _) = WalReplay::open(disk.clone(), 0, WalOptions::default()).await?.finish(0).await?;
        log.append(&[Entry::Write { shard, group, batch: b"rows" }]).await?;
    }
    Ok(disk)
}

fn is_accepted(record: &Record, meta: &ClusterMeta) -> bool {
    record.contested.is_empty() && displaced(&record.shards, meta).is_empty()
}

/// Calls `check` with each combination of directories and metadata.
fn for_each_combination(check: impl Fn([Directory; 2], Option<KnownShard>, &Record, bool)) -> Result<()> {
    for data in Directory::all() {
        for wal in Directory::all() {
            let disk = block_on(disk_with(data, wal))?;
            for live in RIVALS.map(Some).into_iter().chain([None]) {
                let meta = metadata(live);
                let record = block_on(read(&disk, &meta));
                check([data, wal], live, &record, is_accepted(&record, &meta));
            }
        }
    }
    Ok(())
}

#[test]
fn accepted_directories_use_an_id_for_one_shard_and_record_it() -> Result<()> {
    for_each_combination(|dirs, live, record, is_accepted| {
        let stored = Vec::from_iter(dirs.into_iter().filter_map(Directory::stored));
        let meanings = BTreeSet::from_iter(stored.iter().chain(&live).chain(&record.shards));
        let is_recorded = stored.iter().all(|it| record.shards.contains(it));
        assert!(!is_accepted || meanings.len() <= 1 && is_recorded, "{dirs:?}, {live:?}: {record:?}");
    })
}

#[test]
fn files_and_rows_of_different_shards_are_contested() -> Result<()> {
    for_each_combination(|[data, wal], live, record, _| {
        if let (Some(files), Some(rows)) = (data.stored(), wal.stored()) {
            let is_contested = record.contested.contains(&files.group);
            assert_eq!(is_contested, files != rows, "{data:?}, {wal:?}, {live:?}: {record:?}");
        }
    })
}

#[test]
fn directories_of_one_history_are_accepted() -> Result<()> {
    for_each_combination(|dirs, live, record, is_accepted| {
        let meanings = BTreeSet::from_iter(dirs.iter().filter_map(|it| it.shard).chain(live));
        assert!(is_accepted || meanings.len() > 1, "{dirs:?}, {live:?}: {record:?}");
    })
}

#[test]
fn deleted_copy_is_named_and_an_empty_directory_replaces_it() -> Result<()> {
    let (shard, meta) = (Some(RIVALS[1]), metadata(Some(RIVALS[1])));
    for missing in DIRS {
        let [data, wal] = DIRS.map(|dir| Directory { shard, has_points: true, has_copy: dir != missing });
        let disk = block_on(disk_with(data, wal))?;
        assert_eq!(block_on(read(&disk, &meta)).missing_copies, [missing]);
        block_on(disk.create_dir_all(missing))?;
        assert!(is_accepted(&block_on(read(&disk, &meta)), &meta));
    }
    Ok(())
}

#[test]
fn field_types_of_an_earlier_release_are_not_used_for_a_newer_group() -> Result<()> {
    let old = Directory { shard: None, has_points: false, has_copy: false };
    let disk = block_on(disk_with(old, old))?;
    block_on(disk.create_dir_all("data/2/fields"))?;
    for (live, expected) in [(RIVALS[0], true), (RIVALS[1], false)] {
        let meta = metadata(Some(live));
        assert_eq!(is_accepted(&block_on(read(&disk, &meta)), &meta), expected);
    }
    Ok(())
}

#[test]
fn wal_that_was_moved_without_its_label_and_copy_is_accepted() -> Result<()> {
    let (shard, meta) = (Some(RIVALS[1]), metadata(Some(RIVALS[1])));
    let [data, wal] = [true, false].map(|has_copy| Directory { shard, has_points: true, has_copy });
    let disk = block_on(disk_with(data, wal))?;
    block_on(disk.remove_dir(&format!("wal/{WAL_LABEL_PREFIX}1")))?;
    assert!(is_accepted(&block_on(read(&disk, &meta)), &meta));
    Ok(())
}

#[test]
fn renumbered_copies_of_an_earlier_releases_shard_are_not_recorded() -> Result<()> {
    let old = Directory { shard: Some(RIVALS[0]), has_points: true, has_copy: false };
    let disk = block_on(disk_with(old, old))?;
    for dir in ["data/99/5", "data/2/600", "data/20270108120000/20270108120000"] {
        block_on(disk.create_dir_all(&format!("{dir}/manifest")))?;
    }
    assert_eq!(block_on(read(&disk, &metadata(old.shard))).shards, RIVALS[..1]);
    Ok(())
}
