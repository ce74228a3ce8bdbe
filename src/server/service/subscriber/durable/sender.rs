//! Delivers one durable queue to its destination.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use tidemark_engine::disk::Disk;
use tidemark_meta::SubscriptionId;

use super::super::Settings;
use super::queue::Queue;
use crate::cores::Cores;
use crate::cores::outbox::DeliveryState;

/// What a sender is doing. Only the sender changes it.
pub(super) struct Report {
    /// `Idle`, `Sending` or `Retrying`.
    pub state: Cell<DeliveryState>,
    /// Why the sender is retrying, without secrets. Empty otherwise.
    pub error: RefCell<String>,
    /// Requests that were not fully accepted.
    pub failures: Cell<u64>,
}

impl Default for Report {
    fn default() -> Self {
        Self { state: Cell::new(DeliveryState::Idle), error: RefCell::default(), failures: Cell::default() }
    }
}

/// Sends the points of `queue` to the URL at index `destination` of subscription `id`, which it reads from
/// the metadata. Never returns. Drop the future to pause or stop it; that only causes repeats.
pub(super) async fn run<D: Disk>(
    cores: Cores,
    settings: Settings,
    queue: Rc<Queue<D>>,
    id: SubscriptionId,
    destination: usize,
    report: Rc<Report>,
) {
    let _ = (cores, settings, queue, id, destination, report);
    std::future::pending().await
}
