//! The interface for sending RPCs. `Peers` implements it over sockets, and tests implement it in memory.

use std::future::Future;
use std::pin::Pin;
use std::time::Duration;

use tidemark_engine::data::NodeId;
use tidemark_meta::ClusterMeta;
use tidemark_runtime::LocalFuture;

use super::admission::Admission;
use super::error::RpcError;
use super::method::RpcMethod;

/// One core's RPC client for the other nodes.
pub trait Nodes: 'static {
    /// Returns this node's ID.
    fn local_id(&self) -> NodeId;

    /// Returns the name of a node for messages, as [`tidemark_meta::admin::node_name`] does.
    fn name(&self, node: NodeId) -> String {
        node.to_string()
    }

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

    /// Sends an RPC and waits up to `timeout` for the complete response. For a method that always uses the
    /// bulk lane, this is [`call_bulk`](Self::call_bulk). Dropping the future cancels a read-only RPC on the
    /// peer. Other RPCs run to completion.
    fn call(
        &self,
        node: NodeId,
        method: RpcMethod,
        body: Vec<u8>,
        timeout: Duration,
    ) -> LocalFuture<Result<Vec<u8>, RpcError>>;

    /// Sends an RPC on the bulk lane, which never fills the queue of a narrow link. It fails only after
    /// `timeout` without progress, whatever its size, so do not wrap it in another timeout. A response that
    /// waits for the link reports progress about every two seconds, so `timeout` should be at least five.
    fn call_bulk(
        &self,
        node: NodeId,
        method: RpcMethod,
        body: Vec<u8>,
        timeout: Duration,
    ) -> LocalFuture<Result<Vec<u8>, RpcError>> {
        self.call(node, method, body, timeout)
    }

    /// Returns the monotonic time at which hints last arrived on any core: a `Write` from `call_bulk` was
    /// stored, or was being received while no earlier one stood rejected. Returns `None` if none ever did.
    fn hints_arrived_ns(&self) -> Option<u64> {
        None
    }

    /// Sends an RPC to an address instead of a node ID. A joining node, which is `NodeId(0)` until it has
    /// joined, uses this to contact its first peer.
    fn call_at(
        &self,
        address: String,
        method: RpcMethod,
        body: Vec<u8>,
        timeout: Duration,
    ) -> LocalFuture<Result<Vec<u8>, RpcError>>;

    /// Returns whether clients must log in while nodes need not, so that no unknown caller can be believed.
    fn refuses_new_nodes(&self) -> bool {
        false
    }

    /// Checks the credentials of a node that advertises `address` and is not a member yet.
    fn admit(&self, _own_address: String, _address: String) -> LocalFuture<Admission> {
        Box::pin(async { Admission::Granted })
    }

    /// Sets this node's identity and the peers' addresses. Must be called before the first RPC and after
    /// every metadata change. On the meta store's core, it is called before the cores start serving.
    fn update_membership(&self, local_node: NodeId, meta: &ClusterMeta);

    /// Sets the ID of this process, by which peers recognize it once it has been superseded.
    fn set_incarnation(&self, _: u64) {}

    /// Sends an RPC with a streamed, flow-controlled response. `timeout` limits the time that the reader
    /// waits without progress.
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

    /// Returns a larger response window, in bytes, if the current one limits the speed of the stream. The
    /// window is how much the stream may buffer, and starts at `RESPONSE_WINDOW_BYTES`.
    fn wanted_window(&self) -> Option<u32> {
        None
    }

    /// Grows the response window to `bytes`, for which the caller has charged memory.
    fn set_window(&mut self, _bytes: u32) {}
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
