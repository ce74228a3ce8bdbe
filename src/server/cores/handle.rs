//! [`Cores`], through which code on one core sends requests and scans to any core and reads node-wide state.
//!
//! Each core receives messages in a mailbox. A sender first reserves *credit*, a share of the bytes that it
//! may have in flight to that core. HLC stands for the hybrid logical clock that versions writes and deletes.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::BTreeMap;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use futures_lite::future::poll_once;
use tidemark_engine::data::{NodeId, ShardId, Version};
use tidemark_engine::index::fields::FieldTypes;
use tidemark_engine::scan::request::ScanRequest;
use tidemark_engine::{Error, Result};
use tidemark_memory::{Pool, QueryAccount, QueryPool, Reservation, Urgency};
use tidemark_meta::{ClusterMeta, ShardInfo, View};
use tidemark_net::socket::system::AcceptedConnection;
use tidemark_query::encode::parallel::{EncodeJob, WORKERS_MAX};
use tidemark_runtime::{LocalFuture, Runtime, SharedAtomics};

use super::admission::Admission;
use super::calls::{PendingReply, RunToCompletion};
use super::cancellation::CancelledWork;
use super::clock::Clock;
use super::copies::CopyProgress;
use super::counters::{self, Counters};
use super::file_request::RepairRequest;
use super::in_flight::InFlightWrites;
use super::lagging::LaggingReplicas;
use super::memory::{MemoryShares, Overdrafts};
use super::mesh::{MeshEndpoint, SharedGauges};
use super::message::Message;
use super::outbox::Outboxes;
use super::placement;
use super::progress::ClusterProgress;
use super::request::{CoreReply, CoreRequest};
use super::scans::{OnDemandScan, ScanBatch, ScanStream};
use super::series_watch::SeriesWatches;
use super::service_problems::ServiceProblems;
use super::time_bounds::{Now, TimeBounds};

/// The most cores that are woken on the guess that a query needs them: those of the narrowest shard group.
const PREWAKE_CORES_MAX: usize = 2;

/// Handles the requests addressed to a core. Implemented by [`super::serve::Server`].
pub(super) trait RequestHandler {
    fn field_types(&self) -> Rc<RefCell<FieldTypes>>;
    fn serve(&self, request: CoreRequest) -> LocalFuture<CoreReply>;
    fn scan(&self, request: ScanRequest, account: QueryAccount)
    -> LocalFuture<Result<Box<dyn OnDemandScan>>>;
    /// Runs a scan and sends its batches until it finishes, or until `cancel` receives a message or closes.
    fn send_scan(
        &self,
        request: ScanRequest,
        account: QueryAccount,
        batches: flume::Sender<Result<ScanBatch>>,
        cancel: flume::Receiver<()>,
    ) -> LocalFuture<()>;
}

/// A core's handle to all cores. Cheap to clone, and never leaves its core. Clones share the set of cancelled
/// work, and the account to which reads are charged.
#[derive(Clone)]
pub struct Cores(Rc<Inner>, CancelledWork, Option<QueryAccount>);

struct Inner {
    index: usize,
    mailboxes: Vec<flume::Sender<Message>>,
    /// Remaining send credit per destination core.
    credits: Vec<Pool>,
    /// Separate credit for field type requests. A core sends these while it serves a write, whose sender
    /// still holds credit. With a single pool, two cores saturated with each other's writes would deadlock.
    field_credits: Vec<Pool>,
    memory: MemoryShares,
    handler: OnceCell<Rc<dyn RequestHandler>>,
    runtime: Runtime,
    view: View,
    counters: Counters,
    service_problems: ServiceProblems,
    gauges: SharedGauges,
    /// The random initial value of this core's schema change counter.
    schema_change_base: u64,
    clock: Clock,
    promise_wanted: Cell<u64>,
    recovered_until: Cell<u64>,
    in_flight: InFlightWrites,
    lagging: LaggingReplicas,
    copies: RefCell<BTreeMap<ShardId, CopyProgress>>,
    repair_requests: RefCell<BTreeMap<ShardId, RepairRequest>>,
    progress: RefCell<Rc<ClusterProgress>>,
    progress_resumed_ns: Cell<Option<u64>>,
    /// The other cores that took part in the last scan, if they were few and have not been woken since.
    last_scan_cores: RefCell<Vec<usize>>,
    write_timeout: Duration,
    node: u64,
}

impl Cores {
    pub(super) fn new(
        endpoint: &MeshEndpoint,
        runtime: Runtime,
        view: View,
        node: u64,
        write_timeout: Duration,
    ) -> Self {
        // The shift keeps the sum over all cores far from overflow.
        let schema_change_base = runtime.random() >> 16;
        endpoint.gauges.schema_changes.set(endpoint.core, schema_change_base);
        let (wall_ns, monotonic_ns) = (runtime.wall_ns(), runtime.monotonic_ns());
        let clock = Clock::new(endpoint.gauges.clock.clone(), endpoint.core, node, wall_ns, monotonic_ns);
        if view.current().nodes.len() < 2 {
            clock.observe(wall_ns.max(0) as u64, monotonic_ns);
        }
        let inner = Inner {
            index: endpoint.core,
            mailboxes: endpoint.senders.clone(),
            credits: endpoint.senders.iter().map(|_| Pool::new("mailbox", endpoint.memory.mailbox)).collect(),
            field_credits: endpoint
                .senders
                .iter()
                .map(|_| Pool::new("mailbox", endpoint.memory.mailbox / 8))
                .collect(),
            memory: endpoint.memory,
            handler: OnceCell::new(),
            runtime,
            view,
            counters: Counters::default(),
            service_problems: ServiceProblems::default(),
            gauges: endpoint.gauges.clone(),
            schema_change_base,
            clock,
            promise_wanted: Cell::default(),
            recovered_until: Cell::default(),
            in_flight: InFlightWrites::default(),
            lagging: LaggingReplicas::new(endpoint.gauges.lagging_replicas.clone(), endpoint.core),
            copies: RefCell::default(),
            repair_requests: RefCell::default(),
            progress: RefCell::default(),
            progress_resumed_ns: Cell::new(None),
            last_scan_cores: RefCell::default(),
            write_timeout,
            node,
        };
        Self(Rc::new(inner), CancelledWork::default(), None)
    }

    /// Sets the handler of this core's requests. Called once, when the store is open.
    pub(super) fn set_handler(&self, handler: Rc<dyn RequestHandler>) {
        assert!(self.0.handler.set(handler).is_ok(), "BUG: the core's request handler was set twice");
    }

    pub(crate) fn write_timeout(&self) -> Duration {
        self.0.write_timeout
    }

    pub(super) fn admission(&self) -> &Admission {
        &self.0.gauges.admission
    }

    pub(crate) fn memory(&self) -> &MemoryShares {
        &self.0.memory
    }

    pub(crate) fn count(&self) -> usize {
        self.0.mailboxes.len()
    }

    /// Returns this core's index.
    pub(crate) fn this(&self) -> usize {
        self.0.index
    }

    pub fn runtime(&self) -> &Runtime {
        &self.0.runtime
    }

    pub(crate) fn counters(&self) -> &Counters {
        &self.0.counters
    }

    pub(crate) fn service_problems(&self) -> &ServiceProblems {
        &self.0.service_problems
    }

    pub(crate) fn series_watches(&self) -> &SeriesWatches {
        &self.0.gauges.series_watches
    }

    pub(crate) fn outboxes(&self) -> &Outboxes {
        &self.0.gauges.outboxes
    }

    /// Returns the number of connections assigned to each core.
    pub(crate) fn connections(&self) -> &SharedAtomics {
        &self.0.gauges.connections
    }

    /// Returns each core's number of open HTTP listeners.
    pub(crate) fn listeners(&self) -> &SharedAtomics {
        &self.0.gauges.listeners
    }

    /// Returns each core's most recent count of idle connections.
    pub(crate) fn idle_connections(&self) -> &SharedAtomics {
        &self.0.gauges.idle_connections
    }

    /// Returns a counter that grows with every acknowledged change to series, fields or tag keys on any core.
    /// It starts at a random value, so that a value that another node cached before this node restarted does
    /// not match by accident.
    pub(crate) fn schema_changes(&self) -> u64 {
        self.0.gauges.schema_changes.sum()
    }

    pub(super) fn publish_schema_changes(&self, changes: u64) {
        self.0.gauges.schema_changes.set(self.0.index, self.0.schema_change_base + changes);
    }

    /// Returns a counter that grows whenever `grantor` revokes this node's schema leases.
    pub(crate) fn schema_revocations(&self, grantor: NodeId) -> u64 {
        let slots = &self.0.gauges.schema_revocations;
        slots.get(grantor.0 as usize % slots.len())
    }

    pub(crate) fn record_schema_revocation(&self, grantor: NodeId) {
        let slots = &self.0.gauges.schema_revocations;
        slots.add(grantor.0 as usize % slots.len(), 1);
    }

    /// Returns the number of running queries on each core.
    pub(crate) fn query_counts(&self) -> &SharedAtomics {
        &self.0.gauges.queries
    }

    /// Returns this core's view of the cluster metadata.
    pub fn view(&self) -> &View {
        &self.0.view
    }

    /// Returns this node's id.
    pub fn node(&self) -> u64 {
        self.0.node
    }

    /// Issues the version for a new batch or delete. See `clock.rs`.
    pub fn next_version(&self) -> Version {
        self.0.clock.next(self.0.runtime.monotonic_ns())
    }

    /// Advances the HLC so that all later versions have a timestamp greater than `timestamp`.
    pub(crate) fn observe_timestamp(&self, timestamp: u64) {
        let monotonic_ns = self.0.runtime.monotonic_ns();
        if self.0.clock.is_far_behind(timestamp, monotonic_ns) {
            self.0.clock.record_mismatch(timestamp);
        }
        self.0.clock.observe(timestamp, monotonic_ns);
    }

    /// Advances the HLC to a timestamp of a clock that has versioned nothing yet, so a jump is no mismatch.
    pub(crate) fn observe_unused_timestamp(&self, timestamp: u64) {
        self.0.clock.observe(timestamp, self.0.runtime.monotonic_ns());
    }

    /// Returns how far the system clock has been set back since the process started.
    pub(crate) fn wall_set_back_ns(&self) -> u64 {
        let monotonic_ns = self.0.runtime.monotonic_ns();
        self.0.clock.wall_set_back_ns(self.0.runtime.wall_ns(), monotonic_ns)
    }

    pub(crate) fn clock(&self) -> &Clock {
        &self.0.clock
    }

    /// Records the HLC timestamp at which this run of the node started, which separates its versions from
    /// those issued before the restart. One core calls this for the whole node.
    pub(crate) fn record_start(&self) {
        self.0.gauges.start_timestamp.set(0, self.next_version().timestamp);
    }

    /// Returns the highest HLC timestamp up to which any node has asked for this node's promise.
    pub(crate) fn promise_wanted(&self) -> u64 {
        self.0.promise_wanted.get()
    }

    pub(super) fn request_promise(&self, timestamp: u64) {
        self.0.promise_wanted.set(self.promise_wanted().max(timestamp));
    }

    /// Returns the HLC timestamp at which this run of the node started.
    pub fn start_timestamp(&self) -> u64 {
        self.0.gauges.start_timestamp.max()
    }

    /// Returns the persisted HLC upper bound, which no promise may pass. See
    /// `cluster/meta/ceiling.rs`.
    pub(crate) fn hlc_upper_bound(&self) -> u64 {
        self.0.gauges.hlc_upper_bound.max()
    }

    pub(crate) fn set_hlc_upper_bound(&self, timestamp: u64) {
        self.0.gauges.hlc_upper_bound.set(0, timestamp);
    }

    /// Returns whether writes and deletes may be applied out of order. See
    /// `cluster/replication/last_node.rs`.
    pub(crate) fn needs_versions(&self) -> bool {
        self.view().current().nodes.len() > 1 || self.0.gauges.needs_versions.max() != 0
    }

    pub(crate) fn set_needs_versions(&self, needs_versions: bool) {
        self.0.gauges.needs_versions.set(0, u64::from(needs_versions));
    }

    /// Returns the timestamp of the newest [type reset](super::type_resets) that this node has applied.
    pub(crate) fn last_type_reset(&self) -> u64 {
        self.0.gauges.last_type_reset.get(0)
    }

    /// Only core 0 may call this.
    pub(super) fn raise_last_type_reset(&self, timestamp: u64) {
        self.0.gauges.last_type_reset.set(0, timestamp.max(self.last_type_reset()));
    }

    /// Returns the tracker of writes and deletes that were versioned on this core and are still being
    /// replicated.
    pub(crate) fn in_flight(&self) -> &InFlightWrites {
        &self.0.in_flight
    }

    /// Returns the running copies of shards to this node. Only core 0 has any.
    pub(crate) fn copies(&self) -> &RefCell<BTreeMap<ShardId, CopyProgress>> {
        &self.0.copies
    }

    /// Returns the repairs that anti-entropy has asked this node for. Only core 0 has any.
    pub(crate) fn repair_requests(&self) -> &RefCell<BTreeMap<ShardId, RepairRequest>> {
        &self.0.repair_requests
    }

    /// Returns the tracker of replicas that lack a write that this core has acknowledged.
    pub(crate) fn lagging(&self) -> &LaggingReplicas {
        &self.0.lagging
    }

    /// See [`CoreReport::recovered_until`](super::report::CoreReport::recovered_until).
    pub(super) fn recovered_until(&self) -> u64 {
        self.0.recovered_until.get()
    }

    pub(super) fn raise_recovered_until(&self, timestamp: u64) {
        self.0.recovered_until.set(self.recovered_until().max(timestamp));
    }

    /// Returns the last known replication progress of the cluster.
    pub fn cluster_progress(&self) -> Rc<ClusterProgress> {
        Rc::clone(&self.0.progress.borrow())
    }

    /// Returns the monotonic time at which expired progress was last replaced, as after a start or a pause.
    pub(crate) fn progress_resumed_ns(&self) -> Option<u64> {
        self.0.progress_resumed_ns.get()
    }

    pub(super) fn set_cluster_progress(&self, progress: ClusterProgress) {
        if self.is_progress_expired() {
            self.0.progress_resumed_ns.set(Some(self.runtime().monotonic_ns()));
        }
        *self.0.progress.borrow_mut() = Rc::new(progress);
    }

    /// Returns bounds for the current time since the Unix epoch.
    pub fn now(&self) -> Now {
        self.now_at(self.runtime().wall_ns())
    }

    /// Like [`now`](Self::now), for a caller that has already read the system clock.
    pub(crate) fn now_at(&self, wall_ns: i64) -> Now {
        let (runtime, origin) = (self.runtime(), self.cluster_progress().time_origin);
        let current = |origin: TimeBounds| origin.after(runtime.monotonic_ns());
        let possible =
            origin.map_or_else(|| TimeBounds::exactly(runtime.steady_ns()), current).including(wall_ns);
        if possible.is_certain() {
            return Now { possible, observed: TimeBounds::exactly(wall_ns) };
        }
        let distance = |time: TimeBounds| time.correct(wall_ns).abs_diff(wall_ns);
        let own = TimeBounds::exactly(tidemark_runtime::steady_clock::likely_ns(wall_ns).unwrap_or(wall_ns));
        let step_ns = distance(own).max(origin.map(current).map_or(0, distance));
        let earliest = possible.earliest.max(wall_ns.saturating_sub_unsigned(step_ns));
        let latest = possible.latest.min(wall_ns.saturating_add_unsigned(step_ns));
        Now { possible, observed: TimeBounds { earliest, latest } }
    }

    /// Returns the time of the system clock, or that of a majority of the nodes if they disagree with it.
    pub(crate) fn likely_time(&self) -> i64 {
        let (wall_ns, uptime_ns) = (self.runtime().wall_ns(), self.runtime().monotonic_ns());
        self.cluster_progress().time_origin.map_or(wall_ns, |origin| origin.after(uptime_ns).correct(wall_ns))
    }

    /// Returns the local core that owns a shard, or `None` if this node has no replica of it.
    pub fn core_of(&self, shard: &ShardInfo) -> Option<usize> {
        let owner = shard.owner(NodeId(self.node()))?;
        Some(placement::core_of(owner.slot, self.count()))
    }

    /// Sends a request to a core and waits for the reply. Fails with `Error::Full` if the mailbox stays full
    /// for the write timeout. Once sent, a mutating request runs to completion even if this future is
    /// dropped.
    pub async fn call(&self, core: usize, request: CoreRequest) -> Result<CoreReply> {
        let inner = &*self.0;
        if core == inner.index {
            let handler = inner.handler.get().ok_or(Error::Closed)?;
            let (is_read_only, priority) = (request.is_cancellable_read(), request.priority());
            let work = handler.serve(request);
            return Ok(match is_read_only {
                true => work.await,
                false => RunToCompletion::new(work, priority, &inner.runtime).await,
            });
        }
        counters::add(&inner.counters.mailbox_requests, 1);
        let credit = self.reserve_credit(core, &request).await?;
        let (message, pending_reply) = PendingReply::for_request(request, credit, &self.1, &inner.runtime);
        inner.mailboxes[core].send(message).map_err(|_| Error::Closed)?;
        pending_reply.wait().await
    }

    /// Reserves space in a core's mailbox, in FIFO order.
    async fn reserve_credit(&self, core: usize, request: &CoreRequest) -> Result<Reservation> {
        let inner = &*self.0;
        let pool = match request {
            CoreRequest::RegisterFields { .. } => &inner.field_credits[core],
            _ => &inner.credits[core],
        };
        let Some(bytes) = request.bytes() else { return Ok(pool.empty()) };
        let mut reserving = pin!(pool.reserve(bytes.min(pool.limit())));
        let reserved = match poll_once(&mut reserving).await {
            Some(reserved) => Some(reserved),
            None => inner.runtime.timeout(inner.write_timeout, reserving).await,
        };
        reserved.and_then(|reserved| reserved.ok()).ok_or_else(|| {
            counters::add(&inner.counters.mailbox_full, 1);
            Error::Full { what: "core mailbox".into() }
        })
    }

    /// Returns this core's field type cache, used to validate batches before they leave the node. Returns
    /// `None` during startup.
    pub(crate) fn field_types(&self) -> Option<Rc<RefCell<FieldTypes>>> {
        Some(self.0.handler.get()?.field_types())
    }

    /// Wakes the other cores that took part in the last scan, if they were few. Called before a new query is
    /// parsed, because consecutive queries tend to need the same cores.
    pub(crate) fn prewake_scan_cores(&self) {
        if self.0.runtime.is_lightly_loaded() {
            for core in self.0.last_scan_cores.take() {
                // If the core is gone, the scan itself reports the error.
                let _ = self.0.mailboxes[core].send(Message::WakeForScan);
            }
        }
    }

    /// Starts concurrent scans, each on the core that it is paired with. `is_entire_query` means that no
    /// other node takes part in the query. If so, and the only scan is on this core, it produces chunks on
    /// demand. Otherwise scans run ahead of the consumer.
    pub(crate) async fn scan(
        &self,
        requests: Vec<(usize, ScanRequest)>,
        is_entire_query: bool,
    ) -> Result<Vec<ScanStream>> {
        let inner = &*self.0;
        let handler = inner.handler.get().ok_or(Error::Closed)?;
        let is_only_scan = is_entire_query && requests.len() == 1;
        let is_long = inner.runtime.is_long_query();
        let others = requests.iter().map(|(core, _)| *core).filter(|core| *core != inner.index);
        let is_worth_waking = !is_only_scan && others.clone().count() <= PREWAKE_CORES_MAX;
        *inner.last_scan_cores.borrow_mut() = if is_worth_waking { others.collect() } else { Vec::new() };
        let (mut streams, mut local_scan) = (Vec::with_capacity(requests.len()), None);
        for (core, request) in requests {
            if core == inner.index && is_only_scan {
                return Ok(vec![ScanStream::on_demand(handler.scan(request, self.account()).await?)]);
            }
            let (stream, batches, cancel) = ScanStream::channel(&self.1, &inner.runtime);
            if core == inner.index {
                local_scan = Some(handler.send_scan(request, self.account(), batches, cancel));
            } else {
                counters::add(&inner.counters.cross_core_scans, 1);
                let message = Message::Scan { request, account: self.account(), is_long, batches, cancel };
                inner.mailboxes[core].send(message).map_err(|_| Error::Closed)?;
            }
            streams.push(stream);
        }
        // Try to finish the local scan inline while the other cores wake up. If it does not finish, it
        // becomes a task. In that case do not busy-poll for the other cores' results, because that would
        // delay the task.
        if let Some(mut local_scan) = local_scan
            && (!inner.runtime.is_lightly_loaded() || poll_once(&mut local_scan).await.is_none())
        {
            inner.runtime.spawn_query(is_long, local_scan);
        } else {
            streams.iter_mut().for_each(ScanStream::expect_soon);
        }
        Ok(streams)
    }

    /// Lets the next few cores take `jobs` until the channel closes.
    pub(crate) fn start_encoders(&self, jobs: &flume::Receiver<EncodeJob>) {
        for distance in (1..self.count()).take(WORKERS_MAX) {
            let message = Message::Encode { jobs: jobs.clone(), is_long: self.runtime().is_long_query() };
            // The caller runs the jobs that no other core takes.
            let _ = self.0.mailboxes[(self.this() + distance) % self.count()].send(message);
        }
    }

    /// Returns a handle with its own set of cancelled work, so that a statement does not wait for other
    /// statements' cancellations. Its reads are charged to `account`.
    pub(crate) fn for_statement(&self, account: QueryAccount) -> Self {
        Self(Rc::clone(&self.0), CancelledWork::default(), Some(account))
    }

    pub(crate) fn overdrafts(&self) -> &Overdrafts {
        &self.0.gauges.overdrafts
    }

    pub(crate) fn query_pool(&self) -> &QueryPool {
        &self.0.gauges.query_pool
    }

    /// Returns the statement's account. Reads outside a statement are lookups that writes and deletes need.
    pub(crate) fn account(&self) -> QueryAccount {
        self.2.clone().unwrap_or_else(|| self.query_pool().open(Urgency::Essential).account())
    }

    /// Returns an empty charge to [`Self::account`].
    pub(crate) fn charge(&self) -> Reservation<QueryAccount> {
        Reservation::from(self.account())
    }

    /// Waits until the scans and requests cancelled through this handle have released their memory.
    pub(crate) async fn wait_for_cancelled(&self) {
        self.1.wait_stopped().await;
    }

    /// Transfers a connection to another core. The caller must update both cores' connection counts.
    pub(crate) fn hand_over(&self, core: usize, connection: AcceptedConnection) {
        // A closed mailbox means that the server is shutting down, so the connection is just closed.
        let _ = self.0.mailboxes[core].send(Message::Connection(connection));
    }

    /// Maps each live shard on this node to its core.
    pub(crate) fn placements(&self, meta: &ClusterMeta) -> hashbrown::HashMap<ShardId, usize> {
        let owned = meta.shards_on(NodeId(self.node()));
        owned.map(|(_, shard, owner)| (shard.id, placement::core_of(owner.slot, self.count()))).collect()
    }
}
