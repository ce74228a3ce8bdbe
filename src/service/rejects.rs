//! Lines that the server refused, kept for a day so that somebody can mend them. One per node, on core 0, in a journal of its own.
//!
//! Nothing here holds up a write: lines are gathered in memory and go to the disk together, every few seconds. What a crash takes of
//! them is no data.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;
use std::time::Duration;

use tidemark_engine::Result;
use tidemark_engine::disk::Disk;
use tidemark_engine::journal::{Journal, JournalOptions, Record, Replay};
use tidemark_engine::model::coded::{bytes_of, whole};

use crate::cores::Reject;
use crate::runtime::Runtime;

const FOLDER: &str = "rejects";

/// On disk.
const BYTES_MAX: u64 = 16 << 20;

/// Whole segments are given back, and the newest is never one of them.
const SEGMENT_BYTES: u64 = 1 << 20;

const AGE_MAX_NS: i64 = 86_400_000_000_000;

const WRITE_EVERY: Duration = Duration::from_secs(2);

/// Bytes gathered between two writes; what comes then is not kept.
const GATHERED_BYTES_MAX: u64 = 1 << 20;

/// Bytes told at once, the newest lines.
const TOLD_BYTES_MAX: u64 = 4 << 20;

/// Records that go together.
struct Segment {
    /// Sequence of its first record.
    first: u64,
    newest_ns: i64,
}

/// Lines that are not on disk yet. They may come before the journal is open: other cores serve already.
#[derive(Default)]
pub struct Gathered {
    rejects: RefCell<Vec<Reject>>,
    bytes: Cell<u64>,
}

impl Gathered {
    pub fn add(&self, rejects: Vec<Reject>) {
        for reject in rejects {
            let bytes = self.bytes.get() + bytes_in(&reject);
            if bytes > GATHERED_BYTES_MAX {
                return;
            }
            self.bytes.set(bytes);
            self.rejects.borrow_mut().push(reject);
        }
    }

    fn take(&self) -> Vec<Reject> {
        self.bytes.set(0);
        self.rejects.take()
    }
}

pub struct Rejects<D: Disk> {
    disk: D,
    journal: Journal<D>,
    segments: RefCell<VecDeque<Segment>>,
    gathered: Rc<Gathered>,
}

fn options() -> JournalOptions {
    JournalOptions { segment_bytes: SEGMENT_BYTES, ..JournalOptions::growing() }
}

fn bytes_in(reject: &Reject) -> u64 {
    (reject.line.len() + reject.reason.len() + reject.sender.len() + reject.database.len() + 64) as u64
}

impl<D: Disk> Rejects<D> {
    pub async fn open(disk: D, gathered: Rc<Gathered>) -> Result<Self> {
        let mut replay = Replay::open(disk.clone(), FOLDER, options()).await?;
        let mut segments = VecDeque::new();
        while let Some(record) = replay.next().await? {
            let newest_ns = rejects_of(record.body).iter().map(|reject| reject.time_ns).max().unwrap_or(0);
            note(&mut segments, record.segment.first, newest_ns);
        }
        let (journal, report) = replay.finish(0).await?;
        for damage in &report.damages {
            tracing::warn!(
                file = damage.file,
                offset = damage.offset,
                what = damage.what,
                "refused lines are damaged"
            );
        }
        Ok(Self { disk, journal, segments: RefCell::new(segments), gathered })
    }

    /// Writes what is gathered and gives up what is old, until the core ends.
    pub async fn run(self: Rc<Self>, runtime: Runtime) {
        loop {
            runtime.sleep(WRITE_EVERY).await;
            if let Err(error) = self.write(runtime.wall_ns()).await {
                tracing::debug!(%error, "refused lines are not kept");
            }
        }
    }

    async fn write(&self, now_ns: i64) -> Result<()> {
        let gathered = self.gathered.take();
        if let Some(newest) = gathered.iter().map(|reject| reject.time_ns).max() {
            let mut record = Record::new();
            record.extend_from_slice(&bytes_of(&gathered));
            let appended = self.journal.append_record(record).await?;
            note(&mut self.segments.borrow_mut(), appended.segment.first, newest);
        }
        let is_superfluous = |oldest: &Segment| {
            oldest.newest_ns < now_ns - AGE_MAX_NS || self.journal.live_bytes() > BYTES_MAX - SEGMENT_BYTES
        };
        while self.segments.borrow().front().is_some_and(is_superfluous) {
            if self.segments.borrow().len() == 1 {
                self.journal.roll().await?;
            }
            self.segments.borrow_mut().pop_front();
            let next = self.segments.borrow().front().map(|next| next.first);
            self.journal.release(next.unwrap_or(self.journal.next_sequence())).await?;
        }
        Ok(())
    }

    /// Those for a database, or all: the newest first.
    pub async fn list(&self, database: &str, now_ns: i64) -> Result<Vec<Reject>> {
        let is_wanted = |reject: &Reject| {
            (database.is_empty() || reject.database == database) && reject.time_ns >= now_ns - AGE_MAX_NS
        };
        let (mut found, mut bytes) = (VecDeque::new(), 0);
        let mut take = |reject: Reject| {
            bytes += bytes_in(&reject);
            found.push_front(reject);
            while bytes > TOLD_BYTES_MAX {
                bytes -= found.pop_back().as_ref().map_or(bytes, bytes_in);
            }
        };
        let mut replay = Replay::open(self.disk.clone(), FOLDER, options()).await?;
        while let Some(record) = replay.next().await? {
            rejects_of(record.body).into_iter().filter(is_wanted).for_each(&mut take);
        }
        self.gathered.rejects.borrow().iter().filter(|reject| is_wanted(reject)).cloned().for_each(&mut take);
        Ok(found.into())
    }

    pub async fn close(&self, now_ns: i64) -> Result<()> {
        self.write(now_ns).await?;
        self.journal.close().await
    }
}

fn rejects_of(body: &[u8]) -> Vec<Reject> {
    whole(body).unwrap_or_default()
}

fn note(segments: &mut VecDeque<Segment>, first: u64, newest_ns: i64) {
    match segments.back_mut() {
        Some(segment) if segment.first == first => segment.newest_ns = segment.newest_ns.max(newest_ns),
        _ => segments.push_back(Segment { first, newest_ns }),
    }
}

#[cfg(all(test, feature = "sim"))]
mod tests {
    use tidemark_engine::disk::sim::SimDisk;

    use super::*;
    use crate::runtime::sim::Simulation;

    fn reject(time_ns: i64, database: &str, line: String) -> Reject {
        let (database, reason, sender) = (database.to_owned(), "why".to_owned(), "me".to_owned());
        Reject {
            time_ns,
            database,
            retention_policy: String::new(),
            precision: "ns".to_owned(),
            sender,
            reason,
            line,
        }
    }

    async fn lines(rejects: &Rejects<SimDisk>, database: &str, now: i64) -> Vec<String> {
        rejects.list(database, now).await.expect("a list").into_iter().map(|reject| reject.line).collect()
    }

    #[test]
    fn refused_lines_outlast_a_restart_and_go_after_a_day() {
        let simulation = Simulation::new(1);
        simulation.block_on(async move {
            let disk = SimDisk::new(1);
            let gathered = Rc::<Gathered>::default();
            gathered.add(vec![reject(1, "a", "one".into())]);
            let rejects = Rejects::open(disk.clone(), Rc::clone(&gathered)).await.expect("it opens");
            gathered.add(vec![reject(2, "b", "two".into())]);
            assert_eq!(lines(&rejects, "", 3).await, ["two", "one"], "also before they are written");
            rejects.close(3).await.expect("written");
            let rejects = Rejects::open(disk, Rc::clone(&gathered)).await.expect("it opens");
            gathered.add(vec![reject(AGE_MAX_NS, "a", "three".into())]);
            rejects.write(AGE_MAX_NS).await.expect("written");
            assert_eq!(lines(&rejects, "a", AGE_MAX_NS).await, ["three", "one"]);
            assert_eq!(lines(&rejects, "a", AGE_MAX_NS + 2).await, ["three"]);
            rejects.write(3 * AGE_MAX_NS).await.expect("written");
            assert!(rejects.segments.borrow().is_empty());
        });
    }

    #[test]
    fn the_oldest_make_room() {
        let simulation = Simulation::new(1);
        simulation.block_on(async move {
            let rejects = Rejects::open(SimDisk::new(1), Rc::default()).await.expect("it opens");
            for at in 0..40 {
                rejects.gathered.add(vec![reject(at, "a", format!("{at}{}", "x".repeat(900_000)))]);
                rejects.write(at).await.expect("written");
                assert!(rejects.journal.live_bytes() <= BYTES_MAX, "{}", rejects.journal.live_bytes());
            }
            let kept = lines(&rejects, "a", 40).await;
            assert!(kept.len() >= 3 && kept[0].starts_with("39x"), "{}", kept.len());
        });
    }
}
