//! Combines the small deliveries that wait for one peer into one `Write` request. See decision 024.
//!
//! A core has a *window* of unanswered small requests for each peer. While it has room, a delivery is sent at
//! once. Otherwise the delivery joins the peer's next request, which leaves when the window has room, when it
//! is full, or after a small part of the peer's usual response time.
//!
//! - Batches are never merged. Each keeps its version, span, epoch and result.
//! - A task of its own sends a shared request, so no delivery depends on another one being polled.
//! - A replica rejects all batches of a core together. A delivery that is rejected in a shared request is
//!   therefore sent again alone, and nothing is shared until the peer has accepted a request.
//! - A waiting delivery holds its credit, which covers its part of the request.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use tidemark_engine::data::NodeId;
use tidemark_engine::task::notify::Signal;
use tidemark_meta::ClusterMeta;
use tidemark_runtime::{PlainError, Priority};

use super::PeerContext;
use crate::cluster::replication::remote_write::{ReplicaWriteResult, write_results_from_rpc};
use crate::cluster::{NodeState, RpcMethod};

/// The sum of the windows of the peers that a write goes to. On three nodes, eight clients of a core never
/// wait. From nine peers on, each has one request at a time.
const WINDOWS_TOTAL: usize = 16;

/// From this uncompressed size on, the cost of an RPC is small beside that of its rows.
const FULL_REQUEST_BYTES: usize = 64 << 10;

/// A request waits for the peer's usual response time divided by this, which also bounds the throughput that
/// clients can lose. Waiting for the response itself would make each write span two of the peer's commits.
const WAITS_PER_REPLY: u64 = 16;

/// Half the shortest delay before a hint.
const WAIT_MAX: Duration = Duration::from_millis(25);

type Results = Result<Vec<ReplicaWriteResult>, PlainError>;

/// The batches that one delivery sends in one request.
pub(super) struct Request<F> {
    pub node: NodeId,
    /// The number of peers that the write goes to.
    pub peer_count: usize,
    pub batch_count: usize,
    /// The size of the batches without compression, which is what the peer must hold.
    pub plain_bytes: usize,
    /// Appends the batches to the body of a request.
    pub encode: F,
}

/// The requests of one core, by peer.
#[derive(Default)]
pub(crate) struct Combiner(RefCell<BTreeMap<NodeId, Rc<PeerQueue>>>);

#[derive(Default)]
struct PeerQueue {
    /// The small requests in flight. Those that left without room in the window count too.
    unanswered: Cell<usize>,
    /// The shared request that deliveries can still join.
    next: RefCell<Option<Rc<SharedRequest>>>,
    /// Whether the peer's last response had a rejection.
    is_rejecting: Cell<bool>,
    /// Raised when a request has ended, and when `next` has become full.
    changed: Signal,
}

#[derive(Default)]
struct SharedRequest {
    body: RefCell<Vec<u8>>,
    batch_count: Cell<usize>,
    plain_bytes: Cell<usize>,
    results: OnceCell<Results>,
    answered: Signal,
}

/// A place in a peer's window.
struct Slot<'a>(&'a PeerQueue);

impl Combiner {
    pub(super) fn forget_removed_nodes(&self, meta: &ClusterMeta) {
        let mut queues = self.0.borrow_mut();
        if queues.len() >= meta.nodes.len() {
            queues.retain(|node, _| meta.node(*node).is_some());
        }
    }

    fn queue(&self, node: NodeId) -> Rc<PeerQueue> {
        Rc::clone(self.0.borrow_mut().entry(node).or_default())
    }
}

impl<F: Fn(&mut Vec<u8>)> Request<F> {
    /// Sends the batches with those of other writes if the peer's window is full. Returns `None` if the
    /// caller must [send them alone](Self::send_alone). They are sent even if this future is dropped.
    pub(super) async fn try_share(&self, peers: &PeerContext) -> Option<Results> {
        let (queue, window) = (peers.combiner.queue(self.node), (WINDOWS_TOTAL / self.peer_count).max(1));
        let must_wait = queue.next.borrow().is_some() || queue.unanswered.get() >= window;
        if !must_wait || !self.is_small() || queue.is_rejecting.get() {
            return None;
        }
        let start = || start_shared_request(peers, self.node, Rc::clone(&queue), window);
        let shared = Rc::clone(queue.next.borrow_mut().get_or_insert_with(start));
        (self.encode)(&mut shared.body.borrow_mut());
        let first = shared.batch_count.replace(shared.batch_count.get() + self.batch_count);
        shared.plain_bytes.set(shared.plain_bytes.get() + self.plain_bytes);
        if shared.is_full() {
            queue.next.take();
            queue.changed.raise();
        }
        shared.answered.until(|| shared.results.get().is_some()).await;
        match shared.results.get()? {
            Ok(all) => {
                let own = &all[first..first + self.batch_count];
                (own.len() == all.len() || !has_rejection(own)).then(|| Ok(own.to_vec()))
            }
            Err(error) => Some(Err(error.clone())),
        }
    }

    /// Sends the batches now, and returns one result for each.
    pub(super) async fn send_alone(&self, peers: &PeerContext) -> Results {
        let (queue, mut body) = (peers.combiner.queue(self.node), Vec::new());
        (self.encode)(&mut body);
        let _slot = self.is_small().then(|| Slot::take(&queue));
        let response = peers.nodes.call(self.node, RpcMethod::Write, body, peers.write_timeout).await;
        queue.record(write_results_from_rpc(response, self.batch_count))
    }

    fn is_small(&self) -> bool {
        self.plain_bytes < FULL_REQUEST_BYTES
    }
}

/// Returns an empty request, and spawns the task that sends it.
fn start_shared_request(
    peers: &PeerContext,
    node: NodeId,
    queue: Rc<PeerQueue>,
    window: usize,
) -> Rc<SharedRequest> {
    let wait = match peers.nodes.state(node) {
        NodeState::Up { reply_ns } => Duration::from_nanos(reply_ns / WAITS_PER_REPLY).min(WAIT_MAX),
        _ => WAIT_MAX,
    };
    let (nodes, runtime, timeout) = (Rc::clone(&peers.nodes), peers.runtime.clone(), peers.write_timeout);
    let request = Rc::<SharedRequest>::default();
    let shared = Rc::clone(&request);
    peers.runtime.spawn(Priority::Ingest, async move {
        let may_leave = || shared.is_full() || queue.unanswered.get() < window;
        runtime.timeout(wait, queue.changed.until(may_leave)).await;
        queue.next.borrow_mut().take_if(|next| Rc::ptr_eq(next, &shared));
        let _slot = Slot::take(&queue);
        let response = nodes.call(node, RpcMethod::Write, shared.body.take(), timeout).await;
        let _ = shared.results.set(queue.record(write_results_from_rpc(response, shared.batch_count.get())));
        shared.answered.raise();
    });
    request
}

fn has_rejection(results: &[ReplicaWriteResult]) -> bool {
    results.iter().any(|it| matches!(it, ReplicaWriteResult::Rejected(_) | ReplicaWriteResult::TooLarge(_)))
}

impl PeerQueue {
    fn record(&self, results: Results) -> Results {
        results.inspect(|results| self.is_rejecting.set(has_rejection(results)))
    }
}

impl SharedRequest {
    fn is_full(&self) -> bool {
        self.plain_bytes.get() >= FULL_REQUEST_BYTES
    }
}

impl<'a> Slot<'a> {
    fn take(queue: &'a PeerQueue) -> Self {
        queue.unanswered.set(queue.unanswered.get() + 1);
        Self(queue)
    }
}

impl Drop for Slot<'_> {
    fn drop(&mut self) {
        self.0.unanswered.set(self.0.unanswered.get() - 1);
        self.0.changed.raise();
    }
}
