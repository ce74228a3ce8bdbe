//! Connects a core's store to the replication protocol.

use std::cell::{Cell, RefCell};
use std::sync::Arc;

use hashbrown::HashMap;
use tidemark_engine::data::replica_state::WatermarkAdvance;
use tidemark_engine::data::{NodeId, ShardId, ShardRef};
use tidemark_engine::disk::Disk;
use tidemark_meta::{ClusterMeta, LossCause, ShardInfo};

use super::Server;
use crate::cores::report::{Backlog, CoreReport, ReportRequest};

/// A core counts as busy at this write rate, which fills a data file within seconds. The rate is measured
/// over `BUSY_WINDOW_NS`.
const BUSY_VALUES_PER_SECOND: u64 = 500_000;
const BUSY_WINDOW_NS: u64 = 400_000_000;

/// The state that a core needs for its reports.
#[derive(Default)]
pub(super) struct ReportState {
    /// The metadata that `shards` reflects.
    meta: RefCell<Arc<ClusterMeta>>,
    /// The shards of this core. Empty on a node without peers.
    shards: RefCell<HashMap<ShardId, ShardInfo>>,
    /// The last write rate sample: its time, the total of values written, and whether the core was busy.
    write_rate_sample: Cell<(u64, u64, bool)>,
}

impl<D: Disk> Server<D> {
    /// Tells the store about its shards in metadata that is about to be installed.
    pub(in crate::cores) fn update_replicas(&self, meta: &Arc<ClusterMeta>) {
        let node = NodeId(self.cores.node());
        if meta.nodes.len() < 2 {
            // Forget the shards from the time when this node had peers.
            if !self.reports.meta.borrow().nodes.is_empty() {
                self.follow_shards(&Arc::default());
            }
            return;
        }
        let known_id = self.cores.view().current().losses.last_id;
        let mut new_losses = meta.losses.reports.iter().filter(|report| report.id > known_id);
        if new_losses.any(|report| (report.node, report.cause) == (node, LossCause::RolledBack)) {
            // Other peers must not report the same rollback again after it has been acknowledged.
            self.cores.raise_recovered_until(u64::MAX);
        }
        if self.reports.shards.borrow().is_empty() {
            self.store.enable_replication(node.0);
        }
        self.follow_shards(meta);
    }

    /// Applies the changes of shards since the previous call.
    fn follow_shards(&self, meta: &Arc<ClusterMeta>) {
        let previous = self.reports.meta.replace(Arc::clone(meta));
        let mut shards = self.reports.shards.borrow_mut();
        for change in meta.shards_changed_since(&previous) {
            match change.new.filter(|shard| self.cores.core_of(shard) == Some(self.cores.this())) {
                Some(shard) => {
                    self.store.announce_replica(shard.id);
                    shards.insert(shard.id, shard.clone());
                }
                None => _ = shards.remove(&change.id),
            }
        }
    }

    /// Returns `None` until the core has replayed its WAL and loaded its hints.
    pub(super) fn replication_report(&self, request: ReportRequest) -> Option<CoreReport> {
        self.cores.observe_timestamp(request.fence);
        self.cores.request_promise(request.promise_wanted);
        self.store.raise_fence(request.fence);
        let (clock, mut pending) = (self.cores.next_version().timestamp, self.cores.in_flight().oldest());
        let in_flight_since = pending.values().copied().fold(clock, u64::min);
        let hints = self.services.oldest_hints()?;
        let backlog = Backlog {
            is_coordinating: !self.cores.in_flight().is_idle(),
            hint_targets: hints.iter().map(|(node, _)| *node).collect(),
            has_late_points: self.services.has_late_points(),
        };
        for (node, timestamp) in hints {
            pending.entry(node).and_modify(|oldest| *oldest = timestamp.min(*oldest)).or_insert(timestamp);
        }
        // The last node of a cluster has no replica to fetch its missed writes from.
        let is_alone = self.cores.view().current().nodes.len() < 2;
        let watermark = if is_alone { u64::MAX } else { self.cores.cluster_progress().watermark };
        self.cores.lagging().remove_delivered(&pending, watermark);
        let shards = self.reports.shards.borrow();
        // A shard that has left this core may be on another, whose report must not be contradicted.
        let is_shared = |shard| shards.get(&shard).is_some_and(|shard| shard.has_replica_on(request.caller));
        let spans_max =
            request.cursor.map_or(0, |_| (request.spans_max as usize).div_ceil(self.cores.count()));
        let changes = self.store.replica_changes(request.cursor.unwrap_or(0), spans_max, is_shared)?;
        let index = self.cores.view().current().index;
        let (recovered_until, is_busy) = (self.cores.recovered_until(), self.is_busy());
        Some(CoreReport {
            clock,
            in_flight_since,
            pending,
            index,
            changes,
            recovered_until,
            is_busy,
            backlog,
        })
    }

    pub(super) async fn advance_watermarks(&self, advances: Vec<(ShardRef, WatermarkAdvance)>) {
        for (shard, advance) in advances {
            // The shard was dropped or the store is read-only. Its state shows that nothing has changed.
            let _ = self.store.advance_watermark(shard, advance).await;
        }
    }

    /// Returns whether the write rate is at least [`BUSY_VALUES_PER_SECOND`]. Resamples it when due.
    fn is_busy(&self) -> bool {
        let (now_ns, values, sample) =
            (self.now_ns(), self.store.values_written(), &self.reports.write_rate_sample);
        let (since_ns, previous_values, _) = sample.get();
        if now_ns >= since_ns + BUSY_WINDOW_NS {
            let is_busy = (values - previous_values).saturating_mul(1_000_000_000) / (now_ns - since_ns)
                >= BUSY_VALUES_PER_SECOND;
            sample.set((now_ns, values, is_busy));
        }
        sample.get().2
    }
}
