//! The part of a write that goes to one owner.

use std::collections::BTreeMap;
use std::rc::Rc;

use tidemark_engine::data::NodeId;

use super::acks::AckTracker;
use crate::write::{RoutedBatch, WriteError};

/// The batches for one owner. It keeps no other batch alive, so a stalled owner holds only its own share.
pub(super) struct Delivery {
    pub node: NodeId,
    pub acks: Rc<AckTracker>,
    /// The number of other nodes that the write goes to.
    pub peer_count: usize,
    /// Sorted by the batch's index in the write, which identifies it.
    batches: Vec<(usize, Rc<RoutedBatch>)>,
}

impl Delivery {
    /// Returns a delivery for each owner of `batches`.
    pub(super) fn to_each_owner(
        batches: &[Rc<RoutedBatch>],
        acks: &Rc<AckTracker>,
        local_node: NodeId,
    ) -> impl Iterator<Item = Self> {
        let mut by_node = BTreeMap::<NodeId, Vec<_>>::new();
        for (index, routed) in batches.iter().enumerate() {
            for owner in &routed.shard().owners {
                by_node.entry(owner.node).or_default().push((index, Rc::clone(routed)));
            }
        }
        let peer_count = by_node.len() - usize::from(by_node.contains_key(&local_node));
        by_node.into_iter().map(move |(node, batches)| Self {
            node,
            acks: Rc::clone(acks),
            peer_count,
            batches,
        })
    }

    pub(super) fn indexes(&self) -> Vec<usize> {
        self.batches.iter().map(|(index, _)| *index).collect()
    }

    pub(super) fn batch(&self, index: usize) -> &RoutedBatch {
        let position = self.batches.binary_search_by_key(&index, |(index, _)| *index);
        &self.batches[position.expect("BUG: the batch has other owners")].1
    }

    /// Returns the memory of the batches.
    pub(super) fn bytes(&self) -> u64 {
        self.batches.iter().map(|(_, routed)| routed.bytes() as u64).sum()
    }

    pub(super) fn record_ack(&self, index: usize) {
        if self.counts_for(index) {
            self.acks.record_ack(index);
        }
    }

    pub(super) fn record_rejection(&self, index: usize, error: WriteError) {
        if self.counts_for(index) {
            self.acks.record_rejection(index, self.node, error);
        }
    }

    /// Returns whether this owner counts toward the consistency level of a batch.
    fn counts_for(&self, index: usize) -> bool {
        self.acks.consistency.counted_owners(self.batch(index).shard()).any(|owner| owner == self.node)
    }
}
