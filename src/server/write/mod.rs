//! The write path, from a line protocol body to durable points or an error.
//!
//! 1. Look up the retention policy in the cluster metadata. Later steps use its id ([`request`]).
//! 2. Parse the body with `line_protocol`, yielding to other tasks every 64 KiB.
//! 3. The [`router`] maps each point to a shard group by time and to a shard by hash, and builds one batch
//!    per shard. Missing shard groups are created.
//! 4. Send the batches to all shard owners concurrently, and wait until they are durable.
//! 5. If points were dropped, report the reason for the first dropped line.
//! 6. Record writes to windows that a continuous query has already computed ([`late_points`]), and copy
//!    points to subscriptions ([`subscription_tap`]). The caller records rejected lines ([`rejects`]),
//!    because only it knows the client.
//!
//! Points from other protocols ([`Points`]) enter at step 3.
//!
//! Nothing is written until the whole body has arrived. The caller either buffers the body or streams it in
//! ([`streaming`]). For a large body, steps 3 and 4 repeat every few megabytes, so that the batches never
//! hold a second copy of the whole body.

mod buffers;
pub(crate) mod consistency;
pub(crate) mod error;
mod field_types;
pub(crate) mod forward_path;
pub(crate) mod late_points;
pub(crate) mod local_cores;
pub(crate) mod rejects;
pub(crate) mod replicas;
mod request;
pub mod router;
mod stream_queue;
pub(crate) mod streaming;
pub(crate) mod subscription_tap;
pub(crate) mod versioned_ranges;
mod window;

#[cfg(test)]
pub(crate) mod tests;

use std::cell::Cell;
use std::sync::Arc;

use tidemark_engine::data::Version;
use tidemark_engine::store::WriteOutcome;
use tidemark_line_protocol::{Parser, Points, Scratch, Sink, Step};
use tidemark_meta::{ClusterMeta, MetaError};
use tidemark_net::pool::{Pool, Reservation};

pub use crate::cluster::placement::width::NewGroup;
use crate::cores::Now;
use crate::cores::destination::Destination;
use buffers::{BufferPool, Input, WriteBuffers};
use forward_path::ForwardPath;
use router::{DroppedPoints, Router};
use stream_queue::StreamQueue;
use subscription_tap::{LineCollector, Lines};

pub use consistency::Consistency;
pub use error::WriteError;
pub use late_points::LateTracker;
pub use local_cores::LocalCores;
pub use rejects::RejectCollector;
pub(crate) use rejects::Senders;
pub use replicas::WriteCoordinator;
pub use request::WriteRequest;
pub use router::RoutedBatch;
pub(crate) use streaming::StreamingWrite;
pub use subscription_tap::SubscriberQueues;

/// The server's write backend.
pub type WriteBackend = WriteCoordinator<LocalCores>;

/// A body of at least this size may be part of a bulk load, like any that is [streamed](streaming).
const LARGE_BODY_BYTES: usize = 64 << 10;

/// A point that is further from the present is not from a live source.
const LIVE_WITHIN_NS: u64 = 3_600_000_000_000;

/// The node services that the write path depends on.
pub trait Backend {
    /// Returns this core's view of the cluster metadata.
    fn metadata(&self) -> Arc<ClusterMeta>;

    /// Returns bounds for the current time, given a reading of the system clock.
    fn now_at(&self, wall_ns: i64) -> Now {
        Now::exactly(wall_ns)
    }

    /// Fails with a retryable error if this node must not coordinate a write at the given level now.
    async fn admit(&self, _: Consistency) -> Result<(), WriteError> {
        Ok(())
    }

    /// Returns whether the request's names may have been resolved without the metadata lease.
    fn may_be_misdirected(&self, _: &WriteRequest<'_>) -> bool {
        false
    }

    /// Records where such a request has written, so that its names are checked later.
    async fn record_unconfirmed(&self, _: Vec<Destination>) -> Result<(), WriteError> {
        Ok(())
    }

    /// Creates a shard group. On success, [`metadata`](Self::metadata) includes it.
    async fn create_shard_group(&self, group: NewGroup<'_>) -> Result<(), MetaError>;

    /// Advances this core's clock and returns the version for a new write.
    fn next_write_version(&self) -> Version;

    /// Writes each batch to the owners of its shard, and returns one result per batch, in order. A successful
    /// batch is durable on as many replicas as `consistency` requires.
    async fn write(
        &self,
        batches: Vec<RoutedBatch>,
        consistency: Consistency,
    ) -> Vec<Result<WriteOutcome, WriteError>>;

    /// Lets other tasks run.
    async fn yield_now(&self);
}

/// The result of a fully successful write.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct WriteSummary {
    pub points: u64,
}

/// The input of a write.
#[derive(Clone, Copy)]
enum Body<'b> {
    Lines(&'b [u8]),
    Points(&'b Points),
}

/// The write path of one core.
pub struct Writer<B> {
    backend: B,
    pub(crate) buffers: BufferPool,
    /// The active streaming writes.
    streams: StreamQueue,
    /// Whether the one-time messages about trailing backslashes in names and about invalid UTF-8 were logged.
    has_logged_trimmed_name: Cell<bool>,
    has_logged_invalid_utf8: Cell<bool>,
    /// Detects points that arrive after a continuous query has computed their time window.
    pub late_tracker: LateTracker,
    /// The queues that copy written points to subscriptions.
    pub taps: SubscriberQueues,
    /// Records rejected lines for SHOW REJECTS.
    pub rejects: RejectCollector,
}

impl<B: Backend> Writer<B> {
    /// Creates a writer without a memory limit.
    pub fn new(backend: B) -> Self {
        Self::with_memory(backend, Pool::new(u64::MAX))
    }

    /// Creates a writer whose limits follow the pool for request bodies.
    pub fn with_memory(backend: B, bodies: Pool) -> Self {
        Self {
            backend,
            buffers: BufferPool::new(bodies),
            streams: StreamQueue::default(),
            has_logged_trimmed_name: Cell::new(false),
            has_logged_invalid_utf8: Cell::new(false),
            late_tracker: LateTracker::default(),
            taps: SubscriberQueues::default(),
            rejects: RejectCollector::default(),
        }
    }

    pub fn backend(&self) -> &B {
        &self.backend
    }

    /// See [`Backend::admit`].
    pub(crate) async fn admit(&self, consistency: Consistency) -> Result<(), WriteError> {
        self.backend.admit(consistency).await
    }

    /// Stores all valid points of `body`. They are durable on success.
    pub async fn write_lines(
        &self,
        request: &WriteRequest<'_>,
        body: &[u8],
    ) -> Result<WriteSummary, WriteError> {
        self.write_forwarded_lines(request, body, ForwardPath::default(), &mut false).await
    }

    /// Like [`write_lines`](Self::write_lines), for a body that has passed through the clusters in `path`.
    /// Sets `may_be_stored` unless it is certain that no point was stored.
    pub(crate) async fn write_forwarded_lines(
        &self,
        request: &WriteRequest<'_>,
        body: &[u8],
        path: ForwardPath,
        may_be_stored: &mut bool,
    ) -> Result<WriteSummary, WriteError> {
        self.admit(request.consistency).await?;
        let request = &request.resolved(&self.backend.metadata())?;
        let policy = self.policy(request)?;
        let WriteBuffers { scratch, mut router, mut memory } = self.buffers.take();
        router.begin(policy, self.backend.now_at(request.now));
        let mut parser = Parser::new(request.options(), scratch);
        let sent =
            self.route_and_send(request, &mut router, &mut memory, Input::Lines(body, &mut parser)).await;
        // After a disk error, the points may be in the WAL and return at the next start.
        *may_be_stored =
            router.may_be_stored || matches!(sent, Err(WriteError::Unavailable(_) | WriteError::Failed(_)));
        self.notify_observers(request, Body::Lines(body), path, &router).await;
        sent.and_then(|()| build_result(router.points(), &router.drops, parser.into_errors().0))
    }

    /// Stores points from another protocol, like [`write_lines`](Self::write_lines). Ignores the request's
    /// precision.
    pub(crate) async fn write_points(
        &self,
        request: &WriteRequest<'_>,
        points: &Points,
    ) -> Result<WriteSummary, WriteError> {
        if let Some(name) = points.trimmed_name()
            && !self.has_logged_trimmed_name.replace(true)
        {
            tracing::info!(
                name,
                "removed trailing backslashes from a name; this message is logged only once"
            );
        }
        self.admit(request.consistency).await?;
        let request = &request.resolved(&self.backend.metadata())?;
        let policy = self.policy(request)?;
        let WriteBuffers { mut scratch, mut router, mut memory } = self.buffers.take();
        router.begin(policy, self.backend.now_at(request.now));
        let input = Input::Points(points, 0, &mut scratch);
        let sent = self.route_and_send(request, &mut router, &mut memory, input).await;
        self.notify_observers(request, Body::Points(points), ForwardPath::default(), &router).await;
        sent.and_then(|()| build_result(router.points(), &router.drops, None))
    }

    fn return_buffers(&self, mut scratch: Scratch, router: Router) {
        if let Some(series) = scratch.take_non_utf8_key()
            && !self.has_logged_invalid_utf8.replace(true)
        {
            tracing::info!(
                series,
                "a name is not valid UTF-8; it is stored unchanged and displayed as shown here; \
                 this message is logged only once"
            );
        }
        self.buffers.put(scratch, router);
    }

    /// Feeds the rest of `input` to the router. Sends the batches whenever the router is full or memory is
    /// short, and at the end. The rest is still sent after a failure, because not every client retries.
    /// Returns the first error. The buffers of `input` and `router` go back to the pool.
    async fn route_and_send(
        &self,
        request: &WriteRequest<'_>,
        router: &mut Router,
        memory: &mut Reservation,
        mut input: Input<'_>,
    ) -> Result<(), WriteError> {
        let (mut result, mut consistency) = (Ok(()), request.consistency);
        router.has_large_input |= input.bytes() >= LARGE_BODY_BYTES;
        loop {
            let step = input.step(router);
            let fits = self.buffers.charge(memory, input.allocated_bytes() + router.allocated_bytes());
            let loan = if fits || step == Step::Done { None } else { self.buffers.move_to_bodies(memory) };
            let is_short = !fits && loan.is_none();
            if is_short {
                input.release_memory();
                memory.set(input.allocated_bytes() as u64);
            }
            if is_short || step == Step::Done || router.is_full() {
                let mut overflow = self.buffers.bodies.empty();
                let mut on_taken = |router: &mut Router, batch_bytes: usize| {
                    if is_short {
                        // New requests wait for these batches.
                        router.release_memory();
                        overflow.set(memory.bytes() + batch_bytes as u64);
                    }
                    if step == Step::Done {
                        let scratch = input.take_scratch();
                        memory.set((input.allocated_bytes() + if is_short { 0 } else { batch_bytes }) as u64);
                        self.return_buffers(scratch, router.take_buffers());
                    }
                };
                let sent = self.send(request, consistency, router, &mut on_taken).await;
                if is_short && matches!(sent, Err(WriteError::Timeout)) {
                    // The write has failed, so its many remaining steps need not wait for a stalled owner.
                    consistency = Consistency::Any;
                }
                result = result.and(sent);
            }
            match step {
                Step::Paused => {
                    if let Err(error) = self.create_missing_group(request, router).await {
                        router.skip_points_without_group();
                        result = result.and(Err(error));
                    }
                }
                Step::More => self.backend.yield_now().await,
                Step::Done => return result,
            }
        }
    }

    /// Parses the body again if late-write tracking or subscriptions need its points (step 6 in the module
    /// documentation).
    async fn notify_observers(
        &self,
        request: &WriteRequest<'_>,
        body: Body<'_>,
        path: ForwardPath,
        router: &Router,
    ) {
        if self.late_tracker.is_empty() && self.taps.is_empty() {
            return;
        }
        let Some(earliest) = router.earliest_timestamp() else { return };
        let Some(policy) = request.destination_id.and_then(|id| id.retention_policy) else { return };
        // Check for late points even if the write failed, because it may have stored some of them.
        let is_late = self.late_tracker.may_be_late(policy, earliest, request.now);
        let is_subscribed = router.may_be_stored && self.taps.has_tap_for(policy);
        if is_late {
            let recorder = || self.late_tracker.recorder(policy, request.now);
            Box::pin(self.reparse(request, body, recorder, |_| 0)).await;
        }
        if is_subscribed {
            let published = Cell::new(0);
            let publish = |lines: Lines| {
                let earlier_bytes = self.buffers.bodies.allowance().min(published.get());
                published.set(published.get() + lines.bytes.len() as u64);
                self.taps.publish(policy, &Lines { path: path.clone(), ..lines }, earlier_bytes);
            };
            let collector = || LineCollector::new(self.buffers.memory.limit(), &publish);
            Box::pin(self.reparse(request, body, collector, LineCollector::allocated_bytes)).await;
        }
    }

    /// Passes the points of `body` to a sink, which is replaced whenever memory is short.
    async fn reparse<S: Sink>(
        &self,
        request: &WriteRequest<'_>,
        body: Body<'_>,
        new_sink: impl Fn() -> S,
        sink_bytes: impl Fn(&S) -> usize,
    ) {
        let WriteBuffers { mut scratch, mut router, mut memory } = self.buffers.take();
        let (mut parser, mut sink) = (None, new_sink());
        let mut input = match body {
            Body::Lines(body) => Input::Lines(body, parser.insert(Parser::new(request.options(), scratch))),
            Body::Points(points) => Input::Points(points, 0, &mut scratch),
        };
        loop {
            let step = input.step(&mut sink);
            let bytes = input.allocated_bytes() + router.allocated_bytes() + sink_bytes(&sink);
            if !self.buffers.charge(&mut memory, bytes) {
                input.release_memory();
                router.release_memory();
                sink = new_sink();
                memory.set(input.allocated_bytes() as u64);
            }
            if step != Step::More {
                break;
            }
            self.backend.yield_now().await;
        }
        drop((sink, memory));
        self.return_buffers(input.take_scratch(), router);
    }

    fn policy(
        &self,
        request: &WriteRequest<'_>,
    ) -> Result<Arc<tidemark_meta::RetentionPolicyInfo>, WriteError> {
        let meta = self.backend.metadata();
        let (_, policy) = request.destination(&meta)?;
        Ok(Arc::clone(policy))
    }

    /// Creates the shard group that the router is waiting for.
    async fn create_missing_group(
        &self,
        request: &WriteRequest<'_>,
        router: &mut Router,
    ) -> Result<(), WriteError> {
        let Some(timestamp) = router.take_missing_group_time() else { return Ok(()) };
        loop {
            let meta = self.backend.metadata();
            let (database, policy) = request.destination(&meta)?;
            if policy.group_at(timestamp).is_some() {
                break;
            }
            if router.groups_created == self.buffers.groups_max {
                let text = format!("the points need more than {} new shard groups", router.groups_created);
                return Err(WriteError::TooLarge(text + "; check their timestamps or send smaller batches"));
            }
            router.groups_created += 1;
            let is_bulk_load = router.has_large_input && timestamp.abs_diff(request.now) > LIVE_WITHIN_NS;
            let group = NewGroup { database: &database.name, policy: &policy.name, timestamp, is_bulk_load };
            let created = self.backend.create_shard_group(group).await;
            // The command has names instead of ids, so it must be repeated if a rename was committed first.
            let current = self.backend.metadata();
            if current.retention_policy(&database.name, &policy.name).is_some_and(|it| it.id == policy.id) {
                created?;
                break;
            }
        }
        let policy = self.policy(request)?;
        if policy.group_at(timestamp).is_none_or(|group| group.shards.is_empty()) {
            return Err(WriteError::Failed(format!("no shard group for timestamp {timestamp}")));
        }
        router.update_policy(policy);
        Ok(())
    }

    /// Sends the router's batches to their owners concurrently. First calls `on_taken` with the emptied
    /// router and the size of the batches.
    async fn send(
        &self,
        request: &WriteRequest<'_>,
        consistency: Consistency,
        router: &mut Router,
        on_taken: &mut dyn FnMut(&mut Router, usize),
    ) -> Result<(), WriteError> {
        // A long body may outlast its first admission. The router must be emptied either way.
        let admitted = self.admit(request.consistency).await;
        let Version { timestamp, issuer } = self.backend.next_write_version();
        let (batches, lines) = router.take_batches(timestamp, issuer);
        let batch_bytes = |routed: &RoutedBatch| {
            size_of::<RoutedBatch>() + routed.bytes() + size_of::<u32>() * routed.write.batch.row_count()
        };
        on_taken(router, batches.iter().map(batch_bytes).sum());
        admitted?;
        // With several owners, the batch may be stored even if it fails now, because hinted handoff delivers
        // it later.
        router.may_be_stored |= batches.iter().any(|routed| routed.shard().owners.len() > 1);
        let unconfirmed = self
            .backend
            .may_be_misdirected(request)
            .then(|| request.destinations(&batches, timestamp, self.backend.metadata().index));
        let mut first_error = None;
        for (result, lines) in self.backend.write(batches, consistency).await.into_iter().zip(&lines) {
            router.may_be_stored |= match result {
                Ok(_) | Err(WriteError::ConsistencyNotMet(_) | WriteError::Timeout) => true,
                // In a cluster, oversized batches are split, so the rows within the size limit were stored.
                Err(WriteError::TooLarge(_)) => self.backend.metadata().nodes.len() > 1,
                Err(_) => false,
            };
            match result {
                Ok(outcome) => router.record_outcome(lines, &outcome),
                Err(error) => first_error = first_error.or(Some(error)),
            }
        }
        if let Some(destinations) = unconfirmed.filter(|_| first_error.is_none()) {
            Box::pin(self.backend.record_unconfirmed(destinations)).await?;
        }
        first_error.map_or(Ok(()), Err)
    }
}

/// Builds the client's result. As in InfluxDB, dropped points take precedence over parse errors.
fn build_result(
    routed_points: u64,
    drops: &DroppedPoints,
    parse_errors: Option<String>,
) -> Result<WriteSummary, WriteError> {
    if let Some(reason) = drops.reason() {
        let written = routed_points.saturating_sub(drops.count);
        return Err(WriteError::Partial { reason, dropped: drops.count, written });
    }
    match parse_errors {
        Some(parse_errors) if routed_points == 0 => Err(WriteError::Unparsable(parse_errors)),
        Some(reason) => Err(WriteError::Partial { reason, dropped: 0, written: routed_points }),
        None => Ok(WriteSummary { points: routed_points }),
    }
}
