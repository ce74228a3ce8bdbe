//! The production implementation of [`Nodes`].

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::time::Duration;

use tidemark_engine::model::NodeId;
use tidemark_meta::Data;
use tidemark_net::rpc::client::{Answered, NoAnswer, Request};
use tidemark_runtime::{LocalFuture, Priority, Runtime};

use super::handshake::{Greeter, no_answer};
use super::peer::{Addresses, Peer};
use crate::cluster::{Call, CallError, NodeState, Nodes, Pieces};

/// One core's connections to all peers. Cheap to clone.
#[derive(Clone)]
pub struct Peers(Rc<Inner>);

struct Inner {
    greeter: Greeter,
    addresses: Addresses,
    /// Whether this core stays connected to every node to monitor its reachability.
    is_watching: bool,
    peers: RefCell<BTreeMap<NodeId, Rc<Peer>>>,
}

impl Peers {
    /// Starts the client. With `is_monitor`, it stays connected to every node even when idle. One core per
    /// node sets it.
    pub fn start(greeter: Greeter, is_watching: bool) -> Self {
        let runtime = greeter.runtime.clone();
        let (addresses, peers) = Default::default();
        let inner = Rc::new(Inner { greeter, addresses, is_watching, peers });
        let ticking = Rc::downgrade(&inner);
        runtime.clone().spawn(Priority::Control, async move {
            loop {
                runtime.beat().await;
                let Some(inner) = ticking.upgrade() else { return };
                inner.tick();
            }
        });
        Self(inner)
    }
}

impl Inner {
    fn peer(&self, node: NodeId) -> Rc<Peer> {
        let mut peers = self.peers.borrow_mut();
        let new = || Rc::new(Peer::new(node, &self.greeter, &self.addresses));
        Rc::clone(peers.entry(node).or_insert_with(new))
    }

    fn follow(&self, this: NodeId, catalogue: &Data) {
        self.greeter.call_itself(catalogue.cluster_id, this);
        let others = catalogue.nodes.iter().filter(|info| info.id != this && !info.tcp_address.is_empty());
        let others = others.map(|info| (info.id, info.tcp_address.clone())).collect();
        *self.addresses.borrow_mut() = others;
        let mut gone = Vec::new();
        self.peers.borrow_mut().retain(|node, peer| {
            let is_member = self.addresses.borrow().contains_key(node);
            if !is_member {
                gone.push(Rc::clone(peer));
            }
            is_member
        });
        gone.iter().for_each(|peer| peer.leave());
    }

    fn tick(&self) {
        if self.is_watching {
            let others: Vec<_> = self.addresses.borrow().keys().copied().collect();
            others.into_iter().for_each(|node| {
                self.peer(node);
            });
        }
        let peers: Vec<_> = self.peers.borrow().values().cloned().collect();
        let now_ns = self.greeter.runtime.monotonic_ns();
        for peer in peers {
            peer.note_silence(now_ns);
            peer.prompt.tick(self.is_watching);
            peer.bulk.tick(false);
        }
    }

    /// Connects if necessary and sends a request. `timeout` applies only to connecting.
    async fn ask(
        &self,
        peer: &Peer,
        call: Call,
        request: Asked,
        time: Duration,
    ) -> Result<Answered, CallError> {
        let Asked { body, is_whole, time_ms } = request;
        let connected = self.greeter.runtime.timeout(time, peer.link(call).client()).await;
        let late = || Err(format!("no connection within {time:?}"));
        let client = connected.unwrap_or_else(late).map_err(CallError::NotSent)?;
        let is_urgent = call.priority() == Priority::Control;
        let request = Request { call: call.number(), is_urgent, body, time_ms };
        Ok(if is_whole { client.ask(request) } else { client.ask_for_pieces(request) }?)
    }
}

struct Asked {
    body: Vec<u8>,
    is_whole: bool,
    time_ms: Option<u64>,
}

/// Returns true if the method's latency counts toward the node's health. These are the methods that writes
/// and consensus wait for.
fn is_measured(call: Call) -> bool {
    matches!(call, Call::Raft | Call::Write | Call::RegisterFields)
}

impl Nodes for Peers {
    fn this(&self) -> NodeId {
        self.0.greeter.node()
    }

    fn state(&self, node: NodeId) -> NodeState {
        if !self.0.addresses.borrow().contains_key(&node) {
            return NodeState::Silent;
        }
        self.0.peer(node).state(self.0.greeter.runtime.monotonic_ns())
    }

    fn silence(&self, node: NodeId) -> Duration {
        if !self.0.addresses.borrow().contains_key(&node) {
            return Duration::MAX;
        }
        self.0.peer(node).silence(self.0.greeter.runtime.monotonic_ns())
    }

    fn has_ended(&self, node: NodeId) -> bool {
        self.0.peers.borrow().get(&node).is_some_and(|peer| peer.prompt.is_refused())
    }

    fn call(
        &self,
        node: NodeId,
        call: Call,
        body: Vec<u8>,
        time: Duration,
    ) -> LocalFuture<Result<Vec<u8>, CallError>> {
        let inner = Rc::clone(&self.0);
        Box::pin(async move {
            let (runtime, peer) = (&inner.greeter.runtime, inner.peer(node));
            let begun_ns = runtime.monotonic_ns();
            let awaited = is_measured(call).then(|| peer.replies.begin(begun_ns));
            let time_ms = Some(time.as_millis() as u64);
            let mut answered = inner.ask(&peer, call, Asked { body, is_whole: true, time_ms }, time).await?;
            let left = time.saturating_sub(Duration::from_nanos(runtime.monotonic_ns() - begun_ns));
            match runtime.timeout(left, answered.whole()).await {
                Some(answer) => {
                    if let Some(awaited) = awaited.filter(|_| answer.is_ok()) {
                        awaited.came(runtime.monotonic_ns());
                    }
                    Ok(answer?)
                }
                None if answered.is_sent() => Err(CallError::Unknown(no_answer(time))),
                None => Err(CallError::NotSent(format!(
                    "the node had no capacity for the request within {time:?}"
                ))),
            }
        })
    }

    fn call_at(
        &self,
        address: String,
        call: Call,
        body: Vec<u8>,
        time: Duration,
    ) -> LocalFuture<Result<Vec<u8>, CallError>> {
        let greeter = self.0.greeter.clone();
        Box::pin(async move { greeter.ask(&address, call, body, time).await })
    }

    fn follow(&self, this: NodeId, catalogue: &Data) {
        self.0.follow(this, catalogue);
    }

    fn stream(
        &self,
        node: NodeId,
        call: Call,
        body: Vec<u8>,
        time: Duration,
    ) -> LocalFuture<Result<Box<dyn Pieces>, CallError>> {
        let inner = Rc::clone(&self.0);
        Box::pin(async move {
            let peer = inner.peer(node);
            let answered =
                inner.ask(&peer, call, Asked { body, is_whole: false, time_ms: None }, time).await?;
            Ok(Box::new(Coming { answered, time, runtime: inner.greeter.runtime.clone() }) as Box<dyn Pieces>)
        })
    }
}

struct Coming {
    answered: Answered,
    time: Duration,
    runtime: Runtime,
}

impl Pieces for Coming {
    fn next(&mut self) -> Pin<Box<dyn Future<Output = Result<Option<Vec<u8>>, CallError>> + '_>> {
        Box::pin(async move {
            let piece = self.runtime.timeout(self.time, self.answered.next()).await;
            Ok(piece.ok_or_else(|| CallError::Unknown(no_answer(self.time)))??)
        })
    }
}

impl From<NoAnswer> for CallError {
    fn from(no_answer: NoAnswer) -> Self {
        match no_answer {
            NoAnswer::NotSent(why) => Self::NotSent(why),
            NoAnswer::Unknown(why) => Self::Unknown(why),
            NoAnswer::Unsupported => Self::Unsupported,
            NoAnswer::TooLarge => Self::TooLarge,
        }
    }
}
