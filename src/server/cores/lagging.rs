//! Tracks the replicas that lack a write that this node has acknowledged, so that its queries can avoid them.
//!
//! Below consistency level `all`, a write is acknowledged while some replicas are still storing it. The
//! coordinating core records those replicas before it responds. A query reads the records directly, because
//! any core may have some, and asking would wake them all. It skips the cores that have none.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use tidemark_engine::data::{NodeId, ShardId};
use tidemark_runtime::{SharedAtomics, SharedSlots};

/// Hints that are lost within this time of each other count as one incident.
const INCIDENT_GAP_NS: u64 = 300_000_000_000;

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
    next_id: Cell<u64>,
    /// For each node, the time at which a hint was last dropped or could not be stored. It is never
    /// forgotten, because the hint's write may be acknowledged any time later.
    unhinted: RefCell<BTreeMap<NodeId, u64>>,
    shared: SharedLags,
    core: usize,
}

/// The records of all cores. Each core changes only its own.
#[derive(Clone)]
pub(crate) struct SharedLags {
    records: SharedSlots<Records>,
    /// Each core's number of records.
    counts: SharedAtomics,
}

#[derive(Default)]
struct Records {
    /// The replica and timestamp of each acknowledged batch that is in flight, by a unique id.
    in_flight: BTreeMap<u64, (Replica, u64)>,
    /// The timestamps of the oldest and the newest write that each replica missed.
    missed: BTreeMap<Replica, (u64, u64)>,
}

impl SharedLags {
    pub(crate) fn new(cores: usize) -> Self {
        Self { records: SharedSlots::new(cores), counts: SharedAtomics::new(cores) }
    }
}

impl LaggingReplicas {
    pub(crate) fn new(shared: SharedLags, core: usize) -> Self {
        let (next_id, unhinted) = Default::default();
        Self(Rc::new(Inner { next_id, unhinted, shared, core }))
    }

    /// Records a write as in flight to a replica until the guard is dropped. If the write fails, record that
    /// first, because other cores may look in between.
    pub(crate) fn record_in_flight(&self, replica: Replica, timestamp: u64) -> LagGuard {
        let id = self.0.next_id.replace(self.0.next_id.get() + 1);
        self.update(|records| _ = records.in_flight.insert(id, (replica, timestamp)));
        LagGuard { tracker: self.clone(), id }
    }

    /// Records a write that a replica did not store. Its hint must already be stored, or recorded as failed.
    pub(crate) fn record_missed(&self, replica: Replica, timestamp: u64) {
        self.update(|records| {
            let (oldest, newest) = records.missed.entry(replica).or_insert((timestamp, timestamp));
            (*oldest, *newest) = (timestamp.min(*oldest), timestamp.max(*newest));
        });
    }

    /// Records that a hint for `node` is lost. Returns false if that also happened recently.
    pub(crate) fn record_unhinted(&self, node: NodeId, now: u64) -> bool {
        self.0.unhinted.borrow_mut().insert(node, now).is_none_or(|last| now >= last + INCIDENT_GAP_NS)
    }

    /// Removes the missed writes that are older than everything that this core has `pending` for their node.
    /// A write from before the last loss of a hint stays until the cluster's `watermark` has passed it.
    pub(super) fn remove_delivered(&self, pending: &BTreeMap<NodeId, u64>, watermark: u64) {
        let unhinted = self.0.unhinted.borrow();
        self.update(|Records { missed, .. }| {
            missed.retain(|(_, node), (oldest, newest)| {
                unhinted.get(node).is_some_and(|lost| *oldest <= *lost && *lost.min(newest) >= watermark)
                    || pending.get(node).is_some_and(|first| *first <= *newest)
            });
        });
    }

    /// Returns the lagging replicas that `core` knows of, possibly with duplicates. Ignores in-flight writes
    /// after `until`.
    pub(crate) fn list(&self, core: usize, until: u64) -> Vec<(Replica, Lag)> {
        self.0.shared.records.with(core, |Records { in_flight, missed }| {
            let in_flight = in_flight.values().filter(|(_, timestamp)| *timestamp <= until);
            let in_flight = in_flight.map(|(replica, _)| (*replica, Lag::InFlight));
            in_flight.chain(missed.keys().map(|replica| (*replica, Lag::Missed))).collect()
        })
    }

    /// Returns the cores of this node that know of a lagging replica.
    pub(crate) fn cores_with_records(&self) -> impl Iterator<Item = usize> {
        let counts = &self.0.shared.counts;
        (0..counts.len()).filter(|core| counts.get(*core) > 0)
    }

    fn update(&self, change: impl FnOnce(&mut Records)) {
        let Inner { shared, core, .. } = &*self.0;
        shared.records.with(*core, |records| {
            change(records);
            shared.counts.set(*core, (records.in_flight.len() + records.missed.len()) as u64);
        });
    }
}

/// See [`LaggingReplicas::record_in_flight`].
pub(crate) struct LagGuard {
    tracker: LaggingReplicas,
    id: u64,
}

impl Drop for LagGuard {
    fn drop(&mut self) {
        self.tracker.update(|records| _ = records.in_flight.remove(&self.id));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODE: NodeId = NodeId(2);
    const MINUTE: u64 = 60_000_000_000;

    /// Loses a hint at `MINUTE`. The write at `timestamp` is acknowledged only after a later cleanup.
    fn is_lagging(timestamp: u64, watermark: u64) -> bool {
        let lagging = LaggingReplicas::new(SharedLags::new(1), 0);
        lagging.record_unhinted(NODE, MINUTE);
        lagging.remove_delivered(&BTreeMap::new(), 0);
        lagging.record_missed((ShardId(1), NODE), timestamp);
        lagging.remove_delivered(&BTreeMap::new(), watermark);
        !lagging.list(0, u64::MAX).is_empty()
    }

    #[test]
    fn write_whose_hint_may_be_lost_lags_until_the_watermark_passes_it() {
        assert!(is_lagging(7, 7));
        assert!(!is_lagging(7, 8));
    }

    #[test]
    fn write_from_after_a_lost_hint_lags_only_until_its_own_hint_is_delivered() {
        assert!(!is_lagging(MINUTE + 1, 0));
    }
}
