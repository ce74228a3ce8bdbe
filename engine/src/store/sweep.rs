//! Removes the directories of dropped shards at startup.
//!
//! Such a directory remains if power is lost between dropping a shard and removing its files. A shard group's
//! field types remain until the first startup after its last shard is gone.
//!
//! A directory is removed only if the cluster metadata has allocated its ID and no longer lists it as live.
//! Lost or outdated metadata therefore never causes data to be deleted. Files that the engine did not create
//! are left in place, along with their directory.

use hashbrown::HashMap;

use super::Store;
use super::replay::FOLDERS_AT_ONCE;
use crate::disk::{DirEntry, Disk, Removed, remove_own_files};
use crate::error::{Error, Result};
use crate::journal::remove_journal;
use crate::model::{ShardGroupId, ShardId};
use crate::shard::remove_directory;
use crate::task::join::together;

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
pub struct Swept {
    /// The shard and shard group directories that were removed.
    pub removed: Vec<String>,
    /// Directories whose IDs the cluster metadata never allocated. They are left alone.
    pub unknown: Vec<String>,
    /// Directories that remain because they contain files that the engine did not create.
    pub foreign: Vec<String>,
    /// Errors from directories that could not be removed. The next startup tries again.
    pub failed: Vec<Error>,
}

impl Swept {
    fn note(&mut self, folder: String, outcome: Result<Removed>) {
        match outcome {
            Ok(Removed::Entirely) => self.removed.push(folder),
            Ok(Removed::ExceptForeignFiles) => self.foreign.push(folder),
            Err(error) => self.failed.push(error),
        }
    }
}

impl<D: Disk> Store<D> {
    /// Removes the remains of dropped shards in the groups for which this core is the field type authority.
    /// Call this only before the first write.
    pub async fn sweep(&self, live: &LiveShards) -> Result<Swept> {
        let inner = &*self.0;
        let mut swept = Swept::default();
        let mut kept = Vec::new();
        for entry in inner.disk.list("data").await? {
            // The engine names its directories with plain numbers. Ignore everything else.
            let Some(group) = number_of(&entry.name).filter(|_| entry.is_dir).map(ShardGroupId) else {
                continue;
            };
            if !(inner.options.is_registrar)(group) {
                continue;
            }
            let folder = format!("data/{}", entry.name);
            if group > live.last_group {
                swept.unknown.push(folder);
                continue;
            }
            let Some(shards) = live.groups.get(&group).filter(|shards| !shards.is_empty()) else {
                let outcome = self.remove_group(&folder, live.last_shard).await;
                swept.note(folder, outcome);
                continue;
            };
            kept.push((folder, shards));
        }
        for groups in kept.chunks(FOLDERS_AT_ONCE) {
            let listing = groups.iter().map(|(folder, _)| inner.disk.list(folder));
            for ((folder, shards), entries) in groups.iter().zip(together(listing.collect()).await) {
                self.sweep_group(folder, &entries?, shards, live.last_shard, &mut swept).await?;
            }
        }
        Ok(swept)
    }

    /// Removes a group that has no live shard.
    async fn remove_group(&self, folder: &str, last_shard: ShardId) -> Result<Removed> {
        let disk = &self.0.disk;
        for entry in disk.list(folder).await?.iter().filter(|entry| entry.is_dir) {
            let path = format!("{folder}/{}", entry.name);
            if entry.name == "fields" {
                remove_journal(disk, &path).await?;
            } else if number_of(&entry.name).is_some_and(|shard| ShardId(shard) <= last_shard) {
                remove_directory(disk, &path).await?;
            }
        }
        remove_own_files(disk, folder, |_| false).await
    }

    /// Removes the directories in a shard group that do not belong to the live `shards`.
    async fn sweep_group(
        &self,
        folder: &str,
        entries: &[DirEntry],
        shards: &[ShardId],
        last_shard: ShardId,
        swept: &mut Swept,
    ) -> Result<()> {
        for entry in entries {
            let Some(shard) = number_of(&entry.name).filter(|_| entry.is_dir).map(ShardId) else {
                continue;
            };
            let folder = format!("{folder}/{}", entry.name);
            if shard > last_shard {
                swept.unknown.push(folder);
            } else if !shards.contains(&shard) {
                let outcome = remove_directory(&self.0.disk, &folder).await;
                swept.note(folder, outcome);
            }
        }
        Ok(())
    }

    /// Returns whether any shard group directory exists.
    pub async fn has_data(&self) -> Result<bool> {
        let entries = self.0.disk.list("data").await?;
        Ok(entries.iter().any(|entry| entry.is_dir && number_of(&entry.name).is_some()))
    }
}

/// Parses a directory name as an ID. Accepts only the canonical decimal form that this crate writes.
fn number_of(name: &str) -> Option<u64> {
    name.parse().ok().filter(|number: &u64| number.to_string() == name)
}

#[cfg(all(test, feature = "sim"))]
mod tests {
    use futures_lite::future::block_on;

    use super::*;
    use crate::disk::sim::SimDisk;
    use crate::store::StoreOptions;

    #[test]
    fn only_what_the_catalogue_gave_out_and_lists_no_more_is_removed() {
        block_on(async {
            let disk = SimDisk::new(1);
            for folder in
                ["1/fields", "1/10", "1/11", "2/fields", "2/20", "9/fields", "9/90", "1/99", "note", "007"]
            {
                disk.create_dir_all(&format!("data/{folder}")).await.unwrap();
            }
            let (store, _) = Store::open(disk.clone(), StoreOptions::new(0, 64 << 20)).await.unwrap();
            let mut live =
                LiveShards { last_group: ShardGroupId(5), last_shard: ShardId(30), ..LiveShards::default() };
            live.groups.insert(ShardGroupId(1), vec![ShardId(10)]);
            let swept = store.sweep(&live).await.unwrap();
            assert_eq!(swept.removed, ["data/2", "data/1/11"]);
            assert_eq!(swept.unknown, ["data/9", "data/1/99"]);
            let names = |folder| {
                let disk = disk.clone();
                async move {
                    let entries = disk.list(folder).await.unwrap();
                    entries.into_iter().map(|entry| entry.name).collect::<Vec<_>>()
                }
            };
            assert_eq!(names("data").await, ["007", "1", "9", "note"]);
            assert_eq!(names("data/1").await, ["10", "99", "fields"]);
            assert_eq!(store.sweep(&live).await.unwrap().removed, [""; 0], "a second sweep finds nothing");
        });
    }
}
