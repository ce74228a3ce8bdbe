//! Tracks versioned writes that have not reached all their replicas. The node cannot promise to send nothing
//! below a timestamp until the older ones are done.
//!
//! Write timestamps here come from the hybrid logical clock (HLC) that versions writes. They are unrelated to
//! the timestamps of points.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use tidemark_engine::data::{NodeId, Version};

/// The destination of a version that only holds the promise. No member has this id.
const NO_NODE: NodeId = NodeId(0);

/// One core's in-flight writes and deletes. Cheap to clone.
#[derive(Clone, Default)]
pub struct InFlightWrites(Rc<Inner>);

#[derive(Default)]
struct Inner {
    /// The in-flight HLC timestamps per destination node, each paired with a unique id.
    timestamps: RefCell<BTreeMap<NodeId, BTreeSet<(u64, u64)>>>,
    next_id: Cell<u64>,
    /// Has one reference for each request in progress, besides this one.
    requests: Rc<()>,
}

impl InFlightWrites {
    /// Marks a version as in flight to `node` until the guard is dropped. Call this without yielding after
    /// the version is issued, or the node's promise could pass it.
    pub(crate) fn begin(&self, node: NodeId, Version { timestamp, .. }: Version) -> InFlightGuard {
        let entry = (timestamp, self.0.next_id.replace(self.0.next_id.get() + 1));
        self.0.timestamps.borrow_mut().entry(node).or_default().insert(entry);
        InFlightGuard { tracker: self.clone(), node, entry }
    }

    /// Like [`begin`](Self::begin), but makes no node count as behind, however long it takes. This suits a
    /// delete, because the metadata lists the nodes that have yet to apply it.
    pub(crate) fn hold_promise(&self, version: Version) -> InFlightGuard {
        self.begin(NO_NODE, version)
    }

    /// Keeps this node from being decommissioned until the guard is dropped. It needs no version.
    pub(crate) fn begin_request(&self) -> Rc<()> {
        Rc::clone(&self.0.requests)
    }

    /// Returns whether no request or version is in flight.
    pub(crate) fn is_idle(&self) -> bool {
        Rc::strong_count(&self.0.requests) == 1 && self.0.timestamps.borrow().values().all(BTreeSet::is_empty)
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oldest_in_flight_timestamp_is_tracked_per_node() {
        let in_flight = InFlightWrites::default();
        let [node_1, node_2] = [1, 2].map(NodeId);
        let first = in_flight.begin(node_1, Version::new(5, 1));
        let second = in_flight.begin(node_1, Version::new(5, 1));
        let _other = in_flight.begin(node_2, Version::new(7, 1));
        let later = in_flight.begin(node_1, Version::new(9, 1));
        assert_eq!(in_flight.oldest(), BTreeMap::from([(node_1, 5), (node_2, 7)]));
        drop(first);
        assert_eq!(in_flight.oldest()[&node_1], 5);
        drop(second);
        assert_eq!(in_flight.oldest()[&node_1], 9);
        drop(later);
        assert_eq!(in_flight.oldest(), BTreeMap::from([(node_2, 7)]));
    }
}
