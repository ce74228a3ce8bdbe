//! The first words between nodes: how one finds another, and who may come in.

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

use super::{Access, Call, CallError};
use crate::runtime::{Priority, Runtime};

/// All that comes before the first call: the way there, TLS, greetings.
pub const GREETING_MAX: Duration = Duration::from_secs(5);

/// Requests one connection may have here at a time: as much as between two cores.
pub const ROOM: Room = Room { request_bytes: 32 << 20, urgent_bytes: 4 << 20 };

/// What a core meets other nodes with; cheap to clone.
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

    /// How this node introduces itself from now on.
    pub fn call_itself(&self, cluster: u64, node: NodeId) {
        self.access.name.set(cluster, node);
    }

    /// Starts what moves the bytes of a connection. Not in the queue of small words: much may come at once, which has to leave turns to
    /// others.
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

    /// Opens a connection to whoever has this address, which must be `expected` unless that is 0. With it comes what moves
    /// its bytes.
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
        let (stream, agreed) = met.unwrap_or(Err(Error::Timeout("nobody answers there")))?;
        Ok(Client::new(stream, &agreed, self.clock()))
    }

    /// Greets whoever has connected. The stream is as it was accepted.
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
        met.unwrap_or(Err(Error::Timeout("it connected and said nothing")))
    }

    async fn resolve(&self, address: &str) -> Result<SocketAddr, Error> {
        if let Ok(address) = address.parse() {
            return Ok(address);
        }
        let name = address.to_owned();
        let resolved = self.runtime.offload(move || name.to_socket_addrs().map(|mut all| all.next())).await;
        let busy = || std::io::Error::other("names are not resolved now");
        let address = resolved.ok_or_else(busy)??;
        address.ok_or_else(|| std::io::Error::other("the name has no address").into())
    }

    /// Asks whoever has this address, over a connection for this one question: who joins knows no more than that.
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
            // All calls have heard why before.
            let _ = moving.await;
            std::future::pending().await
        };
        let answer = self.runtime.timeout(time, futures_lite::future::or(answer, ended)).await.flatten();
        answer.map_or_else(|| Err(CallError::Unknown(no_answer(time))), |answer| Ok(answer?))
    }
}

pub fn no_answer(time: Duration) -> String {
    format!("no answer within {time:?}")
}
