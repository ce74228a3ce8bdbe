//! Hands written lines from any core to the queues of durable subscriptions, in one order per queue.
//!
//! Each destination has a queue on disk, which one core serves: its *home core*. An *outbox* is the channel
//! to that queue. Unlike a mailbox, it keeps its order, and holds its *slots* until the queue is open.
//!
//! ```text
//! writing core   admit ─► submit ─► store ─► decide ─────────► wait ─► 204
//!                           │                  │                ▲
//! home core                 └─► slot ──────────┴─► append ──────┘
//! ```
//!
//! Invariants:
//! 1. A write is admitted before any of it is stored. It is refused while one of its queues is failing, or
//!    while too many bytes wait for the disk.
//! 2. A slot owns the charge for its lines, and is appended even if its writer has given up.
//! 3. The outboxes follow the newest metadata that any core has shown them. A slot of a dropped subscription
//!    succeeds at once.

mod chunk;
mod status;

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use futures_lite::future::yield_now;
use tidemark_engine::data::RetentionPolicyId;
use tidemark_engine::{Error, Result};
use tidemark_meta::{ClusterMeta, DurableSubscription, SubscriptionId};
use tidemark_runtime::{SharedAtomics, SharedSlots};

pub(crate) use chunk::{Chunk, Text};
pub use status::{DeliveryState, DestinationStatus};

/// Identifies the queue of one destination.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct QueueId {
    pub subscription: SubscriptionId,
    /// The index of the destination's URL.
    pub destination: u32,
}

impl QueueId {
    fn all_of(subscription: &DurableSubscription) -> impl Iterator<Item = Self> {
        let destinations = 0..subscription.destinations.len() as u32;
        destinations.map(|destination| Self { subscription: subscription.id, destination })
    }

    pub(crate) fn all_in(meta: &ClusterMeta) -> Vec<Self> {
        meta.durable_subscriptions().flat_map(|(_, _, subscription)| Self::all_of(subscription)).collect()
    }

    pub(crate) fn home_core(self, cores: usize) -> usize {
        (self.subscription.0.wrapping_add(self.destination.into()) % cores as u64) as usize
    }
}

/// The lines of one write, or of one step of a large write.
#[derive(Debug, Default)]
pub(crate) struct Lines {
    pub chunks: Vec<Chunk>,
    /// Points that line protocol cannot express.
    pub unsendable_points: u32,
}

/// The lines that this node has not stored: for each chunk, their byte ranges in its text, in order. It is
/// empty if there are none.
pub(crate) type Verdict = Vec<Vec<Range<u32>>>;

/// Why a write is not admitted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Refusal {
    QueueIsFailing,
    DiskIsBehind,
}

/// Counts in a shared total until it is dropped.
struct Counted(SharedAtomics, u64);

impl Counted {
    fn add(total: &SharedAtomics, amount: u64) -> Self {
        total.add(0, amount as i64);
        Self(total.clone(), amount)
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        self.0.add(0, -(self.1 as i64));
    }
}

/// The outboxes of a node.
pub struct Outboxes {
    current: SharedSlots<Current>,
    /// The memory of the admitted lines. The slots of one write share theirs.
    pending_bytes: SharedAtomics,
    pending_bytes_max: u64,
}

#[derive(Default)]
struct Current {
    /// The index of the metadata that `outboxes` reflects.
    index: Option<u64>,
    outboxes: BTreeMap<QueueId, (RetentionPolicyId, Arc<Outbox>)>,
}

impl Current {
    fn follow(&mut self, meta: &ClusterMeta) {
        if self.index >= Some(meta.index) {
            return;
        }
        let mut previous = std::mem::take(&mut self.outboxes);
        for (_, policy, subscription) in meta.durable_subscriptions() {
            for id in QueueId::all_of(subscription) {
                let entry = previous.remove(&id).unwrap_or_else(|| (policy.id, Arc::default()));
                self.outboxes.insert(id, entry);
            }
        }
        self.index = Some(meta.index);
        for (_, outbox) in previous.into_values() {
            outbox.closed.set(0, 1);
            outbox.discard_if_closed();
        }
    }
}

impl Outboxes {
    pub(crate) fn new(pending_bytes_max: u64) -> Self {
        Self { current: SharedSlots::new(1), pending_bytes: SharedAtomics::new(1), pending_bytes_max }
    }

    /// Opens and closes outboxes, unless they already reflect `meta` or later metadata.
    pub(crate) fn follow(&self, meta: &ClusterMeta) {
        self.current.with(0, |current| current.follow(meta));
    }

    pub(crate) fn get(&self, id: QueueId) -> Option<Arc<Outbox>> {
        self.current.with(0, |current| current.outboxes.get(&id).map(|(_, outbox)| Arc::clone(outbox)))
    }

    /// Admits lines to the outboxes of `policy`. The caller may store them only if this succeeds.
    pub(crate) fn admit(
        &self,
        meta: &ClusterMeta,
        policy: RetentionPolicyId,
        lines: Lines,
    ) -> Result<Admitted, Refusal> {
        let outboxes: Vec<_> = self.current.with(0, |current| {
            current.follow(meta);
            current.outboxes.values().filter(|it| it.0 == policy).map(|it| Arc::clone(&it.1)).collect()
        });
        if outboxes.iter().any(|outbox| outbox.failing.get(0) != 0) {
            return Err(Refusal::QueueIsFailing);
        }
        let chunk_bytes: u64 = lines.chunks.iter().map(Chunk::memory_bytes).sum();
        let charge = Counted::add(&self.pending_bytes, chunk_bytes + SLOT_BYTES * outboxes.len() as u64);
        match self.pending_bytes.get(0) - charge.1 < self.pending_bytes_max {
            true => Ok(Admitted { lines: Arc::new((lines, charge)), outboxes }),
            false => Err(Refusal::DiskIsBehind),
        }
    }
}

/// About what a slot and its two channels allocate.
const SLOT_BYTES: u64 = 512;

/// The channel to one queue. [`Outboxes::admit`] bounds it.
pub(crate) struct Outbox {
    slots: (flume::Sender<Slot>, flume::Receiver<Slot>),
    pending_points: SharedAtomics,
    /// 1 while appends fail. Only the home core changes it.
    failing: SharedAtomics,
    /// 1 once the subscription is dropped.
    closed: SharedAtomics,
}

impl Default for Outbox {
    fn default() -> Self {
        let [pending_points, failing, closed] = std::array::from_fn(|_| SharedAtomics::new(1));
        Self { slots: flume::unbounded(), pending_points, failing, closed }
    }
}

impl Outbox {
    /// Waits for the oldest slot. Cancellation safe.
    pub(crate) async fn next(&self) -> Slot {
        self.slots.1.recv_async().await.expect("BUG: an outbox has lost its own sender")
    }

    pub(crate) fn try_next(&self) -> Option<Slot> {
        self.slots.1.try_recv().ok()
    }

    /// Returns the points of the slots that still exist.
    pub(crate) fn pending_points(&self) -> u64 {
        self.pending_points.get(0)
    }

    pub(crate) fn set_failing(&self, is_failing: bool) {
        self.failing.set(0, is_failing.into());
    }

    fn is_closed(&self) -> bool {
        self.closed.get(0) != 0
    }

    /// Follows each send and the closing. The channel's lock orders the two, so no slot is left behind.
    fn discard_if_closed(&self) {
        if self.is_closed() {
            self.slots.1.drain().for_each(drop);
        }
    }
}

/// A write's place in one queue.
pub(crate) struct Slot {
    lines: Arc<(Lines, Counted)>,
    _points: Counted,
    /// Closes without a message if every line was stored, or if the writer has given up.
    verdict: flume::Receiver<Arc<Verdict>>,
    reply: flume::Sender<Result<()>>,
}

impl Slot {
    pub(crate) fn lines(&self) -> &Lines {
        &self.lines.0
    }

    /// Returns whether [`stored_chunks`](Self::stored_chunks) would not wait for the writer.
    pub(crate) fn is_decided(&self) -> bool {
        self.verdict.is_disconnected()
    }

    /// Waits for the verdict, and returns the chunks without the withheld lines. Call it only once.
    pub(crate) async fn stored_chunks(&self) -> Vec<Chunk> {
        let verdict = self.verdict.recv_async().await.ok();
        let mut chunks = Vec::with_capacity(self.lines().chunks.len());
        for (at, chunk) in self.lines().chunks.iter().enumerate() {
            match verdict.as_ref().and_then(|verdict| verdict.get(at)).filter(|lines| !lines.is_empty()) {
                None => chunks.push(chunk.clone()),
                Some(lines) => {
                    chunks.extend(chunk.without(lines));
                    yield_now().await;
                }
            }
        }
        chunks
    }

    /// Answers the writer, if it is still waiting for an answer.
    pub(crate) fn reply(&self, result: Result<()>) {
        let _ = self.reply.try_send(result);
    }
}

/// Lines that have no place in their queues yet.
pub(crate) struct Admitted {
    lines: Arc<(Lines, Counted)>,
    outboxes: Vec<Arc<Outbox>>,
}

impl Admitted {
    /// Takes the next place in each queue. Later slots wait until this one is decided or abandoned.
    pub(crate) fn submit(self) -> Submitted {
        let points = self.lines.0.chunks.iter().map(|chunk| u64::from(chunk.points)).sum();
        let mut submitted = Submitted { verdicts: Vec::new(), replies: Vec::new() };
        for outbox in self.outboxes {
            let ((decide, verdict), (reply, replied)) = (flume::bounded(1), flume::bounded(1));
            let (lines, _points) = (Arc::clone(&self.lines), Counted::add(&outbox.pending_points, points));
            let _ = outbox.slots.0.send(Slot { lines, _points, verdict, reply });
            outbox.discard_if_closed();
            submitted.verdicts.push(decide);
            submitted.replies.push((replied, outbox));
        }
        submitted
    }
}

/// The writer's end of its slots. If it is dropped before the verdict, all lines are queued.
pub(crate) struct Submitted {
    verdicts: Vec<flume::Sender<Arc<Verdict>>>,
    replies: Vec<(flume::Receiver<Result<()>>, Arc<Outbox>)>,
}

impl Submitted {
    /// Lets the slots be appended. Only the first call has an effect.
    pub(crate) fn decide(&mut self, verdict: impl FnOnce() -> Verdict) {
        let verdicts = std::mem::take(&mut self.verdicts);
        if let Some(verdict) = (!verdicts.is_empty()).then(verdict).filter(|it| !it.is_empty()).map(Arc::new)
        {
            verdicts.iter().for_each(|slot| _ = slot.send(Arc::clone(&verdict)));
        }
    }

    /// Waits until the lines are durable in every queue. After an error, they may still be queued later.
    pub(crate) async fn wait(self) -> Result<()> {
        drop(self.verdicts);
        for (reply, outbox) in self.replies {
            let result = reply.recv_async().await.unwrap_or(Err(Error::Closed));
            if !outbox.is_closed() {
                result?;
            }
        }
        Ok(())
    }
}
