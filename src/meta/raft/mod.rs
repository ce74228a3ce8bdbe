//! Raft replication of the cluster metadata. A single node uses the same code path as a cluster.
//!
//! [`MetaStore`] is the handle. The [`driver`] task owns the journal and the Raft library, which does no I/O.
//!
//! Each proposal has a unique id. The proposing node resends it to the leader as often as needed, and learns
//! the result when it applies the entry from its own log. Duplicate entries are ignored.

mod config;
mod driver;
mod leases;
pub(crate) mod log;
mod members;
pub mod message;
mod proposals;
mod reads;
mod recovery;
mod rollback;
mod settle;
mod slow_disk;
mod snapshot_transfer;
pub(crate) mod state_machine;
mod status;
mod survey;
mod transport;

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use ::raft::eraftpb::ConfState;
use tidemark_engine::data::{NodeId, ShardGroupId, ShardId, binary};
use tidemark_engine::disk::Disk;
use tidemark_engine::journal::ReplayReport;
use tidemark_engine::task::notify::Signal;
use tidemark_engine::{Error, Result};
use tidemark_runtime::{Priority, Runtime};

use super::apply::placement;
use super::lease::Grants;
use super::store::{StartMode, Store};
use super::{ClusterMeta, Command, Feature, MetaError, Outcome};
use driver::{Driver, Input};
pub use proposals::PROPOSAL_TIMEOUT;
use recovery::Recovery;
use snapshot_transfer::{Assembler, Received};
pub use status::RaftStatus;
pub use transport::{NoTransport, RaftRpc, RaftTransport};

/// Delay between attempts to get the read index from the leader.
const RETRY_INTERVAL: Duration = Duration::from_millis(10);

/// How long the leader waits for a majority to confirm it. It is shorter than the caller's RPC timeout.
const CONFIRM_TIMEOUT: Duration = Duration::from_millis(750);

/// How often shards are placed again because the nodes or the retention policy changed in the meantime.
const REPLANS_MAX: usize = 8;

/// A metadata update to distribute to the cores.
pub struct MetaUpdate {
    pub meta: Arc<ClusterMeta>,
    /// Shards that this update dropped.
    pub dropped_shards: Vec<(ShardGroupId, ShardId)>,
}

/// The result of a proposed command.
#[derive(Debug, Clone, PartialEq)]
pub struct ProposalResult {
    pub outcome: std::result::Result<Outcome, MetaError>,
    /// Index of the state after the command. A reader at this index sees the command's effect, or the cause
    /// of its error.
    pub index: u64,
}

impl ProposalResult {
    /// Builds the result for a command that is not known to have been committed.
    fn unavailable(reason: impl ToString) -> Self {
        Self { outcome: Err(MetaError::Unavailable(reason.to_string())), index: 0 }
    }
}

/// The current leader, as far as this node knows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Leader {
    Unknown,
    Local,
    Remote(NodeId),
}

/// A handle to this node's meta store. It lives on core 0 and is cheap to clone. The driver stops when the
/// last handle is dropped.
#[derive(Clone)]
pub struct MetaStore {
    shared: Rc<Shared>,
    inbox: flume::Sender<Input>,
    updates: flume::Receiver<MetaUpdate>,
}

/// State that the driver shares with the handles.
struct Shared {
    meta: RefCell<Arc<ClusterMeta>>,
    leader: Cell<Leader>,
    /// Whether this is the only node in the cluster.
    is_single_node: Cell<bool>,
    /// See [`MetaStore::voters`].
    voters: Cell<usize>,
    /// The Raft configuration that this node has applied.
    configuration: RefCell<ConfState>,
    fatal_error: RefCell<Option<Error>>,
    /// Raised when `fatal_error` is set.
    failed: Signal,
    grants: RefCell<Grants>,
    /// The last forced removal whose node is known to have lost its lease.
    outwaited_removal: Cell<u64>,
    /// Has one reference for each placement that is being proposed, besides this one.
    placements: Rc<()>,
    /// See [`MetaStore::set_used_ids`].
    used_ids: Cell<(ShardGroupId, ShardId)>,
    member: Cell<u64>,
    incarnation: u64,
    /// The only nodes with which this node holds elections, or `None` for all.
    electorate: RefCell<Option<Vec<NodeId>>>,
    /// See [`MetaStore::set_starting`].
    is_starting: Cell<bool>,
    /// Keeps an only voter from electing itself. See [`MetaStore::is_only_voter_behind_peer`].
    awaits_peer: Cell<bool>,
    recovery: Cell<Option<Recovery>>,
    rollbacks: Cell<u64>,
    assembler: RefCell<Assembler>,
    /// See [`MetaStore::last_transfer_ns`].
    last_transfer_ns: Cell<Option<u64>>,
    transport: Rc<dyn RaftTransport>,
    runtime: Runtime,
}

impl MetaStore {
    /// Replays the journal in `dir` and starts the driver.
    pub async fn open<D: Disk>(
        disk: D,
        dir: &str,
        mode: StartMode,
        transport: Rc<dyn RaftTransport>,
        runtime: &Runtime,
    ) -> Result<(Self, ReplayReport)> {
        let member = runtime.random() | 1;
        let (store, state, log, report) = Store::open(disk, dir, member, mode).await?;
        let shared = Rc::new(Shared {
            meta: RefCell::new(Arc::clone(&state.state_machine.meta)),
            leader: Cell::new(Leader::Unknown),
            is_single_node: Cell::new(false),
            voters: Cell::new(0),
            configuration: RefCell::default(),
            fatal_error: RefCell::default(),
            failed: Signal::new(),
            grants: RefCell::new(Grants::new(runtime.monotonic_ns())),
            outwaited_removal: Cell::new(0),
            placements: Rc::default(),
            used_ids: Cell::default(),
            member: Cell::new(state.raft_id),
            // The member id is stored only if the journal is new, and may then equal the incarnation.
            incarnation: member,
            electorate: RefCell::default(),
            is_starting: Cell::new(false),
            awaits_peer: Cell::new(false),
            recovery: Cell::new(None),
            rollbacks: Cell::new(0),
            assembler: RefCell::new(Assembler::new(transport.snapshot_bytes_max())),
            last_transfer_ns: Cell::new(None),
            transport,
            runtime: runtime.clone(),
        });
        let (inbox, inputs) = flume::unbounded();
        let (update_sender, updates) = flume::unbounded();
        let driver = Driver::new(store, state, log, Rc::clone(&shared), inputs, update_sender)?;
        // Discard the updates from replay, because callers start from the current state.
        drop(updates.drain());
        runtime.spawn(Priority::Control, driver.run());
        Ok((Self { shared, inbox, updates }, report))
    }

    /// Returns the current metadata.
    pub fn current(&self) -> Arc<ClusterMeta> {
        self.shared.meta.borrow().clone()
    }

    /// Returns a receiver of all later metadata updates, in order.
    pub fn updates(&self) -> flume::Receiver<MetaUpdate> {
        self.updates.clone()
    }

    /// Returns this node's Raft member id. It changes if the meta directory is lost or rolled back.
    pub fn member(&self) -> u64 {
        self.shared.member.get()
    }

    /// Returns the random id of this process. It is never 0.
    pub fn incarnation(&self) -> u64 {
        self.shared.incarnation
    }

    /// Ignores the votes and vote requests of all nodes but `electorate`, or of none if that is `None`. A
    /// restarted node first asks each peer whether it knows of a later run, whose votes would be forgotten.
    pub fn restrict_elections(&self, electorate: Option<Vec<NodeId>>) {
        *self.shared.electorate.borrow_mut() = electorate;
    }

    /// While set, an only voter does not elect itself. A restarted node first asks its peers whether it was
    /// rolled back, because a new term would fork its log from theirs.
    pub fn set_starting(&self, is_starting: bool) {
        self.shared.is_starting.set(is_starting);
    }

    /// Stops acting as `member` because its log was rolled back, unless that is known already. The node must
    /// then register its [`successor`](Self::successor).
    pub async fn report_rollback(&self, member: u64) {
        self.request(|reply| Input::RolledBack { member, reply }).await;
    }

    /// Returns the member id that replaces a rolled-back one once it is registered.
    pub fn successor(&self) -> Option<u64> {
        match self.shared.recovery.get()? {
            Recovery::Abstaining { successor, .. } => Some(successor),
            Recovery::Resumed { .. } => None,
        }
    }

    /// Returns whether this node was rolled back and has not heard from a leader since.
    pub fn is_recovering(&self) -> bool {
        self.shared.recovery.get().is_some()
    }

    /// Returns how many rollbacks this process has detected.
    pub fn rollbacks(&self) -> u64 {
        self.shared.rollbacks.get()
    }

    /// Returns the monotonic time at which a large part of the log or of a snapshot last arrived.
    pub fn last_transfer_ns(&self) -> Option<u64> {
        self.shared.last_transfer_ns.get()
    }

    pub fn leader(&self) -> Leader {
        self.shared.leader.get()
    }

    /// Returns the leader's node id. A single node counts as the leader, although it only campaigns when it
    /// has a proposal.
    pub fn leader_node(&self, local: NodeId) -> Option<NodeId> {
        match self.leader() {
            _ if self.is_single_node() => Some(local),
            Leader::Local => Some(local),
            Leader::Remote(node) => Some(node),
            Leader::Unknown => None,
        }
    }

    /// Returns whether this is the only node in the cluster.
    pub fn is_single_node(&self) -> bool {
        self.shared.is_single_node.get()
    }

    /// Returns the number of Raft voters in the configuration that this node has applied. During a
    /// membership change, only members that vote both before and after it are counted. Replaced member
    /// ids are not.
    pub fn voters(&self) -> usize {
        self.shared.voters.get()
    }

    /// Proposes a command through the current leader and waits until this node has applied it. A command
    /// that places shards is planned here, and logged with its result.
    pub async fn propose(&self, command: Command) -> ProposalResult {
        if command.feature_level() > self.current().feature_level {
            return ProposalResult { outcome: Err(MetaError::UpgradeIncomplete), index: 0 };
        }
        if command.allocates_shard_ids(&self.current())
            && let Err(failure) = self.ensure_unused_ids().await
        {
            return failure;
        }
        for _ in 0..=REPLANS_MAX {
            let groups_ahead = Rc::strong_count(&self.shared.placements) as u64 - 1;
            let Some(planned) = placement::plan(&self.current(), &command, groups_ahead) else {
                return self.commit(command).await;
            };
            let _placement = Rc::clone(&self.shared.placements);
            let result = self.commit(planned).await;
            if result.outcome != Err(MetaError::Conflict) {
                return result;
            }
        }
        ProposalResult::unavailable(MetaError::Conflict)
    }

    /// Sets the last ids that this node has seen in use. Its metadata may lack them because it lags, or
    /// because it was restored. [`Self::propose`] has them skipped before it creates a shard.
    pub fn set_used_ids(&self, group: ShardGroupId, shard: ShardId) {
        self.shared.used_ids.set((group, shard));
    }

    /// Returns whether the metadata has yet to allocate one of the [used ids](Self::set_used_ids).
    pub fn lacks_used_ids(&self) -> bool {
        let ((group, shard), meta) = (self.shared.used_ids.get(), self.current());
        group.0 > meta.last_shard_group_id || shard.0 > meta.last_shard_id
    }

    /// Proposes to skip the [used ids](Self::set_used_ids). That has no effect if the node only lags.
    pub async fn skip_used_ids(&self) -> ProposalResult {
        let (group, shard) = self.shared.used_ids.get();
        if !self.current().supports(Feature::SkippedIds) {
            return ProposalResult::unavailable(
                "the metadata is older than the data directory, so new shards could take over the files of \
                 forgotten ones: mount the current meta.dir, or start all nodes with this release",
            );
        }
        self.commit(Command::SkipIds { group, shard }).await
    }

    /// Succeeds once the next ids are none of the [used ones](Self::set_used_ids). A used group id without a
    /// used shard id has no points to protect, so it is skipped only if the feature level allows that.
    async fn ensure_unused_ids(&self) -> std::result::Result<(), ProposalResult> {
        let check = |result: ProposalResult| if result.outcome.is_ok() { Ok(()) } else { Err(result) };
        if self.lacks_used_ids() && !self.current().supports(Feature::SkippedIds) {
            // Even if the level cannot rise yet, this brings a lagging node up to date.
            let level = self.current().supported_feature_level();
            check(self.commit(Command::RaiseFeatureLevel { level }).await)?;
        }
        let ((_, shard), meta) = (self.shared.used_ids.get(), self.current());
        match shard.0 > meta.last_shard_id || self.lacks_used_ids() && meta.supports(Feature::SkippedIds) {
            true => check(self.skip_used_ids().await),
            false => Ok(()),
        }
    }

    async fn commit(&self, command: Command) -> ProposalResult {
        let result = self.request(|reply| Input::Propose { command, reply }).await;
        // The driver always replies unless it has stopped.
        result.unwrap_or_else(|| ProposalResult::unavailable("closed"))
    }

    /// Sends a request to the driver. Returns its reply, or `None` if it drops the request.
    async fn request<T>(&self, input: impl FnOnce(flume::Sender<T>) -> Input) -> Option<T> {
        let (reply, result) = flume::bounded(1);
        let _ = self.inbox.send(input(reply));
        result.recv_async().await.ok()
    }

    /// Waits briefly until the other nodes have applied `index`. `applied_index` is an earlier index that all
    /// reachable nodes are known to have applied.
    pub async fn wait_applied(&self, index: u64, applied_index: u64) {
        let members = self.current().nodes.iter().map(|node| node.id).collect();
        self.shared.transport.wait_applied(members, index, applied_index).await;
    }

    /// Returns an index that covers every command that was committed before the call, or `None` if no leader
    /// is confirmed by a majority within `timeout`.
    pub async fn read_index(&self, timeout: Duration) -> Option<u64> {
        let shared = &self.shared;
        if self.is_single_node() {
            return Some(self.current().index);
        }
        let request = async {
            loop {
                match self.leader() {
                    Leader::Local => {
                        if let Some(index) = self.local_read_index().await {
                            return index;
                        }
                    }
                    Leader::Remote(node) => {
                        let response = shared.transport.call(node, RaftRpc::ReadIndex, Vec::new()).await;
                        if let Some(Ok(index)) = response.map(|bytes| binary::decode_prefix(&bytes)) {
                            return index;
                        }
                    }
                    Leader::Unknown => {}
                }
                shared.runtime.sleep(RETRY_INTERVAL).await;
            }
        };
        shared.runtime.timeout(timeout, request).await
    }

    /// Returns an index that covers every command that this node had proposed, or that the leader had
    /// received, before the call. Returns `None` if that takes longer than `timeout`, or if the leader is
    /// unknown or runs 0.2.0.
    pub async fn settled_index(&self, timeout: Duration) -> Option<u64> {
        let settled = async {
            self.request(Input::Settle).await?;
            match self.leader() {
                _ if self.is_single_node() => Some(self.current().index),
                Leader::Remote(node) => {
                    let call =
                        self.shared.transport.call(node, RaftRpc::ReadIndex, settle::SETTLE_REQUEST.to_vec());
                    let (index, is_settled): (u64, bool) = binary::decode_prefix(&call.await?).ok()?;
                    is_settled.then_some(index)
                }
                Leader::Local | Leader::Unknown => self.local_read_index().await,
            }
        };
        self.shared.runtime.timeout(timeout, settled).await?
    }

    /// Returns the leader's response to a request for a settled index. 0.2.0 omits the flag.
    async fn serve_settled_index(&self) -> Option<Vec<u8>> {
        self.shared.runtime.timeout(CONFIRM_TIMEOUT, self.request(Input::Settle)).await??;
        Some(binary::encode(&(self.local_read_index().await?, true)))
    }

    /// Returns the read index if this node is the leader and a majority confirms it in time.
    async fn local_read_index(&self) -> Option<u64> {
        if self.leader() != Leader::Local {
            return None;
        }
        self.shared.runtime.timeout(CONFIRM_TIMEOUT, self.request(Input::ReadIndex)).await?
    }

    /// Handles an RPC from another member and returns the response body.
    pub async fn handle_rpc(&self, from: NodeId, rpc: RaftRpc, body: Vec<u8>) -> Vec<u8> {
        if rpc != RaftRpc::Propose && rpc.is_bulk(body.len()) && self.fatal_error().is_none() {
            self.shared.last_transfer_ns.set(Some(self.shared.runtime.monotonic_ns()));
        }
        match rpc {
            RaftRpc::Messages => {
                if let Ok(messages) = binary::decode_prefix(&body) {
                    let _ = self.inbox.send(Input::Messages { from, messages });
                }
                Vec::new()
            }
            RaftRpc::SnapshotPiece => binary::encode(&self.receive_piece(from, &body)),
            RaftRpc::Propose => {
                let _ = self.inbox.send(Input::Forwarded(body));
                Vec::new()
            }
            RaftRpc::Lease => match binary::decode_prefix(&body) {
                Ok(applied) => {
                    binary::encode(&(self.grant_lease(from, applied).await, self.shared.transport.clock()))
                }
                Err(_) => Vec::new(),
            },
            RaftRpc::LeaseReport => binary::encode(&self.lease_report()),
            RaftRpc::Survey => {
                let Ok(last_applied) = binary::decode_prefix(&body) else { return Vec::new() };
                let status = self.request(|reply| Input::Survey { last_applied, reply }).await;
                status.map_or(Vec::new(), |status| binary::encode(&status))
            }
            RaftRpc::ReadIndex if body == settle::SETTLE_REQUEST => {
                self.serve_settled_index().await.unwrap_or_default()
            }
            RaftRpc::ReadIndex => {
                self.local_read_index().await.map_or(Vec::new(), |index| binary::encode(&index))
            }
        }
    }

    /// Returns whether the piece was accepted.
    fn receive_piece(&self, from: NodeId, body: &[u8]) -> bool {
        let is_follower = !self.is_single_node() && self.fatal_error().is_none();
        let Some(piece) = binary::decode_prefix(body).ok().filter(|_| is_follower) else { return false };
        match self.shared.assembler.borrow_mut().receive(&piece, self.shared.runtime.monotonic_ns()) {
            Received::Partial => true,
            Received::Complete(message, charge) => {
                self.inbox.send(Input::Snapshot { from, message, charge }).is_ok()
            }
            Received::Refused => false,
            Received::TooLarge(bytes) => {
                let _ = self.inbox.send(Input::OversizedSnapshot { bytes });
                false
            }
        }
    }

    /// Returns the error that stopped this node from taking part in Raft, if any.
    pub fn fatal_error(&self) -> Option<Error> {
        self.shared.fatal_error.borrow().clone()
    }

    /// Returns a future that completes with the [`fatal_error`](Self::fatal_error). It does not keep the
    /// driver running.
    pub fn failure(&self) -> impl Future<Output = Error> + use<> {
        let shared = Rc::clone(&self.shared);
        async move {
            shared.failed.until(|| shared.fatal_error.borrow().is_some()).await;
            shared.fatal_error.borrow().clone().unwrap_or(Error::Closed)
        }
    }

    /// Transfers leadership if this node is the leader. The transfer needs the successor's messages, so this
    /// node must still accept RPCs.
    pub async fn resign(&self) {
        self.request(Input::Resign).await;
    }

    /// [Resigns](Self::resign), then stops the driver.
    pub async fn close(&self) -> Result<()> {
        self.resign().await;
        self.request(Input::Stop).await.unwrap_or(Ok(()))
    }
}

#[cfg(all(test, feature = "sim"))]
mod tests;
