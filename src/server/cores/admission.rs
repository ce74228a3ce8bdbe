//! Whether this node may serve clients, given the state of its cluster metadata.
//!
//! A node is *fenced* once its metadata can never be updated again. It then refuses statements, writes and
//! logins until it restarts, and keeps its files.
//!
//! A node without the *metadata lease* may have missed a drop or delete. Its reads carry a warning, and it
//! refuses writes at `quorum` and `all`, until it renews the lease.
//!
//! A node is *draining* at the end of its decommission. It refuses new writes and deletes.

use std::sync::OnceLock;
use std::time::Duration;

use tidemark_engine::data::NodeId;
use tidemark_meta::MetaStore;
use tidemark_runtime::SharedAtomics;

use super::Cores;
use super::destination::Queue;
use super::health::SharedReadiness;

/// How long requests wait for a missing lease, which is normal after a start or a pause. It spans a
/// reconnection and a leader election. Once renewals have been failing for this long, requests do not wait.
const LEASE_WAIT_MAX: Duration = Duration::from_secs(3);
const LEASE_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// A node has polled its peers at most this long after it has regained the lease.
const LEASE_STEADY_NS: u64 = 10_000_000_000;

/// Delay after a failed renewal.
const RENEWAL_RETRY: Duration = Duration::from_millis(100);

const DECOMMISSIONED: &str =
    "this node was removed from the cluster by a decommission; send requests to another node";

/// A monotonic time that is never reached.
const NEVER: u64 = u64::MAX;

/// Why a node has stopped serving clients.
enum Fence {
    Decommissioned,
    Other(String),
}

/// The node-wide state that decides whether requests are admitted. All cores share it, and once they serve
/// requests, only core 0 changes the fence and the lease.
pub(super) struct Admission {
    fence: OnceLock<Fence>,
    /// Set by the first core that learns of a shutdown.
    stopping: OnceLock<()>,
    /// When the lease expires, in monotonic time. `NEVER` on a single node, which needs no lease.
    lease_expiry_ns: SharedAtomics,
    /// When requests stop waiting for the lease. `NEVER` unless the last renewal failed.
    wait_until_ns: SharedAtomics,
    /// When an expired lease was last renewed, in wall-clock time.
    regained_at: SharedAtomics,
    /// The monotonic time [`LEASE_STEADY_NS`] after that.
    steady_from_ns: SharedAtomics,
    pub(super) unconfirmed_writes: Queue,
    readiness: SharedReadiness,
}

impl Default for Admission {
    fn default() -> Self {
        let never = || {
            let time = SharedAtomics::new(1);
            time.set(0, NEVER);
            time
        };
        Self {
            fence: OnceLock::new(),
            stopping: OnceLock::new(),
            lease_expiry_ns: never(),
            wait_until_ns: never(),
            regained_at: SharedAtomics::new(1),
            steady_from_ns: SharedAtomics::new(1),
            unconfirmed_writes: Queue::default(),
            readiness: SharedReadiness::default(),
        }
    }
}

impl Admission {
    /// Ends the exemption of a single node from the lease.
    pub(super) fn require_lease(&self) {
        if self.lease_expiry_ns.get(0) == NEVER {
            self.lease_expiry_ns.set(0, 0);
        }
    }
}

impl Cores {
    /// Fences this node. Clients receive `reason` as the error. Only the first call has an effect.
    pub(crate) fn fence(&self, reason: String) {
        if self.admission().fence.set(Fence::Other(reason.clone())).is_ok() {
            tracing::error!(reason, "this node has stopped serving clients");
        }
    }

    /// Fences this node because its removal from the cluster has been committed.
    pub(crate) fn fence_as_removed(&self, was_decommissioned: bool) {
        if !was_decommissioned {
            self.fence("this node was removed from the cluster; send requests to another node".to_owned());
        } else if self.admission().fence.set(Fence::Decommissioned).is_ok() {
            tracing::info!("this node was decommissioned; stop it and delete its directories");
        }
    }

    /// Returns whether this node knows that its decommission has finished.
    pub(crate) fn is_decommissioned(&self) -> bool {
        matches!(self.admission().fence.get(), Some(Fence::Decommissioned))
    }

    /// Fails with the error for clients if this node is draining. After a success, a write or delete must
    /// call [`begin_request`](super::InFlightWrites::begin_request) without yielding.
    pub(crate) fn refuse_if_draining(&self) -> Result<(), &'static str> {
        match self.view().current().topology.drain_index(NodeId(self.node())) {
            Some(_) => Err("this node is being decommissioned; send requests to another node"),
            None => Ok(()),
        }
    }

    /// Returns why this node is fenced, or `None` if it is not.
    pub(crate) fn fence_reason(&self) -> Option<&str> {
        self.admission().fence.get().map(|fence| match fence {
            Fence::Decommissioned => DECOMMISSIONED,
            Fence::Other(reason) => reason.as_str(),
        })
    }

    pub(crate) fn readiness(&self) -> &SharedReadiness {
        &self.admission().readiness
    }

    /// Records that a shutdown is about to begin. Requests are still served.
    pub(crate) fn set_stopping(&self) {
        let _ = self.admission().stopping.set(());
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.admission().stopping.get().is_some()
    }

    /// Returns whether this node holds the metadata lease, or needs none.
    pub(crate) fn has_lease(&self) -> bool {
        self.runtime().monotonic_ns() < self.admission().lease_expiry_ns.get(0)
    }

    /// Returns whether this node has regained the lease after the wall-clock time `wall_ns`.
    pub(crate) fn has_regained_lease_since(&self, wall_ns: i64) -> bool {
        wall_ns < self.admission().regained_at.get(0) as i64
    }

    /// Returns whether this node has held the lease for long enough to know what it missed before.
    pub(crate) fn has_steady_lease(&self) -> bool {
        self.has_lease() && self.runtime().monotonic_ns() >= self.admission().steady_from_ns.get(0)
    }

    /// Returns for how long every renewal of the lease has failed.
    pub(crate) fn renewals_failing_for(&self) -> Duration {
        let since_ns = self.admission().wait_until_ns.get(0).saturating_sub(LEASE_WAIT_MAX.as_nanos() as u64);
        Duration::from_nanos(self.runtime().monotonic_ns().saturating_sub(since_ns))
    }

    /// Like [`has_lease`](Self::has_lease), but waits briefly if a renewal is expected.
    pub(crate) async fn confirm_lease(&self) -> bool {
        let (admission, runtime) = (self.admission(), self.runtime());
        if admission.lease_expiry_ns.get(0) == NEVER {
            return true;
        }
        let deadline_ns = runtime.monotonic_ns() + LEASE_WAIT_MAX.as_nanos() as u64;
        loop {
            let now_ns = runtime.monotonic_ns();
            if now_ns < admission.lease_expiry_ns.get(0) {
                return true;
            }
            if now_ns >= deadline_ns.min(admission.wait_until_ns.get(0)) {
                return false;
            }
            runtime.sleep(LEASE_POLL_INTERVAL).await;
        }
    }

    /// Renews the metadata lease about once a second. Runs on core 0 until the node is fenced.
    pub(crate) async fn maintain_lease(self, meta_store: MetaStore) {
        let (admission, runtime, view) = (self.admission(), self.runtime(), self.view());
        while self.fence_reason().is_none() {
            if view.current().nodes.len() < 2 {
                admission.lease_expiry_ns.set(0, NEVER);
                admission.wait_until_ns.set(0, NEVER);
                let next_index = view.current().index + 1;
                view.wait_for_index(next_index).await;
                continue;
            }
            admission.require_lease();
            if let Some(expiry_ns) = meta_store.renew_lease(NodeId(self.node()), view).await {
                if !self.has_lease() {
                    admission.regained_at.set(0, runtime.wall_ns() as u64);
                    admission.steady_from_ns.set(0, runtime.monotonic_ns() + LEASE_STEADY_NS);
                }
                admission.lease_expiry_ns.set(0, expiry_ns);
                admission.wait_until_ns.set(0, NEVER);
                runtime.housekeeping_tick().await;
            } else {
                let wait_until_ns = runtime.monotonic_ns() + LEASE_WAIT_MAX.as_nanos() as u64;
                admission.wait_until_ns.set(0, wait_until_ns.min(admission.wait_until_ns.get(0)));
                runtime.sleep(RENEWAL_RETRY).await;
            }
        }
    }
}
