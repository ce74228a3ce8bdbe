//! A core's work once its store is open: serving requests, applying metadata changes and running background
//! tasks.
//!
//! - One task drains the mailbox and spawns a task per request at that request's priority.
//! - Background steps run one at a time, at a priority that gets only leftover CPU time.
//!
//! Only this module and [`super::start`] access a [`Store`].

pub mod digest;
pub mod files;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use tidemark_engine::disk::Disk;
use tidemark_engine::index::fields::{FieldDefinition, FieldTypes, look_up};
use tidemark_engine::model::{DatabaseId, NodeId, ShardGroupId, ShardId, ShardRef};
use tidemark_engine::scan::Scan;
use tidemark_engine::scan::request::{ScanChunk, ScanRequest, SchemaQuery, SchemaQueryReply};
use tidemark_engine::store::{ShardWrite, Step, Store, WriteOutcome};
use tidemark_engine::{Error, Result};
use tidemark_meta::{
    ClusterMeta, Command, MetaError, MetaStore, MetaUpdate, Outcome, OwnerState, ProposalResult,
};
use tidemark_net::socket::uring::Accepted;
use tidemark_query::Reject;
use tidemark_runtime::{LocalFuture, Priority, Runtime};

use super::calls::serve_call;
use super::cancellation::until_cancelled;
use super::clock::node_of;
use super::in_flight::{ClusterProgress, GapClocks, PendingReplication};
use super::request::{
    KillOutcome, LateMark, LateWatch, NodeHistory, QueryInfo, SenderCount, StatementStats, TaggedStats,
};
use super::scans::next_batch;
use super::start::{log_field_corruption, log_removal_notice};
use super::{CoreReply, CoreRequest, CoreStats, Cores, Message, PulledScan, RequestHandler, ScanBatch};

/// Bytes that a compaction processes before it yields.
const BACKGROUND_STEP_BYTES: u64 = 256 << 10;

/// How long a request for an unknown object may wait for the leader's metadata.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);

/// A core counts as busy at this write rate, which fills a file within seconds. The rate is measured over
/// `BUSY_WINDOW_NS`.
const BUSY_VALUES_PER_SECOND: u64 = 500_000;
const BUSY_WINDOW_NS: u64 = 400_000_000;

/// Delay after a failed background step. It lets the disk recover and limits log volume.
const BACKGROUND_RETRY: Duration = Duration::from_secs(5);

/// Operations of the higher layers that other cores can request.
pub trait NodeServices: 'static {
    /// Adds the higher layers' counters to `stats`.
    fn fill_stats(&self, stats: &mut CoreStats);
    /// Returns the queries that are running on this core.
    fn queries(&self) -> Vec<QueryInfo>;
    fn kill_query(&self, id: u64) -> KillOutcome;
    /// Called after this core installs newer metadata.
    fn metadata_changed(&self);
    fn exchange_late(&self, watches: Vec<LateWatch>) -> Vec<LateMark>;
    /// Resolves when the queries have run. The error message is meant for the client.
    fn run_continuous_queries(
        &self,
        database: String,
        name: String,
        time: i64,
    ) -> LocalFuture<Result<(), String>>;
    /// Returns the oldest HLC timestamp among this core's hints for each node, or `None` while hints from
    /// before the restart are still loading.
    fn oldest_hints(&self) -> Option<Vec<(NodeId, u64)>>;
    /// Returns the gaps known to this core: writes that nodes are missing and that have no hints.
    fn gaps(&self) -> GapClocks;
    /// Stores encoded batches as hints for all other owners of their shards. The hints are durable on
    /// success.
    fn hint_other_owners(&self, writes: Vec<(ShardRef, Vec<u8>)>) -> LocalFuture<Result<()>>;
    fn count_senders(&self, begin: bool) -> Vec<SenderCount>;
    fn tagged_stats(&self) -> Vec<TaggedStats>;
    fn statement_stats(&self) -> Vec<StatementStats>;
    fn history(&self, since_ms: i64) -> NodeHistory;
    /// Called when another core rejected lines for a database. Does nothing unless this core streams large
    /// request bodies.
    fn watch_rejects(&self, _database: &str) {}
    fn store_rejects(&self, rejects: Vec<(DatabaseId, Reject)>);
    fn rejects(&self, database: String) -> LocalFuture<Result<Vec<Reject>>>;
}

/// Dispatches incoming messages. Never waits for anything except the mailbox.
pub(super) async fn drain<D: Disk>(
    mailbox: flume::Receiver<Message>,
    server: Rc<Server<D>>,
    runtime: Runtime,
    connections: flume::Sender<Accepted>,
) {
    while let Ok(message) = mailbox.recv_async().await {
        match message {
            Message::Call { request, reply, cancel } => {
                let server = Rc::clone(&server);
                runtime.spawn(request.priority(), async move {
                    serve_call(server.serve(request), reply, cancel).await;
                });
            }
            Message::Scan { request, is_long, batches: pieces, cancel } => {
                runtime.spawn_query(is_long, server.send_scan(request, pieces, cancel));
            }
            Message::ScanExpected => runtime.stay_awake(),
            Message::Connection(connection) => {
                let _ = connections.send(connection);
            }
        }
    }
}

/// Interval between progress logs of a long compaction.
const COMPACTION_LOG_INTERVAL_NS: u64 = 10_000_000_000;

/// Periodically logs the progress of a long compaction.
#[derive(Default)]
struct CompactionLogger {
    shard: Option<ShardId>,
    last_logged_ns: u64,
}

impl CompactionLogger {
    fn update<D: Disk>(&mut self, store: &Store<D>, now_ns: u64) {
        let progress = store.compaction_progress();
        let shard = progress.map(|(shard, ..)| shard);
        if shard != self.shard {
            *self = Self { shard, last_logged_ns: now_ns };
        } else if let Some((shard, read, total)) = progress
            && now_ns >= self.last_logged_ns + COMPACTION_LOG_INTERVAL_NS
        {
            self.last_logged_ns = now_ns;
            let percent = read * 100 / total.max(1);
            tracing::info!(shard = shard.0, percent, bytes_read = read, bytes_total = total, "compacting");
        }
    }
}

/// Runs background steps one at a time until the store closes.
pub(super) async fn background<D: Disk>(store: Store<D>, runtime: Runtime) {
    let mut logger = CompactionLogger::default();
    loop {
        log_field_corruption(&store);
        store.take_removal_notices().into_iter().for_each(log_removal_notice);
        while let Some(error) = store.take_scrub_error() {
            tracing::error!(%error, "scrub found corruption");
        }
        let now_ns = runtime.monotonic_ns();
        match store.background_step(now_ns, BACKGROUND_STEP_BYTES).await {
            Ok(Step::More) => {
                logger.update(&store, now_ns);
                futures_lite::future::yield_now().await;
            }
            Ok(Step::IdleUntil(until_ns)) => {
                let wait = Duration::from_nanos(until_ns.saturating_sub(runtime.monotonic_ns()));
                futures_lite::future::or(store.background_wanted(), runtime.sleep(wait)).await;
            }
            Err(Error::Closed) => return,
            Err(error) => {
                tracing::error!(%error, "background work failed");
                runtime.sleep(BACKGROUND_RETRY).await;
            }
        }
    }
}

/// Makes all cores read-only once this core's store fails, because they share the disk and depend on each
/// other's writes.
pub(super) async fn propagate_read_only<D: Disk>(store: Store<D>, cores: Cores) {
    let reason = store.wait_until_read_only().await;
    tracing::error!(%reason, core = cores.this(), "read-only now; restart to accept writes again");
    cores.broadcast(|| CoreRequest::SetReadOnly(reason.clone())).await;
}

/// Installs each committed metadata version on all cores, in order, and removes dropped shards. Runs as its
/// own task on core 0, so that a cancelled caller cannot interrupt it.
pub(super) async fn follow_metadata<D: Disk>(server: Rc<Server<D>>, applied: flume::Receiver<MetaUpdate>) {
    while let Ok(MetaUpdate { mut data, mut dropped_shards }) = applied.recv_async().await {
        for newer in applied.drain() {
            data = newer.data;
            dropped_shards.extend(newer.dropped_shards);
        }
        let before = server.cores.view().current();
        if data.nodes.len() > 1 {
            dropped_shards.extend(before.shards_moved_away_in(&data, NodeId(server.cores.node())));
        }
        server.install(data).await;
        if !dropped_shards.is_empty() {
            let dropped = dropped_shards.into_iter().map(|(group, shard)| ShardRef { shard, group });
            server.spawn_drop_shards(dropped.collect());
        }
    }
}

/// Serves the requests addressed to one core.
pub struct Server<D: Disk> {
    store: Store<D>,
    cores: Cores,
    /// Set only on core 0.
    meta: Option<MetaStore>,
    services: Rc<dyn NodeServices>,
    digests: RefCell<digest::Digests>,
    /// The last write rate sample: its time, the total of values written, and whether the core was busy.
    write_rate_sample: Cell<(u64, u64, bool)>,
    /// See [`PendingReplication::received`].
    received: RefCell<BTreeMap<NodeId, u64>>,
}

impl<D: Disk> RequestHandler for Rc<Server<D>> {
    fn field_types(&self) -> Rc<RefCell<FieldTypes>> {
        self.store.field_types()
    }

    fn serve(&self, request: CoreRequest) -> LocalFuture<CoreReply> {
        let server = Rc::clone(self);
        Box::pin(async move { server.handle(request).await })
    }

    fn scan(&self, request: ScanRequest) -> LocalFuture<Result<Box<dyn PulledScan>>> {
        let server = Rc::clone(self);
        Box::pin(async move { server.open_scan(request).await })
    }

    fn send_scan(
        &self,
        request: ScanRequest,
        batches: flume::Sender<Result<ScanBatch>>,
        cancel: flume::Receiver<()>,
    ) -> LocalFuture<()> {
        let server = Rc::clone(self);
        Box::pin(async move {
            // Stops as soon as the caller drops its stream.
            until_cancelled(server.send_batches(request, batches), cancel).await;
        })
    }
}

impl<D: Disk> Server<D> {
    pub fn new(
        store: Store<D>,
        cores: Cores,
        meta: Option<MetaStore>,
        services: Rc<dyn NodeServices>,
    ) -> Self {
        let (digests, write_rate_sample, received) = Default::default();
        Self { store, cores, meta, services, digests, write_rate_sample, received }
    }

    async fn serve(self: &Rc<Self>, request: CoreRequest) -> CoreReply {
        self.handle(request).await
    }

    async fn handle(self: &Rc<Self>, request: CoreRequest) -> CoreReply {
        let reply = self.dispatch(request).await;
        // Publish before replying, so that a caller that sees the reply also sees the new counter.
        self.cores.publish_schema_changes(self.store.schema_changes());
        reply
    }

    async fn dispatch(self: &Rc<Self>, request: CoreRequest) -> CoreReply {
        match request {
            CoreRequest::Write { writes } => CoreReply::Written(self.write(writes).await),
            CoreRequest::RegisterFields { group, requested } => {
                CoreReply::Fields(self.store.register_fields(group, requested).await)
            }
            CoreRequest::KnownFields { group, requested } => {
                CoreReply::Fields(self.store.known_fields(group, requested).await)
            }
            CoreRequest::Delete(request) => CoreReply::Done(self.store.delete(request, self.now_ns()).await),
            CoreRequest::DropShards(shards) => CoreReply::Done(self.drop_shards(shards).await),
            CoreRequest::ForgetMeasurement { group, measurement } => {
                CoreReply::Done(self.store.forget_measurement(group, &measurement).await)
            }
            CoreRequest::Catalog(request) => CoreReply::Catalog(self.catalog(request).await),
            CoreRequest::Propose(command) => CoreReply::Proposed(self.propose(command).await),
            CoreRequest::Leader => {
                let this = NodeId(self.cores.node());
                CoreReply::Leader(self.meta.as_ref().and_then(|meta| meta.leader_node(this)))
            }
            CoreRequest::CatchUp => {
                self.catch_up().await;
                CoreReply::Done(Ok(()))
            }
            CoreRequest::InstallMetadata(data) => {
                self.install_local(data);
                CoreReply::Done(Ok(()))
            }
            CoreRequest::PendingReplication => CoreReply::PendingReplication(self.pending_replication()),
            CoreRequest::ReReplicate { from, since } => {
                CoreReply::ReReplicated(self.re_replicate(from, since).await)
            }
            CoreRequest::UpdateProgress(progress) => {
                self.store.set_watermark(progress.watermark);
                self.store.retain_wal_since(self.cores.version().0, progress.settled);
                self.drop_corrupt_replicas(&progress);
                self.cores.set_cluster_progress(progress);
                CoreReply::Done(Ok(()))
            }
            CoreRequest::SetReadOnly(reason) => {
                self.store.set_read_only(&reason);
                CoreReply::Done(Ok(()))
            }
            CoreRequest::Adopt(entries) => CoreReply::Done(self.store.adopt(entries).await),
            CoreRequest::Stats => CoreReply::Stats(Box::new(self.stats())),
            CoreRequest::CheckWritable => CoreReply::Done(self.store.check_writable().await),
            CoreRequest::Queries => CoreReply::Queries(self.services.queries()),
            CoreRequest::KillQuery { id } => CoreReply::Killed(self.services.kill_query(id)),
            CoreRequest::ExchangeLate(watches) => CoreReply::Late(self.services.exchange_late(watches)),
            CoreRequest::RunContinuousQueries { database, name, time } => CoreReply::ContinuousQueriesRun(
                self.services.run_continuous_queries(database, name, time).await,
            ),
            CoreRequest::CountSenders(begin) => CoreReply::Senders(self.services.count_senders(begin)),
            CoreRequest::TaggedStats => CoreReply::Tagged(self.services.tagged_stats()),
            CoreRequest::StatementStats => CoreReply::Statements(self.services.statement_stats()),
            CoreRequest::WatchRejects(database) => {
                self.services.watch_rejects(&database);
                CoreReply::Done(Ok(()))
            }
            CoreRequest::StoreRejects(rejects) => {
                self.services.store_rejects(rejects);
                CoreReply::Done(Ok(()))
            }
            CoreRequest::Rejects { database } => CoreReply::Rejects(self.services.rejects(database).await),
            CoreRequest::History { since_ms } => {
                CoreReply::History(Box::new(self.services.history(since_ms)))
            }
            CoreRequest::File(request) => CoreReply::File(self.file(request).await),
            CoreRequest::ShardStats(shards) => CoreReply::Shards(self.store.shard_stats(&shards).await),
        }
    }

    fn now_ns(&self) -> u64 {
        self.cores.runtime().monotonic_ns()
    }

    async fn write(&self, writes: Vec<ShardWrite>) -> Result<Vec<WriteOutcome>> {
        for write in &writes {
            let version = write.batch.version();
            self.received
                .borrow_mut()
                .entry(node_of(version))
                .and_modify(|clock| *clock = version.0.max(*clock))
                .or_insert(version.0);
            let unknown = self.store.unknown_fields(write.group, &write.batch);
            // A late batch, such as a hint, must not restore field types that a delete has freed.
            if unknown.is_empty() || write.batch.is_checked() && self.store.may_be_deleted(write) {
                continue;
            }
            for requested in unknown {
                self.register_fields(write.group, &requested).await?;
            }
        }
        // If the write pool is full, wait up to the write timeout for snapshots to free memory. After that,
        // the store rejects the write.
        self.cores.runtime().timeout(self.cores.0.write_timeout, self.store.wait_for_capacity(&writes)).await;
        self.store.write(writes, self.now_ns()).await
    }

    /// Registers fields with the shard group's type authority core. Caches and returns their authoritative
    /// types.
    async fn register_fields(
        &self,
        group: ShardGroupId,
        requested: &[FieldDefinition],
    ) -> Result<Vec<FieldDefinition>> {
        let registered =
            look_up(&self.store.field_types(), || self.cores.register_fields(group, requested.to_vec()))
                .await?;
        self.store.learn_fields(group, &registered);
        Ok(registered)
    }

    async fn drop_shards(&self, shards: Vec<ShardRef>) -> Result<()> {
        let mut outcome = Ok(());
        for shard in shards {
            // Keep dropping the remaining shards after an error.
            outcome = outcome.and(self.store.drop_shard(shard).await);
        }
        outcome
    }

    /// Commits a command. Returns once all local cores and all up-to-date nodes have applied it.
    async fn propose(&self, command: Command) -> Result<Outcome, MetaError> {
        let unavailable = |error: Error| MetaError::Unavailable(error.to_string());
        let meta = self.meta.as_ref().ok_or_else(|| unavailable(Error::Closed))?;
        if let Some(error) = self.store.read_only_error() {
            return Err(unavailable(error));
        }
        let ProposalResult { outcome, index } = meta.propose(command).await;
        if let Some(error @ Error::ReadOnly { .. }) = meta.fatal_error() {
            self.store.set_read_only(&error);
        }
        self.cores.view().wait_for_index(index).await;
        if outcome.is_ok() && !meta.is_alone() {
            meta.wait_applied(index, self.cores.cluster_progress().known_index).await;
        }
        outcome
    }

    async fn catch_up(&self) {
        let Some(meta) = &self.meta else { return };
        let caught_up = async {
            if let Some(index) = meta.read_index(CATCH_UP_TIMEOUT).await {
                self.cores.view().wait_for_index(index).await;
            }
        };
        self.cores.runtime().timeout(CATCH_UP_TIMEOUT, caught_up).await;
    }

    /// Installs newer metadata on all cores. This core goes last, so that every core has any version visible
    /// here.
    async fn install(&self, data: Arc<ClusterMeta>) {
        self.cores.broadcast(|| CoreRequest::InstallMetadata(Arc::clone(&data))).await;
        self.install_local(data);
    }

    /// Installs newer metadata on this core.
    fn install_local(&self, data: Arc<ClusterMeta>) {
        if data.nodes.len() > 1 && self.cores.view().current().nodes.len() == 1 {
            // Other nodes can now send writes, and some may arrive out of order.
            self.store.set_watermark(0);
        }
        self.update_joining_shards(&data);
        self.cores.view().install(data);
        self.services.metadata_changed();
    }

    fn pending_replication(&self) -> Option<PendingReplication> {
        let (clock, oldest_pending) = (self.cores.version().0, self.cores.in_flight().oldest());
        let settled = oldest_pending.values().copied().fold(clock, u64::min);
        let (received, gaps) = (self.received.borrow().clone(), self.services.gaps());
        let mut pending =
            PendingReplication { clock, settled, oldest_pending, received, gaps, is_busy: self.is_busy() };
        for (node, clock) in self.services.oldest_hints()? {
            pending.add_pending(node, clock);
        }
        Some(pending)
    }

    fn is_busy(&self) -> bool {
        let (now_ns, values) = (self.now_ns(), self.store.values_written());
        let (since_ns, before, _) = self.write_rate_sample.get();
        if now_ns >= since_ns + BUSY_WINDOW_NS {
            let is_busy = (values - before).saturating_mul(1_000_000_000) / (now_ns - since_ns)
                >= BUSY_VALUES_PER_SECOND;
            self.write_rate_sample.set((now_ns, values, is_busy));
        }
        self.write_rate_sample.get().2
    }

    /// Passes the store the shards that this node is joining and whose older rows it does not have yet.
    pub(super) fn update_joining_shards(&self, data: &ClusterMeta) {
        let joining = data.shards_of(NodeId(self.cores.node()));
        let joining = joining.filter(|(.., owner)| owner.state == OwnerState::Joining);
        let joining = joining.map(|(_, shard, _)| shard.id).collect();
        self.store.set_joining(joining);
    }

    /// Drops this node's replica of each corrupt shard that has a reachable, up-to-date replica elsewhere, so
    /// that the shard is copied again.
    fn drop_corrupt_replicas(&self, progress: &ClusterProgress) {
        let (data, this) = (self.cores.view().current(), NodeId(self.cores.node()));
        let is_unreachable =
            |node: NodeId| progress.unreachable.iter().any(|(unreachable, _)| *unreachable == node);
        for ShardRef { shard, group } in self.store.take_corrupt_shards() {
            let info = data.live_group(group).and_then(|group| group.shard(shard));
            let mut others = info.into_iter().flat_map(|info| info.serving()).filter(|node| *node != this);
            if !others.any(|node| !progress.is_behind(node) && !is_unreachable(node)) {
                continue;
            }
            tracing::warn!(
                shard = shard.0,
                "shard has corrupt files; dropping the local replica and copying it from another node"
            );
            let cores = self.cores.clone();
            self.cores.runtime().spawn(Priority::Background, async move {
                // If this fails, the next read of the corrupt data triggers a retry.
                let _ = cores.propose(Command::DropReplica { group, shard, node: this }).await;
            });
        }
    }

    async fn re_replicate(&self, from: NodeId, since: u64) -> Result<u64> {
        let (mut recent, mut count) = (self.store.wal_tail(since).await?, 0);
        while let Some(writes) = recent.next(|version| version.0 >= since && node_of(version) == from).await?
        {
            count += writes.len() as u64;
            self.services.hint_other_owners(writes).await?;
        }
        Ok(count)
    }

    fn spawn_drop_shards(&self, dropped: Vec<ShardRef>) {
        for core in 0..self.cores.count() {
            let (cores, dropped) = (self.cores.clone(), dropped.clone());
            self.cores.runtime().spawn(Priority::Background, async move {
                if let Err(error) = cores.execute(core, CoreRequest::DropShards(dropped)).await {
                    tracing::warn!(%error, core, "failed to remove dropped shards; startup will retry");
                }
            });
        }
    }

    fn stats(&self) -> CoreStats {
        let mut stats = CoreStats {
            meta_voters: self.meta.as_ref().map_or(0, |meta| meta.voters() as u64),
            counters: self.cores.counters().values(),
            store: self.store.stats(),
            ..CoreStats::default()
        };
        self.services.fill_stats(&mut stats);
        stats
    }

    async fn catalog(&self, request: SchemaQuery) -> Result<SchemaQueryReply> {
        let views = self.store.views(&request.shards).await?;
        let reservation = self.store.pools().query.reserve(0)?;
        tidemark_engine::scan::query_schema(views, &request, Some(reservation)).await
    }

    async fn open_scan(&self, request: ScanRequest) -> Result<Box<dyn PulledScan>> {
        let views = self.store.views(&request.shards).await?;
        let reservation = self.store.pools().query.reserve(0)?;
        Ok(Box::new(Scan::<D>::start(views, request, Some(reservation)).await?))
    }

    /// Runs a scan and sends its chunks in batches, followed by the error if it fails.
    async fn send_batches(&self, request: ScanRequest, batches: flume::Sender<Result<ScanBatch>>) {
        let failure = match self.scan_into(request, &batches).await {
            Ok(()) => return,
            Err(error) => error,
        };
        let _ = batches.send_async(Err(failure)).await;
    }

    async fn scan_into(
        &self,
        request: ScanRequest,
        batches: &flume::Sender<Result<ScanBatch>>,
    ) -> Result<()> {
        let mut scan = self.open_scan(request).await?;
        loop {
            let batch = next_batch(&mut *scan).await?;
            if batch.is_last {
                // Free the scan's memory before the consumer receives the last chunk.
                drop(scan);
                let _ = batches.send_async(Ok(batch)).await;
                return Ok(());
            }
            if batches.send_async(Ok(batch)).await.is_err() {
                return Ok(());
            }
        }
    }
}

impl<D: Disk> PulledScan for Scan<D> {
    fn peak_bytes(&self) -> u64 {
        Scan::peak_bytes(self)
    }

    fn next(&mut self) -> Pin<Box<dyn Future<Output = Result<Option<ScanChunk>>> + '_>> {
        Box::pin(Scan::next(self))
    }
}
