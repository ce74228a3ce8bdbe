//! The interface through which Raft members reach each other.

use tidemark_engine::data::NodeId;
use tidemark_runtime::LocalFuture;

/// Sends Raft RPCs to other nodes.
pub trait RaftTransport: 'static {
    /// Sends a request to `MetaStore::handle_rpc` on `node`. Returns `None` if no response arrives, in
    /// which case the request may still have been delivered.
    fn call(&self, node: NodeId, rpc: RaftRpc, body: Vec<u8>) -> LocalFuture<Option<Vec<u8>>>;

    /// Returns the memory for snapshots that arrive in pieces.
    fn snapshot_bytes_max(&self) -> u64 {
        0
    }

    /// Implements `MetaStore::wait_applied`. The default returns immediately, for stores that have no cores
    /// to notify.
    fn wait_applied(&self, _members: Vec<NodeId>, _index: u64, _applied_index: u64) -> LocalFuture<()> {
        Box::pin(std::future::ready(()))
    }

    /// Waits briefly for all cores of `node` to apply `index`, and returns whether they have.
    fn has_applied(&self, _node: NodeId, _index: u64) -> LocalFuture<bool> {
        Box::pin(std::future::ready(false))
    }

    /// Returns this node's hybrid logical clock, or 0 if it is not initialized.
    fn clock(&self) -> u64 {
        0
    }

    /// Advances this node's hybrid logical clock past a peer's.
    fn observe_clock(&self, _timestamp: u64) {}
}

/// The RPC methods between Raft members.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RaftRpc {
    /// Delivers Raft messages. The empty response confirms delivery.
    Messages,
    /// Forwards a proposal to the leader. The empty response confirms delivery.
    Propose,
    /// Requests the leader's read index, or its settled index if the body is the byte 1. The response is
    /// empty if the node cannot provide one.
    ReadIndex,
    /// Requests a metadata lease.
    Lease,
    /// Asks how long the leases that the node granted may still last.
    LeaseReport,
    /// Requests the node's position in Raft, for a member that was rolled back.
    Survey,
    /// Delivers a part of a large snapshot.
    SnapshotPiece,
}

impl RaftRpc {
    /// The largest request that may delay heartbeats. It takes an eighth of a second at 256 kbit/s.
    const SMALL_BYTES_MAX: usize = 4 << 10;

    /// Returns whether a request of this size is a bulk transfer, which must not delay other requests, and
    /// may take any time while its bytes move.
    pub fn is_bulk(self, bytes: usize) -> bool {
        self == Self::SnapshotPiece || bytes > Self::SMALL_BYTES_MAX
    }
}

/// A transport that reaches no other node.
pub struct NoTransport;

impl RaftTransport for NoTransport {
    fn call(&self, _: NodeId, _: RaftRpc, _: Vec<u8>) -> LocalFuture<Option<Vec<u8>>> {
        Box::pin(std::future::ready(None))
    }
}
