//! The metadata RPCs: the Raft transport, the handlers for requests from other members, and joining.

use std::cell::{OnceCell, RefCell};
use std::collections::BTreeMap;
use std::rc::{Rc, Weak};
use std::time::Duration;

use futures_lite::future::zip;
use tidemark_engine::data::NodeId;
use tidemark_engine::data::binary;
use tidemark_meta::{
    ClusterMeta, Command, MemberInfo, MetaError, MetaStore, NodeInfo, RaftRpc, RaftTransport, Registration,
};
use tidemark_runtime::{LocalFuture, Priority, Runtime};

use super::apply_barrier::ApplyBarrier;
use super::discovery::{Claim, Discovery};
use super::join::{self, JoinRequest, JoinResponse, JoinResult, Process};
use super::membership::Announcement;
use super::recovery_notice::RecoveryNotices;
use crate::cluster::{Admission, Nodes, RpcMethod};
use crate::cores::Cores;

/// Timeout for small requests, which either complete quickly or are retried.
const RPC_TIMEOUT: Duration = Duration::from_secs(1);
/// The first call to a new node also needs the 5 seconds that any connection gets for DNS and its handshake.
const NEW_NODE_TIMEOUT: Duration = Duration::from_secs(6);

/// How long a request on the bulk lane may go without progress. Later appends wait for it.
const BULK_TIMEOUT: Duration = Duration::from_secs(5);

/// Holds the service of the meta store that is open.
pub(crate) type ServiceSlot = RefCell<Option<Rc<MetaService>>>;

/// Carries Raft traffic to the other members.
pub(crate) struct RpcRaftTransport {
    nodes: Rc<dyn Nodes>,
    /// Weak, because the service owns this transport.
    service: Weak<ServiceSlot>,
    barrier: Rc<ApplyBarrier>,
    snapshot_bytes_max: u64,
}

impl RpcRaftTransport {
    pub(crate) fn new(nodes: Rc<dyn Nodes>, service: &Rc<ServiceSlot>, snapshot_bytes_max: u64) -> Self {
        Self { nodes, service: Rc::downgrade(service), barrier: Rc::default(), snapshot_bytes_max }
    }

    /// Returns `None` until the clock is initialized.
    fn cores(&self) -> Option<Cores> {
        let service = self.service.upgrade()?.borrow().clone()?;
        service.cores().cloned()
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
            RaftRpc::Survey => RpcMethod::Survey,
            RaftRpc::SnapshotPiece => RpcMethod::SnapshotPiece,
        };
        let response = match kind.is_bulk(body.len()) {
            true => self.nodes.call_bulk(node, method, body, BULK_TIMEOUT),
            false => self.nodes.call(node, method, body, RPC_TIMEOUT),
        };
        Box::pin(async move { response.await.ok() })
    }

    fn snapshot_bytes_max(&self) -> u64 {
        self.snapshot_bytes_max
    }

    fn has_applied(&self, node: NodeId, index: u64) -> LocalFuture<bool> {
        let response = self.nodes.call(node, RpcMethod::WaitApplied, binary::encode(&index), RPC_TIMEOUT);
        Box::pin(async move { response.await.is_ok_and(|bytes| binary::decode_prefix(&bytes) == Ok(true)) })
    }

    fn wait_applied(&self, members: Vec<NodeId>, index: u64, applied_index: u64) -> LocalFuture<()> {
        let (nodes, barrier) = (Rc::clone(&self.nodes), Rc::clone(&self.barrier));
        Box::pin(async move { barrier.wait(&*nodes, members, index, applied_index).await })
    }

    fn clock(&self) -> u64 {
        self.cores().map_or(0, |cores| cores.next_version().timestamp)
    }

    fn observe_clock(&self, timestamp: u64) {
        if let Some(cores) = self.cores() {
            cores.observe_timestamp(timestamp);
        }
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
    /// The addresses that peers with newer metadata have announced.
    announcements: RefCell<BTreeMap<NodeId, Announcement>>,
    /// The last response to this node's own request. It may list nodes that the local metadata lacks so far.
    joined: RefCell<Option<JoinResult>>,
    /// Set once the clock is initialized.
    cores: OnceCell<Cores>,
    pub(crate) discovery: Discovery,
    pub(crate) recovery_notices: RecoveryNotices,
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
            announcements: RefCell::default(),
            joined: RefCell::default(),
            cores: OnceCell::new(),
            discovery: Discovery::default(),
            recovery_notices: RecoveryNotices::default(),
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
        let request = binary::decode_prefix(body).ok()?;
        Some(binary::encode(&(self.nodes.local_id(), self.join(request).await)))
    }

    /// Handles [`RpcMethod::Discover`]. Returns `None` if the request cannot be decoded.
    pub(crate) fn serve_discover(&self, body: &[u8]) -> Option<Vec<u8>> {
        let (cluster, now_ns) = (self.meta_store.current().cluster_id, self.runtime.monotonic_ns());
        let claim: Option<Claim> = binary::decode_prefix(body).ok()?;
        let claim =
            claim.filter(|_| !self.nodes.refuses_new_nodes() && self.meta_store.current().nodes.len() < 2);
        // Former members still list the survivor of a recovery.
        let claim = claim.filter(|_| self.meta_store.current().recoveries.is_empty());
        if let Some(claim) = claim.filter(|claim| claim.cluster != cluster && claim.address == self.address) {
            self.discovery.record_claim(now_ns);
            if let Some(cores) = self.cores().filter(|_| self.meta_store.is_single_node()) {
                cores.fence(claim.fence_reason());
            }
        }
        let is_member = cluster != 0 || self.nodes.local_id() != NodeId(0);
        Some(binary::encode(&self.discovery.report(
            self.meta_store.incarnation(),
            cluster,
            is_member,
            now_ns,
        )))
    }

    /// Handles [`RpcMethod::RecoveryNotice`].
    pub(crate) fn serve_recovery_notice(&self, body: &[u8]) -> Vec<u8> {
        let meta = self.meta_store.current();
        // A standalone server that refuses new nodes trusts no caller.
        if !self.nodes.refuses_new_nodes() || meta.nodes.len() > 1 {
            self.recovery_notices.receive(&meta, body);
        }
        self.recovery_notices.encode(&self.meta_with_current_addresses())
    }

    /// Handles [`RpcMethod::Identify`]. A fenced process no longer runs its node, so it responds with `None`.
    pub(crate) fn serve_identify(&self) -> Vec<u8> {
        let process: Process = (self.nodes.local_id(), self.meta_store.incarnation());
        binary::encode(&self.cores().and_then(Cores::fence_reason).is_none().then_some(process))
    }

    /// Returns the process that responds at `address`, if any.
    async fn identify(&self, address: &str, timeout: Duration) -> Option<Process> {
        let request = self.nodes.call_at(address.to_owned(), RpcMethod::Identify, Vec::new(), timeout);
        binary::decode_prefix(&self.runtime.timeout(timeout, request).await?.ok()?).ok()?
    }

    /// Returns this core's handle, or `None` until the clock is initialized.
    pub(crate) fn cores(&self) -> Option<&Cores> {
        self.cores.get()
    }

    async fn join(&self, request: JoinRequest) -> JoinResponse {
        let (meta, registration) = (self.meta_store.current(), &request.registration);
        if let Some(reason) = join::reason_to_defer(&meta, &request) {
            return JoinResponse::RetryLater(reason.to_owned());
        }
        // A connection keeps the ID of its handshake, so the new node could never respond to Raft messages.
        if self.nodes.local_id() == NodeId(0) {
            return JoinResponse::RetryLater("the peer is still starting".to_owned());
        }
        if registration.incarnation == self.meta_store.incarnation() {
            return JoinResponse::RetryLater("this is the node's own address".to_owned());
        }
        let existing = meta.members.iter().find(|info| info.token == registration.token);
        if existing.is_none()
            && let Some(objection) = self.check_new(&meta, registration).await
        {
            return objection;
        }
        let command = Command::Register {
            registration: registration.clone(),
            replaces: existing.map_or((0, 0), |info| (info.incarnation, info.member)),
            now: self.runtime.wall_ns(),
        };
        let id = match existing {
            Some(info) => {
                if let Some(objection) = self.check_returning(&meta, info, &request, &command).await {
                    return objection;
                }
                // Do not wait for the commit, because the returning member may be needed to elect a leader.
                let meta_store = self.meta_store.clone();
                self.runtime.spawn(Priority::Control, async move {
                    meta_store.propose(command).await;
                });
                info.node
            }
            None => match self.meta_store.propose(command).await.outcome {
                Ok(outcome) => NodeId(outcome.id),
                Err(error @ (MetaError::Unavailable(_) | MetaError::Conflict)) => {
                    return JoinResponse::RetryLater(error.to_string());
                }
                Err(MetaError::NodeNotFound) => return JoinResponse::Removed,
                Err(error) => return JoinResponse::Refused(error.to_string()),
            },
        };
        let address = request.registration.node.tcp_address;
        let old_address = meta.node(id).map(|node| node.tcp_address.clone()).unwrap_or_default();
        self.address_changes.borrow_mut().insert(id, (old_address, address));
        let current = self.meta_with_current_addresses();
        self.nodes.update_membership(self.nodes.local_id(), &current);
        JoinResponse::Joined(JoinResult { cluster: current.cluster_id, node: id, nodes: current.nodes })
    }

    /// Returns why a new node may not become a member, if it may not.
    async fn check_new(&self, meta: &ClusterMeta, registration: &Registration) -> Option<JoinResponse> {
        let node = &registration.node;
        if let Some(reason) =
            self.cores().and_then(Cores::fence_reason).filter(|_| !meta.has_removed(node.id))
        {
            return Some(JoinResponse::RetryLater(format!("the peer is fenced: {reason}")));
        }
        match self.nodes.admit(self.address.clone(), node.tcp_address.clone()).await {
            Admission::Granted if meta.has_removed(node.id) => None,
            Admission::Granted => {
                let responder = self.identify(&node.tcp_address, NEW_NODE_TIMEOUT).await;
                join::address_objection(meta, registration, responder)
            }
            // Other credentials would not help this node.
            _ if meta.has_removed(node.id) => Some(JoinResponse::Removed),
            Admission::Deferred(reason) => Some(JoinResponse::RetryLater(reason)),
            Admission::Refused(reason) => Some(JoinResponse::Refused(reason)),
        }
    }

    /// Returns why a process may not take over the node `registered`, if it may not.
    async fn check_returning(
        &self,
        meta: &ClusterMeta,
        registered: &MemberInfo,
        request: &JoinRequest,
        command: &Command,
    ) -> Option<JoinResponse> {
        let (incarnation, new_address) =
            (request.registration.incarnation, &request.registration.node.tcp_address);
        if registered.incarnation == incarnation {
            return None;
        }
        let current = self.meta_with_current_addresses();
        let old_address =
            current.node(registered.node).map(|node| &node.tcp_address).filter(|old| *old != new_address);
        let at_old_address = async { self.identify(old_address?, RPC_TIMEOUT).await };
        let (old, new) = zip(at_old_address, self.identify(new_address, RPC_TIMEOUT)).await;
        for (process, address) in [(old, old_address.unwrap_or(new_address)), (new, new_address)] {
            if process.is_some_and(|process| process.0 == registered.node && process.1 != incarnation) {
                return Some(JoinResponse::Refused(join::duplicate_message(registered.node, address)));
            }
        }
        // A request can outlive its process, which must not displace its successor.
        let is_alive = new.is_some_and(|process| process.1 == incarnation);
        let unreachable =
            || JoinResponse::RetryLater(format!("the peer cannot reach this node at {new_address}"));
        join::objection(meta, registered, request, command).or_else(|| (!is_alive).then(unreachable))
    }

    /// Adopts the node addresses from another member's join response.
    pub(crate) fn update_addresses(&self, joined: &JoinResult) {
        self.joined.replace(Some(joined.clone()));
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

    /// Uses a peer's announced address until the local metadata is as new as the peer's.
    pub(crate) fn adopt_announcement(&self, announcement: Announcement) {
        let (meta, NodeInfo { id, tcp_address, .. }) = (self.meta_store.current(), &announcement.node);
        let is_known = meta.node(*id).is_some_and(|known| known.tcp_address == *tcp_address);
        let previous = self.announcements.borrow().get(id).map(|previous| previous.index);
        // A delayed message of the node's previous process must not bring its old address back.
        if is_known && previous.is_none() || previous > Some(announcement.index) {
            return;
        }
        self.announcements.borrow_mut().insert(*id, announcement);
        self.nodes.update_membership(self.nodes.local_id(), &self.meta_with_current_addresses());
    }

    /// Returns the cluster metadata with the nodes and addresses that it lacks so far. This core's
    /// connections use it.
    pub(crate) fn meta_with_current_addresses(&self) -> ClusterMeta {
        let mut meta = ClusterMeta::clone(&self.meta_store.current());
        if let Some(joined) = &*self.joined.borrow() {
            meta.cluster_id = joined.cluster;
            meta.nodes.extend(joined.nodes.iter().filter(|node| node.id.0 > meta.last_id).cloned());
        }
        self.announcements.borrow_mut().retain(|_, announcement| announcement.index > meta.index);
        for Announcement { node, .. } in self.announcements.borrow().values() {
            match meta.nodes.iter_mut().find(|known| known.id == node.id) {
                Some(known) => known.tcp_address.clone_from(&node.tcp_address),
                None => meta.nodes.push(node.clone()),
            }
        }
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
