//! Replays a hint queue to its target node.

use std::rc::Rc;
use std::time::Duration;

use tidemark_engine::Result;
use tidemark_engine::disk::Disk;
use tidemark_engine::model::{Batch, NodeId, ShardGroupId, ShardId};
use tidemark_engine::wal::{Entry, decode_entries};
use tidemark_runtime::retention_clock::retention_time;

use super::super::replication::remote_write::{ReplicaWriteResult, encode_batch, write_results_from_rpc};
use super::super::replication::split::{Part, send_in_parts};
use super::super::{NodeState, RpcError, RpcMethod};
use super::queue::{Queue, add, gaps_of};
use super::{HintQueues, Hints};

/// Interval between checks of the target's reachability.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Replay backs off after this many consecutive RPCs are rejected entirely. Otherwise a target with a full
/// disk would cause the queue to be rewritten continuously.
const REJECTIONS_MAX: u32 = 3;

/// The outcome of a replay RPC.
enum ReplayOutcome {
    /// At least one hint was accepted, or there was nothing to send.
    Accepted,
    Rejected,
    NoResponse,
}

/// A queued write, decoded for replay.
struct Hint {
    shard: ShardId,
    group: ShardGroupId,
    batch: Batch,
}

impl Hint {
    fn entry(&self) -> Entry<'_> {
        Entry::Write { shard: self.shard, group: self.group, batch: self.batch.as_bytes() }
    }
}

/// Replays a queue until it is closed or removed.
pub async fn run<D: Disk>(queues: HintQueues<D>, queue: Rc<Queue<D>>) {
    let (limits, runtime) = (queues.0.limits, queues.0.context.runtime.clone());
    let mut backoff = limits.retry;
    let mut next_purge_ns = 0;
    // Wait for recovery, which may need to copy hints to other queues before replay removes them.
    queues.0.recovered.until(|| queues.0.unrecovered.get() == 0).await;
    loop {
        queue
            .appended
            .until(|| queue.unsent().is_some() || queue.is_closed() || queues.is_orphaned(&queue))
            .await;
        if queue.is_closed() {
            return;
        }
        if queue.unsent().is_none() {
            return queues.remove(&queue).await;
        }
        if runtime.monotonic_ns() >= next_purge_ns {
            next_purge_ns = runtime.monotonic_ns() + limits.purge_interval.as_nanos() as u64;
            let oldest_ns =
                retention_time(runtime.wall_ns()).saturating_sub(limits.age_max.as_nanos() as i64);
            while queue.is_older_than(oldest_ns)
                && queues.drop_oldest_segment(&queue, "max-age exceeded").await.is_ok()
            {}
        }
        if queues.is_unreachable_member(queue.node) || queues.0.active_replays.get() >= limits.concurrency_max
        {
            runtime.sleep(POLL_INTERVAL).await;
            continue;
        }
        queues.0.active_replays.set(queues.0.active_replays.get() + 1);
        let dropped = queue.counts.dropped.get();
        let outcome = queues.send(&queue).await;
        queues.0.active_replays.set(queues.0.active_replays.get() - 1);
        match outcome {
            Ok(ReplayOutcome::Accepted) => backoff = limits.retry,
            // Do not back off. A starting node does not respond until it has replayed its WAL, and should
            // then catch up immediately.
            Ok(ReplayOutcome::NoResponse) => runtime.sleep(limits.retry).await,
            Ok(ReplayOutcome::Rejected) => {
                // End the backoff early if the node goes down, because a restart has probably fixed the
                // cause.
                let went_down = async {
                    while !queues.is_unreachable_member(queue.node) {
                        runtime.sleep(POLL_INTERVAL).await;
                    }
                };
                runtime.timeout(backoff, went_down).await;
                backoff = (2 * backoff).min(limits.retry_max);
            }
            // The segment was dropped for the size limit while it was being read.
            Err(_) if queue.counts.dropped.get() > dropped => {}
            Err(error) => {
                if !queue.is_closed() {
                    tracing::warn!(node = %queue.node, %error, "failed to replay hints; will retry");
                }
                runtime.sleep(limits.retry_max).await;
            }
        }
    }
}

impl<D: Disk> HintQueues<D> {
    /// Returns true if `node` is an unreachable member. Returns false for a removed node, so that its hints
    /// are redirected.
    fn is_unreachable_member(&self, node: NodeId) -> bool {
        node != self.0.context.nodes.local_id()
            && self.0.context.nodes.state(node) == NodeState::Unreachable
            && self.0.context.view.current().node(node).is_some()
    }

    /// Returns true if the queue gets no new hints, because its core or target node no longer exists.
    fn is_orphaned(&self, queue: &Queue<D>) -> bool {
        queue.number != self.0.context.core.0 as u64
            || self.0.context.view.current().node(queue.node).is_none()
    }

    async fn remove(&self, queue: &Queue<D>) {
        self.0.queues.borrow_mut().remove(&(queue.node, queue.number));
        if let Err(error) = queue.remove().await {
            tracing::warn!(dir = queue.dir, %error, "failed to remove an empty hint queue");
        }
    }

    /// Replays the queue's current contents and returns the outcome of the last RPC.
    async fn send(&self, queue: &Queue<D>) -> Result<ReplayOutcome> {
        let Some((first, last)) = queue.unsent() else { return Ok(ReplayOutcome::Accepted) };
        let mut records = queue.read((first, last)).await?;
        let (mut hints, mut bytes, mut rejections) = (Vec::new(), 0, 0);
        loop {
            // Sequence numbers may have holes, because the journal reserves some for its own use.
            let through = match records.next().await? {
                Some(record) if record.sequence < first => continue,
                Some(record) if record.sequence <= last => {
                    bytes += record.body.len() as u64;
                    decode_hints(queue, record.body, &mut hints);
                    record.sequence
                }
                _ => last,
            };
            if bytes < self.0.limits.batch_bytes && through < last {
                continue;
            }
            match self.send_hints(queue, std::mem::take(&mut hints), bytes).await? {
                ReplayOutcome::Accepted => rejections = 0,
                ReplayOutcome::Rejected => rejections += 1,
                ReplayOutcome::NoResponse => return Ok(ReplayOutcome::NoResponse),
            }
            queue.acknowledge(through).await?;
            if through == last || rejections == REJECTIONS_MAX {
                return Ok(if rejections == 0 { ReplayOutcome::Accepted } else { ReplayOutcome::Rejected });
            }
            bytes = 0;
        }
    }

    /// Replays one group of hints. Rejected hints move to the end of the queue.
    async fn send_hints(&self, queue: &Queue<D>, hints: Vec<Hint>, bytes: u64) -> Result<ReplayOutcome> {
        let inner = &*self.0;
        add(&queue.counts.bytes_read, bytes);
        let meta = inner.context.view.current();
        let mut to_send = Vec::new();
        for hint in hints {
            if hint.shard.0 > meta.last_shard_id {
                // The local metadata does not include this shard yet.
                return Ok(ReplayOutcome::NoResponse);
            }
            let group = meta.live_group(hint.group);
            let Some(shard) = group.and_then(|group| group.shard(hint.shard)) else { continue };
            if shard.is_on(queue.node) {
                to_send.push((hint, shard.epoch));
                continue;
            }
            for owner in &shard.owners {
                self.enqueue(owner.node, &[hint.entry()]).await?;
            }
        }
        if to_send.is_empty() {
            return Ok(ReplayOutcome::Accepted);
        }
        let send = async |parts: &[Part<'_>]| {
            let mut body = Vec::with_capacity(parts.iter().map(|(_, part)| part.as_bytes().len() + 32).sum());
            for (at, part) in parts {
                let (hint, epoch) = &to_send[*at];
                encode_batch(&mut body, hint.shard, hint.group, *epoch, part.as_bytes());
            }
            write_results_from_rpc(self.send_request(queue, body).await, parts.len())
        };
        let Ok(results) = send_in_parts(to_send.iter().map(|(hint, _)| &hint.batch), send).await else {
            add(&queue.counts.calls_failed, 1);
            return Ok(ReplayOutcome::NoResponse);
        };
        let (mut points, mut to_retry, mut too_large) = (0, Vec::new(), Vec::new());
        for ((hint, _), results) in to_send.iter().zip(results) {
            match results {
                ReplicaWriteResult::Stored | ReplicaWriteResult::ShardDropped => {
                    points += hint.batch.row_count() as u64
                }
                ReplicaWriteResult::OwnersChanged(_) | ReplicaWriteResult::Rejected(_) => {
                    to_retry.push(hint.entry())
                }
                ReplicaWriteResult::TooLarge(_) => too_large.push(hint.entry()),
            }
        }
        add(&queue.counts.sent_points, points);
        if !too_large.is_empty() {
            self.drop_too_large(queue, &too_large).await?;
        }
        if !to_retry.is_empty() {
            self.enqueue(queue.node, &to_retry).await?;
        }
        if let Some(pause) = (bytes * 1_000_000_000).checked_div(inner.limits.rate_bytes) {
            inner.context.runtime.sleep(Duration::from_nanos(pause)).await;
        }
        Ok(if to_retry.len() == to_send.len() { ReplayOutcome::Rejected } else { ReplayOutcome::Accepted })
    }

    /// Drops these hints and records them as gaps, so that the node fetches them from other replicas as
    /// files.
    async fn drop_too_large(&self, queue: &Queue<D>, hints: &[Entry<'_>]) -> Result<()> {
        self.0.gaps.record(queue.node, &gaps_of(hints)).await?;
        add(&queue.counts.dropped, hints.len() as u64);
        tracing::warn!(
            node = %queue.node,
            writes = hints.len(),
            "dropped hints with a point too large for the node's memory; it fetches them from other replicas"
        );
        Ok(())
    }

    /// Sends one write request to the queue's node.
    async fn send_request(&self, queue: &Queue<D>, body: Vec<u8>) -> std::result::Result<Vec<u8>, RpcError> {
        let inner = &*self.0;
        add(&queue.counts.calls, 1);
        match queue.node == inner.context.nodes.local_id() {
            true => (inner.context.write_locally)(body).await.ok_or(RpcError::Unsupported),
            false => {
                inner.context.nodes.call(queue.node, RpcMethod::Write, body, inner.limits.write_timeout).await
            }
        }
    }
}

/// Appends a record's writes to `hints`. Malformed entries are counted and dropped, because they could never
/// be accepted.
fn decode_hints<D: Disk>(queue: &Queue<D>, record: &[u8], hints: &mut Vec<Hint>) {
    let entries = decode_entries(record);
    let mut malformed = u64::from(entries.is_none());
    for entry in entries.unwrap_or_default() {
        let Entry::Write { shard, group, batch } = entry else { continue };
        match Batch::from_bytes(batch.to_vec()) {
            Ok(batch) => hints.push(Hint { shard, group, batch }),
            Err(_) => malformed += 1,
        }
    }
    if malformed > 0 {
        add(&queue.counts.dropped, malformed);
        tracing::error!(dir = queue.dir, malformed, "dropped malformed hints");
    }
}
