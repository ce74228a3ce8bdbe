//! The task that owns the Raft library and the journal. Each iteration has three steps:
//! 1. Receive proposals, messages from other members, and ticks.
//! 2. Persist new entries and the hard state in one journal record, then send the messages that depend on
//!    them.
//! 3. Apply committed entries, publish the new state to the cores, and reply to the proposers.
//!
//! New input waits in the inbox during steps 2 and 3. A single-node group needs no ticks, because its only
//! voter campaigns when it has a proposal.

mod appends;
mod apply;
mod election;
mod persist;

use std::rc::Rc;
use std::time::Duration;

use ::raft::eraftpb::{ConfState, MessageType};
use ::raft::{RawNode, SnapshotStatus, StateRole};
use futures_lite::future::or;
use hashbrown::HashMap;
use tidemark_engine::data::{NodeId, binary};
use tidemark_engine::disk::Disk;
use tidemark_engine::{Error, Result};
use tidemark_memory::Reservation;
use tidemark_runtime::Priority;

use super::config::{TICK, is_only_voter, new_raw_node};
use super::log::Log;
use super::message::decode_message;
use super::proposals::Proposals;
use super::reads::Reads;
use super::recovery::{Status, Survey};
use super::settle::SettleRequest;
use super::slow_disk::{ElectionBackoff, LeaderGrace};
use super::state_machine::{Proposal, StateMachine};
use super::{MetaUpdate, ProposalResult, RaftRpc, Shared};
use crate::Command;
use crate::store::{SnapshotState, Store};

/// A request to the driver.
pub(crate) enum Input {
    Propose {
        command: Command,
        reply: flume::Sender<ProposalResult>,
    },
    /// A proposal that another node forwarded to the leader.
    Forwarded(Vec<u8>),
    Messages {
        from: NodeId,
        messages: Vec<Vec<u8>>,
    },
    /// A snapshot message that has arrived in pieces.
    Snapshot {
        from: NodeId,
        message: Vec<u8>,
        charge: Reservation,
    },
    /// A leader has offered a snapshot that exceeds this node's memory.
    OversizedSnapshot {
        bytes: u64,
    },
    /// The driver's own transfer of appends has ended.
    TransferEnded {
        member: u64,
        is_delivered: bool,
    },
    /// Requests the read index. The sender is dropped if this node cannot provide one.
    ReadIndex(flume::Sender<u64>),
    /// See [`SettleRequest`]. The sender is dropped if the driver has failed.
    Settle(flume::Sender<()>),
    RolledBack {
        member: u64,
        reply: flume::Sender<()>,
    },
    Survey {
        last_applied: (u64, u64),
        reply: flume::Sender<Status>,
    },
    /// Requests a leadership transfer. The reply follows its end, whether or not it succeeded.
    Resign(flume::Sender<()>),
    Stop(flume::Sender<Result<()>>),
}

/// Reports whether a batch of messages was delivered.
struct DeliveryReport {
    member: u64,
    /// Whether the batch was a single snapshot message.
    is_snapshot: bool,
    is_delivered: bool,
}

/// An open transfer of appends.
struct Transfer {
    /// The index of its last entry.
    last_index: u64,
    /// Whether a later append has been dropped.
    has_dropped: bool,
}

/// The Raft driver. Each process has one, on core 0. A "member" is a Raft member id, which differs from the
/// node id.
pub(crate) struct Driver<D: Disk> {
    pub(super) raw_node: RawNode<Log>,
    pub(super) store: Store<D>,
    pub(super) state_machine: StateMachine,
    /// The configuration as of the last applied entry.
    pub(super) members: ConfState,
    /// Log index of the last applied entry.
    pub(super) applied: u64,
    pub(super) shared: Rc<Shared>,
    inbox: flume::Receiver<Input>,
    updates: flume::Sender<MetaUpdate>,
    /// A channel on which the tasks that send messages report back to the driver.
    deliveries: (flume::Sender<DeliveryReport>, flume::Receiver<DeliveryReport>),
    /// The open transfer of appends to each member.
    transfers: HashMap<u64, Transfer>,
    /// Unlike a delivery report, the end of a transfer wakes the driver.
    transfer_ends: (flume::Sender<Input>, flume::Receiver<Input>),
    proposals: Proposals,
    reads: Reads,
    settle_requests: Vec<SettleRequest>,
    /// The memory of the snapshots that the library has yet to hand back for installation.
    snapshot_charges: Vec<Reservation>,
    has_logged_oversized_snapshot: bool,
    /// The survey in progress, during the recovery from a rollback.
    pub(super) survey: Option<Survey>,
    /// Node ids learned from incoming messages, for members that the state machine does not list yet.
    routes: HashMap<u64, NodeId>,
    /// Monotonic time of the last message from each member.
    pub(super) last_contact_ns: HashMap<u64, u64>,
    last_tick_ns: u64,
    backoff: ElectionBackoff,
    leader_grace: LeaderGrace,
    pub(super) last_membership_check_ns: u64,
    /// The pending request to resign and the time it arrived.
    resignation: Option<(flume::Sender<()>, u64)>,
    stop_request: Option<flume::Sender<Result<()>>>,
}

fn nanos(time: Duration) -> u64 {
    time.as_nanos() as u64
}

impl<D: Disk> Driver<D> {
    /// Creates the driver and applies the entries that are known to be committed.
    pub(crate) fn new(
        store: Store<D>,
        state: SnapshotState,
        mut log: Log,
        shared: Rc<Shared>,
        inbox: flume::Receiver<Input>,
        updates: flume::Sender<MetaUpdate>,
    ) -> Result<Self> {
        log.hard_state.commit = state.known_commit_index(&log);
        let SnapshotState { raft_id: member, index, conf_state: members, state_machine, .. } = state;
        let now_ns = shared.runtime.monotonic_ns();
        let mut driver = Self {
            raw_node: new_raw_node(member, index, log)?,
            store,
            state_machine,
            members,
            applied: index,
            inbox,
            updates,
            deliveries: flume::unbounded(),
            transfers: HashMap::new(),
            transfer_ends: flume::unbounded(),
            proposals: Proposals::new(shared.runtime.random()),
            reads: Reads::default(),
            settle_requests: Vec::new(),
            snapshot_charges: Vec::new(),
            has_logged_oversized_snapshot: false,
            survey: None,
            routes: HashMap::new(),
            last_contact_ns: HashMap::new(),
            last_tick_ns: now_ns,
            backoff: ElectionBackoff::default(),
            leader_grace: LeaderGrace::default(),
            last_membership_check_ns: now_ns,
            resignation: None,
            stop_request: None,
            shared,
        };
        driver.randomize_election_timeout();
        if driver.raw_node.has_ready() {
            let mut ready = driver.raw_node.ready();
            let committed = ready.take_committed_entries();
            driver.raw_node.advance_append(ready);
            driver.apply(committed)?;
            driver.raw_node.advance_apply_to(driver.applied);
        }
        driver.publish_status();
        Ok(driver)
    }

    pub(crate) async fn run(mut self) {
        while self.receive().await {
            if !self.has_failed() {
                self.recover().await.unwrap_or_else(|error| self.handle_error(error));
            }
            self.tick();
            self.poll_resignation();
            self.send_proposals();
            self.reads.start_round(&mut self.raw_node);
            while !self.has_failed() && self.raw_node.has_ready() {
                if let Err(error) = self.process_ready_with_keepalive().await {
                    self.handle_error(error);
                }
                self.send_proposals();
            }
            self.snapshot_charges.clear();
            self.shared.assembler.borrow_mut().expire(self.now_ns());
            self.publish_status();
            let leader_term = self.is_leader().then_some(self.raw_node.raft.term);
            self.reads.reply(leader_term, self.applied, self.state_machine.meta.index);
            let last_index = self.raw_node.raft.raft_log.last_index();
            let have_ended = |sequence| self.proposals.have_ended(sequence);
            self.settle_requests.retain_mut(|it| it.poll(have_ended, last_index, self.applied));
            if let Some(reply) = self.stop_request.take() {
                let _ = reply.send(self.store.close().await);
                return;
            }
        }
    }

    /// Waits for input and handles it (step 1). Returns `false` once all handles have been dropped.
    async fn receive(&mut self) -> bool {
        let input = or(self.transfer_ends.1.recv_async(), self.inbox.recv_async());
        let first = match self.needs_ticks() {
            false => Some(input.await),
            true => {
                let is_idle = self.proposals.is_empty() && self.resignation.is_none();
                let due_ns = self.last_tick_ns + nanos(TICK) * if is_idle { self.idle_ticks() } else { 1 };
                let wait = Duration::from_nanos(due_ns.saturating_sub(self.now_ns()));
                self.shared.runtime.timeout(wait, input).await
            }
        };
        match first {
            Some(Err(_)) => return false,
            Some(Ok(input)) => self.handle_input(input),
            None => {}
        }
        while let Ok(input) = self.transfer_ends.1.try_recv().or_else(|_| self.inbox.try_recv()) {
            self.handle_input(input);
        }
        while let Ok(DeliveryReport { member, is_snapshot, is_delivered }) = self.deliveries.1.try_recv() {
            match (is_snapshot, is_delivered) {
                (true, true) => self.raw_node.report_snapshot(member, SnapshotStatus::Finish),
                (true, false) => self.raw_node.report_snapshot(member, SnapshotStatus::Failure),
                (false, true) => {}
                (false, false) => self.raw_node.report_unreachable(member),
            }
        }
        true
    }

    /// Returns whether this is the only node in the cluster.
    fn is_single_node(&self) -> bool {
        is_only_voter(&self.members, self.shared.member.get())
            && self.members.learners.is_empty()
            && self.state_machine.meta.members.len() <= 1
    }

    pub(super) fn has_failed(&self) -> bool {
        self.shared.fatal_error.borrow().is_some()
    }

    fn now_ns(&self) -> u64 {
        self.shared.runtime.monotonic_ns()
    }

    pub(super) fn is_leader(&self) -> bool {
        self.raw_node.raft.state == StateRole::Leader
    }

    fn handle_input(&mut self, input: Input) {
        match input {
            Input::Propose { reply, .. } if self.has_failed() => {
                let error = self.shared.fatal_error.borrow().clone().unwrap_or(Error::Closed);
                let _ = reply.send(ProposalResult::unavailable(error));
            }
            Input::Propose { command, reply } => {
                let now_ns = self.now_ns();
                self.proposals.add(command, reply, now_ns);
            }
            Input::Forwarded(proposal) => {
                self.campaign_if_only_voter();
                // If the proposal is dropped, its proposer retries it.
                if self.is_leader() && self.is_new_proposal(&proposal) {
                    let _ = self.raw_node.propose(Vec::new(), proposal);
                }
            }
            Input::Messages { from, messages } => messages.iter().for_each(|bytes| self.step(from, bytes)),
            Input::Snapshot { from, message, charge } => {
                self.step(from, &message);
                self.snapshot_charges.push(charge);
            }
            Input::OversizedSnapshot { bytes } => self.report_oversized_snapshot(bytes),
            Input::TransferEnded { member, is_delivered } => self.end_transfer(member, is_delivered),
            Input::ReadIndex(_) | Input::Settle(_) if self.has_failed() => {}
            Input::ReadIndex(reply) => self.reads.add(reply),
            Input::Settle(reply) => {
                self.settle_requests.push(SettleRequest::new(self.proposals.last_sequence(), reply))
            }
            Input::RolledBack { member, reply } => {
                if member == self.shared.member.get() && self.shared.recovery.get().is_none() {
                    self.abstain();
                }
                let _ = reply.send(());
            }
            Input::Survey { last_applied, reply } => _ = reply.send(self.status(last_applied)),
            Input::Resign(reply) => self.resignation = Some((reply, self.now_ns())),
            Input::Stop(reply) => self.stop_request = Some(reply),
        }
    }

    /// Fails the startup of a node without metadata. Any other node serves on, like one that is cut off.
    fn report_oversized_snapshot(&mut self, bytes: u64) {
        let error = Error::Invalid(format!(
            "the cluster metadata has {} MiB, but this node has memory for only {} MiB; raise [engine] \
             memory and restart it, or remove it with `tidemarkd cluster remove`",
            bytes.div_ceil(1 << 20),
            self.shared.transport.snapshot_bytes_max() >> 20
        ));
        if self.applied == 0 {
            self.halt(error);
        } else if !std::mem::replace(&mut self.has_logged_oversized_snapshot, true) {
            tracing::error!(%error, "this node cannot catch up with the leader");
        }
    }

    /// Returns whether `bytes` is a valid proposal that is not in the log yet. On a slow disk, the writes for
    /// resent proposals would cause further resends.
    fn is_new_proposal(&self, bytes: &[u8]) -> bool {
        let stored = self.raw_node.store().all_entries().iter().rev();
        let mut unapplied = stored
            .take_while(|entry| entry.index > self.applied)
            .chain(self.raw_node.raft.raft_log.unstable_entries());
        !unapplied.any(|entry| entry.data[..] == *bytes)
            && binary::decode_exact::<Proposal>(bytes)
                .is_ok_and(|proposal| self.state_machine.find_committed(proposal.id).is_none())
    }

    /// Decodes a message from another member and passes it to the Raft library.
    fn step(&mut self, from: NodeId, bytes: &[u8]) {
        let message = match decode_message(bytes, self.shared.member.get()) {
            Ok(message) => message,
            Err(malformed) => {
                self.check_admission(bytes);
                tracing::debug!(node = from.0, reason = malformed.0, "ignoring malformed Raft message");
                return;
            }
        };
        if self.has_failed() || !self.admit(from, &message) {
            return;
        }
        if message.get_msg_type() == MessageType::MsgTimeoutNow && !self.is_log_persisted() {
            return;
        }
        self.routes.insert(message.from, from);
        self.last_contact_ns.insert(message.from, self.now_ns());
        let sender = message.from;
        // An error only means that the message is stale.
        let _ = self.raw_node.step(message);
        if sender == self.raw_node.raft.leader_id && self.raw_node.raft.election_elapsed == 0 {
            // Discard the ticks that elapsed before this message from the leader.
            self.take_ticks();
        }
        self.randomize_election_timeout();
    }

    fn send_proposals(&mut self) {
        if self.proposals.is_empty() || self.has_failed() {
            return;
        }
        self.campaign_if_only_voter();
        let (term, is_leader, now_ns) = (self.raw_node.raft.term, self.is_leader(), self.now_ns());
        let (leader, shared, raw_node) = (self.leader_node(), &self.shared, &mut self.raw_node);
        self.proposals.send(term, is_leader, now_ns, |bytes, call_end| match leader {
            // This fails if too many entries are uncommitted or a leadership transfer is in progress.
            _ if is_leader => raw_node.propose(Vec::new(), bytes).is_ok(),
            None => false,
            Some(node) => {
                let response = shared.transport.call(node, RaftRpc::Propose, bytes);
                let runtime = shared.runtime.clone();
                shared.runtime.spawn(Priority::Control, async move {
                    response.await;
                    call_end.set(Some(runtime.monotonic_ns()));
                });
                true
            }
        });
    }

    fn leader_node(&self) -> Option<NodeId> {
        match self.raw_node.raft.leader_id {
            0 => None,
            member => self.node_for_member(member),
        }
    }

    pub(super) fn node_for_member(&self, member: u64) -> Option<NodeId> {
        self.state_machine.node_for_member(member).or_else(|| self.routes.get(&member).copied())
    }

    /// Handles a failed iteration. Running out of disk space or file descriptors may be temporary, so Raft
    /// restarts from the persisted state and discards unpersisted changes. Any other error is fatal.
    fn handle_error(&mut self, error: Error) {
        if !matches!(error, Error::DiskFull { .. } | Error::Full { .. }) {
            return self.halt(error);
        }
        if let Err(error) = self.restart_raft() {
            return self.halt(error);
        }
        if is_only_voter(&self.members, self.shared.member.get()) {
            self.proposals.fail_all(&error);
        }
    }

    pub(super) fn restart_raft(&mut self) -> Result<()> {
        let mut log = std::mem::take(self.raw_node.mut_store());
        log.members = self.members.clone();
        self.raw_node = new_raw_node(self.shared.member.get(), self.applied, log)?;
        self.randomize_election_timeout();
        Ok(())
    }

    /// Stops taking part in Raft until the next restart.
    pub(super) fn halt(&mut self, error: Error) {
        tracing::error!(%error, "meta store failed; this node cannot change metadata until it restarts");
        self.proposals.fail_all(&error);
        self.shared.fatal_error.borrow_mut().get_or_insert(error);
        self.shared.failed.raise();
    }
}
