//! A node's view of the Raft group, for operators.

use tidemark_engine::binary_struct;
use tidemark_engine::data::NodeId;

use super::MetaStore;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RaftStatus {
    pub leader: Option<NodeId>,
    /// False while this node is recovering from a rollback.
    pub can_vote: bool,
    /// A decision needs a majority of each set. There are two during a membership change. `None` is a voter
    /// whose node was removed or has a new member id, so that it will never vote.
    pub voter_sets: Vec<Vec<Option<NodeId>>>,
}

binary_struct!(RaftStatus { leader, can_vote, voter_sets });

impl RaftStatus {
    pub fn is_voter(&self, node: NodeId) -> bool {
        self.voter_sets.iter().flatten().any(|voter| *voter == Some(node))
    }

    /// Returns whether the nodes that match `is_counted` can elect a leader.
    pub fn has_majority(&self, is_counted: impl Fn(NodeId) -> bool) -> bool {
        let has_majority = |voters: &Vec<Option<NodeId>>| {
            voters.iter().filter(|voter| voter.is_some_and(&is_counted)).count() > voters.len() / 2
        };
        !self.voter_sets.is_empty() && self.voter_sets.iter().all(has_majority)
    }
}

impl MetaStore {
    pub fn status(&self, local: NodeId) -> RaftStatus {
        let (meta, configuration) = (self.current(), self.shared.configuration.borrow());
        let node_of = |member: &u64| Some(meta.members.iter().find(|info| info.member == *member)?.node);
        let sets = [&configuration.voters, &configuration.voters_outgoing];
        let sets = sets.into_iter().filter(|voters| !voters.is_empty());
        RaftStatus {
            leader: self.leader_node(local),
            can_vote: !self.is_recovering(),
            voter_sets: sets.map(|voters| voters.iter().map(node_of).collect()).collect(),
        }
    }
}
