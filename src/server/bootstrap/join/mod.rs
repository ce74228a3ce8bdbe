//! Obtains the cluster metadata at startup by bootstrapping, joining or rejoining a cluster.
//!
//! 1. A standalone node, or a new node with no `join` addresses, forms a single-node cluster.
//! 2. A joining node tries each address until a member admits it, then waits for the metadata. Its
//!    directories must be free of databases or belong to this cluster, because startup deletes data that the
//!    cluster's metadata does not list.
//! 3. A restarted member serves from its local metadata immediately and announces its current address.

use std::cell::OnceCell;
use std::rc::Rc;
use std::time::Duration;

use tidemark_engine::disk::Disk;
use tidemark_engine::model::{NodeId, binary};
use tidemark_meta::{
    ClusterMeta, Command, MetaError, MetaStore, NoTransport, NodeInfo, RaftTransport, StartMode,
};
use tidemark_runtime::{Priority, Runtime};

use super::identity::Identity;
use crate::cluster::meta::raft_transport::{
    FOREIGN_DATA, JoinRequest, JoinResponse, JoinResult, MetaService, RpcRaftTransport,
};
use crate::cluster::{Nodes, RpcMethod};
use crate::cores::start;

/// Time limit for joining. The node then exits, so that its supervisor can restart it.
const JOIN_TIMEOUT: Duration = Duration::from_secs(60);

/// Timeout of one join RPC. The member forwards it to the leader, which may require an election.
const JOIN_RPC_TIMEOUT: Duration = Duration::from_secs(12);

/// The error with which a restarted node exits if it is no longer a member.
const REMOVED_ERROR: &str =
    "this node was removed from the cluster; to rejoin, start it with empty directories";

/// Delay between passes over the join addresses.
const JOIN_RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// How long a restarted member waits for confirmation that its metadata is up to date.
const READ_INDEX_TIMEOUT: Duration = Duration::from_secs(1);

/// The addresses, roles and core count that this node advertises.
#[derive(Debug, Clone)]
pub struct NodeDescriptor {
    pub http_address: String,
    /// The RPC address.
    pub tcp_address: String,
    /// Whether `[meta] enabled` is set.
    pub is_meta: bool,
    /// Whether `[data] enabled` is set, so that the node stores shards.
    pub is_data: bool,
    pub cores: u32,
}

/// The cluster connections that core 0 needs during startup.
pub struct BootstrapPeers {
    pub nodes: Rc<dyn Nodes>,
    /// Addresses of existing members. Empty if the node is not configured to join a cluster.
    pub join: Vec<String>,
    /// The handler for metadata RPCs, set once the meta store is open.
    pub meta_service: Rc<OnceCell<Rc<MetaService>>>,
    /// Called with an error message if this node was removed from the cluster while it was down.
    pub on_removed: Rc<dyn Fn(String)>,
}

type Result<T> = std::result::Result<T, String>;

fn error_text(error: tidemark_engine::Error) -> String {
    error.to_string()
}

/// Opens the meta store and returns it with the initial state for all cores.
pub(crate) async fn open_meta<D: Disk>(
    runtime: &Runtime,
    meta_disk: D,
    data_disk: &D,
    descriptor: &NodeDescriptor,
    peers: Option<BootstrapPeers>,
) -> Result<(MetaStore, start::InitialState)> {
    let joins = peers.as_ref().is_some_and(|peers| !peers.join.is_empty());
    let transport: Rc<dyn RaftTransport> = match &peers {
        Some(peers) => Rc::new(RpcRaftTransport::new(Rc::clone(&peers.nodes))),
        None => Rc::new(NoTransport),
    };
    let start_mode = if joins { StartMode::Join } else { StartMode::Bootstrap };
    let opened =
        MetaStore::open(meta_disk.clone(), "journal", start_mode, Rc::clone(&transport), runtime).await;
    let (mut meta, report) = opened.map_err(error_text)?;
    if let Some((file, offset)) = report.torn_tail {
        tracing::warn!(
            file,
            offset,
            "ignoring a torn record at the end of the metadata journal; it was never acknowledged"
        );
    }
    if joins && meta.is_single_node() {
        if !meta.current().databases.is_empty() {
            return Err(FOREIGN_DATA.to_owned());
        }
        // The node was an empty single-node cluster, so its metadata can be discarded.
        meta.close().await.map_err(error_text)?;
        let opened = MetaStore::open(meta_disk, "journal", StartMode::Rejoin, transport, runtime).await;
        (meta, _) = opened.map_err(error_text)?;
    }
    let has_data = !data_disk.list("data").await.map_err(error_text)?.is_empty();
    let identity =
        load_or_create_identity(runtime, data_disk, &meta.current(), meta.member(), has_data).await?;
    let startup = Startup { runtime, meta: &meta, descriptor, identity };
    let member_identity = match &peers {
        Some(peers) => {
            let (nodes, address) = (Rc::clone(&peers.nodes), descriptor.tcp_address.clone());
            let service = MetaService::new(meta.clone(), nodes, runtime.clone(), address);
            let _ = peers.meta_service.set(Rc::new(service));
            match (meta.is_single_node(), meta.current().node(identity.node).is_some()) {
                (true, _) => startup.bootstrap(data_disk).await?,
                (false, true) => startup.rejoin(peers),
                (false, false) => startup.join(peers, data_disk, has_data).await?,
            }
        }
        None => startup.bootstrap(data_disk).await?,
    };
    let is_current = meta.read_index(READ_INDEX_TIMEOUT).await == Some(meta.current().index);
    let cluster_meta = meta.current();
    Ok((meta, start::InitialState { node: member_identity.node, cluster_meta, is_current }))
}

/// Loads the node's identity, or creates one without saving it. `member` is the Raft member ID of the local
/// meta store, and `has_data` is whether the data directory contains shards.
async fn load_or_create_identity<D: Disk>(
    runtime: &Runtime,
    disk: &D,
    metadata: &ClusterMeta,
    raft_member_id: u64,
    has_data: bool,
) -> Result<Identity> {
    let saved = Identity::load(disk).await.map_err(error_text)?;
    if let Some(saved) = saved {
        // If the node has no data and its metadata is not from the saved cluster, forget the saved IDs, so
        // that the node may join any cluster. Keep the token, so that the original cluster would assign the
        // same node ID again.
        let is_unbound = !has_data && metadata.cluster_id != saved.cluster;
        return Ok(if is_unbound { Identity { cluster: 0, node: NodeId(0), ..saved } } else { saved });
    }
    // The first startup may have stopped after registering this node in the metadata but before saving the
    // identity. Reuse the registered token and ID, so that the node is not registered twice.
    if let [only] = &metadata.members[..]
        && only.member == raft_member_id
    {
        return Ok(Identity { token: only.token, cluster: 0, node: only.node });
    }
    // Metadata that predates cluster support lists exactly one node.
    let legacy_node = metadata.nodes.first().filter(|_| metadata.members.is_empty());
    let node = legacy_node.map_or(NodeId(0), |node| node.id);
    Ok(Identity { token: runtime.random() | 1, cluster: 0, node })
}

struct Startup<'a> {
    runtime: &'a Runtime,
    meta: &'a MetaStore,
    descriptor: &'a NodeDescriptor,
    identity: Identity,
}

impl Startup<'_> {
    fn node(&self) -> NodeInfo {
        let NodeDescriptor { http_address, tcp_address, is_meta, is_data, cores } = self.descriptor.clone();
        NodeInfo { id: self.identity.node, http_address, tcp_address, is_meta, is_data, cores }
    }

    fn request(&self, cluster: u64) -> JoinRequest {
        let (token, member) = (self.identity.token, self.meta.member());
        JoinRequest {
            cluster,
            node: self.node(),
            token,
            member,
            version: env!("CARGO_PKG_VERSION").to_owned(),
        }
    }

    /// Bootstraps a single-node cluster, or resumes one.
    async fn bootstrap<D: Disk>(&self, disk: &D) -> Result<Identity> {
        if self.meta.current().cluster_id == 0 {
            let command = Command::Bootstrap { cluster_id: self.runtime.random() | 1 };
            self.meta.propose(command).await.outcome.map_err(|error| error.to_string())?;
        }
        let node = self.register().await.map_err(|error| error.to_string())?;
        let identity = Identity { cluster: self.meta.current().cluster_id, node, ..self.identity };
        if identity != self.identity {
            identity.save(disk).await.map_err(error_text)?;
        }
        Ok(identity)
    }

    /// Registers this node's current details in the metadata if they have changed.
    async fn register(&self) -> std::result::Result<NodeId, MetaError> {
        let JoinRequest { node, token, member, version, .. } = self.request(0);
        let cluster_meta = self.meta.current();
        let is_registered = cluster_meta.node(node.id) == Some(&node)
            && cluster_meta.members.iter().any(|info| {
                (info.node, info.token, info.member, &info.version) == (node.id, token, member, &version)
            });
        if is_registered {
            return Ok(node.id);
        }
        let outcome = self.meta.propose(Command::Join { node, token, member, version }).await.outcome?;
        Ok(NodeId(outcome.id))
    }

    /// Joins the cluster and waits for its metadata.
    async fn join<D: Disk>(&self, peers: &BootstrapPeers, disk: &D, has_data: bool) -> Result<Identity> {
        let cluster = match self.meta.current().cluster_id {
            // Without metadata, only the saved identity shows which cluster the data belongs to.
            0 if has_data && self.identity.cluster == 0 => return Err(FOREIGN_DATA.to_owned()),
            0 => self.identity.cluster,
            cluster_id => cluster_id,
        };
        // Save the token first, so that retries are assigned the same node ID.
        self.identity.save(disk).await.map_err(error_text)?;
        let cluster_meta = self.meta.current();
        let member_addresses = cluster_meta.nodes.iter().map(|node| node.tcp_address.clone());
        let addresses: Vec<String> = peers.join.iter().cloned().chain(member_addresses).collect();
        tracing::info!(members = addresses.join(","), "joining the cluster");
        let joining = async {
            loop {
                for address in &addresses {
                    match send_join(&*peers.nodes, address, &self.request(cluster)).await {
                        Ok(JoinResponse::Joined(joined)) => return Ok(joined),
                        Ok(JoinResponse::Rejected(reason)) => return Err(reason),
                        Ok(JoinResponse::RetryLater(reason)) | Err(reason) => {
                            tracing::warn!(address, reason, "failed to join the cluster; will retry")
                        }
                    }
                }
                self.runtime.sleep(JOIN_RETRY_INTERVAL).await;
            }
        };
        let timed_out =
            || format!("failed to join the cluster: no member admitted this node within {JOIN_TIMEOUT:?}");
        let joined: JoinResult =
            self.runtime.timeout(JOIN_TIMEOUT, joining).await.ok_or_else(timed_out)??;
        let identity = Identity { cluster: joined.cluster, node: joined.node, ..self.identity };
        identity.save(disk).await.map_err(error_text)?;
        let initial_meta =
            ClusterMeta { cluster_id: joined.cluster, nodes: joined.nodes, ..ClusterMeta::default() };
        peers.nodes.update_membership(identity.node, &initial_meta);
        let metadata_received = async {
            while self.meta.current().node(identity.node).is_none() {
                self.runtime.sleep(JOIN_RETRY_INTERVAL / 10).await;
            }
        };
        let timed_out =
            || format!("joined the cluster but did not receive its metadata within {JOIN_TIMEOUT:?}");
        self.runtime.timeout(JOIN_TIMEOUT, metadata_received).await.ok_or_else(timed_out)?;
        tracing::info!(node = identity.node.0, cluster = identity.cluster, "joined the cluster");
        Ok(identity)
    }

    /// Resumes from local metadata and announces this node's address to its peers in the background. If nodes
    /// restarted at new addresses, they need these announcements to find each other and elect a leader.
    fn rejoin(&self, peers: &BootstrapPeers) -> Identity {
        let (cluster_meta, local_node) = (self.meta.current(), self.identity.node);
        peers.nodes.update_membership(local_node, &cluster_meta);
        let (nodes, runtime, request) =
            (Rc::clone(&peers.nodes), self.runtime.clone(), self.request(cluster_meta.cluster_id));
        let member_addresses = cluster_meta
            .nodes
            .iter()
            .filter(|node| node.id != local_node)
            .map(|node| node.tcp_address.clone());
        let mut addresses: Vec<String> = peers.join.iter().cloned().chain(member_addresses).collect();
        let (meta_service, on_removed) = (Rc::clone(&peers.meta_service), Rc::clone(&peers.on_removed));
        self.runtime.spawn(Priority::Control, async move {
            // Notify each peer once. Peers that stay down learn the address from the others.
            for _ in 0..JOIN_TIMEOUT.as_millis() / JOIN_RETRY_INTERVAL.as_millis() {
                let mut unreached_addresses = Vec::new();
                for address in addresses {
                    match send_join(&*nodes, &address, &request).await {
                        Ok(JoinResponse::Joined(joined)) => {
                            if let Some(service) = meta_service.get() {
                                service.update_addresses(&joined);
                            }
                        }
                        Ok(JoinResponse::Rejected(reason)) => {
                            tracing::error!(address, reason, "a peer rejected this node as a member");
                            return on_removed(REMOVED_ERROR.to_owned());
                        }
                        Ok(JoinResponse::RetryLater(_)) | Err(_) => unreached_addresses.push(address),
                    }
                }
                addresses = unreached_addresses;
                if addresses.is_empty() {
                    return;
                }
                runtime.sleep(JOIN_RETRY_INTERVAL).await;
            }
        });
        self.identity
    }
}

async fn send_join(nodes: &dyn Nodes, address: &str, request: &JoinRequest) -> Result<JoinResponse> {
    let call = nodes.call_at(address.to_owned(), RpcMethod::Join, binary::encode(request), JOIN_RPC_TIMEOUT);
    let response = call.await.map_err(|error| error.to_string())?;
    binary::decode_exact(&response).map_err(|malformed| format!("malformed join response: {}", malformed.0))
}

#[cfg(all(test, feature = "sim"))]
mod tests;
