//! Replays a hint queue to its target node.

use std::rc::Rc;
use std::time::Duration;

use tidemark_engine::Result;
use tidemark_engine::disk::Disk;
use tidemark_engine::model::{Batch, NodeId, ShardGroupId, ShardId};
use tidemark_engine::wal::{Entry, entries_of};
use tidemark_runtime::retention_clock::settled;

use super::super::replication::remote_write::{Taken, put_batch, taken_from_call};
use super::super::replication::split::{Part, send_in_parts};
use super::super::{Call, CallError, NodeState};
use super::queue::{Queue, add, gaps_of};
use super::{HintQueues, Hints};

/// Interval between checks of the target's reachability.
const LOOKS: Duration = Duration::from_millis(250);

/// Replay backs off after this many consecutive RPCs are rejected entirely. Otherwise a target with a full
/// disk would cause the queue to be rewritten continuously.
const REFUSED_MAX: u32 = 3;

/// The outcome of a replay RPC.
enum Sent {
    /// At least one hint was accepted, or there was nothing to send.
    Taken,
    Refused,
    Unanswered,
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
    let (limits, runtime) = (queues.0.limits, queues.0.around.runtime.clone());
    let mut wait = limits.retry;
    let mut purge_ns = 0;
    // Wait for recovery, which may need to copy hints to other queues before replay removes them.
    queues.0.read.until(|| queues.0.unread.get() == 0).await;
    loop {
        queue.filled.until(|| queue.unsent().is_some() || queue.is_closed() || queues.is_done(&queue)).await;
        if queue.is_closed() {
            return;
        }
        if queue.unsent().is_none() {
            return queues.remove(&queue).await;
        }
        if runtime.monotonic_ns() >= purge_ns {
            purge_ns = runtime.monotonic_ns() + limits.purge.as_nanos() as u64;
            let oldest_ns = settled(runtime.wall_ns()).saturating_sub(limits.age_max.as_nanos() as i64);
            while queue.is_older_than(oldest_ns) && queues.give_up(&queue, "max-age exceeded").await.is_ok() {
            }
        }
        if queues.is_silent(queue.node) || queues.0.sending.get() >= limits.sending_max {
            runtime.sleep(LOOKS).await;
            continue;
        }
        queues.0.sending.set(queues.0.sending.get() + 1);
        let dropped = queue.counts.dropped.get();
        let sent = queues.send(&queue).await;
        queues.0.sending.set(queues.0.sending.get() - 1);
        match sent {
            Ok(Sent::Taken) => wait = limits.retry,
            // Do not back off. A starting node does not respond until it has replayed its WAL, and should
            // then catch up immediately.
            Ok(Sent::Unanswered) => runtime.sleep(limits.retry).await,
            Ok(Sent::Refused) => {
                // End the backoff early if the node goes down, because a restart has probably fixed the
                // cause.
                let is_gone = async {
                    while !queues.is_silent(queue.node) {
                        runtime.sleep(LOOKS).await;
                    }
                };
                runtime.timeout(wait, is_gone).await;
                wait = (2 * wait).min(limits.retry_max);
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
    fn is_silent(&self, node: NodeId) -> bool {
        node != self.0.around.nodes.this()
            && self.0.around.nodes.state(node) == NodeState::Silent
            && self.0.around.view.current().node(node).is_some()
    }

    /// Returns true if the queue gets no new hints, because its core or target node no longer exists.
    fn is_done(&self, queue: &Queue<D>) -> bool {
        queue.number != self.0.around.core.0 as u64 || self.0.around.view.current().node(queue.node).is_none()
    }

    async fn remove(&self, queue: &Queue<D>) {
        self.0.queues.borrow_mut().remove(&(queue.node, queue.number));
        if let Err(error) = queue.remove().await {
            tracing::warn!(dir = queue.folder, %error, "failed to remove an empty hint queue");
        }
    }

    /// Replays the queue's current contents and returns the outcome of the last RPC.
    async fn send(&self, queue: &Queue<D>) -> Result<Sent> {
        let Some((first, last)) = queue.unsent() else { return Ok(Sent::Taken) };
        let mut records = queue.read((first, last)).await?;
        let (mut hints, mut bytes, mut refused) = (Vec::new(), 0, 0);
        loop {
            // Sequence numbers may have holes, because the journal reserves some for its own use.
            let through = match records.next().await? {
                Some(record) if record.sequence < first => continue,
                Some(record) if record.sequence <= last => {
                    bytes += record.body.len() as u64;
                    take_hints(queue, record.body, &mut hints);
                    record.sequence
                }
                _ => last,
            };
            if bytes < self.0.limits.call_bytes && through < last {
                continue;
            }
            match self.send_some(queue, std::mem::take(&mut hints), bytes).await? {
                Sent::Taken => refused = 0,
                Sent::Refused => refused += 1,
                Sent::Unanswered => return Ok(Sent::Unanswered),
            }
            queue.taken(through).await?;
            if through == last || refused == REFUSED_MAX {
                return Ok(if refused == 0 { Sent::Taken } else { Sent::Refused });
            }
            bytes = 0;
        }
    }

    /// Replays one group of hints. Rejected hints move to the end of the queue.
    async fn send_some(&self, queue: &Queue<D>, hints: Vec<Hint>, bytes: u64) -> Result<Sent> {
        let inner = &*self.0;
        add(&queue.counts.bytes_read, bytes);
        let data = inner.around.view.current();
        let mut sent = Vec::new();
        for hint in hints {
            if hint.shard.0 > data.last_shard_id {
                // The local metadata does not include this shard yet.
                return Ok(Sent::Unanswered);
            }
            let group = data.live_group(hint.group);
            let Some(shard) = group.and_then(|group| group.shard(hint.shard)) else { continue };
            if shard.is_on(queue.node) {
                sent.push((hint, shard.epoch));
                continue;
            }
            for owner in &shard.owners {
                self.keep(owner.node, &[hint.entry()]).await?;
            }
        }
        if sent.is_empty() {
            return Ok(Sent::Taken);
        }
        let send = async |parts: &[Part<'_>]| {
            let mut body = Vec::with_capacity(parts.iter().map(|(_, part)| part.as_bytes().len() + 32).sum());
            for (at, part) in parts {
                let (hint, epoch) = &sent[*at];
                put_batch(&mut body, hint.shard, hint.group, *epoch, part.as_bytes());
            }
            taken_from_call(self.ask(queue, body).await, parts.len())
        };
        let Ok(taken) = send_in_parts(sent.iter().map(|(hint, _)| &hint.batch), send).await else {
            add(&queue.counts.calls_failed, 1);
            return Ok(Sent::Unanswered);
        };
        let (mut points, mut again, mut too_large) = (0, Vec::new(), Vec::new());
        for ((hint, _), taken) in sent.iter().zip(taken) {
            match taken {
                Taken::Stored | Taken::Gone => points += hint.batch.row_count() as u64,
                Taken::Moved(_) | Taken::Refused(_) => again.push(hint.entry()),
                Taken::TooLarge(_) => too_large.push(hint.entry()),
            }
        }
        add(&queue.counts.sent_points, points);
        if !too_large.is_empty() {
            self.drop_too_large(queue, &too_large).await?;
        }
        if !again.is_empty() {
            self.keep(queue.node, &again).await?;
        }
        if let Some(pause) = (bytes * 1_000_000_000).checked_div(inner.limits.rate_bytes) {
            inner.around.runtime.sleep(Duration::from_nanos(pause)).await;
        }
        Ok(if again.len() == sent.len() { Sent::Refused } else { Sent::Taken })
    }

    /// Drops these hints and records them as gaps, so that the node fetches them from other replicas as
    /// files.
    async fn drop_too_large(&self, queue: &Queue<D>, hints: &[Entry<'_>]) -> Result<()> {
        self.0.gaps.note(queue.node, &gaps_of(hints)).await?;
        add(&queue.counts.dropped, hints.len() as u64);
        tracing::warn!(
            node = %queue.node,
            writes = hints.len(),
            "dropped hints with a point too large for the node's memory; it fetches them from other replicas"
        );
        Ok(())
    }

    /// Sends one write request to the queue's node.
    async fn ask(&self, queue: &Queue<D>, body: Vec<u8>) -> std::result::Result<Vec<u8>, CallError> {
        let inner = &*self.0;
        add(&queue.counts.calls, 1);
        match queue.node == inner.around.nodes.this() {
            true => (inner.around.own)(body).await.ok_or(CallError::Unsupported),
            false => inner.around.nodes.call(queue.node, Call::Write, body, inner.limits.write_timeout).await,
        }
    }
}

/// Appends a record's writes to `hints`. Malformed entries are counted and dropped, because they could never
/// be accepted.
fn take_hints<D: Disk>(queue: &Queue<D>, record: &[u8], hints: &mut Vec<Hint>) {
    let entries = entries_of(record);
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
        tracing::error!(dir = queue.folder, malformed, "dropped malformed hints");
    }
}
