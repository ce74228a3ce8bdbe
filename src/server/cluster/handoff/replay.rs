//! Replays a hint queue to its target node.
//!
//! A hint is oversized if it has a point too large for its target. It may be the only copy of an acknowledged
//! write. If another replica stores the write, the hint is dropped, and the target fetches the write from
//! there as a file. Otherwise the hint moves to a separate queue, where it blocks no other hints and is
//! retried without being rewritten. That queue is subject to `max-size` and `max-age`.
//!
//! Like any other queue, it holds back this node's promise, so that the replicas keep accepting its hints.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use tidemark_engine::Result;
use tidemark_engine::data::{Batch, NodeId, ShardGroupId, ShardId};
use tidemark_engine::disk::Disk;
use tidemark_engine::journal::Replay;
use tidemark_engine::wal::{Entry, decode_entries, encode_record};
use tidemark_runtime::PlainError;

use super::super::replication::remote_write::{ReplicaWriteResult, encode_batch, write_results_from_rpc};
use super::super::replication::split::{Part, send_in_parts};
use super::super::request_size::RequestSize;
use super::super::{NodeState, RpcError, RpcMethod};
use super::queue::{OVERSIZED_BASE, Queue};
use super::{HintQueues, Hints};
use crate::cores::counters::add;

/// Interval between checks of the target's reachability.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The shortest time without progress after which a replay RPC fails, whatever `write-timeout` is.
const TIMEOUT_MIN: Duration = Duration::from_secs(5);

/// Replay backs off after this many consecutive RPCs are rejected entirely. Otherwise a target with a full
/// disk would cause the queue to be rewritten continuously.
const REJECTIONS_MAX: u32 = 3;

/// The longest backoff for oversized hints. A retry resends all of them and is unlikely to succeed before the
/// target restarts, which ends the backoff anyway.
const OVERSIZED_RETRY_MAX: Duration = Duration::from_secs(300);

/// The oversized hints that were delivered but remain on disk because an earlier hint was not. Each is
/// identified by its record's sequence number and its position in that record.
type Delivered = BTreeSet<(u64, usize)>;

/// The outcome of a replay RPC.
enum ReplayOutcome {
    /// At least one hint was accepted, or there was nothing to send.
    Accepted,
    Rejected,
    /// All hints were rejected, and some only because the target's metadata is out of date.
    TargetIsBehind,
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

/// The hints that must be kept after an attempt to deliver them.
#[derive(Default)]
struct UndeliveredHints<'a> {
    /// The number of hints that were sent to the target.
    sent: usize,
    rejected: Vec<Entry<'a>>,
    is_target_behind: bool,
    /// Hints that are too large for the target, and that no other replica has confirmed.
    too_large: Vec<&'a Hint>,
}

/// Replays a queue until it is closed or removed.
pub(crate) async fn run<D: Disk>(queues: HintQueues<D>, queue: Rc<Queue<D>>) {
    let (limits, runtime) = (queues.0.limits, queues.0.context.runtime.clone());
    let mut backoff = limits.retry_interval;
    let backoff_max = if queue.is_oversized() { OVERSIZED_RETRY_MAX } else { limits.retry_interval_max };
    let (mut delivered, request_size) = (Delivered::new(), RequestSize::new(limits.batch_bytes));
    let (mut next_purge_ns, mut checked_index) = (0, 0);
    loop {
        queue
            .appended
            .until(|| {
                queue.unacknowledged_range().is_some() || queue.is_closed() || queues.is_orphaned(&queue)
            })
            .await;
        if queue.is_closed() {
            return;
        }
        if queue.unacknowledged_range().is_none() {
            return queues.remove(&queue).await;
        }
        if runtime.monotonic_ns() >= next_purge_ns {
            next_purge_ns = runtime.monotonic_ns() + limits.purge_interval.as_nanos() as u64;
            let oldest_ns = (queues.0.context.expiry_time)().saturating_sub(limits.age_max.as_nanos() as i64);
            while queue.oldest_segment_predates(oldest_ns)
                && queues.drop_oldest_segment(&queue, "max-age exceeded").await.is_ok()
            {}
        }
        if queues.is_unreachable_member(queue.node) || queues.0.active_replays.get() >= limits.concurrency_max
        {
            // Dropping data must free the disk even while the target is down.
            let meta = queues.0.context.view.current();
            if std::mem::replace(&mut checked_index, meta.index) != meta.index
                && let Err(error) = queue.discard_dropped(&meta).await
            {
                tracing::warn!(
                    node = queues.name(queue.node),
                    %error,
                    "failed to remove the hints of dropped shards"
                );
            }
            runtime.sleep(POLL_INTERVAL).await;
            continue;
        }
        queues.0.active_replays.set(queues.0.active_replays.get() + 1);
        let dropped = queue.counts.dropped.get();
        let outcome = match queue.is_oversized() {
            true => queues.retry_oversized(&queue, &mut delivered).await,
            false => queues.send(&queue, &request_size).await,
        };
        let was_at_limit = queues.0.active_replays.get() >= limits.concurrency_max;
        queues.0.active_replays.set(queues.0.active_replays.get() - 1);
        match outcome {
            Ok(ReplayOutcome::Accepted) => {
                backoff = limits.retry_interval;
                // A queue that keeps getting hints must let the waiting queues take a turn.
                if was_at_limit && queue.unacknowledged_range().is_some() {
                    runtime.sleep(POLL_INTERVAL).await;
                }
            }
            // Do not back off. Queries warn until the node has its hints, so it should get them as soon as it
            // has replayed its WAL or applied the metadata.
            Ok(ReplayOutcome::NoResponse | ReplayOutcome::TargetIsBehind) => {
                runtime.sleep(limits.retry_interval).await
            }
            Ok(ReplayOutcome::Rejected) => {
                // End the backoff early if the node goes down, because a restart has probably fixed the
                // cause, if it is removed, or if this node learns of the owners that the target knows.
                let awaited_index = queue.awaited_index.take().unwrap_or(u64::MAX);
                let has_changed = async {
                    let was_member = queues.is_member(queue.node);
                    while !queues.is_unreachable_member(queue.node)
                        && queues.is_member(queue.node) == was_member
                        && queues.0.context.view.current().index < awaited_index
                    {
                        runtime.sleep(POLL_INTERVAL).await;
                    }
                };
                backoff = match runtime.timeout(backoff, has_changed).await {
                    Some(()) => limits.retry_interval,
                    None => (2 * backoff).min(backoff_max),
                };
            }
            // The segment was dropped for the size limit while it was being read.
            Err(_) if queue.counts.dropped.get() > dropped => {}
            Err(error) => {
                if !queue.is_closed() {
                    tracing::warn!(
                        node = queues.name(queue.node),
                        %error,
                        "failed to replay hints; will retry"
                    );
                }
                runtime.sleep(limits.retry_interval_max).await;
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
            && self.is_member(node)
    }

    fn is_member(&self, node: NodeId) -> bool {
        self.0.context.view.current().node(node).is_some()
    }

    /// Returns true if the queue gets no new hints, because its core or target node no longer exists.
    fn is_orphaned(&self, queue: &Queue<D>) -> bool {
        queue.number % OVERSIZED_BASE != self.0.context.core.0 as u64 || !self.is_member(queue.node)
    }

    async fn remove(&self, queue: &Queue<D>) {
        self.0.queues.borrow_mut().remove(&(queue.node, queue.number));
        if let Err(error) = queue.remove().await {
            tracing::warn!(dir = queue.dir, %error, "failed to remove an empty hint queue");
        }
    }

    /// Replays the queue's current contents and returns the outcome of the last RPC.
    async fn send(&self, queue: &Queue<D>, size: &RequestSize) -> Result<ReplayOutcome> {
        let Some((first, last)) = queue.unacknowledged_range() else { return Ok(ReplayOutcome::Accepted) };
        let mut unread = queue.newest_record.get();
        let mut records = queue.read((first, last)).await?;
        let (mut hints, mut bytes, mut memory, mut rejections) = (Vec::new(), 0, 0, 0);
        loop {
            // Sequence numbers may have holes, because the journal reserves some for its own use.
            let through = match records.next().await? {
                Some(record) if record.sequence < first => continue,
                Some(record) if record.sequence <= last => {
                    unread.take_if(|newest| *newest == record.sequence);
                    bytes += record.body.len() as u64;
                    let known = hints.len();
                    decode_hints(queue, record.body, &mut hints);
                    memory += hints[known..].iter().map(|it| it.batch.memory_bytes() as u64).sum::<u64>();
                    record.sequence
                }
                _ => last,
            };
            if bytes.max(memory) < size.bytes() && through < last {
                continue;
            }
            let sent_ns = self.0.context.runtime.monotonic_ns();
            let outcome = self.send_hints(queue, std::mem::take(&mut hints), bytes).await?;
            let elapsed = Duration::from_nanos(self.0.context.runtime.monotonic_ns() - sent_ns);
            size.record(
                bytes.max(memory),
                (!matches!(outcome, ReplayOutcome::NoResponse)).then_some(elapsed),
            );
            match outcome {
                ReplayOutcome::Accepted => rejections = 0,
                ReplayOutcome::Rejected | ReplayOutcome::TargetIsBehind => rejections += 1,
                ReplayOutcome::NoResponse => return Ok(ReplayOutcome::NoResponse),
            }
            self.acknowledge(queue, &records, through, unread).await?;
            if through == last || rejections == REJECTIONS_MAX {
                return Ok(outcome);
            }
            (bytes, memory) = (0, 0);
        }
    }

    /// Removes the records up to and including `through`, and reports a loss if some were unreadable. See
    /// [`Queue::has_skipped`].
    async fn acknowledge(
        &self,
        queue: &Queue<D>,
        records: &Replay<D>,
        through: u64,
        unread: Option<u64>,
    ) -> Result<()> {
        if queue.has_skipped(records, through, unread) {
            tracing::error!(dir = queue.dir, "hint queue is corrupt; see SHOW LOSS");
            // After a crash, only the corrupt records could show the loss.
            self.report_unreadable_hints(queue.node).await;
            (self.0.context.record_dropped)(queue.node);
        }
        queue.acknowledge(through).await
    }

    /// Replays one group of hints. Rejected hints move to the end of the queue, and oversized ones to their
    /// own queue.
    async fn send_hints(&self, queue: &Queue<D>, hints: Vec<Hint>, bytes: u64) -> Result<ReplayOutcome> {
        let Some(undelivered) = self.deliver(queue, &hints, bytes).await? else {
            return Ok(ReplayOutcome::NoResponse);
        };
        for hint in undelivered.too_large {
            self.move_to_oversized_queue(queue, hint).await?;
        }
        if undelivered.rejected.is_empty() {
            return Ok(ReplayOutcome::Accepted);
        }
        self.enqueue(queue.node, &undelivered.rejected).await?;
        Ok(if undelivered.rejected.len() < undelivered.sent {
            ReplayOutcome::Accepted
        } else if undelivered.is_target_behind {
            ReplayOutcome::TargetIsBehind
        } else {
            ReplayOutcome::Rejected
        })
    }

    /// Sends hints to the queue's node. If that node has been replaced as an owner, forwards them to the
    /// current owners. Returns the hints that must be kept, or `None` if all must be sent again.
    async fn deliver<'a>(
        &self,
        queue: &Queue<D>,
        hints: &'a [Hint],
        bytes: u64,
    ) -> Result<Option<UndeliveredHints<'a>>> {
        let inner = &*self.0;
        add(&queue.counts.bytes_read, bytes);
        let meta = inner.context.view.current();
        let (mut to_send, mut to_forward) = (Vec::new(), BTreeMap::<NodeId, Vec<_>>::new());
        for hint in hints {
            if hint.shard.0 > meta.last_shard_id {
                // The local metadata does not include this shard yet.
                return Ok(None);
            }
            let group = meta.live_group(hint.group);
            let Some(shard) = group.and_then(|group| group.shard(hint.shard)) else { continue };
            if shard.has_replica_on(queue.node) {
                to_send.push((hint, shard.epoch));
            }
            // A replaced owner may delete its replica before the others have fetched this write from it.
            if !shard.has_replica_on(queue.node) || shard.replaced_owners().any(|node| node == queue.node) {
                let is_staying = |node: &NodeId| shard.replaced_owners().all(|other| other != *node);
                for node in shard.owners.iter().map(|owner| owner.node).filter(is_staying) {
                    to_forward.entry(node).or_default().push((hint, shard.epoch));
                }
            }
        }
        for (node, hints) in to_forward {
            self.forward(queue, node, &hints).await?;
        }
        let mut undelivered = UndeliveredHints { sent: to_send.len(), ..UndeliveredHints::default() };
        if to_send.is_empty() {
            return Ok(Some(undelivered));
        }
        let Ok(results) = self.write_to(queue, queue.node, &to_send).await else { return Ok(None) };
        let mut refused = 0;
        for ((hint, epoch), result) in to_send.into_iter().zip(results) {
            undelivered.is_target_behind |= result.is_replica_behind(epoch);
            match result {
                ReplicaWriteResult::Stored | ReplicaWriteResult::ShardDropped => {
                    add(&queue.counts.sent_points, hint.batch.row_count() as u64)
                }
                ReplicaWriteResult::OwnersChanged(epoch) => {
                    if epoch > meta.index {
                        queue.awaited_index.set(Some(epoch));
                    }
                    undelivered.rejected.push(hint.entry())
                }
                ReplicaWriteResult::Rejected(_) => undelivered.rejected.push(hint.entry()),
                ReplicaWriteResult::Refused => {
                    // This node had promised to send nothing this old, so its hints were rolled back.
                    add(&queue.counts.dropped, 1);
                    refused += 1;
                }
                ReplicaWriteResult::TooLarge(_) => {
                    if !self.store_on_other_replica(queue, hint).await {
                        undelivered.too_large.push(hint);
                    }
                }
            }
        }
        if refused > 0 {
            tracing::warn!(
                node = self.name(queue.node),
                writes = refused,
                "dropped hints that are older than the node accepts"
            );
        }
        if let Some(pause) = (bytes * 1_000_000_000).checked_div(inner.limits.rate_bytes) {
            inner.context.runtime.sleep(Duration::from_nanos(pause)).await;
        }
        Ok(Some(undelivered))
    }

    /// Passes hints to another owner. Queues only those that it does not store, because a node counts as
    /// behind while it has old hints.
    async fn forward(&self, queue: &Queue<D>, node: NodeId, hints: &[(&Hint, u64)]) -> Result<()> {
        let results = match self.is_unreachable_member(node) {
            true => Vec::new(),
            false => self.write_to(queue, node, hints).await.unwrap_or_default(),
        };
        for (at, (hint, _)) in hints.iter().enumerate() {
            if results.get(at) != Some(&ReplicaWriteResult::Stored) {
                self.enqueue(node, &[hint.entry()]).await?;
            }
        }
        Ok(())
    }

    /// Sends hints from `queue` to `node`, split into several RPCs if necessary. Each hint is paired with its
    /// shard's epoch, the metadata index at which the shard's owners last changed.
    async fn write_to(
        &self,
        queue: &Queue<D>,
        node: NodeId,
        hints: &[(&Hint, u64)],
    ) -> std::result::Result<Vec<ReplicaWriteResult>, PlainError> {
        let (context, timeout) = (&self.0.context, self.0.limits.write_timeout.max(TIMEOUT_MIN));
        let send = async |parts: &[Part<'_>]| {
            let mut body = Vec::with_capacity(parts.iter().map(|(_, part)| part.as_bytes().len() + 32).sum());
            for (at, part) in parts {
                let (hint, epoch) = hints[*at];
                encode_batch(&mut body, hint.shard, hint.group, epoch, part.as_bytes());
            }
            add(&queue.counts.requests, 1);
            let response = match node == context.nodes.local_id() {
                true => (context.write_locally)(body).await.ok_or(RpcError::Unsupported),
                false => context.nodes.call_bulk(node, RpcMethod::Write, body, timeout).await,
            };
            write_results_from_rpc(response, parts.len())
        };
        let results = send_in_parts(hints.iter().map(|(hint, _)| &hint.batch), send).await;
        results.inspect_err(|_| add(&queue.counts.requests_failed, 1))
    }

    /// Durably appends a hint from `queue` to the queue of oversized hints for the same node.
    async fn move_to_oversized_queue(&self, queue: &Queue<D>, hint: &Hint) -> Result<()> {
        let number = OVERSIZED_BASE + self.0.context.core.0 as u64;
        self.append(queue.node, number, encode_record(&[hint.entry()])).await
    }

    /// Sends a hint to the shard's other owners, and returns true if one of them stores all of it. Only then
    /// may the hint be dropped.
    async fn store_on_other_replica(&self, queue: &Queue<D>, hint: &Hint) -> bool {
        let meta = self.0.context.view.current();
        let shard = meta.live_group(hint.group).and_then(|group| group.shard(hint.shard));
        let Some(shard) = shard else { return false };
        for node in shard.owners.iter().map(|owner| owner.node) {
            if node == queue.node || self.is_unreachable_member(node) {
                continue;
            }
            let results = self.write_to(queue, node, &[(hint, shard.epoch)]).await;
            if results.is_ok_and(|results| results == [ReplicaWriteResult::Stored]) {
                add(&queue.counts.dropped, 1);
                tracing::warn!(
                    node = self.name(queue.node),
                    source = self.name(node),
                    "a hint is too large for the node's memory; it will fetch the write from another replica"
                );
                return true;
            }
        }
        false
    }

    /// Retries every hint in a queue of oversized hints, and removes the delivered ones at its front.
    async fn retry_oversized(&self, queue: &Queue<D>, delivered: &mut Delivered) -> Result<ReplayOutcome> {
        let Some((first, last)) = queue.unacknowledged_range() else { return Ok(ReplayOutcome::Accepted) };
        delivered.retain(|(sequence, _)| *sequence >= first);
        let mut unread = queue.newest_record.get();
        let mut records = queue.read((first, last)).await?;
        let (mut rejected, mut too_large) = (0, 0);
        while let Some(record) = records.next().await?.filter(|record| record.sequence <= last) {
            let (sequence, mut hints) = (record.sequence, Vec::new());
            unread.take_if(|newest| *newest == sequence);
            if sequence < first {
                continue;
            }
            decode_hints(queue, record.body, &mut hints);
            for (at, hint) in hints.iter().enumerate() {
                if delivered.contains(&(sequence, at)) {
                    continue;
                }
                let bytes = hint.batch.as_bytes().len() as u64;
                let Some(undelivered) = self.deliver(queue, std::slice::from_ref(hint), bytes).await? else {
                    return Ok(ReplayOutcome::Rejected);
                };
                rejected += undelivered.rejected.len();
                too_large += undelivered.too_large.len();
                if undelivered.rejected.is_empty() && undelivered.too_large.is_empty() {
                    delivered.insert((sequence, at));
                }
            }
            if rejected + too_large == 0 {
                self.acknowledge(queue, &records, sequence, unread).await?;
            }
        }
        if rejected + too_large == 0 {
            // The range may end in sequence numbers that the journal reserved for its own use.
            self.acknowledge(queue, &records, last, unread).await?;
            return Ok(ReplayOutcome::Accepted);
        }
        if too_large > 0 {
            tracing::error!(
                node = self.name(queue.node),
                writes = too_large,
                "hints have a point too large for the node's memory, and no other replica has confirmed it; \
                 raise [engine] memory or [data] cache-max-memory-size on that node and restart it, or the \
                 writes will be lost at max-age or max-size of [hinted-handoff]"
            );
        }
        Ok(ReplayOutcome::Rejected)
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
