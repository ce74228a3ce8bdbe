//! Obtains the cluster metadata at startup by bootstrapping, joining or rejoining a cluster.
//!
//! 1. A standalone node, or a new node with no `join` addresses, forms a single-node cluster.
//! 2. A joining node tries each address until a member admits it, then waits for the metadata. Its
//!    directories must hold no databases or belong to this cluster. Otherwise the startup cleanup would
//!    delete data that the cluster's metadata does not list.
//! 3. A restarted member serves from its local metadata immediately and announces its current address.

use std::cell::OnceCell;
use std::rc::Rc;
use std::time::Duration;

use tidemark_engine::disk::Disk;
use tidemark_engine::model::{NodeId, binary};
use tidemark_meta::{Beginning, Command, Data, Link, MetaError, MetaStore, NoLink, NodeInfo};
use tidemark_runtime::{Priority, Runtime};

use super::identity::Identity;
use crate::cluster::meta::raft_transport::{
    CatalogueCalls, FOREIGN_DATA, JoinAnswer, JoinRequest, Joined, RaftLink,
};
use crate::cluster::{Call, Nodes};
use crate::cores::start;

/// Time limit for joining. The node then exits, so that its supervisor can restart it.
const JOIN_MAX: Duration = Duration::from_secs(60);

/// Timeout of one join RPC. The member forwards it to the leader, which may require an election.
const ANSWER_MAX: Duration = Duration::from_secs(12);

/// The error with which a restarted node exits if it is no longer a member.
const DROPPED: &str = "this node was removed from the cluster; to rejoin, start it with empty directories";

/// Delay between passes over the join addresses.
const JOIN_AGAIN: Duration = Duration::from_millis(500);

/// How long a restarted member waits for confirmation that its metadata is up to date.
const CURRENT_MAX: Duration = Duration::from_secs(1);

/// The addresses, roles and core count that this node advertises.
#[derive(Debug, Clone)]
pub struct About {
    pub http_address: String,
    /// The RPC address.
    pub tcp_address: String,
    pub is_meta: bool,
    pub is_data: bool,
    pub cores: u32,
}

/// The cluster connections that core 0 needs during startup.
pub struct Neighbours {
    pub nodes: Rc<dyn Nodes>,
    /// Addresses of existing members. Empty if the node is not configured to join a cluster.
    pub join: Vec<String>,
    /// The handler for metadata RPCs, set once the meta store is open.
    pub calls: Rc<OnceCell<Rc<CatalogueCalls>>>,
    /// Called with an error message if this node was removed from the cluster while it was down.
    pub dropped: Rc<dyn Fn(String)>,
}

type Result<T> = std::result::Result<T, String>;

fn told(error: tidemark_engine::Error) -> String {
    error.to_string()
}

/// Opens the meta store and returns it with the initial state for all cores.
pub async fn begin<D: Disk>(
    runtime: &Runtime,
    meta_disk: D,
    data_disk: &D,
    about: &About,
    neighbours: Option<Neighbours>,
) -> Result<(MetaStore, start::Beginning)> {
    let joins = neighbours.as_ref().is_some_and(|neighbours| !neighbours.join.is_empty());
    let link: Rc<dyn Link> = match &neighbours {
        Some(neighbours) => Rc::new(RaftLink::new(Rc::clone(&neighbours.nodes))),
        None => Rc::new(NoLink),
    };
    let beginning = if joins { Beginning::Joining } else { Beginning::Alone };
    let opened = MetaStore::open(meta_disk.clone(), "journal", beginning, Rc::clone(&link), runtime).await;
    let (mut meta, report) = opened.map_err(told)?;
    if let Some((file, offset)) = report.torn {
        tracing::warn!(
            file,
            offset,
            "ignoring a torn record at the end of the metadata journal; it was never acknowledged"
        );
    }
    if joins && meta.is_alone() {
        if !meta.current().databases.is_empty() {
            return Err(FOREIGN_DATA.to_owned());
        }
        // The node was an empty single-node cluster, so its metadata can be discarded.
        meta.close().await.map_err(told)?;
        let opened = MetaStore::open(meta_disk, "journal", Beginning::Anew, link, runtime).await;
        (meta, _) = opened.map_err(told)?;
    }
    let has_data = !data_disk.list("data").await.map_err(told)?.is_empty();
    let identity = identity(runtime, data_disk, &meta.current(), meta.member(), has_data).await?;
    let start = Start { runtime, meta: &meta, about, identity };
    let known = match &neighbours {
        Some(neighbours) => {
            let (nodes, address) = (Rc::clone(&neighbours.nodes), about.tcp_address.clone());
            let calls = CatalogueCalls::new(meta.clone(), nodes, runtime.clone(), address);
            let _ = neighbours.calls.set(Rc::new(calls));
            match (meta.is_alone(), meta.current().node(identity.node).is_some()) {
                (true, _) => start.found(data_disk).await?,
                (false, true) => start.come_back(neighbours),
                (false, false) => start.join(neighbours, data_disk, has_data).await?,
            }
        }
        None => start.found(data_disk).await?,
    };
    let is_current = meta.present_index(CURRENT_MAX).await == Some(meta.current().index);
    let data = meta.current();
    Ok((meta, start::Beginning { node: known.node, data, is_current }))
}

/// Loads the node's identity, or creates one.
async fn identity<D: Disk>(
    runtime: &Runtime,
    disk: &D,
    catalogue: &Data,
    member: u64,
    has_data: bool,
) -> Result<Identity> {
    let known = Identity::load(disk).await.map_err(told)?;
    if let Some(known) = known {
        // A directory without data may join another cluster. The original cluster would recognize the token
        // and assign the same ID.
        let is_free = !has_data && catalogue.cluster_id != known.cluster;
        return Ok(if is_free { Identity { cluster: 0, node: NodeId(0), ..known } } else { known });
    }
    // The first startup may have stopped after updating the metadata but before saving the identity. Reuse
    // that entry, so that the node is not registered twice.
    if let [only] = &catalogue.members[..]
        && only.member == member
    {
        return Ok(Identity { token: only.token, cluster: 0, node: only.node });
    }
    // Metadata that predates cluster support lists exactly one node.
    let first = catalogue.nodes.first().filter(|_| catalogue.members.is_empty());
    let node = first.map_or(NodeId(0), |node| node.id);
    Ok(Identity { token: runtime.random() | 1, cluster: 0, node })
}

struct Start<'a> {
    runtime: &'a Runtime,
    meta: &'a MetaStore,
    about: &'a About,
    identity: Identity,
}

impl Start<'_> {
    fn node(&self) -> NodeInfo {
        let About { http_address, tcp_address, is_meta, is_data, cores } = self.about.clone();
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
    async fn found<D: Disk>(&self, disk: &D) -> Result<Identity> {
        if self.meta.current().cluster_id == 0 {
            let found = Command::Found { cluster_id: self.runtime.random() | 1 };
            self.meta.propose(found).await.outcome.map_err(|error| error.to_string())?;
        }
        let node = self.introduce().await.map_err(|error| error.to_string())?;
        let known = Identity { cluster: self.meta.current().cluster_id, node, ..self.identity };
        if known != self.identity {
            known.save(disk).await.map_err(told)?;
        }
        Ok(known)
    }

    /// Registers this node's current details in the metadata if they have changed.
    async fn introduce(&self) -> std::result::Result<NodeId, MetaError> {
        let JoinRequest { node, token, member, version, .. } = self.request(0);
        let data = self.meta.current();
        let is_known = data.node(node.id) == Some(&node)
            && data.members.iter().any(|info| {
                (info.node, info.token, info.member, &info.version) == (node.id, token, member, &version)
            });
        if is_known {
            return Ok(node.id);
        }
        let outcome = self.meta.propose(Command::Join { node, token, member, version }).await.outcome?;
        Ok(NodeId(outcome.id))
    }

    /// Joins the cluster and waits for its metadata.
    async fn join<D: Disk>(&self, neighbours: &Neighbours, disk: &D, has_data: bool) -> Result<Identity> {
        let cluster = match self.meta.current().cluster_id {
            // Without metadata, only the saved identity shows which cluster the data belongs to.
            0 if has_data && self.identity.cluster == 0 => return Err(FOREIGN_DATA.to_owned()),
            0 => self.identity.cluster,
            own => own,
        };
        // Save the token first, so that retries are assigned the same node ID.
        self.identity.save(disk).await.map_err(told)?;
        let known = self.meta.current();
        let known = known.nodes.iter().map(|node| node.tcp_address.clone());
        let addresses: Vec<String> = neighbours.join.iter().cloned().chain(known).collect();
        tracing::info!(members = addresses.join(","), "joining the cluster");
        let joining = async {
            loop {
                for address in &addresses {
                    match ask(&*neighbours.nodes, address, &self.request(cluster)).await {
                        Ok(JoinAnswer::Joined(joined)) => return Ok(joined),
                        Ok(JoinAnswer::Refused(reason)) => return Err(reason),
                        Ok(JoinAnswer::Later(reason)) | Err(reason) => {
                            tracing::warn!(address, reason, "failed to join the cluster; will retry")
                        }
                    }
                }
                self.runtime.sleep(JOIN_AGAIN).await;
            }
        };
        let late = || format!("failed to join the cluster: no member admitted this node within {JOIN_MAX:?}");
        let joined: Joined = self.runtime.timeout(JOIN_MAX, joining).await.ok_or_else(late)??;
        let known = Identity { cluster: joined.cluster, node: joined.node, ..self.identity };
        known.save(disk).await.map_err(told)?;
        let first = Data { cluster_id: joined.cluster, nodes: joined.nodes, ..Data::default() };
        neighbours.nodes.follow(known.node, &first);
        let has_catalogue = async {
            while self.meta.current().node(known.node).is_none() {
                self.runtime.sleep(JOIN_AGAIN / 10).await;
            }
        };
        let late = || format!("joined the cluster but did not receive its metadata within {JOIN_MAX:?}");
        self.runtime.timeout(JOIN_MAX, has_catalogue).await.ok_or_else(late)?;
        tracing::info!(node = known.node.0, cluster = known.cluster, "joined the cluster");
        Ok(known)
    }

    /// Resumes from local metadata and announces this node's address in the background. Without the
    /// announcement, the cluster may be unable to elect a leader.
    fn come_back(&self, neighbours: &Neighbours) -> Identity {
        let (data, this) = (self.meta.current(), self.identity.node);
        neighbours.nodes.follow(this, &data);
        let (nodes, runtime, request) =
            (Rc::clone(&neighbours.nodes), self.runtime.clone(), self.request(data.cluster_id));
        let known = data.nodes.iter().filter(|node| node.id != this).map(|node| node.tcp_address.clone());
        let mut addresses: Vec<String> = neighbours.join.iter().cloned().chain(known).collect();
        let (member_calls, dropped) = (Rc::clone(&neighbours.calls), Rc::clone(&neighbours.dropped));
        self.runtime.spawn(Priority::Control, async move {
            // Notify each peer once. Peers that stay down learn the address from the others.
            for _ in 0..JOIN_MAX.as_millis() / JOIN_AGAIN.as_millis() {
                let mut missed = Vec::new();
                for address in addresses {
                    match ask(&*nodes, &address, &request).await {
                        Ok(JoinAnswer::Joined(joined)) => {
                            if let Some(calls) = member_calls.get() {
                                calls.heard(&joined);
                            }
                        }
                        Ok(JoinAnswer::Refused(reason)) => {
                            tracing::error!(address, reason, "a peer rejected this node as a member");
                            return dropped(DROPPED.to_owned());
                        }
                        Ok(JoinAnswer::Later(_)) | Err(_) => missed.push(address),
                    }
                }
                addresses = missed;
                if addresses.is_empty() {
                    return;
                }
                runtime.sleep(JOIN_AGAIN).await;
            }
        });
        self.identity
    }
}

async fn ask(nodes: &dyn Nodes, address: &str, request: &JoinRequest) -> Result<JoinAnswer> {
    let asked = nodes.call_at(address.to_owned(), Call::Join, binary::bytes_of(request), ANSWER_MAX);
    let answer = asked.await.map_err(|error| error.to_string())?;
    binary::whole(&answer).map_err(|malformed| malformed.0.to_owned())
}

#[cfg(all(test, feature = "sim"))]
mod tests;
