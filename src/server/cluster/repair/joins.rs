//! Copies the shards of which this node is a joining owner, and marks them as serving.
//!
//! The tracker decides when to do both. Copies wait in a queue of their own, so they never delay a repair.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use tidemark_engine::data::{NodeId, ShardGroupId, ShardId, ShardRef};
use tidemark_meta::{Command, Feature, OwnerState};
use tidemark_runtime::{PlainError, Priority};

use super::move_rate::{MoveRate, Rank};
use super::transfer;
use crate::cluster::Nodes;
use crate::cores::{CoreRequest, Cores};

/// Enough concurrent copies to hide the round trips and disk syncs of small shards. Each holds two chunks in
/// memory. Historical shards leave room for those that are being written.
const COPIES_MAX: usize = 12;
const HISTORICAL_COPIES_MAX: usize = 8;

/// In each interval, only this many copies and failures are logged. The others are counted.
const LOG_LINES_MAX: u64 = 16;
const LOG_INTERVAL_NS: u64 = 60_000_000_000;

pub(super) struct Joins {
    cores: Cores,
    nodes: Rc<dyn Nodes>,
    rate: MoveRate,
    /// The copies that have not started, each with its source.
    queue: RefCell<BTreeMap<Rank, (ShardRef, NodeId)>>,
    next_sequence: Cell<u64>,
    running: Cell<usize>,
    results: RefCell<Vec<(ShardId, bool)>>,
    log: RefCell<CopyLog>,
}

impl Joins {
    pub(super) fn new(cores: Cores, nodes: Rc<dyn Nodes>, move_rate: u64) -> Rc<Self> {
        let (queue, next_sequence, running, results, log) = Default::default();
        Rc::new(Self {
            cores,
            nodes,
            rate: MoveRate::new(move_rate),
            queue,
            next_sequence,
            running,
            results,
            log,
        })
    }

    /// Returns the shards whose work has ended since the last call, each with whether it succeeded.
    pub(super) fn take_results(&self) -> Vec<(ShardId, bool)> {
        self.log.borrow_mut().summarize_if_due(self.cores.runtime().monotonic_ns());
        self.results.take()
    }

    /// Queues a copy. [`start_copies`](Self::start_copies) must follow.
    pub(super) fn enqueue(&self, shard: ShardRef, source: NodeId) {
        let (meta, now) = (self.cores.view().current(), self.cores.runtime().wall_ns());
        let is_historical = meta.live_group(shard.group).is_none_or(|group| group.range().end <= now);
        let sequence = self.next_sequence.replace(self.next_sequence.get() + 1);
        self.queue.borrow_mut().insert(Rank { is_historical, sequence }, (shard, source));
    }

    pub(super) fn start_copies(self: &Rc<Self>) {
        while let Some(first) = self.next_copy() {
            let joins = Rc::clone(self);
            self.cores.runtime().spawn(Priority::Background, async move {
                let mut next = Some(first);
                while let Some((rank, (shard, source))) = next {
                    let has_succeeded =
                        is_joining(&joins.cores, shard) && joins.copy(shard, source, rank).await;
                    joins.results.borrow_mut().push((shard.shard, has_succeeded));
                    futures_lite::future::yield_now().await;
                    joins.running.set(joins.running.get() - 1);
                    next = joins.next_copy();
                }
            });
        }
    }

    /// Takes the first copy from the queue if there is room for it, and counts it as running.
    fn next_copy(&self) -> Option<(Rank, (ShardRef, NodeId))> {
        let mut queue = self.queue.borrow_mut();
        let first = queue.first_entry()?;
        let limit = if first.key().is_historical { HISTORICAL_COPIES_MAX } else { COPIES_MAX };
        (self.running.get() < limit).then(|| {
            self.running.set(self.running.get() + 1);
            first.remove_entry()
        })
    }

    async fn copy(&self, shard: ShardRef, source: NodeId, rank: Rank) -> bool {
        let result = transfer::copy(&self.cores, &*self.nodes, shard, source, (&self.rate, rank)).await;
        // A canceled copy has not failed.
        if is_joining(&self.cores, shard) {
            self.log.borrow_mut().record(shard.shard, source, &result);
        }
        result.is_ok()
    }

    /// Marks replicas as serving. Each comes with the epoch at which it has caught up.
    pub(super) fn finish(self: &Rc<Self>, shards: Vec<(ShardGroupId, ShardId, u64)>) {
        if shards.is_empty() {
            return;
        }
        let (joins, node) = (Rc::clone(self), self.nodes.local_id());
        self.cores.runtime().spawn(Priority::Control, async move {
            let propose = async {
                if joins.cores.view().current().supports(Feature::Operations) {
                    let command = Command::FinishCopies { node, shards: shards.clone() };
                    return joins.cores.propose(command).await.map(drop);
                }
                for &(group, shard, _) in &shards {
                    joins.cores.propose(Command::FinishCopy { group, shard, node }).await?;
                }
                Ok(())
            };
            let index = shards.iter().map(|(_, _, epoch)| *epoch).max().unwrap_or(0);
            let result = match joins.cores.execute(0, CoreRequest::SaveArrival(index)).await {
                Ok(()) => propose.await.map_err(PlainError::new),
                Err(error) => Err(PlainError::new(error)),
            };
            if let Err(error) = &result {
                tracing::warn!(shards = shards.len(), %error, "failed to record finished copies; will retry");
            }
            joins.results.borrow_mut().extend(shards.iter().map(|(_, shard, _)| (*shard, result.is_ok())));
        });
    }
}

/// Returns whether this node is a joining owner of a shard.
pub(super) fn is_joining(cores: &Cores, shard: ShardRef) -> bool {
    let meta = cores.view().current();
    let owner =
        meta.live_group(shard.group).and_then(|group| group.shard(shard.shard)?.owner(NodeId(cores.node())));
    owner.is_some_and(|owner| owner.state == OwnerState::Joining)
}

/// The copies that have ended in the current log interval.
#[derive(Default)]
struct CopyLog {
    started_ns: u64,
    copied: u64,
    bytes: u64,
    failed: u64,
}

impl CopyLog {
    fn record(&mut self, ShardId(shard): ShardId, source: NodeId, result: &Result<u64, PlainError>) {
        match result {
            Ok(bytes) => {
                (self.copied, self.bytes) = (self.copied + 1, self.bytes + bytes);
                if self.copied <= LOG_LINES_MAX {
                    tracing::info!(shard, %source, bytes, "this node now has a copy of a shard");
                }
            }
            Err(reason) => {
                self.failed += 1;
                if self.failed <= LOG_LINES_MAX {
                    let reason = reason.to_string();
                    tracing::warn!(shard, %source, reason, "failed to copy a shard; will retry");
                }
            }
        }
    }

    fn summarize_if_due(&mut self, now_ns: u64) {
        if now_ns >= self.started_ns + LOG_INTERVAL_NS {
            let Self { copied, bytes, failed, .. } = std::mem::take(self);
            self.started_ns = now_ns;
            if copied.max(failed) > LOG_LINES_MAX {
                tracing::info!(copied, bytes, failed, "shard copies to this node in the last minute");
            }
        }
    }
}
