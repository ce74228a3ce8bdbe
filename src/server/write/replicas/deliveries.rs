//! Tracks which owners have not stored the batches of a write. Once the write is acknowledged, reports them
//! as [lagging](crate::cores::lagging), so that this node's queries read other replicas.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use tidemark_engine::data::NodeId;

use crate::cores::LaggingReplicas;
use crate::cores::lagging::LagGuard;
use crate::write::RoutedBatch;

/// The state of a batch that an owner has not stored.
enum State {
    InFlight,
    /// In flight, and the client has its acknowledgment.
    Acknowledged {
        _guard: LagGuard,
    },
    /// The delivery failed before the acknowledgment.
    Missed,
}

/// The unfinished and failed deliveries of a write, by owner and batch index.
pub(super) struct Deliveries(RefCell<BTreeMap<(NodeId, usize), State>>);

impl Deliveries {
    pub(super) fn new(batches: &[Rc<RoutedBatch>]) -> Self {
        let states = batches.iter().enumerate().flat_map(|(index, routed)| {
            routed.shard().owners.iter().map(move |owner| ((owner.node, index), State::InFlight))
        });
        Self(RefCell::new(states.collect()))
    }

    pub(super) fn record_stored(&self, batch_index: usize, node: NodeId) {
        self.0.borrow_mut().remove(&(node, batch_index));
    }

    /// Records that `node` missed the batches that it has not stored by now.
    pub(super) fn finish<'a>(
        &self,
        node: NodeId,
        batch: impl Fn(usize) -> &'a RoutedBatch,
        lagging: &LaggingReplicas,
    ) {
        for ((_, index), state) in self.0.borrow_mut().range_mut((node, 0)..=(node, usize::MAX)) {
            if matches!(state, State::Acknowledged { .. }) {
                let write = &batch(*index).write;
                lagging.record_missed((write.shard, node), write.batch.version().timestamp);
            }
            *state = State::Missed;
        }
    }

    /// Reports the owners that lack an acknowledged batch. Call this before responding to the client.
    pub(super) fn acknowledge(
        &self,
        batches: &[Rc<RoutedBatch>],
        is_acknowledged: impl Fn(usize) -> bool,
        lagging: &LaggingReplicas,
    ) {
        let mut states = self.0.borrow_mut();
        for ((node, index), state) in states.iter_mut().filter(|((_, index), _)| is_acknowledged(*index)) {
            let write = &batches[*index].write;
            let (replica, timestamp) = ((write.shard, *node), write.batch.version().timestamp);
            match state {
                State::InFlight => {
                    *state = State::Acknowledged { _guard: lagging.record_in_flight(replica, timestamp) };
                }
                State::Missed => lagging.record_missed(replica, timestamp),
                State::Acknowledged { .. } => {}
            }
        }
    }
}
