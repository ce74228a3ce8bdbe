//! Tracks versioned writes that have not reached all their replicas. The replication watermark, the timestamp
//! below which all writes are fully replicated, is derived from this state.
//!
//! Write timestamps here come from the hybrid logical clock (HLC) that versions writes. They are unrelated to
//! the timestamps of points.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use tidemark_engine::binary_struct;
use tidemark_engine::model::{NodeId, Version};

/// One core's in-flight writes and deletes. Cheap to clone.
#[derive(Clone, Default)]
pub struct InFlightWrites(Rc<Inner>);

#[derive(Default)]
struct Inner {
    /// The in-flight HLC timestamps per destination node, each paired with a unique id.
    timestamps: RefCell<BTreeMap<NodeId, BTreeSet<(u64, u64)>>>,
    next_id: Cell<u64>,
}

impl InFlightWrites {
    /// Marks a version as in flight to `node` until the guard is dropped. Call this without yielding after
    /// the version is issued, or the watermark could pass it.
    pub(crate) fn begin(&self, node: NodeId, (timestamp, _): Version) -> InFlightGuard {
        let entry = (timestamp, self.0.next_id.replace(self.0.next_id.get() + 1));
        self.0.timestamps.borrow_mut().entry(node).or_default().insert(entry);
        InFlightGuard { tracker: self.clone(), node, entry }
    }

    /// Returns the oldest in-flight HLC timestamp per destination node.
    pub(crate) fn oldest(&self) -> BTreeMap<NodeId, u64> {
        let timestamps = self.0.timestamps.borrow();
        timestamps.iter().filter_map(|(node, timestamps)| Some((*node, timestamps.first()?.0))).collect()
    }
}

/// See [`InFlightWrites::begin`].
pub(crate) struct InFlightGuard {
    tracker: InFlightWrites,
    node: NodeId,
    entry: (u64, u64),
}

impl Drop for InFlightGuard {
    fn drop(&mut self) {
        if let Some(timestamps) = self.tracker.0.timestamps.borrow_mut().get_mut(&self.node) {
            timestamps.remove(&self.entry);
        }
    }
}

/// The writes that a core still has to deliver to each node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PendingReplication {
    /// All versions that the core issues later have a greater HLC timestamp.
    pub timestamp: u64,
    /// All of the core's writes with a lower timestamp are replicated or hinted.
    pub replicated_until: u64,
    /// The oldest undelivered timestamp per destination node.
    pub oldest_pending: BTreeMap<NodeId, u64>,
    /// The newest timestamp received from each node.
    pub received: BTreeMap<NodeId, u64>,
    /// Missed writes whose hints were dropped.
    pub gaps: GapTimestamps,
    /// Whether the core is ingesting fast enough to write a data file within seconds. If the watermark
    /// advances first, that file need not store row versions.
    pub is_busy: bool,
}

/// The timestamps of gaps. A gap is a range of writes that a node missed and whose hints were dropped, so the
/// node must repair it from other replicas.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct GapTimestamps {
    /// The oldest missing HLC timestamp per node.
    pub since: Vec<(NodeId, u64)>,
    /// Versions must be retained from this timestamp on, so that repair can identify the newer rows.
    pub retain_versions_since: Option<u64>,
}

binary_struct!(GapTimestamps { since, retain_versions_since });

impl GapTimestamps {
    pub(crate) fn record_gap(&mut self, node: NodeId, timestamp: u64) {
        match self.since.iter_mut().find(|(entry_node, _)| *entry_node == node) {
            Some((_, since)) => *since = timestamp.min(*since),
            None => self.since.push((node, timestamp)),
        }
    }

    pub(crate) fn lower_retain_versions_since(&mut self, timestamp: u64) {
        self.retain_versions_since =
            Some(self.retain_versions_since.map_or(timestamp, |current| current.min(timestamp)));
    }

    fn merge(mut self, other: Self) -> Self {
        other.since.into_iter().for_each(|(node, timestamp)| self.record_gap(node, timestamp));
        other
            .retain_versions_since
            .into_iter()
            .for_each(|timestamp| self.lower_retain_versions_since(timestamp));
        self
    }
}

impl PendingReplication {
    /// Combines the state of two cores.
    pub(crate) fn merge(mut self, other: Self) -> Self {
        self.timestamp = self.timestamp.min(other.timestamp);
        self.replicated_until = self.replicated_until.min(other.replicated_until);
        for (node, timestamp) in other.oldest_pending {
            self.add_pending(node, timestamp);
        }
        for (node, timestamp) in other.received {
            let received = self.received.entry(node).or_default();
            *received = timestamp.max(*received);
        }
        self.gaps = self.gaps.merge(other.gaps);
        self.is_busy |= other.is_busy;
        self
    }

    pub(crate) fn add_pending(&mut self, node: NodeId, timestamp: u64) {
        let oldest_pending = self.oldest_pending.entry(node).or_insert(timestamp);
        *oldest_pending = timestamp.min(*oldest_pending);
    }
}

/// The cluster's replication progress, as last reported to this node.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ClusterProgress {
    /// This node has received every write addressed to it that has a lower HLC timestamp.
    pub watermark: u64,
    /// Whether this node knows a leader, which implies that it is not in a minority partition.
    pub has_leader: bool,
    /// Nodes that have been missing writes for longer than the normal replication delay.
    pub behind: Vec<NodeId>,
    /// Nodes that were down and may be missing every write since they went down. Other lagging nodes miss at
    /// most the writes that were in flight when a coordinator stopped.
    pub recovering: Vec<NodeId>,
    /// The metadata index that all reachable nodes have applied.
    pub reachable_applied_index: u64,
    /// The metadata index that all nodes have applied, including unreachable ones.
    pub min_applied_index: u64,
    /// The highest metadata index on any node.
    pub newest_index: u64,
    /// Whether a majority may be making progress without this node.
    pub is_in_minority: bool,
    /// When this information expires, in local time. `None` if there are no other nodes.
    pub valid_until_ns: Option<u64>,
    /// Lagging nodes, as reported by the nodes that hold their pending writes, each with its oldest missing
    /// timestamp.
    pub oldest_missing: Vec<(NodeId, u64)>,
    /// Unreachable nodes, each with the local time in nanoseconds since which it has been unreachable.
    pub unreachable: Vec<(NodeId, u64)>,
    /// Every write that this node received from others with a lower timestamp has reached all its owners.
    pub replicated_until: u64,
    /// Unreachable nodes whose writes this node has already forwarded to the other owners, each with an HLC
    /// timestamp. Such a node does not hold back `replicated_until` until it sends a write with that
    /// timestamp or a later one.
    pub dormant: Vec<(NodeId, u64)>,
    /// All writes with a lower timestamp have arrived here, except those whose hints were dropped.
    pub arrived_until: u64,
    /// The last reported value of `arrived_until` for each node.
    pub arrived_by_node: Vec<(NodeId, u64)>,
}

impl ClusterProgress {
    /// The maximum value of [`staleness_of`](Self::staleness_of).
    pub(crate) const MAX_STALENESS: u64 = 2;

    pub(crate) fn is_behind(&self, node: NodeId) -> bool {
        self.behind.contains(&node)
    }

    /// Ranks how stale `node`'s replica of a shard may be, like [`staleness_of`](Self::staleness_of).
    pub(crate) fn replica_staleness(&self, node: NodeId, _: &tidemark_meta::ShardInfo) -> u64 {
        self.staleness_of(node)
    }

    /// Ranks how stale a node may be: 0 if it is up to date, 1 if it may miss a few recent writes, and 2 if
    /// it may miss all writes from its downtime.
    pub(crate) fn staleness_of(&self, node: NodeId) -> u64 {
        u64::from(self.is_behind(node)) * (1 + u64::from(self.recovering.contains(&node)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oldest_in_flight_timestamp_is_tracked_per_node() {
        let in_flight = InFlightWrites::default();
        let [node_1, node_2] = [1, 2].map(NodeId);
        let first = in_flight.begin(node_1, (5, 1));
        let second = in_flight.begin(node_1, (5, 1));
        let _other = in_flight.begin(node_2, (7, 1));
        let later = in_flight.begin(node_1, (9, 1));
        assert_eq!(in_flight.oldest(), BTreeMap::from([(node_1, 5), (node_2, 7)]));
        drop(first);
        assert_eq!(in_flight.oldest()[&node_1], 5);
        drop(second);
        assert_eq!(in_flight.oldest()[&node_1], 9);
        drop(later);
        let gaps = |since: &[(NodeId, u64)], retain_versions_since| GapTimestamps {
            since: since.to_vec(),
            retain_versions_since,
        };
        let (first_gaps, second_gaps) =
            (gaps(&[(node_1, 6)], Some(4)), gaps(&[(node_2, 9), (node_1, 5)], Some(5)));
        let pending = PendingReplication {
            timestamp: 10,
            replicated_until: 7,
            oldest_pending: in_flight.oldest(),
            received: [(node_1, 4)].into(),
            gaps: first_gaps,
            is_busy: false,
        };
        assert_eq!(pending.oldest_pending, BTreeMap::from([(node_2, 7)]));
        let merged = pending.merge(PendingReplication {
            timestamp: 11,
            replicated_until: 8,
            oldest_pending: BTreeMap::from([(node_1, 3), (node_2, 8)]),
            received: [(node_1, 2)].into(),
            gaps: second_gaps,
            is_busy: true,
        });
        let oldest_pending = BTreeMap::from([(node_1, 3), (node_2, 7)]);
        let gaps = gaps(&[(node_1, 5), (node_2, 9)], Some(4));
        assert_eq!(
            merged,
            PendingReplication {
                timestamp: 10,
                replicated_until: 7,
                oldest_pending,
                received: [(node_1, 4)].into(),
                gaps,
                is_busy: true
            }
        );
    }
}
