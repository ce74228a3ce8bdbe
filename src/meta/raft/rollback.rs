//! Recovers a member whose Raft log is an older copy, for example from a VM snapshot.
//!
//! Such a member has forgotten votes and acknowledgments, so it *abstains*: it neither sends nor handles Raft
//! messages. It keeps its log and its id on disk, and registers a new id. That ends in one of two ways:
//! - A message arrives for the new id, so the registration has committed. The member adopts that id as a
//!   learner, and the leader swaps it for the old voter once it has caught up.
//! - A [`survey`](super::survey) shows that no leader can be elected without the rolled-back voters. The
//!   member *resumes* under its old id, and helps to elect only the voter with the most recent log.

use ::raft::eraftpb::{Message, MessageType};
use ::raft::{RawNode, StateRole};
use tidemark_engine::data::{NodeId, binary};
use tidemark_engine::disk::Disk;
use tidemark_engine::{Error, Result};
use tidemark_runtime::Priority;

use super::RaftRpc;
use super::config::TICK;
use super::driver::Driver;
use super::log::Log;
use super::message::decode_message;
use super::recovery::Recovery;
use super::state_machine::{Proposal, ProposalId};
use crate::store::SnapshotState;
use crate::{Command, LossCause};

/// How often a diverged node tries to deliver its loss report, one tick apart.
const REPORT_ATTEMPTS: usize = 50;

impl<D: Disk> Driver<D> {
    pub(super) fn is_abstaining(&self) -> bool {
        matches!(self.shared.recovery.get(), Some(Recovery::Abstaining { .. }))
    }

    /// Starts to abstain, with a new successor id.
    pub(super) fn abstain(&mut self) {
        tracing::warn!("the meta directory was rolled back; this node does not vote until it is readmitted");
        let successor = self.shared.runtime.random() | 1;
        self.shared.recovery.set(Some(Recovery::Abstaining { successor, is_admitted: false }));
        self.shared.rollbacks.set(self.shared.rollbacks.get() + 1);
        self.restart_raft().unwrap_or_else(|error| self.halt(error));
    }

    /// Returns whether the message may be passed to the library, which panics on evidence of a rollback.
    pub(super) fn admit(&mut self, from: NodeId, message: &Message) -> bool {
        use MessageType::*;
        let may_vote = match self.shared.recovery.get() {
            Some(Recovery::Abstaining { .. }) => return false,
            Some(Recovery::Resumed { candidate }) => candidate.is_none_or(|node| node == from),
            None => self.shared.electorate.borrow().as_ref().is_none_or(|nodes| nodes.contains(&from)),
        };
        let (raft, last_index) = (&self.raw_node.raft, self.raw_node.raft.raft_log.last_index());
        let is_rolled_back = match message.get_msg_type() {
            // The leader remembers that this member has acknowledged more entries than it has.
            MsgHeartbeat if message.term >= raft.term => message.commit > last_index,
            // A follower lacks entries that it has acknowledged. If they were sent again, it would not
            // notice.
            MsgAppendResponse if message.reject && message.term == raft.term => {
                let matched = raft.prs().get(message.from).map_or(0, |progress| progress.matched);
                let is_prefix = raft.raft_log.match_term(message.reject_hint, message.log_term);
                return !is_prefix || message.reject_hint >= matched.min(raft.raft_log.committed);
            }
            // A follower has committed more entries than this leader has.
            MsgAppendResponse if raft.state == StateRole::Leader && message.term == raft.term => {
                message.index > last_index
            }
            MsgAppend | MsgSnapshot if message.term >= raft.term && contradicts(&self.raw_node, message) => {
                self.report_divergence(from);
                self.halt(diverged_error());
                return false;
            }
            MsgRequestVote | MsgRequestVoteResponse | MsgRequestPreVote | MsgRequestPreVoteResponse => {
                return may_vote;
            }
            _ => false,
        };
        if is_rolled_back {
            self.abstain();
        }
        !is_rolled_back
    }

    /// Checks whether a message that is not for the current member id is for its successor.
    pub(super) fn check_admission(&self, bytes: &[u8]) {
        if let Some(Recovery::Abstaining { successor, .. }) = self.shared.recovery.get()
            && decode_message(bytes, successor).is_ok()
        {
            self.shared.recovery.set(Some(Recovery::Abstaining { successor, is_admitted: true }));
        }
    }

    /// Takes the next step of a recovery, if there is one.
    pub(super) async fn recover(&mut self) -> Result<()> {
        match self.shared.recovery.get() {
            None => return Ok(()),
            Some(Recovery::Abstaining { successor, is_admitted: true }) => {
                let state = SnapshotState { raft_id: successor, ..self.snapshot_state() };
                let log = self.raw_node.store();
                self.store.replace(&state, log.base(), &log.hard_state, log.all_entries()).await?;
                self.shared.member.set(successor);
                self.restart_raft()?;
            }
            Some(Recovery::Resumed { .. })
                if self.raw_node.raft.leader_id != 0 && self.raw_node.raft.apply_to_current_term() => {}
            Some(_) => return self.poll_survey(),
        }
        self.shared.recovery.set(None);
        self.survey = None;
        Ok(())
    }

    /// Sends a loss report for this node's shards straight to the leader, since this node is leaving Raft.
    fn report_divergence(&self, leader: NodeId) {
        let Some(node) = self.node_for_member(self.shared.member.get()) else { return };
        let (transport, runtime) = (self.shared.transport.clone(), self.shared.runtime.clone());
        let shards = self.state_machine.meta.shards_on(node).map(|(_, shard, _)| shard.id).collect();
        let proposal = binary::encode(&Proposal {
            id: ProposalId { proposer: runtime.random(), sequence: 0 },
            command: Command::ReportLoss {
                node,
                cause: LossCause::RolledBack,
                shards,
                now: runtime.wall_ns(),
            },
        });
        self.shared.runtime.spawn(Priority::Control, async move {
            for _ in 0..REPORT_ATTEMPTS {
                if transport.call(leader, RaftRpc::Propose, proposal.clone()).await.is_some() {
                    return;
                }
                runtime.sleep(TICK).await;
            }
        });
    }
}

/// Returns whether a leader's append or snapshot contradicts an entry that this member has committed. A
/// leader with a shorter log does too, because it starts its term with an entry of its own.
fn contradicts(raw_node: &RawNode<Log>, message: &Message) -> bool {
    let (log, stored) = (&raw_node.raft.raft_log, raw_node.store());
    // The stored log does not include a snapshot that has only just arrived.
    let base_term = log.term(log.first_index() - 1).unwrap_or(u64::MAX);
    // The library returns term 0 for a compacted entry. Terms never decrease along a log.
    let has_other_term = |index: u64, term: u64| match log.term(index) {
        _ if index > log.committed => false,
        Ok(own) if own != 0 => own != term,
        _ => term > base_term,
    };
    if message.get_msg_type() == MessageType::MsgSnapshot {
        let snapshot = message.get_snapshot().get_metadata();
        return has_other_term(snapshot.index, snapshot.term);
    }
    let mut committed = message.entries.iter().take_while(|entry| entry.index <= log.committed);
    has_other_term(message.index, message.log_term)
        || committed.any(|entry| {
            // Voters that have forgotten a term can elect a second leader in it.
            let own = stored.entry(entry.index).filter(|own| own.term == entry.term);
            has_other_term(entry.index, entry.term) || own.is_some_and(|own| own.data != entry.data)
        })
}

fn diverged_error() -> Error {
    Error::Invalid(
        "the cluster has lost metadata changes that this node has committed, because other nodes were \
         restored from older copies. This node's files are kept, and may hold the only copy of some writes. \
         Stop it, save those writes with `tidemarkd inspect export`, and replace it: run `tidemarkd cluster \
         remove` on another node, move the contents of its directories aside, and start it with -join"
            .to_owned(),
    )
}

#[cfg(test)]
mod tests {
    use super::super::config::new_raw_node;
    use super::*;

    fn from_leader(kind: MessageType) -> Message {
        Message { msg_type: kind, from: 1, to: 2, term: 3, ..Message::default() }
    }

    #[test]
    fn late_append_does_not_contradict_a_snapshot_that_is_not_stored_yet() {
        let mut snapshot = from_leader(MessageType::MsgSnapshot);
        let metadata = snapshot.mut_snapshot().mut_metadata();
        (metadata.index, metadata.term) = (9, 2);
        (metadata.mut_conf_state().voters, metadata.mut_conf_state().learners) = (vec![1], vec![2]);
        let mut joiner = new_raw_node(2, 0, Log::default()).unwrap();
        joiner.step(snapshot).unwrap();
        assert_eq!(joiner.raft.raft_log.committed, 9);
        let append = |index, log_term| Message { index, log_term, ..from_leader(MessageType::MsgAppend) };
        assert!(!contradicts(&joiner, &append(7, 2)));
        assert!(contradicts(&joiner, &append(7, 3)));
        assert!(contradicts(&joiner, &append(9, 1)));
    }
}
