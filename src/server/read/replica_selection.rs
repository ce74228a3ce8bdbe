//! Selects the replica that serves each shard of a read, without I/O.
//!
//! The least stale replica is preferred, and among equals the local one, then one in the same zone, then the
//! fastest. What this node knows about a remote replica can be a second old, so it only decides which replica
//! is asked first. A remote replica is ruled out by its own response, or because it lacks a write that this
//! node has acknowledged or a delete that the metadata lists.
//!
//! A replica is asked to serve only if it is no more stale than the best alternative can be. Each refusal
//! raises the lowest staleness that the replica can have, so the selection terminates.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};

use tidemark_engine::data::{NodeId, ShardId, ShardRef};
use tidemark_model::TimeRange;

use super::failover::FailedNodes;
use super::messages::{NOT_SERVING, ShardStaleness};
use super::own_writes::Lags;
use crate::cluster::NodeState;
use crate::cluster::error_text::without_name;
use crate::cores::{ClusterProgress, Lag, Replica};

/// A shard to read from another node.
#[derive(Debug, Clone)]
pub(crate) struct RemoteShard {
    pub shard: ShardRef,
    /// The other nodes that serve the shard, each with the staleness that this node expects of it.
    pub owners: Vec<(NodeId, u64)>,
    /// The staleness of the local replica, if there is one.
    pub local_staleness: Option<u64>,
    /// The time range of the shard group.
    pub time: TimeRange,
}

/// A shard that is requested from a particular node.
#[derive(Debug, Clone)]
pub(crate) struct AssignedShard {
    pub remote: RemoteShard,
    /// The highest staleness at which the node may serve the shard.
    pub staleness_max: u64,
}

/// One read's view of the replicas, corrected by their responses.
#[derive(Default)]
pub(crate) struct ReplicaSelector {
    /// The nodes on which the statement has failed before. They count as unreachable.
    pub avoided: FailedNodes,
    /// The nodes that are about to shut down. They count as slow.
    stopping: Vec<NodeId>,
    /// The nodes in this node's zone. They are preferred unless they are slow.
    nearby: Vec<NodeId>,
    /// The staleness that replicas reported when they refused a request, or served it although stale.
    reported: RefCell<BTreeMap<Replica, u64>>,
    lags: RefCell<Lags>,
    /// The nodes that failed to respond, with the reason.
    failed: RefCell<BTreeMap<NodeId, String>>,
    /// Whether a node has failed only because it was overloaded.
    pub has_met_overload: Cell<bool>,
    has_changed: Cell<bool>,
    /// The time range that covers the shards that stale remote replicas have served.
    stale_range: Cell<Option<TimeRange>>,
}

/// Returns the smallest time range that covers all `ranges`, or `None` if there are none.
pub(super) fn covering_range(ranges: impl IntoIterator<Item = TimeRange>) -> Option<TimeRange> {
    ranges.into_iter().reduce(|a, b| TimeRange::new(a.start.min(b.start), a.end.max(b.end)))
}

impl ReplicaSelector {
    pub(crate) fn new(avoided: FailedNodes, stopping: Vec<NodeId>, nearby: Vec<NodeId>) -> Self {
        Self { avoided, stopping, nearby, ..Self::default() }
    }

    pub(crate) fn set_lags(&self, lags: Lags) {
        self.lags.replace(lags);
    }

    fn lag_of(&self, shard: ShardId, node: NodeId) -> Option<Lag> {
        self.lags.borrow().get(&(shard, node)).copied()
    }

    fn reported(&self, shard: ShardId, node: NodeId) -> Option<u64> {
        self.reported.borrow().get(&(shard, node)).copied()
    }

    fn has_failed(&self, node: NodeId) -> bool {
        self.failed.borrow().contains_key(&node)
    }

    /// Returns the lowest staleness that a replica can have, given its refusals and this node's own writes.
    pub(crate) fn staleness_min(&self, shard: ShardId, node: NodeId) -> u64 {
        self.reported(shard, node).unwrap_or(0).max(u64::from(self.lag_of(shard, node).is_some()))
    }

    /// Returns whether the one of the reachable `owners` that is most likely to be current has yet to store
    /// the writes that are in flight to it. Each owner comes with its expected staleness.
    pub(crate) fn should_wait(&self, shard: ShardId, owners: impl Iterator<Item = (NodeId, u64)>) -> bool {
        let usable = owners.filter(|&(node, expected)| {
            expected < NOT_SERVING
                && !self.has_failed(node)
                && self.reported(shard, node).is_none()
                && self.lag_of(shard, node).is_none_or(|lag| lag == Lag::InFlight)
        });
        let rank = |(node, expected)| (self.avoided.contains(node), expected > 0, self.lag_of(shard, node));
        usable.map(rank).min().is_some_and(|(.., lag)| lag.is_some())
    }

    /// Records that a node refused a request for `shards` because some of them are too stale.
    pub(crate) fn record_refusal(&self, node: NodeId, shards: &[AssignedShard], stale: &ShardStaleness) {
        let mut is_justified = false;
        for AssignedShard { remote, staleness_max } in shards {
            let staleness = stale.of(remote.shard.shard);
            if staleness > *staleness_max {
                self.reported.borrow_mut().insert((remote.shard.shard, node), staleness);
                is_justified = true;
            }
        }
        match is_justified {
            true => self.has_changed.set(true),
            false => self.record_failure(node, "the request was refused without a reason".to_owned()),
        }
    }

    /// Discards the refusals, because the replicas may have caught up since.
    pub(crate) fn forget_refusals(&self) {
        self.reported.take();
    }

    /// Returns whether a node has responded that it does not serve a shard.
    pub(crate) fn has_met_non_serving_owner(&self) -> bool {
        self.reported.borrow().values().any(|staleness| *staleness >= NOT_SERVING)
    }

    pub(crate) fn record_failure(&self, node: NodeId, reason: String) {
        self.failed.borrow_mut().insert(node, reason);
        self.has_changed.set(true);
    }

    /// Records that a node has served `shards`, and has reported some of them as `stale`.
    pub(crate) fn record_response(&self, node: NodeId, shards: &[AssignedShard], stale: &ShardStaleness) {
        let is_stale = |shard| stale.of(shard) > 0 || self.lag_of(shard, node).is_some();
        let shards = shards.iter().map(|assigned| &assigned.remote);
        let reports = shards.clone().map(|remote| ((remote.shard.shard, node), stale.of(remote.shard.shard)));
        self.reported.borrow_mut().extend(reports.filter(|(_, staleness)| *staleness > 0));
        let ranges = shards.filter(|remote| is_stale(remote.shard.shard)).map(|remote| remote.time);
        self.stale_range.set(covering_range(ranges.chain(self.stale_range.get())));
    }

    /// Returns the time range that covers the shards that stale replicas have served since the last call.
    pub(crate) fn take_stale_range(&self) -> Option<TimeRange> {
        self.stale_range.take()
    }

    /// Returns whether any node has failed or refused a request since the last call. That can happen only a
    /// few times per replica, so a caller that retries only after a change terminates.
    pub(crate) fn take_changed(&self) -> bool {
        self.has_changed.take()
    }

    /// Returns whether a replica may be able to serve, and be less stale than the local one if there is one.
    /// The owner comes with its expected staleness.
    pub(crate) fn is_candidate(
        &self,
        shard: ShardId,
        (node, expected): (NodeId, u64),
        local_staleness: Option<u64>,
    ) -> bool {
        expected < NOT_SERVING
            && !self.has_failed(node)
            && self.staleness_min(shard, node) < local_staleness.unwrap_or(NOT_SERVING)
    }

    /// Selects a replica, and returns it with the highest staleness to accept from it. Shards are spread over
    /// equally fast nodes. Unreachable nodes are tried last, and only if there is no local replica.
    pub(crate) fn choose(
        &self,
        remote: &RemoteShard,
        state: impl Fn(NodeId) -> NodeState,
    ) -> Option<(NodeId, u64)> {
        let (shard, count) = (remote.shard.shard, remote.owners.len() as u64);
        let is_reachable = |node| state(node) != NodeState::Unreachable && !self.avoided.contains(node);
        let owners = remote.owners.iter().copied().zip(shard.0 % count.max(1)..);
        let candidates = owners.filter(|(owner, _)| {
            self.is_candidate(shard, *owner, remote.local_staleness)
                && (remote.local_staleness.is_none() || is_reachable(owner.0))
        });
        let ((best, best_expected), _) = candidates.clone().min_by_key(|((node, expected), rotation)| {
            let speed = match state(*node) {
                NodeState::Up { reply_ns } if !self.stopping.contains(node) => Some(reply_ns.max(1).ilog2()),
                _ => None,
            };
            let cost = (speed.is_none(), !self.nearby.contains(node), speed);
            (!is_reachable(*node), self.staleness_min(shard, *node), *expected, cost, rotation % count)
        })?;
        let others = candidates.filter(|((node, _), _)| *node != best && is_reachable(*node));
        // Of two equally stale replicas, the one that was current a moment ago may be so again soon, so it is
        // asked last.
        let others = others.map(|((node, expected), _)| {
            self.staleness_min(shard, node).saturating_sub(u64::from(expected < best_expected))
        });
        // A candidate is less stale than the local replica, so the subtraction cannot overflow.
        let better_than_local = remote.local_staleness.map(|local| local - 1);
        let limits = others.chain(better_than_local);
        Some((best, limits.min().unwrap_or(ClusterProgress::MAX_STALENESS)))
    }

    /// Formats the reasons why the replicas of `shards` cannot be read.
    pub(crate) fn failure_reasons(&self, shards: &[RemoteShard], name: impl Fn(NodeId) -> String) -> String {
        let failed = self.failed.borrow();
        let owners = shards.iter().flat_map(|remote| &remote.owners);
        let reason = |node: NodeId| failed.get(&node).map_or("replica is not serving reads", String::as_str);
        let nodes: BTreeSet<NodeId> = owners.map(|(node, _)| *node).collect();
        let describe = |node| {
            let name = name(node);
            format!("node {name}: {}", without_name(&name, reason(node)))
        };
        Vec::from_iter(nodes.into_iter().map(describe)).join("; ")
    }
}

#[cfg(test)]
mod tests {
    use std::rc::Rc;

    use tidemark_engine::data::ShardGroupId;

    use super::*;

    const UP: NodeState = NodeState::Up { reply_ns: 1 };

    /// Returns a shard on nodes 1 and 2 that covers the ten nanoseconds from `10 * id`.
    fn shard(id: u64, expected: [u64; 2], local_staleness: Option<u64>) -> RemoteShard {
        RemoteShard {
            shard: ShardRef { shard: ShardId(id), group: ShardGroupId(id) },
            owners: vec![(NodeId(1), expected[0]), (NodeId(2), expected[1])],
            local_staleness,
            time: TimeRange::new(10 * id as i64, 10 * id as i64 + 10),
        }
    }

    fn assigned(id: u64) -> AssignedShard {
        AssignedShard { remote: shard(id, [0, 0], None), staleness_max: 0 }
    }

    fn stale(id: u64, staleness: u64) -> ShardStaleness {
        [(ShardId(id), staleness)].into_iter().collect()
    }

    /// Reads a shard whose replicas have the `actual` staleness. Returns the nodes that were asked, the node
    /// that served it, and whether the result needs a warning.
    fn read(expected: [u64; 2], actual: [u64; 2], local: Option<u64>) -> (Vec<u64>, Option<u64>, bool) {
        let (selector, remote, mut asked) =
            (ReplicaSelector::default(), shard(2, expected, local), Vec::new());
        while let Some((node, staleness_max)) = selector.choose(&remote, |_| UP) {
            asked.push(node.0);
            let staleness = actual[node.0 as usize - 1];
            let request = [AssignedShard { remote: remote.clone(), staleness_max }];
            if staleness <= staleness_max {
                selector.record_response(node, &request, &stale(2, staleness));
                return (asked, Some(node.0), selector.take_stale_range().is_some());
            }
            selector.record_refusal(node, &request, &stale(2, staleness));
        }
        (asked, None, false)
    }

    #[test]
    fn replicas_own_view_decides_where_to_read_and_whether_to_warn() {
        assert_eq!(read([0, 0], [0, 0], None), (vec![1], Some(1), false));
        assert_eq!(read([1, 0], [1, 0], None), (vec![2], Some(2), false));
        assert_eq!(read([0, 0], [1, 0], None), (vec![1, 2], Some(2), false));
        assert_eq!(read([2, 1], [0, 0], None), (vec![2], Some(2), false));
        assert_eq!(read([0, 2], [1, 0], None), (vec![1, 2], Some(2), false));
        assert_eq!(read([0, 0], [1, 1], None), (vec![1, 2], Some(2), true));
        assert_eq!(read([0, 0], [1, 2], None), (vec![1, 2, 1], Some(1), true));
        assert_eq!(read([0, 0], [2, NOT_SERVING], None), (vec![1, 2, 1], Some(1), true));
        assert_eq!(read([0, 0], [NOT_SERVING; 2], None), (vec![1, 2], None, false));
        assert_eq!(read([0, 1], [1, 1], None), (vec![1, 2, 1], Some(1), true));
        assert_eq!(read([NOT_SERVING, 0], [1, 2], None), (vec![2], Some(2), true));
    }

    #[test]
    fn stopping_and_failed_nodes_are_chosen_last() {
        let (failed, remote) = (FailedNodes::default(), shard(2, [0, 0], None));
        let choose =
            |stopping| ReplicaSelector::new(failed.clone(), stopping, Vec::new()).choose(&remote, |_| UP);
        assert_eq!(choose(Vec::new()), Some((NodeId(1), 0)));
        assert_eq!(choose(vec![NodeId(1)]), Some((NodeId(2), 0)));
        failed.insert(NodeId(2));
        assert_eq!(choose(vec![NodeId(1)]), Some((NodeId(1), 2)));
    }

    #[test]
    fn own_zone_is_preferred_unless_its_replica_is_stale_or_slow() {
        let choose = |expected, nearby_state| {
            let selector = ReplicaSelector::new(FailedNodes::default(), Vec::new(), vec![NodeId(2)]);
            let state = |node| if node == NodeId(2) { nearby_state } else { UP };
            selector.choose(&shard(2, expected, None), state).map(|(node, _)| node.0)
        };
        assert_eq!(choose([0, 0], NodeState::Up { reply_ns: 1_000 }), Some(2));
        assert_eq!(choose([0, 1], UP), Some(1));
        assert_eq!(choose([0, 0], NodeState::Slow), Some(1));
        assert_eq!(choose([0, 0], NodeState::Unreachable), Some(1));
    }

    #[test]
    fn remote_replica_is_read_only_if_it_is_less_stale_than_the_local_one() {
        assert_eq!(read([1, 1], [1, 0], Some(1)), (vec![1, 2], Some(2), false));
        assert_eq!(read([0, 0], [1, 1], Some(1)), (vec![1, 2], None, false));
        assert_eq!(read([0, 0], [2, 1], Some(2)), (vec![1, 2], Some(2), true));
    }

    #[test]
    fn refusal_reroutes_only_the_stale_shards() {
        let (selector, request) = (ReplicaSelector::default(), [2, 4].map(assigned));
        selector.record_refusal(NodeId(1), &request, &stale(4, 1));
        let chosen = request.map(|assigned| selector.choose(&assigned.remote, |_| UP));
        assert_eq!(chosen, [Some((NodeId(1), 0)), Some((NodeId(2), 1))]);
    }

    #[test]
    fn refusal_without_a_stale_shard_counts_as_a_failure() {
        let selector = ReplicaSelector::default();
        selector.record_refusal(NodeId(1), &[assigned(2)], &stale(3, 1));
        assert_eq!(selector.choose(&assigned(2).remote, |_| UP), Some((NodeId(2), 2)));
    }

    #[test]
    fn stale_response_is_not_final_while_a_write_is_in_flight_to_another_replica() {
        let selector = ReplicaSelector::default();
        selector.set_lags(Rc::new([((ShardId(2), NodeId(2)), Lag::InFlight)].into()));
        assert!(!selector.should_wait(ShardId(2), assigned(2).remote.owners.into_iter()));
        assert_eq!(selector.choose(&assigned(2).remote, |_| UP), Some((NodeId(1), 1)));
        selector.record_response(NodeId(1), &[assigned(2)], &stale(2, 1));
        let should_wait = |owners: &[(u64, u64)]| {
            selector.should_wait(ShardId(2), owners.iter().map(|(node, expected)| (NodeId(*node), *expected)))
        };
        assert!(should_wait(&[(1, 0), (2, 1)]));
        assert!(should_wait(&[(2, 1)]), "the expectation may be outdated");
        assert!(!should_wait(&[(1, 0), (2, 1), (3, 1)]), "another replica can be asked at once");
        assert!(!should_wait(&[(1, 0), (2, NOT_SERVING)]));
        selector.set_lags(Rc::default());
        assert!(!should_wait(&[(1, 0), (2, 1)]));
    }

    #[test]
    fn stale_range_covers_only_stale_and_lagging_replicas() {
        let selector = ReplicaSelector::default();
        selector.set_lags(Rc::new([((ShardId(3), NodeId(1)), Lag::Missed)].into()));
        selector.record_response(NodeId(1), &[1, 2, 3, 4].map(assigned), &stale(2, 1));
        assert_eq!(selector.take_stale_range(), Some(TimeRange::new(20, 40)));
        assert_eq!(selector.take_stale_range(), None);
    }
}
