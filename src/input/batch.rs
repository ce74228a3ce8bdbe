//! Points gathered from the senders of a listener, written in batches.
//!
//! A batch is written when it is full (`batch-size`) or when `batch-timeout` has passed since its first point, by a task of
//! its own. At most `batch-pending` batches wait for that; beyond, whoever adds waits, which holds a TCP sender back.
//! Nobody hears of what goes wrong, so it is counted; what is refused is kept with its sender ([`crate::write::rejects`]).

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use tidemark_net::socket::Peer;

use crate::line_protocol::{Points, Precision};
use crate::runtime::{Priority, Runtime};
use crate::write::refused::RefusedLine;
use crate::write::{Backend, Consistency, Rejects, Senders, WriteError, WriteRequest, Writer};

/// Bytes after which a batch is written, however few points it has.
const BATCH_BYTES_MAX: usize = 1 << 20;

/// How long a batch waits before it asks a full node again, and how often it asks.
const BUSY_WAIT: Duration = Duration::from_millis(50);
const BUSY_TRIES_MAX: u32 = 100;

/// Where batches go, and when.
#[derive(Debug, Clone)]
pub struct Settings {
    pub database: String,
    /// Empty: the default policy.
    pub retention_policy: String,
    pub consistency: Consistency,
    /// Points.
    pub batch_size: usize,
    /// Batches that may wait to be written.
    pub batch_pending: usize,
    pub batch_timeout: Duration,
}

impl Settings {
    /// To write points that came by `now`, ns.
    pub fn request(&self, now: i64) -> WriteRequest<'_> {
        WriteRequest {
            database: &self.database,
            retention_policy: &self.retention_policy,
            precision: Precision::Nanosecond,
            consistency: self.consistency,
            now,
            unsigned: false,
            validate_keys: false,
        }
    }
}

/// Counters of one listener on one core, beside those of its protocol.
#[derive(Debug, Default)]
pub struct BatchCounters {
    pub batches: Cell<u64>,
    pub batches_failed: Cell<u64>,
    pub points: Cell<u64>,
}

/// Points, and who sent them.
#[derive(Default)]
struct Batch {
    points: Points,
    senders: Senders,
}

/// One listener's batches on one core.
pub struct Batches {
    pub settings: Settings,
    gathered: RefCell<Batch>,
    full: flume::Sender<Batch>,
    rejects: Rejects,
    pub counters: Rc<BatchCounters>,
}

pub fn add(counter: &Cell<u64>, amount: u64) {
    counter.set(counter.get().wrapping_add(amount));
}

impl Batches {
    /// Starts what writes; it ends when the last handle is gone.
    pub fn start<B: Backend + 'static>(
        settings: Settings,
        writer: Rc<Writer<B>>,
        runtime: &Runtime,
    ) -> Rc<Self> {
        let (full, waiting) = flume::bounded::<Batch>(settings.batch_pending.max(1));
        let counters = Rc::<BatchCounters>::default();
        let (gathered, rejects) = (RefCell::default(), writer.rejects.clone());
        let batches = Rc::new(Self { settings, gathered, full, rejects, counters: Rc::clone(&counters) });
        let (own, weak) = (runtime.clone(), Rc::downgrade(&batches));
        let settings = batches.settings.clone();
        runtime.spawn(Priority::Ingest, async move {
            while let Ok(batch) = waiting.recv_async().await {
                write(&settings, &writer, &own, &counters, batch).await;
            }
        });
        let (own, timeout) = (runtime.clone(), batches.settings.batch_timeout);
        runtime.spawn(Priority::Ingest, async move {
            loop {
                own.sleep(timeout).await;
                let Some(batches) = weak.upgrade() else { return };
                batches.hand_over().await;
            }
        });
        batches
    }

    /// Has points of a sender added, with times in ns; waits while too many batches do.
    pub async fn add(&self, from: Peer, put: impl FnOnce(&mut Points)) {
        let is_full = {
            let Batch { points, senders } = &mut *self.gathered.borrow_mut();
            senders.note(points.len(), from);
            put(points);
            points.len() >= self.settings.batch_size || points.bytes() >= BATCH_BYTES_MAX
        };
        if is_full {
            self.hand_over().await;
        }
    }

    /// Has texts kept that are no points, as they were sent: their times count seconds. `now` in ns.
    pub fn refuse(&self, from: Peer, now: i64, texts: Vec<RefusedLine>) {
        let request = WriteRequest { precision: Precision::Second, ..self.settings.request(now) };
        self.rejects.note_texts(&request, texts, || Senders::one("", from));
    }

    /// Has what there is written.
    pub async fn hand_over(&self) {
        let gathered = self.gathered.take();
        if !gathered.points.is_empty() {
            let _ = self.full.send_async(gathered).await;
        }
    }
}

async fn write<B: Backend>(
    settings: &Settings,
    writer: &Writer<B>,
    runtime: &Runtime,
    counters: &BatchCounters,
    batch: Batch,
) {
    let Batch { points, senders } = batch;
    let (request, count) = (settings.request(runtime.wall_ns()), points.len() as u64);
    let database = &settings.database;
    let mut tries = 0;
    let written = loop {
        tries += 1;
        match writer.write_points(&request, &points).await {
            Err(WriteError::Busy(_)) if tries < BUSY_TRIES_MAX => runtime.sleep(BUSY_WAIT).await,
            written => break written,
        }
    };
    writer.rejects.note_points(&request, &written, points, || senders);
    let stored = match written {
        Ok(written) => written.points,
        // Too few owners have it by now; the others get it.
        Err(WriteError::Unreached(_)) => count,
        Err(WriteError::Partial { reason, dropped, written }) => {
            tracing::info!(reason, dropped, database, "points of a listener are not stored");
            written
        }
        Err(error) => {
            add(&counters.batches_failed, 1);
            tracing::warn!(%error, points = count, database, "a batch of a listener is lost");
            return;
        }
    };
    add(&counters.batches, 1);
    add(&counters.points, stored);
}

/// The points that were added, as lines.
#[cfg(test)]
pub(super) fn text_of(points: &Points) -> Vec<String> {
    let mut copying = crate::write::tap::Copying::default();
    points.step(&mut 0, &mut copying, usize::MAX);
    String::from_utf8_lossy(&copying.into_lines().bytes).lines().map(str::to_owned).collect()
}
