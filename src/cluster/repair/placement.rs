//! Changes the owners of shards, on the leader, after a node is added or removed or the replication factor is
//! raised.
//!
//! 1. The leader assigns new owners to under-replicated shards. When no shard is under-replicated, it
//!    rebalances them ([`rebalance`]).
//! 2. A joining owner receives all writes but serves no queries. It copies the shard by itself and then marks
//!    itself as serving ([`reconcile`](super::reconcile)).
//! 3. The leader removes an owner that was replaced once no writes or queries can reach it, and the remaining
//!    replicas are healthy ([`departure`]).

use std::collections::VecDeque;
use std::rc::Rc;
use std::time::Duration;

use tidemark_meta::{Command, Leader, MetaStore};

use super::departure;
use crate::cluster::Nodes;
use crate::cores::Cores;

/// After this time, queries that began before all nodes knew that an owner is leaving have finished or can
/// fail over to another replica.
const QUERY_DRAIN_TIME: Duration = Duration::from_secs(60);

/// Interval between the leader's placement checks. One check handles many shards.
const PLACEMENT_INTERVAL: Duration = Duration::from_secs(5);

/// Runs on core 0 until shutdown. `unreachable` returns the nodes that must not get new shards.
pub(crate) async fn run(cores: Cores, nodes: Rc<dyn Nodes>, meta_store: MetaStore) {
    let runtime = cores.runtime().clone();
    let mut query_drain = DrainTracker::new(QUERY_DRAIN_TIME);
    let mut last_check_ns = 0;
    loop {
        runtime.housekeeping_tick().await;
        let (cluster_meta, now_ns) = (cores.view().current(), runtime.monotonic_ns());
        if cluster_meta.nodes.len() < 2 {
            continue;
        }
        let applied_index = cores.cluster_progress().reachable_applied_index;
        let drained_index = query_drain.advance(applied_index, now_ns);
        if meta_store.leader() != Leader::Local
            || now_ns < last_check_ns + PLACEMENT_INTERVAL.as_nanos() as u64
        {
            continue;
        }
        last_check_ns = now_ns;
        let removable = departure::removable_owners(&cores, &*nodes, &cluster_meta, drained_index).await;
        if !removable.is_empty() {
            let _ = cores.propose(Command::FinishMoves { owners: removable }).await;
        }
    }
}

/// Tracks how long all nodes have known each metadata index, to determine when operations that used older
/// metadata have finished.
struct DrainTracker {
    /// The maximum duration of an operation.
    drain_ns: u64,
    /// Each metadata index with the monotonic time, in nanoseconds, at which all nodes knew it, in ascending
    /// order. Of the indexes known for longer than `drain_ns`, only the newest is retained.
    indices: VecDeque<(u64, u64)>,
}

impl DrainTracker {
    fn new(drain_time: Duration) -> Self {
        Self { drain_ns: drain_time.as_nanos() as u64, indices: VecDeque::new() }
    }

    /// Records that all nodes know `index`, and returns the highest index known for the full drain time,
    /// or 0.
    fn advance(&mut self, index: u64, now_ns: u64) -> u64 {
        if self.indices.back().is_none_or(|(newest_index, _)| *newest_index < index) {
            self.indices.push_back((index, now_ns));
        }
        let is_drained = |entry: &(u64, u64)| entry.1 + self.drain_ns <= now_ns;
        while self.indices.get(1).is_some_and(is_drained) {
            self.indices.pop_front();
        }
        self.indices.front().filter(|entry| is_drained(entry)).map_or(0, |(index, _)| *index)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn drain_periods_of_successive_indexes_overlap() {
        const SECOND: u64 = 1_000_000_000;
        let mut tracker = DrainTracker::new(Duration::from_secs(10));
        let mut drained_at = |second: u64, index| tracker.advance(index, second * SECOND);
        assert_eq!(drained_at(1, 5), 0);
        assert_eq!(drained_at(5, 7), 0);
        assert_eq!(drained_at(11, 7), 5);
        assert_eq!(drained_at(12, 9), 5);
        assert_eq!(drained_at(15, 9), 7);
        assert_eq!(drained_at(100, 9), 9);
    }
}
