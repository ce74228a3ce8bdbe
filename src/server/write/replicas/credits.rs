//! Limits the memory that deliveries hold, because they outlive the client's request and its reservation.
//!
//! Each owner, including this node, has its own credit, so that a stalled one cannot delay the others. A
//! delivery without credit waits only while the client does, and then becomes a hint.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::pin::pin;
use std::time::Duration;

use futures_lite::future::{or, poll_once};
use tidemark_engine::data::NodeId;
use tidemark_memory::{Pool, Reservation};
use tidemark_meta::ClusterMeta;
use tidemark_runtime::Runtime;

use super::delivery::Delivery;

/// A few large batches and their copies. A higher limit would only move the queue elsewhere.
const OWNER_BYTES_MAX: u64 = 64 << 20;

/// An estimate for the task, the call and the bookkeeping of one delivery.
const DELIVERY_BYTES: u64 = 4 << 10;

/// An estimate for tracking the owners of one batch. Each delivery keeps that alive for the whole write.
const TRACKED_BATCH_BYTES: u64 = 128;

/// The credits of one core.
pub(crate) struct SendCredits {
    total_bytes: u64,
    pools: RefCell<BTreeMap<NodeId, Pool>>,
}

impl SendCredits {
    pub(crate) fn new(total_bytes: u64) -> Self {
        Self { total_bytes, pools: RefCell::default() }
    }

    /// Gives the credit of former nodes to the others.
    pub(super) fn forget_removed_nodes(&self, meta: &ClusterMeta) {
        let mut pools = self.pools.borrow_mut();
        if pools.len() > meta.nodes.len() {
            pools.retain(|node, _| meta.node(*node).is_some());
        }
    }

    /// Reserves credit for a delivery. Returns `None` if there is none within `timeout`, or by the time that
    /// the write is decided.
    pub(super) async fn reserve(
        &self,
        runtime: &Runtime,
        delivery: &Delivery,
        timeout: Duration,
    ) -> Option<Reservation> {
        let acks = &delivery.acks;
        // A delivery keeps its batches alive, and copies them.
        let bytes = 2 * delivery.bytes() + TRACKED_BATCH_BYTES * acks.batch_count() as u64;
        let (pool, cost) = self.cost(delivery.node, bytes);
        let mut reserving = pin!(pool.reserve(cost));
        if let Some(reserved) = poll_once(&mut reserving).await {
            return reserved.ok();
        }
        let decided = async {
            acks.changed.until(|| acks.is_decided()).await;
            None
        };
        Box::pin(runtime.timeout(timeout, or(async { reserving.await.ok() }, decided))).await?
    }

    /// Returns the pool of `node` and the cost of `bytes` in it. Each pool has the size of the total, and
    /// costs grow with the number of owners. A write that exceeds its owner's part is sent alone.
    fn cost(&self, node: NodeId, bytes: u64) -> (Pool, u64) {
        let mut pools = self.pools.borrow_mut();
        let pool = pools.entry(node).or_insert_with(|| Pool::new("deliveries", self.total_bytes)).clone();
        let parts = (pools.len() as u64).max(self.total_bytes / OWNER_BYTES_MAX);
        (pool, ((bytes + DELIVERY_BYTES) * parts).min(self.total_bytes))
    }
}
