//! The Raft state machine: the cluster metadata, recently committed proposals, and the node id of each
//! member.
//!
//! Applying the same entries produces the same state on every node.

use std::collections::VecDeque;
use std::sync::Arc;

use raft::eraftpb::{ConfChangeSingle, ConfChangeType, ConfChangeV2, ConfState};
use tidemark_engine::data::NodeId;
use tidemark_engine::data::binary::{self, BinaryCodec, Malformed};
use tidemark_engine::{binary_enum, binary_struct};

use crate::apply::apply;
use crate::codec::{decode_meta, encode_meta};
use crate::{ClusterMeta, Command, MetaError, Outcome};

/// Number of committed proposals remembered for deduplication. A proposal is retried for several seconds. It
/// is applied at most once as long as fewer than this many others are committed during that time.
const DEDUP_WINDOW: usize = 4_096;

/// Uniquely identifies a proposal by its proposer and a sequence number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct ProposalId {
    /// Random value, chosen at each startup of the proposing node.
    pub proposer: u64,
    pub sequence: u64,
}

/// The payload of a normal log entry.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Proposal {
    pub id: ProposalId,
    pub command: Command,
}

/// The recorded outcome of a committed proposal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct CommittedProposal {
    id: ProposalId,
    /// The id of the object that the command created or found ([`Outcome::id`], 0 if there is none), or
    /// `None` if the command was rejected.
    pub object_id: Option<u64>,
}

binary_struct!(ProposalId { proposer, sequence });
binary_struct!(Proposal { id, command });
binary_struct!(CommittedProposal { id, object_id });

#[derive(Debug, Clone, PartialEq, Default)]
pub(crate) struct StateMachine {
    pub meta: Arc<ClusterMeta>,
    /// Pairs of Raft member id and node id.
    pub nodes: Vec<(u64, NodeId)>,
    committed: VecDeque<CommittedProposal>,
}

impl StateMachine {
    pub(crate) fn new(meta: ClusterMeta, nodes: Vec<(u64, NodeId)>) -> Self {
        Self { meta: Arc::new(meta), nodes, committed: VecDeque::new() }
    }

    pub(crate) fn to_bytes(&self) -> Vec<u8> {
        let mut out = Vec::new();
        self.nodes.put(&mut out);
        self.committed.iter().copied().collect::<Vec<_>>().put(&mut out);
        out.extend_from_slice(&encode_meta(&self.meta));
        out
    }

    pub(crate) fn from_bytes(mut bytes: &[u8]) -> Result<Self, Malformed> {
        let nodes = BinaryCodec::take(&mut bytes)?;
        let committed: Vec<CommittedProposal> = BinaryCodec::take(&mut bytes)?;
        Ok(Self { nodes, committed: committed.into(), meta: Arc::new(decode_meta(bytes)?) })
    }

    /// Looks up a committed proposal that is still in the deduplication window.
    pub(crate) fn find_committed(&self, id: ProposalId) -> Option<CommittedProposal> {
        self.committed.iter().rev().find(|committed| committed.id == id).copied()
    }

    /// Applies the proposal at log index `index`. Returns `None` if it is a duplicate.
    pub(crate) fn apply_proposal(
        &mut self,
        index: u64,
        proposal: &Proposal,
    ) -> Option<Result<Outcome, MetaError>> {
        if self.find_committed(proposal.id).is_some() {
            return None;
        }
        let mut next = ClusterMeta::clone(&self.meta);
        // Failed commands and empty entries leave a gap, which the commands of earlier levels must not see.
        if proposal.command.feature_level() >= crate::Feature::DurableSubscriptions.level() {
            next.index = index - 1;
        }
        let outcome = apply(&mut next, &proposal.command);
        if outcome.is_ok() {
            next.index = index;
            self.meta = Arc::new(next);
        }
        if self.committed.len() == DEDUP_WINDOW {
            self.committed.pop_front();
        }
        let id = outcome.as_ref().ok().map(|outcome| outcome.id);
        self.committed.push_back(CommittedProposal { id: proposal.id, object_id: id });
        Some(outcome)
    }

    pub(crate) fn node_for_member(&self, member: u64) -> Option<NodeId> {
        self.nodes.iter().find(|(id, _)| *id == member).map(|(_, node)| *node)
    }

    /// Records the node ids of new members and removes those of former members.
    pub(crate) fn update_members(&mut self, changes: &[MemberChange], members: &ConfState) {
        for change in changes {
            if self.node_for_member(change.member).is_none() {
                self.nodes.push((change.member, change.node));
            }
        }
        let lists = [&members.voters, &members.learners, &members.voters_outgoing];
        self.nodes.retain(|(member, _)| lists.iter().any(|list| list.contains(member)));
    }
}

/// A member's role after a configuration change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum MemberRole {
    Voter,
    Learner,
    Removed,
}

/// One membership change, as stored in the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct MemberChange {
    pub member: u64,
    pub node: NodeId,
    pub role: MemberRole,
}

binary_enum!(MemberRole, "invalid member role", { 0 => Voter, 1 => Learner, 2 => Removed });

binary_struct!(MemberChange { member, node, role });

/// Decodes the changes in an entry's context. The context is empty when the library leaves a joint
/// configuration.
pub(crate) fn decode_changes(context: &[u8]) -> Result<Vec<MemberChange>, Malformed> {
    if context.is_empty() { Ok(Vec::new()) } else { binary::decode_exact(context) }
}

/// Converts membership changes to the Raft library's type.
pub(crate) fn to_conf_change(changes: &[MemberChange]) -> ConfChangeV2 {
    let mut conf_change = ConfChangeV2::default();
    for change in changes {
        let mut single = ConfChangeSingle { node_id: change.member, ..ConfChangeSingle::default() };
        single.set_change_type(match change.role {
            MemberRole::Voter => ConfChangeType::AddNode,
            MemberRole::Learner => ConfChangeType::AddLearnerNode,
            MemberRole::Removed => ConfChangeType::RemoveNode,
        });
        conf_change.mut_changes().push(single);
    }
    conf_change
}
