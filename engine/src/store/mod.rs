//! The storage for one core: its shards and the WAL that they share.
//!
//! [`Store`] is a cheaply cloneable handle that must stay on its core. Three kinds of task use it:
//!
//! * **Requests** call `write`, `delete`, `views` and the field type methods. A write is durable once it
//!   returns.
//! * **The commit loop** runs for the lifetime of the store. It takes all queued writes, persists them in one
//!   WAL record, applies them to the caches in arrival order, and wakes the callers. After startup it also
//!   applies the WAL entries whose replay was deferred.
//! * **The background task** calls [`Store::background_step`] until it returns `IdleUntil`, then sleeps until
//!   that time or until [`Store::background_wanted`] returns. Each step yields frequently.
//!
//! To write a batch, call `unknown_fields`, then `register_fields` on the core that is the group's field type
//! authority, then `learn_fields`, and finally `write`.

mod background;
mod backlog;
mod cold;
mod cold_snapshot;
mod commit;
mod delete;
mod digest;
mod export;
mod import;
mod removal;
mod replay;
mod scrub;
mod shard_stats;
mod sweep;
mod versions;
mod wal_tail;

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;

use hashbrown::HashSet;

use crate::compact::file::ShardFile;
use crate::disk::Disk;
use crate::error::{Error, Result};
use crate::index::fields::{FieldDefinition, FieldTypeConflict, FieldTypes, TypeCheck, UnknownFields};
use crate::index::type_authority::{CorruptionLog, FieldTypeAuthority};
use crate::journal::{Corruption, JournalOptions, Progress, ReplayReport};
use crate::model::{Batch, ShardGroupId, ShardId, ShardRef, TagFilter, TimeRange, Version};
use crate::pool::{PoolLimits, Pools};
use crate::shard::{CacheSize, Shard, ShardView};
use crate::stats::Stats;
use crate::task::notify::{LocalMutex, Signal};
use crate::task::yield_budget::YieldBudget;
use crate::tsm::BlockCache;
use crate::wal::{Wal, WalOptions};
use background::RunningCompaction;
use backlog::Backlog;
use commit::Pending;
use export::Export;
use removal::Removals;
use replay::OrphanWal;
use scrub::ScrubState;

pub use digest::{DigestReader, ShardDigest};
pub use removal::RemovalNotice;
pub use sweep::{LiveShards, SweepReport};
pub use versions::STANDALONE_WATERMARK;
pub use wal_tail::WalTail;

/// The current location of a shard that a WAL entry refers to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Placement {
    /// On this core.
    Here,
    /// On another core of this node.
    Elsewhere,
    /// The shard was dropped or moved to another node.
    Gone,
    /// The shard is newer than this node's cluster metadata. Its rows are written to files, where its future
    /// owner will find them.
    Unknown,
}

/// Options for [`Store::open`].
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
    /// Size limit of the live WAL. Near the limit, the shard that pins the oldest segment is snapshotted.
    pub wal_bytes_max: u64,
    /// Size of a WAL segment.
    pub wal_segment_bytes: u64,
    /// Called with the WAL ID and the replay progress after each record.
    pub on_replay: Rc<dyn Fn(u64, Progress)>,
    /// Whether full compactions use the slower codec that compresses better.
    pub cold_codec: bool,
    /// Maximum number of files open for reading. Other files are closed and reopened on demand.
    pub files_open_max: usize,
    /// Time between the end of one scrub and the start of the next. Zero disables scrubbing.
    pub scrub_interval_ns: u64,
    /// The initial replication watermark; see [`Store::set_watermark`]. Must be 0 if the WALs may contain
    /// writes from other nodes, because those can be older than any other value.
    pub watermark: u64,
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
            on_replay: Rc::new(|_, _| {}),
            cold_codec: false,
            files_open_max: 1024,
            scrub_interval_ns: 0,
            watermark: STANDALONE_WATERMARK,
        }
    }
}

impl StoreOptions {
    /// Returns the options for every WAL that this core writes or replays.
    fn wal(&self) -> WalOptions {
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

/// A batch for one shard of this core.
pub struct ShardWrite {
    pub shard: ShardId,
    pub group: ShardGroupId,
    pub batch: Batch,
}

/// The result of one [`ShardWrite`]. All rows that were not dropped are durable.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct WriteOutcome {
    /// Number of dropped rows.
    pub dropped: u32,
    /// The index in the batch of the first dropped row, and the reason for dropping it.
    pub first: Option<(u32, DropReason)>,
}

impl From<TypeCheck> for WriteOutcome {
    fn from(verdict: TypeCheck) -> Self {
        let first =
            verdict.conflict.map(|conflict| (verdict.first_row, DropReason::FieldTypeConflict(conflict)));
        Self { dropped: verdict.rows, first }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DropReason {
    FieldTypeConflict(FieldTypeConflict),
}

/// An entry in one of this core's WALs whose shard now belongs to another core.
///
/// Before the node serves requests, pass these entries to [`Store::adopt`] on the owning core, then call
/// [`Store::release_foreign`].
pub struct ForeignEntry {
    pub shard: ShardRef,
    /// The WAL that contains the entry.
    pub wal_id: u64,
    pub sequence: u64,
    pub kind: EntryKind,
    /// The entry's body as stored in the WAL.
    pub body: Vec<u8>,
}

/// The type of a [`ForeignEntry`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EntryKind {
    Write,
    Delete,
    ShardDropped,
}

/// The result of replaying one WAL at startup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReplayedWal {
    pub wal_id: u64,
    /// Any corruption listed here affects acknowledged writes and must be reported to the operator.
    pub report: ReplayReport,
}

/// Selects rows to delete from `shards`.
///
/// A row is deleted if it belongs to `measurement`, its series matches `series`, its timestamp is within
/// `time`, and its version is below `version`. A condition that is `None` matches all existing rows.
#[derive(Debug, Clone, PartialEq)]
pub struct DeleteRequest {
    pub shards: Vec<ShardRef>,
    pub measurement: Option<Vec<u8>>,
    pub series: Option<TagFilter>,
    pub time: TimeRange,
    pub version: Option<Version>,
}

/// Specifies when to run the next background step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    /// There is more to do now.
    More,
    /// There is nothing to do before this time, unless [`Store::background_wanted`] returns.
    IdleUntil(u64),
}

/// One core's store.
pub struct Store<D: Disk>(Rc<Inner<D>>);

impl<D: Disk> Clone for Store<D> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

struct Inner<D: Disk> {
    disk: D,
    options: StoreOptions,
    pools: Pools,
    block_cache: Rc<BlockCache>,
    wal: OnceCell<Wal<D>>,
    /// An ordered map keeps per-shard work deterministic for a given simulation seed.
    shards: RefCell<BTreeMap<ShardId, Rc<Shard<D>>>>,
    /// Shards dropped since startup. In-flight writes must not recreate them.
    dropped: RefCell<HashSet<ShardId>>,
    /// The dropped shards whose files have all been removed.
    removed: RefCell<HashSet<ShardId>>,
    fields: Rc<RefCell<FieldTypes>>,
    field_corruptions: CorruptionLog,
    type_authority: FieldTypeAuthority<D>,
    /// Writes and deletes waiting to be appended to the WAL, in arrival order.
    queue: RefCell<VecDeque<Pending>>,
    queued: Signal,
    /// True while the commit loop holds requests that it has not completed.
    is_committing: Cell<bool>,
    committed: Signal,
    /// The sequence number and lowest version of the WAL record that is being applied to the caches. The
    /// record may be partly applied.
    applying: Cell<Option<(u64, Option<Version>)>>,
    backlog: RefCell<Backlog>,
    /// Raised when the backlog has been drained.
    backlog_drained: Signal,
    /// Held by background steps and deletes while they change a shard's files or cache generations.
    structure_lock: LocalMutex,
    compaction: RefCell<Option<RunningCompaction<D>>>,
    /// True while a step has temporarily taken the value out of `compaction`.
    is_compacting: Cell<bool>,
    scrubbing: RefCell<ScrubState<D>>,
    /// Files that no manifest lists any more. They are removed once their last reader is gone.
    replaced: RefCell<Vec<Rc<ShardFile<D>>>>,
    removals: Removals<D>,
    /// Files pinned by exports in progress.
    exports: RefCell<Vec<Export<D>>>,
    /// The shard and sequence number of each entry in this core's WAL whose shard is gone. Used only during
    /// replay.
    obsolete_entries: RefCell<Vec<(ShardId, u64)>>,
    /// WALs of cores that no longer exist, replayed but not yet retired.
    orphan_wals: RefCell<Vec<OrphanWal<D>>>,
    /// Shards whose entries in this core's WAL belong to other cores.
    foreign_shards: RefCell<Vec<ShardId>>,
    /// Total size of all shard caches.
    cached: Cell<CacheSize>,
    background: Signal,
    /// The count of the `background` signal when the last step began.
    background_seen: Cell<u64>,
    capacity_freed: Signal,
    /// Number of writes waiting for `capacity_freed`.
    capacity_waiters: Cell<usize>,
    yield_budget: YieldBudget,
    /// The error that made the store read-only.
    read_only_error: OnceCell<Error>,
    /// Raised when a write or sync has failed.
    became_read_only: Signal,
    /// Set when closing begins. New writes are rejected from then on.
    is_closing: Cell<bool>,
    /// Set when closing has finished. All work stops.
    is_closed: Cell<bool>,
    now_ns: Cell<u64>,
    /// See [`Store::set_watermark`].
    watermark: Cell<u64>,
    joining: RefCell<HashSet<ShardId>>,
    clock_index: RefCell<wal_tail::ClockIndex>,
    inherited: RefCell<wal_tail::InheritedWrites>,
    /// The highest HLC timestamp in the WALs replayed at startup.
    replayed_clock: Cell<u64>,
    /// When this core's WAL was last written.
    wal_written_at_ns: Cell<u64>,
    /// One result for each WAL replayed at startup.
    replays: RefCell<Vec<ReplayedWal>>,
    /// See [`Store::schema_changes`].
    schema_changes: Cell<u64>,
    stats: RefCell<Stats>,
}

impl<D: Disk> Store<D> {
    /// Opens the store and replays its WALs. Also returns the WAL entries that belong to other cores.
    pub async fn open(disk: D, options: StoreOptions) -> Result<(Self, Vec<ForeignEntry>)> {
        let pools = Pools::new(options.pools);
        let watermark = options.watermark;
        let shards = options.shards.iter().map(|shard| (shard.shard, Rc::new(Shard::new(*shard)))).collect();
        let fields = Rc::new(RefCell::new(FieldTypes::new()));
        let field_corruptions = CorruptionLog::default();
        let store = Self(Rc::new(Inner {
            block_cache: BlockCache::new(options.pools.block_cache_bytes as usize),
            type_authority: FieldTypeAuthority::new(
                disk.clone(),
                fields.clone(),
                field_corruptions.clone(),
                options.files_open_max,
            ),
            disk,
            options,
            pools,
            wal: OnceCell::new(),
            shards: RefCell::new(shards),
            dropped: RefCell::new(HashSet::new()),
            removed: RefCell::default(),
            fields,
            field_corruptions,
            queue: RefCell::new(VecDeque::new()),
            queued: Signal::new(),
            is_committing: Cell::new(false),
            committed: Signal::new(),
            applying: Cell::new(None),
            backlog: RefCell::default(),
            backlog_drained: Signal::new(),
            structure_lock: LocalMutex::new(),
            compaction: RefCell::new(None),
            is_compacting: Cell::new(false),
            scrubbing: RefCell::default(),
            replaced: RefCell::new(Vec::new()),
            removals: Removals::default(),
            exports: RefCell::new(Vec::new()),
            obsolete_entries: RefCell::new(Vec::new()),
            orphan_wals: RefCell::new(Vec::new()),
            foreign_shards: RefCell::new(Vec::new()),
            cached: Cell::default(),
            background: Signal::new(),
            background_seen: Cell::new(0),
            capacity_freed: Signal::new(),
            capacity_waiters: Cell::new(0),
            yield_budget: YieldBudget::new(),
            read_only_error: OnceCell::new(),
            became_read_only: Signal::new(),
            is_closing: Cell::new(false),
            is_closed: Cell::new(false),
            now_ns: Cell::new(0),
            watermark: Cell::new(watermark),
            joining: RefCell::default(),
            clock_index: RefCell::default(),
            inherited: RefCell::default(),
            replayed_clock: Cell::new(0),
            wal_written_at_ns: Cell::new(0),
            replays: RefCell::new(Vec::new()),
            schema_changes: Cell::new(0),
            stats: RefCell::new(Stats::default()),
        }));
        store.set_watermark(watermark);
        store.0.block_cache.open_files().set_max(store.0.options.files_open_max);
        let foreign = store.replay().await?;
        Ok((store, foreign))
    }

    /// Returns the fields in `batch` whose types this core does not know. Register them with the group's
    /// field type authority before calling `write`.
    pub fn unknown_fields<'a>(&self, group: ShardGroupId, batch: &'a Batch) -> UnknownFields<'a> {
        self.0.fields.borrow().unknown(group, batch)
    }

    /// Assigns types to fields and returns the effective definitions in request order. The first type
    /// registered for a field wins. New types are durable on return.
    ///
    /// Call this on the core that is the group's field type authority.
    pub async fn register_fields(
        &self,
        group: ShardGroupId,
        requested: Vec<FieldDefinition>,
    ) -> Result<Vec<FieldDefinition>> {
        if let Some(error) = self.read_only_error() {
            return Err(error);
        }
        self.stop_on_write_error(self.0.type_authority.register(group, &requested).await)
    }

    /// Returns the registered definitions of the requested fields, omitting fields that have no type yet.
    ///
    /// Call this on the core that is the group's field type authority.
    pub async fn known_fields(
        &self,
        group: ShardGroupId,
        requested: Vec<FieldDefinition>,
    ) -> Result<Vec<FieldDefinition>> {
        self.0.type_authority.existing_types(group, requested).await
    }

    /// Returns this core's copy of the field types, so that callers can validate batches before writing them.
    pub fn field_types(&self) -> Rc<RefCell<FieldTypes>> {
        self.0.fields.clone()
    }

    /// Caches definitions returned by the field type authority.
    pub fn learn_fields(&self, group: ShardGroupId, definitions: &[FieldDefinition]) {
        self.0.fields.borrow_mut().insert(group, definitions);
    }

    /// Removes a measurement's field types from a shard group. On the field type authority, the removal is
    /// durable.
    ///
    /// Call this on every core after [`Store::delete`] has removed the measurement's last series.
    pub async fn forget_measurement(&self, group: ShardGroupId, measurement: &[u8]) -> Result<()> {
        if (self.0.options.is_type_authority)(group) {
            return self
                .stop_on_write_error(self.0.type_authority.remove_measurement(group, measurement).await);
        }
        self.0.fields.borrow_mut().remove_measurement(group, measurement);
        Ok(())
    }

    /// Returns the shard, creating it on first use.
    fn shard(&self, shard: ShardRef) -> Rc<Shard<D>> {
        let new = || {
            let shard = Shard::new(shard);
            shard.has_peers.set(self.has_peers());
            Rc::new(shard)
        };
        self.0.shards.borrow_mut().entry(shard.shard).or_insert_with(new).clone()
    }

    /// Returns a counter that increases whenever series, fields or tag keys may have been added or removed.
    /// Cached schema information is valid while the counter is unchanged.
    pub fn schema_changes(&self) -> u64 {
        self.0.schema_changes.get()
    }

    fn record_schema_change(&self) {
        self.0.schema_changes.set(self.0.schema_changes.get() + 1);
    }

    /// Returns views for scanning `shards`, skipping dropped ones. All of the shards must belong to this
    /// core.
    pub async fn views(&self, shards: &[ShardRef]) -> Result<Vec<ShardView<D>>> {
        self.wait_for_backlog().await?;
        let mut views = Vec::with_capacity(shards.len());
        for shard in shards {
            // A shard may have files even if it has not been written since startup; see `Placement::Unknown`.
            if !self.0.dropped.borrow().contains(&shard.shard) {
                views.push(self.shard(*shard).view(&self.0.disk, &self.0.block_cache).await?);
            }
        }
        Ok(views)
    }

    /// Returns the result of replaying each WAL at startup, including any corruption found.
    pub fn replays(&self) -> Vec<ReplayedWal> {
        self.0.replays.borrow().clone()
    }

    /// Returns the highest HLC timestamp in the WALs replayed at startup.
    pub fn replayed_clock(&self) -> u64 {
        self.0.replayed_clock.get()
    }

    /// Returns the corruption found in field type journals since the last call. The caller must report it to
    /// the operator.
    pub fn take_field_corruptions(&self) -> Vec<Corruption> {
        self.0.field_corruptions.take()
    }

    pub fn stats(&self) -> Stats {
        let inner = &*self.0;
        let mut stats = *inner.stats.borrow();
        let shards = inner.shards.borrow();
        stats.shards_now = shards.len() as u64;
        for shard in shards.values() {
            let cache = shard.cache();
            let size = cache.size();
            stats.cache_rows_now += size.rows;
            stats.cache_bytes_now += size.row_bytes;
            stats.index_bytes_now += size.index_bytes;
            stats.series_active_now += cache.index().borrow().len() as u64;
            if let Some(set) = shard.loaded_files() {
                stats.shards_open_now += u64::from(set.files.iter().any(|file| file.is_open()));
                stats.tsm_files_now += set.files.len() as u64;
                stats.tsm_bytes_now += set.files.iter().map(|file| file.entry.bytes).sum::<u64>();
                stats.tombstones_now += set.tombstones.len() as u64;
            }
        }
        let pools = &inner.pools;
        stats.write_pool_used_now = pools.write.used();
        stats.write_pool_max_now = pools.write.max();
        stats.write_pool_refused = pools.write.peak_and_rejections().1;
        stats.index_pool_used_now = pools.index.used();
        stats.index_pool_max_now = pools.index.max();
        stats.index_pool_refused = pools.index.peak_and_rejections().1;
        stats.query_pool_used_now = pools.query.used();
        stats.query_pool_max_now = pools.query.max();
        stats.query_pool_refused = pools.query.peak_and_rejections().1;
        stats.compaction_pool_used_now = pools.compaction.used();
        stats.compaction_pool_max_now = pools.compaction.max();
        stats.compaction_pool_peak_now = pools.compaction.peak_and_rejections().0;
        stats.block_cache_bytes_now = inner.block_cache.bytes() as u64;
        stats.block_cache_max_now = pools.block_cache.max();
        (stats.block_cache_hits, stats.block_cache_misses) = inner.block_cache.hits_and_misses();
        stats.compactions_now = u64::from(inner.is_compacting.get() || inner.compaction.borrow().is_some());
        let queue = inner.queue.borrow();
        stats.commit_queue_now = queue.len() as u64;
        stats.commit_queue_bytes_now = queue.iter().map(Pending::bytes).sum();
        stats.backlog_bytes_now = inner.backlog.borrow().bytes();
        if let Some(wal) = inner.wal.get() {
            let wal = wal.stats();
            stats.wal_writes = wal.records;
            stats.wal_bytes = wal.entry_bytes;
            stats.wal_bytes_now = wal.live_bytes_now;
            stats.wal_bytes_max_now = inner.options.wal_bytes_max;
            stats.wal_segments_now = wal.segments_now;
            stats.wal_spares_now = wal.spares_now;
        }
        stats
    }

    /// Returns the core's memory pools.
    pub fn pools(&self) -> &Pools {
        &self.0.pools
    }

    /// Returns the error that made the store read-only, if any. Reads still work, and a restart replays the
    /// WAL.
    pub fn read_only_error(&self) -> Option<Error> {
        self.0.read_only_error.get().cloned().or_else(|| self.0.wal.get().and_then(Wal::write_error))
    }

    /// Makes the store read-only after a disk write has failed on this or another core.
    pub fn set_read_only(&self, reason: &Error) {
        let read_only = match reason {
            Error::ReadOnly { .. } => reason.clone(),
            error => Error::ReadOnly { reason: error.to_string() },
        };
        if self.0.read_only_error.set(read_only).is_ok() {
            self.0.became_read_only.raise();
        }
    }

    /// Waits until the store becomes read-only and returns the reason.
    pub async fn wait_until_read_only(&self) -> Error {
        self.0.became_read_only.until(|| self.0.read_only_error.get().is_some()).await;
        self.0.read_only_error.get().cloned().unwrap_or(Error::Closed)
    }

    /// Passes `result` through, and makes the store read-only if it is a failed write or sync.
    fn stop_on_write_error<T>(&self, result: Result<T>) -> Result<T> {
        result.inspect_err(|error| {
            if error.is_failed_write() {
                self.set_read_only(error);
            }
        })
    }

    /// Returns the error that a write would get now if the store is read-only or closing, a pool is full, or
    /// the disk is low on space.
    pub async fn check_writable(&self) -> Result<()> {
        let inner = &*self.0;
        if let Some(error) = self.read_only_error() {
            return Err(error);
        }
        if inner.is_closing.get() {
            return Err(Error::Closed);
        }
        for pool in [&inner.pools.write, &inner.pools.index] {
            if pool.is_full() {
                return Err(pool.full_error());
            }
        }
        match inner.wal.get() {
            Some(wal) => wal.check_free_space().await,
            None => Err(Error::Closed),
        }
    }

    /// Rejects new writes, completes those in flight, and stops the commit loop.
    ///
    /// If `snapshot` is true, also writes all caches to files, so that the next startup has nothing to
    /// replay.
    pub async fn close(&self, snapshot: bool) -> Result<()> {
        let inner = &*self.0;
        inner.is_closing.set(true);
        inner.committed.until(|| inner.queue.borrow().is_empty() && !inner.is_committing.get()).await;
        let result = self.close_files(snapshot).await;
        inner.is_closed.set(true);
        inner.backlog_drained.raise();
        inner.queued.raise();
        inner.background.raise();
        let closed = match inner.wal.get() {
            Some(wal) => wal.close().await,
            None => Ok(()),
        };
        result.and(closed)
    }

    async fn close_files(&self, snapshot: bool) -> Result<()> {
        let inner = &*self.0;
        if snapshot && self.read_only_error().is_none() {
            self.wait_for_backlog().await?;
        }
        let _guard = inner.structure_lock.lock().await;
        let running = inner.compaction.borrow_mut().take();
        if let Some(running) = running {
            running.merge.abandon().await?;
        }
        if snapshot && self.read_only_error().is_none() {
            let shards: Vec<_> = inner.shards.borrow().values().cloned().collect();
            for shard in shards.iter().filter(|shard| shard.needs_snapshot()) {
                self.snapshot(shard).await?;
            }
        }
        inner.type_authority.close().await
    }

    /// Updates the pool accounting to match the shard's current cache size.
    fn charge(&self, shard: &Shard<D>) {
        self.change_charge(shard, shard.cache_size());
    }

    fn uncharge(&self, shard: &Shard<D>) {
        self.change_charge(shard, CacheSize::default());
    }

    fn change_charge(&self, shard: &Shard<D>, now: CacheSize) {
        let before = shard.charged.replace(now);
        let inner = &*self.0;
        inner.pools.write.charge(now.row_bytes);
        inner.pools.write.release(before.row_bytes);
        inner.pools.index.charge(now.index_bytes);
        inner.pools.index.release(before.index_bytes);
        let total = inner.cached.get();
        inner.cached.set(CacheSize {
            rows: total.rows + now.rows - before.rows,
            series: total.series + now.series - before.series,
            row_bytes: total.row_bytes + now.row_bytes - before.row_bytes,
            index_bytes: total.index_bytes + now.index_bytes - before.index_bytes,
        });
    }
}
