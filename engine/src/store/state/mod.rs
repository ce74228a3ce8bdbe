//! The [`Store`] handle and the state behind it.
//!
//! Commit, replay and background work each define their state in their own `state` module. Child modules
//! here hold the state of the `store` module of the same name. No state module imports logic.
//!
//! The *field type authority* is the core that decides a shard group's field types.

pub(super) mod export;
pub(super) mod removal;
pub(super) mod scrub;

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;

use hashbrown::HashSet;

use super::StoreOptions;
use super::background::state::RunningCompaction;
use super::commit::state::PendingCommit;
use super::replay::state::{OrphanWal, ReplayedWal, UnappliedWrites};
use crate::compact::file::ShardFile;
use crate::disk::Disk;
use crate::error::Error;
use crate::index::fields::FieldTypes;
use crate::index::type_authority::{CorruptionLog, FieldTypeAuthority};
use crate::model::{ShardId, Version};
use crate::pool::Pools;
use crate::shard::work_list::WorkList;
use crate::shard::{CacheSize, ChangeLog, Shard};
use crate::stats::Stats;
use crate::task::{LocalMutex, Signal, YieldBudget};
use crate::tsm::BlockCache;
use crate::wal::Wal;
use export::Export;
use removal::Removals;
use scrub::ScrubState;

/// One core's store.
pub struct Store<D: Disk>(pub(super) Rc<Inner<D>>);

impl<D: Disk> Clone for Store<D> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

pub(super) struct Inner<D: Disk> {
    pub disk: D,
    pub options: StoreOptions,
    pub pools: Pools,
    pub block_cache: Rc<BlockCache>,
    /// Set during startup, after this core's WAL has been read.
    pub wal: OnceCell<Wal<D>>,
    /// An ordered map keeps per-shard work deterministic for a given simulation seed.
    pub shards: RefCell<BTreeMap<ShardId, Rc<Shard<D>>>>,
    /// Shards dropped since startup. In-flight writes must not recreate them.
    pub dropped_shards: RefCell<HashSet<ShardId>>,
    /// The dropped shards that may still have files.
    pub unremoved_shards: RefCell<HashSet<ShardId>>,
    /// This core's copy of the field types.
    pub fields: Rc<RefCell<FieldTypes>>,
    pub field_corruptions: CorruptionLog,
    pub type_authority: FieldTypeAuthority<D>,
    /// Writes and deletes waiting to be appended to the WAL, in arrival order.
    pub queue: RefCell<VecDeque<PendingCommit>>,
    /// Raised when an operation is added to `queue`, and on close.
    pub queued: Signal,
    /// True while the commit loop holds requests that it has not completed.
    pub is_committing: Cell<bool>,
    /// Raised after each group commit, whether or not it succeeded.
    pub committed: Signal,
    /// The sequence number and lowest version of the WAL record that is being applied to the caches. The
    /// record may be partly applied.
    pub applying: Cell<Option<(u64, Option<Version>)>>,
    pub unapplied: RefCell<UnappliedWrites>,
    /// Raised when all unapplied writes have reached the caches.
    pub wal_replayed: Signal,
    /// Held by snapshots, compactions, imports and deletes while they change a shard's files or flush its
    /// cache.
    pub shard_files_lock: LocalMutex,
    pub compaction: RefCell<Option<RunningCompaction<D>>>,
    /// True while the background task has taken the value out of `compaction` to work on it.
    pub is_compacting: Cell<bool>,
    pub scrubbing: RefCell<ScrubState<D>>,
    /// Files that no manifest lists any more. They are removed once their last reader is gone.
    pub replaced_files: RefCell<Vec<Rc<ShardFile<D>>>>,
    pub removals: Removals<D>,
    /// Files pinned by exports in progress.
    pub exports: RefCell<Vec<Export<D>>>,
    /// The shard and sequence number of each entry in this core's WAL whose shard is gone. Used only during
    /// replay.
    pub obsolete_entries: RefCell<Vec<(ShardId, u64)>>,
    /// WALs of cores that no longer exist, replayed but not yet emptied.
    pub orphan_wals: RefCell<Vec<OrphanWal<D>>>,
    /// Shards that have entries in this core's WAL but are now owned by another core.
    pub foreign_shards: RefCell<Vec<ShardId>>,
    /// Total size of all shard caches.
    pub cache_size: Cell<CacheSize>,
    /// Wakes the background task.
    pub background_signal: Signal,
    pub work_list: Rc<WorkList<D>>,
    /// The count of `background_signal` when the last call to [`Store::background_step`] began.
    pub last_background_signal_count: Cell<u64>,
    /// Raised when memory may have been returned to the write pool or the index pool.
    pub capacity_freed: Signal,
    /// Number of writes waiting for `capacity_freed`.
    pub capacity_waiters: Cell<usize>,
    pub yield_budget: YieldBudget,
    /// The error that made the store read-only.
    pub read_only_error: OnceCell<Error>,
    /// Raised when a write or sync has failed.
    pub became_read_only: Signal,
    /// Set when closing begins. New writes are rejected from then on.
    pub is_closing: Cell<bool>,
    /// Set when closing has finished. All work stops.
    pub is_closed: Cell<bool>,
    /// The latest time that a caller passed to a write, a delete or [`Store::background_step`]. The store
    /// never reads a clock itself.
    pub latest_time_ns: Cell<u64>,
    /// Set if the node has peers.
    pub change_log: OnceCell<Rc<ChangeLog>>,
    /// See [`Store::raise_fence`].
    pub fence: Cell<u64>,
    /// The lowest version among the operations that the commit loop holds.
    pub committing: Cell<Option<Version>>,
    /// The earliest time for the next search for idle shards and compactions.
    pub next_search_ns: Cell<u64>,
    /// The highest hybrid logical clock timestamp in the WALs replayed at startup.
    pub max_replayed_hlc: Cell<u64>,
    /// Whether a replayed batch came from an earlier release, so that its rows depend on the field types.
    pub has_replayed_unchecked: Cell<bool>,
    /// When this core's WAL was last written.
    pub wal_written_at_ns: Cell<u64>,
    /// One result for each WAL replayed at startup.
    pub replays: RefCell<Vec<ReplayedWal>>,
    /// Incremented whenever series, fields or tag keys may have changed; see [`Store::schema_changes`].
    pub schema_changes: Cell<u64>,
    pub stats: RefCell<Stats>,
}
