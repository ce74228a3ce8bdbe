//! One queue on disk: a journal that grows, and what is known of its segments without reading them.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;

use tidemark_engine::disk::{Disk, remove_own_files};
use tidemark_engine::journal::{Journal, JournalOptions, Record, Replay, remove_journal};
use tidemark_engine::model::batch::outline;
use tidemark_engine::model::{NodeId, ShardId};
use tidemark_engine::wait::{Gate, Signal};
use tidemark_engine::wal::{Entry, entries_of};
use tidemark_engine::{Error, Result};

use super::gaps::Gap;
use crate::cluster::watch::SETTLED_NS;

/// Of all queues.
pub const FOLDER: &str = "hints";

/// Hints leave the last of a disk to the node's own writes, and to what makes room.
const OPTIONS: JournalOptions = JournalOptions { free_bytes_min: 128 << 20, ..JournalOptions::growing() };

pub struct Queue<D: Disk> {
    pub node: NodeId,
    pub number: u64,
    pub folder: String,
    /// No damage was found when it was opened.
    pub was_whole: bool,
    /// The records of a former run's last moments, and the clock at which these began.
    pub last_moments: Option<((u64, u64), u64)>,
    disk: D,
    journal: Journal<D>,
    segments: RefCell<VecDeque<Segment>>,
    /// The oldest record that the node has not taken.
    next: Cell<u64>,
    /// What comes while a record is written goes together into the next one.
    gathering: RefCell<Rc<Group>>,
    writing: Gate,
    /// Raised with every record, and at the end.
    pub filled: Signal,
    is_closed: Cell<bool>,
    pub counts: Counts,
}

/// Writes that become one record.
#[derive(Default)]
struct Group {
    record: RefCell<Option<Record>>,
    written: OnceCell<Result<()>>,
}

/// Records that go together.
struct Segment {
    /// Sequence of its first record.
    first: u64,
    writes: Kept,
}

/// What is known of some writes.
#[derive(Default)]
struct Kept {
    count: u64,
    /// By shard: what its owner lacks without them.
    gaps: BTreeMap<ShardId, Gap>,
}

impl Kept {
    fn of(entries: &[Entry<'_>]) -> Self {
        let mut kept = Self { count: entries.len() as u64, ..Self::default() };
        for entry in entries {
            if let Entry::Write { shard, group, .. } = entry {
                let clock = outline_of(entry).1;
                kept.add_gap(Gap { shard: *shard, group: *group, since: clock, until: clock });
            }
        }
        kept
    }

    fn add_gap(&mut self, gap: Gap) {
        self.gaps.entry(gap.shard).and_modify(|known| *known = known.and(gap)).or_insert(gap);
    }

    fn add(&mut self, more: Self) {
        self.count += more.count;
        more.gaps.into_values().for_each(|gap| self.add_gap(gap));
    }

    /// The least clock of their versions.
    fn oldest(&self) -> Option<u64> {
        self.gaps.values().map(|gap| gap.since).min()
    }

    fn newest(&self) -> u64 {
        self.gaps.values().map(|gap| gap.until).max().unwrap_or(0)
    }
}

/// From the start on.
#[derive(Default)]
pub struct Counts {
    pub kept: Cell<u64>,
    pub kept_points: Cell<u64>,
    pub dropped: Cell<u64>,
    pub calls: Cell<u64>,
    pub calls_failed: Cell<u64>,
    pub sent_points: Cell<u64>,
    pub bytes_read: Cell<u64>,
    pub bytes_written: Cell<u64>,
}

pub fn add(to: &Cell<u64>, amount: u64) {
    to.set(to.get() + amount);
}

/// What a node lacks without these writes.
pub fn gaps_of(entries: &[Entry<'_>]) -> Vec<Gap> {
    Kept::of(entries).gaps.into_values().collect()
}

/// Points of an entry, and the clock of its version.
fn outline_of(entry: &Entry<'_>) -> (u64, u64) {
    match entry {
        Entry::Write { batch, .. } => outline(batch).map_or((0, 0), |(version, rows)| (rows, version)),
        _ => (0, 0),
    }
}

/// Nodes and numbers of the queues there are.
pub async fn found<D: Disk>(disk: &D) -> Result<Vec<(NodeId, u64)>> {
    let mut found = Vec::new();
    for node in disk.list(FOLDER).await?.into_iter().filter(|entry| entry.is_dir) {
        let Ok(id) = node.name.parse() else { continue };
        for queue in disk.list(&format!("{FOLDER}/{}", node.name)).await? {
            found.extend(queue.name.parse().ok().filter(|_| queue.is_dir).map(|number| (NodeId(id), number)));
        }
    }
    Ok(found)
}

impl<D: Disk> Queue<D> {
    /// Reads what is left of it from the former start.
    pub async fn open(disk: D, node: NodeId, number: u64) -> Result<Self> {
        let folder = format!("{FOLDER}/{node}/{number}");
        let mut replay = Replay::open(disk.clone(), &folder, OPTIONS).await?;
        let mut segments: VecDeque<Segment> = VecDeque::new();
        while let Some(record) = replay.next().await? {
            let entries = entries_of(record.body).unwrap_or_default();
            note(&mut segments, record.segment.first, Kept::of(&entries));
        }
        let (journal, report) = replay.finish(0).await?;
        for damage in &report.damages {
            tracing::error!(file = damage.file, offset = damage.offset, what = damage.what, "hints damaged");
        }
        let next = segments.front().map_or(journal.next_sequence(), |oldest| oldest.first);
        let newest = segments.iter().map(|segment| segment.writes.newest()).max();
        let since = newest.unwrap_or(0).saturating_sub(SETTLED_NS);
        let late = segments.iter().find(|segment| segment.writes.newest() >= since);
        Ok(Self {
            last_moments: late.map(|segment| ((segment.first, journal.next_sequence() - 1), since)),
            node,
            number,
            folder,
            was_whole: report.damages.is_empty(),
            disk,
            journal,
            segments: RefCell::new(segments),
            next: Cell::new(next),
            gathering: RefCell::default(),
            writing: Gate::new(),
            filled: Signal::new(),
            is_closed: Cell::new(false),
            counts: Counts::default(),
        })
    }

    /// Durable when it answers.
    pub async fn append(&self, record: Record) -> Result<()> {
        let group = Rc::clone(&self.gathering.borrow());
        match &mut *group.record.borrow_mut() {
            Some(gathered) => gathered.extend_from_slice(record.body()),
            none => *none = Some(record),
        }
        let _inside = self.writing.enter().await;
        if let Some(written) = group.written.get() {
            return written.clone();
        }
        self.gathering.take();
        let gathered = group.record.take();
        let written = match gathered {
            Some(record) => self.write(record).await,
            // Whoever wrote it has given up half way.
            None => Err(Error::Cancelled),
        };
        let _ = group.written.set(written.clone());
        written
    }

    async fn write(&self, record: Record) -> Result<()> {
        let bytes = record.body_len() as u64;
        let entries = entries_of(record.body()).unwrap_or_default();
        let writes = Kept::of(&entries);
        let points = entries.iter().map(|entry| outline_of(entry).0).sum();
        let appended = self.journal.append_record(record).await?;
        add(&self.counts.kept, writes.count);
        note(&mut self.segments.borrow_mut(), appended.segment.first, writes);
        add(&self.counts.kept_points, points);
        add(&self.counts.bytes_written, bytes);
        self.filled.raise();
        Ok(())
    }

    /// The records that the node has not taken; `None`: it has all.
    pub fn unsent(&self) -> Option<(u64, u64)> {
        let (next, end) = (self.next.get(), self.journal.next_sequence());
        (next < end).then(|| (next, end - 1))
    }

    /// Reads from the first of some records on, beside what is appended meanwhile.
    pub async fn read(&self, (first, last): (u64, u64)) -> Result<Replay<D>> {
        let mut replay = Replay::open(self.disk.clone(), &self.folder, OPTIONS).await?;
        replay.keep_only(first..=last);
        Ok(replay)
    }

    /// The node has everything up to a record.
    pub async fn taken(&self, through: u64) -> Result<()> {
        self.next.set(self.next.get().max(through + 1));
        if self.unsent().is_none() {
            // All room is given back.
            self.journal.rest().await?;
        }
        self.release().await
    }

    async fn release(&self) -> Result<()> {
        let next = self.next.get();
        match self.journal.release(next).await {
            // The next release tries again. Until then a restart sends these hints again, which is harmless.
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

    /// The first sequence of the oldest segment, to which nothing is added any more, and what the node lacks without it.
    pub async fn oldest_segment(&self) -> Result<Option<(u64, Vec<Gap>)>> {
        if self.segments.borrow().len() == 1 {
            self.journal.roll().await?;
        }
        let segments = self.segments.borrow();
        Ok(segments.front().map(|oldest| (oldest.first, oldest.writes.gaps.values().copied().collect())))
    }

    /// Gives up the segment with this first sequence, if it is the oldest.
    pub async fn drop_oldest(&self, first: u64, why: &str) -> Result<()> {
        let dropped = {
            let mut segments = self.segments.borrow_mut();
            let Some(oldest) = segments.pop_front_if(|oldest| oldest.first == first) else { return Ok(()) };
            let end = segments.front().map_or(self.journal.next_sequence(), |next| next.first);
            self.next.set(self.next.get().max(end));
            oldest.writes.count
        };
        add(&self.counts.dropped, dropped);
        tracing::warn!(node = %self.node, writes = dropped, why, "hints are given up: the node gets these writes from other owners");
        self.release().await
    }

    /// Whether the oldest segment has nothing that was made after this time.
    pub fn is_older_than(&self, time_ns: i64) -> bool {
        self.segments.borrow().front().is_some_and(|oldest| (oldest.writes.newest() as i64) < time_ns)
    }

    /// The least clock of the writes that the node has not taken.
    pub fn oldest(&self) -> Option<u64> {
        self.segments.borrow().iter().filter_map(|segment| segment.writes.oldest()).min()
    }

    pub fn bytes(&self) -> u64 {
        if self.segments.borrow().is_empty() { 0 } else { self.journal.live_bytes() }
    }

    pub fn values(&self) -> Vec<(&'static str, u64)> {
        let counts = &self.counts;
        let waiting = self.segments.borrow().iter().map(|segment| segment.writes.count).sum();
        vec![
            ("bytesRead", counts.bytes_read.get()),
            ("bytesWritten", counts.bytes_written.get()),
            ("queueBytes", self.bytes()),
            ("queueDepth", waiting),
            ("writeDropped", counts.dropped.get()),
            ("writeNodeReq", counts.calls.get()),
            ("writeNodeReqFail", counts.calls_failed.get()),
            ("writeNodeReqPoints", counts.sent_points.get()),
            ("writeShardReq", counts.kept.get()),
            ("writeShardReqPoints", counts.kept_points.get()),
        ]
    }

    pub fn is_closed(&self) -> bool {
        self.is_closed.get()
    }

    pub async fn close(&self) -> Result<()> {
        self.is_closed.set(true);
        self.filled.raise();
        self.journal.close().await
    }

    /// Ends it for good.
    pub async fn remove(&self) -> Result<()> {
        self.close().await?;
        remove_journal(&self.disk, &self.folder).await?;
        remove_own_files(&self.disk, &format!("{FOLDER}/{}", self.node), |_| false).await?;
        Ok(())
    }
}

fn note(segments: &mut VecDeque<Segment>, first: u64, writes: Kept) {
    match segments.back_mut() {
        Some(segment) if segment.first == first => segment.writes.add(writes),
        _ => segments.push_back(Segment { first, writes }),
    }
}
