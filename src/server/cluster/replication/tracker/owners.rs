//! The owners of one shard as the tracker sees them in one step, and the comparisons between them.

use std::rc::Rc;

use tidemark_engine::data::NodeId;
use tidemark_engine::data::replica_state::ReplicaState;

use super::member::Member;

/// One replica of a shard.
pub(super) struct Owner<'a> {
    pub node: NodeId,
    pub member: &'a Member,
    pub state: &'a Rc<ReplicaState>,
    pub is_joining: bool,
    /// Whether the node's status is recent, and its metadata has the same members and owners as this node's.
    pub is_in_step: bool,
}

impl Owner<'_> {
    /// Returns whether this replica has everything that `other` had, apart from conflicts.
    pub(super) fn has_all_of(&self, other: &ReplicaState) -> bool {
        let state = self.state;
        state.imports.contains_all(&other.imports)
            && state.watermark >= other.base
            && state.missing(&other.coverage).is_empty()
    }

    /// Returns whether this replica has lost batches that it once had, according to `other`'s watermark.
    pub(super) fn was_rolled_back(&self, other: &Self) -> bool {
        self.state.watermark < other.state.base
            || self.state.lacks_batch_below(other.state.watermark, &other.state.coverage)
    }

    /// Returns whether one of the two has a batch that the other can no longer accept.
    pub(super) fn diverges_from(&self, other: &Self) -> bool {
        self.state.conflicts_with(&other.state.coverage) || other.state.conflicts_with(&self.state.coverage)
    }

    /// Returns whether the two diverge, and this is the one to be rebuilt.
    pub(super) fn must_yield_to(&self, other: &Self) -> bool {
        self.rank() < other.rank() && self.diverges_from(other)
    }

    /// Returns whether the union of the two is safe, because neither lacks what the other has settled.
    pub(super) fn can_merge_with(&self, other: &Self) -> bool {
        !self.was_rolled_back(other) && !other.was_rolled_back(self) && !self.diverges_from(other)
    }

    /// Of two replicas that cannot be merged, returns whether the other is to be rebuilt from this one.
    pub(super) fn outranks(&self, other: &Self) -> bool {
        match self.diverges_from(other) {
            true => other.must_yield_to(self),
            false => other.was_rolled_back(self) && !self.was_rolled_back(other),
        }
    }

    /// Of replicas that diverge, the one with the highest rank is kept.
    fn rank(&self) -> (bool, u64, NodeId) {
        (!self.is_joining, self.state.watermark, self.node)
    }

    /// Returns whether the node is expected to respond to a request for data.
    pub(super) fn is_available(&self) -> bool {
        self.member.fresh_snapshot().is_some() && self.member.failed_ns.is_none()
    }

    /// Returns whether another replica can be rebuilt from this one.
    pub(super) fn is_sound_source(&self) -> bool {
        self.is_available() && !self.is_joining && !self.state.is_corrupt
    }
}
