//! Decides whether a rolled-back member must resume under its old id. See [`super::rollback`].
//!
//! The member asks all nodes for their [`Status`]. It resumes only if all voters respond, none leads, and the
//! unaffected ones are not a majority. It first copies the committed entries that it lacks, because a learner
//! may be the only node that still has them.
//!
//! [`RaftRpc::Survey`]: the request is the index and term of the caller's last applied entry.

use std::rc::Rc;
use std::time::Duration;

use ::raft::eraftpb::{Message, MessageType};
use ::raft::{GetEntriesContext, Storage};
use tidemark_engine::data::{NodeId, binary};
use tidemark_engine::disk::Disk;
use tidemark_engine::task::join::join_all;
use tidemark_engine::{Error, Result};
use tidemark_runtime::Priority;

use super::config::{MESSAGE_BYTES, is_only_voter};
use super::driver::Driver;
use super::message::{decode_entries, encode_entries};
use super::recovery::{Recovery, Status, Survey};
use super::{Input, MetaStore, RaftRpc};

/// Delay before each survey. It exceeds a heartbeat interval, so that Raft usually acts first.
const SURVEY_INTERVAL: Duration = Duration::from_millis(500);
/// A request whose response carries no entries.
const NO_ENTRIES: (u64, u64) = (u64::MAX, 0);

impl MetaStore {
    /// Returns whether this node is the only voter in its own log, and a peer has applied entries beyond that
    /// log. No entry commits without an only voter, so its log was rolled back.
    ///
    /// Call this before the node can elect itself. It finds a copy of a running node, whose incarnation is
    /// still the registered one.
    ///
    /// If no peer responds and the node was about to promote others, they may have become voters since. It
    /// then keeps asking in the background, and does not elect itself until one responds.
    pub async fn is_only_voter_behind_peer(&self, timeout: Duration) -> bool {
        let local = self.request(|reply| Input::Survey { last_applied: NO_ENTRIES, reply }).await;
        let Some(local) = local else { return false };
        let [voters] = &local.quorums[..] else { return false };
        let [(member, node)] = voters[..] else { return false };
        if member != local.member || local.is_leader {
            return false;
        }
        let (last_index, applied) = (local.last_entry.1, self.applied_by_peers(node, timeout).await);
        if applied.is_none() && self.current().nodes.iter().filter(|node| node.is_meta).count() >= 3 {
            tracing::warn!("this node does not become the leader until it has reached another node");
            self.shared.awaits_peer.set(true);
            self.shared.runtime.spawn(Priority::Control, self.clone().await_peer(node, last_index, timeout));
        }
        applied > Some(last_index)
    }

    /// `last_index` is the end of the log at startup. A leader that the peers elect may extend it meanwhile.
    async fn await_peer(self, local: NodeId, last_index: u64, timeout: Duration) {
        let (member, mut applied) = (self.member(), None);
        while applied.is_none() {
            self.shared.runtime.sleep(SURVEY_INTERVAL).await;
            applied = self.applied_by_peers(local, timeout).await;
        }
        if applied > Some(last_index) {
            self.report_rollback(member).await;
        }
        self.shared.awaits_peer.set(false);
    }

    /// Returns the highest index that a peer has applied, or `None` if no peer responds.
    async fn applied_by_peers(&self, local: NodeId, timeout: Duration) -> Option<u64> {
        let (meta, shared) = (self.current(), &self.shared);
        let requests = meta.nodes.iter().filter(|peer| peer.id != local).map(async |peer| {
            let call = shared.transport.call(peer.id, RaftRpc::Survey, binary::encode(&NO_ENTRIES));
            binary::decode_prefix::<Status>(&shared.runtime.timeout(timeout, call).await??).ok()
        });
        join_all(requests.collect()).await.into_iter().flatten().map(|peer| peer.applied).max()
    }
}

impl<D: Disk> Driver<D> {
    /// Returns this node's status for a caller whose last applied entry has this index and term.
    pub(super) fn status(&self, (index, term): (u64, u64)) -> Status {
        let (log, mut entries) = (self.raw_node.store(), Vec::new());
        if index < self.applied && log.term(index) == Ok(term) {
            let context = GetEntriesContext::empty(false);
            if let Ok(missing) = log.entries(index + 1, self.applied + 1, MESSAGE_BYTES, context) {
                encode_entries(&mut entries, &missing);
            }
        }
        let with_node = |member: &u64| (*member, self.node_for_member(*member).unwrap_or(NodeId(0)));
        let quorums = [&self.members.voters, &self.members.voters_outgoing];
        let quorums = quorums.into_iter().filter(|voters| !voters.is_empty());
        Status {
            member: self.shared.member.get(),
            is_leader: self.is_leader() && !self.has_failed(),
            is_affected: self.shared.recovery.get().is_some() || self.has_failed(),
            last_entry: (log.term(log.last()).unwrap_or(0), log.last()),
            applied: self.applied,
            quorums: quorums.map(|voters| voters.iter().map(with_node).collect()).collect(),
            entries,
        }
    }

    fn last_applied(&self) -> (u64, u64) {
        (self.applied, self.raw_node.store().term(self.applied).unwrap_or(0))
    }

    /// Starts a survey, or acts on the one that has finished.
    pub(super) fn poll_survey(&mut self) -> Result<()> {
        let Some(local) = self.node_for_member(self.shared.member.get()) else { return Ok(()) };
        let Some(survey) = &self.survey else {
            self.survey = Some(self.start_survey(local));
            return Ok(());
        };
        let Ok(responses) = survey.try_recv() else { return Ok(()) };
        self.survey = None;
        let is_only_voter = is_only_voter(&self.members, self.shared.member.get());
        // Without other voters, only the learners know what was committed.
        if is_only_voter && responses.iter().any(|(_, status)| status.is_none()) {
            return Ok(());
        }
        let mut statuses: Vec<(NodeId, Status)> =
            responses.into_iter().filter_map(|(node, status)| Some((node, status?))).collect();
        statuses.push((local, self.status(self.last_applied())));
        let Some(candidate) = choose_candidate(&statuses) else { return Ok(()) };
        if self.is_abstaining() {
            let ahead =
                || statuses.iter().map(|(_, status)| status).filter(|peer| peer.applied > self.applied);
            if let Some(source) = ahead().find(|peer| !peer.entries.is_empty()) {
                self.copy_entries(source);
                return Ok(());
            }
            if is_only_voter && ahead().next().is_some() {
                return Err(only_voter_error());
            }
            tracing::warn!("too many voters were rolled back to elect a leader; this node votes again");
        }
        let candidate = Some(candidate).filter(|node| *node != local);
        self.shared.recovery.set(Some(Recovery::Resumed { candidate }));
        Ok(())
    }

    fn start_survey(&self, local: NodeId) -> Survey {
        let (shared, request) = (Rc::clone(&self.shared), binary::encode(&self.last_applied()));
        let (meta, (sender, survey)) = (self.state_machine.meta.clone(), flume::bounded(1));
        self.shared.runtime.spawn(Priority::Control, async move {
            shared.runtime.sleep(SURVEY_INTERVAL).await;
            let peers = meta.nodes.iter().map(|node| node.id).filter(|node| *node != local);
            let requests = peers.map(async |node| {
                let response = shared.transport.call(node, RaftRpc::Survey, request.clone()).await;
                (node, response.and_then(|bytes| binary::decode_prefix(&bytes).ok()))
            });
            let _ = sender.send(join_all(requests.collect()).await);
        });
        survey
    }

    /// Appends and commits the entries of `source`, as if it were the leader.
    fn copy_entries(&mut self, source: &Status) {
        let Ok(entries) = decode_entries(&mut &source.entries[..]) else { return };
        let (Some(first), Some(last)) = (entries.first(), entries.last()) else { return };
        if first.index != self.applied + 1 {
            return;
        }
        let (mut message, term) = (Message::default(), self.raw_node.raft.term.max(last.term));
        message.set_msg_type(MessageType::MsgAppend);
        (message.from, message.to) = (source.member, self.shared.member.get());
        (message.index, message.log_term) = self.last_applied();
        (message.term, message.commit) = (term, last.index);
        message.entries = entries.into();
        let _ = self.raw_node.step(message);
        self.raw_node.raft.msgs.clear();
        self.raw_node.raft.become_follower(term, 0);
    }
}

/// Returns the voter with the most recent log, if the rolled-back voters are needed to elect a leader.
fn choose_candidate(statuses: &[(NodeId, Status)]) -> Option<NodeId> {
    let (_, newest) = statuses.iter().max_by_key(|(node, status)| (status.applied, *node))?;
    let status_of = |node: NodeId| statuses.iter().find(|(id, _)| *id == node).map(|(_, status)| status);
    let (mut has_majority, mut best) = (true, None);
    for voters in &newest.quorums {
        let mut unaffected = 0;
        for (member, node) in voters {
            let status = status_of(*node)?;
            // A node that has a new id cannot vote under the old one.
            if status.member == *member {
                unaffected += usize::from(!status.is_affected);
                best = best.max(Some((status.last_entry, *node)));
            }
        }
        has_majority &= unaffected > voters.len() / 2;
    }
    let has_leader = statuses.iter().any(|(_, status)| status.is_leader);
    best.filter(|_| !has_majority && !has_leader).map(|(_, node)| node)
}

/// The error of a rolled-back node that neither other voters nor a learner's log can bring up to date.
fn only_voter_error() -> Error {
    Error::Invalid(
        "meta.dir is an older copy, this node is the only voter, and it cannot catch up from the log of \
         another node: mount the current meta.dir. If it is lost, leave this node stopped, restart the \
         other node, save its data with `tidemarkd backup`, and restore that backup into a new cluster"
            .to_owned(),
    )
}
