//! Another node as one core sees it: its connections, and how fast it answers.
//!
//! A connection is opened by the first call that needs it. One that has ended or failed is opened anew by the next call, or
//! a moment later and then by each beat, so that a node that comes back is soon known to be there. Until then calls fail at once.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::rc::Rc;
use std::time::Duration;

use tidemark_engine::model::NodeId;
use tidemark_engine::wait::Signal;
use tidemark_net::Error;
use tidemark_net::mux::handshake::Lane;
use tidemark_net::rpc::client::Client;

use super::greeter::Greeter;
use super::{Call, NodeState};
use crate::runtime::Priority;

/// A connection for large answers is closed after so long without a call.
const IDLE_MAX_MS: u64 = 60_000;

/// A node that has not answered for so long is later than usual, whatever is usual.
const LATE_NS: u64 = 50_000_000;

/// So long after it was asked for a sign of life, a node is silent; that is asked one to two seconds after the last one.
const SILENT_MS: u64 = 2_000;

/// Between the first attempts to reach a node, each time twice as long; then only beats are left. A node that has just started or
/// joined is there in a moment.
const ATTEMPTS: u32 = 5;
const ATTEMPT: Duration = Duration::from_millis(50);

/// A connection that lasted longer was a good one.
const STABLE_MS: u64 = 1_000;

/// Where nodes are now.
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

    /// The node is a member no more: what is under way ends, and then the connections.
    pub fn leave(&self) {
        self.prompt.set(State::Idle);
        self.bulk.set(State::Idle);
    }

    /// What answers much has a connection of its own: an acknowledgement waits behind whatever fills the other.
    pub fn link(&self, call: Call) -> &Rc<Link> {
        if call.priority() == Priority::Query { &self.bulk } else { &self.prompt }
    }

    /// Seen with every beat: since when it has been silent, if it is.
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

/// How long answers take, smoothed as TCP smooths its round trips.
#[derive(Default)]
pub struct Replies {
    mean_ns: Cell<u64>,
    spread_ns: Cell<u64>,
    /// Those that are awaited, by their begin.
    open: RefCell<BTreeSet<(u64, u64)>>,
    next: Cell<u64>,
}

impl Replies {
    /// An answer is awaited from now on.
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

/// An answer that is awaited until this is dropped.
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

/// One connection to a node, or the wish for one.
pub struct Link {
    greeter: Greeter,
    addresses: Addresses,
    node: NodeId,
    lane: Lane,
    state: RefCell<State>,
    is_dialling: Cell<bool>,
    /// Nobody listened there at the last attempt.
    is_refused: Cell<bool>,
    /// Attempts since there was a connection.
    failures: Cell<u32>,
    changed: Signal,
    idle_since_ms: Cell<Option<u64>>,
}

#[derive(Default)]
enum State {
    /// Nobody has asked for it.
    #[default]
    Idle,
    Dialling {
        since_ns: u64,
    },
    /// Or closed meanwhile, as the client knows.
    Open(Rc<Client>),
    /// Until an attempt succeeds.
    Failing(String),
}

impl Link {
    /// The connection, opened if there is none. The error: the last attempt failed.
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

    /// Begins an attempt, unless there is one.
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
        // A connection that ends here may wake who looks at the state.
        drop(self.state.replace(state));
        self.changed.raise();
    }

    /// From an attempt to the end of the connection.
    async fn live(self: Rc<Self>) {
        let Some(address) = self.address() else {
            self.is_dialling.set(false);
            return self.set(State::Failing(format!("the catalogue has no address of node {}", self.node)));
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
            // It left meanwhile.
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
        // Whether the node is still there is soon known. One that ends connections as they begin is asked at the next beat.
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
            tracing::info!(node = self.node.0, why, "no connection to a node");
        }
    }

    /// About once a second. `is_kept`: it is there also while nothing is asked.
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
            // The next call tries again.
            self.set(State::Idle);
        }
    }
}
