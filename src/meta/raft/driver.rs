//! The task that owns the Raft library and the journal. Each iteration has three steps:
//! 1. Receive proposals, messages from other members, and ticks.
//! 2. Persist new entries and the hard state in one journal record, then send the messages that depend on
//!    them.
//! 3. Apply committed entries, publish the new state to the cores, and reply to the proposers.
//!
//! New input waits in the inbox during steps 2 and 3. A single-node group needs no ticks, because its only
//! voter campaigns when it has a proposal.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use ::raft::eraftpb::{ConfState, Entry, EntryType, Message, MessageType, Snapshot};
use ::raft::{RawNode, SnapshotStatus, StateRole, Storage};
use hashbrown::HashMap;
use tidemark_engine::disk::Disk;
use tidemark_engine::model::{NodeId, ShardGroupId, ShardId, binary};
use tidemark_engine::pool::Reservation;
use tidemark_engine::{Error, Result};
use tidemark_runtime::{LocalFuture, Priority};

use super::config::{
    ELECTION_TICKS, HEARTBEAT_TICKS, LIVENESS_TIMEOUT, TICK, is_only_voter, new_raw_node, stable_voters,
};
use super::log::Log;
use super::message::{self, decode_message, encode_message};
use super::proposals::Proposals;
use super::reads::Reads;
use super::recovery::{Status, Survey};
use super::slow_disk::{ElectionBackoff, Keepalive, LeaderGrace};
use super::snapshot_transfer::{self, PIECE_BYTES, PIECES_LEVEL};
use super::state_machine::{Proposal, StateMachine, decode_changes, to_conf_change};
use super::{Leader, MetaUpdate, ProposalResult, RaftRpc, Shared};
use crate::Command;
use crate::store::{SnapshotState, Store};

/// How long a leader that resigns waits for the leadership transfer.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(1);

/// Limits on the applied entries that are retained after a snapshot, so that members that were down briefly
/// can catch up from the log.
const RETAINED_ENTRIES_MAX: usize = 1_000;
const RETAINED_BYTES_MAX: usize = 256 * 1024;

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
    /// Requests the read index. The sender is dropped if this node cannot provide one.
    ReadIndex(flume::Sender<u64>),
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
    proposals: Proposals,
    reads: Reads,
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

fn unsupported_format(detail: &str) -> Error {
    Error::Invalid(format!(
        "cluster metadata is in a format that this version cannot read ({detail}); upgrade Tidemark"
    ))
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
            proposals: Proposals::new(shared.runtime.random()),
            reads: Reads::default(),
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
            if let Some(reply) = self.stop_request.take() {
                let _ = reply.send(self.store.close().await);
                return;
            }
        }
    }

    /// Waits for input and handles it (step 1). Returns `false` once all handles have been dropped.
    async fn receive(&mut self) -> bool {
        let first = match self.needs_ticks() {
            false => Some(self.inbox.recv_async().await),
            true => {
                let is_idle = self.proposals.is_empty() && self.resignation.is_none();
                let due_ns = self.last_tick_ns + nanos(TICK) * if is_idle { self.idle_ticks() } else { 1 };
                let wait = Duration::from_nanos(due_ns.saturating_sub(self.now_ns()));
                self.shared.runtime.timeout(wait, self.inbox.recv_async()).await
            }
        };
        match first {
            Some(Err(_)) => return false,
            Some(Ok(input)) => self.handle_input(input),
            None => {}
        }
        while let Ok(input) = self.inbox.try_recv() {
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

    /// Returns how many ticks the driver may sleep through before a heartbeat is due (leader) or overdue
    /// (follower). Wakeups are the main cost of an idle node.
    fn idle_ticks(&self) -> u64 {
        let raft = &self.raw_node.raft;
        let remaining = match raft.state {
            StateRole::Leader => HEARTBEAT_TICKS.saturating_sub(raft.heartbeat_elapsed()),
            _ if raft.leader_id != 0 => (HEARTBEAT_TICKS + 1).saturating_sub(raft.election_elapsed),
            _ => 0,
        };
        remaining.max(1) as u64
    }

    /// Returns the number of ticks elapsed since the last call.
    fn take_ticks(&mut self) -> u64 {
        let elapsed = (self.now_ns() - self.last_tick_ns) / nanos(TICK);
        self.last_tick_ns += elapsed * nanos(TICK);
        elapsed
    }

    fn needs_ticks(&self) -> bool {
        let is_recovering = self.shared.recovery.get().is_some();
        !self.has_failed() && (!self.is_single_node() || is_recovering)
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
            Input::ReadIndex(_) if self.has_failed() => {}
            Input::ReadIndex(reply) => self.reads.add(reply),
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

    /// Picks the election timeout with the runtime's random source, because the library's own is not
    /// reproducible.
    fn randomize_election_timeout(&mut self) {
        if self.raw_node.raft.election_elapsed == 0 {
            let jitter = self.shared.runtime.random() as usize % ELECTION_TICKS;
            self.raw_node.raft.set_randomized_election_timeout(ELECTION_TICKS + jitter);
        }
    }

    /// Returns whether the whole log is on disk. The library panics if the only voter becomes leader before
    /// that.
    fn is_log_persisted(&self) -> bool {
        let log = &self.raw_node.raft.raft_log;
        log.persisted == log.last_index()
    }

    fn tick(&mut self) {
        if self.raw_node.raft.leader_id != 0 {
            self.backoff = ElectionBackoff::default();
        }
        if !self.is_leader() && !self.is_log_persisted() {
            return;
        }
        let now_ns = self.now_ns();
        if !self.needs_ticks() {
            self.last_tick_ns = now_ns;
            return;
        }
        self.proposals.expire(now_ns);
        let elapsed_ticks = self.take_ticks();
        let is_held = (self.shared.is_starting.get() || self.shared.awaits_peer.get())
            && is_only_voter(&self.members, self.shared.member.get());
        if elapsed_ticks == 0 || self.has_failed() || self.is_abstaining() || is_held {
            return;
        }
        // A leader that stalled on its disk must notice that it lost contact with the followers. A follower
        // must not mistake its own stall for a leader failure.
        let ticks = match self.raw_node.raft.state {
            StateRole::Leader => elapsed_ticks.min(ELECTION_TICKS as u64),
            // A pre-vote needs no disk write.
            StateRole::PreCandidate => 1,
            StateRole::Follower | StateRole::Candidate => {
                self.backoff.scale(elapsed_ticks.min(self.idle_ticks()))
            }
        };
        for _ in 0..ticks {
            self.raw_node.tick();
            self.randomize_election_timeout();
        }
        if self.is_leader() {
            self.change_members(now_ns);
            if self.leader_grace.tick(ticks) {
                let _ = self.raw_node.propose(Vec::new(), Vec::new());
            }
        }
    }

    /// Starts an election if this node is the only voter and is not the leader yet.
    fn campaign_if_only_voter(&mut self) {
        let is_sole_voter = is_only_voter(&self.members, self.shared.member.get()) && !self.is_abstaining();
        let may_campaign = !self.has_failed() && !self.shared.awaits_peer.get() && self.is_log_persisted();
        if is_sole_voter && may_campaign && !self.is_leader() {
            let _ = self.raw_node.campaign();
            self.randomize_election_timeout();
        }
    }

    fn send_proposals(&mut self) {
        if self.proposals.is_empty() || self.has_failed() {
            return;
        }
        self.campaign_if_only_voter();
        let (term, is_leader, now_ns) = (self.raw_node.raft.term, self.is_leader(), self.now_ns());
        let (leader, shared, raw_node) = (self.leader_node(), &self.shared, &mut self.raw_node);
        self.proposals.send(term, is_leader, now_ns, |bytes| match leader {
            // This fails if too many entries are uncommitted or a leadership transfer is in progress.
            _ if is_leader => raw_node.propose(Vec::new(), bytes).is_ok(),
            None => false,
            Some(node) => {
                let response = shared.transport.call(node, RaftRpc::Propose, bytes);
                shared.runtime.spawn(Priority::Control, async move {
                    response.await;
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

    /// Runs [`Self::process_ready`], and allows for a [slow disk](super::slow_disk).
    async fn process_ready_with_keepalive(&mut self) -> Result<()> {
        let saved = |log: &Log| (log.hard_state.clone(), log.last());
        let (before, started_ns) = (saved(self.raw_node.store()), self.now_ns());
        let keepalive = Keepalive::new(&self.raw_node, &self.state_machine.nodes, &self.leader_grace);
        let shared = Rc::clone(&self.shared);
        let (result, covered_ticks) =
            keepalive.during(&*shared.transport, &shared.runtime, self.process_ready()).await;
        let (after, write) = (saved(self.raw_node.store()), Duration::from_nanos(self.now_ns() - started_ns));
        if after.0.term > before.0.term {
            self.backoff.record_term(write);
            self.leader_grace = LeaderGrace::after_candidacy(write);
        } else if after != before {
            self.leader_grace.record_write(write);
        }
        // The peers have heard from this member, so these ticks say nothing about its contact with them.
        self.last_tick_ns = self.now_ns().min(self.last_tick_ns + nanos(TICK * covered_ticks));
        result
    }

    /// Persists and applies the library's current `Ready` (steps 2 and 3).
    async fn process_ready(&mut self) -> Result<()> {
        let mut ready = self.raw_node.ready();
        let committed = ready.take_committed_entries();
        self.reads.confirm(ready.read_states());
        let (mut before_persist, mut after_persist) =
            (ready.take_messages(), ready.take_persisted_messages());
        let mut hard_state = ready.hs().unwrap_or(&self.raw_node.store().hard_state).clone();
        if hard_state.term > self.raw_node.store().hard_state.term {
            // The only voter becomes leader without waiting for votes. If it crashed before persisting its
            // term, it would reuse that term, and learners would hold different entries with the same index
            // and term.
            after_persist.append(&mut before_persist);
        }
        self.send(before_persist);
        if !ready.snapshot().is_empty() {
            let state = self.decode_snapshot(ready.snapshot())?;
            hard_state.commit = hard_state.commit.max(state.index);
            let log_base = (state.index, state.term);
            self.store.replace(&state, log_base, &hard_state, ready.entries()).await?;
            *self.raw_node.mut_store() = Log::after(state.index, state.term, state.conf_state.clone());
            self.install_snapshot(state);
        } else if self.store.needs_snapshot {
            let (log_base, state) = (self.raw_node.store().base(), self.snapshot_state());
            self.store.replace(&state, log_base, &hard_state, ready.entries()).await?;
        } else if ready.must_sync() || hard_state.commit > self.raw_node.store().hard_state.commit {
            // Persist even if only the commit index advanced, so that published metadata survives a crash.
            // Otherwise the next startup could find rows of unknown shards.
            self.store.append(&hard_state, ready.entries()).await?;
        }
        let log = self.raw_node.mut_store();
        log.hard_state = hard_state;
        assert!(log.append(ready.entries()), "BUG: Raft produced a gap in its log");

        self.send(after_persist);
        let mut light_ready = self.raw_node.advance_append(ready);
        if let Some(commit) = light_ready.commit_index() {
            // Only a sole voter commits here. Startup derives this index from the log, which saves a sync.
            self.raw_node.mut_store().hard_state.commit = commit;
        }
        self.send(light_ready.take_messages());
        self.apply(committed)?;
        self.apply(light_ready.take_committed_entries())?;
        self.raw_node.advance_apply_to(self.applied);
        if self.is_leader() && !self.raw_node.raft.promotable() {
            // The library lets a leader that is no longer a voter remain leader. If removed, it panics on the
            // next response. If demoted, it confirms reads by itself when only one voter is left.
            let term = self.raw_node.raft.term;
            self.raw_node.raft.become_follower(term, 0);
        }
        self.randomize_election_timeout();
        self.maintain_log().await;
        Ok(())
    }

    fn send(&mut self, messages: Vec<Message>) {
        let mut by_member: BTreeMap<u64, Vec<Vec<u8>>> = BTreeMap::new();
        for message in messages {
            let Some(bytes) = encode_message(&message) else { continue };
            match message.get_msg_type() {
                // Snapshots are large, and the library needs a delivery report for each.
                MessageType::MsgSnapshot => self.send_bundle(message.to, vec![bytes], true),
                _ => by_member.entry(message.to).or_default().push(bytes),
            }
        }
        for (member, messages) in by_member {
            self.send_bundle(member, messages, false);
        }
    }

    fn send_bundle(&self, member: u64, messages: Vec<Vec<u8>>, is_snapshot: bool) {
        let deliveries = self.deliveries.0.clone();
        let Some(node) = self.node_for_member(member) else {
            let _ = deliveries.send(DeliveryReport { member, is_snapshot, is_delivered: false });
            return;
        };
        let is_large = is_snapshot && messages[0].len() > PIECE_BYTES;
        let delivery: LocalFuture<bool> = if is_large && self.state_machine.meta.feature_level >= PIECES_LEVEL
        {
            let shared = Rc::clone(&self.shared);
            Box::pin(async move {
                snapshot_transfer::send(&*shared.transport, &shared.runtime, node, &messages[0]).await
            })
        } else {
            let response = self.shared.transport.call(node, RaftRpc::Messages, message::bundle(&messages));
            Box::pin(async move { response.await.is_some() })
        };
        self.shared.runtime.spawn(Priority::Control, async move {
            let is_delivered = delivery.await;
            let _ = deliveries.send(DeliveryReport { member, is_snapshot, is_delivered });
        });
    }

    /// Returns the state as of the last applied entry.
    pub(super) fn snapshot_state(&self) -> SnapshotState {
        let (index, log) = (self.applied, self.raw_node.store());
        SnapshotState {
            raft_id: self.shared.member.get(),
            index,
            term: log.term(index).unwrap_or(log.base().1),
            conf_state: self.members.clone(),
            state_machine: self.state_machine.clone(),
        }
    }

    fn decode_snapshot(&self, snapshot: &Snapshot) -> Result<SnapshotState> {
        let snapshot_meta = snapshot.get_metadata();
        let state_machine =
            StateMachine::from_bytes(&snapshot.data).map_err(|malformed| unsupported_format(malformed.0))?;
        Ok(SnapshotState {
            raft_id: self.shared.member.get(),
            index: snapshot_meta.index,
            term: snapshot_meta.term,
            conf_state: snapshot_meta.get_conf_state().clone(),
            state_machine,
        })
    }

    /// Replaces the state machine with a snapshot from the leader.
    fn install_snapshot(&mut self, state: SnapshotState) {
        let old = std::mem::replace(&mut self.state_machine, state.state_machine);
        (self.members, self.applied) = (state.conf_state, state.index);
        self.publish(old.meta.shards_dropped_in(&self.state_machine.meta));
        self.proposals.resolve_from_snapshot(&self.state_machine);
    }

    fn publish(&self, dropped_shards: Vec<(ShardGroupId, ShardId)>) {
        let meta = Arc::clone(&self.state_machine.meta);
        *self.shared.meta.borrow_mut() = Arc::clone(&meta);
        // A deposed leader must not report as the leader with metadata from a later term.
        self.publish_status();
        let _ = self.updates.send(MetaUpdate { meta, dropped_shards });
    }

    fn apply(&mut self, entries: Vec<Entry>) -> Result<()> {
        let (mut dropped_shards, mut results) = (Vec::new(), Vec::new());
        let before = self.state_machine.meta.index;
        for entry in entries {
            if entry.get_entry_type() != EntryType::EntryNormal {
                self.apply_conf_change(&entry)?;
            } else if !entry.data.is_empty() {
                let proposal: Proposal =
                    binary::decode_exact(&entry.data).map_err(|malformed| unsupported_format(malformed.0))?;
                if let Some(outcome) = self.state_machine.apply_proposal(entry.index, &proposal) {
                    if let Ok(outcome) = &outcome {
                        dropped_shards.extend_from_slice(&outcome.dropped_shards);
                    }
                    results.push((
                        proposal.id,
                        ProposalResult { outcome, index: self.state_machine.meta.index },
                    ));
                }
            }
            self.applied = entry.index;
        }
        if self.state_machine.meta.index > before {
            self.publish(dropped_shards);
        }
        results.into_iter().for_each(|(id, result)| self.proposals.complete(id, result));
        Ok(())
    }

    fn apply_conf_change(&mut self, entry: &Entry) -> Result<()> {
        let changes = decode_changes(&entry.context).map_err(|malformed| unsupported_format(malformed.0))?;
        // Every member rejects an invalid change in the same way, so it can be ignored.
        if let Ok(members) = self.raw_node.apply_conf_change(&to_conf_change(&changes)) {
            self.members = members;
            self.state_machine.update_members(&changes, &self.members);
        }
        Ok(())
    }

    /// Builds a snapshot if a member needs one, and compacts the journal if it has grown too long.
    async fn maintain_log(&mut self) {
        if self.raw_node.store().is_snapshot_requested.take() {
            let state = self.snapshot_state();
            let mut snapshot = Snapshot::default();
            let snapshot_meta = snapshot.mut_metadata();
            (snapshot_meta.index, snapshot_meta.term) = (state.index, state.term);
            *snapshot_meta.mut_conf_state() = state.conf_state;
            snapshot.data = state.state_machine.to_bytes().into();
            self.raw_node.mut_store().snapshot = Some(snapshot);
        }
        if !self.store.should_snapshot() {
            return;
        }
        let (state, log) = (self.snapshot_state(), self.raw_node.store());
        let retained = if self.is_single_node() { 0 } else { RETAINED_ENTRIES_MAX };
        let compact_index = log.compaction_index(self.applied, retained, RETAINED_BYTES_MAX);
        let Ok(term) = log.term(compact_index) else { return };
        let rest: Vec<Entry> =
            log.all_entries().iter().filter(|entry| entry.index > compact_index).cloned().collect();
        let hard_state = log.hard_state.clone();
        // The old records are durable, so a failed snapshot only costs disk space and a longer replay.
        if self.store.replace(&state, (compact_index, term), &hard_state, &rest).await.is_ok() {
            let log = self.raw_node.mut_store();
            log.compact(compact_index);
            log.snapshot = None;
        }
    }

    /// Transfers leadership to the most up-to-date voter that responds. Returns `false` if there is none.
    fn transfer_leadership(&mut self) -> bool {
        let (local, now_ns) = (self.shared.member.get(), self.now_ns());
        let is_live = |member: &u64| {
            self.last_contact_ns.get(member).is_some_and(|at_ns| now_ns <= at_ns + nanos(LIVENESS_TIMEOUT))
        };
        let others = self.members.voters.iter().filter(|member| **member != local && is_live(member));
        let matched =
            |member: &&u64| self.raw_node.raft.prs().get(**member).map_or(0, |progress| progress.matched);
        let Some(next) = others.max_by_key(matched).copied() else { return false };
        if self.raw_node.raft.lead_transferee.is_none() {
            self.raw_node.transfer_leader(next);
        }
        true
    }

    /// Starts the leadership transfer of a resignation, and replies once that has completed or timed out.
    fn poll_resignation(&mut self) {
        let Some(since_ns) = self.resignation.as_ref().map(|(_, since_ns)| *since_ns) else { return };
        let has_timed_out = self.now_ns() >= since_ns + nanos(TRANSFER_TIMEOUT);
        if (has_timed_out || self.has_failed() || !self.is_leader() || !self.transfer_leadership())
            && let Some((reply, _)) = self.resignation.take()
        {
            let _ = reply.send(());
        }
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

    fn publish_status(&self) {
        let leader = match self.leader_node() {
            // A new leader may not know all committed entries until it applies one from its own term.
            _ if self.is_leader() && self.raw_node.raft.apply_to_current_term() => Leader::Local,
            _ if self.is_leader() => Leader::Unknown,
            Some(node) => Leader::Remote(node),
            None => Leader::Unknown,
        };
        if leader == Leader::Local {
            self.shared.grants.borrow_mut().observe_leadership(self.raw_node.raft.term, self.now_ns());
        }
        self.shared.leader.set(leader);
        self.shared.is_single_node.set(self.is_single_node());
        if *self.shared.configuration.borrow() != self.members {
            self.shared.configuration.replace(self.members.clone());
        }
        self.shared.voters.set(stable_voters(&self.members, &self.state_machine));
    }
}
