//! The production implementation of [`Nodes`].

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::time::Duration;

use tidemark_engine::data::NodeId;
use tidemark_meta::{ClusterMeta, NodeInfo};
use tidemark_net::rpc::client::{Client, PendingResponse, Request, RequestError};
use tidemark_runtime::{LocalFuture, Priority, Runtime};

use super::admission::{self, Admission};
use super::auth::NodeIdentity;
use super::client::{NodeState, Nodes, ResponseStream};
use super::error::RpcError;
use super::handshake::{Handshaker, timeout_message};
use super::method::RpcMethod;
use super::peer::{Addresses, Link, Peer};

/// One core's connections to all peers. Cheap to clone.
#[derive(Clone)]
pub struct Peers(Rc<Inner>);

struct Inner {
    handshaker: Handshaker,
    addresses: Addresses,
    members: RefCell<Vec<NodeInfo>>,
    /// Whether this core stays connected to every node to monitor its reachability.
    is_monitor: bool,
    peers: RefCell<BTreeMap<NodeId, Rc<Peer>>>,
}

impl Peers {
    /// Starts the client. With `is_monitor`, it stays connected to every node even when idle. One core per
    /// node sets it.
    pub fn start(handshaker: Handshaker, is_monitor: bool) -> Self {
        let runtime = handshaker.runtime.clone();
        let (addresses, members, peers) = Default::default();
        let inner = Rc::new(Inner { handshaker, addresses, members, is_monitor, peers });
        let weak_inner = Rc::downgrade(&inner);
        runtime.clone().spawn(Priority::Control, async move {
            loop {
                runtime.housekeeping_tick().await;
                let Some(inner) = weak_inner.upgrade() else { return };
                inner.tick();
            }
        });
        Self(inner)
    }

    /// Returns the peers to which this core's connection has failed, each with the error.
    pub fn broken_links(&self) -> Vec<(NodeId, String)> {
        let (peers, now_ns) = (self.0.peers.borrow(), self.0.handshaker.runtime.monotonic_ns());
        peers.iter().filter_map(|(node, peer)| Some((*node, peer.link_error(now_ns)?))).collect()
    }
}

impl Inner {
    fn peer(&self, node: NodeId) -> Rc<Peer> {
        let mut peers = self.peers.borrow_mut();
        let new = || Rc::new(Peer::new(node, &self.handshaker, &self.addresses));
        Rc::clone(peers.entry(node).or_insert_with(new))
    }

    fn update_membership(&self, local_node: NodeId, meta: &ClusterMeta) {
        if meta.recovery_of(self.handshaker.auth.identity.get().0).is_some() {
            // These connections lead to the former cluster.
            self.peers.take().values().for_each(|peer| peer.disconnect());
        }
        self.handshaker.set_identity(meta.cluster_id, local_node);
        if meta.nodes.len() > 1 {
            self.handshaker.auth.record_peers();
        }
        self.handshaker
            .set_superseded(meta.members.iter().flat_map(|info| &info.superseded).copied().collect());
        self.members.borrow_mut().clone_from(&meta.nodes);
        let others = meta.nodes.iter().filter(|info| info.id != local_node && !info.tcp_address.is_empty());
        let others = others.map(|info| (info.id, info.tcp_address.clone())).collect();
        let previous = self.addresses.replace(others);
        let mut removed = Vec::new();
        self.peers.borrow_mut().retain(|node, peer| {
            // The process at a node's old address may still be running, but it is no longer that node.
            let is_valid = self
                .addresses
                .borrow()
                .get(node)
                .is_some_and(|new| previous.get(node).is_none_or(|old| old == new));
            if !is_valid {
                removed.push(Rc::clone(peer));
            }
            is_valid
        });
        removed.iter().for_each(|peer| peer.disconnect());
    }

    fn tick(&self) {
        if self.is_monitor {
            let others: Vec<_> = self.addresses.borrow().keys().copied().collect();
            others.into_iter().for_each(|node| {
                self.peer(node);
            });
        }
        let peers: Vec<_> = self.peers.borrow().values().cloned().collect();
        let now_ns = self.handshaker.runtime.monotonic_ns();
        for peer in peers {
            peer.update_reachability(now_ns);
            peer.low_latency.tick(self.is_monitor);
            peer.bulk.tick(false);
        }
    }

    /// Returns the connection of `link`, which it opens if necessary.
    async fn connect(&self, link: &Rc<Link>, timeout: Duration) -> Result<Rc<Client>, RpcError> {
        let connected = self.handshaker.runtime.timeout(timeout, link.client()).await;
        let timed_out = || Err(format!("timed out connecting to the node after {timeout:?}").into());
        connected.unwrap_or_else(timed_out).map_err(|error| RpcError::NotSent(error.into()))
    }
}

/// Builds a request. With `time_limit`, the peer cancels it after that time.
fn request(method: RpcMethod, body: Vec<u8>, time_limit: Option<Duration>) -> Request {
    let (is_urgent, timeout_ms) =
        (method.priority() == Priority::Control, time_limit.map(|limit| limit.as_millis() as u64));
    Request { method: method.number(), is_urgent, body, timeout_ms }
}

/// Waits for `read`, which may be dropped and repeated. Returns `None` after `timeout` without progress.
async fn read_while_progressing<T>(
    runtime: &Runtime,
    response: &mut PendingResponse,
    timeout: Duration,
    read: impl AsyncFn(&mut PendingResponse) -> T,
) -> Option<T> {
    let mut remaining = timeout;
    loop {
        if let Some(result) = runtime.timeout(remaining, read(response)).await {
            return Some(result);
        }
        let progress_ms = response.progress_ms()?;
        let idle = Duration::from_millis(runtime.monotonic_ms().saturating_sub(progress_ms));
        remaining = timeout.checked_sub(idle).filter(|remaining| !remaining.is_zero())?;
    }
}

/// Returns the error for a unary call that has timed out.
fn timeout_error(response: &PendingResponse, timeout: Duration) -> RpcError {
    match response.is_sent() {
        true => RpcError::Unknown(timeout_message(timeout)),
        false => RpcError::NotSent(format!("the node had no capacity for the request within {timeout:?}")),
    }
}

/// Returns true if the method's latency counts toward the node's health. These are the methods that writes
/// and consensus wait for.
fn is_latency_tracked(method: RpcMethod) -> bool {
    matches!(method, RpcMethod::Raft | RpcMethod::Write | RpcMethod::RegisterFields)
}

impl Nodes for Peers {
    fn local_id(&self) -> NodeId {
        self.0.handshaker.node()
    }

    fn name(&self, node: NodeId) -> String {
        let members = self.0.members.borrow();
        let info = members.iter().find(|info| info.id == node);
        info.map_or_else(|| node.to_string(), |info| info.name_among(&members))
    }

    fn state(&self, node: NodeId) -> NodeState {
        if !self.0.addresses.borrow().contains_key(&node) {
            return NodeState::Unreachable;
        }
        self.0.peer(node).state(self.0.handshaker.runtime.monotonic_ns())
    }

    fn unreachable_for(&self, node: NodeId) -> Duration {
        if !self.0.addresses.borrow().contains_key(&node) {
            return Duration::MAX;
        }
        self.0.peer(node).unreachable_for(self.0.handshaker.runtime.monotonic_ns())
    }

    fn has_stopped(&self, node: NodeId) -> bool {
        self.0.peers.borrow().get(&node).is_some_and(|peer| peer.low_latency.is_refused())
    }

    fn call(
        &self,
        node: NodeId,
        method: RpcMethod,
        body: Vec<u8>,
        timeout: Duration,
    ) -> LocalFuture<Result<Vec<u8>, RpcError>> {
        if method.is_bulk() {
            return self.call_bulk(node, method, body, timeout);
        }
        let inner = Rc::clone(&self.0);
        Box::pin(async move {
            let (runtime, peer) = (&inner.handshaker.runtime, inner.peer(node));
            let started_ns = runtime.monotonic_ns();
            let in_flight = is_latency_tracked(method).then(|| peer.latency.begin(started_ns));
            let request = request(method, body, Some(timeout));
            let mut response = inner.connect(peer.link(method), timeout).await?.call(request)?;
            let remaining = timeout.saturating_sub(Duration::from_nanos(runtime.monotonic_ns() - started_ns));
            match runtime.timeout(remaining, response.read_all()).await {
                Some(result) => {
                    if let Some(in_flight) = in_flight.filter(|_| result.is_ok()) {
                        in_flight.record_response(runtime.monotonic_ns());
                    }
                    Ok(result?)
                }
                None => Err(timeout_error(&response, timeout)),
            }
        })
    }

    fn call_bulk(
        &self,
        node: NodeId,
        method: RpcMethod,
        body: Vec<u8>,
        timeout: Duration,
    ) -> LocalFuture<Result<Vec<u8>, RpcError>> {
        let inner = Rc::clone(&self.0);
        Box::pin(async move {
            let (runtime, peer) = (&inner.handshaker.runtime, inner.peer(node));
            let mut response = inner.connect(&peer.bulk, timeout).await?.call(request(method, body, None))?;
            match read_while_progressing(runtime, &mut response, timeout, PendingResponse::read_all).await {
                Some(result) => Ok(result?),
                None => Err(timeout_error(&response, timeout)),
            }
        })
    }

    fn hints_arrived_ns(&self) -> Option<u64> {
        self.0.handshaker.auth.hint_arrivals.last_ns()
    }

    fn call_at(
        &self,
        address: String,
        method: RpcMethod,
        body: Vec<u8>,
        timeout: Duration,
    ) -> LocalFuture<Result<Vec<u8>, RpcError>> {
        let mut handshaker = self.0.handshaker.clone();
        if matches!(method, RpcMethod::Discover | RpcMethod::RecoveryNotice) {
            // A process of another cluster would reject this node's cluster ID.
            handshaker.auth.identity = NodeIdentity::default();
        }
        Box::pin(async move { handshaker.call_once(&address, method, body, timeout).await })
    }

    fn update_membership(&self, local_node: NodeId, meta: &ClusterMeta) {
        self.0.update_membership(local_node, meta);
    }

    fn refuses_new_nodes(&self) -> bool {
        self.0.handshaker.auth.refuses_new_nodes()
    }

    fn admit(&self, own_address: String, address: String) -> LocalFuture<Admission> {
        let handshaker = self.0.handshaker.clone();
        Box::pin(async move { admission::check(&handshaker, &own_address, &address).await })
    }

    fn set_incarnation(&self, incarnation: u64) {
        self.0.handshaker.auth.identity.incarnation.set(0, incarnation);
    }

    fn stream(
        &self,
        node: NodeId,
        method: RpcMethod,
        body: Vec<u8>,
        timeout: Duration,
    ) -> LocalFuture<Result<Box<dyn ResponseStream>, RpcError>> {
        let inner = Rc::clone(&self.0);
        Box::pin(async move {
            let peer = inner.peer(node);
            let link = if method.is_bulk() { &peer.bulk } else { peer.link(method) };
            let response = inner.connect(link, timeout).await?.call_streaming(request(method, body, None))?;
            Ok(Box::new(TimedResponseStream { response, timeout, runtime: inner.handshaker.runtime.clone() })
                as Box<dyn ResponseStream>)
        })
    }
}

struct TimedResponseStream {
    response: PendingResponse,
    timeout: Duration,
    runtime: Runtime,
}

impl ResponseStream for TimedResponseStream {
    fn next(&mut self) -> Pin<Box<dyn Future<Output = Result<Option<Vec<u8>>, RpcError>> + '_>> {
        Box::pin(async move {
            let read = PendingResponse::next;
            match read_while_progressing(&self.runtime, &mut self.response, self.timeout, read).await {
                Some(chunk) => Ok(chunk?),
                None if self.response.is_sent() => Err(RpcError::Unknown(timeout_message(self.timeout))),
                None => Err(RpcError::Busy),
            }
        })
    }

    fn wanted_window(&self) -> Option<u32> {
        self.response.wanted_window()
    }

    fn set_window(&mut self, bytes: u32) {
        self.response.set_window(bytes);
    }
}

impl From<RequestError> for RpcError {
    fn from(error: RequestError) -> Self {
        match error {
            RequestError::NotSent(reason) => Self::NotSent(reason),
            RequestError::Unknown(reason) => Self::Unknown(reason),
            RequestError::Busy => Self::Busy,
            RequestError::Unsupported => Self::Unsupported,
            RequestError::TooLarge => Self::TooLarge,
        }
    }
}
