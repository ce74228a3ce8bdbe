//! Decides whether a batch that an owner rejected as too large is worth a hint.
//!
//! It is if another owner may store the whole batch. If every owner rejects a row, a hint could never be
//! delivered. Each owner then keeps the rows that it accepted, and fetches those that only others accepted.

use std::cell::RefCell;
use std::rc::Rc;

use tidemark_engine::task::notify::Signal;

use crate::write::RoutedBatch;

/// Which batches of a write the owners rejected as too large. Batches are identified by their index.
pub(super) struct OversizedBatches {
    batches: RefCell<Vec<BatchRejections>>,
    /// Raised when an owner has responded to all of its requests, or they have failed.
    changed: Signal,
}

struct BatchRejections {
    /// The number of owners that have not finished, including those that do not serve queries.
    outstanding: usize,
    /// True if an owner finished with any result other than "too large".
    may_fit: bool,
}

impl OversizedBatches {
    pub(super) fn new(batches: &[Rc<RoutedBatch>]) -> Self {
        let batches = batches
            .iter()
            .map(|routed| BatchRejections { outstanding: routed.shard().owners.len(), may_fit: false });
        Self { batches: RefCell::new(batches.collect()), changed: Signal::new() }
    }

    /// Records that an owner has finished with the batches in `sent`, and which of them were too large for
    /// it. Must be called once for each owner.
    pub(super) fn record_finished(&self, sent: &[usize], too_large: &[usize]) {
        for index in sent {
            let batch = &mut self.batches.borrow_mut()[*index];
            batch.outstanding -= 1;
            batch.may_fit |= !too_large.contains(index);
        }
        self.changed.raise();
    }

    /// Returns whether some owner has stored the whole batch or may store it later. Waits for the other
    /// owners to finish if the result depends on them.
    pub(super) async fn may_fit(&self, batch_index: usize) -> bool {
        let may_fit = || self.batches.borrow()[batch_index].may_fit;
        self.changed.until(|| may_fit() || self.batches.borrow()[batch_index].outstanding == 0).await;
        may_fit()
    }
}
