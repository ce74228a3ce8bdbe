//! Queues a write for the durable subscriptions of its retention policy while it is being stored.
//!
//! Invariants:
//! 1. A write succeeds only once its lines are durable in every queue.
//! 2. The lines take their place before the write is acknowledged, so they precede those of any write that
//!    begins after that. The store and the queues may order concurrent writes differently.
//! 3. Rows that this node does not store are withheld. One of them could set a field's type at the
//!    destination, which would then reject the valid rows.

mod collector;
#[cfg(test)]
pub(super) mod tests;

use std::cell::{Cell, RefCell};

use futures_lite::future::or;
use tidemark_engine::store::WriteOutcome;

use super::{Backend, Consistency, RoutedBatch, WriteError};
use crate::cores::outbox::{Admitted, Refusal, Submitted};
use collector::Rows;
pub(super) use collector::{Collected, Collector};

/// Lines that the queues have admitted.
pub(super) struct DurableWrite {
    admitted: Admitted,
    rows: Rows,
}

impl DurableWrite {
    /// Fails with a retryable error if a queue cannot take the lines now. Nothing may then be stored.
    pub(super) fn admit(backend: &impl Backend, collected: Collected) -> Result<Box<Self>, WriteError> {
        let Collected { policy, lines, rows } = collected;
        let outboxes = backend.outboxes().expect("BUG: a durable subscription on a backend without outboxes");
        let admitted = outboxes.admit(&backend.metadata(), policy, lines).map_err(|refusal| {
            let reason = match refusal {
                Refusal::QueueIsFailing => {
                    "write failed: the queue of a durable subscription cannot be written; see SHOW \
                     SUBSCRIPTION BACKLOG"
                }
                Refusal::DiskIsBehind => "too many points of durable subscriptions are waiting for the disk",
            };
            WriteError::Busy(reason.to_owned())
        })?;
        Ok(Box::new(Self { admitted, rows }))
    }

    /// Like [`Backend::write`], and also returns whether the lines were queued. If the future is dropped
    /// after the batches were sent, the lines are still queued.
    pub(super) async fn write(
        self,
        backend: &impl Backend,
        batches: Vec<RoutedBatch>,
        consistency: Consistency,
    ) -> (Vec<Result<WriteOutcome, WriteError>>, Result<(), WriteError>) {
        let (admitted, submitted) = (Cell::new(Some(self.admitted)), RefCell::new(None::<Submitted>));
        let on_ordered = |checked: Option<&[Result<WriteOutcome, WriteError>]>| {
            let Some(mut slots) = admitted.take().map(Admitted::submit) else { return };
            if let Some(checked) = checked {
                slots.decide(|| self.rows.verdict(checked));
            }
            submitted.replace(Some(slots));
        };
        let results = backend.write_in_order(batches, consistency, &on_ordered).await;
        // Otherwise every batch has failed before it was sent.
        let Some(mut slots) = submitted.take() else { return (results, Ok(())) };
        slots.decide(|| self.rows.verdict(&results));
        let unavailable = |error| {
            WriteError::Unavailable(format!("failed to queue the points for a durable subscription: {error}"))
        };
        let timeout = async {
            backend.sleep_for_write_timeout().await;
            Err(WriteError::Timeout)
        };
        (results, or(async { slots.wait().await.map_err(unavailable) }, timeout).await)
    }
}
