//! An on-disk hint queue: a growing journal, plus an in-memory summary of each segment.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::{BTreeSet, VecDeque};
use std::rc::Rc;

use tidemark_engine::data::batch::peek_header;
use tidemark_engine::data::{NodeId, ShardId};
use tidemark_engine::disk::{Disk, remove_engine_files};
use tidemark_engine::journal::{Journal, JournalOptions, Record, Replay, remove_journal};
use tidemark_engine::task::notify::{LocalMutex, Signal};
use tidemark_engine::wal::{Entry, decode_entries};
use tidemark_engine::{Error, Result};
use tidemark_meta::ClusterMeta;

use crate::cores::counters::add;

/// The parent directory of all queues.
pub(crate) const DIR: &str = "hints";

/// A hint is oversized if it has a point too large for its target's memory. Such hints have a separate queue,
/// numbered `OVERSIZED_BASE` plus the core's index. Older releases do not know this range, and replay such a
/// queue as if it belonged to a core that no longer exists.
pub const OVERSIZED_BASE: u64 = 1_000_000;

/// Hints leave the last 128 MiB of the disk for local writes and for operations that free space. Many
/// queues may be read at once, so each reader holds only one segment.
const OPTIONS: JournalOptions = JournalOptions {
    free_bytes_min: 128 << 20,
    prefetch_segments: 0,
    ..JournalOptions::without_preallocation()
};

pub(crate) struct Queue<D: Disk> {
    /// The node that the hints are for.
    pub node: NodeId,
    /// The index of the core that created the queue, plus `OVERSIZED_BASE` if it holds oversized hints.
    pub number: u64,
    pub dir: String,
    /// True if no corruption was found when the queue was opened.
    pub was_intact: bool,
    disk: D,
    journal: Journal<D>,
    segments: RefCell<VecDeque<Segment>>,
    /// The sequence number of the oldest record that the target has not acknowledged.
    next_unacknowledged: Cell<u64>,
    /// The sequence number of the newest record with hints.
    pub newest_record: Cell<Option<u64>>,
    /// Group commit: appends that arrive during a write are combined into the next record.
    pending_group: RefCell<Rc<CommitGroup>>,
    write_lock: LocalMutex,
    /// Raised after each append and on close.
    pub appended: Signal,
    /// Set if the target has rejected hints because it knows the owners as of this newer metadata index.
    pub awaited_index: Cell<Option<u64>>,
    is_closed: Cell<bool>,
    pub counts: QueueCounters,
}

/// Appends that are committed as one record.
#[derive(Default)]
struct CommitGroup {
    record: RefCell<Option<Record>>,
    result: OnceCell<Result<()>>,
}

/// A journal segment, which is the unit in which hints are removed.
struct Segment {
    /// The sequence number of the first record.
    first: u64,
    writes: HintSummary,
}

/// A summary of a set of hinted writes.
#[derive(Default)]
struct HintSummary {
    count: u64,
    shards: BTreeSet<ShardId>,
    /// The lowest and highest write timestamp, which come from the hybrid logical clock (HLC).
    timestamps: Option<(u64, u64)>,
}

impl HintSummary {
    fn from_entries(entries: &[Entry<'_>]) -> Self {
        let writes = || entries.iter().filter(|entry| matches!(entry, Entry::Write { .. }));
        let timestamps = || writes().map(|entry| points_and_timestamp(entry).1);
        Self {
            count: entries.len() as u64,
            shards: writes().map(Entry::shard).collect(),
            timestamps: timestamps().min().zip(timestamps().max()),
        }
    }

    fn add(&mut self, other: Self) {
        self.count += other.count;
        self.shards.extend(other.shards);
        let ranges = self.timestamps.into_iter().chain(other.timestamps);
        self.timestamps = ranges.reduce(|one, other| (one.0.min(other.0), one.1.max(other.1)));
    }

    fn oldest(&self) -> Option<u64> {
        self.timestamps.map(|(oldest, _)| oldest)
    }

    fn newest(&self) -> u64 {
        self.timestamps.map_or(0, |(_, newest)| newest)
    }
}

/// Counters since startup.
#[derive(Default)]
pub(crate) struct QueueCounters {
    pub queued: Cell<u64>,
    pub queued_points: Cell<u64>,
    pub dropped: Cell<u64>,
    pub requests: Cell<u64>,
    pub requests_failed: Cell<u64>,
    pub sent_points: Cell<u64>,
    pub bytes_read: Cell<u64>,
    pub bytes_written: Cell<u64>,
}

/// Returns an entry's point count and HLC timestamp.
fn points_and_timestamp(entry: &Entry<'_>) -> (u64, u64) {
    match entry {
        Entry::Write { batch, .. } => peek_header(batch).map_or((0, 0), |(version, rows)| (rows, version)),
        _ => (0, 0),
    }
}

/// Returns the target node and number of every queue on disk.
pub(crate) async fn list_queues<D: Disk>(disk: &D) -> Result<Vec<(NodeId, u64)>> {
    let mut queues = Vec::new();
    for node in disk.list(DIR).await?.into_iter().filter(|entry| entry.is_dir) {
        let Ok(id) = node.name.parse() else { continue };
        for queue in disk.list(&format!("{DIR}/{}", node.name)).await? {
            queues
                .extend(queue.name.parse().ok().filter(|_| queue.is_dir).map(|number| (NodeId(id), number)));
        }
    }
    Ok(queues)
}

impl<D: Disk> Queue<D> {
    /// Opens the queue and recovers the hints that were left at the last shutdown.
    pub(crate) async fn open(disk: D, node: NodeId, number: u64, segment_bytes: u64) -> Result<Self> {
        let dir = format!("{DIR}/{node}/{number}");
        let mut replay =
            Replay::open(disk.clone(), &dir, JournalOptions { segment_bytes, ..OPTIONS }).await?;
        let mut segments: VecDeque<Segment> = VecDeque::new();
        let mut newest_record = None;
        while let Some(record) = replay.next().await? {
            newest_record = Some(record.sequence);
            let entries = decode_entries(record.body).unwrap_or_default();
            add_to_segment(&mut segments, record.segment.first_sequence, HintSummary::from_entries(&entries));
        }
        let (journal, report) = replay.finish(0).await?;
        for corruption in &report.corruptions {
            tracing::error!(
                file = corruption.file,
                offset = corruption.offset,
                reason = corruption.reason,
                "hint queue is corrupt"
            );
        }
        let next = segments.front().map_or(journal.next_sequence(), |oldest| oldest.first);
        Ok(Self {
            node,
            number,
            dir,
            was_intact: report.corruptions.is_empty(),
            disk,
            journal,
            segments: RefCell::new(segments),
            next_unacknowledged: Cell::new(next),
            newest_record: Cell::new(newest_record),
            pending_group: RefCell::default(),
            write_lock: LocalMutex::new(),
            appended: Signal::new(),
            awaited_index: Cell::new(None),
            is_closed: Cell::new(false),
            counts: QueueCounters::default(),
        })
    }

    pub fn is_oversized(&self) -> bool {
        self.number >= OVERSIZED_BASE
    }

    /// Appends a record, which is durable when this returns.
    pub(crate) async fn append(&self, record: Record) -> Result<()> {
        let group = Rc::clone(&self.pending_group.borrow());
        match &mut *group.record.borrow_mut() {
            Some(combined) => combined.extend_from_slice(record.body()),
            none => *none = Some(record),
        }
        let _guard = self.write_lock.lock().await;
        if let Some(written) = group.result.get() {
            return written.clone();
        }
        self.pending_group.take();
        let combined = group.record.take();
        let written = match combined {
            Some(record) => self.write(record).await,
            // The task that was writing this group was canceled.
            None => Err(Error::Cancelled),
        };
        let _ = group.result.set(written.clone());
        written
    }

    async fn write(&self, record: Record) -> Result<()> {
        let bytes = record.body_len() as u64;
        let entries = decode_entries(record.body()).unwrap_or_default();
        let writes = HintSummary::from_entries(&entries);
        let points = entries.iter().map(|entry| points_and_timestamp(entry).0).sum();
        let appended = self.journal.append_record(record).await?;
        self.newest_record.set(Some(appended.sequence));
        add(&self.counts.queued, writes.count);
        add_to_segment(&mut self.segments.borrow_mut(), appended.segment.first_sequence, writes);
        add(&self.counts.queued_points, points);
        add(&self.counts.bytes_written, bytes);
        self.appended.raise();
        Ok(())
    }

    /// Returns the inclusive range of unacknowledged records, or `None` if there are none.
    pub(crate) fn unacknowledged_range(&self) -> Option<(u64, u64)> {
        let (next, end) = (self.next_unacknowledged.get(), self.journal.next_sequence());
        (next < end).then(|| (next, end - 1))
    }

    /// Opens a reader for an inclusive range of records. Appends may continue concurrently.
    pub(crate) async fn read(&self, (first, last): (u64, u64)) -> Result<Replay<D>> {
        let mut replay = Replay::open(self.disk.clone(), &self.dir, OPTIONS).await?;
        replay.restrict_to(first..=last);
        Ok(replay)
    }

    /// Returns whether `records` has skipped unacknowledged hints up to and including `through`. A corrupt
    /// last record looks like a torn tail, so `unread` is the newest record if it has not been returned.
    pub(crate) fn has_skipped(&self, records: &Replay<D>, through: u64, unread: Option<u64>) -> bool {
        let first = self.next_unacknowledged.get();
        let mut corrupt = records.report().corruptions.iter().map(|corruption| &corruption.sequences);
        corrupt.any(|lost| lost.start.max(first) < lost.end.min(through + 1))
            || unread.is_some_and(|sequence| (first..=through).contains(&sequence))
    }

    /// Marks all records up to and including `through` as delivered.
    pub(crate) async fn acknowledge(&self, through: u64) -> Result<()> {
        self.next_unacknowledged.set(self.next_unacknowledged.get().max(through + 1));
        if self.unacknowledged_range().is_none() {
            // The queue is empty, so free all of its disk space.
            match self.journal.roll_to_empty().await {
                // Removing the older segments makes room for the empty one.
                Err(Error::DiskFull { .. }) => {
                    self.release().await?;
                    self.journal.roll_to_empty().await?;
                }
                rolled => rolled?,
            }
        }
        self.release().await
    }

    /// Deletes the oldest segments as long as they have only hints for dropped shards.
    pub(crate) async fn discard_dropped(&self, meta: &ClusterMeta) -> Result<()> {
        let live: BTreeSet<ShardId> = meta.live_shards().map(|(_, shard)| shard.id).collect();
        let may_exist = |shard: &ShardId| shard.0 > meta.last_shard_id || live.contains(shard);
        let is_needed = |segment: &&Segment| segment.writes.shards.iter().any(may_exist);
        let first_needed = self.segments.borrow().iter().find(is_needed).map(|segment| segment.first);
        let end = first_needed.unwrap_or(self.journal.next_sequence());
        // The shards of corrupt hints are unknown, and replay must report their loss.
        if self.was_intact && end > self.next_unacknowledged.get() {
            self.acknowledge(end - 1).await
        } else {
            Ok(())
        }
    }

    /// Deletes the segments whose records have all been acknowledged or dropped.
    async fn release(&self) -> Result<()> {
        let next = self.next_unacknowledged.get();
        match self.journal.release(next).await {
            // The next call retries the removal. If the node restarts first, it resends these hints, which is
            // harmless.
            Err(error) if error.is_failed_removal() => tracing::warn!(%error, "failed to remove sent hints"),
            released => released?,
        }
        let mut segments = self.segments.borrow_mut();
        while segments.get(1).is_some_and(|second| second.first <= next) {
            segments.pop_front();
        }
        if next == self.journal.next_sequence() {
            segments.clear();
        }
        Ok(())
    }

    /// Seals the oldest segment, and returns its first sequence number, its highest write timestamp and the
    /// shards of its hints.
    pub(crate) async fn seal_oldest_segment(&self) -> Result<Option<(u64, u64, BTreeSet<ShardId>)>> {
        if self.segments.borrow().len() == 1 {
            self.journal.roll().await?;
        }
        let segments = self.segments.borrow();
        Ok(segments
            .front()
            .map(|oldest| (oldest.first, oldest.writes.newest(), oldest.writes.shards.clone())))
    }

    /// Drops the oldest segment if it still starts at sequence number `first`. `node` is the target's name.
    pub(crate) async fn drop_oldest(&self, first: u64, node: &str, reason: &str) -> Result<()> {
        let dropped = {
            let mut segments = self.segments.borrow_mut();
            let Some(oldest) = segments.pop_front_if(|oldest| oldest.first == first) else { return Ok(()) };
            let end = segments.front().map_or(self.journal.next_sequence(), |next| next.first);
            self.next_unacknowledged.set(self.next_unacknowledged.get().max(end));
            oldest.writes.count
        };
        add(&self.counts.dropped, dropped);
        if self.is_oversized() {
            tracing::error!(
                node,
                writes = dropped,
                reason = reason,
                "data loss: dropped hints that were too large for the node and confirmed by no replica"
            );
        } else {
            tracing::warn!(
                node,
                writes = dropped,
                reason = reason,
                "dropped hints; the node will fetch these writes from other replicas"
            );
        }
        self.release().await
    }

    /// Returns true if all writes in the oldest segment are older than `time_ns`.
    pub(crate) fn oldest_segment_predates(&self, time_ns: i64) -> bool {
        self.segments.borrow().front().is_some_and(|oldest| (oldest.writes.newest() as i64) < time_ns)
    }

    /// Returns the lowest HLC timestamp in the segments that are not fully delivered.
    pub(crate) fn oldest(&self) -> Option<u64> {
        self.segments.borrow().iter().filter_map(|segment| segment.writes.oldest()).min()
    }

    pub(crate) fn bytes(&self) -> u64 {
        if self.segments.borrow().is_empty() { 0 } else { self.journal.live_bytes() }
    }

    pub(crate) fn statistics(&self) -> Vec<(&'static str, u64)> {
        let counts = &self.counts;
        let queue_depth = self.segments.borrow().iter().map(|segment| segment.writes.count).sum();
        vec![
            ("bytesRead", counts.bytes_read.get()),
            ("bytesWritten", counts.bytes_written.get()),
            ("queueBytes", self.bytes()),
            ("queueDepth", queue_depth),
            ("writeDropped", counts.dropped.get()),
            ("writeNodeReq", counts.requests.get()),
            ("writeNodeReqFail", counts.requests_failed.get()),
            ("writeNodeReqPoints", counts.sent_points.get()),
            ("writeShardReq", counts.queued.get()),
            ("writeShardReqPoints", counts.queued_points.get()),
        ]
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.is_closed.get()
    }

    pub(crate) async fn close(&self) -> Result<()> {
        self.is_closed.set(true);
        self.appended.raise();
        self.journal.close().await
    }

    /// Closes the queue and deletes its files.
    pub(crate) async fn remove(&self) -> Result<()> {
        self.close().await?;
        remove_journal(&self.disk, &self.dir).await?;
        remove_engine_files(&self.disk, &format!("{DIR}/{}", self.node), |_| false).await?;
        Ok(())
    }
}

fn add_to_segment(segments: &mut VecDeque<Segment>, first: u64, writes: HintSummary) {
    match segments.back_mut() {
        Some(segment) if segment.first == first => segment.writes.add(writes),
        _ => segments.push_back(Segment { first, writes }),
    }
}
