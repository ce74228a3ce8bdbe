//! Detects that this node's Raft log is an older copy, for example from a VM snapshot.
//!
//! Such a member has forgotten votes and acknowledgments, so it must never act under its id again. It keeps
//! its log, which is still a valid prefix, and takes a new id. The leader adds that id as a learner, and
//! swaps it for the old voter once it has caught up.

use ::raft::eraftpb::{Message, MessageType};
use ::raft::{RawNode, StateRole};
use tidemark_engine::{Error, Result};

use super::log::Log;

#[derive(Default)]
pub(super) struct Rollback {
    is_detected: bool,
    replies: Vec<flume::Sender<Result<()>>>,
}

#[derive(PartialEq, Eq)]
pub(super) enum Verdict {
    Step,
    Ignore,
}

impl Rollback {
    /// Returns whether the member id has to be replaced.
    pub(super) fn is_detected(&self) -> bool {
        self.is_detected
    }

    /// Records evidence from outside Raft. `is_current` is false if it concerns an earlier member id.
    pub(super) fn request(&mut self, is_current: bool, reply: flume::Sender<Result<()>>) {
        if is_current {
            self.is_detected = true;
            self.replies.push(reply);
        } else {
            let _ = reply.send(Ok(()));
        }
    }

    /// Checks a message for evidence of a rollback, on which the library would panic.
    pub(super) fn inspect(&mut self, raw_node: &RawNode<Log>, message: &Message, may_vote: bool) -> Verdict {
        use MessageType::*;
        let (raft, last_index) = (&raw_node.raft, raw_node.raft.raft_log.last_index());
        match message.get_msg_type() {
            // The leader remembers that this member has acknowledged more entries than it has.
            MsgHeartbeat if message.term >= raft.term => self.is_detected |= message.commit > last_index,
            // A follower has committed more entries than this leader has.
            MsgAppendResponse if raft.state == StateRole::Leader && message.term == raft.term => {
                self.is_detected |= !message.reject && message.index > last_index;
            }
            MsgRequestVote | MsgRequestVoteResponse | MsgRequestPreVote | MsgRequestPreVoteResponse
                if !may_vote =>
            {
                return Verdict::Ignore;
            }
            _ => {}
        }
        if self.is_detected { Verdict::Ignore } else { Verdict::Step }
    }

    /// Ends an attempt to replace the member id.
    pub(super) fn finish(&mut self, result: &Result<()>) {
        self.is_detected = false;
        self.replies.drain(..).for_each(|reply| _ = reply.send(result.clone()));
    }
}

/// The error of a rolled-back node that no other voter can readmit.
pub(super) fn only_voter_error() -> Error {
    Error::Invalid(
        "meta.dir is an older copy, and lists no other voter that could bring it up to date: mount the \
         current meta.dir. If it is lost and the cluster has three or more meta nodes, move the contents of \
         meta.dir aside and start with -join. Otherwise restore a backup into a new cluster"
            .to_owned(),
    )
}
