//! Counts the acknowledgments of each batch until its consistency level is met or becomes impossible.

use std::cell::RefCell;
use std::rc::Rc;

use tidemark_engine::data::NodeId;
use tidemark_engine::task::notify::Signal;
use tidemark_meta::ClusterMeta;

use super::deliveries::Deliveries;
use super::oversized::OversizedBatches;
use crate::cluster::{NodeState, Nodes};
use crate::write::{Consistency, RoutedBatch, WriteError};

/// The acknowledgments of a write's batches, which are identified by their index. It lives as long as the
/// slowest delivery, so it holds no rows.
pub(crate) struct AckTracker {
    pub consistency: Consistency,
    batch_acks: RefCell<Vec<BatchAcks>>,
    pub(super) oversized: OversizedBatches,
    pub(super) deliveries: Deliveries,
    /// Notified on every response.
    pub changed: Signal,
}

/// The state of one batch. Only owners that count toward the consistency level are included.
struct BatchAcks {
    required_acks: usize,
    /// The number of owners that stored the batch. At `any` and the internal level `Reachable`, a stored hint
    /// also counts.
    acked: usize,
    /// The number of owners that have not responded yet.
    outstanding: usize,
    /// The number of owners that have not rejected the batch as too large.
    eligible_owners: usize,
    /// The error to report: "too large" if too few owners can ever accept the batch, otherwise the first
    /// other error.
    error: Option<WriteError>,
    /// The first owner that did not store the batch.
    failed_owner: Option<NodeId>,
    /// The shard was dropped, so any acknowledgment came from an owner with stale metadata.
    is_dropped: bool,
}

impl BatchAcks {
    fn is_consistency_met(&self) -> bool {
        !self.is_dropped && self.acked >= self.required_acks
    }

    fn has_failed(&self) -> bool {
        self.is_dropped || self.acked + self.outstanding < self.required_acks
    }

    /// Returns the client's error for a batch that has failed.
    fn error(&self, nodes: &dyn Nodes) -> WriteError {
        match &self.error {
            _ if self.is_dropped => WriteError::shard_dropped(),
            Some(error @ WriteError::TooLarge(_)) => error.clone(),
            // Some owners have stored the batch, or still may.
            _ if let Some(owner) = self.failed_owner.filter(|_| self.acked + self.outstanding > 0) => {
                too_few_replicas(self.required_acks, owner, nodes)
            }
            Some(WriteError::ConsistencyNotMet(reason)) => {
                WriteError::ConsistencyNotMet(format!("write failed: {reason}"))
            }
            // Return a local error unchanged, as a single node would.
            Some(error) => error.clone(),
            None => WriteError::ConsistencyNotMet("write failed".to_owned()),
        }
    }
}

/// Returns the error for a batch that needs `required` owners, and that `owner` has not stored. It does not
/// quote that owner's error, because clients would classify the whole write by words such as "disk full".
pub(super) fn too_few_replicas(required: usize, owner: NodeId, nodes: &dyn Nodes) -> WriteError {
    let is_unreachable = owner != nodes.local_id() && nodes.state(owner) == NodeState::Unreachable;
    let state = if is_unreachable { "is unreachable" } else { "did not confirm the write" };
    WriteError::too_few_replicas(required, &format!("node {} {state}", nodes.name(owner)))
}

impl AckTracker {
    pub(crate) fn new(batches: &[Rc<RoutedBatch>], consistency: Consistency) -> Self {
        let batch_acks = batches.iter().map(|routed| {
            let outstanding = consistency.counted_owners(routed.shard()).count();
            let required = consistency.required_acks(outstanding);
            BatchAcks {
                required_acks: required,
                acked: 0,
                outstanding,
                eligible_owners: outstanding,
                error: None,
                failed_owner: None,
                is_dropped: false,
            }
        });
        let batch_acks = RefCell::new(batch_acks.collect());
        let oversized = OversizedBatches::new(batches);
        let deliveries = Deliveries::new(batches);
        Self { consistency, batch_acks, oversized, deliveries, changed: Signal::new() }
    }

    pub(super) fn batch_count(&self) -> usize {
        self.batch_acks.borrow().len()
    }

    /// Records the response of an owner that counts toward the consistency level.
    pub(super) fn record_ack(&self, batch_index: usize) {
        self.record_response(batch_index, |batch_acks| batch_acks.acked += 1);
    }

    /// Like [`record_ack`](Self::record_ack).
    pub(super) fn record_rejection(&self, batch_index: usize, owner: NodeId, error: WriteError) {
        self.record_response(batch_index, |batch_acks| {
            batch_acks.failed_owner.get_or_insert(owner);
            if !matches!(error, WriteError::TooLarge(_)) {
                batch_acks.error.get_or_insert(error);
                return;
            }
            batch_acks.eligible_owners -= 1;
            if batch_acks.eligible_owners < batch_acks.required_acks {
                batch_acks.error = Some(error);
            }
        });
    }

    /// Fails a batch because its shard was dropped.
    pub(crate) fn mark_dropped(&self, batch_index: usize) {
        self.batch_acks.borrow_mut()[batch_index].is_dropped = true;
        self.changed.raise();
    }

    /// Fails the batches whose shards are no longer in `meta`.
    pub(crate) fn fail_dropped_shards(&self, batches: &[Rc<RoutedBatch>], meta: &ClusterMeta) {
        let dropped = batches.iter().enumerate().filter(|(_, routed)| routed.is_dropped_in(meta));
        dropped.for_each(|(at, _)| self.mark_dropped(at));
    }

    fn record_response(&self, batch_index: usize, update: impl FnOnce(&mut BatchAcks)) {
        self.batch_acks.borrow_mut()[batch_index].outstanding -= 1;
        update(&mut self.batch_acks.borrow_mut()[batch_index]);
        self.changed.raise();
    }

    /// Returns whether the client can get its response: all batches meet the level, or one cannot. At the
    /// internal level [`Consistency::Reachable`], success also needs a response or a hint for every owner.
    pub(crate) fn is_decided(&self) -> bool {
        let batch_acks = self.batch_acks.borrow();
        let waits_for_all = self.consistency == Consistency::Reachable;
        let is_complete =
            |batch: &BatchAcks| batch.is_consistency_met() && !(waits_for_all && batch.outstanding > 0);
        batch_acks.iter().all(is_complete) || batch_acks.iter().any(BatchAcks::has_failed)
    }

    /// Returns each batch's error, or `None` if it has met the level. If one batch has failed, the batches
    /// still in flight get its error instead of a timeout.
    pub(crate) fn errors(&self, nodes: &dyn Nodes) -> Vec<Option<WriteError>> {
        let batch_acks = self.batch_acks.borrow();
        let first_error = batch_acks.iter().find(|it| it.has_failed()).map(|it| it.error(nodes));
        let error = |batch_acks: &BatchAcks| match batch_acks {
            met if met.is_consistency_met() => None,
            failed if failed.has_failed() => Some(failed.error(nodes)),
            _ => Some(first_error.clone().unwrap_or(WriteError::Timeout)),
        };
        batch_acks.iter().map(error).collect()
    }
}
