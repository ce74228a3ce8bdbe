//! How a core's store divides its memory.

use tidemark_memory::Pool;

/// Limits of a core's pools, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PoolLimits {
    /// Batches waiting for the WAL, and the cache's rows.
    pub write_bytes: u64,
    /// The in-memory series index: series keys, their hash table, field lists and field types.
    pub index_bytes: u64,
    /// Cached TSM blocks and key pages.
    pub block_cache_bytes: u64,
    /// The core's contribution to the node's query pool.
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
