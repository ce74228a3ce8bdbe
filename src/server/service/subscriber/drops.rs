//! Counts, logs and reports the points that subscriptions drop. No point is dropped in any other way.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use tidemark_runtime::Priority;

use super::names::Names;
use crate::cores::Cores;
use crate::cores::counters::add;
use crate::cores::outbox::QueueId;
use crate::cores::service_problems::ServiceProblem;

/// How long the problem stays listed after a drop. The packaged alert for warnings needs 10 minutes.
const LISTED_MINUTES: u64 = 15;

/// The shortest time between the log lines of one queue.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// The problem that the queues of a core share.
#[derive(Default)]
pub(super) struct DropProblem {
    /// The monotonic time at which it ends, while it is listed.
    until_ns: Cell<Option<u64>>,
}

impl DropProblem {
    fn raise(self: &Rc<Self>, cores: &Cores) {
        let until_ns = cores.runtime().monotonic_ns() + LISTED_MINUTES * 60_000_000_000;
        if self.until_ns.replace(Some(until_ns)).is_some() {
            return;
        }
        let cause = format!("a subscription has dropped points in the last {LISTED_MINUTES} minutes");
        let raised = cores.service_problems().raise(ServiceProblem::SubscriptionDropping, cause);
        let (this, runtime) = (Rc::clone(self), cores.runtime().clone());
        cores.runtime().spawn(Priority::Background, async move {
            while let Some(left_ns @ 1..) =
                this.until_ns.get().map(|it| it.saturating_sub(runtime.monotonic_ns()))
            {
                runtime.sleep(Duration::from_nanos(left_ns)).await;
            }
            this.until_ns.set(None);
            drop(raised);
        });
    }
}

/// The dropped points of one queue.
pub(super) struct Drops {
    cores: Cores,
    subscription: String,
    /// Set for a durable subscription, whose destination may be altered.
    queue: Option<QueueId>,
    problem: Rc<DropProblem>,
    points: Cell<u64>,
    /// The value of `points` in the last log line.
    logged_points: Cell<u64>,
    /// Why the latest points were dropped.
    cause: RefCell<String>,
    /// Set while a task logs further drops at intervals.
    is_logging: Cell<bool>,
}

impl Drops {
    pub(super) fn new(
        cores: Cores,
        subscription: String,
        queue: Option<QueueId>,
        problem: Rc<DropProblem>,
    ) -> Self {
        let (points, logged_points, cause, is_logging) = Default::default();
        Self { cores, subscription, queue, problem, points, logged_points, cause, is_logging }
    }

    pub(super) fn points(&self) -> u64 {
        self.points.get()
    }

    pub(super) fn record(self: &Rc<Self>, points: u64, cause: &str) {
        add(&self.points, points);
        add(&self.cores.counters().subscription_points_dropped, points);
        cause.clone_into(&mut self.cause.borrow_mut());
        self.problem.raise(&self.cores);
        if self.is_logging.replace(true) {
            return;
        }
        self.log();
        let this = Rc::clone(self);
        self.cores.runtime().spawn(Priority::Background, async move {
            while this.is_logging.get() {
                this.cores.runtime().sleep(LOG_INTERVAL).await;
                this.is_logging.set(this.points.get() > this.logged_points.get());
                this.log();
            }
        });
    }

    /// Logs the points that were dropped since the last line, if any.
    pub(super) fn log(&self) {
        let points = self.points.get() - self.logged_points.replace(self.points.get());
        if points > 0 {
            let cause = self.cause.borrow();
            let meta = self.cores.view().current();
            let names =
                self.queue.and_then(|id| Names::of_durable(&meta, id.subscription, id.destination as usize));
            tracing::warn!(
                name = self.subscription,
                database = names.as_ref().map(|it| it.database.as_str()),
                retention_policy = names.as_ref().map(|it| it.retention_policy.as_str()),
                destination = names.as_ref().map(|it| it.destination.as_str()),
                points,
                cause = *cause,
                "a subscription dropped points"
            );
        }
    }
}
