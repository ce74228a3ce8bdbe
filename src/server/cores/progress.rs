//! What a node knows about the replicas of the cluster. Core 0 derives it about once a second and publishes
//! it to every core. Timestamps are those of the hybrid logical clock (HLC) that versions writes.

use std::collections::BTreeMap;

use tidemark_engine::binary_struct;
use tidemark_engine::data::binary::{BinaryCodec, Malformed};
use tidemark_engine::data::{NodeId, ShardId};
use tidemark_meta::ShardInfo;

use super::time_bounds::TimeBounds;

/// The cluster's replication progress, as last reported to this node.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ClusterProgress {
    /// Every serving replica in the cluster has all writes with a lower timestamp.
    pub watermark: u64,
    /// Every serving replica on this node has all writes with a lower timestamp.
    pub complete_until: u64,
    /// The nodes that have a replica that is not current.
    pub behind: Vec<NodeId>,
    /// The state of each node's replicas. A node that is not listed is assumed to be current.
    pub health: BTreeMap<NodeId, ReplicaHealth>,
    /// The responding nodes that have reported anything but [`Availability::Normal`].
    pub availability: BTreeMap<NodeId, Availability>,
    /// This node, and those that have been responding to it for a few seconds. It omits a node that is absent
    /// for another one, but has found that the other owners have its writes.
    pub steady: Vec<NodeId>,
    /// The nodes that this node has just seen restart.
    pub returning: Vec<NodeId>,
    /// The other owners contain all that this node had stored by this local time.
    pub shared_ns: Option<u64>,
    /// The metadata index that all reachable nodes have applied.
    pub reachable_applied_index: u64,
    /// The metadata index that all nodes, reachable or not, are known to have applied.
    pub applied_index: u64,
    /// The highest metadata index on any node.
    pub newest_index: u64,
    /// When this information expires, in local time. `None` if there are no other nodes.
    pub valid_until_ns: Option<u64>,
    /// The index of the metadata that this was derived from, if it may have been rolled back because the
    /// process had yet to hold the lease, or was long behind a peer's. This information then also expires
    /// when newer metadata arrives.
    pub unconfirmed_index: Option<u64>,
    /// The nodes that are known to lack writes, each with a lower bound on the timestamps of those writes.
    pub oldest_missing: Vec<(NodeId, u64)>,
    /// Unreachable nodes, each with the local time in nanoseconds since which it has been unreachable.
    pub unreachable: Vec<(NodeId, u64)>,
    /// The local time at which each node last responded to this process.
    pub last_contact_ns: BTreeMap<NodeId, u64>,
    /// The last such time at which all local replicas were current too.
    pub last_in_sync_ns: BTreeMap<NodeId, u64>,
    /// The time of day at which local monotonic time began, according to a majority of the nodes.
    pub time_origin: Option<TimeBounds>,
    /// The same by the median system clock, which follows a step at once. `None` without a majority.
    pub median_time_origin: Option<TimeBounds>,
    /// The nodes whose system clock is too far from the others, each with how many seconds it is ahead.
    pub skewed_clocks: Vec<(NodeId, i64)>,
}

/// The result of comparing a node's replicas with those of the other owners. It lists only exceptions, so its
/// size does not depend on the number of current replicas.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ReplicaHealth {
    /// The minimum staleness of all replicas on the node.
    pub staleness: u64,
    /// The replicas that are not current, with their staleness, sorted by shard.
    pub stale_shards: Vec<(ShardId, u64)>,
    /// The corrupt replicas of shards that have other owners, sorted. They may still be the best to read.
    pub corrupt_shards: Vec<ShardId>,
    /// The peers that did not respond, so that their replicas were not compared.
    pub absent: Vec<NodeId>,
    /// The peers that may be up, but whose response is outstanding.
    pub awaited: Vec<NodeId>,
}

binary_struct!(ReplicaHealth { staleness, stale_shards, corrupt_shards, absent, awaited });

/// Why a node would rather serve no reads, whatever the state of its replicas.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Availability {
    #[default]
    Normal = 0,
    /// Its metadata may lack a delete, for example because its disk is full.
    Outdated = 1,
    Stopping = 2,
}

/// The value ends a status. Release 0.1.2 omits it, and later ones may add values.
impl BinaryCodec for Availability {
    fn put(&self, out: &mut Vec<u8>) {
        out.push(*self as u8);
    }

    fn take(bytes: &mut &[u8]) -> Result<Self, Malformed> {
        Ok(match bytes.split_off_first().copied() {
            Some(1) => Self::Outdated,
            Some(2) => Self::Stopping,
            _ => Self::Normal,
        })
    }
}

impl ClusterProgress {
    /// The staleness of a replica that may lack any amount of data.
    pub(crate) const MAX_STALENESS: u64 = 2;

    /// Returns the progress of a node that has just started and has not compared its replicas yet.
    pub(crate) fn at_startup(node: NodeId) -> Self {
        let health = ReplicaHealth { staleness: Self::MAX_STALENESS, ..ReplicaHealth::default() };
        Self {
            behind: vec![node],
            health: [(node, health)].into(),
            valid_until_ns: Some(0),
            ..Self::default()
        }
    }

    /// Takes the times of the last contacts from `previous`, and renews those of the responding nodes.
    pub(crate) fn record_contacts(&mut self, previous: &Self, local: NodeId, now_ns: u64) {
        let Some(own) = self.health.get(&local) else { return };
        for node in self.health.keys() {
            let responds =
                self.is_reachable(*node) && !own.absent.contains(node) && !own.awaited.contains(node);
            let latest = |is_renewed: bool, times: &BTreeMap<NodeId, u64>| {
                Some((*node, if is_renewed { now_ns } else { *times.get(node)? }))
            };
            self.last_contact_ns.extend(latest(responds, &previous.last_contact_ns));
            self.last_in_sync_ns
                .extend(latest(responds && !self.behind.contains(&local), &previous.last_in_sync_ns));
        }
    }

    /// Returns whether `node` responds to this node, or is this node.
    pub(crate) fn is_reachable(&self, node: NodeId) -> bool {
        self.unreachable.iter().all(|(other, _)| *other != node)
    }

    pub(crate) fn has_outdated_metadata(&self, node: NodeId) -> bool {
        self.availability.get(&node) == Some(&Availability::Outdated)
    }

    /// Returns the nodes that are about to shut down.
    pub(crate) fn stopping(&self) -> Vec<NodeId> {
        let stopping = self.availability.iter().filter(|(_, it)| **it == Availability::Stopping);
        stopping.map(|(node, _)| *node).collect()
    }

    /// Returns the nodes that lack writes, each with the age at `timestamp` of the oldest write that it may
    /// be missing, or `None` if that is unknown.
    pub(crate) fn lags_ns(&self, timestamp: u64) -> impl Iterator<Item = (NodeId, Option<u64>)> {
        // All nodes have the writes before the watermark.
        let missing = self.oldest_missing.iter().map(|(node, since)| (*node, self.watermark.max(*since)));
        missing.map(move |(node, since)| (node, (since > 0).then(|| timestamp.saturating_sub(since))))
    }

    /// Ranks `node`'s replica of a shard: 0 if it is current, 1 if it may lack recent writes, and
    /// `MAX_STALENESS` if it is damaged or has not been compared with the other replicas.
    pub fn replica_staleness(&self, node: NodeId, shard: &ShardInfo) -> u64 {
        self.staleness_for_reader(node, shard, &self.steady)
    }

    /// Like [`replica_staleness`](Self::replica_staleness), for a query whose node reaches the `steady`
    /// nodes. A replica that is cut off from one of them may lack writes that the query must return.
    pub(crate) fn staleness_for_reader(&self, node: NodeId, shard: &ShardInfo, steady: &[NodeId]) -> u64 {
        let Some(health) = self.health.get(&node) else { return 0 };
        // A leaving owner may have acknowledged writes until it learned that it no longer serves.
        if shard.complete_replicas().any(|owner| health.awaited.contains(&owner)) {
            return Self::MAX_STALENESS;
        }
        // A write at `quorum` may be only on the absent owners if there are that many of them.
        let absent = || shard.complete_replicas().filter(|owner| health.absent.contains(owner));
        let may_lack_writes = absent().count() > shard.serving_replicas().count() / 2
            || absent().any(|owner| steady.contains(&owner));
        let position = health.stale_shards.binary_search_by_key(&shard.id, |(id, _)| *id);
        let of_shard = position.map_or(0, |at| health.stale_shards[at].1);
        health.staleness.max(of_shard).max(u64::from(may_lack_writes)).min(Self::MAX_STALENESS)
    }

    /// Returns whether `node`'s replica of a shard has a corrupt file that is yet to be repaired.
    pub(crate) fn is_corrupt(&self, node: NodeId, shard: ShardId) -> bool {
        self.health.get(&node).is_some_and(|health| health.corrupt_shards.binary_search(&shard).is_ok())
    }

    /// Returns whether a shard's two owners both respond to this node, but not to each other. Each then takes
    /// the other for down and itself for current. A third owner would pass the writes on. Unlike `steady`,
    /// this works right after this node has started.
    pub(crate) fn are_owners_cut_off(&self, shard: &ShardInfo) -> bool {
        let misses = |node: NodeId, peer: NodeId| {
            // A node that has just restarted may have yet to get its first response.
            self.health.get(&node).is_some_and(|health| {
                health.absent.contains(&peer)
                    || health.awaited.contains(&peer) && !self.returning.contains(&node)
            })
        };
        let mut owners = shard.complete_replicas();
        match (owners.next(), owners.next(), owners.next()) {
            (Some(first), Some(second), None) => misses(first, second) && misses(second, first),
            _ => false,
        }
    }

    /// Returns whether `node`'s replica of a shard is current, and was compared with every other owner.
    pub(crate) fn is_verified(&self, node: NodeId, shard: &ShardInfo) -> bool {
        let was_compared = |health: &ReplicaHealth| {
            !health.absent.iter().chain(&health.awaited).any(|peer| shard.has_replica_on(*peer))
        };
        self.replica_staleness(node, shard) == 0 && self.health.get(&node).is_some_and(was_compared)
    }
}
