//! The metadata RPCs: the Raft transport, the handlers for requests from other members, and joining.

use std::cell::{OnceCell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use tidemark_engine::binary_struct;
use tidemark_engine::model::NodeId;
use tidemark_engine::model::binary::{self, BinaryCodec, Malformed, take_byte};
use tidemark_meta::{ClusterMeta, Command, MetaError, MetaStore, NodeInfo, RaftRpc, RaftTransport};
use tidemark_runtime::{LocalFuture, Priority, Runtime};

use super::apply_barrier::ApplyBarrier;
use crate::cluster::{Nodes, RpcError, RpcMethod};
use crate::cores::Cores;

/// Timeout for small requests, which either complete quickly or are retried.
const RPC_TIMEOUT: Duration = Duration::from_secs(1);

/// Timeout for requests above `LARGE_REQUEST_BYTES`, which usually carry a snapshot.
const LARGE_REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
const LARGE_REQUEST_BYTES: usize = 128 * 1024;

/// Carries Raft traffic to the other members.
pub(crate) struct RpcRaftTransport {
    nodes: Rc<dyn Nodes>,
    barrier: Rc<ApplyBarrier>,
}

impl RpcRaftTransport {
    pub(crate) fn new(nodes: Rc<dyn Nodes>) -> Self {
        Self { nodes, barrier: Rc::default() }
    }
}

impl RaftTransport for RpcRaftTransport {
    fn call(&self, node: NodeId, kind: RaftRpc, body: Vec<u8>) -> LocalFuture<Option<Vec<u8>>> {
        let method = match kind {
            RaftRpc::Messages => RpcMethod::Raft,
            RaftRpc::Propose => RpcMethod::Propose,
            RaftRpc::ReadIndex => RpcMethod::ReadIndex,
            RaftRpc::Lease => RpcMethod::Lease,
            RaftRpc::LeaseReport => RpcMethod::LeaseReport,
        };
        let timeout = if body.len() > LARGE_REQUEST_BYTES { LARGE_REQUEST_TIMEOUT } else { RPC_TIMEOUT };
        let response = self.nodes.call(node, method, body, timeout);
        Box::pin(async move {
            match response.await {
                Err(RpcError::Unsupported) if kind == RaftRpc::Lease => Some(Vec::new()),
                response => response.ok(),
            }
        })
    }

    fn has_applied(&self, node: NodeId, index: u64) -> LocalFuture<bool> {
        let response = self.nodes.call(node, RpcMethod::WaitApplied, binary::encode(&index), RPC_TIMEOUT);
        Box::pin(async move { response.await == Ok(binary::encode(&true)) })
    }

    fn wait_applied(&self, members: Vec<NodeId>, index: u64, applied_index: u64) -> LocalFuture<()> {
        let (nodes, barrier) = (Rc::clone(&self.nodes), Rc::clone(&self.barrier));
        Box::pin(async move { barrier.wait(&*nodes, members, index, applied_index).await })
    }
}

/// Sent by a node that wants to join, or by a member that has restarted.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct JoinRequest {
    /// The ID of the cluster that the node's data belongs to, or 0 if none.
    pub cluster: u64,
    /// The node ID is 0 until the cluster assigns one.
    pub node: NodeInfo,
    /// Identifies the node across retries and restarts, so that a repeated join gets the same node ID.
    pub token: u64,
    /// The node's Raft member ID. It changes when the node's meta directory is recreated.
    pub member: u64,
    /// The Tidemark release that the node runs.
    pub version: String,
}

#[derive(Debug, Clone, PartialEq)]
pub(crate) enum JoinResponse {
    Joined(JoinResult),
    /// The node's own cluster committed the request and rejected it. Only this response makes a node stop.
    Rejected(String),
    /// The peer cannot decide: it has no leader, no metadata, or the metadata of another cluster.
    RetryLater(String),
}

/// The result of a successful join.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct JoinResult {
    pub cluster: u64,
    pub node: NodeId,
    /// All members, with their current addresses.
    pub nodes: Vec<NodeInfo>,
}

binary_struct!(JoinRequest { cluster, node, token, member, version });
binary_struct!(JoinResult { cluster, node, nodes });

impl BinaryCodec for JoinResponse {
    fn put(&self, out: &mut Vec<u8>) {
        match self {
            Self::Joined(joined) => {
                out.push(0);
                joined.put(out);
            }
            Self::Rejected(reason) => {
                out.push(1);
                reason.put(out);
            }
            Self::RetryLater(reason) => {
                out.push(2);
                reason.put(out);
            }
        }
    }

    fn take(bytes: &mut &[u8]) -> Result<Self, Malformed> {
        Ok(match take_byte(bytes)? {
            0 => Self::Joined(BinaryCodec::take(bytes)?),
            1 => Self::Rejected(BinaryCodec::take(bytes)?),
            2 => Self::RetryLater(BinaryCodec::take(bytes)?),
            _ => return Err(Malformed("unknown join response")),
        })
    }
}

/// Returns why a node with this metadata cannot answer for the cluster of the requesting node, if it cannot.
fn reason_to_defer(meta: &ClusterMeta, request: &JoinRequest) -> Option<&'static str> {
    if meta.cluster_id == 0 || meta.members.is_empty() {
        Some("the peer has no cluster metadata yet")
    } else if request.cluster != 0 && request.cluster != meta.cluster_id {
        Some("this node's data belongs to another cluster than the peer's")
    } else if request.node.id.0 > meta.last_id {
        Some("the peer's metadata is older than this node")
    } else {
        None
    }
}

/// Handles metadata RPCs on the core that runs the meta store.
pub struct MetaService {
    meta_store: MetaStore,
    nodes: Rc<dyn Nodes>,
    runtime: Runtime,
    /// This node's current RPC address.
    address: String,
    /// Old and new addresses of nodes whose address change may not be committed yet because there is no
    /// leader.
    address_changes: RefCell<BTreeMap<NodeId, (String, String)>>,
    /// Set once the clock is initialized.
    cores: OnceCell<Cores>,
}

impl MetaService {
    pub(crate) fn new(
        meta_store: MetaStore,
        nodes: Rc<dyn Nodes>,
        runtime: Runtime,
        address: String,
    ) -> Self {
        Self {
            meta_store,
            nodes,
            runtime,
            address,
            address_changes: RefCell::default(),
            cores: OnceCell::new(),
        }
    }

    /// Starts returning this node's timestamp to peers that are starting.
    pub(crate) fn enable_clock_sync(&self, cores: &Cores) {
        let _ = self.cores.set(cores.clone());
    }

    /// Passes a request to Raft and returns its response.
    pub(crate) async fn serve_raft(&self, from: NodeId, kind: RaftRpc, body: Vec<u8>) -> Vec<u8> {
        self.meta_store.handle_rpc(from, kind, body).await
    }

    /// Handles a [`JoinRequest`]. Returns `None` if it cannot be decoded.
    pub(crate) async fn serve_join(&self, body: &[u8]) -> Option<Vec<u8>> {
        let request = binary::decode_exact(body).ok()?;
        Some(binary::encode(&self.join(request).await))
    }

    /// Returns this core's handle, or `None` until the clock is initialized.
    pub(crate) fn cores(&self) -> Option<&Cores> {
        self.cores.get()
    }

    async fn join(&self, request: JoinRequest) -> JoinResponse {
        let meta = self.meta_store.current();
        if let Some(reason) = reason_to_defer(&meta, &request) {
            return JoinResponse::RetryLater(reason.to_owned());
        }
        let JoinRequest { node, token, member, version, .. } = request;
        let existing = meta.members.iter().find(|info| info.token == token).map(|info| info.node);
        let address = node.tcp_address.clone();
        let command = Command::Join { node, token, member, version };
        let id = match existing {
            Some(id) => {
                // Do not wait for the commit, because the returning member may be needed to elect a leader.
                let meta_store = self.meta_store.clone();
                self.runtime.spawn(Priority::Control, async move {
                    meta_store.propose(command).await;
                });
                id
            }
            None => match self.meta_store.propose(command).await.outcome {
                Ok(outcome) => NodeId(outcome.id),
                Err(error @ MetaError::Unavailable(_)) => return JoinResponse::RetryLater(error.to_string()),
                Err(error) => return JoinResponse::Rejected(error.to_string()),
            },
        };
        let old_address = meta.node(id).map(|node| node.tcp_address.clone()).unwrap_or_default();
        self.address_changes.borrow_mut().insert(id, (old_address, address));
        let current = self.meta_with_current_addresses();
        self.nodes.update_membership(self.nodes.local_id(), &current);
        JoinResponse::Joined(JoinResult { cluster: current.cluster_id, node: id, nodes: current.nodes })
    }

    /// Adopts the node addresses from another member's join response.
    pub(crate) fn update_addresses(&self, joined: &JoinResult) {
        let meta = self.meta_store.current();
        for node in joined.nodes.iter().filter(|node| node.id != self.nodes.local_id()) {
            let old_address = meta.node(node.id).map(|info| &info.tcp_address);
            if let Some(old_address) = old_address.filter(|old_address| **old_address != node.tcp_address) {
                self.address_changes
                    .borrow_mut()
                    .insert(node.id, (old_address.clone(), node.tcp_address.clone()));
            }
        }
        self.nodes.update_membership(self.nodes.local_id(), &self.meta_with_current_addresses());
    }

    /// Returns the cluster metadata with uncommitted address changes applied. This core's connections use it.
    pub(crate) fn meta_with_current_addresses(&self) -> ClusterMeta {
        let mut meta = ClusterMeta::clone(&self.meta_store.current());
        for node in &mut meta.nodes {
            if node.id == self.nodes.local_id() {
                node.tcp_address.clone_from(&self.address);
            } else if let Some((old_address, new_address)) = self.address_changes.borrow().get(&node.id)
                && node.tcp_address == *old_address
            {
                node.tcp_address.clone_from(new_address);
            }
        }
        meta
    }
}
