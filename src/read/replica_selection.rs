//! Selects the replica that serves a read. The least stale replicas are preferred, and among those the local
//! node, then the fastest.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use tidemark_engine::model::{NodeId, ShardRef, TimeRange};

use crate::cluster::NodeState;
use crate::cores::Lag;

/// A shard to read from another node.
#[derive(Debug, Clone)]
pub struct Away {
    pub shard: ShardRef,
    /// The other nodes that have a full replica.
    pub owners: Vec<NodeId>,
    /// The staleness of the local replica, if there is one.
    pub own_lack: Option<u64>,
    /// The time range of the shard group.
    pub time: TimeRange,
}

/// One query's view of the replicas. It starts from this node's view of the cluster and is corrected by the
/// replicas' own responses.
pub struct Owners {
    lag: Rc<Lag>,
    /// The minimum staleness that each node has reported: 0 if current, 1 if missing recent writes, 2 if
    /// recovering from downtime.
    lacks: RefCell<BTreeMap<NodeId, u64>>,
    /// The nodes that failed to respond, with the reason.
    lost: RefCell<BTreeMap<NodeId, String>>,
    has_learnt: Cell<bool>,
    /// Whether a stale replica has served part of the query.
    may_lack_rows: Cell<bool>,
}

impl Owners {
    pub fn new(lag: Rc<Lag>) -> Self {
        let (lacks, lost, has_learnt, may_lack_rows) = Default::default();
        Self { lag, lacks, lost, has_learnt, may_lack_rows }
    }

    pub fn lack_of(&self, node: NodeId) -> u64 {
        self.lacks.borrow().get(&node).copied().unwrap_or_else(|| self.lag.lack_of(node))
    }

    /// Records that a node reported being more stale than expected.
    pub fn note_behind(&self, node: NodeId) {
        let lack = self.lack_of(node);
        if lack == Lag::RETURNING {
            return self.note_lost(node, "replica has not caught up".to_owned());
        }
        self.lacks.borrow_mut().insert(node, lack + 1);
        self.has_learnt.set(true);
    }

    pub fn note_lost(&self, node: NodeId, reason: String) {
        self.lost.borrow_mut().insert(node, reason);
        self.has_learnt.set(true);
    }

    pub fn note_answer(&self, node: NodeId) {
        self.may_lack_rows.set(self.may_lack_rows.get() || self.lack_of(node) > 0);
    }

    pub fn may_lack_rows(&self) -> bool {
        self.may_lack_rows.get()
    }

    /// Returns whether any node was downgraded since the last call. Each node can be downgraded only a few
    /// times, which bounds retries.
    pub fn take_learnt(&self) -> bool {
        self.has_learnt.take()
    }

    /// Returns whether a node has not failed and is less stale than the local replica, if there is one.
    pub fn is_worth_asking(&self, node: NodeId, own_lack: Option<u64>) -> bool {
        !self.lost.borrow().contains_key(&node) && own_lack.is_none_or(|own| self.lack_of(node) < own)
    }

    /// Selects a replica. Shards are spread over equally fast nodes, and stale or unreachable nodes come
    /// last.
    pub fn choose(&self, away: &Away, state: impl Fn(NodeId) -> NodeState) -> Option<NodeId> {
        let count = away.owners.len() as u64;
        let owners = away.owners.iter().copied().zip(away.shard.shard.0 % count.max(1)..);
        let left = owners.filter(|(node, _)| self.is_worth_asking(*node, away.own_lack));
        let first = left.min_by_key(|(node, turn)| {
            let speed = match state(*node) {
                NodeState::Silent => (3, 0),
                _ if self.lack_of(*node) > 0 => (2, self.lack_of(*node) as u32),
                NodeState::Late => (1, 0),
                NodeState::Up { reply_ns } => (0, reply_ns.max(1).ilog2()),
            };
            (speed, turn % count)
        });
        first.map(|(node, _)| node)
    }

    /// Formats the reasons why the replicas of `shards` failed.
    pub fn reasons(&self, shards: &[Away]) -> String {
        let lost = self.lost.borrow();
        let asked = lost.iter().filter(|(node, _)| shards.iter().any(|away| away.owners.contains(node)));
        asked.map(|(node, reason)| format!("node {node}: {reason}")).collect::<Vec<_>>().join("; ")
    }
}

#[cfg(test)]
mod tests {
    use tidemark_engine::model::{ShardGroupId, ShardId};

    use super::*;

    const BOTH: [NodeId; 2] = [NodeId(1), NodeId(2)];

    fn chosen(owners: &Owners, shard: u64, own_lack: Option<u64>) -> Option<u64> {
        let shard = ShardRef { shard: ShardId(shard), group: ShardGroupId(1) };
        let away = Away { shard, owners: BOTH.to_vec(), own_lack, time: TimeRange::ALL };
        owners.choose(&away, |_| NodeState::Up { reply_ns: 1 }).map(|node| node.0)
    }

    #[test]
    fn of_owners_that_lack_something_the_one_that_was_away_is_asked_last() {
        for (returning, expected) in [(1, 2), (2, 1)] {
            let lag = Lag { behind: BOTH.to_vec(), returning: vec![NodeId(returning)], ..Lag::default() };
            let owners = Owners::new(Rc::new(lag));
            assert_eq!([1, 2].map(|shard| chosen(&owners, shard, None)), [Some(expected); 2]);
        }
    }

    #[test]
    fn nobody_is_asked_who_turns_out_to_lack_as_much_as_the_own_copy() {
        let owners = Owners::new(Rc::default());
        owners.note_lost(NodeId(1), "gone".to_owned());
        assert_eq!(chosen(&owners, 1, Some(1)), Some(2));
        owners.note_behind(NodeId(2));
        assert_eq!([Some(1), Some(2), None].map(|own| chosen(&owners, 1, own)), [None, Some(2), Some(2)]);
    }
}
