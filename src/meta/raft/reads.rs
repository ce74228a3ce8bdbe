//! Read index requests that wait for a majority to confirm that this node is still the leader.
//!
//! Requests that arrive together share one round of heartbeats. The library silently drops a round if the
//! leader steps down, or has not committed an entry in its term. A request that cannot be answered is
//! therefore dropped, and its caller retries.

use ::raft::{RawNode, ReadState, StateRole};

use super::log::Log;

/// The requests that share one round of heartbeats.
struct Round {
    /// Identifies the round in heartbeats and their responses.
    id: u64,
    term: u64,
    /// The commit index when the round began. It is set once a majority has responded.
    confirmed_index: Option<u64>,
    replies: Vec<flume::Sender<u64>>,
}

#[derive(Default)]
pub(super) struct Reads {
    /// Requests that are not part of a round yet.
    queued: Vec<flume::Sender<u64>>,
    rounds: Vec<Round>,
    last_id: u64,
}

impl Reads {
    pub(super) fn add(&mut self, reply: flume::Sender<u64>) {
        self.queued.push(reply);
    }

    /// Starts a round for the queued requests.
    pub(super) fn start_round(&mut self, raw_node: &mut RawNode<Log>) {
        let (replies, raft) = (std::mem::take(&mut self.queued), &raw_node.raft);
        if replies.is_empty() || raft.state != StateRole::Leader || !raft.commit_to_current_term() {
            return;
        }
        self.last_id += 1;
        self.rounds.push(Round { id: self.last_id, term: raft.term, confirmed_index: None, replies });
        let earlier_messages = raft.msgs.len();
        raw_node.read_index(self.last_id.to_le_bytes().to_vec());
        // The library also asks the learners, whose responses do not count. Every node's lease needs a round
        // each second, so those messages would grow with the square of the cluster's size.
        let mut heartbeats = raw_node.raft.msgs.split_off(earlier_messages);
        heartbeats.retain(|message| raw_node.raft.prs().conf().voters().contains(message.to));
        raw_node.raft.msgs.append(&mut heartbeats);
    }

    /// Records the rounds that a majority has confirmed.
    pub(super) fn confirm(&mut self, states: &[ReadState]) {
        for round in &mut self.rounds {
            if let Some(state) = states.iter().find(|state| state.request_ctx == round.id.to_le_bytes()) {
                round.confirmed_index = Some(state.index);
            }
        }
    }

    /// Replies with `meta_index` to the confirmed rounds that the log index `applied` covers, and drops the
    /// rounds that cannot complete. `leader_term` is `None` unless this node is the leader.
    pub(super) fn reply(&mut self, leader_term: Option<u64>, applied: u64, meta_index: u64) {
        self.rounds.retain(|round| {
            if round.confirmed_index.is_some_and(|index| index <= applied) {
                round.replies.iter().for_each(|reply| _ = reply.send(meta_index));
                return false;
            }
            leader_term == Some(round.term) && round.replies.iter().any(|reply| !reply.is_disconnected())
        });
    }
}
