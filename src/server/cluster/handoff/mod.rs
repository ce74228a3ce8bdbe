//! Hinted handoff: stores writes that a replica did not accept, and replays them until it does.
//!
//! Each core has one queue per target node, a journal of WAL entries in `hints/<node>/<number>/`. The number
//! is that of the core that created it. After a restart with fewer cores, another core drains and removes it.
//!
//! 1. [`Hints::enqueue`] durably appends a hint.
//! 2. One task per queue waits until the target is reachable, then replays from the oldest record, in RPCs of
//!    up to `batch-size` bytes on the bulk lane. New writes go directly to the target meanwhile, because
//!    versions resolve conflicts regardless of arrival order.
//! 3. Rejected hints move to the end of the queue, so that one failing shard does not block the others.
//!    Replay backs off only if the target rejects everything.
//! 4. Hints for shards that the target no longer owns go to the current owners. Hints for dropped shards are
//!    discarded.
//! 5. Beyond `max-size` or `max-age`, the oldest segment is dropped and counted.
//! 6. An RPC that is too large for the target is [split](super::replication::split). If a single point is
//!    still too large, the hint is kept until another replica stores the write: see [`replay`].
//!
//! Hints only speed up repair, because a replica fetches what it lacks from the others. The exception is a
//! write at consistency level `any` that no replica has stored.

mod queue;
mod replay;
#[cfg(all(test, feature = "sim"))]
mod tests;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use tidemark_config::HintedHandoff;
use tidemark_engine::Result;
use tidemark_engine::data::{NodeId, ShardId};
use tidemark_engine::disk::Disk;
use tidemark_engine::journal::Record;
use tidemark_engine::task::notify::{LocalMutex, Signal};
use tidemark_engine::wal::{Entry, encode_record};
use tidemark_meta::{LossCause, View};
use tidemark_runtime::{LocalFuture, Priority, Runtime};

use super::Nodes;
use super::replication::remote_write::ReplicaService;
use crate::cores::memory::MemoryShares;
use crate::cores::{Cores, TaggedStats};
use queue::{OVERSIZED_BASE, Queue};

/// Stores writes for replicas that could not accept them.
pub(crate) trait Hints {
    /// Queues writes for `node`. They are durable when the future completes.
    fn enqueue(&self, node: NodeId, entries: &[Entry<'_>]) -> LocalFuture<Result<()>>;

    /// Waits until pending appends are below their limits. Writers call this first, so that a slow disk
    /// causes backpressure and not lost hints.
    fn wait_for_capacity(&self) -> LocalFuture<()>;

    /// Returns the target node and the oldest write timestamp of each non-empty queue. Returns `None` while
    /// queues are still being recovered.
    fn oldest(&self) -> Option<Vec<(NodeId, u64)>>;

    /// Returns statistics, named as in clustered InfluxDB.
    fn statistics(&self) -> Vec<TaggedStats>;
}

/// One core's share of the `[hinted-handoff]` settings.
#[derive(Debug, Clone, Copy)]
pub(crate) struct HintLimits {
    /// Maximum total size of the core's queues.
    pub bytes_max: u64,
    pub age_max: Duration,
    /// Replay rate limit in bytes per second, or 0 for no limit.
    pub rate_bytes: u64,
    pub retry_interval: Duration,
    pub retry_interval_max: Duration,
    /// Maximum number of queues that are replayed concurrently.
    pub concurrency_max: usize,
    /// The largest target size of a replay RPC. Records are added until it is reached.
    pub batch_bytes: u64,
    /// Maximum number of pending appends.
    pub pending_max: usize,
    /// Writers wait while this many bytes are being appended.
    pub pending_bytes_max: u64,
    pub segment_bytes: u64,
    /// Interval between checks for expired hints.
    pub purge_interval: Duration,
    /// How long an RPC to the target may go without progress.
    pub write_timeout: Duration,
}

impl HintLimits {
    /// Divides the configured limits among `cores` cores.
    pub(crate) fn per_core(
        config: &HintedHandoff,
        write_timeout: Duration,
        cores: usize,
        memory: &MemoryShares,
    ) -> Self {
        let share = |total: u64| total.div_ceil(cores as u64);
        Self {
            bytes_max: share(config.max_size.0),
            age_max: config.max_age.std(),
            rate_bytes: share(config.retry_rate_limit.0),
            retry_interval: config.retry_interval.std(),
            retry_interval_max: config.retry_max_interval.std(),
            concurrency_max: (share(config.retry_concurrency) as usize).clamp(1, memory.hint_replays),
            batch_bytes: config.batch_size.0,
            pending_max: share(config.max_writes_pending).max(1) as usize,
            pending_bytes_max: memory.pending_hints,
            segment_bytes: memory.hint_segment,
            purge_interval: config.purge_interval.std(),
            write_timeout,
        }
    }
}

/// The dependencies of a core's hint queues.
pub(crate) struct HintContext {
    pub runtime: Runtime,
    pub view: View,
    pub nodes: Rc<dyn Nodes>,
    /// This core's index and the number of cores.
    pub core: (usize, usize),
    /// Handles [`RpcMethod::Write`](super::RpcMethod::Write) locally. A node can have hints for itself,
    /// because its own cores may reject a write.
    pub write_locally: LocalWriteFn,
    /// Reports that hints for a node were lost, which may have been the only copy of writes to these shards.
    /// The future only waits for the report, and may be dropped.
    pub report_loss: ReportLossFn,
    /// Tells this core's queries that a node will not receive some of its hints.
    pub record_dropped: Rc<dyn Fn(NodeId)>,
    /// Returns the time that the versions of hints are compared with to find their age.
    pub expiry_time: Rc<dyn Fn() -> i64>,
    /// Returns the number of local replicas that lack writes.
    pub stale_replicas: Rc<dyn Fn() -> u64>,
}

/// See [`HintContext::report_loss`].
pub(crate) type ReportLossFn = Rc<dyn Fn(NodeId, Vec<ShardId>) -> LocalFuture<()>>;

/// See [`HintContext::write_locally`].
pub(crate) type LocalWriteFn = Rc<dyn Fn(Vec<u8>) -> LocalFuture<Option<Vec<u8>>>>;

impl HintContext {
    pub(crate) fn new(cores: &Cores, nodes: Rc<dyn Nodes>) -> Self {
        let replica_service = Rc::new(ReplicaService::new(cores.clone(), Rc::clone(&nodes)));
        let (loss_cores, progress_cores) = (cores.clone(), cores.clone());
        Self {
            runtime: cores.runtime().clone(),
            view: cores.view().clone(),
            nodes,
            core: (cores.this(), cores.count()),
            write_locally: Rc::new(move |body| {
                let replica_service = Rc::clone(&replica_service);
                Box::pin(async move { replica_service.write(&body).await })
            }),
            record_dropped: {
                let cores = cores.clone();
                Rc::new(move |node| _ = cores.lagging().record_unhinted(node, cores.next_version().timestamp))
            },
            report_loss: Rc::new(move |node, shards| {
                let report = loss_cores.start_loss_report(node, LossCause::DroppedHints, shards);
                Box::pin(async move { _ = report.await })
            }),
            // Versions lag behind the time of day if the nodes started with slow clocks.
            expiry_time: {
                let cores = cores.clone();
                Rc::new(move || cores.now().possible.earliest.min(cores.next_version().timestamp as i64))
            },
            stale_replicas: Rc::new(move || {
                let progress = progress_cores.cluster_progress();
                let health = progress.health.get(&NodeId(progress_cores.node()));
                health
                    .filter(|_| progress_cores.this() == 0)
                    .map_or(0, |health| health.stale_shards.len() as u64)
            }),
        }
    }
}

/// The queues of one core. Cheap to clone.
pub struct HintQueues<D: Disk>(Rc<Inner<D>>);

struct Inner<D: Disk> {
    disk: D,
    context: HintContext,
    limits: HintLimits,
    /// The open queues, by target node and queue number.
    queues: RefCell<BTreeMap<(NodeId, u64), Rc<Queue<D>>>>,
    open_lock: LocalMutex,
    /// The number of queues found at startup that are not recovered yet.
    unrecovered: Cell<usize>,
    /// The number and total bytes of pending appends.
    pending: Cell<(usize, u64)>,
    /// Raised when a pending append finishes.
    written: Signal,
    active_replays: Cell<usize>,
    /// Held while a segment is dropped for `max-size` or `max-age`.
    drop_lock: LocalMutex,
}

impl<D: Disk> Clone for HintQueues<D> {
    fn clone(&self) -> Self {
        Self(Rc::clone(&self.0))
    }
}

impl<D: Disk> HintQueues<D> {
    /// Starts recovering and replaying the existing queues of this core and of cores that no longer exist.
    /// Recovery runs in the background, because the queues may be large.
    pub(crate) async fn open(disk: D, context: HintContext, limits: HintLimits) -> Result<Self> {
        let queues = Self(Rc::new(Inner {
            disk,
            context,
            limits,
            queues: RefCell::default(),
            open_lock: LocalMutex::new(),
            unrecovered: Cell::default(),
            pending: Cell::default(),
            written: Signal::new(),
            active_replays: Cell::default(),
            drop_lock: LocalMutex::new(),
        }));
        let mut existing = queue::list_queues(&queues.0.disk).await?;
        existing.retain(|(_, number)| queues.is_assigned(*number));
        queues.0.unrecovered.set(existing.len());
        let recovering = queues.clone();
        queues.0.context.runtime.spawn(Priority::Background, async move {
            for (node, number) in existing {
                if let Err(error) = recovering.queue(node, number).await {
                    let name = recovering.name(node);
                    tracing::error!(node = name, number, %error, "failed to recover a hint queue");
                    drop(recovering.report_unreadable_hints(node));
                }
                recovering.0.unrecovered.set(recovering.0.unrecovered.get() - 1);
            }
        });
        Ok(queues)
    }

    /// Reports all shards, because the hints may be for any that `node` has ever owned.
    fn report_unreadable_hints(&self, node: NodeId) -> LocalFuture<()> {
        let context = &self.0.context;
        let shards = context.view.current().live_shards().map(|(_, shard)| shard.id).collect();
        (context.report_loss)(node, shards)
    }

    /// Returns true if this core is responsible for queues with this number.
    fn is_assigned(&self, number: u64) -> bool {
        number % OVERSIZED_BASE % self.0.context.core.1 as u64 == self.0.context.core.0 as u64
    }

    /// Returns a queue, opening or creating it if necessary.
    async fn queue(&self, node: NodeId, number: u64) -> Result<Rc<Queue<D>>> {
        let inner = &*self.0;
        let _guard = inner.open_lock.lock().await;
        if let Some(queue) = inner.queues.borrow().get(&(node, number)) {
            return Ok(Rc::clone(queue));
        }
        let queue = Rc::new(Queue::open(inner.disk.clone(), node, number, inner.limits.segment_bytes).await?);
        inner.queues.borrow_mut().insert((node, number), Rc::clone(&queue));
        let replay = replay::run(self.clone(), Rc::clone(&queue));
        let report = (!queue.was_intact).then(|| self.report_unreadable_hints(node));
        inner.context.runtime.spawn(Priority::Background, async move {
            // Replay deletes the corrupt records, which are the only evidence until the report commits.
            if let Some(report) = report {
                report.await;
            }
            replay.await;
        });
        Ok(queue)
    }

    async fn append(&self, node: NodeId, number: u64, record: Record) -> Result<()> {
        let queue = self.queue(node, number).await?;
        queue.append(record).await?;
        self.enforce_size_limit().await
    }

    /// Drops the oldest segment of the largest queue until the total size is within the limit.
    async fn enforce_size_limit(&self) -> Result<()> {
        loop {
            let queues: Vec<_> = self.0.queues.borrow().values().cloned().collect();
            if queues.iter().map(|queue| queue.bytes()).sum::<u64>() <= self.0.limits.bytes_max {
                return Ok(());
            }
            let Some(largest) = queues.iter().max_by_key(|queue| queue.bytes()) else { return Ok(()) };
            self.drop_oldest_segment(largest, "max-size exceeded").await?;
        }
    }

    fn name(&self, node: NodeId) -> String {
        self.0.context.nodes.name(node)
    }

    /// Drops a queue's oldest segment, and reports the shards for which it may have had the only copy.
    async fn drop_oldest_segment(&self, queue: &Queue<D>, reason: &str) -> Result<()> {
        let _guard = self.0.drop_lock.lock().await;
        let Some((first, newest, mut shards)) = queue.seal_oldest_segment().await? else { return Ok(()) };
        // An owner has stored the writes unless it has hints from that time too.
        let queues: Vec<_> = self.0.queues.borrow().values().cloned().collect();
        let is_hinted = |node| {
            node == queue.node
                || queues
                    .iter()
                    .any(|other| other.node == node && other.oldest().is_some_and(|oldest| oldest <= newest))
        };
        let meta = self.0.context.view.current();
        let unstored = meta.live_shards().filter(|(_, shard)| {
            // If the shard has moved, its new owner never got a hint for these writes.
            let has_moved = || {
                !shard.has_replica_on(queue.node) || shard.replaced_owners().any(|node| node == queue.node)
            };
            shards.remove(&shard.id)
                && (queue.is_oversized() || has_moved() || shard.serving_replicas().all(is_hinted))
        });
        let unstored: Vec<ShardId> = unstored.map(|(_, shard)| shard.id).collect();
        if !unstored.is_empty() {
            // The limits must hold even without a leader.
            drop((self.0.context.report_loss)(queue.node, unstored));
        }
        (self.0.context.record_dropped)(queue.node);
        queue.drop_oldest(first, &self.name(queue.node), reason).await
    }

    pub(crate) async fn close(&self) -> Result<()> {
        let queues: Vec<_> = self.0.queues.borrow().values().cloned().collect();
        for queue in queues {
            queue.close().await?;
        }
        Ok(())
    }
}

/// Counts an append as pending until dropped.
struct PendingAppend<'a, D: Disk> {
    inner: &'a Inner<D>,
    bytes: u64,
}

impl<'a, D: Disk> PendingAppend<'a, D> {
    fn new(inner: &'a Inner<D>, bytes: u64) -> Self {
        let (count, total_bytes) = inner.pending.get();
        inner.pending.set((count + 1, total_bytes + bytes));
        Self { inner, bytes }
    }
}

impl<D: Disk> Drop for PendingAppend<'_, D> {
    fn drop(&mut self) {
        let (count, total_bytes) = self.inner.pending.get();
        self.inner.pending.set((count - 1, total_bytes - self.bytes));
        self.inner.written.raise();
    }
}

impl<D: Disk> Hints for HintQueues<D> {
    fn enqueue(&self, node: NodeId, entries: &[Entry<'_>]) -> LocalFuture<Result<()>> {
        let (record, queues) = (encode_record(entries), self.clone());
        Box::pin(async move {
            let _pending = PendingAppend::new(&queues.0, record.body_len() as u64);
            queues.append(node, queues.0.context.core.0 as u64, record).await
        })
    }

    fn wait_for_capacity(&self) -> LocalFuture<()> {
        let queues = self.clone();
        Box::pin(async move {
            let inner = &*queues.0;
            let has_capacity = || {
                let (count, bytes) = inner.pending.get();
                count < inner.limits.pending_max && bytes < inner.limits.pending_bytes_max
            };
            inner.written.until(has_capacity).await;
        })
    }

    fn oldest(&self) -> Option<Vec<(NodeId, u64)>> {
        let queues = self.0.queues.borrow();
        let oldest = queues.values().filter_map(|queue| Some((queue.node, queue.oldest()?)));
        (self.0.unrecovered.get() == 0).then(|| oldest.collect())
    }

    fn statistics(&self) -> Vec<TaggedStats> {
        let queues = self.0.queues.borrow();
        let queue_stats = |queue: &Rc<Queue<D>>| TaggedStats {
            name: HH_PROCESSOR_STATISTIC,
            tags: vec![("node", queue.node.to_string()), ("path", format!("{}/{}", queue::DIR, queue.node))],
            values: queue.statistics(),
        };
        let mut stats: Vec<_> = queues.values().map(queue_stats).collect();
        let stale_replicas = (self.0.context.stale_replicas)();
        if !queues.is_empty() || stale_replicas > 0 {
            let sum = |counter: fn(&Queue<D>) -> u64| queues.values().map(|queue| counter(queue)).sum();
            stats.push(TaggedStats {
                name: "hh",
                tags: vec![("path", queue::DIR.to_owned())],
                values: vec![
                    ("gaps", stale_replicas),
                    ("writeShardReq", sum(|queue| queue.counts.queued.get())),
                    ("writeShardReqPoints", sum(|queue| queue.counts.queued_points.get())),
                ],
            });
        }
        stats
    }
}

/// The name of the per-queue statistic.
pub(crate) const HH_PROCESSOR_STATISTIC: &str = "hh_processor";
