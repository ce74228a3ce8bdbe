//! The [`Store`] handle and the state behind it.
//!
//! Commit, replay and background work each define their state in their own `state` module. Child modules
//! here hold the state of the `store` module of the same name. No state module imports logic.
//!
//! The *field type authority* is the core that decides a shard group's field types.

pub(super) mod export;
pub(super) mod removal;
pub(super) mod scrub;
pub(super) mod space;

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use hashbrown::HashSet;
use tidemark_memory::Reservation;

use super::StoreOptions;
use super::background::state::BackgroundState;
use super::commit::state::CommitState;
use super::replay::state::ReplayState;
use crate::codec::Format;
use crate::compact::file::ShardFile;
use crate::data::{IdSet, ShardId};
use crate::disk::Disk;
use crate::error::Error;
use crate::index::fields::FieldTypes;
use crate::index::type_authority::{CorruptionLog, FieldTypeAuthority};
use crate::pool::Pools;
use crate::shard::{CacheSize, ChangeLog, Shard};
use crate::stats::Stats;
use crate::task::{LocalMutex, Signal, YieldBudget};
use crate::tsm::BlockCache;
use crate::wal::Wal;
use export::Export;
use removal::Removals;
use scrub::ScrubState;
use space::SpaceState;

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
    pub dropped_shards: RefCell<IdSet<ShardId>>,
    /// The dropped shards that may still have files.
    pub unremoved_shards: RefCell<HashSet<ShardId>>,
    /// This core's copy of the field types.
    pub fields: Rc<RefCell<FieldTypes>>,
    pub field_corruptions: CorruptionLog,
    pub type_authority: FieldTypeAuthority<D>,
    pub commit: CommitState,
    pub replay: ReplayState<D>,
    pub background: BackgroundState<D>,
    pub space: SpaceState,
    /// Held by snapshots, compactions, imports and deletes while they change a shard's files or flush its
    /// cache.
    pub shard_files_lock: LocalMutex,
    /// Held by a delete, so that background work waits for at most one before it gets `shard_files_lock`.
    pub delete_lock: LocalMutex,
    pub scrubbing: RefCell<ScrubState<D>>,
    /// The paths of the files in which a reader has found corruption, by shard.
    pub corrupt_files: RefCell<BTreeMap<ShardId, BTreeSet<String>>>,
    /// Files that no manifest lists any more. They are removed once their last reader is gone.
    pub replaced_files: RefCell<Vec<Rc<ShardFile<D>>>>,
    pub removals: Removals<D>,
    /// Files pinned by exports in progress.
    pub exports: RefCell<Vec<Export<D>>>,
    /// Total size of all shard caches.
    pub cache_size: Cell<CacheSize>,
    /// The parts of `cache_size`: the rows in the write pool, and the indexes in the index pool, except for
    /// what they have borrowed from the write pool.
    pub cached_rows: RefCell<Reservation>,
    pub cached_index: RefCell<Reservation>,
    pub index_loan: RefCell<Reservation>,
    /// The format of new files.
    pub file_format: Cell<Format>,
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
    /// Incremented whenever series, fields or tag keys may have changed; see [`Store::schema_changes`].
    pub schema_changes: Cell<u64>,
    pub stats: RefCell<Stats>,
}
