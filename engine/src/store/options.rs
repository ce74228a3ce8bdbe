//! The settings and callbacks with which a store is opened.
//!
//! The *field type authority* is the core that decides a shard group's field types.

use std::rc::Rc;

use super::commit::pause::CommitPacer;
use crate::codec::Format;
use crate::data::{ShardGroupId, ShardRef};
use crate::journal::{JournalOptions, Progress};
use crate::pool::PoolLimits;
use crate::wal::WalOptions;

/// The current location of a shard that a WAL entry refers to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Placement {
    /// On this core.
    Here,
    /// On another core of this node.
    Elsewhere,
    /// The shard was dropped or moved to another node.
    Gone,
    /// This node's cluster metadata may be too old to place the shard here. Its rows are written to files,
    /// where its future owner will find them.
    Unknown,
}

/// Options for [`Store::open`](super::Store::open).
pub struct StoreOptions {
    /// The WAL that this core writes, stored in `wal/<wal id>`. Must be unique among the node's stores.
    pub wal_id: u64,
    /// The WALs that this core replays at startup: its own, and any left by cores that no longer exist.
    pub wal_ids_replayed: Vec<u64>,
    /// The shards that this core owns. Their directories are read on first use.
    pub shards: Vec<ShardRef>,
    /// Locates the shard of a WAL entry during replay.
    pub placement: Rc<dyn Fn(ShardRef) -> Placement>,
    /// Returns whether this core is the field type authority for a shard group.
    pub is_type_authority: Rc<dyn Fn(ShardGroupId) -> bool>,
    pub pools: PoolLimits,
    /// A snapshot starts when the core's caches exceed this size, which is the node's limit divided by the
    /// number of cores.
    pub cache_snapshot_bytes: u64,
    /// A shard is snapshotted after this long without writes, or sooner if it has a lot of cached data.
    pub cache_cold_ns: u64,
    /// A shard is fully compacted after this long without writes if at least an eighth of its data is not
    /// fully compacted yet. A shard with a lot of such data is compacted sooner.
    pub full_cold_ns: u64,
    /// Size limit of the unreleased WAL records. Near the limit, the shard with unflushed entries in the
    /// oldest segment is snapshotted.
    pub wal_bytes_max: u64,
    /// Size of a WAL segment.
    pub wal_segment_bytes: u64,
    /// Allows pauses between group commits, so that more writes share a sync.
    pub commit_pacer: Option<Rc<dyn CommitPacer>>,
    /// Called with the WAL ID and the replay progress after each record.
    pub on_replay: Rc<dyn Fn(u64, Progress)>,
    /// The format of new files, until [`Store::set_file_format`](super::Store::set_file_format) changes it.
    pub file_format: Format,
    /// Whether full compactions use the slower codec that compresses better.
    pub cold_codec: bool,
    /// Maximum number of files open for reading. Other files are closed and reopened on demand.
    pub files_open_max: usize,
    /// Time between the end of one scrub (a pass that rereads all files to detect corruption) and the start
    /// of the next. Zero disables scrubbing.
    pub scrub_interval_ns: u64,
    /// The node's ID if it has peers, whose writes may arrive late or out of order. See
    /// [`Store::enable_replication`](super::Store::enable_replication).
    pub cluster_node: Option<u64>,
}

impl StoreOptions {
    /// Returns the defaults for a core with `bytes` of memory that writes WAL `wal_id` and owns every shard.
    pub fn new(wal_id: u64, bytes: u64) -> Self {
        Self {
            wal_id,
            wal_ids_replayed: vec![wal_id],
            shards: Vec::new(),
            placement: Rc::new(|_| Placement::Here),
            is_type_authority: Rc::new(|_| true),
            pools: PoolLimits::split(bytes),
            cache_snapshot_bytes: 25 << 20,
            cache_cold_ns: 600 * 1_000_000_000,
            full_cold_ns: 4 * 3600 * 1_000_000_000,
            wal_bytes_max: 256 << 20,
            wal_segment_bytes: JournalOptions::preallocated().segment_bytes,
            commit_pacer: None,
            on_replay: Rc::new(|_, _| {}),
            file_format: Format::Extended,
            cold_codec: false,
            files_open_max: 1024,
            scrub_interval_ns: 0,
            cluster_node: None,
        }
    }

    /// Returns the options for every WAL that this core writes or replays.
    pub(super) fn wal(&self) -> WalOptions {
        let defaults = JournalOptions::preallocated();
        let segments_free_min = defaults.free_bytes_min / defaults.segment_bytes;
        let journal = JournalOptions {
            segment_bytes: self.wal_segment_bytes,
            free_bytes_min: segments_free_min * self.wal_segment_bytes,
            ..defaults
        };
        WalOptions { journal, live_bytes_max: self.wal_bytes_max }
    }
}
