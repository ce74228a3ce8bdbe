//! Raft replication of the cluster metadata. A single node uses the same code path as a cluster.
//!
//! [`MetaStore`] is the handle. The [`driver`] task owns the journal and the Raft library, which does no I/O.
//!
//! Each proposal has a unique id. The proposing node resends it to the leader as often as needed, and learns
//! the result when it applies the entry from its own log. Duplicate entries are ignored.

mod driver;
pub mod log;
mod members;
pub mod message;
mod proposals;
pub mod state_machine;

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use tidemark_engine::disk::Disk;
use tidemark_engine::journal::ReplayReport;
use tidemark_engine::model::{NodeId, ShardGroupId, ShardId, binary};
use tidemark_engine::{Error, Result};
use tidemark_runtime::{LocalFuture, Priority, Runtime};

use super::store::{Beginning, Store};
use super::{Command, Data, MetaError, Outcome};
use driver::{Driver, Input};

/// Delay between attempts to get the read index from the leader.
const ASK_AGAIN: Duration = Duration::from_millis(10);

/// Sends Raft RPCs to other nodes.
pub trait Link: 'static {
    /// Sends a request to [`MetaStore::handle_rpc`] on `node`. Returns `None` if no response arrives, in
    /// which case the request may still have been delivered.
    fn ask(&self, node: NodeId, asked: Asked, body: Vec<u8>) -> LocalFuture<Option<Vec<u8>>>;

    /// Implements [`MetaStore::wait_applied`]. The default returns immediately, for stores that have no cores
    /// to notify.
    fn spread(&self, _members: Vec<NodeId>, _index: u64, _known: u64) -> LocalFuture<()> {
        Box::pin(std::future::ready(()))
    }
}

/// The RPC methods between Raft members.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Asked {
    /// Delivers Raft messages. The empty response confirms delivery.
    Messages,
    /// Forwards a proposal to the leader. The empty response confirms delivery.
    Propose,
    /// Requests the leader's read index. The response is empty if the node cannot provide one.
    Index,
}

/// A transport that reaches no other node.
pub struct NoLink;

impl Link for NoLink {
    fn ask(&self, _: NodeId, _: Asked, _: Vec<u8>) -> LocalFuture<Option<Vec<u8>>> {
        Box::pin(std::future::ready(None))
    }
}

/// A metadata update to distribute to the cores.
pub struct Applied {
    pub data: Arc<Data>,
    /// Shards that this update dropped.
    pub dropped_shards: Vec<(ShardGroupId, ShardId)>,
}

/// The result of a proposed command.
#[derive(Debug, Clone, PartialEq)]
pub struct Decision {
    pub outcome: std::result::Result<Outcome, MetaError>,
    /// Index of the state after the command. A reader at this index sees the command's effect, or the cause
    /// of its error.
    pub index: u64,
}

impl Decision {
    /// Builds the result for a command that is not known to have been committed.
    fn unavailable(reason: impl ToString) -> Self {
        Self { outcome: Err(MetaError::Unavailable(reason.to_string())), index: 0 }
    }
}

/// The current leader, as far as this node knows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Leader {
    Unknown,
    This,
    Other(NodeId),
}

/// A handle to this node's meta store. It lives on core 0 and is cheap to clone. The driver stops when the
/// last handle is dropped.
#[derive(Clone)]
pub struct MetaStore {
    shared: Rc<Shared>,
    inbox: flume::Sender<Input>,
    applied: flume::Receiver<Applied>,
}

/// State that the driver shares with the handles.
struct Shared {
    data: RefCell<Arc<Data>>,
    leader: Cell<Leader>,
    /// Whether this is the only node in the cluster.
    is_alone: Cell<bool>,
    /// See [`MetaStore::voters`].
    voters: Cell<usize>,
    /// Set while committed entries wait to be applied here. Other nodes may have applied them already.
    is_applying: Cell<bool>,
    refusal: RefCell<Option<Error>>,
    member: u64,
    link: Rc<dyn Link>,
    runtime: Runtime,
}

impl MetaStore {
    /// Replays the journal in `dir` and starts the driver.
    pub async fn open<D: Disk>(
        disk: D,
        folder: &str,
        beginning: Beginning,
        link: Rc<dyn Link>,
        runtime: &Runtime,
    ) -> Result<(Self, ReplayReport)> {
        let member = runtime.random() | 1;
        let (store, state, log, report) = Store::open(disk, folder, member, beginning).await?;
        let shared = Rc::new(Shared {
            data: RefCell::new(Arc::clone(&state.catalogue.data)),
            leader: Cell::new(Leader::Unknown),
            is_alone: Cell::new(false),
            voters: Cell::new(0),
            is_applying: Cell::new(false),
            refusal: RefCell::default(),
            member: state.member,
            link,
            runtime: runtime.clone(),
        });
        let (inbox, heard) = flume::unbounded();
        let (tell, applied) = flume::unbounded();
        let driver = Driver::new(store, state, log, Rc::clone(&shared), heard, tell)?;
        // Discard the updates from replay, because callers start from the current state.
        drop(applied.drain());
        runtime.spawn(Priority::Control, driver.run());
        Ok((Self { shared, inbox, applied }, report))
    }

    /// Returns the current metadata.
    pub fn current(&self) -> Arc<Data> {
        self.shared.data.borrow().clone()
    }

    /// Returns a receiver of all later metadata updates, in order.
    pub fn applied(&self) -> flume::Receiver<Applied> {
        self.applied.clone()
    }

    /// Returns this node's Raft member id. The id is never reused if the meta directory is lost.
    pub fn member(&self) -> u64 {
        self.shared.member
    }

    pub fn leader(&self) -> Leader {
        self.shared.leader.get()
    }

    /// Returns the leader's node id. A single node counts as the leader, although it only campaigns when it
    /// has a proposal.
    pub fn leading_node(&self, this: NodeId) -> Option<NodeId> {
        match self.leader() {
            _ if self.is_alone() => Some(this),
            Leader::This => Some(this),
            Leader::Other(node) => Some(node),
            Leader::Unknown => None,
        }
    }

    /// Returns whether this is the only node in the cluster.
    pub fn is_alone(&self) -> bool {
        self.shared.is_alone.get()
    }

    /// Returns the number of Raft voters in the configuration that this node has applied. During a
    /// membership change, only members that vote both before and after it are counted.
    pub fn voters(&self) -> usize {
        self.shared.voters.get()
    }

    /// Proposes a command through the current leader and waits until this node has applied it.
    pub async fn propose(&self, command: Command) -> Decision {
        let (answer, answered) = flume::bounded(1);
        let _ = self.inbox.send(Input::Propose { command, answer });
        // The driver always replies unless it has stopped.
        answered.recv_async().await.unwrap_or_else(|_| Decision::unavailable("closed"))
    }

    /// Waits briefly until the other nodes have applied `index`. They are known to have applied `known`
    /// already.
    pub async fn spread(&self, index: u64, known: u64) {
        let members = self.current().nodes.iter().map(|node| node.id).collect();
        self.shared.link.spread(members, index, known).await;
    }

    /// Returns the index of the leader's current state, or `None` if no leader responds within `timeout`.
    pub async fn present_index(&self, time: Duration) -> Option<u64> {
        let shared = &self.shared;
        if self.is_alone() {
            return Some(self.current().index);
        }
        let asked = async {
            loop {
                match self.leader() {
                    Leader::This => {
                        if let Some(index) = self.decided_index() {
                            return index;
                        }
                    }
                    Leader::Other(node) => {
                        let answer = shared.link.ask(node, Asked::Index, Vec::new()).await;
                        if let Some(Ok(index)) = answer.map(|bytes| binary::whole(&bytes)) {
                            return index;
                        }
                    }
                    Leader::Unknown => {}
                }
                shared.runtime.sleep(ASK_AGAIN).await;
            }
        };
        shared.runtime.timeout(time, asked).await
    }

    /// Returns an index that covers every acknowledged command. Returns `None` if this node is not the leader
    /// or is still applying entries, in which case the caller retries.
    fn decided_index(&self) -> Option<u64> {
        let has_all = self.leader() == Leader::This && !self.shared.is_applying.get();
        has_all.then(|| self.current().index)
    }

    /// Handles an RPC from another member and returns the response body.
    pub fn answer(&self, from: NodeId, asked: Asked, body: Vec<u8>) -> Vec<u8> {
        match asked {
            Asked::Messages => {
                if let Ok(messages) = binary::whole(&body) {
                    let _ = self.inbox.send(Input::Messages { from, messages });
                }
                Vec::new()
            }
            Asked::Propose => {
                let _ = self.inbox.send(Input::Forwarded(body));
                Vec::new()
            }
            Asked::Index => self.decided_index().map_or(Vec::new(), |index| binary::bytes_of(&index)),
        }
    }

    /// Returns the error that stopped this node from taking part in Raft, if any.
    pub fn refusal(&self) -> Option<Error> {
        self.shared.refusal.borrow().clone()
    }

    /// Transfers leadership if this node is the leader, then stops the driver.
    pub async fn close(&self) -> Result<()> {
        let (done, closed) = flume::bounded(1);
        let _ = self.inbox.send(Input::Stop(done));
        closed.recv_async().await.unwrap_or(Ok(()))
    }
}

#[cfg(all(test, feature = "sim"))]
mod tests;
