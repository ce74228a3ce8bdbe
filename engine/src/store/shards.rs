//! Gives access to the store's shards, and sets the format of their new files.

use std::rc::Rc;

use super::Store;
use crate::codec::{Encodings, Format};
use crate::data::ShardRef;
use crate::disk::Disk;
use crate::error::Result;
use crate::shard::{Shard, ShardReadView};

impl<D: Disk> Store<D> {
    /// Returns the shard, creating it on first use.
    pub(super) fn shard(&self, shard: ShardRef) -> Rc<Shard<D>> {
        let new = || {
            let shard = Shard::new(shard);
            self.0.change_log.get().into_iter().for_each(|log| shard.enable_replication(log));
            self.0.background.work_list.register(shard)
        };
        self.0.shards.borrow_mut().entry(shard.shard).or_insert_with(new).clone()
    }

    /// Returns a counter that increases whenever series, fields or tag keys may have been added or removed.
    /// Cached schema information is valid while the counter is unchanged.
    pub fn schema_changes(&self) -> u64 {
        self.0.schema_changes.get()
    }

    pub(super) fn record_schema_change(&self) {
        self.0.schema_changes.set(self.0.schema_changes.get() + 1);
    }

    /// Returns read views for scanning `shards`, skipping dropped ones. All of the shards must belong to this
    /// core.
    pub async fn read_views(&self, shards: &[ShardRef]) -> Result<Vec<ShardReadView<D>>> {
        self.wait_for_wal_replay().await?;
        let mut views = Vec::with_capacity(shards.len());
        for shard in shards {
            // A shard missing from `self.0.shards` may still have files, if replay flushed it as
            // `Placement::Unknown`. Load it instead of skipping it.
            if !self.0.dropped_shards.borrow().contains(&shard.shard) {
                views.push(self.shard(*shard).view(&self.0.disk, &self.0.block_cache).await?);
            }
        }
        Ok(views)
    }

    /// Sets the format of new files. Every node that may receive them must be able to read it.
    pub fn set_file_format(&self, format: Format) {
        self.0.file_format.set(format);
    }

    pub(super) fn hot_encodings(&self) -> Encodings {
        Encodings::hot(self.0.file_format.get())
    }
}
