//! Communication between nodes, and the replication protocols built on it.
//!
//! [`Nodes`] is a core's interface for sending RPCs, and [`Service`] handles inbound ones. An RPC consists of
//! a method and a body, whose encoding is specified in the module that handles the method. Application errors
//! are part of the response. An [`RpcError`] means that there was no response.
//!
//! [`Peers`] is the client and [`Server`] the server. Both build on `tidemark_net::rpc`, authenticate with
//! [`RpcAuth`], and treat bodies as opaque. Each core has its own connections.

pub mod handoff;
pub mod meta;
pub mod repair;
pub mod replication;
pub mod rpc;

use std::future::Future;
use std::pin::Pin;
use std::time::Duration;

use tidemark_engine::model::NodeId;
use tidemark_meta::ClusterMeta;
use tidemark_runtime::LocalFuture;

pub use rpc::auth::{NodeTls, RpcAuth};
pub use rpc::handshake::Handshaker;
pub use rpc::method::RpcMethod;
pub use rpc::peers::Peers;
pub use rpc::server::Server;

/// One core's RPC client for the other nodes.
pub trait Nodes: 'static {
    /// Returns this node's ID.
    fn local_id(&self) -> NodeId;

    fn state(&self, node: NodeId) -> NodeState;

    /// Returns how long a node has been unreachable, or zero if it is reachable. The default implementation
    /// treats every outage as indefinitely long.
    fn unreachable_for(&self, node: NodeId) -> Duration {
        if self.state(node) == NodeState::Unreachable { Duration::MAX } else { Duration::ZERO }
    }

    /// Returns true if the node's process is known to have stopped, because its host refuses connections. A
    /// node that is merely unreachable may still be running.
    fn has_stopped(&self, _: NodeId) -> bool {
        false
    }

    /// Sends an RPC and waits up to `timeout` for the complete response. Dropping the future cancels a
    /// read-only RPC on the peer. Other RPCs run to completion.
    fn call(
        &self,
        node: NodeId,
        method: RpcMethod,
        body: Vec<u8>,
        timeout: Duration,
    ) -> LocalFuture<Result<Vec<u8>, RpcError>>;

    /// Sends an RPC to an address instead of a node ID. A joining node, which is `NodeId(0)` until it has
    /// joined, uses this to contact its first peer.
    fn call_at(
        &self,
        address: String,
        method: RpcMethod,
        body: Vec<u8>,
        timeout: Duration,
    ) -> LocalFuture<Result<Vec<u8>, RpcError>>;

    /// Sets this node's identity and the peers' addresses. Must be called before the first RPC and after
    /// every metadata change. On the meta store's core, it is called before the cores start serving.
    fn update_membership(&self, local_node: NodeId, meta: &ClusterMeta);

    /// Sends an RPC with a streamed, flow-controlled response. `timeout` applies to each chunk.
    fn stream(
        &self,
        node: NodeId,
        method: RpcMethod,
        body: Vec<u8>,
        timeout: Duration,
    ) -> LocalFuture<Result<Box<dyn ResponseStream>, RpcError>>;
}

/// A streamed response. Dropping it cancels the work on the peer.
pub trait ResponseStream {
    /// Returns the next chunk, or `None` at the end of the response.
    fn next(&mut self) -> Pin<Box<dyn Future<Output = Result<Option<Vec<u8>>, RpcError>> + '_>>;
}

/// Handles inbound RPCs on one core.
pub trait Service: 'static {
    /// Handles one RPC, and completes after sending the last chunk. For a read-only method, the future is
    /// dropped if the caller cancels.
    fn serve(
        &self,
        from: NodeId,
        method: RpcMethod,
        body: Vec<u8>,
        responder: Box<dyn Responder>,
    ) -> LocalFuture<()>;
}

/// Sends the response to an RPC.
pub trait Responder {
    /// Sends a chunk, waiting for flow control credit. Fails if the caller has canceled. An empty chunk is
    /// ignored.
    fn send(&mut self, chunk: Vec<u8>) -> Pin<Box<dyn Future<Output = Result<(), RpcError>> + '_>>;

    /// Responds that this node does not support the method or cannot decode the request.
    fn unsupported(&mut self);
}

/// A peer's health, as observed by this core.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NodeState {
    /// The node responds, or has not been contacted yet. `reply_ns` is its smoothed response time.
    Up { reply_ns: u64 },
    /// A response is overdue. Callers that do not need this node proceed without it.
    Slow,
    /// The node has not responded for seconds, or connecting to it failed.
    Unreachable,
}

/// The reason why an RPC has no response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RpcError {
    /// The request was not sent and had no effect. It is safe to try another node.
    NotSent(String),
    /// The request was sent but no response arrived. It may have taken effect.
    Unknown(String),
    /// The node does not support the request, probably because it runs a different release.
    Unsupported,
    /// The request exceeds the node's request pool. It had no effect, and a retry cannot succeed.
    TooLarge,
}

impl std::fmt::Display for RpcError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::NotSent(reason) | Self::Unknown(reason) => f.write_str(reason),
            Self::TooLarge => f.write_str("the request exceeds the node's request pool"),
            Self::Unsupported => {
                f.write_str("the node does not support this RPC; it may run a different release")
            }
        }
    }
}

impl std::error::Error for RpcError {}
