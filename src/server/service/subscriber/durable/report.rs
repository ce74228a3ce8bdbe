//! What a sender shows in `SHOW SUBSCRIPTION BACKLOG`, the log and `SHOW PROBLEMS`.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use crate::cores::Cores;
use crate::cores::outbox::DeliveryState;
use crate::cores::service_problems::{RaisedProblem, ServiceProblem};
use crate::service::subscriber::names::Names;

/// A destination's restart takes less than this.
const STALLED_AFTER_SECONDS: u64 = 60;

/// The shortest time between two log lines about the rejected points of one destination.
const REJECTION_LOG_INTERVAL_NS: u64 = 60_000_000_000;

/// What a sender is doing. Only the sender changes it.
pub(super) struct Report {
    /// `Idle`, `Sending` or `Retrying`.
    pub state: Cell<DeliveryState>,
    /// Why the sender is retrying, without secrets. Empty otherwise.
    pub error: RefCell<String>,
    /// Attempts that were not fully accepted.
    pub failures: Cell<u64>,
}

impl Default for Report {
    fn default() -> Self {
        Self { state: Cell::new(DeliveryState::Idle), error: RefCell::default(), failures: Cell::default() }
    }
}

/// Keeps a [`Report`] up to date, and logs when a destination starts to fail or recovers.
pub(super) struct Reporter {
    cores: Cores,
    report: Rc<Report>,
    pub names: Names,
    /// The monotonic time of the first failure since a point was last passed.
    failing_since_ns: Option<u64>,
    stalled: Option<RaisedProblem>,
    next_rejection_log_ns: u64,
}

impl Reporter {
    pub(super) fn new(cores: Cores, report: Rc<Report>) -> Self {
        let (names, failing_since_ns, stalled, next_rejection_log_ns) = Default::default();
        Self { cores, report, names, failing_since_ns, stalled, next_rejection_log_ns }
    }

    pub(super) fn idle(&mut self) {
        (self.failing_since_ns, self.stalled) = (None, None);
        self.report.error.borrow_mut().clear();
        self.report.state.set(DeliveryState::Idle);
    }

    /// A sender that is retrying remains so until it passes a point.
    pub(super) fn sending(&self) {
        if self.failing_since_ns.is_none() {
            self.report.state.set(DeliveryState::Sending);
        }
    }

    pub(super) fn passed(&mut self) {
        let Names { name, database, retention_policy, destination } = &self.names;
        if self.failing_since_ns.is_some() {
            tracing::info!(
                name,
                database,
                retention_policy,
                destination,
                "subscriber is accepting points again"
            );
        }
        self.idle();
        self.sending();
    }

    /// Logs the destination's reason. The queue counts the points.
    pub(super) fn rejected(&mut self, error: &str) {
        let Names { name, database, retention_policy, destination } = &self.names;
        let now_ns = self.cores.runtime().monotonic_ns();
        self.report.failures.update(|failures| failures + 1);
        if now_ns >= self.next_rejection_log_ns {
            self.next_rejection_log_ns = now_ns + REJECTION_LOG_INTERVAL_NS;
            tracing::warn!(
                name,
                database,
                retention_policy,
                destination,
                error,
                "subscriber rejected points"
            );
        }
    }

    pub(super) fn retrying(&mut self, error: String) {
        let Names { name, database, retention_policy, destination } = &self.names;
        let now_ns = self.cores.runtime().monotonic_ns();
        let since_ns = *self.failing_since_ns.get_or_insert_with(|| {
            tracing::warn!(
                name,
                database,
                retention_policy,
                destination,
                error,
                "failed to send points to subscriber; they stay queued"
            );
            now_ns
        });
        if self.stalled.is_none() && now_ns - since_ns >= STALLED_AFTER_SECONDS * 1_000_000_000 {
            let cause = format!("a durable subscription has delivered nothing for {STALLED_AFTER_SECONDS} s");
            self.stalled =
                Some(self.cores.service_problems().raise(ServiceProblem::SubscriptionStalled, cause));
        }
        self.report.failures.update(|failures| failures + 1);
        self.report.error.replace(error);
        self.report.state.set(DeliveryState::Retrying);
    }
}

impl Drop for Reporter {
    fn drop(&mut self) {
        self.idle();
    }
}
