//! Shard groups, their shards, and the owners of each shard.

use tidemark_engine::data::{NodeId, ShardGroupId, ShardId, Version};
use tidemark_model::TimeRange;

/// All shards of one retention policy for `[start, end)`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ShardGroupInfo {
    pub id: ShardGroupId,
    pub start: i64,
    pub end: i64,
    /// Time of deletion, in nanoseconds.
    pub deleted_at: Option<i64>,
    /// The field type authority: the data node that assigns field types in this group.
    pub type_authority: NodeId,
    pub shards: Vec<ShardInfo>,
    /// The highest version of a delete that may have removed rows from this group while the cluster had
    /// several nodes, or `(0, 0)` if there was none.
    pub last_delete: Version,
    /// A hash of what the group was created for, or 0 if that was before [`Feature::SkippedIds`]. It never
    /// changes, and tells apart two groups that have the same id because the metadata was restored.
    ///
    /// [`Feature::SkippedIds`]: crate::Feature::SkippedIds
    pub fingerprint: u64,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ShardInfo {
    pub id: ShardId,
    /// Log index of the command that last changed the owners. Used to detect requests that were routed with
    /// an outdated owner list.
    pub epoch: u64,
    /// Sorted by node id.
    pub owners: Vec<ShardOwner>,
}

/// One replica of a shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ShardOwner {
    pub node: NodeId,
    /// The replica's placement index on its node. The core that holds the replica is `slot` modulo the node's
    /// core count. The slot is assigned when the node becomes an owner and never changes.
    pub slot: u64,
    pub state: OwnerState,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OwnerState {
    /// Still copying the shard. Receives all writes, but serves no reads and does not count toward the
    /// consistency level.
    Joining,
    Serving,
    /// Being replaced. Once the replacement has copied the shard, this owner only receives writes from nodes
    /// with stale metadata.
    Leaving,
}

impl ShardGroupInfo {
    #[inline]
    pub(crate) fn is_live(&self) -> bool {
        self.deleted_at.is_none()
    }

    #[inline]
    pub fn range(&self) -> TimeRange {
        TimeRange::new(self.start, self.end)
    }

    #[inline]
    pub fn shard(&self, id: ShardId) -> Option<&ShardInfo> {
        self.shards.iter().find(|shard| shard.id == id)
    }

    pub(crate) fn has_replica_on(&self, node: NodeId) -> bool {
        self.shards.iter().any(|shard| shard.has_replica_on(node))
    }

    /// Returns the slot for another replica on `node`.
    pub(crate) fn next_slot(&self, node: NodeId) -> u64 {
        let next_slots = self.shards.iter().filter_map(|shard| Some(shard.owner(node)?.slot.wrapping_add(1)));
        next_slots.fold(self.id.0, u64::max)
    }

    /// Returns the shard for a series with the given placement hash.
    #[inline]
    pub fn shard_for(&self, hash: u64) -> &ShardInfo {
        &self.shards[shard_position(hash, self.shards.len())]
    }
}

impl ShardInfo {
    /// Returns the owner that compares the replicas' digests, if there are several owners.
    pub fn checker(&self) -> Option<NodeId> {
        let owners = self.owners.len() as u64;
        (owners > 1).then(|| self.owners[(self.id.0 % owners) as usize].node)
    }

    pub(crate) fn sort_owners(&mut self) {
        self.owners.sort_by_key(|owner| owner.node);
    }

    /// Returns the owner entry of `node`, if it owns the shard.
    #[inline]
    pub fn owner(&self, node: NodeId) -> Option<&ShardOwner> {
        self.owners.iter().find(|owner| owner.node == node)
    }

    /// Returns the nodes that have a complete replica and serve queries.
    #[inline]
    pub fn serving_replicas(&self) -> impl Iterator<Item = NodeId> {
        self.owners.iter().filter(|owner| self.serves(owner)).map(|owner| owner.node)
    }

    /// Returns the nodes that have a complete replica, including leaving ones that no longer serve queries.
    #[inline]
    pub fn complete_replicas(&self) -> impl Iterator<Item = NodeId> {
        self.owners.iter().filter(|owner| owner.state != OwnerState::Joining).map(|owner| owner.node)
    }

    /// Returns the leaving owners that no longer serve queries, and only wait to be removed.
    pub fn replaced_owners(&self) -> impl Iterator<Item = NodeId> {
        let leaving = self.owners.iter().filter(|owner| owner.state == OwnerState::Leaving);
        leaving.filter(|owner| !self.serves(owner)).map(|owner| owner.node)
    }

    /// Returns whether `owner` serves queries. A leaving owner does so until its replacement has copied the
    /// shard.
    #[inline]
    pub(crate) fn serves(&self, owner: &ShardOwner) -> bool {
        let has_joining_owner = || self.owners.iter().any(|owner| owner.state == OwnerState::Joining);
        match owner.state {
            OwnerState::Serving => true,
            OwnerState::Leaving => has_joining_owner(),
            OwnerState::Joining => false,
        }
    }

    /// Returns whether an owner other than `node` has a full copy. A leaving owner has one even if it no
    /// longer serves queries.
    pub fn has_copy_besides(&self, node: NodeId) -> bool {
        self.owners.iter().any(|owner| owner.node != node && owner.state != OwnerState::Joining)
    }

    /// Returns whether `node` is an owner, and no other has a full copy.
    pub fn is_only_on(&self, node: NodeId) -> bool {
        self.has_replica_on(node) && !self.has_copy_besides(node)
    }

    /// Returns whether any owner is joining or leaving.
    #[inline]
    pub fn is_moving(&self) -> bool {
        self.owners.iter().any(|owner| owner.state != OwnerState::Serving)
    }

    #[inline]
    pub fn has_replica_on(&self, node: NodeId) -> bool {
        self.owner(node).is_some()
    }
}

/// Maps a series hash to a position among a group's shards. Each shard covers an equal range of hashes, which
/// avoids a division (Lemire, Fast Random Integer Generation in an Interval, 2019). This must never change,
/// because shards on disk depend on it.
#[inline]
pub fn shard_position(hash: u64, shards: usize) -> usize {
    ((u128::from(hash) * shards as u128) >> 64) as usize
}
