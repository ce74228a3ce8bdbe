//! The state of the background task, kept between calls to `Store::background_step`.

use std::cell::{Cell, RefCell};
use std::ops::Range;
use std::rc::Rc;

use crate::compact::merge::Merge;
use crate::compact::tombstone::{Predicate, Tombstone};
use crate::data::{ShardId, Version};
use crate::disk::Disk;
use crate::error::Result;
use crate::shard::Shard;
use crate::shard::work_list::WorkList;
use crate::store::state::space::Work;
use crate::task::Signal;

pub(in crate::store) struct BackgroundState<D: Disk> {
    /// Wakes the background task.
    pub signal: Signal,
    /// The count of `signal` when the last call to `Store::background_step` began.
    pub(super) last_signal_count: Cell<u64>,
    pub work_list: Rc<WorkList<D>>,
    /// The earliest time for the next search for idle shards and compactions.
    pub(super) next_search_ns: Cell<u64>,
    /// When this core's WAL was last written.
    pub wal_written_at_ns: Cell<u64>,
    /// The shard whose compaction started last.
    pub(super) last_compacted: Cell<ShardId>,
    pub(super) compaction: RefCell<Option<RunningCompaction<D>>>,
    /// True while the background task has taken the value out of `compaction` to work on it.
    pub(super) is_compacting: Cell<bool>,
    /// See `Store::back_pressure`.
    pub(super) snapshot_progress: Cell<u64>,
    /// Whether the last snapshot that ended has failed.
    pub(super) has_snapshot_failed: Cell<bool>,
}

impl<D: Disk> BackgroundState<D> {
    pub(crate) fn new(work_list: Rc<WorkList<D>>) -> Self {
        Self {
            signal: Signal::new(),
            last_signal_count: Cell::new(0),
            work_list,
            next_search_ns: Cell::new(0),
            wal_written_at_ns: Cell::new(0),
            last_compacted: Cell::default(),
            compaction: RefCell::new(None),
            is_compacting: Cell::new(false),
            snapshot_progress: Cell::new(0),
            has_snapshot_failed: Cell::new(false),
        }
    }

    pub(crate) fn has_compaction(&self) -> bool {
        self.is_compacting.get() || self.compaction.borrow().is_some()
    }

    /// Abandons the running compaction if it is of `shard`, or of any shard if that is `None`.
    pub(crate) async fn cancel_compaction(&self, shard: Option<ShardId>) -> Result<()> {
        let running = self.compaction.borrow_mut().take_if(|it| shard.is_none_or(|id| it.shard.id == id));
        let Some(running) = running else { return Ok(()) };
        running.merge.abandon().await
    }
}

/// A compaction in progress.
pub(super) struct RunningCompaction<D: Disk> {
    pub shard: Rc<Shard<D>>,
    pub merge: Merge<D>,
    pub work: Work,
    /// Total size of the input files.
    pub bytes_total: u64,
    /// IDs of the input files.
    pub inputs: Vec<u64>,
    /// The tombstones that the merge applies, which are those that masked an input when it started.
    pub applied: Rc<Vec<Rc<Tombstone>>>,
    /// ID of the output file.
    pub id: u64,
    /// Compaction level of the output file.
    pub level: u8,
    /// Row versions in this range are no longer needed to resolve conflicts, so the output does not store
    /// them.
    pub omitted_versions: Range<Version>,
}

/// Returns whether a merge that applied the tombstones `applied` removed the rows of `predicate` from `file`.
pub(super) fn was_applied(applied: &[Rc<Tombstone>], predicate: &Predicate, file: u64) -> bool {
    applied.iter().any(|tombstone| tombstone.masks_file(file) && tombstone.predicate == *predicate)
}
