//! Stores rejected lines for a day, so that an operator can fix and resend them. Each node has one store, on
//! core 0, with its own journal.
//!
//! The store never delays a write. Lines are buffered in memory and flushed every few seconds, so a crash can
//! lose the latest ones.
//!
//! Each line is stored with its database's id, so that a new database with the same name does not inherit it.
//! When a database is dropped, its lines are hidden as soon as this node's metadata shows the drop, and
//! erased by the next flush. A node that was down during the drop does this once its metadata catches up.
//!
//! In format version 1, a journal record is a list of [`Reject`]s. Version 2 appends a second list with the
//! database id of each line, and version 3 a third with its optional retention policy id.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;
use std::time::Duration;

use hashbrown::HashSet;
use tidemark_engine::Result;
use tidemark_engine::data::binary::{BinaryCodec, decode_exact, encode};
use tidemark_engine::data::{DatabaseId, RetentionPolicyId};
use tidemark_engine::disk::Disk;
use tidemark_engine::journal::{Journal, JournalOptions, Record, Replay};
use tidemark_engine::task::notify::LocalMutex;
use tidemark_meta::{ClusterMeta, ContainerId, View};
use tidemark_query::Reject;

use crate::cores::Cores;

const DIR: &str = "rejects";

/// Limit on the journal's size on disk.
const BYTES_MAX: u64 = 16 << 20;

/// Disk space is freed in whole segments, and never from the active one.
const SEGMENT_BYTES: u64 = 1 << 20;

/// Lines expire after one day.
const AGE_MAX_NS: i64 = 86_400_000_000_000;

const FLUSH_INTERVAL: Duration = Duration::from_secs(2);

/// Limit on the bytes buffered between flushes. Further lines are dropped.
const BUFFER_BYTES_MAX: u64 = 1 << 20;

/// Listing lines or rewriting the journal loads at most this many bytes into memory, keeping the newest
/// lines.
const LOADED_BYTES_MAX: u64 = 4 << 20;

/// A summary of one journal segment.
struct SegmentSummary {
    /// The sequence number of the segment's first record.
    first_sequence: u64,
    /// The wall-clock time at which the segment's newest line was rejected.
    newest_ns: i64,
    /// The database ids of its lines, as in [`Entry`].
    databases: HashSet<Option<DatabaseId>>,
}

/// A rejected line with the id of its destination. The id is `None` if the line was read from a version 1
/// record.
type Entry = (Option<ContainerId>, Reject);

/// Lines that are not on disk yet. They can arrive before the journal is open, because other cores may
/// already be serving.
#[derive(Default)]
pub(crate) struct RejectBuffer {
    rejects: RefCell<Vec<Entry>>,
    bytes: Cell<u64>,
}

impl RejectBuffer {
    pub(crate) fn add(&self, rejects: Vec<(ContainerId, Reject)>) {
        for (id, reject) in rejects {
            let bytes = self.bytes.get() + estimated_size(&reject);
            if bytes > BUFFER_BYTES_MAX {
                return;
            }
            self.bytes.set(bytes);
            self.rejects.borrow_mut().push((Some(id), reject));
        }
    }

    fn take(&self) -> Vec<Entry> {
        self.bytes.set(0);
        self.rejects.take()
    }
}

/// A node's on-disk store of rejected lines.
pub(crate) struct RejectStore<D: Disk> {
    disk: D,
    journal: Journal<D>,
    segments: RefCell<VecDeque<SegmentSummary>>,
    buffer: Rc<RejectBuffer>,
    meta_view: View,
    /// Prevents reads of the journal while it is being modified.
    journal_lock: LocalMutex,
}

fn journal_options() -> JournalOptions {
    JournalOptions { segment_bytes: SEGMENT_BYTES, ..JournalOptions::without_preallocation() }
}

fn estimated_size(reject: &Reject) -> u64 {
    (reject.line.len() + reject.reason.len() + reject.sender.len() + reject.database.len() + 64) as u64
}

impl<D: Disk> RejectStore<D> {
    pub(crate) async fn open(disk: D, buffer: Rc<RejectBuffer>, view: View) -> Result<Self> {
        let mut replay = Replay::open(disk.clone(), DIR, journal_options()).await?;
        let mut segments = VecDeque::new();
        while let Some(record) = replay.next().await? {
            update_segment_summary(
                &mut segments,
                record.segment.first_sequence,
                &decode_reject_record(record.body),
            );
        }
        let (journal, report) = replay.finish(0).await?;
        for corruption in &report.corruptions {
            tracing::warn!(
                file = corruption.file,
                offset = corruption.offset,
                reason = corruption.reason,
                "the journal of rejected lines is corrupt"
            );
        }
        Ok(Self {
            disk,
            journal,
            segments: RefCell::new(segments),
            buffer,
            meta_view: view,
            journal_lock: LocalMutex::new(),
        })
    }

    /// Periodically flushes buffered lines and removes old ones, until the core shuts down.
    pub(crate) async fn run(self: Rc<Self>, cores: Cores) {
        loop {
            cores.runtime().sleep(FLUSH_INTERVAL).await;
            if let Err(error) = self.flush(cores.now().possible.earliest).await {
                tracing::debug!(%error, "failed to store rejected lines");
            }
        }
    }

    /// Appends the buffered lines, erases lines of dropped databases, and deletes the oldest segments if they
    /// have expired or the journal is near its size limit.
    async fn flush(&self, now_ns: i64) -> Result<()> {
        let _guard = self.journal_lock.lock().await;
        let meta = self.meta_view.current();
        let buffer = without_dropped_databases(self.buffer.take(), &meta);
        if !buffer.is_empty() {
            let mut record = Record::new();
            record.extend_from_slice(&encode_reject_record(&buffer));
            let appended = self.journal.append_record(record).await?;
            update_segment_summary(&mut self.segments.borrow_mut(), appended.segment.first_sequence, &buffer);
        }
        self.erase_dropped(&meta, now_ns).await?;
        let should_evict = |oldest: &SegmentSummary| {
            oldest.newest_ns < now_ns - AGE_MAX_NS || self.journal.live_bytes() > BYTES_MAX - SEGMENT_BYTES
        };
        while self.segments.borrow().front().is_some_and(should_evict) {
            if self.segments.borrow().len() == 1 {
                self.journal.roll().await?;
            }
            self.segments.borrow_mut().pop_front();
            let next = self.segments.borrow().front().map(|next| next.first_sequence);
            self.journal.release(next.unwrap_or(self.journal.next_sequence())).await?;
        }
        Ok(())
    }

    /// Rewrites the journal if it has lines of a dropped database or lines without an id. The rewrite is
    /// atomic, and keeps the newest [`LOADED_BYTES_MAX`] bytes of the other lines.
    async fn erase_dropped(&self, meta: &ClusterMeta, now_ns: i64) -> Result<()> {
        let is_stale = |id: &Option<DatabaseId>| id.is_none_or(|id| is_dropped(id, meta));
        if !self.segments.borrow().iter().any(|segment| segment.databases.iter().any(is_stale)) {
            return Ok(());
        }
        let entries = Vec::from(self.read(meta, now_ns, |_| true).await?.entries);
        let first_sequence = self.journal.next_sequence();
        self.journal.rewrite(&[&encode_reject_record(&entries)]).await?;
        let mut segments = self.segments.borrow_mut();
        segments.clear();
        update_segment_summary(&mut segments, first_sequence, &entries);
        Ok(())
    }

    /// Returns the lines of a database, newest first. An empty name selects all databases.
    pub(crate) async fn list(&self, database: &str, now_ns: i64) -> Result<Vec<Reject>> {
        let _guard = self.journal_lock.lock().await;
        let meta = self.meta_view.current();
        // The database may have been renamed since a line was stored.
        let name_of = |id: Option<ContainerId>| Some(meta.database_by_id(id?.database)?.name.as_str());
        let filter =
            |(id, _): &Entry| name_of(*id).is_some_and(|name| database.is_empty() || name == database);
        let mut newest = self.read(&meta, now_ns, filter).await?;
        newest.extend(self.buffer.rejects.borrow().iter().filter(|entry| filter(entry)).cloned());
        Ok(newest.entries.into_iter().rev().filter_map(|entry| with_current_names(entry, &meta)).collect())
    }

    /// Reads the newest lines that match `filter` from the journal, except expired ones and those of dropped
    /// databases.
    async fn read(
        &self,
        meta: &ClusterMeta,
        now_ns: i64,
        filter: impl Fn(&Entry) -> bool,
    ) -> Result<NewestEntries> {
        let mut newest = NewestEntries::default();
        let mut replay = Replay::open(self.disk.clone(), DIR, journal_options()).await?;
        while let Some(record) = replay.next().await? {
            let entries = without_dropped_databases(decode_reject_record(record.body), meta).into_iter();
            newest.extend(entries.filter(|entry| entry.1.time_ns >= now_ns - AGE_MAX_NS && filter(entry)));
        }
        Ok(newest)
    }

    pub(crate) async fn close(&self, now_ns: i64) -> Result<()> {
        self.flush(now_ns).await?;
        self.journal.close().await
    }
}

/// The last [`LOADED_BYTES_MAX`] bytes of a sequence of lines, oldest first.
#[derive(Default)]
struct NewestEntries {
    entries: VecDeque<Entry>,
    bytes: u64,
}

impl NewestEntries {
    fn extend(&mut self, entries: impl Iterator<Item = Entry>) {
        for entry in entries {
            self.bytes += estimated_size(&entry.1);
            self.entries.push_back(entry);
            while self.bytes > LOADED_BYTES_MAX
                && let Some((_, oldest)) = self.entries.pop_front()
            {
                self.bytes -= estimated_size(&oldest);
            }
        }
    }
}

/// Applies renames to a line. A line that was sent to the default policy keeps its empty policy name.
fn with_current_names((id, mut reject): Entry, meta: &ClusterMeta) -> Option<Reject> {
    let id = id?;
    let database = meta.database_by_id(id.database)?;
    reject.database.clone_from(&database.name);
    if !reject.retention_policy.is_empty()
        && let Some(policy) = id.retention_policy.and_then(|id| database.policy_by_id(id))
    {
        reject.retention_policy.clone_from(&policy.name);
    }
    Some(reject)
}

/// Returns whether a database was dropped. An id above `meta.last_id` does not count, because it belongs to a
/// new database that this node's metadata does not include yet.
fn is_dropped(id: DatabaseId, meta: &ClusterMeta) -> bool {
    id.0 <= meta.last_id && meta.database_by_id(id).is_none()
}

/// Removes the lines of dropped databases. A line without an id gets the id that its database name has now.
fn without_dropped_databases(mut entries: Vec<Entry>, meta: &ClusterMeta) -> Vec<Entry> {
    entries.retain_mut(|(id, reject)| {
        *id = id.or_else(|| meta.container_id(&reject.database, &reject.retention_policy));
        id.is_some_and(|id| !is_dropped(id.database, meta))
    });
    entries
}

fn encode_reject_record(entries: &[Entry]) -> Vec<u8> {
    let (rejects, ids): (Vec<Reject>, Vec<ContainerId>) =
        entries.iter().filter_map(|(id, reject)| Some((reject.clone(), (*id)?))).unzip();
    let (databases, policies): (Vec<_>, Vec<_>) =
        ids.iter().map(|id| (id.database, id.retention_policy)).unzip();
    encode(&(rejects, databases, policies))
}

/// Decodes a record of any format version. Returns no lines if it is malformed.
fn decode_reject_record(body: &[u8]) -> Vec<Entry> {
    let mut rest = body;
    if let Ok((rejects, databases)) = <(Vec<Reject>, Vec<DatabaseId>) as BinaryCodec>::take(&mut rest) {
        let mut policies =
            decode_exact::<Vec<Option<RetentionPolicyId>>>(rest).unwrap_or_default().into_iter();
        let id = |database| Some(ContainerId { database, retention_policy: policies.next().flatten() });
        return databases.into_iter().map(id).zip(rejects).collect();
    }
    decode_exact::<Vec<Reject>>(body).unwrap_or_default().into_iter().map(|reject| (None, reject)).collect()
}

/// Updates the summary of the segment that starts at `first_sequence` with these lines.
fn update_segment_summary(segments: &mut VecDeque<SegmentSummary>, first_sequence: u64, entries: &[Entry]) {
    let newest_ns = entries.iter().map(|(_, reject)| reject.time_ns).max().unwrap_or(0);
    let databases = entries.iter().map(|(id, _)| id.map(|id| id.database));
    match segments.back_mut() {
        Some(segment) if segment.first_sequence == first_sequence => {
            segment.newest_ns = segment.newest_ns.max(newest_ns);
            segment.databases.extend(databases);
        }
        _ => segments.push_back(SegmentSummary { first_sequence, newest_ns, databases: databases.collect() }),
    }
}

#[cfg(all(test, feature = "sim"))]
mod tests {
    use tidemark_engine::disk::sim::SimDisk;
    use tidemark_meta::apply::apply;
    use tidemark_meta::{Command, ContainerName, RenamePlan};
    use tidemark_runtime::sim::Simulation;

    use super::*;

    fn create(name: &str) -> Command {
        Command::CreateDatabase { name: name.to_owned(), spec: None, autocreate: false }
    }

    fn apply_commands(view: &View, commands: &[Command]) {
        let mut meta = ClusterMeta::clone(&view.current());
        commands
            .iter()
            .for_each(|command| _ = apply(&mut meta, command).expect("failed to apply the command"));
        view.install(meta.into());
    }

    /// Returns metadata with the databases `a` and `b`.
    fn view() -> View {
        let view = View::default();
        apply_commands(&view, &[create("a"), create("b")]);
        view
    }

    fn reject(time_ns: i64, database: &str, line: String) -> (ContainerId, Reject) {
        let id = view().current().container_id(database, "").expect("database not found");
        let (database, reason, sender) = (database.to_owned(), "why".to_owned(), "me".to_owned());
        let reject = Reject {
            time_ns,
            database,
            retention_policy: String::new(),
            precision: "ns".to_owned(),
            sender,
            reason,
            line,
        };
        (id, reject)
    }

    async fn lines(rejects: &RejectStore<SimDisk>, database: &str, now: i64) -> Vec<String> {
        rejects
            .list(database, now)
            .await
            .expect("failed to list rejected lines")
            .into_iter()
            .map(|reject| reject.line)
            .collect()
    }

    #[test]
    fn rejects_survive_restart_and_expire_after_a_day() {
        let simulation = Simulation::new(1);
        simulation.block_on(async move {
            let disk = SimDisk::new(1);
            let buffer = Rc::<RejectBuffer>::default();
            buffer.add(vec![reject(1, "a", "one".into())]);
            let rejects = RejectStore::open(disk.clone(), Rc::clone(&buffer), view())
                .await
                .expect("failed to open the store");
            buffer.add(vec![reject(2, "b", "two".into())]);
            assert_eq!(lines(&rejects, "", 3).await, ["two", "one"], "buffered lines must be listed");
            rejects.close(3).await.expect("failed to close the store");
            let rejects =
                RejectStore::open(disk, Rc::clone(&buffer), view()).await.expect("failed to open the store");
            buffer.add(vec![reject(AGE_MAX_NS, "a", "three".into())]);
            rejects.flush(AGE_MAX_NS).await.expect("failed to flush the store");
            assert_eq!(lines(&rejects, "a", AGE_MAX_NS).await, ["three", "one"]);
            assert_eq!(lines(&rejects, "a", AGE_MAX_NS + 2).await, ["three"]);
            rejects.flush(3 * AGE_MAX_NS).await.expect("failed to flush the store");
            assert!(rejects.segments.borrow().is_empty());
        });
    }

    #[test]
    fn oldest_rejects_are_evicted_at_the_size_limit() {
        let simulation = Simulation::new(1);
        simulation.block_on(async move {
            let rejects = RejectStore::open(SimDisk::new(1), Rc::default(), view())
                .await
                .expect("failed to open the store");
            for at in 0..40 {
                rejects.buffer.add(vec![reject(at, "a", format!("{at}{}", "x".repeat(900_000)))]);
                rejects.flush(at).await.expect("failed to flush the store");
                assert!(
                    rejects.journal.live_bytes() <= BYTES_MAX,
                    "journal is too large: {} bytes",
                    rejects.journal.live_bytes()
                );
            }
            let retained = lines(&rejects, "a", 40).await;
            assert!(
                retained.len() >= 3 && retained[0].starts_with("39x"),
                "unexpected lines after eviction ({} retained)",
                retained.len()
            );
        });
    }

    #[test]
    fn rejects_of_dropped_database_are_hidden_then_erased() {
        Simulation::new(1).block_on(async move {
            let (disk, meta_view) = (SimDisk::new(1), view());
            let rejects = RejectStore::open(disk.clone(), Rc::default(), meta_view.clone())
                .await
                .expect("failed to open the store");
            // Records of version 1 have no ids.
            let mut record = Record::new();
            record.extend_from_slice(&encode(&vec![
                reject(1, "a", "a1".into()).1,
                reject(1, "b", "b1".into()).1,
            ]));
            rejects.journal.append_record(record).await.expect("failed to write");
            rejects.journal.close().await.expect("failed to close");
            let rejects = RejectStore::open(disk.clone(), Rc::default(), meta_view.clone())
                .await
                .expect("failed to open the store");
            assert_eq!(lines(&rejects, "", 1).await, ["b1", "a1"]);
            rejects.buffer.add(vec![reject(2, "a", "a2".into()), reject(2, "b", "b2".into())]);
            rejects.flush(2).await.expect("failed to flush the store");
            rejects.buffer.add(vec![reject(3, "a", "a3".into())]);

            apply_commands(&meta_view, &[Command::DropDatabase { name: "a".into() }, create("a")]);
            assert_eq!(lines(&rejects, "", 3).await, ["b2", "b1"]);
            rejects.flush(3).await.expect("failed to flush the store");
            rejects.buffer.add(vec![reject(4, "b", "b4".into())]);
            rejects.close(4).await.expect("failed to close the store");

            // Stale metadata must not erase anything.
            let rejects = RejectStore::open(disk.clone(), Rc::default(), View::default())
                .await
                .expect("failed to open the store");
            rejects.close(4).await.expect("failed to close the store");
            // With the metadata from before the drop, any line that was only hidden would be listed.
            let rejects =
                RejectStore::open(disk, Rc::default(), view()).await.expect("failed to open the store");
            assert_eq!(lines(&rejects, "", 4).await, ["b4", "b2", "b1"]);
        });
    }

    #[test]
    fn stored_rejects_follow_a_policy_rename() {
        let view = View::default();
        apply_commands(&view, &[Command::CreateDatabase { name: "a".into(), spec: None, autocreate: true }]);
        let meta = view.current();
        let entry = |policy: &str| {
            (meta.container_id("a", policy), Reject { retention_policy: policy.into(), ..Reject::default() })
        };
        let record = encode_reject_record(&["autogen", "", "absent"].map(entry));
        let from = ContainerName { database: "a".into(), retention_policy: Some("autogen".into()) };
        let plan = RenamePlan::new(&meta, from, "raw").expect("failed to plan the rename");
        apply_commands(&view, &[Command::Rename { plan }]);
        let policy = |entry| Some(with_current_names(entry, &view.current())?.retention_policy);
        let policies: Vec<_> = decode_reject_record(&record).into_iter().filter_map(policy).collect();
        assert_eq!(policies, ["raw", "", "absent"]);
    }
}
