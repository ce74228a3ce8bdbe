//! The Raft state machine: the cluster metadata, recently committed proposals, and the node id of each
//! member.
//!
//! Applying the same entries produces the same state on every node.

use std::collections::VecDeque;
use std::sync::Arc;

use raft::eraftpb::{ConfChangeSingle, ConfChangeType, ConfChangeV2, ConfState};
use tidemark_engine::coded_struct;
use tidemark_engine::model::NodeId;
use tidemark_engine::model::binary::{self, Coded, Malformed, take_byte};

use crate::apply::apply;
use crate::codec::{decode_data, encode_data};
use crate::{Command, Data, MetaError, Outcome};

/// Number of committed proposals remembered for deduplication. A proposal is retried for some seconds, and it
/// is applied only once provided that fewer than this many are committed in that time.
const DECIDED_MAX: usize = 4_096;

/// Uniquely identifies a proposal by its proposer and a sequence number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct ProposalId {
    /// Random value, chosen at each startup of the proposing node.
    pub asker: u64,
    pub number: u64,
}

/// The payload of a normal log entry.
#[derive(Debug, Clone, PartialEq)]
pub struct Proposal {
    pub id: ProposalId,
    pub command: Command,
}

/// The recorded outcome of a committed proposal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Decided {
    id: ProposalId,
    /// The [`Outcome::id`], or `None` if the command was rejected.
    pub outcome: Option<u64>,
}

coded_struct!(ProposalId { asker, number });
coded_struct!(Proposal { id, command });
coded_struct!(Decided { id, outcome });

#[derive(Debug, Clone, PartialEq, Default)]
pub struct Catalogue {
    pub data: Arc<Data>,
    /// Pairs of Raft member id and node id.
    pub nodes: Vec<(u64, NodeId)>,
    decided: VecDeque<Decided>,
}

impl Catalogue {
    pub fn new(data: Data, nodes: Vec<(u64, NodeId)>) -> Self {
        Self { data: Arc::new(data), nodes, decided: VecDeque::new() }
    }

    pub fn bytes(&self) -> Vec<u8> {
        let mut out = Vec::new();
        self.nodes.put(&mut out);
        self.decided.iter().copied().collect::<Vec<_>>().put(&mut out);
        out.extend_from_slice(&encode_data(&self.data));
        out
    }

    pub fn from_bytes(mut bytes: &[u8]) -> Result<Self, Malformed> {
        let nodes = Coded::take(&mut bytes)?;
        let decided: Vec<Decided> = Coded::take(&mut bytes)?;
        Ok(Self { nodes, decided: decided.into(), data: Arc::new(decode_data(bytes)?) })
    }

    /// Looks up a committed proposal that is still in the deduplication window.
    pub fn decided(&self, id: ProposalId) -> Option<Decided> {
        self.decided.iter().rev().find(|decided| decided.id == id).copied()
    }

    /// Applies the proposal at log index `index`. Returns `None` if it is a duplicate.
    pub fn decide(&mut self, index: u64, proposal: &Proposal) -> Option<Result<Outcome, MetaError>> {
        if self.decided(proposal.id).is_some() {
            return None;
        }
        let mut next = Data::clone(&self.data);
        let outcome = apply(&mut next, &proposal.command);
        if outcome.is_ok() {
            next.index = index;
            self.data = Arc::new(next);
        }
        if self.decided.len() == DECIDED_MAX {
            self.decided.pop_front();
        }
        let id = outcome.as_ref().ok().map(|outcome| outcome.id);
        self.decided.push_back(Decided { id: proposal.id, outcome: id });
        Some(outcome)
    }

    pub fn node_of(&self, member: u64) -> Option<NodeId> {
        self.nodes.iter().find(|(known, _)| *known == member).map(|(_, node)| *node)
    }

    /// Records the node ids of new members and removes those of former members.
    pub fn note(&mut self, changes: &[Change], members: &ConfState) {
        for change in changes {
            if self.node_of(change.member).is_none() {
                self.nodes.push((change.member, change.node));
            }
        }
        let lists = [&members.voters, &members.learners, &members.voters_outgoing];
        self.nodes.retain(|(member, _)| lists.iter().any(|list| list.contains(member)));
    }
}

/// A member's role after a configuration change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Seat {
    Voter,
    Learner,
    None,
}

/// One membership change, as stored in the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Change {
    pub member: u64,
    pub node: NodeId,
    pub seat: Seat,
}

impl Coded for Seat {
    fn put(&self, out: &mut Vec<u8>) {
        out.push(*self as u8);
    }

    fn take(bytes: &mut &[u8]) -> Result<Self, Malformed> {
        match take_byte(bytes)? {
            0 => Ok(Self::Voter),
            1 => Ok(Self::Learner),
            2 => Ok(Self::None),
            _ => Err(Malformed("invalid member role")),
        }
    }
}

coded_struct!(Change { member, node, seat });

/// Decodes the changes in an entry's context. The context is empty when the library leaves a joint
/// configuration.
pub fn changes_of(context: &[u8]) -> Result<Vec<Change>, Malformed> {
    if context.is_empty() { Ok(Vec::new()) } else { binary::whole(context) }
}

/// Converts membership changes to the Raft library's type.
pub fn as_conf_change(changes: &[Change]) -> ConfChangeV2 {
    let mut all = ConfChangeV2::default();
    for change in changes {
        let mut single = ConfChangeSingle { node_id: change.member, ..ConfChangeSingle::default() };
        single.set_change_type(match change.seat {
            Seat::Voter => ConfChangeType::AddNode,
            Seat::Learner => ConfChangeType::AddLearnerNode,
            Seat::None => ConfChangeType::RemoveNode,
        });
        all.mut_changes().push(single);
    }
    all
}
