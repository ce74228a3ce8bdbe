//! Collects unparsable lines and rejected points for the operator.
//!
//! Each listener reports the results of its writes. Writes with rejected lines wait in a bounded queue. After
//! the client has its response, a background task parses them again to find out which lines were rejected and
//! why, and sends those lines to core 0 for storage. Each core has one collector, which lives as long as its
//! writer.

pub(crate) mod classify;
mod recurring;

use std::cell::{OnceCell, RefCell};
use std::future::Future;
use std::rc::Rc;

use tidemark_line_protocol::{Limits, Points, Precision};
use tidemark_memory::{Pool, Reservation};
use tidemark_meta::{ContainerId, View};
use tidemark_net::socket::Peer;
use tidemark_query::Reject;

use super::{Consistency, WriteBackend, WriteError, WriteRequest, WriteSummary};
use crate::cluster::Nodes;
use crate::cores::{CoreRequest, Cores};
use classify::{RejectedLine, find_rejected_lines, find_rejected_points};
use recurring::RecurringNames;

/// Only this many bytes of a body are checked.
const BODY_BYTES_MAX: usize = 1 << 20;

/// Larger sets of points are not checked. The last entry may exceed the limit of the queue.
const ENTRY_BYTES_MAX: usize = 4 << 20;

/// Estimated size of a queue entry, excluding its content.
const ENTRY_OVERHEAD_BYTES: usize = 512;

/// Approximate number of lines per message to core 0, so that small bodies share a message.
const LINES_PER_MESSAGE: usize = 1_000;

/// The clients that sent a batch. A listener such as UDP combines input from several clients into one batch.
#[derive(Debug, Clone, Default)]
pub(crate) struct Senders {
    /// Empty if the client is anonymous.
    user: String,
    /// Each client's address, after the byte offset or point index at which its input starts.
    parts: Vec<(usize, Peer)>,
}

impl Senders {
    pub(crate) fn single(user: &str, peer: Peer) -> Self {
        Self { user: tidemark_influxql::bounded_name(user).to_owned(), parts: vec![(0, peer)] }
    }

    /// Records that the input from position `at` onward comes from `peer`.
    pub(crate) fn record(&mut self, at: usize, peer: Peer) {
        if self.parts.last().is_none_or(|(_, last)| *last != peer) {
            self.parts.push((at, peer));
        }
    }

    /// Returns the memory that the list uses.
    pub(crate) fn bytes(&self) -> usize {
        self.parts.capacity() * size_of::<(usize, Peer)>()
    }

    fn sender_at(&self, at: usize) -> String {
        let part = self.parts.partition_point(|(start, _)| *start <= at).checked_sub(1);
        let peer = part.map_or(String::new(), |part| self.parts[part].1.to_string());
        if self.user.is_empty() { peer } else { format!("{}@{peer}", self.user) }
    }
}

enum Payload {
    /// A body, and whether it was truncated.
    Lines(Vec<u8>, bool),
    Points(Points),
    /// Lines that are already known to be rejected.
    Rejected(Vec<RejectedLine>),
}

/// A rejected write that is queued for checking.
struct QueuedWrite {
    payload: Payload,
    senders: Senders,
    database: String,
    /// `None` if the database did not exist at the time of the write.
    destination_id: Option<ContainerId>,
    retention_policy: String,
    precision: Precision,
    now: i64,
    unsigned: bool,
    validate_keys: bool,
    _memory: Reservation,
}

/// One core's queue of rejected writes. Cheap to clone.
#[derive(Clone)]
pub struct RejectCollector {
    sender: flume::Sender<QueuedWrite>,
    receiver: flume::Receiver<QueuedWrite>,
    /// Set by [`RejectCollector::run`], before the core accepts writes.
    meta_view: Rc<OnceCell<View>>,
    /// The estimated size of the queued writes. While it is full, no more are recorded. Also set by `run`.
    memory: Rc<OnceCell<Pool>>,
    recurring: Rc<RefCell<RecurringNames>>,
}

impl Default for RejectCollector {
    fn default() -> Self {
        // `memory` bounds this channel.
        let (sender, receiver) = flume::unbounded();
        Self { sender, receiver, meta_view: Rc::default(), memory: Rc::default(), recurring: Rc::default() }
    }
}

/// Returns whether a write failed because of its content, so that a retry would fail too.
pub(crate) fn is_rejection(result: &Result<WriteSummary, WriteError>) -> bool {
    matches!(result, Err(WriteError::Unparsable(_) | WriteError::Partial { .. }))
}

impl RejectCollector {
    /// Queues a line protocol body for checking if any of it was rejected.
    pub(crate) fn record_lines(
        &self,
        request: &WriteRequest<'_>,
        result: &Result<WriteSummary, WriteError>,
        lines: &[u8],
        senders: impl FnOnce() -> Senders,
    ) {
        if is_rejection(result) {
            let prefix = &lines[..lines.len().min(BODY_BYTES_MAX)];
            let is_truncated = prefix.len() < lines.len();
            self.add(request, prefix.len(), || (Payload::Lines(prefix.to_vec(), is_truncated), senders()));
        }
    }

    /// Queues points from another protocol for checking if any were rejected.
    pub(crate) fn record_points(
        &self,
        request: &WriteRequest<'_>,
        result: &Result<WriteSummary, WriteError>,
        points: Points,
        senders: impl FnOnce() -> Senders,
    ) {
        if is_rejection(result) {
            self.add(request, points.bytes(), || (Payload::Points(points), senders()));
        }
    }

    /// Queues unparsable input from another protocol. `request` identifies the intended destination.
    pub(crate) fn record_unparsable(
        &self,
        request: &WriteRequest<'_>,
        rejected: Vec<RejectedLine>,
        senders: impl FnOnce() -> Senders,
    ) {
        if !rejected.is_empty() {
            let bytes = rejected
                .iter()
                .map(|line| size_of_val(line) + line.text.capacity() + line.reason.capacity())
                .sum();
            self.add(request, bytes, || (Payload::Rejected(rejected), senders()));
        }
    }

    /// Queues the names of metrics that are rejected at every scrape, unless they were listed recently.
    pub(crate) fn record_recurring<'n>(
        &self,
        request: &WriteRequest<'_>,
        names: impl Iterator<Item = &'n [u8]>,
        reason: &str,
        senders: impl FnOnce() -> Senders,
    ) {
        // A name that the queue cannot take must remain due.
        let has_room = self.memory.get().is_some_and(|pool| pool.free() > 0);
        let policy = request.destination_id.and_then(|id| id.retention_policy);
        let Some(policy) = policy.filter(|_| has_room) else { return };
        let due = names.filter(|name| self.recurring.borrow_mut().admit(policy.0, name, request.now));
        let rejected = due.map(|name| RejectedLine::new(0, name, reason.to_owned())).collect();
        self.record_unparsable(request, rejected, senders);
    }

    fn add(&self, request: &WriteRequest<'_>, bytes: usize, build: impl FnOnce() -> (Payload, Senders)) {
        let bytes = bytes + ENTRY_OVERHEAD_BYTES;
        let Some(pool) = self.memory.get().filter(|pool| pool.free() > 0 && bytes <= ENTRY_BYTES_MAX) else {
            return;
        };
        let (payload, senders) = build();
        let queued = QueuedWrite {
            payload,
            senders,
            database: request.database.to_owned(),
            destination_id: request.destination_id.or_else(|| {
                self.meta_view.get()?.current().container_id(request.database, request.retention_policy)
            }),
            retention_policy: request.retention_policy.to_owned(),
            precision: request.precision,
            now: request.now,
            unsigned: request.unsigned,
            validate_keys: request.validate_keys,
            _memory: pool.charge(bytes as u64),
        };
        let _ = self.sender.send(queued);
    }

    /// Checks queued writes until all clones of the collector are dropped.
    pub(crate) fn run(
        &self,
        cores: Cores,
        backend: WriteBackend,
        limits: Limits,
    ) -> impl Future<Output = ()> + use<> {
        self.meta_view.get_or_init(|| cores.view().clone());
        self.memory.get_or_init(|| Pool::new("rejected writes", cores.memory().rejects));
        let receiver = self.receiver.clone();
        async move {
            while let Ok(first) = receiver.recv_async().await {
                let mut rejects = first.find_rejects(&cores, backend.nodes(), limits).await;
                while rejects.len() < LINES_PER_MESSAGE
                    && let Ok(next) = receiver.try_recv()
                {
                    rejects.extend(next.find_rejects(&cores, backend.nodes(), limits).await);
                }
                // Ignore errors, because the process exits if a core dies.
                let _ = cores.execute(0, CoreRequest::StoreRejects(rejects)).await;
            }
        }
    }
}

impl QueuedWrite {
    /// Returns the rejected lines of this write.
    async fn find_rejects(
        self,
        cores: &Cores,
        nodes: Option<&dyn Nodes>,
        limits: Limits,
    ) -> Vec<(ContainerId, Reject)> {
        let Some(id) = self.destination_id else { return Vec::new() };
        let request = WriteRequest {
            database: &self.database,
            retention_policy: &self.retention_policy,
            destination_id: Some(id),
            precision: self.precision,
            consistency: Consistency::Any,
            now: self.now,
            unsigned: self.unsigned,
            validate_keys: self.validate_keys,
        };
        let rejected = match self.payload {
            Payload::Lines(lines, is_truncated) => {
                find_rejected_lines(cores, nodes, &request, &lines, is_truncated, limits).await
            }
            Payload::Points(points) => find_rejected_points(cores, nodes, &request, &points).await,
            Payload::Rejected(rejected) => rejected,
        };
        let rejects = rejected.into_iter().map(|line| Reject {
            time_ns: request.now,
            database: request.database.to_owned(),
            retention_policy: request.retention_policy.to_owned(),
            precision: request.precision.token().to_owned(),
            sender: self.senders.sender_at(line.position),
            reason: line.reason,
            line: line.text,
        });
        rejects.map(|reject| (id, reject)).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use super::*;
    use crate::write::tests::request;

    fn parse_failure() -> Result<WriteSummary, WriteError> {
        Err(WriteError::Unparsable(String::new()))
    }

    #[test]
    fn positions_map_to_their_senders() {
        let peer = |last: u8| Peer::Udp(IpAddr::from([10, 0, 0, last]));
        let mut senders = Senders::default();
        assert_eq!(senders.sender_at(0), "");
        for (at, from) in [(0, 1), (10, 1), (20, 2), (30, 1)] {
            senders.record(at, peer(from));
        }
        assert_eq!(senders.parts.len(), 3);
        let last_digits = [0, 19, 20, 29, 30, 99].map(|at| senders.sender_at(at).pop());
        assert_eq!(last_digits, ['1', '1', '2', '2', '1', '1'].map(Some));
        assert_eq!(Senders::single("eva", peer(1)).sender_at(7), "eva@10.0.0.1");
    }

    #[test]
    fn queue_is_bounded_and_holds_only_rejections() {
        let rejects = RejectCollector::default();
        let pool = rejects.memory.get_or_init(|| Pool::new("rejected writes", 3 * BODY_BYTES_MAX as u64));
        rejects.record_lines(&request(""), &Ok(WriteSummary::default()), b"m v=1", || {
            panic!("a successful write must not be queued")
        });
        rejects.record_lines(&request(""), &Err(WriteError::Timeout), b"m v=1", || {
            panic!("a timed-out write must not be queued")
        });
        assert!(rejects.receiver.is_empty());
        let body = vec![b'x'; 3 * BODY_BYTES_MAX];
        for _ in 0..10 {
            rejects.record_lines(&request(""), &parse_failure(), &body, Senders::default);
        }
        assert_eq!(rejects.receiver.len(), 3);
        drop(rejects.receiver.drain());
        assert_eq!(pool.used(), 0);
        (0..100_000)
            .for_each(|_| rejects.record_lines(&request(""), &parse_failure(), b"m", Senders::default));
        assert!(rejects.receiver.len() < 10_000);
    }
}
