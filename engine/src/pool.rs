//! Per-core memory accounting.
//!
//! A pool is a byte counter with a limit. Pools do not borrow from each other, and a full pool is a normal
//! outcome (`Error::Full`). Memory whose size is not known in advance, such
//! as the cache's arenas, is charged after allocation, and the limit is checked before the next operation. A
//! pool can therefore exceed its limit by the allocations of one operation, such as inserting a batch.

use std::cell::Cell;
use std::rc::Rc;

use crate::error::{Error, Result};

/// A handle to one of a core's memory pools. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Pool(Rc<State>);

#[derive(Debug)]
struct State {
    name: &'static str,
    max: u64,
    used: Cell<u64>,
    peak: Cell<u64>,
    rejections: Cell<u64>,
}

/// Bytes reserved from a pool. They are released on drop.
#[derive(Debug)]
pub struct Reservation {
    pool: Pool,
    bytes: u64,
}

/// Tracks an object's memory use in a pool. Unlike a [`Reservation`], it may exceed the limit. The bytes are
/// released on drop.
#[derive(Debug)]
pub(crate) struct MemoryCharge(Reservation);

impl MemoryCharge {
    pub(crate) fn new(pool: &Pool) -> Self {
        Self(Reservation { pool: pool.clone(), bytes: 0 })
    }

    /// Sets the charged amount to `bytes`.
    pub(crate) fn set(&mut self, bytes: u64) {
        self.0.pool.charge(bytes);
        self.0.pool.release(self.0.bytes);
        self.0.bytes = bytes;
    }

    pub(crate) fn pool(&self) -> &Pool {
        &self.0.pool
    }
}

impl Pool {
    /// Creates a pool with a limit of `max` bytes. `name` appears in the error when the pool is full.
    pub fn new(name: &'static str, max: u64) -> Self {
        Self(Rc::new(State { name, max, used: Cell::new(0), peak: Cell::new(0), rejections: Cell::new(0) }))
    }

    /// Reserves `bytes`, or returns `Error::Full`.
    pub fn reserve(&self, bytes: u64) -> Result<Reservation> {
        if self.0.used.get().saturating_add(bytes) > self.0.max {
            return Err(self.reject());
        }
        self.charge(bytes);
        Ok(Reservation { pool: self.clone(), bytes })
    }

    /// Accounts for bytes that are already allocated. This may exceed the limit.
    pub(crate) fn charge(&self, bytes: u64) {
        let used = self.0.used.get().saturating_add(bytes);
        self.0.used.set(used);
        self.0.peak.set(self.0.peak.get().max(used));
    }

    /// Releases previously charged bytes.
    pub(crate) fn release(&self, bytes: u64) {
        let used = self.0.used.get();
        debug_assert!(
            bytes <= used,
            "BUG: {}: released {bytes} bytes but only {used} are in use",
            self.0.name
        );
        self.0.used.set(used.saturating_sub(bytes));
    }

    pub(crate) fn used(&self) -> u64 {
        self.0.used.get()
    }

    pub fn max(&self) -> u64 {
        self.0.max
    }

    pub(crate) fn free(&self) -> u64 {
        self.0.max.saturating_sub(self.0.used.get())
    }

    pub fn is_full(&self) -> bool {
        self.0.used.get() >= self.0.max
    }

    /// Returns the peak usage in bytes and the number of rejected reservations.
    pub fn peak_and_rejections(&self) -> (u64, u64) {
        (self.0.peak.get(), self.0.rejections.get())
    }

    /// Returns this pool's `Error::Full` without counting a rejection.
    pub(crate) fn full_error(&self) -> Error {
        Error::Full { what: self.0.name.into() }
    }

    /// Counts a rejection made by the caller and returns this pool's `Error::Full`.
    pub(crate) fn reject(&self) -> Error {
        self.0.rejections.set(self.0.rejections.get() + 1);
        self.full_error()
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.pool.release(self.bytes);
    }
}

/// Limits of a core's pools, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PoolLimits {
    /// Batches waiting for the WAL, and the cache's rows.
    pub write_bytes: u64,
    /// The in-memory series index: series keys, their hash table, field lists and field types.
    pub index_bytes: u64,
    /// Cached TSM blocks and key pages.
    pub block_cache_bytes: u64,
    /// The core's contribution to the node's query pool. See [`crate::account`].
    pub query_bytes: u64,
    /// Buffers for snapshots and compactions.
    pub compaction_bytes: u64,
}

impl PoolLimits {
    /// Divides a core's memory, in 24ths.
    pub fn split(bytes: u64) -> Self {
        let part = bytes / 24;
        Self {
            write_bytes: 9 * part,
            index_bytes: 5 * part,
            block_cache_bytes: 3 * part,
            query_bytes: 5 * part,
            compaction_bytes: 2 * part,
        }
    }
}

/// A core's pools.
#[derive(Debug, Clone)]
pub struct Pools {
    pub write: Pool,
    pub index: Pool,
    pub block_cache: Pool,
    pub compaction: Pool,
}

impl Pools {
    pub(crate) fn new(limits: PoolLimits) -> Self {
        Self {
            write: Pool::new("write pool", limits.write_bytes),
            index: Pool::new("index pool", limits.index_bytes),
            block_cache: Pool::new("block cache", limits.block_cache_bytes),
            compaction: Pool::new("compaction pool", limits.compaction_bytes),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_pool_rejects_until_bytes_are_released() {
        let pool = Pool::new("write pool", 100);
        let reservation = pool.reserve(60).expect("reservation failed");
        assert_eq!(
            pool.reserve(41).expect_err("full pool accepted a reservation"),
            Error::Full { what: "write pool".into() }
        );
        let rest = pool.reserve(40).expect("reservation failed");
        assert!(pool.is_full() && pool.reserve(1).is_err());
        drop(rest);
        assert_eq!(pool.free(), 40);
        drop(reservation);
        assert_eq!((pool.used(), pool.peak_and_rejections()), (0, (100, 2)));
    }
}
