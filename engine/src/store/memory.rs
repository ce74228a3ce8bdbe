//! Charges the shards' caches to the memory pools.
//!
//! A snapshot starts when the indexes have three quarters of their pool. With long keys and few rows that can
//! be after every scrape, while the write pool is almost empty. So the indexes borrow what they have beyond
//! that mark from the write pool, for as long as it lends. They repay as they shrink.

use super::Store;
use crate::disk::Disk;
use crate::pool::Pools;
use crate::shard::{CacheSize, Shard};

impl<D: Disk> Store<D> {
    /// Returns the core's memory pools.
    pub fn pools(&self) -> &Pools {
        &self.0.pools
    }

    /// Returns whether writes must wait for a snapshot. Field types do not count, because it frees none.
    pub(super) fn is_index_full(&self) -> bool {
        self.0.cached_index.borrow().bytes() >= self.0.pools.index.limit()
    }

    /// Returns whether the index pool calls for a snapshot.
    pub(super) fn is_index_nearly_full(&self) -> bool {
        self.0.cached_index.borrow().bytes() > self.index_mark()
    }

    /// Returns what the indexes may use of their pool without a snapshot. Field types share the pool, but
    /// always leave them half.
    fn index_mark(&self) -> u64 {
        let pool = &self.0.pools.index;
        let field_types = pool.used() - self.0.cached_index.borrow().bytes();
        (pool.limit() / 4 * 3).saturating_sub(field_types).max(pool.limit() / 2)
    }

    /// Returns the part of the write pool that is not lent to the indexes.
    pub(super) fn row_capacity(&self) -> u64 {
        self.0.pools.write.limit() - self.0.index_loan.borrow().bytes()
    }

    /// Takes back the indexes' loan. If their own pool is then full, writes wait until a snapshot drops them.
    pub(super) fn recall_index_loan(&self) {
        self.set_index_loan(0);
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
        let wanted = inner.cache_size.get().index_bytes.saturating_sub(self.index_mark());
        let held = inner.index_loan.borrow().bytes();
        // Writes that wait for memory have the first claim on it.
        let is_granted = wanted <= held
            || inner.commit.capacity_waiters.get() == 0
                && inner.pools.write.try_lend(wanted - held).is_some();
        self.set_index_loan(if is_granted { wanted } else { held });
    }

    fn set_index_loan(&self, bytes: u64) {
        self.0.index_loan.borrow_mut().set(bytes);
        self.0.cached_index.borrow_mut().set(self.0.cache_size.get().index_bytes - bytes);
    }
}
