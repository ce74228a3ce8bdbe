//! Runs one queue on its home core: opens it, appends to it, maintains it, starts its sender and closes it.

use std::cell::{Cell, OnceCell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_lite::future::or;
use tidemark_engine::Error;
use tidemark_engine::disk::Disk;
use tidemark_engine::task::notify::Signal;
use tidemark_runtime::Priority;

use super::super::Settings;
use super::super::drops::Drops;
use super::commit::{Committer, RETRY_DELAY};
use super::files::Files;
use super::queue::{DropCause, Queue};
use super::sender::{self, Report};
use crate::cores::counters::add;
use crate::cores::outbox::{DeliveryState, DestinationStatus, Outbox, QueueId};
use crate::cores::service_problems::{RaisedProblem, ServiceProblem};
use crate::cores::{CoreRequest, Cores};

/// The shortest time between two saves of the state. A crash repeats what was delivered in this time.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);

/// An empty queue gives up its last segment after this long, so that a busy one does not create a file for
/// each write.
const IDLE_TIME: Duration = Duration::from_secs(60);

pub(super) struct Worker<D: Disk> {
    pub id: QueueId,
    pub name: String,
    pub report: Rc<Report>,
    cores: Cores,
    outbox: Arc<Outbox>,
    files: Rc<Files<D>>,
    queue: OnceCell<Rc<Queue<D>>>,
    /// Why the queue cannot be opened or written.
    failure: RefCell<Option<(String, RaisedProblem)>>,
    is_paused: Cell<bool>,
    /// Raised once, to stop the worker.
    stop: Signal,
}

impl<D: Disk> Worker<D> {
    pub(super) fn new(cores: Cores, id: QueueId, name: String, outbox: Arc<Outbox>, files: Files<D>) -> Self {
        let (report, queue, failure, is_paused, stop) = Default::default();
        Self { id, name, report, cores, outbox, files: Rc::new(files), queue, failure, is_paused, stop }
    }

    pub(super) fn stop(&self) {
        self.stop.raise();
    }

    pub(super) fn status(&self) -> DestinationStatus {
        let mut status = DestinationStatus::opening(self.id);
        (status.points, status.limit_bytes) =
            (self.outbox.pending_points(), self.files.resources.limit_bytes);
        if let Some(queue) = self.queue.get() {
            queue.fill_status(&mut status);
            (status.state, status.error) = match self.is_paused.get() {
                true => (DeliveryState::Paused, String::new()),
                false => (self.report.state.get(), self.report.error.borrow().clone()),
            };
        }
        if let Some((error, _)) = &*self.failure.borrow() {
            (status.state, status.error) = (DeliveryState::Failed, error.clone());
        }
        status
    }

    /// Returns the size of the queue on disk, in percent of its limit.
    pub(super) fn fill_percent(&self) -> u64 {
        self.queue.get().map_or(0, |queue| queue.disk_bytes() * 100 / self.files.resources.limit_bytes)
    }

    /// Runs until [`stop`](Self::stop) is called, and closes the queue. Without `settings`, nothing is sent.
    pub(super) async fn run(self: &Rc<Self>, settings: Option<Settings>, drops: Drops) {
        let on_attempt = |error: Option<&Error>| self.record_attempt(error);
        let work = async {
            let mut committer = Committer::new(&self.outbox, &on_attempt);
            let queue = self.open(&mut committer, drops).await;
            match settings {
                Some(settings) => {
                    self.cores.runtime().spawn(Priority::Background, self.send(&queue, settings))
                }
                None => self.is_paused.set(true),
            }
            or(committer.run(&queue), maintain(&queue, &self.name)).await;
        };
        or(self.stop.wait_after(0), work).await;
        self.failure.take();
        if let Some(queue) = self.queue.get()
            && let Err(error) = queue.close().await
        {
            tracing::warn!(name = self.name, %error, "failed to close a subscription's queue");
        }
    }

    async fn open(&self, committer: &mut Committer<'_>, drops: Drops) -> Rc<Queue<D>> {
        let (cores, drops) = (self.cores.clone(), Rc::new(drops));
        let on_drop: Rc<dyn Fn(u64, DropCause)> = Rc::new(move |points, cause| {
            if matches!(cause, DropCause::Rejected | DropCause::Unsendable) {
                add(&cores.counters().subscription_points_rejected, points);
            }
            drops.record(points, describe(cause));
        });
        loop {
            let meta_index = self.cores.view().current().index;
            match Queue::open(Rc::clone(&self.files), meta_index, Rc::clone(&on_drop)).await {
                Ok(queue) => {
                    committer.succeed();
                    return Rc::clone(self.queue.get_or_init(|| Rc::new(queue)));
                }
                Err(error) => committer.fail(&error),
            }
            self.cores.runtime().sleep(RETRY_DELAY).await;
        }
    }

    /// Returns the sender's task. It ends on a fenced node, whose metadata may have an outdated URL.
    fn send(self: &Rc<Self>, queue: &Rc<Queue<D>>, settings: Settings) -> impl Future<Output = ()> + use<D> {
        let (this, QueueId { subscription, destination }) = (Rc::clone(self), self.id);
        let (cores, queue, report) = (self.cores.clone(), Rc::clone(queue), Rc::clone(&self.report));
        async move {
            let fenced = async {
                while this.cores.fence_reason().is_none() {
                    this.cores.runtime().housekeeping_tick().await;
                }
            };
            let sending = sender::run(cores, settings, queue, subscription, destination as usize, report);
            or(or(this.stop.wait_after(0), fenced), sending).await;
            this.is_paused.set(true);
        }
    }

    /// Reports the first of consecutive failures to open or write the queue, and their end.
    fn record_attempt(&self, error: Option<&Error>) {
        let (name, mut failure) = (&self.name, self.failure.borrow_mut());
        let Some(error) = error else {
            if failure.take().is_some() {
                tracing::info!(name, "a subscription's queue accepts writes again");
            }
            return;
        };
        let text = error.to_string();
        // After a failed write or sync, nothing on this disk can be trusted to be durable.
        if matches!(error, Error::ReadOnly { .. }) && failure.as_ref().is_none_or(|(last, _)| *last != text) {
            let (cores, request) = (self.cores.clone(), CoreRequest::SetReadOnly(error.clone()));
            let task = async move { _ = cores.execute(cores.this(), request).await };
            self.cores.runtime().spawn(Priority::Control, task);
        }
        let problem = failure.take().map(|(_, problem)| problem).unwrap_or_else(|| {
            tracing::error!(name, %error, "failed to write a subscription's queue; its writes are refused");
            let cause = "the queue of a durable subscription cannot be written, so its writes are refused";
            self.cores.service_problems().raise(ServiceProblem::SubscriptionStalled, cause.to_owned())
        });
        *failure = Some((text, problem));
    }
}

/// Maintains the queue after each change, but at most once per [`SAVE_INTERVAL`] while it is within its
/// limit. Never returns.
async fn maintain<D: Disk>(queue: &Queue<D>, name: &str) {
    let runtime = &queue.resources().runtime;
    let (mut is_idle, mut has_failed) = (false, false);
    loop {
        let seen = queue.changed.count();
        let result =
            if std::mem::take(&mut is_idle) { queue.free_space().await } else { queue.maintain().await };
        let had_failed = std::mem::replace(&mut has_failed, result.is_err());
        if let Err(error) = result {
            if !had_failed {
                tracing::warn!(name, %error, "failed to remove old points from a subscription's queue");
            }
            runtime.sleep(RETRY_DELAY).await;
            continue;
        }
        runtime.timeout(SAVE_INTERVAL, queue.changed.until(|| queue.exceeds_limit())).await;
        if queue.position() == queue.end() && queue.disk_bytes() > 0 {
            is_idle = runtime.timeout(IDLE_TIME, queue.changed.wait_after(seen)).await.is_none();
        } else {
            queue.changed.wait_after(seen).await;
        }
    }
}

fn describe(cause: DropCause) -> &'static str {
    match cause {
        DropCause::Limit => "the queue is full; see [subscriber] durable-queue-size",
        DropCause::Corruption => "the queue is corrupt",
        DropCause::Deletion => "the queue was deleted",
        DropCause::DeletionAfterCrash => {
            "the queue was deleted after a crash; it held an unknown number of points, which may exceed this \
             count"
        }
        DropCause::Rejected => "the destination rejected them",
        DropCause::Unsendable => "line protocol cannot express them",
    }
}
