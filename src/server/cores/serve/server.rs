//! [`Server`], which executes each request and scan against the core's store.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use tidemark_engine::data::{NodeId, ShardId};
use tidemark_engine::disk::Disk;
use tidemark_engine::index::fields::FieldTypes;
use tidemark_engine::scan::Scan;
use tidemark_engine::scan::request::{ScanChunk, ScanRequest, SchemaQuery, SchemaQueryReply};
use tidemark_engine::store::{ShardWrite, Store, WriteOutcome};
use tidemark_engine::task::notify::LocalMutex;
use tidemark_engine::{Error, Result};
use tidemark_memory::{QueryAccount, Reservation};
use tidemark_meta::{ClusterMeta, Command, MetaError, MetaStore, Outcome, ProposalResult};
use tidemark_runtime::LocalFuture;

use super::corruption::CorruptionWatch;
use super::digest::DigestThrottle;
use super::opening_reads::OpeningReads;
use super::replica_check::CheckState;
use super::replication::ReportState;
use super::schema_leases::SchemaLeases;
use super::services::NodeServices;
use super::stall::StallWatch;
use crate::cores::cancellation::until_cancelled;
use crate::cores::handle::RequestHandler;
use crate::cores::placement::type_authority_core;
use crate::cores::scans::{next_batch, send_batch};
use crate::cores::{
    CoreHealth, CoreReply, CoreRequest, CoreStats, Cores, OnDemandScan, ScanBatch, arrivals, type_resets,
};

/// How long a request for an unknown object may wait for the leader's metadata.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);

/// The memory of a read for each shard: its reference and its view. The engine charges for the files.
pub(super) const SHARD_READ_BYTES: u64 = 80;

/// One core's record of the shards that have left this node since it started.
#[derive(Default)]
pub(super) struct MovedShards {
    /// Those that may still have old files, each with the metadata index at which it last left.
    pub removing: RefCell<BTreeMap<ShardId, u64>>,
    /// Those of which the node has had no complete replica since.
    pub unreadable: RefCell<BTreeSet<ShardId>>,
    /// The reads that a shard must not leave behind.
    pub opening: OpeningReads,
}

/// Serves the requests addressed to one core.
pub(crate) struct Server<D: Disk> {
    pub(super) store: Store<D>,
    disk: D,
    pub(super) cores: Cores,
    /// Set only on core 0.
    meta_store: Option<MetaStore>,
    pub(super) services: Rc<dyn NodeServices>,
    pub(super) digest_throttle: DigestThrottle,
    pub(super) checks: CheckState,
    corruption: Rc<CorruptionWatch<D>>,
    /// The shards whose files are being verified at another node's request.
    pub(super) verifying: RefCell<BTreeSet<ShardId>>,
    pub(super) reports: ReportState,
    pub(super) moved: MovedShards,
    schema_leases: SchemaLeases,
    stall: StallWatch,
    /// Allows one request to each type authority core at a time. Concurrent writes mostly lack the same
    /// types, and that core would otherwise get a request for every write on every core.
    type_lookups: Vec<LocalMutex>,
}

impl<D: Disk> RequestHandler for Rc<Server<D>> {
    fn field_types(&self) -> Rc<RefCell<FieldTypes>> {
        self.store.field_types()
    }

    fn serve(&self, request: CoreRequest) -> LocalFuture<CoreReply> {
        let server = Rc::clone(self);
        Box::pin(async move { server.handle(request).await })
    }

    fn scan(
        &self,
        request: ScanRequest,
        account: QueryAccount,
    ) -> LocalFuture<Result<Box<dyn OnDemandScan>>> {
        let server = Rc::clone(self);
        Box::pin(async move { server.open_scan(request, account).await })
    }

    fn send_scan(
        &self,
        request: ScanRequest,
        account: QueryAccount,
        batches: flume::Sender<Result<ScanBatch>>,
        cancel: flume::Receiver<()>,
    ) -> LocalFuture<()> {
        let server = Rc::clone(self);
        Box::pin(async move {
            // Stops as soon as the caller drops its stream. The box saves several copies of a large future.
            until_cancelled(Box::pin(server.send_batches(request, account, batches)), cancel).await;
        })
    }
}

impl<D: Disk> Server<D> {
    pub(crate) fn new(
        store: Store<D>,
        disk: D,
        cores: Cores,
        meta: Option<MetaStore>,
        services: Rc<dyn NodeServices>,
        corruption: Rc<CorruptionWatch<D>>,
    ) -> Self {
        let (digest_throttle, checks, verifying, reports, moved, stall) = Default::default();
        let schema_leases = SchemaLeases::new(cores.clone());
        let type_lookups = (0..cores.count()).map(|_| LocalMutex::new()).collect();
        Self {
            store,
            disk,
            cores,
            meta_store: meta,
            services,
            digest_throttle,
            checks,
            corruption,
            verifying,
            reports,
            moved,
            schema_leases,
            stall,
            type_lookups,
        }
    }

    pub(super) async fn handle(self: &Rc<Self>, request: CoreRequest) -> CoreReply {
        let may_change_schema = request.may_change_schema();
        let reply = match request {
            CoreRequest::Write { writes } => CoreReply::Written(self.write(writes).await),
            // Boxed, so that a write does not allocate and copy the largest future of any request.
            request => Box::pin(self.dispatch(request)).await,
        };
        let changes = self.store.schema_changes();
        // Publish before replying, so that a caller that sees the reply also sees the new counter.
        self.cores.publish_schema_changes(changes);
        // This includes the changes of other requests, since two writes may have the same new series.
        if may_change_schema && !self.schema_leases.is_announced(changes) {
            Box::pin(self.schema_leases.announce(changes)).await;
        }
        reply
    }

    async fn dispatch(self: &Rc<Self>, request: CoreRequest) -> CoreReply {
        match request {
            CoreRequest::Write { .. } => unreachable!("BUG: `handle` serves writes"),
            CoreRequest::RegisterFields { group, .. } if self.cores.view().current().has_deleted(group) => {
                CoreReply::Fields(Err(Error::Closed))
            }
            CoreRequest::ReplaceTypes(group, _) if self.cores.view().current().has_deleted(group) => {
                CoreReply::Done(Err(Error::Closed))
            }
            CoreRequest::ReplaceTypes(group, types) => {
                CoreReply::Done(self.store.replace_field_types(group, &types).await)
            }
            CoreRequest::RegisterFields { group, requested, bytes_max } => {
                CoreReply::Fields(self.store.register_fields_within(group, requested, bytes_max).await)
            }
            CoreRequest::KnownFields { group, requested } => {
                CoreReply::Fields(self.store.registered_fields(group, requested).await)
            }
            CoreRequest::JournaledTypes(group) => CoreReply::Types(self.store.journaled_types(group).await),
            CoreRequest::EvictTypes(group) => CoreReply::Done(self.store.evict_field_types(group).await),
            CoreRequest::SaveTypeReset(timestamp) => {
                CoreReply::Done(type_resets::save(&self.cores, &self.disk, timestamp).await)
            }
            CoreRequest::SaveArrival(index) => CoreReply::Done(arrivals::save(&self.disk, index).await),
            CoreRequest::Delete(request) => CoreReply::Done(self.store.delete(request, self.now_ns()).await),
            CoreRequest::DropShards(shards) => CoreReply::Done(Box::pin(self.drop_shards(shards)).await),
            CoreRequest::UnremovedShards => CoreReply::UnremovedShards(self.store.unremoved_shards()),
            CoreRequest::PurgeShards(shards) => CoreReply::Done(Box::pin(self.purge_shards(shards)).await),
            CoreRequest::ForgetMeasurement { group, measurement, fields: Some(fields) } => {
                CoreReply::Done(self.store.forget_fields(group, &measurement, &fields).await)
            }
            CoreRequest::ForgetMeasurement { group, measurement, fields: None } => {
                CoreReply::Done(self.store.forget_measurement(group, &measurement).await)
            }
            CoreRequest::SchemaQuery(request, charge) => {
                CoreReply::Schema(self.query_schema(request, charge).await)
            }
            CoreRequest::ReadBatch(batch) => CoreReply::Batch(Box::pin(self.read_batch(batch)).await),
            CoreRequest::GrantSchemaLease { holder, meta_index } => {
                CoreReply::SchemaLease(self.schema_leases.grant(holder, meta_index))
            }
            CoreRequest::RevokeSchemaLeases => {
                self.schema_leases.revoke_outdated(&*self.services).await;
                CoreReply::Done(Ok(()))
            }
            CoreRequest::Propose(command) => CoreReply::Proposed(self.propose(command).await),
            CoreRequest::Leader => {
                let local_node = NodeId(self.cores.node());
                CoreReply::Leader(self.meta_store.as_ref().and_then(|meta| meta.leader_node(local_node)))
            }
            CoreRequest::ClusterActivity => {
                let raft = self.meta_store.as_ref().map(|meta| meta.status(NodeId(self.cores.node())));
                let copies = self.cores.copies().borrow().values().copied().collect();
                CoreReply::ClusterActivity(raft.unwrap_or_default(), copies)
            }
            CoreRequest::CatchUp => CoreReply::Done(self.catch_up().await.ok_or(Error::Cancelled)),
            CoreRequest::Settle => CoreReply::Done(Box::pin(self.settle()).await.ok_or(Error::Cancelled)),
            CoreRequest::WaitApplied(index) => {
                self.wait_applied(index).await;
                CoreReply::Done(Ok(()))
            }
            CoreRequest::WaitForLeases(holders, index) => {
                // This core receives each metadata change last.
                self.cores.view().wait_for_index(index).await;
                CoreReply::LeasesAwaited(self.wait_for_leases(holders).await)
            }
            CoreRequest::InstallMetadata(meta) => {
                self.install_metadata_locally(meta);
                CoreReply::Done(Ok(()))
            }
            CoreRequest::ReplicationReport(request) => {
                CoreReply::ReplicationReport(self.replication_report(request))
            }
            CoreRequest::AdvanceWatermarks(advances) => {
                self.advance_watermarks(advances).await;
                CoreReply::Done(Ok(()))
            }
            CoreRequest::UpdateProgress(progress) => {
                self.cores.set_cluster_progress(*progress);
                CoreReply::Done(Ok(()))
            }
            CoreRequest::SetReadOnly(reason) => {
                self.store.set_read_only(&reason);
                CoreReply::Done(Ok(()))
            }
            CoreRequest::AdoptWalEntries(entries) => CoreReply::Done(self.store.adopt(entries).await),
            CoreRequest::Stats => CoreReply::Stats(Box::new(self.stats())),
            CoreRequest::CheckWritable => {
                let now_ns = self.cores.runtime().monotonic_ns();
                CoreReply::Done(self.stall.check_writable(&self.store, now_ns).await)
            }
            CoreRequest::CoreHealth => CoreReply::CoreHealth(CoreHealth {
                broken_links: self.services.broken_links(),
                corrupt_shards: self.corruption.shards().into_iter().collect(),
                service_problems: self.cores.service_problems().list(),
            }),
            CoreRequest::ClusterHealth => CoreReply::ClusterHealth(self.services.cluster_health()),
            CoreRequest::Queries => CoreReply::Queries(self.services.queries()),
            CoreRequest::KillQuery { id } => CoreReply::Killed(self.services.kill_query(id)),
            CoreRequest::ExchangeLateWatches(request) => {
                CoreReply::Late(self.services.exchange_late(request))
            }
            CoreRequest::RunContinuousQueries { database, name, time } => CoreReply::ContinuousQueriesRun(
                self.services.run_continuous_queries(database, name, time).await,
            ),
            CoreRequest::CountClientRequests(is_enabled) => {
                CoreReply::Senders(self.services.count_senders(is_enabled))
            }
            CoreRequest::TaggedStats => CoreReply::Tagged(self.services.tagged_stats()),
            CoreRequest::StatementStats => CoreReply::Statements(self.services.statement_stats()),
            CoreRequest::UserUsage => CoreReply::UserUsage(self.services.user_usage()),
            CoreRequest::SubscriptionBacklogs => {
                CoreReply::SubscriptionBacklogs(self.services.subscription_backlogs())
            }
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
            CoreRequest::File(request) => CoreReply::File(self.serve_file_request(request).await),
            CoreRequest::ShardLoad(shard) => CoreReply::ShardLoad(self.store.shard_load(shard).await),
            CoreRequest::ShardActivity(shards) => {
                CoreReply::ShardActivity(self.store.shard_activity(shards).await)
            }
            CoreRequest::ShardSizes => CoreReply::ShardSizes(self.store.shard_sizes().await),
            CoreRequest::ShardStats(shards) => CoreReply::Shards(self.store.shard_stats(&shards).await),
        }
    }

    pub(super) fn now_ns(&self) -> u64 {
        self.cores.runtime().monotonic_ns()
    }

    /// Fetches the unknown field types of `write`, and removes its rows that conflict with them.
    async fn resolve_types(&self, write: &mut ShardWrite) -> Result<WriteOutcome> {
        let group = write.group;
        let _turn = self.type_lookups[type_authority_core(group, self.cores.count())].lock().await;
        if self.store.accepts_types(write) {
            return Ok(WriteOutcome::default());
        }
        // A replica must store whatever a coordinator has accepted.
        let is_accepted = write.batch.are_types_checked();
        let bytes_max = if is_accepted { u64::MAX } else { self.cores.memory().group_names };
        let register = |fields| self.cores.register_fields_within(group, fields, bytes_max);
        self.store.resolve_types(write, register).await
    }

    async fn write(&self, mut writes: Vec<ShardWrite>) -> Result<Vec<WriteOutcome>> {
        let mut conflicts = Vec::new();
        for (at, write) in writes.iter_mut().enumerate() {
            if !self.store.accepts_types(write) {
                let outcome = Box::pin(self.resolve_types(write)).await?;
                conflicts.extend((outcome.dropped > 0).then_some((at, outcome)));
            }
        }
        // If the write pool is full, wait up to the write timeout for snapshots to free memory. After that,
        // the store rejects the write.
        self.cores.runtime().timeout(self.cores.write_timeout(), self.store.wait_for_capacity(&writes)).await;
        let mut observers = Vec::new();
        for write in &writes {
            if let Some(mut observer) = self.services.observe_write(write.group, write.batch.times().0)
                && self.store.would_store(write)
            {
                observer.add_batch(&write.batch);
                observers.push(observer);
            }
        }
        let mut outcomes = self.write_to_open_shards(writes).await?;
        for (at, conflict) in conflicts {
            outcomes[at] = WriteOutcome { is_refused: outcomes[at].is_refused, ..conflict };
        }
        observers.iter_mut().for_each(|observer| observer.on_stored(self.cores.runtime().wall_ns()));
        Ok(outcomes)
    }

    /// Commits a command. Returns once all local cores and all up-to-date nodes have applied it.
    async fn propose(&self, command: Command) -> Result<Outcome, MetaError> {
        let unavailable = |error: Error| MetaError::Unavailable(error.to_string());
        let meta_store = self.meta_store.as_ref().ok_or_else(|| unavailable(Error::Closed))?;
        if let Some(error) = self.store.read_only_error() {
            return Err(unavailable(error));
        }
        let ProposalResult { outcome, index } = meta_store.propose(command).await;
        if let Some(error @ Error::ReadOnly { .. }) = meta_store.fatal_error() {
            self.store.set_read_only(&error);
        }
        let installed = async {
            match outcome {
                Ok(_) => self.wait_applied(index).await,
                Err(_) => _ = self.cores.view().wait_for_index(index).await,
            }
            outcome
        };
        // A fenced node may never install the command.
        let refused = async {
            loop {
                self.cores.runtime().housekeeping_tick().await;
                let is_behind = self.cores.view().current().index < index;
                if let Some(reason) = self.cores.fence_reason().filter(|_| is_behind) {
                    return Err(MetaError::Unavailable(reason.to_owned()));
                }
            }
        };
        futures_lite::future::or(installed, refused).await
    }

    /// Waits until all local cores and all up-to-date nodes have applied `index`.
    async fn wait_applied(&self, index: u64) {
        self.cores.view().wait_for_index(index).await;
        if let Some(meta_store) = self.meta_store.as_ref().filter(|meta| !meta.is_single_node()) {
            meta_store.wait_applied(index, self.cores.cluster_progress().reachable_applied_index).await;
        }
    }

    /// Waits for the leases of `holders`, and of any node that has joined since that list was made.
    async fn wait_for_leases(&self, mut holders: Vec<NodeId>) -> Result<(), MetaError> {
        let Some(meta_store) = &self.meta_store else { return Ok(()) };
        holders.extend(self.cores.view().current().nodes.iter().map(|node| node.id));
        holders.sort_unstable();
        holders.dedup();
        meta_store.wait_for_leases(NodeId(self.cores.node()), self.cores.view(), &holders).await
    }

    async fn catch_up(&self) -> Option<()> {
        let caught_up = async {
            let index = self.meta_store.as_ref()?.read_index(CATCH_UP_TIMEOUT).await?;
            self.cores.view().wait_for_index(index).await;
            Some(())
        };
        self.cores.runtime().timeout(CATCH_UP_TIMEOUT, caught_up).await?
    }

    async fn settle(&self) -> Option<()> {
        let index = self.meta_store.as_ref()?.settled_index(CATCH_UP_TIMEOUT).await?;
        self.cores
            .runtime()
            .timeout(CATCH_UP_TIMEOUT, self.cores.view().wait_for_index(index))
            .await
            .map(drop)
    }

    /// Installs newer metadata on all cores. This core goes last, so that once a version is visible here, all
    /// other cores have it too.
    pub(super) async fn install_metadata(&self, meta: Arc<ClusterMeta>) {
        self.cores.broadcast(|| CoreRequest::InstallMetadata(Arc::clone(&meta))).await;
        self.install_metadata_locally(meta);
    }

    /// Installs newer metadata on this core.
    fn install_metadata_locally(&self, meta: Arc<ClusterMeta>) {
        self.follow_moves(&meta);
        self.purge_skipped_groups(&meta);
        self.update_replicas(&meta);
        self.store.set_file_format(meta.file_format());
        self.cores.view().install(meta);
        self.services.metadata_changed();
    }

    fn stats(&self) -> CoreStats {
        let mut stats = CoreStats {
            loss_reports: self.meta_store.as_ref().map_or(0, |meta| meta.current().losses.count_critical()),
            meta_voters: self.meta_store.as_ref().map_or(0, |meta| meta.voters() as u64),
            last_backup_ns: self.cores.view().current().last_backup as u64,
            counters: self.cores.counters().values(),
            store: self.store.stats(),
            ..CoreStats::default()
        };
        // Each core reports an equal part of the node's pool, so that the sum over the cores is right.
        let pool = self.cores.query_pool();
        let part = |total: u64| (total + self.cores.this() as u64) / self.cores.count() as u64;
        stats.store.query_pool_used_now = part(pool.held());
        stats.store.query_pool_max_now = part(pool.size());
        stats.store.query_pool_rejections = part(pool.refusals());
        self.services.fill_stats(&mut stats);
        stats
    }

    pub(super) async fn query_schema(
        &self,
        request: SchemaQuery,
        mut charge: Reservation<QueryAccount>,
    ) -> Result<SchemaQueryReply> {
        charge.cover(SHARD_READ_BYTES * request.shards.len() as u64)?;
        let sources = self.unless_moved(&request.shards, self.store.read_views(&request.shards)).await?;
        tidemark_engine::scan::query_schema(sources, &request, Some(charge.sibling())).await
    }

    pub(super) async fn open_scan(
        &self,
        request: ScanRequest,
        account: QueryAccount,
    ) -> Result<Box<dyn OnDemandScan>> {
        let mut charge = Reservation::from(account);
        charge.cover(size_of::<Scan<D>>() as u64 + SHARD_READ_BYTES * request.shards.len() as u64)?;
        let sources =
            self.unless_moved(&request.shards, pin!(self.store.read_views(&request.shards))).await?;
        let scan = Scan::<D>::start(sources, request, Some(charge.sibling())).await?;
        Ok(Box::new(LocalScan { scan, _charge: charge }))
    }

    /// Runs a scan and sends its chunks in batches, followed by the error if it fails.
    async fn send_batches(
        &self,
        request: ScanRequest,
        account: QueryAccount,
        batches: flume::Sender<Result<ScanBatch>>,
    ) {
        if let Err(error) = self.scan_into(request, account, &batches).await {
            let _ = batches.send_async(Err(error)).await;
        }
    }

    async fn scan_into(
        &self,
        request: ScanRequest,
        account: QueryAccount,
        batches: &flume::Sender<Result<ScanBatch>>,
    ) -> Result<()> {
        let mut scan = self.open_scan(request, account.clone()).await?;
        loop {
            let batch = next_batch(&mut *scan, &account).await?;
            if batch.is_last {
                // Free the scan's memory before the consumer receives the last chunk.
                drop(scan);
                let _ = batches.send_async(Ok(batch)).await;
                return Ok(());
            }
            if !send_batch(batches, batch, &account).await {
                return Ok(());
            }
        }
    }
}

struct LocalScan<D: Disk> {
    scan: Scan<D>,
    /// Covers the scan itself and its views of the shards.
    _charge: Reservation<QueryAccount>,
}

impl<D: Disk> OnDemandScan for LocalScan<D> {
    fn peak_bytes(&self) -> u64 {
        self.scan.peak_bytes()
    }

    fn next(&mut self) -> Pin<Box<dyn Future<Output = Result<Option<ScanChunk>>> + '_>> {
        Box::pin(self.scan.next())
    }
}
