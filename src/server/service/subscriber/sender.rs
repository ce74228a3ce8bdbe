//! Sends the writes of one queue, and retries those that fail.
//!
//! Several tasks send concurrently while all is well. A write that was in the queue during a failure is sent
//! only after all earlier ones have left it, and before any later one. A backlog therefore arrives in order,
//! and a destination that is down gets one request at a time. Points matter more than their order: if new
//! writes come faster than that and threaten to fill the queue, all tasks send again.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::time::Duration;

use tidemark_engine::task::Signal;

use super::destination::{Connection, Destination, Failure};
use super::drops::Drops;
use super::{Settings, without_credentials};
use crate::cores::Cores;
use crate::cores::counters::add;
use crate::write::subscription_tap::{Backlog, Lines};

/// The delay before a retry doubles within these bounds.
const BACKOFF_MIN: Duration = Duration::from_millis(200);
const BACKOFF_MAX: Duration = Duration::from_secs(5);

/// A write is dropped after this many rounds with a [`Failure::Unclear`], which take about 25 seconds.
const UNCLEAR_ROUNDS_MAX: u32 = 10;

/// A failed destination is avoided for this many times the duration of the attempt. One that does not respond
/// then costs a task of an ANY subscription a tenth of its time.
const AVOIDANCE_FACTOR: u64 = 10;

/// The latest names of a queue's database and retention policy. Queued points are sent with them, even after
/// the policy is dropped.
#[derive(Clone, Default)]
pub(super) struct SourceName {
    pub database: String,
    pub retention_policy: String,
}

/// One destination of a queue.
pub(super) struct Target {
    /// Has no credentials.
    pub url: String,
    /// The error is why the URL is invalid.
    pub destination: Result<Destination, String>,
    pub points_written: Cell<u64>,
    pub failures: Cell<u64>,
    /// Set while the last attempt has failed: the monotonic time until which others are preferred.
    avoided_until_ns: Cell<Option<u64>>,
}

impl Target {
    pub(super) fn new(url: &str) -> Self {
        let (points_written, failures, avoided_until_ns) = Default::default();
        let (destination, url) = (Destination::parse(url), without_credentials(url));
        Self { url, destination, points_written, failures, avoided_until_ns }
    }
}

/// Decides which writes may be sent. They are numbered in the order in which they were queued.
#[derive(Default)]
struct Turns {
    next: Cell<u64>,
    /// The writes that the tasks hold.
    held: RefCell<BTreeSet<u64>>,
    /// The writes below this number were queued during a failure.
    ordered_until: Cell<u64>,
    finished: Signal,
}

impl Turns {
    fn begin(&self) -> u64 {
        let number = self.next.replace(self.next.get() + 1);
        self.held.borrow_mut().insert(number);
        number
    }

    async fn wait(&self, number: u64) {
        let allows = |oldest: &u64| *oldest == number || *oldest >= self.ordered_until.get();
        self.finished.until(|| self.held.borrow().first().is_none_or(allows)).await;
    }

    /// Orders the writes that the tasks hold, and the `queued` ones that follow them.
    fn order_backlog(&self, queued: usize) {
        self.ordered_until.set(self.next.get() + queued as u64);
    }

    fn end_order(&self) {
        self.ordered_until.set(0);
    }

    fn finish(&self, number: u64) {
        self.held.borrow_mut().remove(&number);
        self.finished.raise();
    }
}

/// The state that the tasks of one queue share.
pub(super) struct Sender {
    cores: Cores,
    settings: Settings,
    name: String,
    pub source: RefCell<SourceName>,
    pub targets: Vec<Target>,
    queue: flume::Receiver<Lines>,
    pub backlog: Backlog,
    /// The queue's current share of the memory.
    pub bytes_max: Cell<u64>,
    pub drops: Drops,
    turns: Turns,
    /// The [`fill`](Self::fill) at which the order of a backlog is given up.
    ordered_fill_max: Cell<f64>,
    /// The next target in round-robin order.
    next_target: Cell<usize>,
    /// The number of writes that did not fit in the queue.
    overflows: Cell<u64>,
    /// Whether all targets failed in the last round.
    is_failing: Cell<bool>,
}

impl Sender {
    pub(super) fn new(
        cores: Cores,
        settings: Settings,
        name: String,
        targets: Vec<Target>,
        queue: flume::Receiver<Lines>,
        drops: Drops,
    ) -> Self {
        let (source, backlog, turns, next_target, overflows, is_failing) = Default::default();
        let (bytes_max, ordered_fill_max) = Default::default();
        Self {
            cores,
            settings,
            name,
            source,
            targets,
            queue,
            backlog,
            bytes_max,
            ordered_fill_max,
            drops,
            turns,
            next_target,
            overflows,
            is_failing,
        }
    }

    pub(super) fn record_overflow(&self, points: u64) {
        add(&self.overflows, 1);
        self.drops.record(points, "its queue is full");
    }

    /// Returns whether there are unsent points, and a destination that is accepting them.
    pub(super) fn is_delivering(&self) -> bool {
        self.backlog.points() > 0 && !self.is_failing.get()
    }

    /// Returns whether there are unsent points that no destination accepts.
    pub(super) fn is_retrying(&self) -> bool {
        self.backlog.points() > 0 && self.is_failing.get()
    }

    /// Runs until the subscription has been dropped and its queue is empty.
    pub(super) async fn run(&self) {
        let mut connections: Vec<Option<Connection>> = self.targets.iter().map(|_| None).collect();
        while let Ok(lines) = self.queue.recv_async().await {
            let number = self.turns.begin();
            if let Err((points, cause)) = self.deliver(number, &lines, &mut connections).await {
                self.drops.record(points, &cause);
            }
            self.backlog.remove(&lines);
            self.turns.finish(number);
        }
        if self.backlog.points() == 0 {
            self.drops.log("the subscription was dropped");
        }
    }

    /// Sends a write until it is accepted. The error has the number of points to drop, and the cause.
    async fn deliver(
        &self,
        number: u64,
        lines: &Lines,
        connections: &mut [Option<Connection>],
    ) -> Result<(), (u64, String)> {
        let (mut backoff, mut unclear_rounds, mut overflows_before) = (BACKOFF_MIN, 0, None);
        loop {
            self.turns.wait(number).await;
            if self.queue.is_disconnected() && self.is_failing.get() {
                return Err((lines.points, "the subscription was dropped".to_owned()));
            }
            let result = self.send_to_any(lines, connections).await;
            self.record_round(matches!(result, Err(Failure::Unavailable(_) | Failure::Unclear(_))));
            let error = match result {
                Ok(()) => return Ok(()),
                Err(Failure::Refused { points, error }) => return Err((points, error)),
                Err(Failure::Unavailable(error)) => error,
                Err(Failure::Unclear(error)) => {
                    unclear_rounds += 1;
                    error
                }
            };
            // The write itself may be the cause, such as one that is too large for a proxy.
            let has_overflowed = *overflows_before.get_or_insert(self.overflows.get()) < self.overflows.get();
            if has_overflowed || unclear_rounds == UNCLEAR_ROUNDS_MAX {
                return Err((lines.points, error));
            }
            self.cores.runtime().sleep(backoff).await;
            backoff = BACKOFF_MAX.min(backoff * 2);
        }
    }

    /// Orders the backlog after a failure and at the recovery, until half of the remaining room is used.
    fn record_round(&self, has_failed: bool) {
        let fill = self.fill();
        if self.is_failing.replace(has_failed) || has_failed {
            self.turns.order_backlog(self.queue.len());
            self.ordered_fill_max.set(fill.max(fill.midpoint(1.0)));
        } else if fill >= self.ordered_fill_max.get() {
            self.turns.end_order();
        }
    }

    /// Returns how full the queue is, where 1 is its limit in writes or bytes.
    fn fill(&self) -> f64 {
        let of_writes = self.queue.len() as f64 / self.settings.queue_capacity.max(1) as f64;
        of_writes.max(self.backlog.bytes() as f64 / self.bytes_max.get().max(1) as f64)
    }

    /// Tries the targets until one accepts or refuses the write.
    async fn send_to_any(
        &self,
        lines: &Lines,
        connections: &mut [Option<Connection>],
    ) -> Result<(), Failure> {
        let mut failure = None;
        for (index, destination) in self.candidates() {
            let started_ns = self.cores.runtime().monotonic_ns();
            let result = self.send(destination, lines, &mut connections[index]).await;
            self.record_attempt(&self.targets[index], lines, &result, started_ns);
            let Err(error) = result else { return Ok(()) };
            connections[index] = None;
            if matches!(error, Failure::Refused { .. }) {
                return Err(error);
            }
            // A target that is unavailable may accept the write later.
            if !matches!(failure, Some(Failure::Unavailable(_))) {
                failure = Some(error);
            }
        }
        let invalid = || Failure::Refused { points: lines.points, error: "its URL is invalid".to_owned() };
        Err(failure.unwrap_or_else(invalid))
    }

    /// Returns the valid targets in round-robin order, but those that have failed last. Once a target is no
    /// longer avoided, a single write tries it first.
    fn candidates(&self) -> Vec<(usize, &Destination)> {
        let targets = self.targets.iter().enumerate();
        let mut valid =
            Vec::from_iter(targets.filter_map(|(at, it)| Some((at, it.destination.as_ref().ok()?))));
        let first = self.next_target.get() % valid.len().max(1);
        self.next_target.set(first + 1);
        valid.rotate_left(first);
        let (now_ns, avoided) =
            (self.cores.runtime().monotonic_ns(), |at: usize| &self.targets[at].avoided_until_ns);
        match valid.first().map(|(at, _)| avoided(*at)) {
            Some(due) if due.get().is_some_and(|until_ns| until_ns <= now_ns) => {
                due.set(Some(now_ns.saturating_add(self.settings.timeout.as_nanos() as u64)));
                valid[1..].sort_by_key(|(at, _)| avoided(*at).get().is_some());
            }
            _ => valid.sort_by_key(|(at, _)| avoided(*at).get().is_some()),
        }
        valid
    }

    async fn send(
        &self,
        destination: &Destination,
        lines: &Lines,
        connection: &mut Option<Connection>,
    ) -> Result<(), Failure> {
        let runtime = self.cores.runtime();
        let path = lines.path.through(self.cores.view().current().cluster_id);
        let SourceName { database, retention_policy } = self.source.borrow().clone();
        let sending = async {
            // The server may have closed an idle connection, so reconnect once without counting a failure.
            if let Some(open) = connection {
                match destination.send(open, &database, &retention_policy, lines, &path).await {
                    Err(Failure::Unavailable(_)) => *connection = None,
                    result => return result,
                }
            }
            let opened = destination.connect(runtime, &*self.settings.connector, &self.settings.tls).await;
            let open = connection.insert(opened.map_err(|error| Failure::Unavailable(error.to_string()))?);
            destination.send(open, &database, &retention_policy, lines, &path).await
        };
        let timed_out = || Err(Failure::Unavailable("timed out sending to the destination".to_owned()));
        runtime.timeout(self.settings.timeout, sending).await.unwrap_or_else(timed_out)
    }

    /// Updates the statistics of `target`, and logs when it starts to fail or recovers.
    fn record_attempt(&self, target: &Target, lines: &Lines, result: &Result<(), Failure>, started_ns: u64) {
        let (name, destination, now_ns) = (&self.name, &target.url, self.cores.runtime().monotonic_ns());
        let Err(failure) = result else {
            add(&target.points_written, lines.points);
            if target.avoided_until_ns.take().is_some() {
                tracing::info!(name, destination, "subscriber is accepting points again");
            }
            return;
        };
        add(&target.failures, 1);
        if let Failure::Refused { points, .. } = failure {
            add(&target.points_written, lines.points - points);
        }
        if target.avoided_until_ns.replace(Some(now_ns + AVOIDANCE_FACTOR * (now_ns - started_ns))).is_none()
        {
            tracing::warn!(
                name,
                destination,
                error = failure.message(),
                "failed to send points to subscriber"
            );
        }
    }
}
