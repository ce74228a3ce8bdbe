//! One core's view of a peer: its connections and its response latency.
//!
//! Each peer has two connections: a low-latency one for writes and control traffic, and a bulk one for large
//! transfers. The first RPC opens a connection. A failed connection is retried with a short backoff and then
//! on every housekeeping tick (about once a second), so that a recovered node is detected quickly. Until a
//! retry succeeds, RPCs on the low-latency connection fail immediately. An RPC on the bulk connection makes
//! an attempt of its own, because that connection is not retried and its error may be outdated.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::rc::Rc;
use std::time::Duration;

use tidemark_engine::data::NodeId;
use tidemark_engine::task::notify::Signal;
use tidemark_net::Error;
use tidemark_net::mux::handshake::TrafficClass;
use tidemark_net::rpc::client::Client;
use tidemark_runtime::PlainError;

use super::client::NodeState;
use super::handshake::Handshaker;
use super::method::RpcMethod;
use super::send_windows::PeerWindow;

/// A bulk connection is closed after being idle for this long.
const IDLE_TIMEOUT_MS: u64 = 60_000;

/// Lower bound of the response time after which a node counts as slow.
const SLOW_THRESHOLD_MIN_NS: u64 = 50_000_000;

/// A node is unreachable if a ping is unanswered for this long. Pings are sent after one to two idle seconds.
const UNREACHABLE_AFTER_MS: u64 = 2_000;

/// Number and initial delay of the fast reconnection attempts. The delay doubles each time. These attempts
/// quickly find a node that has just started or joined. Later ones happen once per tick.
const FAST_RETRIES: u32 = 5;
const INITIAL_BACKOFF: Duration = Duration::from_millis(50);

/// A connection that lasted longer than this is reopened immediately when it closes.
const STABLE_MS: u64 = 1_000;

/// The current RPC address of each node.
pub(crate) type Addresses = Rc<RefCell<BTreeMap<NodeId, String>>>;

pub(crate) struct Peer {
    pub low_latency: Rc<Link>,
    pub bulk: Rc<Link>,
    pub latency: LatencyTracker,
    unreachable_since_ns: Cell<Option<u64>>,
    window: PeerWindow,
    /// A copy from the window, so that a write takes no lock.
    is_narrow: Cell<bool>,
}

impl Peer {
    pub(crate) fn new(node: NodeId, handshaker: &Handshaker, addresses: &Addresses) -> Self {
        let link = |traffic_class| {
            let (state, is_dialing, is_refused, failures, changed, idle_since_ms) = Default::default();
            let (handshaker, addresses) = (handshaker.clone(), Rc::clone(addresses));
            Rc::new(Link {
                handshaker,
                addresses,
                node,
                traffic_class,
                state,
                is_dialing,
                is_refused,
                failures,
                changed,
                idle_since_ms,
            })
        };
        let (latency, unreachable_since_ns) = Default::default();
        let window = handshaker.send_window(node);
        Self {
            low_latency: link(TrafficClass::LowLatency),
            bulk: link(TrafficClass::Bulk),
            latency,
            unreachable_since_ns,
            is_narrow: Cell::new(window.is_narrow()),
            window,
        }
    }

    /// Closes the connections, after in-flight RPCs finish, because the node has left the cluster or moved.
    pub(crate) fn disconnect(&self) {
        self.low_latency.set_state(State::Idle);
        self.bulk.set_state(State::Idle);
    }

    /// Returns the connection for a call with a deadline. On a narrow link, writes use the bulk connection,
    /// where the send window keeps them from delaying heartbeats and leases.
    pub(crate) fn link(&self, method: RpcMethod) -> &Rc<Link> {
        if method == RpcMethod::Write && self.is_narrow.get() { &self.bulk } else { &self.low_latency }
    }

    /// Records when the node became unreachable, and whether its link is narrow. Called on every housekeeping
    /// tick.
    pub(crate) fn update_reachability(&self, now_ns: u64) {
        self.is_narrow.set(self.window.is_narrow());
        match self.window.take_narrowness_change() {
            Some(true) => tracing::info!(peer = self.bulk.node.0, "link to peer is narrow; pacing writes"),
            Some(false) => tracing::info!(peer = self.bulk.node.0, "link to peer no longer counts as narrow"),
            None => {}
        }
        let is_unreachable = self.state(now_ns) == NodeState::Unreachable;
        self.unreachable_since_ns
            .set(is_unreachable.then(|| self.unreachable_since_ns.get().unwrap_or(now_ns)));
    }

    pub(crate) fn unreachable_for(&self, now_ns: u64) -> Duration {
        let since = self.unreachable_since_ns.get().filter(|_| self.state(now_ns) == NodeState::Unreachable);
        Duration::from_nanos(since.map_or(0, |since| now_ns.saturating_sub(since)))
    }

    /// Returns why the low-latency connection does not work. An unused connection has no error.
    pub(crate) fn link_error(&self, now_ns: u64) -> Option<String> {
        let link = &self.low_latency;
        let is_overdue = match &*link.state.borrow() {
            State::Failing(reason) => return Some(reason.clone()),
            State::Open(client) => client.unresponsive_ms() >= UNREACHABLE_AFTER_MS,
            State::Dialing { since_ns } => now_ns >= since_ns + UNREACHABLE_AFTER_MS * 1_000_000,
            State::Idle => false,
        };
        is_overdue.then(|| format!("{}: no response", link.address().unwrap_or_default()))
    }

    pub(crate) fn state(&self, now_ns: u64) -> NodeState {
        let started_ns = match &*self.low_latency.state.borrow() {
            State::Failing(_) => return NodeState::Unreachable,
            State::Open(client) if client.unresponsive_ms() >= UNREACHABLE_AFTER_MS => {
                return NodeState::Unreachable;
            }
            State::Dialing { since_ns } => Some(*since_ns),
            State::Open(_) | State::Idle => self.latency.oldest_ns(),
        };
        match started_ns {
            Some(started_ns) if now_ns.saturating_sub(started_ns) > self.latency.slow_threshold_ns() => {
                NodeState::Slow
            }
            _ => NodeState::Up { reply_ns: self.latency.mean_ns.get() },
        }
    }
}

/// Estimates the response time with the smoothing that TCP uses for round-trip times.
#[derive(Default)]
pub(crate) struct LatencyTracker {
    mean_ns: Cell<u64>,
    deviation_ns: Cell<u64>,
    /// The start time and unique ID of each in-flight RPC.
    in_flight: RefCell<BTreeSet<(u64, u64)>>,
    next_id: Cell<u64>,
}

impl LatencyTracker {
    /// Registers an in-flight RPC.
    pub(crate) fn begin(&self, now_ns: u64) -> InFlightRpc<'_> {
        let entry = (now_ns, self.next_id.replace(self.next_id.get() + 1));
        self.in_flight.borrow_mut().insert(entry);
        InFlightRpc { tracker: self, entry }
    }

    fn record(&self, elapsed_ns: u64) {
        if self.mean_ns.get() == 0 {
            self.mean_ns.set(elapsed_ns.max(1));
            self.deviation_ns.set(elapsed_ns / 2);
            return;
        }
        let mean_ns = self.mean_ns.get();
        self.deviation_ns.set((self.deviation_ns.get() * 3 + mean_ns.abs_diff(elapsed_ns)) / 4);
        self.mean_ns.set(((mean_ns * 7 + elapsed_ns) / 8).max(1));
    }

    /// Returns the monotonic start time of the oldest in-flight RPC.
    fn oldest_ns(&self) -> Option<u64> {
        self.in_flight.borrow().first().map(|(started_ns, _)| *started_ns)
    }

    fn slow_threshold_ns(&self) -> u64 {
        SLOW_THRESHOLD_MIN_NS.max(self.mean_ns.get() + 8 * self.deviation_ns.get())
    }
}

/// Keeps an RPC registered as in flight until dropped.
pub(crate) struct InFlightRpc<'a> {
    tracker: &'a LatencyTracker,
    /// The RPC's start time and unique ID, as stored in `LatencyTracker::in_flight`.
    entry: (u64, u64),
}

impl InFlightRpc<'_> {
    pub(crate) fn record_response(&self, now_ns: u64) {
        self.tracker.record(now_ns.saturating_sub(self.entry.0));
    }
}

impl Drop for InFlightRpc<'_> {
    fn drop(&mut self) {
        self.tracker.in_flight.borrow_mut().remove(&self.entry);
    }
}

/// A lazily opened connection to a node.
pub(crate) struct Link {
    handshaker: Handshaker,
    addresses: Addresses,
    node: NodeId,
    traffic_class: TrafficClass,
    state: RefCell<State>,
    is_dialing: Cell<bool>,
    /// True if the last attempt failed with "connection refused".
    is_refused: Cell<bool>,
    /// Consecutive failed connection attempts.
    failures: Cell<u32>,
    /// Raised whenever `state` changes.
    changed: Signal,
    idle_since_ms: Cell<Option<u64>>,
}

#[derive(Default)]
enum State {
    /// No connection has been requested.
    #[default]
    Idle,
    Dialing {
        since_ns: u64,
    },
    /// The connection may have closed since; see `Client::close_reason`.
    Open(Rc<Client>),
    /// Holds the last error until an attempt succeeds.
    Failing(String),
}

impl Link {
    /// Returns the connection, opening it if necessary. A low-latency connection fails immediately if the
    /// last attempt failed.
    pub(crate) async fn client(self: &Rc<Self>) -> Result<Rc<Client>, PlainError> {
        if self.traffic_class == TrafficClass::Bulk && matches!(&*self.state.borrow(), State::Failing(_)) {
            let seen = self.changed.count();
            self.open();
            self.changed.wait_after(seen).await;
        }
        loop {
            if self.open_client().is_none() && !matches!(&*self.state.borrow(), State::Failing(_)) {
                self.open();
            }
            match &*self.state.borrow() {
                State::Open(client) => return Ok(Rc::clone(client)),
                State::Failing(reason) => return Err(reason.as_str().into()),
                State::Idle | State::Dialing { .. } => {}
            }
            self.changed.wait_after(self.changed.count()).await;
        }
    }

    pub(crate) fn is_refused(&self) -> bool {
        self.is_refused.get()
    }

    fn address(&self) -> Option<String> {
        self.addresses.borrow().get(&self.node).cloned()
    }

    fn open_client(&self) -> Option<Rc<Client>> {
        match &*self.state.borrow() {
            State::Open(client) if client.close_reason().is_none() => Some(Rc::clone(client)),
            _ => None,
        }
    }

    /// Starts a connection attempt unless one is in progress.
    fn open(self: &Rc<Self>) {
        if self.is_dialing.replace(true) {
            return;
        }
        let runtime = &self.handshaker.runtime;
        if !matches!(&*self.state.borrow(), State::Failing(_)) {
            self.set_state(State::Dialing { since_ns: runtime.monotonic_ns() });
        }
        self.handshaker.spawn(self.traffic_class, Rc::clone(self).run());
    }

    fn set_state(&self, state: State) {
        // Drop the old state outside the borrow, because closing a connection may wake code that reads the
        // state.
        drop(self.state.replace(state));
        self.changed.raise();
    }

    /// Connects, then drives the connection until it closes.
    async fn run(self: Rc<Self>) {
        let Some(address) = self.address() else {
            self.is_dialing.set(false);
            return self.set_state(State::Failing(format!(
                "the cluster metadata has no address for node {}",
                self.node
            )));
        };
        let dialed = self.handshaker.dial(&address, self.traffic_class, self.node).await;
        self.is_dialing.set(false);
        self.is_refused
            .set(matches!(&dialed, Err(Error::Io(error)) if error.kind() == ErrorKind::ConnectionRefused));
        let (client, io_task) = match dialed {
            Ok(dialed) => dialed,
            Err(error) => {
                let reason = format!("{address}: {error}");
                self.record_failure(&reason);
                self.set_state(State::Failing(reason));
                return self.retry_with_backoff().await;
            }
        };
        self.failures.set(0);
        if self.address().is_none() {
            // The node was removed while connecting.
            return self.set_state(State::Idle);
        }
        self.set_state(State::Open(Rc::new(client)));
        let connected_at_ms = self.handshaker.runtime.monotonic_ms();
        let result = io_task.await;
        let is_still_active_connection =
            matches!(&*self.state.borrow(), State::Open(client) if client.close_reason().is_some());
        if let Err(error) = result {
            let reason = format!("{address}: {error}");
            self.record_failure(&reason);
            if is_still_active_connection {
                self.set_state(State::Failing(reason));
            }
        }
        // Reconnect immediately to find out whether the node is still up. If the connection was short-lived,
        // wait for the next tick to avoid a busy loop.
        let lasted_ms = self.handshaker.runtime.monotonic_ms() - connected_at_ms;
        if is_still_active_connection
            && self.traffic_class == TrafficClass::LowLatency
            && lasted_ms > STABLE_MS
        {
            self.open();
        }
    }

    async fn retry_with_backoff(self: &Rc<Self>) {
        let failures = self.failures.replace(self.failures.get() + 1);
        if self.traffic_class == TrafficClass::LowLatency && failures < FAST_RETRIES {
            self.handshaker.runtime.sleep(INITIAL_BACKOFF * (1 << failures)).await;
            if matches!(&*self.state.borrow(), State::Failing(_)) {
                self.open();
            }
        }
    }

    fn record_failure(&self, reason: &str) {
        self.handshaker.send_window(self.node).reset();
        if self.handshaker.auth.log_limiter.try_acquire(reason, self.handshaker.runtime.wall_ns()) {
            tracing::info!(node = self.node.0, reason, "connection to a peer node failed");
        }
    }

    /// Sends pings, closes idle connections and reconnects. Called about once a second. `keep_alive` keeps
    /// the connection open even without RPCs.
    pub(crate) fn tick(self: &Rc<Self>, keep_alive: bool) {
        let (is_low_latency, now_ms) =
            (self.traffic_class == TrafficClass::LowLatency, self.handshaker.runtime.monotonic_ms());
        if let Some(client) = self.open_client() {
            client.tick(keep_alive);
            let since_ms = self.idle_since_ms.get().filter(|_| !client.is_busy()).unwrap_or(now_ms);
            self.idle_since_ms.set(Some(since_ms));
            if !is_low_latency && now_ms - since_ms >= IDLE_TIMEOUT_MS {
                self.set_state(State::Idle);
            }
            return;
        }
        self.idle_since_ms.set(None);
        let is_idle = matches!(&*self.state.borrow(), State::Idle);
        if is_low_latency && (keep_alive || !is_idle) {
            self.open();
        }
    }
}
