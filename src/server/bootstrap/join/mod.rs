//! Obtains the cluster metadata at startup by bootstrapping, joining or rejoining a cluster.
//!
//! [`observe`] reads the state of the node's directories, [`decision`] maps that state to an action or a
//! refusal, and this module carries the action out.

mod decision;
mod observe;

use std::cell::OnceCell;
use std::rc::Rc;
use std::time::Duration;

use tidemark_engine::disk::Disk;
use tidemark_engine::model::{NodeId, binary};
use tidemark_meta::{
    ClusterMeta, Command, MetaError, MetaStore, NoTransport, NodeInfo, RaftTransport, StartMode,
};
use tidemark_runtime::{Priority, Runtime};

use self::decision::{Action, Refusal, decide};
use super::identity::Identity;
use crate::cluster::meta::raft_transport::{
    JoinRequest, JoinResponse, JoinResult, MetaService, RpcRaftTransport,
};
use crate::cluster::{Nodes, RpcMethod};
use crate::cores::start;

/// Time limit for joining. The node then exits, so that its supervisor can restart it.
const JOIN_TIMEOUT: Duration = Duration::from_secs(60);

/// Timeout of one join RPC. The member forwards it to the leader, which may require an election.
const JOIN_RPC_TIMEOUT: Duration = Duration::from_secs(12);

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
    let (state, mut identity) =
        observe::directories(runtime, &meta, data_disk, joins).await.map_err(error_text)?;
    let action = decide(state).map_err(|refusal| refusal.message(identity.node))?;
    if action == Action::JoinAsNewNode {
        identity = Identity { cluster: 0, node: NodeId(0), ..identity };
    }
    if matches!(action, Action::JoinAsNewNode | Action::JoinAsSameNode) && meta.is_single_node() {
        // The node was an unused standalone server, so the cluster's metadata replaces its own.
        meta.close().await.map_err(error_text)?;
        let opened = MetaStore::open(meta_disk, "journal", StartMode::Rejoin, transport, runtime).await;
        (meta, _) = opened.map_err(error_text)?;
    }
    observe::create_wal(data_disk, state).await.map_err(error_text)?;
    if let Some(peers) = &peers {
        let (nodes, address) = (Rc::clone(&peers.nodes), descriptor.tcp_address.clone());
        let service = MetaService::new(meta.clone(), nodes, runtime.clone(), address);
        let _ = peers.meta_service.set(Rc::new(service));
    }
    let startup = Startup { runtime, meta: &meta, descriptor, identity };
    let member_identity = match (action, &peers) {
        (Action::Bootstrap | Action::ResumeStandalone, _) | (_, None) => startup.bootstrap(data_disk).await?,
        (Action::ResumeMember, Some(peers)) => startup.rejoin(peers),
        (Action::JoinAsNewNode | Action::JoinAsSameNode, Some(peers)) => {
            startup.join(peers, data_disk).await?
        }
    };
    // Only warn, because the server must be able to start on a full disk so that the operator can drop data.
    if let Err(error) = observe::label_wal(data_disk, &member_identity).await {
        tracing::warn!(%error, "failed to label the WAL directory; the next startup tries again");
    }
    let is_current = meta.read_index(READ_INDEX_TIMEOUT).await == Some(meta.current().index);
    let cluster_meta = meta.current();
    Ok((meta, start::InitialState { node: member_identity.node, cluster_meta, is_current }))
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
    async fn join<D: Disk>(&self, peers: &BootstrapPeers, disk: &D) -> Result<Identity> {
        let cluster = match self.meta.current().cluster_id {
            // Without metadata, only the saved identity shows which cluster the data belongs to.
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
                        Ok(JoinResponse::Rejected(reason)) if self.identity.node == NodeId(0) => {
                            return Err(reason);
                        }
                        Ok(JoinResponse::Rejected(reason)) => {
                            tracing::error!(address, reason, "a peer rejected this node as a member");
                            return Err(Refusal::Removed.message(self.identity.node));
                        }
                        Ok(JoinResponse::RetryLater(reason)) | Err(reason) => {
                            tracing::warn!(address, reason, "failed to join the cluster; will retry")
                        }
                    }
                }
                self.runtime.sleep(JOIN_RETRY_INTERVAL).await;
            }
        };
        let timed_out = || {
            format!(
                "failed to join the cluster: no member admitted this node within {JOIN_TIMEOUT:?}. The \
                 warnings in the log give the reason for each address; correct it and start the node again. \
                 To add a node of another cluster to this one, move the contents of meta.dir, data.dir and \
                 data.wal-dir aside first"
            )
        };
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
                            return on_removed(Refusal::Removed.message(local_node));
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
