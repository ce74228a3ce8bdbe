//! Establishes connections between nodes: name resolution, TLS and the authentication handshake.

use std::cell::RefCell;
use std::future::Future;
use std::net::{SocketAddr, ToSocketAddrs};
use std::rc::Rc;
use std::time::Duration;

use tidemark_engine::data::NodeId;
use tidemark_net::Error;
use tidemark_net::mux::handshake::{Handshake, HandshakeInfo, HandshakeOutcome, RequestLimits, TrafficClass};
use tidemark_net::rpc::client::{Client, Request};
use tidemark_net::rpc::{Clock, nonce, perform_handshake};
use tidemark_net::socket::tls::Tls;
use tidemark_net::socket::{BoxStream, Connector};
use tidemark_runtime::{Priority, Runtime};

use super::auth::{NodeTls, RpcAuth};
use super::error::RpcError;
use super::method::RpcMethod;
use super::send_windows::PeerWindow;

/// Time limit for connection setup, including TCP, TLS and the handshake.
pub(crate) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

/// Limit on the bytes of in-flight requests per inbound connection. It reserves no memory: the server
/// refuses a request that does not fit in its pool.
pub(crate) const REQUEST_WINDOW: RequestLimits =
    RequestLimits { request_bytes: 32 << 20, urgent_bytes: 4 << 20 };

/// Opens and accepts connections for one core. Cheap to clone.
#[derive(Clone)]
pub struct Handshaker {
    pub runtime: Runtime,
    pub auth: RpcAuth,
    connector: Rc<dyn Connector>,
    /// The TLS configuration for new connections.
    tls: Rc<RefCell<Option<NodeTls>>>,
    /// The incarnations whose nodes another process has taken over.
    superseded: Rc<RefCell<Vec<u64>>>,
}

impl Handshaker {
    pub fn new(runtime: Runtime, connector: Rc<dyn Connector>, auth: RpcAuth) -> Self {
        let tls = Rc::new(RefCell::new(auth.tls.clone()));
        Self { runtime, auth, connector, tls, superseded: Rc::default() }
    }

    /// Uses `tls` for new connections. Open connections are not affected.
    pub(crate) fn replace_tls(&self, tls: NodeTls) {
        self.tls.replace(Some(tls));
    }

    fn tls(&self) -> Option<NodeTls> {
        self.tls.borrow().clone()
    }

    /// Sets the IDs that this node presents in later handshakes.
    pub(crate) fn set_identity(&self, cluster: u64, node: NodeId) {
        self.auth.identity.set(cluster, node);
    }

    pub(crate) fn set_superseded(&self, incarnations: Vec<u64>) {
        self.superseded.replace(incarnations);
    }

    pub(crate) fn is_superseded(&self, incarnation: u64) -> bool {
        self.superseded.borrow().contains(&incarnation)
    }

    /// Spawns a connection's I/O task. It does not run at control priority, because a burst of data must not
    /// starve other tasks.
    pub(crate) fn spawn(&self, traffic_class: TrafficClass, io_task: impl Future<Output = ()> + 'static) {
        let priority = match traffic_class {
            TrafficClass::LowLatency => Priority::Ingest,
            TrafficClass::Bulk => Priority::Interactive,
        };
        self.runtime.spawn_transport(priority, io_task);
    }

    pub(crate) fn node(&self) -> NodeId {
        self.auth.identity.get().1
    }

    pub(crate) fn clock(&self) -> Clock {
        let runtime = self.runtime.clone();
        Rc::new(move || runtime.monotonic_ms())
    }

    pub(super) fn send_window(&self, node: NodeId) -> PeerWindow {
        self.auth.send_windows.get(node, &self.runtime)
    }

    /// Builds this node's side of a handshake, with a new nonce.
    fn new_handshake_identity(&self) -> Result<HandshakeInfo, Error> {
        let (cluster, NodeId(node)) = self.auth.identity.get();
        Ok(HandshakeInfo {
            cluster,
            node,
            incarnation: self.auth.identity.incarnation.max(),
            wall_ns: self.runtime.wall_ns(),
            limits: REQUEST_WINDOW,
            nonce: nonce()?,
        })
    }

    /// Connects to `address` and verifies that the peer is `expected`, unless that is 0. Returns the client
    /// and the future that drives its I/O.
    pub(crate) async fn dial(
        &self,
        address: &str,
        traffic_class: TrafficClass,
        expected: NodeId,
    ) -> Result<(Client, impl Future<Output = Result<(), Error>> + use<>), Error> {
        let connected = async {
            let mut stream = self.connect(address).await?;
            stream.limit_unsent_bytes();
            if let Some(tls) = self.tls() {
                stream = Box::new(Tls::connect(stream, tls.client, host_of(address)).await?);
            }
            let handshake = Handshake::dial(
                self.new_handshake_identity()?,
                self.auth.secret.clone(),
                traffic_class,
                expected.0,
            );
            let started_ns = self.runtime.monotonic_ns();
            let negotiated = perform_handshake(&mut stream, handshake).await?;
            Ok((stream, negotiated, (self.runtime.monotonic_ns() - started_ns) / 1_000_000))
        };
        let connected = self.runtime.timeout(HANDSHAKE_TIMEOUT, connected).await;
        let (stream, negotiated, round_trip_ms) =
            connected.unwrap_or(Err(Error::Timeout("timed out connecting to the node")))?;
        if expected != NodeId(0) && self.is_superseded(negotiated.peer.incarnation) {
            return Err(
                std::io::Error::other("another process has taken over the node at this address").into()
            );
        }
        let (client, io_task) = Client::new(stream, &negotiated, self.clock());
        if traffic_class == TrafficClass::Bulk {
            client.pace(Box::new(self.send_window(expected)), round_trip_ms);
        }
        Ok((client, io_task))
    }

    /// Performs the server side of TLS and the handshake on a newly accepted stream.
    pub(crate) async fn accept(&self, mut stream: BoxStream) -> Result<(BoxStream, HandshakeOutcome), Error> {
        stream.limit_unsent_bytes();
        let connected = async {
            if let Some(tls) = self.tls() {
                stream = Box::new(Tls::accept(stream, tls.server).await?);
            }
            let handshake = Handshake::accept(self.new_handshake_identity()?, self.auth.secret.clone());
            let negotiated = perform_handshake(&mut stream, handshake).await?;
            Ok((stream, negotiated))
        };
        let connected = self.runtime.timeout(HANDSHAKE_TIMEOUT, connected).await;
        connected.unwrap_or(Err(Error::Timeout("the peer did not complete the handshake in time")))
    }

    /// Connects to the first IP address of a host. If that is a loopback address, also tries the host's other
    /// ones, because `localhost` has one for each IP version and a node listens on only one of them.
    async fn connect(&self, address: &str) -> Result<BoxStream, Error> {
        let resolved = self.resolve(address).await?;
        let unresolved = || std::io::Error::other("the host name did not resolve to any address");
        let (first, others) = resolved.split_first().ok_or_else(unresolved)?;
        let connected = self.connector.connect(*first).await;
        if connected.is_err() && first.ip().is_loopback() {
            for other in others.iter().filter(|other| other.ip().is_loopback()) {
                if let Ok(stream) = self.connector.connect(*other).await {
                    return Ok(stream);
                }
            }
        }
        Ok(connected?)
    }

    async fn resolve(&self, address: &str) -> Result<Vec<SocketAddr>, Error> {
        if let Ok(address) = address.parse() {
            return Ok(vec![address]);
        }
        let name = address.to_owned();
        let resolved = self.runtime.offload(move || name.to_socket_addrs().map(Vec::from_iter)).await;
        let busy = || std::io::Error::other("name resolution is temporarily unavailable");
        Ok(resolved.ok_or_else(busy)??)
    }

    /// Sends one RPC to `address` over a temporary connection. A joining node uses this because it knows no
    /// node IDs yet.
    pub(crate) async fn call_once(
        &self,
        address: &str,
        method: RpcMethod,
        body: Vec<u8>,
        timeout: Duration,
    ) -> Result<Vec<u8>, RpcError> {
        let dialed = self.dial(address, TrafficClass::LowLatency, NodeId(0)).await;
        let (client, io_task) = dialed.map_err(|error| RpcError::NotSent(error.to_string()))?;
        let request = Request {
            method: method.number(),
            is_urgent: true,
            body,
            timeout_ms: Some(timeout.as_millis() as u64),
        };
        let mut pending = client.call(request)?;
        let response = async { Some(pending.read_all().await) };
        let driver = async {
            // A connection error is also delivered to the pending RPC, so it can be ignored here.
            let _ = io_task.await;
            std::future::pending().await
        };
        let response =
            self.runtime.timeout(timeout, futures_lite::future::or(response, driver)).await.flatten();
        response.map_or_else(|| Err(RpcError::Unknown(timeout_message(timeout))), |response| Ok(response?))
    }
}

/// Returns the host name or IP address in `host:port`, for which a node's certificate must be valid.
pub(crate) fn host_of(address: &str) -> &str {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    host.trim_start_matches('[').trim_end_matches(']')
}

pub(crate) fn timeout_message(timeout: Duration) -> String {
    format!("no response within {timeout:?}")
}
