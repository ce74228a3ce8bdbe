//! What the write path needs from the rest of the node.

use std::sync::Arc;

use tidemark_engine::data::{DatabaseId, Version};
use tidemark_engine::store::WriteOutcome;
use tidemark_meta::{ClusterMeta, MetaError};

use super::{Consistency, RoutedBatch, WriteError, WriteRequest};
use crate::cluster::placement::width::NewGroup;
use crate::cores::Now;
use crate::cores::destination::Destination;
use crate::cores::outbox::Outboxes;
use crate::cores::series_watch::SeriesWatch;

/// Called when the batches of a write are ordered among those of other writes. If it is already known which
/// batches fail and which rows are dropped before any is stored, it gets one result per batch.
pub type OnOrdered<'a> = &'a dyn Fn(Option<&[Result<WriteOutcome, WriteError>]>);

/// The node services that the write path depends on.
pub trait Backend {
    /// Returns this core's view of the cluster metadata.
    fn metadata(&self) -> Arc<ClusterMeta>;

    /// Returns bounds for the current time, given a reading of the system clock.
    fn now_at(&self, wall_ns: i64) -> Now {
        Now::exactly(wall_ns)
    }

    /// Fails with a retryable error if this node must not coordinate a write at the given level now.
    async fn admit(&self, _: Consistency) -> Result<(), WriteError> {
        Ok(())
    }

    /// Returns whether the request's names may have been resolved without the metadata lease.
    fn may_be_misdirected(&self, _: &WriteRequest<'_>) -> bool {
        false
    }

    /// Records where such a request has written, so that its names are checked later.
    async fn record_unconfirmed(&self, _: Vec<Destination>) -> Result<(), WriteError> {
        Ok(())
    }

    /// Returns the node's shared state for a database that has a series limit.
    fn series_watch(&self, _: DatabaseId) -> Option<Arc<SeriesWatch>> {
        None
    }

    /// Waits briefly for this node to list the known series of the database's stopped measurements.
    async fn wait_for_known_series(&self, _: DatabaseId) {}

    /// Creates a shard group. On success, [`metadata`](Self::metadata) includes it.
    async fn create_shard_group(&self, group: NewGroup<'_>) -> Result<(), MetaError>;

    /// Advances this core's clock and returns the version for a new write.
    fn next_write_version(&self) -> Version;

    /// Writes each batch to the owners of its shard, and returns one result per batch, in order. A successful
    /// batch is durable on as many replicas as `consistency` requires.
    async fn write(
        &self,
        batches: Vec<RoutedBatch>,
        consistency: Consistency,
    ) -> Vec<Result<WriteOutcome, WriteError>>;

    /// Like [`write`](Self::write). Calls `on_ordered` once, unless all batches fail before they are sent.
    async fn write_in_order(
        &self,
        batches: Vec<RoutedBatch>,
        consistency: Consistency,
        on_ordered: OnOrdered<'_>,
    ) -> Vec<Result<WriteOutcome, WriteError>> {
        on_ordered(None);
        self.write(batches, consistency).await
    }

    /// Returns the way to the queues of durable subscriptions. It is required if the metadata has any.
    fn outboxes(&self) -> Option<&Outboxes> {
        None
    }

    /// Completes after the longest time that a write may wait for a queue.
    async fn sleep_for_write_timeout(&self) {
        std::future::pending().await
    }

    /// Lets other tasks run.
    async fn yield_now(&self);
}
