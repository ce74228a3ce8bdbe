//! Durable subscriptions: queues on disk, from which every acknowledged write reaches its destinations.
//!
//! A node has one queue per destination. Its files never mention cores, so their number may change. The
//! service of each core runs the queues whose [home](QueueId::home_core) it is, each with a [`worker`]:
//!
//! ```text
//! outbox ─► commit ─► queue ─► sender ─► destination
//! ```
//!
//! Writes are queued even if `[subscriber] enabled` is false, which only pauses the senders. A queue is
//! deleted only if the metadata [shows](directory::standing) that its subscription was dropped.

mod cache;
mod commit;
mod connection;
mod delivery;
mod directory;
mod files;
mod ledger;
mod progress;
mod queue;
mod record;
mod report;
mod request_body;
mod resources;
mod response;
mod saved_state;
mod sender;
#[cfg(test)]
mod tests;
mod worker;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use futures_lite::future::or;
use tidemark_engine::Result;
use tidemark_engine::disk::Disk;
use tidemark_engine::task::notify::Signal;
use tidemark_influxql::redact_destination;
use tidemark_runtime::Priority;

use super::Settings;
use super::drops::{DropProblem, Drops};
use crate::cores::outbox::{DeliveryState, DestinationStatus, QueueId};
use crate::cores::{Cores, CounterValues, TaggedStats};
use directory::Standing;
use files::Files;
use resources::Resources;
pub(crate) use resources::queue_limit_bytes;
use worker::Worker;

const REMOVAL_RETRY_DELAY: Duration = Duration::from_secs(60);

/// The durable queues of one core.
pub(crate) struct DurableSubscriptions<D: Disk> {
    cores: Cores,
    disk: D,
    /// `None` if the senders are paused.
    settings: Option<Settings>,
    resources: Rc<Resources>,
    drop_problem: Rc<DropProblem>,
    /// A worker stays until it has closed its queue.
    workers: RefCell<BTreeMap<QueueId, Rc<Worker<D>>>>,
    worker_ended: Signal,
    is_closed: Cell<bool>,
}

impl<D: Disk> DurableSubscriptions<D> {
    /// Starts the queues of this core. `limit_bytes` is the most disk space for each.
    pub(crate) fn start(cores: Cores, disk: D, limit_bytes: u64, settings: Option<Settings>) -> Rc<Self> {
        let resources = Resources::new(cores.runtime().clone(), limit_bytes, cores.memory().durable_queues);
        let (resources, (drop_problem, workers, worker_ended, is_closed)) =
            (Rc::new(resources), Default::default());
        let this = Rc::new(Self {
            cores,
            disk,
            settings,
            resources,
            drop_problem,
            workers,
            worker_ended,
            is_closed,
        });
        this.sync_with_metadata();
        this.cores.runtime().spawn(Priority::Background, Rc::clone(&this).remove_dropped_queues());
        this
    }

    /// Starts the queues of new subscriptions, and stops those of dropped ones.
    pub(crate) fn sync_with_metadata(self: &Rc<Self>) {
        if self.is_closed.get() {
            return;
        }
        let meta = self.cores.view().current();
        self.cores.outboxes().follow(&meta);
        let mut required = QueueId::all_in(&meta);
        required.retain(|id| self.is_home_of(*id));
        self.resources.queue_count.set(required.len());
        self.workers.borrow().values().filter(|it| !required.contains(&it.id)).for_each(|it| it.stop());
        required.retain(|id| !self.workers.borrow().contains_key(id));
        for id in required {
            // Another core may already know that the subscription was dropped.
            let found = meta.durable_subscription(id.subscription).zip(self.cores.outboxes().get(id));
            let Some(((_, _, subscription), outbox)) = found else { continue };
            let (dir, state_dir) = (directory::path(id), directory::state_path(id));
            let files = Files::new(self.disk.clone(), dir, state_dir, Rc::clone(&self.resources));
            let worker =
                Rc::new(Worker::new(self.cores.clone(), id, subscription.name.clone(), outbox, files));
            self.workers.borrow_mut().insert(id, Rc::clone(&worker));
            self.cores.runtime().spawn(Priority::Ingest, Rc::clone(self).run_worker(worker));
        }
    }

    /// Stops the senders without waiting for their requests, and closes the queues.
    pub(crate) async fn close(&self) {
        self.is_closed.set(true);
        self.workers.borrow().values().for_each(|worker| worker.stop());
        self.worker_ended.until(|| self.workers.borrow().is_empty()).await;
    }

    pub(crate) fn backlogs(&self) -> Vec<DestinationStatus> {
        self.workers.borrow().values().map(|worker| worker.status()).collect()
    }

    pub(crate) fn add_gauges(&self, counters: &mut CounterValues) {
        for worker in self.workers.borrow().values() {
            let status = worker.status();
            counters.subscription_backlog_points_now += status.points;
            counters.subscription_queue_bytes_now += status.bytes;
            counters.subscription_queues_retrying_now += u64::from(status.state == DeliveryState::Retrying);
            let age_ns = status.oldest_at.map_or(0, |at| self.cores.runtime().wall_ns().saturating_sub(at));
            let (age, fill) = (
                &mut counters.subscription_backlog_age_seconds_now,
                &mut counters.subscription_queue_fill_percent_now,
            );
            (*age, *fill) = ((*age).max(age_ns.max(0) as u64), (*fill).max(worker.fill_percent()));
        }
    }

    /// Returns statistics per destination, like those of plain subscriptions.
    pub(crate) fn statistics(&self) -> Vec<TaggedStats> {
        let meta = self.cores.view().current();
        let of_worker = |worker: &Rc<Worker<D>>| {
            let (database, policy, subscription) = meta.durable_subscription(worker.id.subscription)?;
            let (url, status) =
                (subscription.destinations.get(worker.id.destination as usize)?, worker.status());
            Some(TaggedStats {
                name: "subscriber",
                tags: vec![
                    ("database", database.name.clone()),
                    ("destination", redact_destination(url)),
                    ("mode", "ALL DURABLE".to_owned()),
                    ("name", subscription.name.clone()),
                    ("retention_policy", policy.name.clone()),
                ],
                values: vec![
                    ("pointsWritten", status.sent),
                    ("writeFailures", worker.report.failures.get()),
                    ("pointsDropped", status.dropped + status.rejected),
                ],
            })
        };
        self.workers.borrow().values().filter_map(of_worker).collect()
    }

    fn is_home_of(&self, id: QueueId) -> bool {
        id.home_core(self.cores.count()) == self.cores.this()
    }

    async fn run_worker(self: Rc<Self>, worker: Rc<Worker<D>>) {
        let drops = Drops::new(
            self.cores.clone(),
            worker.name.clone(),
            Some(worker.id),
            Rc::clone(&self.drop_problem),
        );
        worker.run(self.settings.clone(), drops).await;
        let (name, points) = (&worker.name, worker.status().points);
        if points > 0 && !self.is_closed.get() {
            tracing::warn!(name, points, "discarding the backlog of a dropped subscription");
        }
        self.workers.borrow_mut().remove(&worker.id);
        self.worker_ended.raise();
    }

    /// Examines the queues on disk at startup, and whenever a worker has ended.
    async fn remove_dropped_queues(self: Rc<Self>) {
        while !self.is_closed.get() {
            let ended = self.worker_ended.wait_after(self.worker_ended.count());
            match self.remove_dropped_queues_once().await {
                Ok(None) => ended.await,
                Ok(Some(index)) => or(ended, self.cores.view().wait_for_index(index)).await,
                Err(error) => {
                    tracing::warn!(%error, "failed to remove the queue of a dropped subscription");
                    self.cores.runtime().sleep(REMOVAL_RETRY_DELAY).await;
                }
            }
        }
    }

    /// Returns the metadata index that will decide on another queue, if there is one.
    async fn remove_dropped_queues_once(&self) -> Result<Option<u64>> {
        let mut undecided = Vec::new();
        for id in directory::list(&self.disk).await? {
            if !self.is_home_of(id) || self.workers.borrow().contains_key(&id) {
                continue;
            }
            match directory::standing(&self.disk, &self.cores.view().current(), id).await? {
                Standing::Current => {}
                Standing::Unknown => undecided.push(id.subscription.0),
                Standing::Undone => tracing::warn!(
                    dir = directory::path(id),
                    state_dir = directory::state_path(id),
                    "the recovered cluster does not list a durable subscription of this node; its queue is \
                     kept but not sent; delete both directories to free its space"
                ),
                Standing::Dropped => directory::remove(&self.disk, id).await?,
            }
        }
        Ok(undecided.into_iter().min())
    }
}
