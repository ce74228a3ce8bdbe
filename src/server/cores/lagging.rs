//! Tracks the replicas that lack a write that this node has acknowledged, so that its queries can avoid them.
//!
//! Below consistency level `all`, a write is acknowledged while some replicas are still storing it. The
//! coordinating core records those replicas before it responds, and publishes whether it has any records. A
//! query asks only the cores that do, so a single node or an idle cluster sends no requests.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use tidemark_engine::model::{NodeId, ShardId};
use tidemark_runtime::SharedAtomics;

/// A lost hint is remembered for at least this long, to include writes that have yet to be acknowledged.
const UNHINTED_NS: u64 = 5_000_000_000;

/// A shard and one of its owners.
pub type Replica = (ShardId, NodeId);

/// Why a replica lacks an acknowledged write, from the shortest delay to the longest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Lag {
    /// The replica has not responded yet.
    InFlight,
    /// The replica did not store the write, and depends on a hint or a repair.
    Missed,
}

/// One core's record of lagging replicas. Cheap to clone. Timestamps are those of write versions.
#[derive(Clone)]
pub struct LaggingReplicas(Rc<Inner>);

struct Inner {
    /// The replica and timestamp of each acknowledged batch that is in flight, by a unique id.
    in_flight: RefCell<BTreeMap<u64, (Replica, u64)>>,
    next_id: Cell<u64>,
    /// The timestamp of the newest write that each replica missed.
    missed: RefCell<BTreeMap<Replica, u64>>,
    /// For each node, the time at which a hint was last dropped or could not be stored.
    unhinted: RefCell<BTreeMap<NodeId, u64>>,
    /// Each core's number of records.
    counts: SharedAtomics,
    core: usize,
}

impl LaggingReplicas {
    pub(crate) fn new(counts: SharedAtomics, core: usize) -> Self {
        let (in_flight, next_id, missed, unhinted) = Default::default();
        Self(Rc::new(Inner { in_flight, next_id, missed, unhinted, counts, core }))
    }

    /// Records a write as in flight to a replica until the guard is dropped.
    pub(crate) fn record_in_flight(&self, replica: Replica, timestamp: u64) -> LagGuard {
        let id = self.0.next_id.replace(self.0.next_id.get() + 1);
        self.0.in_flight.borrow_mut().insert(id, (replica, timestamp));
        self.publish_count();
        LagGuard { tracker: self.clone(), id }
    }

    /// Records a write that a replica did not store. Its hint must already be stored, or recorded as failed.
    pub(crate) fn record_missed(&self, replica: Replica, timestamp: u64) {
        let mut missed = self.0.missed.borrow_mut();
        missed.entry(replica).and_modify(|newest| *newest = timestamp.max(*newest)).or_insert(timestamp);
        drop(missed);
        self.publish_count();
    }

    /// Records that a hint for `node` is lost. Returns false if that also happened recently.
    pub(crate) fn record_unhinted(&self, node: NodeId, now: u64) -> bool {
        self.0.unhinted.borrow_mut().insert(node, now).is_none()
    }

    /// Removes the missed writes that are older than everything that this core has `pending` for their node.
    /// If hints for that node were lost, a write stays until the cluster's `watermark` has passed it.
    pub(super) fn remove_delivered(&self, pending: &BTreeMap<NodeId, u64>, watermark: u64, now: u64) {
        let (mut unhinted, mut missed) = (self.0.unhinted.borrow_mut(), self.0.missed.borrow_mut());
        missed.retain(|(_, node), newest| {
            unhinted.contains_key(node) && *newest >= watermark
                || pending.get(node).is_some_and(|oldest| *oldest <= *newest)
        });
        unhinted
            .retain(|node, lost| now < *lost + UNHINTED_NS || missed.keys().any(|(_, other)| other == node));
        drop(missed);
        self.publish_count();
    }

    /// Returns the lagging replicas, possibly with duplicates. Ignores in-flight writes after `until`.
    pub(super) fn list(&self, until: u64) -> Vec<(Replica, Lag)> {
        let (in_flight, missed) = (self.0.in_flight.borrow(), self.0.missed.borrow());
        let in_flight = in_flight.values().filter(|(_, timestamp)| *timestamp <= until);
        let in_flight = in_flight.map(|(replica, _)| (*replica, Lag::InFlight));
        in_flight.chain(missed.keys().map(|replica| (*replica, Lag::Missed))).collect()
    }

    /// Returns the cores of this node that know of a lagging replica.
    pub(crate) fn cores_with_records(&self) -> impl Iterator<Item = usize> {
        (0..self.0.counts.len()).filter(|core| self.0.counts.get(*core) > 0)
    }

    fn publish_count(&self) {
        let count = self.0.in_flight.borrow().len() + self.0.missed.borrow().len();
        self.0.counts.set(self.0.core, count as u64);
    }
}

/// See [`LaggingReplicas::record_in_flight`].
pub(crate) struct LagGuard {
    tracker: LaggingReplicas,
    id: u64,
}

impl Drop for LagGuard {
    fn drop(&mut self) {
        self.tracker.0.in_flight.borrow_mut().remove(&self.id);
        self.tracker.publish_count();
    }
}
