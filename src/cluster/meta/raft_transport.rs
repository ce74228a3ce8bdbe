//! The metadata RPCs: the Raft transport, the handlers for requests from other members, and joining.

use std::cell::{OnceCell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use tidemark_engine::coded_struct;
use tidemark_engine::model::NodeId;
use tidemark_engine::model::binary::{self, Coded, Malformed, take_byte};
use tidemark_meta::{Asked, Command, Data, Link, MetaError, MetaStore, NodeInfo};
use tidemark_runtime::{LocalFuture, Priority, Runtime};

use super::apply_barrier::{self, Spread};
use super::clock_sync;
use crate::cluster::{Answer, Call, Nodes};
use crate::cores::Cores;

/// Timeout for small requests, which either complete quickly or are retried.
const ANSWER_MAX: Duration = Duration::from_secs(1);

/// Timeout for requests above `LARGE_REQUEST_BYTES`, which usually carry a snapshot.
const STATE_MAX: Duration = Duration::from_secs(60);
const STATE_BYTES: usize = 128 * 1024;

/// The error for a joining node whose data directories belong to another cluster.
pub const FOREIGN_DATA: &str =
    "data belongs to another cluster; start without -join or with empty directories";

/// Carries Raft traffic to the other members.
pub struct RaftLink {
    nodes: Rc<dyn Nodes>,
    spread: Rc<Spread>,
}

impl RaftLink {
    pub fn new(nodes: Rc<dyn Nodes>) -> Self {
        Self { nodes, spread: Rc::default() }
    }
}

impl Link for RaftLink {
    fn ask(&self, node: NodeId, asked: Asked, body: Vec<u8>) -> LocalFuture<Option<Vec<u8>>> {
        let call = match asked {
            Asked::Messages => Call::Raft,
            Asked::Propose => Call::Propose,
            Asked::Index => Call::Catalogue,
        };
        let time = if body.len() > STATE_BYTES { STATE_MAX } else { ANSWER_MAX };
        let answered = self.nodes.call(node, call, body, time);
        Box::pin(async move { answered.await.ok() })
    }

    fn spread(&self, members: Vec<NodeId>, index: u64, known: u64) -> LocalFuture<()> {
        let (nodes, spread) = (Rc::clone(&self.nodes), Rc::clone(&self.spread));
        Box::pin(async move { spread.wait(&*nodes, members, index, known).await })
    }
}

/// Sent by a node that wants to join, or by a member that has restarted.
#[derive(Debug, Clone, PartialEq)]
pub struct JoinRequest {
    /// The ID of the cluster that the node's data belongs to, or 0 if none.
    pub cluster: u64,
    /// The node ID is 0 until the cluster assigns one.
    pub node: NodeInfo,
    pub token: u64,
    pub member: u64,
    pub version: String,
}

#[derive(Debug, Clone, PartialEq)]
pub enum JoinAnswer {
    Joined(Joined),
    /// The node may not join.
    Refused(String),
    /// The join cannot be committed now, for example because there is no leader.
    Later(String),
}

/// The result of a successful join.
#[derive(Debug, Clone, PartialEq)]
pub struct Joined {
    pub cluster: u64,
    pub node: NodeId,
    /// All members, with their current addresses.
    pub nodes: Vec<NodeInfo>,
}

coded_struct!(JoinRequest { cluster, node, token, member, version });
coded_struct!(Joined { cluster, node, nodes });

impl Coded for JoinAnswer {
    fn put(&self, out: &mut Vec<u8>) {
        match self {
            Self::Joined(joined) => {
                out.push(0);
                joined.put(out);
            }
            Self::Refused(why) => {
                out.push(1);
                why.put(out);
            }
            Self::Later(why) => {
                out.push(2);
                why.put(out);
            }
        }
    }

    fn take(bytes: &mut &[u8]) -> Result<Self, Malformed> {
        Ok(match take_byte(bytes)? {
            0 => Self::Joined(Coded::take(bytes)?),
            1 => Self::Refused(Coded::take(bytes)?),
            2 => Self::Later(Coded::take(bytes)?),
            _ => return Err(Malformed("unknown join response")),
        })
    }
}

/// Handles metadata RPCs on the core that runs the meta store.
pub struct CatalogueCalls {
    meta: MetaStore,
    nodes: Rc<dyn Nodes>,
    runtime: Runtime,
    /// This node's current RPC address.
    address: String,
    /// Old and new addresses of nodes whose address change may not be committed yet, for lack of a leader.
    moved: RefCell<BTreeMap<NodeId, (String, String)>>,
    /// Set once the clock is initialized.
    cores: OnceCell<Cores>,
}

impl CatalogueCalls {
    pub fn new(meta: MetaStore, nodes: Rc<dyn Nodes>, runtime: Runtime, address: String) -> Self {
        Self { meta, nodes, runtime, address, moved: RefCell::default(), cores: OnceCell::new() }
    }

    /// Starts returning this node's timestamp to peers that are starting.
    pub(crate) fn tell_clock_of(&self, cores: &Cores) {
        let _ = self.cores.set(cores.clone());
    }

    /// Handles a metadata RPC. Responds with "unsupported" to any other method.
    pub async fn serve(&self, from: NodeId, call: Call, body: Vec<u8>, answer: &mut dyn Answer) {
        let bytes = match call {
            Call::Raft => self.meta.answer(from, Asked::Messages, body),
            Call::Propose => self.meta.answer(from, Asked::Propose, body),
            Call::Catalogue => self.meta.answer(from, Asked::Index, body),
            Call::Join => match binary::whole(&body) {
                Ok(request) => binary::bytes_of(&self.join(request).await),
                Err(_) => return answer.unsupported(),
            },
            Call::Clock => match clock_sync::serve(self.cores.get(), &body) {
                Some(bytes) => bytes,
                None => return answer.unsupported(),
            },
            Call::Reached => match apply_barrier::serve(self.cores.get(), &body).await {
                Some(bytes) => bytes,
                None => return answer.unsupported(),
            },
            _ => return answer.unsupported(),
        };
        // The caller may have disconnected.
        let _ = answer.send(bytes).await;
    }

    async fn join(&self, request: JoinRequest) -> JoinAnswer {
        let data = self.meta.current();
        if request.cluster != 0 && request.cluster != data.cluster_id {
            return JoinAnswer::Refused(FOREIGN_DATA.to_owned());
        }
        let JoinRequest { node, token, member, version, .. } = request;
        let known = data.members.iter().find(|info| info.token == token).map(|info| info.node);
        let address = node.tcp_address.clone();
        let command = Command::Join { node, token, member, version };
        let id = match known {
            Some(id) => {
                // Do not wait for the commit, because the returning member may be needed to elect a leader.
                let meta = self.meta.clone();
                self.runtime.spawn(Priority::Control, async move {
                    meta.propose(command).await;
                });
                id
            }
            None => match self.meta.propose(command).await.outcome {
                Ok(outcome) => NodeId(outcome.id),
                Err(error @ MetaError::Unavailable(_)) => return JoinAnswer::Later(error.to_string()),
                Err(error) => return JoinAnswer::Refused(error.to_string()),
            },
        };
        let before = data.node(id).map(|node| node.tcp_address.clone()).unwrap_or_default();
        self.moved.borrow_mut().insert(id, (before, address));
        let present = self.present();
        self.nodes.follow(self.nodes.this(), &present);
        JoinAnswer::Joined(Joined { cluster: present.cluster_id, node: id, nodes: present.nodes })
    }

    /// Adopts the node addresses from another member's join response.
    pub fn heard(&self, joined: &Joined) {
        let data = self.meta.current();
        for node in joined.nodes.iter().filter(|node| node.id != self.nodes.this()) {
            let before = data.node(node.id).map(|known| &known.tcp_address);
            if let Some(before) = before.filter(|before| **before != node.tcp_address) {
                self.moved.borrow_mut().insert(node.id, (before.clone(), node.tcp_address.clone()));
            }
        }
        self.nodes.follow(self.nodes.this(), &self.present());
    }

    /// Returns the cluster metadata with uncommitted address changes applied. This core's connections use it.
    pub fn present(&self) -> Data {
        let mut data = Data::clone(&self.meta.current());
        for node in &mut data.nodes {
            if node.id == self.nodes.this() {
                node.tcp_address.clone_from(&self.address);
            } else if let Some((before, now)) = self.moved.borrow().get(&node.id)
                && node.tcp_address == *before
            {
                node.tcp_address.clone_from(now);
            }
        }
        data
    }
}
