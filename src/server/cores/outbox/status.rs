//! What a node reports about one destination of a durable subscription.

use tidemark_engine::{binary_enum, binary_struct};
use tidemark_meta::SubscriptionId;

use super::QueueId;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DeliveryState {
    Idle,
    Sending,
    Retrying,
    /// The subscriber is disabled, or the node is fenced. Writes are still queued.
    Paused,
    /// The queue cannot be opened or written, so writes are refused.
    Failed,
    /// The node has yet to read the queue's files.
    Opening,
}

binary_enum!(DeliveryState {
    0 => Idle, 1 => Sending, 2 => Retrying, 3 => Paused, 4 => Failed, 5 => Opening,
});

/// Each point that a node has queued counts in exactly one of `points`, `sent`, `dropped` and `rejected`.
/// These survive restarts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DestinationStatus {
    pub subscription: SubscriptionId,
    /// The index of the destination's URL.
    pub destination: u32,
    pub state: DeliveryState,
    /// The backlog, including points that are not yet on disk.
    pub points: u64,
    /// The size of the backlog's lines as they are stored, without padding.
    pub bytes: u64,
    /// The limit on the queue's files, or 0 if the queue has not started.
    pub limit_bytes: u64,
    /// When the oldest point of the backlog was queued, in nanoseconds of this node's wall clock.
    pub oldest_at: Option<i64>,
    pub sent: u64,
    /// Points lost to the limit, to corruption, or with a deleted directory.
    pub dropped: u64,
    /// Points that the destination called invalid, or that line protocol cannot express.
    pub rejected: u64,
    /// Why the state is `Retrying` or `Failed`, without secrets.
    pub error: String,
}

binary_struct!(DestinationStatus {
    subscription,
    destination,
    state,
    points,
    bytes,
    limit_bytes,
    oldest_at,
    sent,
    dropped,
    rejected,
    error
});

impl DestinationStatus {
    /// Returns the status of a queue about which nothing is known yet.
    pub(crate) fn opening(QueueId { subscription, destination }: QueueId) -> Self {
        let (points, bytes, limit_bytes, oldest_at, sent, dropped, rejected, error) = Default::default();
        let state = DeliveryState::Opening;
        Self {
            subscription,
            destination,
            state,
            points,
            bytes,
            limit_bytes,
            oldest_at,
            sent,
            dropped,
            rejected,
            error,
        }
    }

    pub(crate) fn queue(&self) -> QueueId {
        QueueId { subscription: self.subscription, destination: self.destination }
    }

    /// Returns whether the numbers include everything in the queue's files.
    pub(crate) fn is_counted(&self) -> bool {
        !matches!(self.state, DeliveryState::Failed | DeliveryState::Opening)
    }

    /// Returns whether it is certain that no point waits.
    pub(crate) fn is_drained(&self) -> bool {
        self.points == 0 && self.is_counted()
    }
}
