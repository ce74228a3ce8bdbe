//! Removes the directories of dropped shards at startup.
//!
//! Such a directory remains if power is lost between dropping a shard and removing its files. Earlier
//! releases also left the field types of every dropped shard group.
//!
//! A directory is removed only if the cluster metadata has allocated its ID and no longer lists it as live.
//! Lost or outdated metadata therefore never causes data to be deleted. Files that the engine did not create
//! are left in place, along with their directory.
//!
//! The *field type authority* is the core that decides a shard group's field types.

use hashbrown::HashMap;

use super::Store;
use super::replay::CONCURRENT_DIR_READS;
use crate::data::{ShardGroupId, ShardId};
use crate::disk::{DirEntry, Disk, RemovalOutcome, remove_engine_files};
use crate::error::{Error, Result};
use crate::journal::remove_journal;
use crate::shard::remove_directory;
use crate::task::join_all;

/// The shards that should exist on this node, according to the cluster metadata.
#[derive(Debug, Clone, Default)]
pub struct LiveShards {
    /// Every live shard group on the node, with its shards on all cores.
    pub groups: HashMap<ShardGroupId, Vec<ShardId>>,
    /// The highest shard group ID and shard ID ever allocated.
    pub last_group: ShardGroupId,
    pub last_shard: ShardId,
}

/// The result of [`Store::sweep`].
#[derive(Debug, Clone, Default, PartialEq)]
pub struct SweepReport {
    /// The shard and shard group directories that were removed.
    pub removed: Vec<String>,
    /// Directories whose IDs the cluster metadata never allocated. They are left alone.
    pub unknown: Vec<String>,
    /// Directories that remain because they contain files that the engine did not create.
    pub foreign: Vec<String>,
    /// Errors from directories that could not be removed. The next startup tries again.
    pub failed: Vec<Error>,
}

impl SweepReport {
    fn record(&mut self, dir: String, outcome: Result<RemovalOutcome>) {
        match outcome {
            Ok(RemovalOutcome::Removed) => self.removed.push(dir),
            Ok(RemovalOutcome::ForeignFilesRemain) => self.foreign.push(dir),
            Err(error) => self.failed.push(error),
        }
    }
}

impl<D: Disk> Store<D> {
    /// Removes the remains of dropped shards in the groups for which this core is the field type authority.
    /// Call this only before the first write.
    pub async fn sweep(&self, live: &LiveShards) -> Result<SweepReport> {
        let inner = &*self.0;
        let mut report = SweepReport::default();
        let mut live_groups = Vec::new();
        for entry in inner.disk.list("data").await? {
            // The engine names its directories with plain numbers. Ignore everything else.
            let Some(group) = parse_id(&entry.name).filter(|_| entry.is_dir).map(ShardGroupId) else {
                continue;
            };
            if !(inner.options.is_type_authority)(group) {
                continue;
            }
            let dir = format!("data/{}", entry.name);
            if group > live.last_group {
                report.unknown.push(dir);
                continue;
            }
            let Some(shards) = live.groups.get(&group).filter(|shards| !shards.is_empty()) else {
                let outcome = self.remove_group(&dir, live.last_shard).await;
                report.record(dir, outcome);
                continue;
            };
            live_groups.push((dir, shards));
        }
        for groups in live_groups.chunks(CONCURRENT_DIR_READS) {
            let listing = groups.iter().map(|(dir, _)| inner.disk.list(dir));
            for ((dir, shards), entries) in groups.iter().zip(join_all(listing.collect()).await) {
                self.sweep_group(dir, &entries?, shards, live.last_shard, &mut report).await;
            }
        }
        Ok(report)
    }

    /// Removes a group that has no live shard.
    async fn remove_group(&self, dir: &str, last_shard: ShardId) -> Result<RemovalOutcome> {
        let disk = &self.0.disk;
        for entry in disk.list(dir).await?.iter().filter(|entry| entry.is_dir) {
            let path = format!("{dir}/{}", entry.name);
            if entry.name == "fields" {
                remove_journal(disk, &path).await?;
            } else if parse_id(&entry.name).is_some_and(|shard| ShardId(shard) <= last_shard) {
                remove_directory(disk, &path).await?;
            }
        }
        remove_engine_files(disk, dir, |_| false).await
    }

    /// Removes the directories in a shard group that do not belong to the live `shards`.
    async fn sweep_group(
        &self,
        dir: &str,
        entries: &[DirEntry],
        shards: &[ShardId],
        last_shard: ShardId,
        report: &mut SweepReport,
    ) {
        for entry in entries {
            let Some(shard) = parse_id(&entry.name).filter(|_| entry.is_dir).map(ShardId) else {
                continue;
            };
            let dir = format!("{dir}/{}", entry.name);
            if shard > last_shard {
                report.unknown.push(dir);
            } else if !shards.contains(&shard) {
                let outcome = remove_directory(&self.0.disk, &dir).await;
                report.record(dir, outcome);
            }
        }
    }

    /// Returns whether any shard group directory exists.
    pub async fn has_data(&self) -> Result<bool> {
        let entries = self.0.disk.list("data").await?;
        Ok(entries.iter().any(|entry| entry.is_dir && parse_id(&entry.name).is_some()))
    }
}

/// Parses a directory name as an ID. Accepts only the canonical decimal form that this crate writes.
fn parse_id(name: &str) -> Option<u64> {
    name.parse().ok().filter(|number: &u64| number.to_string() == name)
}

#[cfg(all(test, feature = "sim"))]
mod tests {
    use futures_lite::future::block_on;

    use super::*;
    use crate::disk::sim::SimDisk;
    use crate::store::StoreOptions;

    #[test]
    fn sweep_removes_only_allocated_ids_that_are_not_live() {
        block_on(async {
            let disk = SimDisk::new(1);
            for dir in
                ["1/fields", "1/10", "1/11", "2/fields", "2/20", "9/fields", "9/90", "1/99", "note", "007"]
            {
                disk.create_dir_all(&format!("data/{dir}")).await.unwrap();
            }
            let (store, _) = Store::open(disk.clone(), StoreOptions::new(0, 64 << 20)).await.unwrap();
            let mut live =
                LiveShards { last_group: ShardGroupId(5), last_shard: ShardId(30), ..LiveShards::default() };
            live.groups.insert(ShardGroupId(1), vec![ShardId(10)]);
            let report = store.sweep(&live).await.unwrap();
            assert_eq!(report.removed, ["data/2", "data/1/11"]);
            assert_eq!(report.unknown, ["data/9", "data/1/99"]);
            let names = |dir| {
                let disk = disk.clone();
                async move {
                    let entries = disk.list(dir).await.unwrap();
                    entries.into_iter().map(|entry| entry.name).collect::<Vec<_>>()
                }
            };
            assert_eq!(names("data").await, ["007", "1", "9", "note"]);
            assert_eq!(names("data/1").await, ["10", "99", "fields"]);
            assert_eq!(store.sweep(&live).await.unwrap().removed, [""; 0], "a second sweep finds nothing");
        });
    }
}
