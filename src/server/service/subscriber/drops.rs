//! Counts, logs and reports the points that subscriptions drop. No point is dropped in any other way.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use tidemark_runtime::Priority;

use crate::cores::Cores;
use crate::cores::counters::add;
use crate::cores::service_problems::ServiceProblem;

/// How long the problem stays listed after a drop. The packaged alert for warnings needs 10 minutes.
const LISTED_MINUTES: u64 = 15;

/// The shortest time between the log lines of one queue.
const LOG_INTERVAL_NS: u64 = 60_000_000_000;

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
    problem: Rc<DropProblem>,
    points: Cell<u64>,
    /// The value of `points` in the last log line.
    logged_points: Cell<u64>,
    next_log_ns: Cell<u64>,
}

impl Drops {
    pub(super) fn new(cores: Cores, subscription: String, problem: Rc<DropProblem>) -> Self {
        let (points, logged_points, next_log_ns) = Default::default();
        Self { cores, subscription, problem, points, logged_points, next_log_ns }
    }

    pub(super) fn points(&self) -> u64 {
        self.points.get()
    }

    pub(super) fn record(&self, points: u64, cause: &str) {
        add(&self.points, points);
        add(&self.cores.counters().subscription_points_dropped, points);
        self.problem.raise(&self.cores);
        if self.cores.runtime().monotonic_ns() >= self.next_log_ns.get() {
            self.log(cause);
        }
    }

    /// Logs the points that were dropped since the last line, if any. `cause` is that of the latest ones.
    pub(super) fn log(&self, cause: &str) {
        let points = self.points.get() - self.logged_points.replace(self.points.get());
        if points > 0 {
            self.next_log_ns.set(self.cores.runtime().monotonic_ns() + LOG_INTERVAL_NS);
            tracing::warn!(name = self.subscription, points, cause, "a subscription dropped points");
        }
    }
}
