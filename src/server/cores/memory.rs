//! Divides a core's part of the memory budget.
//!
//! The store and the write requests fill up under ordinary load, and together equal the budget. Every other
//! limit is overcommitted: it is reached only under one kind of overload or failure. If several
//! coincide, [`tidemark_runtime::allocator::is_exhausted`] sheds requests.
//!
//! The [fixed costs](FIXED_BYTES_MAX) are outside the budget, so a server that does not have them loses
//! nothing to them.

use tidemark_engine::disk::BLOCK_BYTES;
use tidemark_engine::pool::PoolLimits;
use tidemark_memory::Overdraft;
use tidemark_meta::{TOKEN_NAME_BYTES_MAX, TOKENS_MAX, TokenInfo};

const MIB: u64 = 1 << 20;

/// The size of each of a node's two log queues: about 10,000 lines. Logging starts before there is a budget.
pub(crate) const LOG_QUEUE_BYTES: u64 = 4 * MIB;

/// The extra room for audit lines in the queue of the server's log: about 3,000 lines.
pub(crate) const AUDIT_HEADROOM_BYTES: u64 = LOG_QUEUE_BYTES / 4;

/// The most that a token takes. 64 bytes cover its reference counts, and its entries in a list and an index.
/// All cores and all versions of the metadata share one copy.
const TOKEN_BYTES_MAX: u64 = (size_of::<TokenInfo>() + TOKEN_NAME_BYTES_MAX + 64) as u64;

/// A core's usage counters for 10,000 active users, at about 200 bytes each with the table's spare room.
/// Like the users themselves, they have no limit.
const USAGE_COUNTER_BYTES: u64 = 2 * MIB;

/// What a node with one core can hold outside all pools. Another core adds only its usage counters.
pub(crate) const FIXED_BYTES_MAX: u64 =
    2 * LOG_QUEUE_BYTES + AUDIT_HEADROOM_BYTES + TOKENS_MAX as u64 * TOKEN_BYTES_MAX + USAGE_COUNTER_BYTES;

/// The memory limits of one core, in bytes unless noted.
#[derive(Debug, Clone, Copy)]
pub(crate) struct MemoryShares {
    /// The engine's pools and the core's part of the query pool. See [`PoolLimits::split`].
    pub store: u64,
    /// The bodies of writes, and the buffers that they are parsed into. Also the allowance of one write.
    pub writes: u64,
    /// The part of `writes` that is for bodies.
    pub write_bodies: u64,

    pub query_requests: u64,
    pub anonymous_requests: u64,
    /// Connections and listeners.
    pub connections: u64,
    /// The queues of plain subscriptions.
    pub subscriptions: u64,
    /// The core's part of the node's lines that wait for the disk of a durable subscription.
    pub outboxes: u64,
    /// The caches and requests of the durable queues that the core serves.
    pub durable_queues: u64,
    /// The size of one shard group's field types at which clients can add no more. Each core has a copy.
    pub group_names: u64,
    pub schema_cache: u64,
    /// The number of statements with statistics, at up to 6 KiB each.
    pub statements: usize,
    pub rejects: u64,
    /// The core's part of the node's filters for measurements that a series limit has stopped.
    pub known_series: u64,

    /// Requests from other nodes.
    pub rpc_requests: u64,
    /// The core's part of the node's buffer for a snapshot of the metadata. Installing a snapshot briefly
    /// takes about four times its size.
    pub meta_snapshot: u64,
    /// Batches on their way to their owners, and the copies that are sent.
    pub deliveries: u64,
    pub pending_hints: u64,
    /// A replay of hints holds one segment and one request.
    pub hint_segment: u64,
    /// The number of concurrent replays.
    pub hint_replays: usize,
    /// The number of batch hashes in the retry filter, at up to 18 bytes each.
    pub retry_hashes: usize,
    /// A shard transfer holds two chunks.
    pub transfer_chunk: u64,

    /// Requests in flight to one other core. They are moved, so their memory is part of another share.
    pub mailbox: u64,
}

/// Lets one request be as large as if the node had a single core with all of its memory.
#[derive(Clone)]
pub(crate) struct Overdrafts {
    pub writes: Overdraft,
    pub queries: Overdraft,
}

impl Overdrafts {
    pub(super) fn new(cores: usize, shares: &MemoryShares) -> Self {
        let of_other_cores = |allowance| Overdraft::new((cores as u64 - 1) * allowance);
        Self { writes: of_other_cores(shares.writes), queries: of_other_cores(shares.query_allowance()) }
    }
}

impl MemoryShares {
    /// Divides `bytes`. A queue or cache stops growing at the size beyond which it gains nothing.
    pub(crate) fn of_core(bytes: u64) -> Self {
        let (writes, block) = (bytes / 4, BLOCK_BYTES as u64);
        Self {
            store: bytes - writes,
            writes,
            write_bodies: writes - writes / 4,
            query_requests: bytes / 8,
            anonymous_requests: bytes / 32,
            connections: bytes / 8,
            subscriptions: bytes / 8,
            outboxes: bytes / 8,
            durable_queues: bytes / 8,
            group_names: bytes / 2,
            // The largest entry has 1 MiB.
            schema_cache: (bytes / 48).min(4 * MIB),
            rejects: (bytes / 64).min(4 * MIB),
            known_series: bytes / 32,
            statements: (2 * (bytes / MIB)).min(500) as usize,
            rpc_requests: bytes / 8,
            meta_snapshot: bytes / 4,
            deliveries: bytes / 16 * 3,
            pending_hints: (bytes / 32).min(32 * MIB),
            hint_segment: (bytes / 64).min(4 * MIB).next_multiple_of(block),
            hint_replays: (bytes / (20 * MIB)).max(1) as usize,
            retry_hashes: (bytes / 8192).min(1 << 16) as usize,
            transfer_chunk: (bytes / 256).min(MIB).next_multiple_of(block),
            mailbox: (bytes / 8).min(32 * MIB),
        }
    }

    /// Returns the part of `query_requests` that one request may take.
    pub(crate) fn query_allowance(&self) -> u64 {
        self.query_requests / 4 * 3
    }

    /// Returns the core's part of the node's query pool.
    pub(super) fn queries(&self) -> u64 {
        PoolLimits::split(self.store).query_bytes
    }
}
