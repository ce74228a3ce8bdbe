//! The RPC server: accepts connections, performs the handshake, and dispatches requests to a [`Service`].
//!
//! A rejected peer never reaches the service. It receives the reason for the rejection, which is also logged
//! at most once a minute.

use std::cell::{Cell, RefCell};
use std::future::Future;
use std::pin::Pin;
use std::rc::{Rc, Weak};
use std::time::Duration;

use futures_lite::future::or;
use tidemark_engine::data::NodeId;
use tidemark_memory::{Pool, Reservation};
use tidemark_net::Error;
use tidemark_net::budget::{Budget, ConnectionAccount, Usage};
use tidemark_net::mux::handshake::{HandshakeError, HandshakeInfo, HandshakeOutcome, TrafficClass};
use tidemark_net::rpc::server::{self, Request};
use tidemark_net::socket::{BoxStream, Listener, Stream};
use tidemark_runtime::{Priority, Runtime};

use super::error::RpcError;
use super::handshake::{Handshaker, REQUEST_WINDOW};
use super::hint_arrivals::HintArrivals;
use super::method::RpcMethod;
use super::service::{Responder, Service};

/// Limit on connections that have not completed the handshake. Further ones are closed.
const HANDSHAKES_MAX: usize = 64;

/// Delay after a failed accept, because the process may be out of file descriptors.
const ACCEPT_RETRY: Duration = Duration::from_millis(100);

/// An estimate for a connection's task, protocol state and TLS session.
const CONNECTION_BYTES: usize = 16 << 10;

/// One core's RPC server.
pub struct Server {
    handshaker: Handshaker,
    /// The memory budget for inbound requests.
    pub(crate) memory: Pool,
    service: Rc<dyn Service>,
    pending_handshakes: Cell<usize>,
    /// Dropping this sender stops the accept loops.
    shutdown_sender: RefCell<Option<flume::Sender<()>>>,
    shutdown: flume::Receiver<()>,
    connections: RefCell<Vec<Weak<server::Server>>>,
    /// The memory of all connections, updated on each tick.
    charge: RefCell<Option<Reservation<ConnectionAccount>>>,
}

impl Server {
    pub(crate) fn start(handshaker: Handshaker, memory_bytes: u64, service: Rc<dyn Service>) -> Rc<Self> {
        let (pending_handshakes, connections) = Default::default();
        let (shutdown_sender, shutdown) = flume::bounded(0);
        let shutdown_sender = RefCell::new(Some(shutdown_sender));
        let runtime = handshaker.runtime.clone();
        let server = Rc::new(Self {
            handshaker,
            memory: Pool::new("requests from nodes", memory_bytes),
            service,
            pending_handshakes,
            shutdown_sender,
            shutdown,
            connections,
            charge: RefCell::new(None),
        });
        let weak_server = Rc::downgrade(&server);
        runtime.clone().spawn(Priority::Control, async move {
            loop {
                runtime.housekeeping_tick().await;
                let Some(server) = weak_server.upgrade() else { return };
                server.tick();
            }
        });
        server
    }

    /// Counts the connections in `budget`. Clients then get less, but peers never wait and are never shed.
    pub(crate) fn charge_to(&self, budget: &Budget) {
        self.charge.borrow_mut().get_or_insert_with(|| budget.charge(Usage::Buffer, 0));
    }

    fn tick(&self) {
        let mut bytes = self.pending_handshakes.get() * CONNECTION_BYTES;
        self.for_each_connection(|connection| {
            connection.tick();
            if connection.is_receiving_without_deadline(RpcMethod::Write.number()) {
                self.handshaker.auth.hint_arrivals.record_receiving(self.handshaker.runtime.monotonic_ns());
            }
            bytes += CONNECTION_BYTES + connection.trim();
        });
        if let Some(charge) = &mut *self.charge.borrow_mut() {
            charge.set(bytes as u64);
        }
    }

    /// Accepts connections until [`Self::begin_shutdown`] is called.
    pub(crate) async fn accept<L: Listener>(self: Rc<Self>, listener: L) {
        let shutdown = async {
            let _ = self.shutdown.recv_async().await;
        };
        or(self.accept_all(&listener), shutdown).await;
    }

    async fn accept_all<L: Listener>(self: &Rc<Self>, listener: &L) {
        loop {
            let accepted = match listener.accept().await {
                Ok(accepted) => accepted,
                Err(error) => {
                    self.log_rejection("accept", &error.to_string());
                    self.handshaker.runtime.sleep(ACCEPT_RETRY).await;
                    continue;
                }
            };
            if let Ok(stream) = listener.open(accepted)
                && self.pending_handshakes.get() < HANDSHAKES_MAX
            {
                self.pending_handshakes.set(self.pending_handshakes.get() + 1);
                self.handshaker.runtime.spawn(Priority::Ingest, Rc::clone(self).handshake(stream));
            }
        }
    }

    /// Stops accepting connections and signals peers to send no new requests. In-flight requests complete.
    pub(crate) fn begin_shutdown(&self) {
        self.shutdown_sender.take();
        self.for_each_connection(server::Server::begin_shutdown);
    }

    pub(crate) fn connection_count(&self) -> usize {
        self.connections.borrow().iter().filter(|open| open.strong_count() > 0).count()
    }

    fn for_each_connection(&self, mut action: impl FnMut(&server::Server)) {
        self.connections.borrow_mut().retain(|open| open.strong_count() > 0);
        let open: Vec<_> = self.connections.borrow().iter().filter_map(Weak::upgrade).collect();
        open.iter().for_each(|server| action(server));
    }

    fn log_rejection(&self, peer: &str, reason: &str) {
        // Limit by reason only, because each retry comes from a different port.
        if self.handshaker.auth.log_limiter.try_acquire(reason, self.handshaker.runtime.wall_ns()) {
            tracing::warn!(peer = peer, reason = reason, "rejected a connection to the RPC port");
        }
    }

    async fn handshake(self: Rc<Self>, stream: BoxStream) {
        let peer = stream.peer();
        let result = self.handshaker.accept(stream).await;
        self.pending_handshakes.set(self.pending_handshakes.get() - 1);
        match result {
            Ok((stream, negotiated)) => {
                self.handshaker.spawn(negotiated.traffic_class, Rc::clone(&self).serve(stream, negotiated));
            }
            // Peers can learn this node's ID before it does. They retry.
            Err(Error::Handshake(HandshakeError::Starting)) => {}
            Err(error) => self.log_rejection(&peer.to_string(), &error.to_string()),
        }
    }

    async fn serve(self: Rc<Self>, stream: BoxStream, negotiated: HandshakeOutcome) {
        let HandshakeInfo { cluster, node, incarnation, .. } = negotiated.peer;
        let from = NodeId(node);
        let (clock, memory, server) = (self.handshaker.clock(), self.memory.clone(), Rc::clone(&self));
        let (close, closed) = flume::bounded(1);
        let serve = move |request: Request| match server.serves_cluster(cluster, request.method) {
            true => server.dispatch(from, incarnation, request),
            false => _ = close.try_send(()),
        };
        let closed = async {
            let _ = closed.recv_async().await;
            Ok(())
        };
        let (connection, io_task) = server::Server::new(stream, REQUEST_WINDOW, memory, clock, serve);
        if negotiated.traffic_class == TrafficClass::Bulk {
            connection.pace(Box::new(self.handshaker.send_window(from)));
        }
        let connection = Rc::new(connection);
        self.connections.borrow_mut().push(Rc::downgrade(&connection));
        if let Err(error) = or(io_task, closed).await {
            tracing::debug!(node = from.0, %error, "inbound RPC connection failed");
        }
    }

    /// Repeats the handshake's comparison of cluster ids, because a starting node accepts connections before
    /// it knows its own. Until then it refuses proposals, which would wait for the meta store and be logged.
    fn serves_cluster(&self, cluster: u64, method_number: u16) -> bool {
        match self.handshaker.auth.identity.get().0 {
            _ if cluster == 0 => true,
            0 => method_number != RpcMethod::Propose.number(),
            local => local == cluster,
        }
    }

    /// Spawns the handler for a request.
    fn dispatch(&self, from: NodeId, incarnation: u64, request: Request) {
        let Some(method) = RpcMethod::from_number(request.method) else {
            return request.responder.sender().reject_unsupported();
        };
        let is_hint = method == RpcMethod::Write && !request.has_deadline;
        if is_hint {
            self.handshaker.auth.hint_arrivals.record_received();
        }
        let bytes = self.service.plain_len(method, &request.body) as u64;
        let Some(Request { body, responder, memory, .. }) = request.grow_to(bytes) else { return };
        if !self.handshaker.auth.serves(method) {
            return responder.end();
        }
        // A superseded process may only find out that it is. Callers treat a missing response as a failure.
        let is_inquiry = matches!(method, RpcMethod::CheckMembership | RpcMethod::Join | RpcMethod::Identify);
        if !is_inquiry && self.handshaker.is_superseded(incarnation) {
            return responder.end();
        }
        let hint =
            is_hint.then(|| (self.handshaker.auth.hint_arrivals.clone(), self.handshaker.runtime.clone()));
        let stream = StreamResponder { sender: responder.sender(), hint };
        let handler = self.service.serve(from, method, body, Box::new(stream));
        self.handshaker.runtime.spawn(method.priority(), async move {
            let handler = async {
                handler.await;
                true
            };
            let is_complete = match method.is_read_only() {
                true => {
                    let canceled = responder.canceled();
                    or(handler, async {
                        canceled.await;
                        false
                    })
                    .await
                }
                false => handler.await,
            };
            if is_complete {
                responder.end();
            }
            drop(memory);
        });
    }
}

/// Adapts a response stream to the interface that a [`Service`] uses.
struct StreamResponder {
    sender: server::ChunkSender,
    /// Present if the request carries hints.
    hint: Option<(HintArrivals, Runtime)>,
}

impl Responder for StreamResponder {
    fn send(&mut self, chunk: Vec<u8>) -> Pin<Box<dyn Future<Output = Result<(), RpcError>> + '_>> {
        Box::pin(async move {
            let canceled_error =
                || RpcError::Unknown("the caller is no longer waiting for the response".to_owned());
            self.sender.send(chunk).await.then_some(()).ok_or_else(canceled_error)
        })
    }

    fn unsupported(&mut self) {
        self.sender.reject_unsupported();
    }

    fn record_stored(&mut self) {
        if let Some((arrivals, runtime)) = &self.hint {
            arrivals.record_stored(runtime.monotonic_ns());
        }
    }
}
