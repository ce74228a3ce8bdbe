//! How a node comes by its catalogue: it founds a cluster, joins one, or is back.
//!
//! 1. A node that was alone, or has nothing and is told to join nobody, is a cluster of one.
//! 2. One that joins asks the addresses it was given, one after the other, until a member makes it one; then it waits for the
//!    catalogue. Its folders hold no database, or are this cluster's: the sweep of a start would take a stranger's catalogue for
//!    its own and remove data.
//! 3. A member that is back serves from its own copy at once, and tells the others where it is now.

use std::cell::OnceCell;
use std::rc::Rc;
use std::time::Duration;

use tidemark_engine::disk::Disk;
use tidemark_engine::model::NodeId;
use tidemark_engine::model::coded;

use super::identity::Identity;
use crate::cluster::raft_link::{CatalogueCalls, FOREIGN_DATA, JoinAnswer, JoinRequest, Joined, RaftLink};
use crate::cluster::{Call, Nodes};
use crate::cores::start;
use crate::meta::{Beginning, Command, Data, Link, MetaError, MetaStore, NoLink, NodeInfo};
use crate::runtime::{Priority, Runtime};

/// A node that joins is started again by whoever watches over it when so long no member took it.
const JOIN_MAX: Duration = Duration::from_secs(60);

/// One member's answer: it has to ask the leader, who may just be elected.
const ANSWER_MAX: Duration = Duration::from_secs(12);

/// Why a node ends that serves what it has, though others have taken its place.
const DROPPED: &str = "the cluster has dropped this node: it can join with empty folders";

/// Between two rounds over the addresses.
const JOIN_AGAIN: Duration = Duration::from_millis(500);

/// A member that is back waits so long for the others' word on whether its catalogue is theirs.
const CURRENT_MAX: Duration = Duration::from_secs(1);

/// What this start of the node says of itself.
#[derive(Debug, Clone)]
pub struct About {
    pub http_address: String,
    /// Where other nodes reach it.
    pub tcp_address: String,
    pub is_meta: bool,
    pub is_data: bool,
    pub cores: u32,
}

/// Other nodes, as far as core 0 needs them to begin.
pub struct Neighbours {
    pub nodes: Rc<dyn Nodes>,
    /// Where members are, at least one of them; empty: nobody is to be joined.
    pub join: Vec<String>,
    /// Who answers the others for the catalogue, as soon as there is one.
    pub calls: Rc<OnceCell<Rc<CatalogueCalls>>>,
    /// Told why this node may not go on: it was dropped while it was away.
    pub dropped: Rc<dyn Fn(String)>,
}

type Result<T> = std::result::Result<T, String>;

fn told(error: tidemark_engine::Error) -> String {
    error.to_string()
}

/// Opens the catalogue and answers with what all cores begin.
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
            "the catalogue's last record is cut: a command under way when the server stopped, not answered"
        );
    }
    if joins && meta.is_alone() {
        if !meta.current().databases.is_empty() {
            return Err(FOREIGN_DATA.to_owned());
        }
        // It was a cluster of its own, with nothing in it.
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

/// Who the node is, or is to become.
async fn identity<D: Disk>(
    runtime: &Runtime,
    disk: &D,
    catalogue: &Data,
    member: u64,
    has_data: bool,
) -> Result<Identity> {
    let known = Identity::load(disk).await.map_err(told)?;
    if let Some(known) = known {
        // Without any data the folder is free for another cluster. The same one knows the token, and gives the same id.
        let is_free = !has_data && catalogue.cluster_id != known.cluster;
        return Ok(if is_free { Identity { cluster: 0, node: NodeId(0), ..known } } else { known });
    }
    // A first start may have ended when only the catalogue knew who it is: it must not come back as a second node.
    if let [only] = &catalogue.members[..]
        && only.member == member
    {
        return Ok(Identity { token: only.token, cluster: 0, node: only.node });
    }
    // A catalogue of a release before clusters has the one node there was.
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

    /// Goes on as the only node, from the first start on.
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

    /// Tells the cluster what this node is now, unless it knows.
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

    /// Becomes a member, and waits for the catalogue.
    async fn join<D: Disk>(&self, neighbours: &Neighbours, disk: &D, has_data: bool) -> Result<Identity> {
        let cluster = match self.meta.current().cluster_id {
            // Of rows without a catalogue only the node's own word says whose they are.
            0 if has_data && self.identity.cluster == 0 => return Err(FOREIGN_DATA.to_owned()),
            0 => self.identity.cluster,
            own => own,
        };
        // Whoever has the token gets the same id again, however often it has to ask.
        self.identity.save(disk).await.map_err(told)?;
        let known = self.meta.current();
        let known = known.nodes.iter().map(|node| node.tcp_address.clone());
        let addresses: Vec<String> = neighbours.join.iter().cloned().chain(known).collect();
        tracing::info!(members = addresses.join(","), "joining");
        let joining = async {
            loop {
                for address in &addresses {
                    match ask(&*neighbours.nodes, address, &self.request(cluster)).await {
                        Ok(JoinAnswer::Joined(joined)) => return Ok(joined),
                        Ok(JoinAnswer::Refused(why)) => return Err(why),
                        Ok(JoinAnswer::Later(why)) | Err(why) => {
                            tracing::warn!(address, why, "not joined yet")
                        }
                    }
                }
                self.runtime.sleep(JOIN_AGAIN).await;
            }
        };
        let late = || format!("no member has let this node join within {JOIN_MAX:?}");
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
        let late = || format!("the catalogue has not come within {JOIN_MAX:?}");
        self.runtime.timeout(JOIN_MAX, has_catalogue).await.ok_or_else(late)?;
        tracing::info!(node = known.node.0, cluster = known.cluster, "joined");
        Ok(known)
    }

    /// Serves from what it has, and tells the others where it is: without that there may be no leader.
    fn come_back(&self, neighbours: &Neighbours) -> Identity {
        let (data, this) = (self.meta.current(), self.identity.node);
        neighbours.nodes.follow(this, &data);
        let (nodes, runtime, request) =
            (Rc::clone(&neighbours.nodes), self.runtime.clone(), self.request(data.cluster_id));
        let known = data.nodes.iter().filter(|node| node.id != this).map(|node| node.tcp_address.clone());
        let mut addresses: Vec<String> = neighbours.join.iter().cloned().chain(known).collect();
        let (member_calls, dropped) = (Rc::clone(&neighbours.calls), Rc::clone(&neighbours.dropped));
        self.runtime.spawn(Priority::Control, async move {
            // Each has to hear it once; who is away hears of it from the others.
            for _ in 0..JOIN_MAX.as_millis() / JOIN_AGAIN.as_millis() {
                let mut missed = Vec::new();
                for address in addresses {
                    match ask(&*nodes, &address, &request).await {
                        Ok(JoinAnswer::Joined(joined)) => {
                            if let Some(calls) = member_calls.get() {
                                calls.heard(&joined);
                            }
                        }
                        Ok(JoinAnswer::Refused(why)) => {
                            tracing::error!(address, why, "another node does not know this one");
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
    let asked = nodes.call_at(address.to_owned(), Call::Join, coded::bytes_of(request), ANSWER_MAX);
    let answer = asked.await.map_err(|error| error.to_string())?;
    coded::whole(&answer).map_err(|malformed| malformed.0.to_owned())
}

#[cfg(all(test, feature = "sim"))]
mod tests;
