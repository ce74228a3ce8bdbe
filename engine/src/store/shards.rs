//! Gives access to the store's shards and charges their caches to the memory pools.

use std::rc::Rc;

use super::Store;
use crate::data::ShardRef;
use crate::disk::Disk;
use crate::error::Result;
use crate::pool::Pools;
use crate::shard::{CacheSize, Shard, ShardReadView};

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

    /// Returns the core's memory pools.
    pub fn pools(&self) -> &Pools {
        &self.0.pools
    }

    /// Returns whether writes must wait for a snapshot. Field types do not count, because it frees none.
    pub(super) fn is_index_full(&self) -> bool {
        self.0.cache_size.get().index_bytes >= self.0.pools.index.limit()
    }

    /// Returns whether the index pool calls for a snapshot. Active series may always use half of the pool.
    pub(super) fn is_index_nearly_full(&self) -> bool {
        let pool = &self.0.pools.index;
        pool.used() >= pool.limit() / 4 * 3 && self.0.cache_size.get().index_bytes >= pool.limit() / 2
    }

    /// Updates the pool accounting to match the shard's current cache size.
    pub(super) fn charge(&self, shard: &Shard<D>) {
        self.set_charged_size(shard, shard.cache_size());
    }

    pub(super) fn uncharge(&self, shard: &Shard<D>) {
        self.set_charged_size(shard, CacheSize::default());
    }

    fn set_charged_size(&self, shard: &Shard<D>, current: CacheSize) {
        let previous = shard.charged_size.replace(current);
        let inner = &*self.0;
        let total = inner.cache_size.get();
        inner.cache_size.set(CacheSize {
            rows: total.rows + current.rows - previous.rows,
            series: total.series + current.series - previous.series,
            row_bytes: total.row_bytes + current.row_bytes - previous.row_bytes,
            index_bytes: total.index_bytes + current.index_bytes - previous.index_bytes,
        });
        inner.cached_rows.borrow_mut().set(inner.cache_size.get().row_bytes);
        inner.cached_index.borrow_mut().set(inner.cache_size.get().index_bytes);
    }
}
