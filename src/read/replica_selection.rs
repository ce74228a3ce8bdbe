//! Selects the replica that serves a read. The least stale replicas are preferred, and among those the local
//! node, then the fastest. A replica that lacks a write that this node has acknowledged counts as stale.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use tidemark_engine::model::{NodeId, ShardId, ShardRef, TimeRange};

use super::own_writes::Lags;
use crate::cluster::NodeState;
use crate::cores::{ClusterProgress, Lag};

/// A shard to read from another node.
#[derive(Debug, Clone)]
pub(crate) struct RemoteShard {
    pub shard: ShardRef,
    /// The other nodes that have a full replica.
    pub owners: Vec<NodeId>,
    /// The staleness of the local replica, if there is one.
    pub local_staleness: Option<u64>,
    /// The time range of the shard group.
    pub time: TimeRange,
}

/// One query's view of the replicas. It starts from the replication progress that this node knows and is
/// corrected by the replicas' own responses.
pub(crate) struct ReplicaSelector {
    progress: Rc<ClusterProgress>,
    /// Each node's staleness, as raised by its `Stale` responses: 0 if current, 1 if missing recent writes, 2
    /// if recovering from downtime.
    staleness: RefCell<BTreeMap<NodeId, u64>>,
    lags: RefCell<Lags>,
    /// The nodes that failed to respond, with the reason.
    failed: RefCell<BTreeMap<NodeId, String>>,
    has_changed: Cell<bool>,
    /// Whether a stale replica has served part of the query.
    may_be_incomplete: Cell<bool>,
}

impl ReplicaSelector {
    pub(crate) fn new(progress: Rc<ClusterProgress>, lags: Lags) -> Self {
        let (staleness, failed, has_changed, may_be_incomplete) = Default::default();
        Self { progress, staleness, lags: RefCell::new(lags), failed, has_changed, may_be_incomplete }
    }

    pub(crate) fn set_lags(&self, lags: Lags) {
        self.lags.replace(lags);
    }

    fn lag_of(&self, shard: ShardId, node: NodeId) -> Option<Lag> {
        self.lags.borrow().get(&(shard, node)).copied()
    }

    /// Returns the staleness of one replica: that of its node, but at least 1 if it is lagging.
    pub(crate) fn replica_staleness(&self, shard: ShardId, node: NodeId, node_staleness: u64) -> u64 {
        node_staleness.max(u64::from(self.lag_of(shard, node).is_some()))
    }

    /// Returns whether none of the reachable `owners` is current, but one will be once it has stored the
    /// writes that are in flight to it.
    pub(crate) fn should_wait(&self, shard: ShardId, owners: impl Iterator<Item = NodeId>) -> bool {
        let usable =
            owners.filter(|node| !self.failed.borrow().contains_key(node) && self.staleness_of(*node) == 0);
        usable.map(|node| self.lag_of(shard, node)).min() == Some(Some(Lag::InFlight))
    }

    pub(crate) fn staleness_of(&self, node: NodeId) -> u64 {
        self.staleness.borrow().get(&node).copied().unwrap_or_else(|| self.progress.staleness_of(node))
    }

    /// Records that a node reported being more stale than expected.
    pub(crate) fn record_stale(&self, node: NodeId) {
        let current = self.staleness_of(node);
        if current == ClusterProgress::MAX_STALENESS {
            return self.record_failure(node, "replica has not caught up".to_owned());
        }
        self.staleness.borrow_mut().insert(node, current + 1);
        self.has_changed.set(true);
    }

    pub(crate) fn record_failure(&self, node: NodeId, reason: String) {
        self.failed.borrow_mut().insert(node, reason);
        self.has_changed.set(true);
    }

    pub(crate) fn record_response(&self, node: NodeId, shards: &[RemoteShard]) {
        let is_lagging = shards.iter().any(|remote| self.lag_of(remote.shard.shard, node).is_some());
        self.may_be_incomplete.set(self.may_be_incomplete.get() || is_lagging || self.staleness_of(node) > 0);
    }

    pub(crate) fn may_be_incomplete(&self) -> bool {
        self.may_be_incomplete.get()
    }

    /// Returns whether any node was marked as failed or more stale since the last call. A node can be marked
    /// only a few times, so a caller that retries only after a change terminates.
    pub(crate) fn take_changed(&self) -> bool {
        self.has_changed.take()
    }

    /// Returns whether a node has not failed and is less stale than the local replica, if there is one.
    pub(crate) fn is_candidate(&self, shard: ShardId, node: NodeId, local_staleness: Option<u64>) -> bool {
        !self.failed.borrow().contains_key(&node)
            && local_staleness
                .is_none_or(|local| self.replica_staleness(shard, node, self.staleness_of(node)) < local)
    }

    /// Selects a replica. Shards are spread over equally fast nodes, and stale or unreachable nodes come
    /// last.
    pub(crate) fn choose(&self, remote: &RemoteShard, state: impl Fn(NodeId) -> NodeState) -> Option<NodeId> {
        let (shard, count) = (remote.shard.shard, remote.owners.len() as u64);
        let owners = remote.owners.iter().copied().zip(shard.0 % count.max(1)..);
        let candidates = owners.filter(|(node, _)| self.is_candidate(shard, *node, remote.local_staleness));
        let best = candidates.min_by_key(|(node, rotation)| {
            let staleness = self.replica_staleness(shard, *node, self.staleness_of(*node));
            let rank = match state(*node) {
                NodeState::Unreachable => (3, 0),
                _ if staleness > 0 => (2, staleness as u32),
                NodeState::Slow => (1, 0),
                NodeState::Up { reply_ns } => (0, reply_ns.max(1).ilog2()),
            };
            (rank, rotation % count)
        });
        best.map(|(node, _)| node)
    }

    /// Formats the reasons why the replicas of `shards` failed.
    pub(crate) fn failure_reasons(&self, shards: &[RemoteShard]) -> String {
        let failed = self.failed.borrow();
        let relevant =
            failed.iter().filter(|(node, _)| shards.iter().any(|remote| remote.owners.contains(node)));
        relevant.map(|(node, reason)| format!("node {node}: {reason}")).collect::<Vec<_>>().join("; ")
    }
}

#[cfg(test)]
mod tests {
    use tidemark_engine::model::ShardGroupId;

    use super::*;

    const OWNERS: [NodeId; 2] = [NodeId(1), NodeId(2)];

    fn chosen(selector: &ReplicaSelector, shard: u64, local_staleness: Option<u64>) -> Option<u64> {
        let shard = ShardRef { shard: ShardId(shard), group: ShardGroupId(1) };
        let remote = RemoteShard { shard, owners: OWNERS.to_vec(), local_staleness, time: TimeRange::ALL };
        selector.choose(&remote, |_| NodeState::Up { reply_ns: 1 }).map(|node| node.0)
    }

    #[test]
    fn recovering_replica_is_chosen_last() {
        for (recovering, expected) in [(1, 2), (2, 1)] {
            let progress = ClusterProgress {
                behind: OWNERS.to_vec(),
                recovering: vec![NodeId(recovering)],
                ..ClusterProgress::default()
            };
            let selector = ReplicaSelector::new(Rc::new(progress), Lags::default());
            assert_eq!([1, 2].map(|shard| chosen(&selector, shard, None)), [Some(expected); 2]);
        }
    }

    #[test]
    fn replica_as_stale_as_local_is_not_chosen() {
        let selector = ReplicaSelector::new(Rc::default(), Lags::default());
        selector.record_failure(NodeId(1), "gone".to_owned());
        assert_eq!(chosen(&selector, 1, Some(1)), Some(2));
        selector.record_stale(NodeId(2));
        assert_eq!(
            [Some(1), Some(2), None].map(|local_staleness| chosen(&selector, 1, local_staleness)),
            [None, Some(2), Some(2)]
        );
    }
}
