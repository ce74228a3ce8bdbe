//! Removes what remains of shards and shard groups that the cluster metadata has deleted for good.
//!
//! All cores share a group's directory. The group's field type authority removes it, after every core has
//! closed the group's shards and removed their files. Nothing can create a file in it by then.

use super::Store;
use crate::data::{ShardGroupId, ShardId, ShardRef};
use crate::disk::{Disk, remove_engine_files};
use crate::error::Result;
use crate::index::type_authority::journal_dir;
use crate::journal::remove_journal;
use crate::shard::remove_directory;

impl<D: Disk> Store<D> {
    /// Forgets the field types of a deleted group, and refuses new ones. Call this on every core.
    pub async fn close_group(&self, group: ShardGroupId) -> Result<()> {
        self.stop_on_write_error(self.0.type_authority.drop_group(group).await)
    }

    /// Returns the groups whose field type journals this core has open.
    pub fn open_groups(&self) -> Vec<ShardGroupId> {
        self.0.type_authority.open_groups()
    }

    /// Returns the dropped shards whose files this core has yet to remove.
    pub fn unremoved_shards(&self) -> Vec<ShardId> {
        self.0.unremoved_shards.borrow().iter().copied().collect()
    }

    /// Forgets a deleted shard. Call this on every core, once all have removed its files.
    pub async fn purge_shard(&self, ShardRef { shard, group }: ShardRef) -> Result<()> {
        let inner = &*self.0;
        if let Some(log) = inner.change_log.get() {
            log.forget(shard);
        }
        // WAL replay may have written files for a shard that no core has opened since.
        let directory = format!("data/{group}/{shard}");
        self.remove_as_authority(group, remove_directory(&inner.disk, &directory)).await
    }

    /// Removes a group's directory if it is closed and has no other files. Purge the shards first.
    pub async fn purge_group(&self, group: ShardGroupId) -> Result<()> {
        if !self.0.fields.borrow().is_dropped(group) {
            return Ok(());
        }
        let removal = async {
            remove_journal(&self.0.disk, &journal_dir(group)).await?;
            remove_engine_files(&self.0.disk, &format!("data/{group}"), |_| false).await
        };
        self.remove_as_authority(group, removal).await
    }

    async fn remove_as_authority<T>(
        &self,
        group: ShardGroupId,
        removal: impl Future<Output = Result<T>>,
    ) -> Result<()> {
        let inner = &*self.0;
        if !(inner.options.is_type_authority)(group) {
            return Ok(());
        }
        let _guard = inner.shard_files_lock.lock().await;
        // The next startup sweeps what a stopped store leaves.
        if inner.is_closing.get() || self.read_only_error().is_some() {
            return Ok(());
        }
        self.stop_on_write_error(removal.await.map(drop))
    }
}
