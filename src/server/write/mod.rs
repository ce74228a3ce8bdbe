//! The write path, from a line protocol body to durable points or an error.
//!
//! 1. Look up the retention policy in the cluster metadata. Later steps use its id ([`request`]).
//! 2. Parse the body with `line_protocol`, yielding to other tasks every 64 KiB.
//! 3. The [`router`] maps each point to a shard group by time and to a shard by hash, and builds one batch
//!    per shard. Missing shard groups are created. The [`series_gate`] first applies the series limit.
//! 4. Compress the batches where that pays, send them to all shard owners concurrently, and wait until they
//!    are durable. If the policy has [`durable`] subscriptions, also wait until their queues have the lines.
//! 5. If points were dropped, report the reason for the first dropped line.
//! 6. Record writes to windows that a continuous query has already computed ([`late_points`]), and copy
//!    points to plain subscriptions ([`subscription_tap`]). The caller records rejected lines ([`rejects`]),
//!    because only it knows the client.
//!
//! Points from other protocols ([`Points`]) enter at step 3.
//!
//! Nothing is written until the whole body has arrived. The caller either buffers the body or streams it in
//! ([`streaming`]). For a large body, steps 3 and 4 repeat every few megabytes, so that the batches never
//! hold a second copy of the whole body. The [`workspace`] decides when.

mod backend;
mod buffers;
pub(crate) mod consistency;
mod durable;
pub(crate) mod error;
mod field_types;
pub(crate) mod forward_path;
pub(crate) mod late_points;
pub(crate) mod local_cores;
mod markers;
mod new_groups;
mod observers;
pub(crate) mod rejects;
pub(crate) mod replicas;
mod request;
pub mod router;
mod series_gate;
mod stream_queue;
pub(crate) mod streaming;
pub(crate) mod subscription_tap;
pub(crate) mod versioned_ranges;
mod window;
mod workspace;

#[cfg(test)]
pub(crate) mod tests;

use std::cell::Cell;
use std::sync::Arc;

use tidemark_engine::data::Batch;
use tidemark_line_protocol::{Points, Step};
use tidemark_memory::Pool;
use tidemark_meta::{Feature, RetentionPolicyInfo};

pub use crate::cluster::placement::width::NewGroup;
use buffers::BufferPool;
use durable::{Collector, DurableWrite};
use forward_path::ForwardPath;
use new_groups::UNCOUNTED_GROUPS_MAX;
use observers::Observers;
use router::Router;
use series_gate::SeriesGate;
use stream_queue::StreamQueue;
pub(crate) use workspace::Body;
use workspace::{Outgoing, Workspace};

pub use backend::Backend;
pub use consistency::Consistency;
pub use error::WriteError;
pub use late_points::LateTracker;
pub use local_cores::LocalCores;
pub use rejects::RejectCollector;
pub(crate) use rejects::Senders;
pub use replicas::WriteCoordinator;
pub use request::{WriteRequest, WriteSummary};
pub use router::RoutedBatch;
pub(crate) use streaming::StreamingWrite;
pub use subscription_tap::SubscriberQueues;

/// The server's write backend.
pub type WriteBackend = WriteCoordinator<LocalCores>;

/// A point that is further from the present is not from a live source.
const LIVE_WITHIN_NS: u64 = 3_600_000_000_000;

/// The write path of one core.
pub struct Writer<B> {
    backend: B,
    pub(crate) buffers: BufferPool,
    /// The active streaming writes.
    streams: StreamQueue,
    /// Whether the one-time message about trailing backslashes in names was logged.
    has_logged_trimmed_name: Cell<bool>,
    /// Detects points that arrive after a continuous query has computed their time window.
    pub late_tracker: LateTracker,
    /// The queues that copy written points to subscriptions.
    pub taps: SubscriberQueues,
    /// Records rejected lines for SHOW REJECTS.
    pub rejects: RejectCollector,
    /// Whether every batch that shrinks is compressed, as `nodes.compression` asks.
    compresses_all: bool,
}

impl<B: Backend> Writer<B> {
    /// Creates a writer without a memory limit.
    pub fn new(backend: B) -> Self {
        Self::with_memory(backend, Pool::new("write bodies", u64::MAX))
    }

    /// Creates a writer whose limits follow the pool for request bodies.
    pub fn with_memory(backend: B, bodies: Pool) -> Self {
        Self {
            backend,
            buffers: BufferPool::new(bodies),
            streams: StreamQueue::default(),
            has_logged_trimmed_name: Cell::new(false),
            late_tracker: LateTracker::default(),
            taps: SubscriberQueues::default(),
            rejects: RejectCollector::default(),
            compresses_all: false,
        }
    }

    /// With `compresses_all`, compresses every batch that shrinks, not only those for which it saves time.
    pub fn with_compression(self, compresses_all: bool) -> Self {
        Self { compresses_all, ..self }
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
        self.write(request, Body::Lines(body), ForwardPath::default(), &mut false).await
    }

    /// Stores points from another protocol, like [`write_lines`](Self::write_lines). Ignores the request's
    /// precision.
    pub(crate) async fn write_points(
        &self,
        request: &WriteRequest<'_>,
        points: &Points,
    ) -> Result<WriteSummary, WriteError> {
        self.log_trimmed_name(points);
        self.write(request, Body::Points(points), ForwardPath::default(), &mut false).await
    }

    fn log_trimmed_name(&self, points: &Points) {
        if let Some(name) = points.trimmed_name()
            && !self.has_logged_trimmed_name.replace(true)
        {
            tracing::info!(
                name,
                "removed trailing backslashes from a name; this message is logged only once"
            );
        }
    }

    /// Stores the results of a query. No series limit applies, because a continuous query would otherwise
    /// lose the summaries of series that were accepted.
    pub(crate) async fn write_results(
        &self,
        request: &WriteRequest<'_>,
        points: &Points,
    ) -> Result<WriteSummary, WriteError> {
        self.log_trimmed_name(points);
        self.write(request, Body::Results(points), ForwardPath::default(), &mut false).await
    }

    /// Stores all valid points of a body that has passed through the clusters in `path`. Sets `may_be_stored`
    /// unless it is certain that no point was stored.
    pub(crate) async fn write(
        &self,
        request: &WriteRequest<'_>,
        body: Body<'_>,
        path: ForwardPath,
        may_be_stored: &mut bool,
    ) -> Result<WriteSummary, WriteError> {
        self.admit(request.consistency).await?;
        let request = &request.resolved(&self.backend.metadata())?;
        let mut work = self.begin(request, body, &path).await?;
        let sent = self.route_and_send(request, &mut work).await;
        *may_be_stored = work.may_be_stored(&sent);
        self.observers().notify(request, body, path, &work.router).await;
        sent.and_then(|()| work.into_result())
    }

    /// Takes buffers for a write, and points their router at its retention policy.
    async fn begin<'b>(
        &self,
        request: &WriteRequest<'_>,
        body: Body<'b>,
        path: &ForwardPath,
    ) -> Result<Workspace<'b>, WriteError> {
        let (mut policy, mut gate) = self.policy_and_gate(request)?;
        gate.take_if(|_| matches!(body, Body::Results(_)));
        if let Some(outdated) = gate.take_if(|gate| gate.may_defer()) {
            (policy, gate) = Box::pin(self.settle_gate(request, body, policy, outdated)).await?;
        }
        let mut work = Workspace::new(&self.buffers, request, body);
        let collector = Collector::new(&policy, path);
        work.router.begin(policy, self.backend.now_at(request.now));
        (work.router.gate, work.router.collector) = (gate, collector);
        Ok(work)
    }

    /// Returns a policy and a gate that defers no point of `body`, after a short wait if necessary. It fails
    /// before anything is stored, so that a retry duplicates no points.
    async fn settle_gate(
        &self,
        request: &WriteRequest<'_>,
        body: Body<'_>,
        policy: Arc<RetentionPolicyInfo>,
        gate: Box<SeriesGate>,
    ) -> Result<(Arc<RetentionPolicyInfo>, Option<Box<SeriesGate>>), WriteError> {
        if !self.observers().is_deferred(request, body, &gate).await {
            return Ok((policy, Some(gate)));
        }
        self.backend.wait_for_known_series(gate.database()).await;
        let (policy, gate) = self.policy_and_gate(request)?;
        if let Some(gate) = &gate
            && self.observers().is_deferred(request, body, gate).await
        {
            return Err(gate.deferral());
        }
        Ok((policy, gate))
    }

    /// Routes the rest of the input, and sends the batches whenever the workspace asks for it. The rest is
    /// still sent after a failure, because not every client retries. Returns the first error.
    async fn route_and_send(
        &self,
        request: &WriteRequest<'_>,
        work: &mut Workspace<'_>,
    ) -> Result<(), WriteError> {
        let (mut result, mut consistency) = (Ok(()), request.consistency);
        loop {
            let step = work.route_more(&self.buffers);
            if work.must_send() {
                let sent = self.send(request, consistency, work).await;
                if work.is_short_of_memory() && matches!(sent, Err(WriteError::Timeout)) {
                    // The write has failed, so its many remaining steps need not wait for a stalled owner.
                    consistency = Consistency::Any;
                }
                result = result.and(sent);
            }
            match step {
                Step::Paused => {
                    let created = self.create_missing_group(request, work.body(), &mut work.router).await;
                    result = result.and(created.inspect_err(|_| work.router.skip_points_without_group()));
                }
                Step::More => self.backend.yield_now().await,
                Step::Done => return result,
            }
        }
    }

    /// Sends the routed batches to their owners concurrently.
    async fn send(
        &self,
        request: &WriteRequest<'_>,
        consistency: Consistency,
        work: &mut Workspace<'_>,
    ) -> Result<(), WriteError> {
        let Outgoing { mut batches, lines, collected, _memory } = work.take_batches(&self.buffers);
        self.compress(&mut batches, work).await;
        // A long body may outlast its first admission.
        self.admit(request.consistency).await?;
        let durable =
            collected.map(|collected| DurableWrite::admit(&self.backend, *collected)).transpose()?;
        let version = self.backend.next_write_version();
        batches.iter_mut().for_each(|routed| routed.write.batch.set_version(version));
        let unconfirmed = self
            .backend
            .may_be_misdirected(request)
            .then(|| request.destinations(&batches, version.timestamp, self.backend.metadata().index));
        work.record_sending(&batches, request.now);
        let (results, queued) = match durable {
            Some(durable) => Box::pin(durable.write(&self.backend, batches, consistency)).await,
            None => (self.backend.write(batches, consistency).await, Ok(())),
        };
        work.record_results(results, &lines, || self.backend.metadata().nodes.len() > 1)?;
        queued?;
        match unconfirmed {
            Some(destinations) => Box::pin(self.backend.record_unconfirmed(destinations)).await,
            None => Ok(()),
        }
    }

    async fn compress(&self, batches: &mut [RoutedBatch], work: &mut Workspace<'_>) {
        let compress = if self.compresses_all { Batch::compress_if_smaller } else { Batch::compress };
        let is_wanted = |batch: &Batch| self.compresses_all || batch.is_worth_compressing();
        for routed in batches.iter_mut().filter(|routed| is_wanted(&routed.write.batch)) {
            if self.backend.metadata().supports(Feature::CompressedBatches) {
                work.compress(routed, compress);
                self.backend.yield_now().await;
            }
        }
    }

    /// Creates the shard group that the router is waiting for. `rest` has the points that remain to be
    /// routed, if all have arrived.
    async fn create_missing_group(
        &self,
        request: &WriteRequest<'_>,
        rest: Option<Body<'_>>,
        router: &mut Router,
    ) -> Result<(), WriteError> {
        let Some(timestamp) = router.take_missing_group_time() else { return Ok(()) };
        loop {
            let meta = self.backend.metadata();
            let (database, policy) = request.destination(&meta)?;
            if policy.group_at(timestamp).is_some() {
                break;
            }
            let is_over_limit = match rest.filter(|_| router.groups_created == UNCOUNTED_GROUPS_MAX) {
                Some(rest) => {
                    Box::pin(self.observers().needs_too_many_groups(request, rest, policy, router)).await
                }
                None => false,
            };
            let groups_max = self.buffers.groups_max;
            if is_over_limit || router.groups_created == groups_max {
                let text = format!("the points need more than {groups_max} new shard groups");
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

    fn policy(&self, request: &WriteRequest<'_>) -> Result<Arc<RetentionPolicyInfo>, WriteError> {
        let meta = self.backend.metadata();
        let (_, policy) = request.destination(&meta)?;
        Ok(Arc::clone(policy))
    }

    fn policy_and_gate(
        &self,
        request: &WriteRequest<'_>,
    ) -> Result<(Arc<RetentionPolicyInfo>, Option<Box<SeriesGate>>), WriteError> {
        let meta = self.backend.metadata();
        let (database, policy) = request.destination(&meta)?;
        Ok((Arc::clone(policy), SeriesGate::new(database, |id| self.backend.series_watch(id))))
    }

    fn observers(&self) -> Observers<'_, B> {
        let Self { backend, buffers, late_tracker, taps, .. } = self;
        Observers { backend, buffers, late_tracker, taps }
    }
}
