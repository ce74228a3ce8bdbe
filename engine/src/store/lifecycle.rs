//! Opens and closes the store.

use std::cell::{Cell, OnceCell, RefCell};
use std::rc::Rc;

use super::background::state::BackgroundState;
use super::replay::CONCURRENT_DIR_READS;
use super::state::Inner;
use super::state::removal::Removals;
use super::{ForeignEntries, Store, StoreOptions};
use crate::disk::Disk;
use crate::error::Result;
use crate::index::fields::FieldTypes;
use crate::index::type_authority::{CorruptionLog, FieldTypeAuthority};
use crate::pool::Pools;
use crate::shard::Shard;
use crate::shard::work_list::WorkList;
use crate::stats::Stats;
use crate::task::{LocalMutex, Signal, YieldBudget, join_all};
use crate::tsm::BlockCache;

impl<D: Disk> Store<D> {
    /// Opens the store and replays its WALs. Also returns the WAL entries that belong to other cores.
    pub async fn open(disk: D, options: StoreOptions) -> Result<(Self, ForeignEntries<D>)> {
        let pools = Pools::new(options.pools);
        let cluster_node = options.cluster_node;
        let work_list = WorkList::new();
        let shards =
            options.shards.iter().map(|it| (it.shard, work_list.register(Shard::new(*it)))).collect();
        let [cached_rows, cached_index, index_loan] =
            [&pools.write, &pools.index, &pools.write].map(|pool| pool.empty().into());
        let fields = Rc::new(RefCell::new(FieldTypes::new(&pools.index)));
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
            file_format: Cell::new(options.file_format),
            options,
            pools,
            wal: OnceCell::new(),
            shards: RefCell::new(shards),
            dropped_shards: RefCell::default(),
            unremoved_shards: RefCell::default(),
            fields,
            field_corruptions,
            commit: Default::default(),
            space: Default::default(),
            replay: Default::default(),
            background: BackgroundState::new(work_list),
            shard_files_lock: LocalMutex::new(),
            delete_lock: LocalMutex::new(),
            scrubbing: RefCell::default(),
            corrupt_files: RefCell::default(),
            replaced_files: RefCell::new(Vec::new()),
            removals: Removals::default(),
            exports: RefCell::new(Vec::new()),
            cache_size: Cell::default(),
            cached_rows,
            cached_index,
            index_loan,
            yield_budget: YieldBudget::new(),
            read_only_error: OnceCell::new(),
            became_read_only: Signal::new(),
            is_closing: Cell::new(false),
            is_closed: Cell::new(false),
            latest_time_ns: Cell::new(0),
            change_log: OnceCell::new(),
            fence: Cell::new(0),
            schema_changes: Cell::new(0),
            stats: RefCell::new(Stats::default()),
        }));
        cluster_node.into_iter().for_each(|node| store.enable_replication(node));
        store.0.block_cache.open_files().set_max(store.0.options.files_open_max);
        let foreign = store.replay().await?;
        Ok((store, foreign))
    }

    /// Rejects new writes, completes those in flight, and stops the commit loop.
    ///
    /// If `snapshot` is true, also writes all caches to files, so that the next startup has nothing to
    /// replay.
    pub async fn close(&self, snapshot: bool) -> Result<()> {
        let inner = &*self.0;
        inner.is_closing.set(true);
        inner.commit.wait_until_idle().await;
        let result = self.close_files(snapshot).await;
        inner.is_closed.set(true);
        inner.replay.finished.raise();
        inner.commit.queued.raise();
        inner.background.signal.raise();
        let closed = match inner.wal.get() {
            Some(wal) => wal.close().await,
            None => Ok(()),
        };
        result.and(closed)
    }

    /// Cancels the running compaction, snapshots all caches if `snapshot` is set, and closes the field type
    /// journals.
    async fn close_files(&self, snapshot: bool) -> Result<()> {
        let inner = &*self.0;
        if snapshot && self.read_only_error().is_none() {
            self.wait_for_wal_replay().await?;
        }
        let _guard = inner.shard_files_lock.lock().await;
        inner.background.cancel_compaction(None).await?;
        if snapshot && self.read_only_error().is_none() {
            let shards: Vec<_> = inner.shards.borrow().values().cloned().collect();
            let (with_deletes, others): (Vec<_>, Vec<_>) =
                shards.iter().partition(|shard| shard.unsaved_deletes().is_some());
            for shard in others.into_iter().filter(|shard| shard.needs_snapshot()) {
                self.snapshot(shard).await?;
            }
            // These may be thousands, and each writes only a manifest.
            for shards in with_deletes.chunks(CONCURRENT_DIR_READS) {
                let snapshots = shards.iter().map(|shard| self.snapshot(shard)).collect();
                join_all(snapshots).await.into_iter().collect::<Result<()>>()?;
            }
        }
        inner.type_authority.close().await
    }
}
