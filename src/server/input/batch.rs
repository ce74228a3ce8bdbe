//! Collects the points that a listener receives and writes them in batches.
//!
//! A background task writes a batch when it is full (`batch-size`) or `batch-timeout` expires. At most
//! `batch-pending` batches are queued, within the core's connection budget. When the queue is full, adding a
//! point waits, which applies backpressure to TCP senders.
//!
//! Senders receive no errors, so failures are counted, and rejected points are recorded with their sender in
//! [`crate::write::rejects`].

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use tidemark_line_protocol::{Points, Precision};
use tidemark_memory::Reservation;
use tidemark_net::budget::{Budget, ConnectionAccount, Usage};
use tidemark_net::socket::Peer;
use tidemark_runtime::{Priority, Runtime};

use super::error_count::ErrorCount;
use crate::cores::counters::add;
use crate::write::rejects::classify::RejectedLine;
use crate::write::{Backend, Consistency, RejectCollector, Senders, WriteError, WriteRequest, Writer};

/// A batch is written once it reaches this size, regardless of its point count.
const BATCH_BYTES_MAX: usize = 1 << 20;

/// The retry delay and the maximum number of attempts while the node is overloaded.
const BUSY_RETRY_DELAY: Duration = Duration::from_millis(50);
const BUSY_ATTEMPTS_MAX: u32 = 100;

/// The write destination and batching limits of a listener.
#[derive(Debug, Clone)]
pub(crate) struct Settings {
    pub database: String,
    /// Closes once startup has found or created the database, or has given up.
    pub database_creation: flume::Receiver<()>,
    /// Empty selects the default retention policy.
    pub retention_policy: String,
    pub consistency: Consistency,
    /// The maximum number of points in a batch.
    pub batch_size: usize,
    /// The maximum number of queued batches.
    pub batch_pending: usize,
    pub batch_timeout: Duration,
}

impl Settings {
    /// Waits while startup is creating the database. Call it before writing.
    pub(crate) async fn wait_for_database(&self) {
        let _ = self.database_creation.recv_async().await;
    }

    /// Builds the write request for points received at `now`, in nanoseconds.
    pub(crate) fn request(&self, now: i64) -> WriteRequest<'_> {
        WriteRequest {
            database: &self.database,
            retention_policy: &self.retention_policy,
            destination_id: None,
            precision: Precision::Nanosecond,
            consistency: self.consistency,
            now,
            unsigned: false,
            validate_keys: false,
        }
    }
}

/// Protocol-independent counters for one listener on one core.
#[derive(Debug, Default)]
pub(crate) struct BatchCounters {
    pub batches: Cell<u64>,
    pub batches_failed: Cell<u64>,
    pub points: Cell<u64>,
    pub errors: ErrorCount,
}

/// Points and their senders.
#[derive(Default)]
struct Batch {
    points: Points,
    senders: Senders,
}

/// Batches the points of one listener on one core.
pub(crate) struct Batcher {
    pub settings: Settings,
    open_batch: RefCell<Batch>,
    pub budget: Budget,
    queue: flume::Sender<(Batch, Reservation<ConnectionAccount>)>,
    /// The number of flushed batches whose write has not finished.
    unwritten: Rc<Cell<usize>>,
    rejects: RejectCollector,
    pub counters: Rc<BatchCounters>,
}

impl Batcher {
    /// Spawns the writer and timer tasks. They exit after the last handle is dropped.
    pub(crate) fn start<B: Backend + 'static>(
        settings: Settings,
        writer: Rc<Writer<B>>,
        budget: &Budget,
        errors: ErrorCount,
        runtime: &Runtime,
    ) -> Rc<Self> {
        let (queue, receiver) =
            flume::bounded::<(Batch, Reservation<ConnectionAccount>)>(settings.batch_pending.max(1));
        let counters = Rc::new(BatchCounters { errors, ..BatchCounters::default() });
        let (current, rejects) = (RefCell::default(), writer.rejects.clone());
        let unwritten = Rc::<Cell<usize>>::default();
        let batcher = Rc::new(Self {
            settings,
            open_batch: current,
            budget: budget.clone(),
            queue,
            unwritten: Rc::clone(&unwritten),
            rejects,
            counters: Rc::clone(&counters),
        });
        let (task_runtime, weak) = (runtime.clone(), Rc::downgrade(&batcher));
        let settings = batcher.settings.clone();
        runtime.spawn(Priority::Ingest, async move {
            settings.wait_for_database().await;
            while let Ok((batch, _charge)) = receiver.recv_async().await {
                write(&settings, &writer, &task_runtime, &counters, batch).await;
                unwritten.set(unwritten.get() - 1);
            }
        });
        let (task_runtime, timeout) = (runtime.clone(), batcher.settings.batch_timeout);
        runtime.spawn(Priority::Ingest, async move {
            loop {
                task_runtime.sleep(timeout).await;
                let Some(batcher) = weak.upgrade() else { return };
                batcher.flush().await;
            }
        });
        batcher
    }

    /// Calls `append` to add points with nanosecond timestamps. Call [`Self::make_room`] before parsing them,
    /// so that a sender that has to wait holds only its input, and again after the last one.
    pub(crate) fn add(&self, from: Peer, append: impl FnOnce(&mut Points)) {
        let Batch { points, senders } = &mut *self.open_batch.borrow_mut();
        senders.record(points.len(), from);
        append(points);
    }

    /// Queues the current batch if it is full. Waits while the queue is full.
    pub(crate) async fn make_room(&self) {
        while self.is_full() {
            let charge = self.budget.acquire(Usage::Batch, 0).await;
            if self.is_full() {
                // Boxed, so that the tasks of idle connections have no space for a batch.
                Box::pin(self.enqueue(charge)).await;
            }
        }
    }

    fn is_full(&self) -> bool {
        let points = &self.open_batch.borrow().points;
        points.len() >= self.settings.batch_size.max(1) || points.bytes() >= BATCH_BYTES_MAX
    }

    /// Records lines that failed to parse, verbatim. Timestamps in the lines are in seconds; `now` is in
    /// nanoseconds.
    pub(crate) fn record_rejects(&self, from: Peer, now: i64, lines: Vec<RejectedLine>) {
        let request = WriteRequest { precision: Precision::Second, ..self.settings.request(now) };
        self.rejects.record_unparsable(&request, lines, || Senders::single("", from));
    }

    /// Queues the current batch for writing, unless it is empty. Canceling this loses the batch.
    pub(crate) async fn flush(&self) {
        self.enqueue(self.budget.acquire(Usage::Batch, 0).await).await;
    }

    async fn enqueue(&self, mut charge: Reservation<ConnectionAccount>) {
        let current = self.open_batch.take();
        if !current.points.is_empty() {
            self.unwritten.set(self.unwritten.get() + 1);
            // The size of the points excludes spare capacity and hash tables.
            charge.set((size_of::<Batch>() + 2 * current.points.bytes()) as u64);
            let _ = self.queue.send_async((current, charge)).await;
        }
    }

    /// Returns true if no points are waiting to be written.
    pub fn is_idle(&self) -> bool {
        self.unwritten.get() == 0 && self.open_batch.borrow().points.is_empty()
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
    let (mut request, count) = (settings.request(runtime.wall_ns()), points.len() as u64);
    let database = &settings.database;
    let mut attempts = 0;
    let written = loop {
        attempts += 1;
        request.begin_attempt(&writer.backend().metadata());
        match writer.write_points(&request, &points).await {
            Err(WriteError::Busy(_)) if attempts < BUSY_ATTEMPTS_MAX => runtime.sleep(BUSY_RETRY_DELAY).await,
            written => break written,
        }
    };
    writer.rejects.record_points(&request, &written, points, || senders);
    let stored = match written {
        Ok(written) => written.points,
        // The consistency level was not met, but the remaining replicas will receive the write later.
        Err(WriteError::ConsistencyNotMet(_)) => count,
        Err(WriteError::Partial { reason, dropped, written }) => {
            counters.errors.record();
            tracing::info!(reason, dropped, database, "dropped some points from a listener batch");
            written
        }
        Err(error) => {
            add(&counters.batches_failed, 1);
            counters.errors.record_loss();
            tracing::warn!(%error, points = count, database, "failed to write a listener batch; dropped it");
            return;
        }
    };
    add(&counters.batches, 1);
    add(&counters.points, stored);
}

/// Formats the points as line protocol.
#[cfg(test)]
pub(super) fn to_lines(points: &Points) -> Vec<String> {
    let lines = std::cell::Cell::new(bytes::Bytes::new());
    points.step(
        &mut 0,
        &mut crate::write::subscription_tap::LineCollector::new(u64::MAX, &|it| lines.set(it.bytes)),
        usize::MAX,
    );
    String::from_utf8_lossy(&lines.take()).lines().map(str::to_owned).collect()
}
