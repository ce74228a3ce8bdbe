//! Sends the writes of one queue to its destinations, at the times that its [`Schedule`] chooses.

use std::cell::{Cell, RefCell};
use std::future::pending;
use std::rc::Rc;
use std::time::Duration;

use futures_lite::future::or;
use tidemark_engine::task::Signal;
use tidemark_runtime::{PlainError, Priority};

use super::destination::{Connection, Destination, Failure};
use super::drops::Drops;
use super::schedule::{Entry, Schedule, Stage};
use super::{Settings, without_credentials};
use crate::cores::Cores;
use crate::cores::counters::add;
use crate::write::subscription_tap::{Backlog, Lines};

/// A failed destination is avoided for this many times the duration of the attempt. One that does not respond
/// then costs an ANY subscription a tenth of one connection's time.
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
    pub destination: Result<Destination, PlainError>,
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

/// The state that the tasks of one queue share.
pub(super) struct Sender {
    cores: Cores,
    settings: Settings,
    name: String,
    pub source: RefCell<SourceName>,
    pub targets: Vec<Target>,
    /// New writes. It is disconnected once the subscription has been dropped.
    queue: flume::Receiver<Lines>,
    pub backlog: Backlog,
    /// The queue's current share of the memory.
    pub bytes_max: Cell<u64>,
    pub drops: Rc<Drops>,
    schedule: RefCell<Schedule<Lines>>,
    attempt_ended: Signal,
    /// Sets with a connection to each target, which no attempt is using.
    idle_connections: RefCell<Vec<Vec<Option<Connection>>>>,
    /// The next target in round-robin order.
    next_target: Cell<usize>,
}

impl Sender {
    pub(super) fn new(
        cores: Cores,
        settings: Settings,
        name: String,
        targets: Vec<Target>,
        queue: flume::Receiver<Lines>,
        drops: Rc<Drops>,
    ) -> Self {
        let (source, backlog, bytes_max, attempt_ended, idle_connections, next_target) = Default::default();
        Self {
            schedule: RefCell::new(Schedule::new(settings.concurrency)),
            cores,
            settings,
            name,
            source,
            targets,
            queue,
            backlog,
            bytes_max,
            drops,
            attempt_ended,
            idle_connections,
            next_target,
        }
    }

    pub(super) fn record_overflow(&self, points: u64) {
        self.schedule.borrow_mut().record_overflow();
        self.drops.record(points, "its queue is full");
    }

    /// Returns whether there are unsent points, and a destination that is accepting them.
    pub(super) fn is_delivering(&self) -> bool {
        self.backlog.points() > 0 && !self.schedule.borrow().is_down()
    }

    /// Returns whether there are unsent points that no destination accepts.
    pub(super) fn is_retrying(&self) -> bool {
        self.backlog.points() > 0 && self.schedule.borrow().is_down()
    }

    /// Starts a task for each attempt, until the subscription has been dropped and its queue is empty.
    pub(super) async fn run(self: Rc<Self>) {
        let runtime = self.cores.runtime();
        while !self.queue.is_disconnected() || self.backlog.writes() > 0 {
            let (seen, now_ns) = (self.attempt_ended.count(), runtime.monotonic_ns());
            self.queue.try_iter().for_each(|lines| self.schedule.borrow_mut().push(lines));
            if self.queue.is_disconnected() && self.schedule.borrow().is_down() {
                self.abandon();
            }
            let entries = Vec::from_iter(std::iter::from_fn(|| self.schedule.borrow_mut().start(now_ns)));
            for entry in entries {
                runtime.spawn(Priority::Background, Rc::clone(&self).attempt(entry));
            }
            let next_start_ns = self.schedule.borrow().next_start_ns(now_ns);
            let retry_is_due = async {
                match next_start_ns {
                    Some(ns) => runtime.sleep(Duration::from_nanos(ns - now_ns)).await,
                    None => pending().await,
                }
            };
            or(self.receive(), or(self.attempt_ended.wait_after(seen), retry_is_due)).await;
        }
        self.drops.log();
    }

    /// Waits for a new write, or until the subscription is dropped. Safe to cancel.
    async fn receive(&self) {
        if self.queue.is_disconnected() && self.backlog.writes() > 0 {
            return pending().await;
        }
        if let Ok(lines) = self.queue.recv_async().await {
            self.schedule.borrow_mut().push(lines);
        }
    }

    async fn attempt(self: Rc<Self>, entry: Entry<Lines>) {
        let idle = self.idle_connections.borrow_mut().pop();
        let mut connections = idle.unwrap_or_else(|| self.targets.iter().map(|_| None).collect());
        let mut stage = Stage::Connecting;
        let result = self.send_to_any(&entry.write, &mut connections, &mut stage).await;
        self.idle_connections.borrow_mut().push(connections);
        match result {
            Ok(()) => {
                let sent = self.schedule.borrow_mut().accept(entry, self.fill());
                sent.iter().for_each(|lines| self.backlog.remove(lines));
            }
            Err(Failure::Refused { points, error }) => {
                self.drops.record(points, &error);
                self.backlog.remove(&self.schedule.borrow_mut().finish(entry, self.fill()));
            }
            Err(Failure::Unavailable(error)) => {
                let now_ns = self.cores.runtime().monotonic_ns();
                let given_up = self.schedule.borrow_mut().fail(entry, stage, now_ns);
                given_up.iter().for_each(|lines| self.discard(lines, &error));
                if self.queue.is_disconnected() {
                    self.abandon();
                }
            }
        }
        self.attempt_ended.raise();
    }

    /// Returns how full the queue is, where 1 is its limit in writes or bytes.
    fn fill(&self) -> f64 {
        let of_writes = self.backlog.writes() as f64 / self.settings.writes_max() as f64;
        of_writes.max(self.backlog.bytes() as f64 / self.bytes_max.get().max(1) as f64)
    }

    /// Gives up the waiting writes of a dropped subscription.
    fn abandon(&self) {
        let waiting = self.schedule.borrow_mut().take_waiting();
        waiting.for_each(|lines| self.discard(&lines, "the subscription was dropped"));
    }

    fn discard(&self, lines: &Lines, cause: &str) {
        self.drops.record(lines.points, cause);
        self.backlog.remove(lines);
    }

    /// Tries the targets until one accepts or refuses the write. Sets `stage` to the furthest one.
    async fn send_to_any(
        &self,
        lines: &Lines,
        connections: &mut [Option<Connection>],
        stage: &mut Stage,
    ) -> Result<(), Failure> {
        let mut failure = None;
        for (index, destination) in self.candidates() {
            let started_ns = self.cores.runtime().monotonic_ns();
            let result = self.send(destination, lines, &mut connections[index]).await;
            self.record_attempt(&self.targets[index], lines, &result, started_ns);
            let Err(error) = result else { return Ok(()) };
            if connections[index].take().is_some() {
                *stage = Stage::Sending;
            }
            if matches!(error, Failure::Refused { .. }) {
                return Err(error);
            }
            failure = Some(error);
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
