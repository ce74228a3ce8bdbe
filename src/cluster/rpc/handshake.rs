//! Establishes connections between nodes: name resolution, TLS and the authentication handshake.

use std::future::Future;
use std::net::{SocketAddr, ToSocketAddrs};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use tidemark_engine::model::NodeId;
use tidemark_net::Error;
use tidemark_net::mux::handshake::{Agreed, Handshake, Identity, Lane, Room};
use tidemark_net::rpc::client::{Client, Request};
use tidemark_net::rpc::{Clock, greet, nonce};
use tidemark_net::socket::tls::Tls;
use tidemark_net::socket::{BoxStream, Connector};
use tidemark_runtime::{Priority, Runtime};

use crate::cluster::{Access, Call, CallError};

/// Time limit for connection setup, including TCP, TLS and the handshake.
pub const GREETING_MAX: Duration = Duration::from_secs(5);

/// Limit on the bytes of in-flight requests per inbound connection. Matches the limit between two cores.
pub const ROOM: Room = Room { request_bytes: 32 << 20, urgent_bytes: 4 << 20 };

/// Opens and accepts connections for one core. Cheap to clone.
#[derive(Clone)]
pub struct Greeter {
    pub runtime: Runtime,
    pub access: Access,
    connector: Rc<dyn Connector>,
}

impl Greeter {
    pub fn new(runtime: Runtime, connector: Rc<dyn Connector>, access: Access) -> Self {
        Self { runtime, access, connector }
    }

    /// Sets the IDs that this node presents in later handshakes.
    pub fn call_itself(&self, cluster: u64, node: NodeId) {
        self.access.name.set(cluster, node);
    }

    /// Spawns a connection's I/O task. It does not run at control priority, because a burst of data must not
    /// starve other tasks.
    pub fn spawn(&self, lane: Lane, moving: impl Future<Output = ()> + 'static) {
        let priority = match lane {
            Lane::Prompt => Priority::Ingest,
            Lane::Bulk => Priority::Answer,
        };
        self.runtime.spawn_between_nodes(priority, moving);
    }

    pub fn node(&self) -> NodeId {
        self.access.name.get().1
    }

    pub fn clock(&self) -> Clock {
        let runtime = self.runtime.clone();
        Rc::new(move || runtime.monotonic_ms())
    }

    fn identity(&self) -> Result<Identity, Error> {
        let (cluster, NodeId(node)) = self.access.name.get();
        Ok(Identity { cluster, node, wall_ns: self.runtime.wall_ns(), room: ROOM, nonce: nonce()? })
    }

    /// Connects to `address` and verifies that the peer is `expected`, unless that is 0. Returns the client
    /// and the future that drives its I/O.
    pub async fn dial(
        &self,
        address: &str,
        lane: Lane,
        expected: NodeId,
    ) -> Result<(Client, impl Future<Output = Result<(), Error>> + use<>), Error> {
        let met = async {
            let mut stream = self.connector.connect(self.resolve(address).await?).await?;
            stream.keep_little_unsent();
            if let Some(tls) = &self.access.tls {
                let name = address.rsplit_once(':').map_or(address, |(host, _)| host);
                let name = name.trim_start_matches('[').trim_end_matches(']');
                stream = Box::new(Tls::connect(stream, Arc::clone(&tls.client), name).await?);
            }
            let handshake = Handshake::dial(self.identity()?, self.access.secret.clone(), lane, expected.0);
            let agreed = greet(&mut stream, handshake).await?;
            Ok((stream, agreed))
        };
        let met = self.runtime.timeout(GREETING_MAX, met).await;
        let (stream, agreed) = met.unwrap_or(Err(Error::Timeout("timed out connecting to the node")))?;
        Ok(Client::new(stream, &agreed, self.clock()))
    }

    /// Performs the server side of TLS and the handshake on a newly accepted stream.
    pub async fn welcome(&self, mut stream: BoxStream) -> Result<(BoxStream, Agreed), Error> {
        stream.keep_little_unsent();
        let met = async {
            if let Some(tls) = &self.access.tls {
                stream = Box::new(Tls::accept(stream, Arc::clone(&tls.server)).await?);
            }
            let handshake = Handshake::accept(self.identity()?, self.access.secret.clone());
            let agreed = greet(&mut stream, handshake).await?;
            Ok((stream, agreed))
        };
        let met = self.runtime.timeout(GREETING_MAX, met).await;
        met.unwrap_or(Err(Error::Timeout("the peer did not complete the handshake in time")))
    }

    async fn resolve(&self, address: &str) -> Result<SocketAddr, Error> {
        if let Ok(address) = address.parse() {
            return Ok(address);
        }
        let name = address.to_owned();
        let resolved = self.runtime.offload(move || name.to_socket_addrs().map(|mut all| all.next())).await;
        let busy = || std::io::Error::other("name resolution is temporarily unavailable");
        let address = resolved.ok_or_else(busy)??;
        address.ok_or_else(|| std::io::Error::other("the host name did not resolve to any address").into())
    }

    /// Sends one RPC to `address` over a temporary connection. A joining node uses this because it knows no
    /// node IDs yet.
    pub async fn ask(
        &self,
        address: &str,
        call: Call,
        body: Vec<u8>,
        time: Duration,
    ) -> Result<Vec<u8>, CallError> {
        let dialled = self.dial(address, Lane::Prompt, NodeId(0)).await;
        let (client, moving) = dialled.map_err(|error| CallError::NotSent(error.to_string()))?;
        let request =
            Request { call: call.number(), is_urgent: true, body, time_ms: Some(time.as_millis() as u64) };
        let mut answered = client.ask(request)?;
        let answer = async { Some(answered.whole().await) };
        let ended = async {
            // A connection error is also delivered to the pending RPC, so it can be ignored here.
            let _ = moving.await;
            std::future::pending().await
        };
        let answer = self.runtime.timeout(time, futures_lite::future::or(answer, ended)).await.flatten();
        answer.map_or_else(|| Err(CallError::Unknown(no_answer(time))), |answer| Ok(answer?))
    }
}

pub fn no_answer(time: Duration) -> String {
    format!("no response within {time:?}")
}
