//! The catalogue's consensus on one node: one voter or many, the same path.
//!
//! [`MetaStore`] is the handle. A task of its own, the [`driver`], holds the Raft library, which does no I/O, and the journal.
//!
//! A proposal is known by its id, not by where it was taken: the node that asks sends it to the leader, again and again if
//! need be, and has its answer when the entry comes back to it in the log. An entry that comes twice does nothing twice.

pub mod catalogue;
mod driver;
pub mod log;
mod members;
pub mod message;
mod proposals;

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use tidemark_engine::disk::Disk;
use tidemark_engine::journal::ReplayReport;
use tidemark_engine::model::coded;
use tidemark_engine::model::{NodeId, ShardGroupId, ShardId};
use tidemark_engine::{Error, Result};

use super::store::{Beginning, Store};
use super::{Command, Data, MetaError, Outcome};
use crate::runtime::{LocalFuture, Priority, Runtime};
use driver::{Driver, Input};

/// Until a leader is asked again.
const ASK_AGAIN: Duration = Duration::from_millis(10);

/// The way to the other members.
pub trait Link: 'static {
    /// Has a node's [`MetaStore::answer`] answer. `None`: no answer came; it may have heard the question all the same.
    fn ask(&self, node: NodeId, asked: Asked, body: Vec<u8>) -> LocalFuture<Option<Vec<u8>>>;

    /// See [`MetaStore::spread`]. Catalogues without cores have nothing to wait for.
    fn spread(&self, _members: Vec<NodeId>, _index: u64, _known: u64) -> LocalFuture<()> {
        Box::pin(std::future::ready(()))
    }
}

/// What members ask of each other.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Asked {
    /// Messages of the consensus. The empty answer says that they arrived.
    Messages,
    /// A proposal for the leader; the same.
    Propose,
    /// The index of the leader's state; empty from who does not lead.
    Index,
}

/// Nobody else is there.
pub struct NoLink;

impl Link for NoLink {
    fn ask(&self, _: NodeId, _: Asked, _: Vec<u8>) -> LocalFuture<Option<Vec<u8>>> {
        Box::pin(std::future::ready(None))
    }
}

/// A newer state, for the cores.
pub struct Applied {
    pub data: Arc<Data>,
    /// Shards that are gone with it.
    pub dropped_shards: Vec<(ShardGroupId, ShardId)>,
}

/// A command's answer.
#[derive(Debug, Clone, PartialEq)]
pub struct Decision {
    pub outcome: std::result::Result<Outcome, MetaError>,
    /// Of the state it was decided in: whoever has this one sees why.
    pub index: u64,
}

impl Decision {
    /// Nothing was decided, as far as is known.
    fn unavailable(reason: impl ToString) -> Self {
        Self { outcome: Err(MetaError::Unavailable(reason.to_string())), index: 0 }
    }
}

/// Who decides, as far as is known here.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Leader {
    Unknown,
    This,
    Other(NodeId),
}

/// The catalogue of this node, on core 0; cheap to clone there. The driver ends with the last of them.
#[derive(Clone)]
pub struct MetaStore {
    shared: Rc<Shared>,
    inbox: flume::Sender<Input>,
    applied: flume::Receiver<Applied>,
}

/// What the driver lets others see.
struct Shared {
    data: RefCell<Arc<Data>>,
    leader: Cell<Leader>,
    /// No other node belongs to the cluster.
    is_alone: Cell<bool>,
    /// See [`MetaStore::voters`].
    voters: Cell<usize>,
    /// Others may know already what this one has still to apply.
    is_applying: Cell<bool>,
    refusal: RefCell<Option<Error>>,
    member: u64,
    link: Rc<dyn Link>,
    runtime: Runtime,
}

impl MetaStore {
    /// Reads the journal in `folder` and goes on from there.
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
        // What it has applied by now is where everybody begins.
        drop(applied.drain());
        runtime.spawn(Priority::Control, driver.run());
        Ok((Self { shared, inbox, applied }, report))
    }

    /// The state now.
    pub fn current(&self) -> Arc<Data> {
        self.shared.data.borrow().clone()
    }

    /// Every newer state, in order.
    pub fn applied(&self) -> flume::Receiver<Applied> {
        self.applied.clone()
    }

    /// This node's number among the members; gone for ever with its folder.
    pub fn member(&self) -> u64 {
        self.shared.member
    }

    pub fn leader(&self) -> Leader {
        self.shared.leader.get()
    }

    /// The node that leads. One that is alone does, though it takes the lead only when there is something to decide.
    pub fn leading_node(&self, this: NodeId) -> Option<NodeId> {
        match self.leader() {
            _ if self.is_alone() => Some(this),
            Leader::This => Some(this),
            Leader::Other(node) => Some(node),
            Leader::Unknown => None,
        }
    }

    /// Whether this node is the whole cluster.
    pub fn is_alone(&self) -> bool {
        self.shared.is_alone.get()
    }

    /// Returns the number of Raft voters in the configuration that this node has applied. During a
    /// membership change, only members that vote both before and after it are counted.
    pub fn voters(&self) -> usize {
        self.shared.voters.get()
    }

    /// Has the leader, whoever it is, decide a command. The answer comes when this node has applied it.
    pub async fn propose(&self, command: Command) -> Decision {
        let (answer, answered) = flume::bounded(1);
        let _ = self.inbox.send(Input::Propose { command, answer });
        // The driver answers in any case, unless it has ended.
        answered.recv_async().await.unwrap_or_else(|_| Decision::unavailable("closed"))
    }

    /// Waits, for a moment at most, until the other nodes serve by the state with this index. They are `known` to have another one.
    pub async fn spread(&self, index: u64, known: u64) {
        let members = self.current().nodes.iter().map(|node| node.id).collect();
        self.shared.link.spread(members, index, known).await;
    }

    /// The index of the state the leader has now; `None`: no leader says so in time.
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
                        if let Some(Ok(index)) = answer.map(|bytes| coded::whole(&bytes)) {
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

    /// On the leader: of a state that has all that anybody was told of. `None`: it must be asked again.
    fn decided_index(&self) -> Option<u64> {
        let has_all = self.leader() == Leader::This && !self.shared.is_applying.get();
        has_all.then(|| self.current().index)
    }

    /// Answers another member.
    pub fn answer(&self, from: NodeId, asked: Asked, body: Vec<u8>) -> Vec<u8> {
        match asked {
            Asked::Messages => {
                if let Ok(messages) = coded::whole(&body) {
                    let _ = self.inbox.send(Input::Messages { from, messages });
                }
                Vec::new()
            }
            Asked::Propose => {
                let _ = self.inbox.send(Input::Forwarded(body));
                Vec::new()
            }
            Asked::Index => self.decided_index().map_or(Vec::new(), |index| coded::bytes_of(&index)),
        }
    }

    /// Why nothing is decided here any more, if so.
    pub fn refusal(&self) -> Option<Error> {
        self.shared.refusal.borrow().clone()
    }

    /// Lets another node lead, and ends.
    pub async fn close(&self) -> Result<()> {
        let (done, closed) = flume::bounded(1);
        let _ = self.inbox.send(Input::Stop(done));
        closed.recv_async().await.unwrap_or(Ok(()))
    }
}

#[cfg(all(test, feature = "sim"))]
mod tests;
