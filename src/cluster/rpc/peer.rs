//! One core's view of a peer: its connections and its response latency.
//!
//! The first RPC opens the connection. After a failure, it is retried with a short backoff and then on every
//! housekeeping tick, so that a recovered node is detected quickly. Until then, RPCs fail immediately.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::rc::Rc;
use std::time::Duration;

use tidemark_engine::model::NodeId;
use tidemark_engine::task::notify::Signal;
use tidemark_net::Error;
use tidemark_net::mux::handshake::Lane;
use tidemark_net::rpc::client::Client;
use tidemark_runtime::Priority;

use super::handshake::Greeter;
use crate::cluster::{Call, NodeState};

/// A bulk connection is closed after being idle for this long.
const IDLE_MAX_MS: u64 = 60_000;

/// Lower bound of the response time after which a node counts as slow.
const LATE_NS: u64 = 50_000_000;

/// A node is unreachable if a ping is unanswered for this long. Pings are sent after one to two idle seconds.
const SILENT_MS: u64 = 2_000;

/// Number and initial delay of the fast reconnection attempts. The delay doubles each time. These attempts
/// quickly find a node that has just started or joined. Later ones happen once per tick.
const ATTEMPTS: u32 = 5;
const ATTEMPT: Duration = Duration::from_millis(50);

/// A connection that lasted longer than this is reopened immediately when it closes.
const STABLE_MS: u64 = 1_000;

/// The current RPC address of each node.
pub type Addresses = Rc<RefCell<BTreeMap<NodeId, String>>>;

pub struct Peer {
    pub prompt: Rc<Link>,
    pub bulk: Rc<Link>,
    pub replies: Replies,
    silent_since_ns: Cell<Option<u64>>,
}

impl Peer {
    pub fn new(node: NodeId, greeter: &Greeter, addresses: &Addresses) -> Self {
        let link = |lane| {
            let (state, is_dialling, is_refused, failures, changed, idle_since_ms) = Default::default();
            let (greeter, addresses) = (greeter.clone(), Rc::clone(addresses));
            Rc::new(Link {
                greeter,
                addresses,
                node,
                lane,
                state,
                is_dialling,
                is_refused,
                failures,
                changed,
                idle_since_ms,
            })
        };
        let (replies, silent_since_ns) = Default::default();
        Self { prompt: link(Lane::Prompt), bulk: link(Lane::Bulk), replies, silent_since_ns }
    }

    /// Closes the connections, after in-flight RPCs finish, because the node has left the cluster.
    pub fn leave(&self) {
        self.prompt.set(State::Idle);
        self.bulk.set(State::Idle);
    }

    /// Returns the connection for `method`. Large responses use their own, so that they do not delay write
    /// acknowledgments.
    pub fn link(&self, call: Call) -> &Rc<Link> {
        if call.priority() == Priority::Query { &self.bulk } else { &self.prompt }
    }

    /// Records when the node became unreachable. Called on every housekeeping tick.
    pub fn note_silence(&self, now_ns: u64) {
        let is_silent = self.state(now_ns) == NodeState::Silent;
        self.silent_since_ns.set(is_silent.then(|| self.silent_since_ns.get().unwrap_or(now_ns)));
    }

    pub fn silence(&self, now_ns: u64) -> Duration {
        let since = self.silent_since_ns.get().filter(|_| self.state(now_ns) == NodeState::Silent);
        Duration::from_nanos(since.map_or(0, |since| now_ns.saturating_sub(since)))
    }

    pub fn state(&self, now_ns: u64) -> NodeState {
        let begun_ns = match &*self.prompt.state.borrow() {
            State::Failing(_) => return NodeState::Silent,
            State::Open(client) if client.silent_ms() >= SILENT_MS => return NodeState::Silent,
            State::Dialling { since_ns } => Some(*since_ns),
            State::Open(_) | State::Idle => self.replies.oldest_ns(),
        };
        match begun_ns {
            Some(begun_ns) if now_ns.saturating_sub(begun_ns) > self.replies.late_ns() => NodeState::Late,
            _ => NodeState::Up { reply_ns: self.replies.mean_ns.get() },
        }
    }
}

/// Estimates the response time with the smoothing that TCP uses for round-trip times.
#[derive(Default)]
pub struct Replies {
    mean_ns: Cell<u64>,
    spread_ns: Cell<u64>,
    /// The start time and unique ID of each in-flight RPC.
    open: RefCell<BTreeSet<(u64, u64)>>,
    next: Cell<u64>,
}

impl Replies {
    /// Registers an in-flight RPC.
    pub fn begin(&self, now_ns: u64) -> Awaited<'_> {
        let entry = (now_ns, self.next.replace(self.next.get() + 1));
        self.open.borrow_mut().insert(entry);
        Awaited { replies: self, entry }
    }

    fn note(&self, took_ns: u64) {
        if self.mean_ns.get() == 0 {
            self.mean_ns.set(took_ns.max(1));
            self.spread_ns.set(took_ns / 2);
            return;
        }
        let mean_ns = self.mean_ns.get();
        self.spread_ns.set((self.spread_ns.get() * 3 + mean_ns.abs_diff(took_ns)) / 4);
        self.mean_ns.set(((mean_ns * 7 + took_ns) / 8).max(1));
    }

    fn oldest_ns(&self) -> Option<u64> {
        self.open.borrow().first().map(|(begun_ns, _)| *begun_ns)
    }

    fn late_ns(&self) -> u64 {
        LATE_NS.max(self.mean_ns.get() + 8 * self.spread_ns.get())
    }
}

/// Keeps an RPC registered as in flight until dropped.
pub struct Awaited<'a> {
    replies: &'a Replies,
    entry: (u64, u64),
}

impl Awaited<'_> {
    pub fn came(&self, now_ns: u64) {
        self.replies.note(now_ns.saturating_sub(self.entry.0));
    }
}

impl Drop for Awaited<'_> {
    fn drop(&mut self) {
        self.replies.open.borrow_mut().remove(&self.entry);
    }
}

/// A lazily opened connection to a node.
pub struct Link {
    greeter: Greeter,
    addresses: Addresses,
    node: NodeId,
    lane: Lane,
    state: RefCell<State>,
    is_dialling: Cell<bool>,
    /// True if the last attempt failed with "connection refused".
    is_refused: Cell<bool>,
    /// Consecutive failed connection attempts.
    failures: Cell<u32>,
    changed: Signal,
    idle_since_ms: Cell<Option<u64>>,
}

#[derive(Default)]
enum State {
    /// No connection has been requested.
    #[default]
    Idle,
    Dialling {
        since_ns: u64,
    },
    /// The connection may have closed since; see `Client::closed`.
    Open(Rc<Client>),
    /// Holds the last error until an attempt succeeds.
    Failing(String),
}

impl Link {
    /// Returns the connection, opening it if necessary. Fails immediately if the last attempt failed.
    pub async fn client(self: &Rc<Self>) -> Result<Rc<Client>, String> {
        loop {
            if self.open_client().is_none() && !matches!(&*self.state.borrow(), State::Failing(_)) {
                self.open();
            }
            match &*self.state.borrow() {
                State::Open(client) => return Ok(Rc::clone(client)),
                State::Failing(why) => return Err(why.clone()),
                State::Idle | State::Dialling { .. } => {}
            }
            self.changed.after(self.changed.count()).await;
        }
    }

    pub fn is_refused(&self) -> bool {
        self.is_refused.get()
    }

    fn address(&self) -> Option<String> {
        self.addresses.borrow().get(&self.node).cloned()
    }

    fn open_client(&self) -> Option<Rc<Client>> {
        match &*self.state.borrow() {
            State::Open(client) if client.closed().is_none() => Some(Rc::clone(client)),
            _ => None,
        }
    }

    /// Starts a connection attempt unless one is in progress.
    fn open(self: &Rc<Self>) {
        if self.is_dialling.replace(true) {
            return;
        }
        let runtime = &self.greeter.runtime;
        if !matches!(&*self.state.borrow(), State::Failing(_)) {
            self.set(State::Dialling { since_ns: runtime.monotonic_ns() });
        }
        self.greeter.spawn(self.lane, Rc::clone(self).live());
    }

    fn set(&self, state: State) {
        // Drop the old state outside the borrow, because closing a connection may wake code that reads the
        // state.
        drop(self.state.replace(state));
        self.changed.raise();
    }

    /// Connects, then drives the connection until it closes.
    async fn live(self: Rc<Self>) {
        let Some(address) = self.address() else {
            self.is_dialling.set(false);
            return self
                .set(State::Failing(format!("the cluster metadata has no address for node {}", self.node)));
        };
        let dialled = self.greeter.dial(&address, self.lane, self.node).await;
        self.is_dialling.set(false);
        self.is_refused
            .set(matches!(&dialled, Err(Error::Io(error)) if error.kind() == ErrorKind::ConnectionRefused));
        let (client, moving) = match dialled {
            Ok(dialled) => dialled,
            Err(error) => {
                let why = format!("{address}: {error}");
                self.tell(&why);
                self.set(State::Failing(why));
                return self.try_again().await;
            }
        };
        self.failures.set(0);
        if self.address().is_none() {
            // The node was removed while connecting.
            return self.set(State::Idle);
        }
        self.set(State::Open(Rc::new(client)));
        let begun_ms = self.greeter.runtime.monotonic_ms();
        let ended = moving.await;
        let is_last = matches!(&*self.state.borrow(), State::Open(client) if client.closed().is_some());
        if let Err(error) = ended {
            let why = format!("{address}: {error}");
            self.tell(&why);
            if is_last {
                self.set(State::Failing(why));
            }
        }
        // Reconnect immediately to find out whether the node is still up. If the connection was short-lived,
        // wait for the next tick to avoid a busy loop.
        let lasted_ms = self.greeter.runtime.monotonic_ms() - begun_ms;
        if is_last && self.lane == Lane::Prompt && lasted_ms > STABLE_MS {
            self.open();
        }
    }

    async fn try_again(self: &Rc<Self>) {
        let failures = self.failures.replace(self.failures.get() + 1);
        if self.lane == Lane::Prompt && failures < ATTEMPTS {
            self.greeter.runtime.sleep(ATTEMPT * (1 << failures)).await;
            if matches!(&*self.state.borrow(), State::Failing(_)) {
                self.open();
            }
        }
    }

    fn tell(&self, why: &str) {
        if self.greeter.access.told.is_new(why, self.greeter.runtime.wall_ns()) {
            tracing::info!(node = self.node.0, reason = why, "no connection to a node");
        }
    }

    /// Sends pings, closes idle connections and reconnects. Called about once a second. `keep_alive` keeps
    /// the connection open even without RPCs.
    pub fn tick(self: &Rc<Self>, is_kept: bool) {
        let (is_prompt, now_ms) = (self.lane == Lane::Prompt, self.greeter.runtime.monotonic_ms());
        if let Some(client) = self.open_client() {
            client.tick(is_kept);
            let since_ms = self.idle_since_ms.get().filter(|_| !client.is_busy()).unwrap_or(now_ms);
            self.idle_since_ms.set(Some(since_ms));
            if !is_prompt && now_ms - since_ms >= IDLE_MAX_MS {
                self.set(State::Idle);
            }
            return;
        }
        self.idle_since_ms.set(None);
        let is_idle = matches!(&*self.state.borrow(), State::Idle);
        if is_prompt && (is_kept || !is_idle) {
            self.open();
        } else if matches!(&*self.state.borrow(), State::Failing(_)) {
            // Let the next RPC retry.
            self.set(State::Idle);
        }
    }
}
