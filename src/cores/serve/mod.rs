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
use tidemark_engine::scan::request::{CatalogReply, CatalogRequest, ScanChunk, ScanRequest};
use tidemark_engine::store::{ShardWrite, Step, Store, WriteOutcome};
use tidemark_engine::{Error, Result};
use tidemark_meta::{Applied, Command, Data, Decision, MetaError, MetaStore, Outcome, OwnerState};
use tidemark_net::socket::uring::Accepted;
use tidemark_query::Reject;
use tidemark_runtime::{LocalFuture, Priority, Runtime};

use super::calls::answer;
use super::cancellation::until_cancelled;
use super::clock::node_of;
use super::in_flight::{Debts, GapClocks, Lag};
use super::request::{
    KillOutcome, LateMark, LateWatch, QueryInfo, Remembered, SenderCount, StatementStats, TaggedStats,
};
use super::scans::next_piece;
use super::start::{log_field_damages, log_removal_notice};
use super::{CoreReply, CoreRequest, CoreStats, Cores, Local, Message, PulledScan, ScanPiece};

/// Bytes that a compaction processes before it yields.
const BACKGROUND_STEP_BYTES: u64 = 256 << 10;

/// How long a request for an unknown object may wait for the leader's metadata.
const CATCH_UP_MAX: Duration = Duration::from_secs(1);

/// A core counts as busy at this write rate, which fills a file within seconds. The rate is measured over
/// `BUSY_WINDOW_NS`.
const BUSY_VALUES: u64 = 500_000;
const BUSY_OVER_NS: u64 = 400_000_000;

/// Delay after a failed background step. It lets the disk recover and limits log volume.
const BACKGROUND_RETRY: Duration = Duration::from_secs(5);

/// Operations of the higher layers that other cores can request.
pub trait NodeServices: 'static {
    /// Adds the higher layers' counters to `stats`.
    fn count(&self, stats: &mut CoreStats);
    /// Returns the queries that are running on this core.
    fn queries(&self) -> Vec<QueryInfo>;
    fn kill_query(&self, id: u64) -> KillOutcome;
    /// Called after this core installs newer metadata.
    fn catalogue_changed(&self);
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
    fn hinted(&self) -> Option<Vec<(NodeId, u64)>>;
    /// Returns the gaps known to this core: writes that nodes are missing and that have no hints.
    fn gaps(&self) -> GapClocks;
    /// Stores encoded batches as hints for all other owners of their shards. The hints are durable on
    /// success.
    fn keep_for_others(&self, writes: Vec<(ShardRef, Vec<u8>)>) -> LocalFuture<Result<()>>;
    fn count_senders(&self, begin: bool) -> Vec<SenderCount>;
    fn tagged_stats(&self) -> Vec<TaggedStats>;
    fn statement_stats(&self) -> Vec<StatementStats>;
    fn remembered(&self, since_ms: i64) -> Remembered;
    /// Called when another core rejected lines for a database. Does nothing unless this core streams large
    /// request bodies.
    fn watch_rejects(&self, _database: &str) {}
    fn keep_rejects(&self, rejects: Vec<(DatabaseId, Reject)>);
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
                    answer(server.serve(request), reply, cancel).await;
                });
            }
            Message::Scan { request, is_long, pieces, cancel } => {
                runtime.spawn_query(is_long, server.send_scan(request, pieces, cancel));
            }
            Message::ScanComes => runtime.stay_awake(),
            Message::Connection(connection) => {
                let _ = connections.send(connection);
            }
        }
    }
}

/// Interval between progress logs of a long compaction.
const MERGE_TOLD_EVERY_NS: u64 = 10_000_000_000;

/// Periodically logs the progress of a long compaction.
#[derive(Default)]
struct MergeWatch {
    shard: Option<ShardId>,
    told_ns: u64,
}

impl MergeWatch {
    fn look<D: Disk>(&mut self, store: &Store<D>, now_ns: u64) {
        let progress = store.merge_progress();
        let shard = progress.map(|(shard, ..)| shard);
        if shard != self.shard {
            *self = Self { shard, told_ns: now_ns };
        } else if let Some((shard, read, total)) = progress
            && now_ns >= self.told_ns + MERGE_TOLD_EVERY_NS
        {
            self.told_ns = now_ns;
            let percent = read * 100 / total.max(1);
            tracing::info!(shard = shard.0, percent, bytes_read = read, bytes_total = total, "compacting");
        }
    }
}

/// Runs background steps one at a time until the store closes.
pub(super) async fn background<D: Disk>(store: Store<D>, runtime: Runtime) {
    let mut watch = MergeWatch::default();
    loop {
        log_field_damages(&store);
        store.take_removal_notices().into_iter().for_each(log_removal_notice);
        while let Some(error) = store.take_scrub_damage() {
            tracing::error!(%error, "scrub found corruption");
        }
        let now_ns = runtime.monotonic_ns();
        match store.background_step(now_ns, BACKGROUND_STEP_BYTES).await {
            Ok(Step::More) => {
                watch.look(&store, now_ns);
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
pub(super) async fn spread_refusal<D: Disk>(store: Store<D>, cores: Cores) {
    let reason = store.refused().await;
    tracing::error!(%reason, core = cores.this(), "read-only now; restart to accept writes again");
    cores.ask_others(|| CoreRequest::Refuse(reason.clone())).await;
}

/// Installs each committed metadata version on all cores, in order, and removes dropped shards. Runs as its
/// own task on core 0, so that a cancelled caller cannot interrupt it.
pub(super) async fn follow_catalogue<D: Disk>(server: Rc<Server<D>>, applied: flume::Receiver<Applied>) {
    while let Ok(Applied { mut data, mut dropped_shards }) = applied.recv_async().await {
        for newer in applied.drain() {
            data = newer.data;
            dropped_shards.extend(newer.dropped_shards);
        }
        let before = server.cores.view().current();
        if data.nodes.len() > 1 {
            dropped_shards.extend(before.shards_left_in(&data, NodeId(server.cores.node())));
        }
        server.install(data).await;
        if !dropped_shards.is_empty() {
            let gone = dropped_shards.into_iter().map(|(group, shard)| ShardRef { shard, group });
            server.remove(gone.collect());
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
    contents: RefCell<digest::Contents>,
    /// The last write rate sample: its time, the total of values written, and whether the core was busy.
    written: Cell<(u64, u64, bool)>,
    /// See [`PendingReplication::received`].
    taken: RefCell<BTreeMap<NodeId, u64>>,
}

impl<D: Disk> Local for Rc<Server<D>> {
    fn field_types(&self) -> Rc<RefCell<FieldTypes>> {
        self.store.field_types()
    }

    fn serve(&self, request: CoreRequest) -> LocalFuture<CoreReply> {
        let server = Rc::clone(self);
        Box::pin(async move { server.answer(request).await })
    }

    fn scan(&self, request: ScanRequest) -> LocalFuture<Result<Box<dyn PulledScan>>> {
        let server = Rc::clone(self);
        Box::pin(async move { server.open_scan(request).await })
    }

    fn send_scan(
        &self,
        request: ScanRequest,
        pieces: flume::Sender<Result<ScanPiece>>,
        cancel: flume::Receiver<()>,
    ) -> LocalFuture<()> {
        let server = Rc::clone(self);
        Box::pin(async move {
            // Stops as soon as the caller drops its stream.
            until_cancelled(server.send_pieces(request, pieces), cancel).await;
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
        let (contents, written, taken) = Default::default();
        Self { store, cores, meta, services, contents, written, taken }
    }

    async fn serve(self: &Rc<Self>, request: CoreRequest) -> CoreReply {
        self.answer(request).await
    }

    async fn answer(self: &Rc<Self>, request: CoreRequest) -> CoreReply {
        let reply = self.reply_to(request).await;
        // Publish before replying, so that a caller that sees the reply also sees the new counter.
        self.cores.note_schema_changes(self.store.schema_changes());
        reply
    }

    async fn reply_to(self: &Rc<Self>, request: CoreRequest) -> CoreReply {
        match request {
            CoreRequest::Write { writes } => CoreReply::Written(self.write(writes).await),
            CoreRequest::RegisterFields { group, asked } => {
                CoreReply::Fields(self.store.register_fields(group, asked).await)
            }
            CoreRequest::KnownFields { group, asked } => {
                CoreReply::Fields(self.store.known_fields(group, asked).await)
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
                CoreReply::Leader(self.meta.as_ref().and_then(|meta| meta.leading_node(this)))
            }
            CoreRequest::CatchUp => {
                self.catch_up().await;
                CoreReply::Done(Ok(()))
            }
            CoreRequest::Install(data) => {
                self.take_over(data);
                CoreReply::Done(Ok(()))
            }
            CoreRequest::Debts => CoreReply::Debts(self.debts()),
            CoreRequest::HandOn { from, since } => CoreReply::HandedOn(self.hand_on(from, since).await),
            CoreRequest::Follow(lag) => {
                self.store.set_mark(lag.mark);
                self.store.keep_since(self.cores.version().0, lag.settled);
                self.give_up_damaged(&lag);
                self.cores.set_lag(lag);
                CoreReply::Done(Ok(()))
            }
            CoreRequest::Refuse(reason) => {
                self.store.refuse(&reason);
                CoreReply::Done(Ok(()))
            }
            CoreRequest::Adopt(entries) => CoreReply::Done(self.store.adopt(entries).await),
            CoreRequest::Stats => CoreReply::Stats(Box::new(self.stats())),
            CoreRequest::CheckWritable => CoreReply::Done(self.store.check_writable().await),
            CoreRequest::Queries => CoreReply::Queries(self.services.queries()),
            CoreRequest::KillQuery { id } => CoreReply::Killed(self.services.kill_query(id)),
            CoreRequest::ExchangeLate(watches) => CoreReply::Late(self.services.exchange_late(watches)),
            CoreRequest::RunContinuousQueries { database, name, time } => {
                CoreReply::Ran(self.services.run_continuous_queries(database, name, time).await)
            }
            CoreRequest::CountSenders(begin) => CoreReply::Senders(self.services.count_senders(begin)),
            CoreRequest::TaggedStats => CoreReply::Tagged(self.services.tagged_stats()),
            CoreRequest::StatementStats => CoreReply::Statements(self.services.statement_stats()),
            CoreRequest::WatchRejects(database) => {
                self.services.watch_rejects(&database);
                CoreReply::Done(Ok(()))
            }
            CoreRequest::KeepRejects(rejects) => {
                self.services.keep_rejects(rejects);
                CoreReply::Done(Ok(()))
            }
            CoreRequest::Rejects { database } => CoreReply::Rejects(self.services.rejects(database).await),
            CoreRequest::Remembered { since_ms } => {
                CoreReply::Remembered(Box::new(self.services.remembered(since_ms)))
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
            self.taken
                .borrow_mut()
                .entry(node_of(version))
                .and_modify(|clock| *clock = version.0.max(*clock))
                .or_insert(version.0);
            let unknown = self.store.unknown_fields(write.group, &write.batch);
            // A late batch, such as a hint, must not restore field types that a delete has freed.
            if unknown.is_empty() || write.batch.is_checked() && self.store.may_be_deleted(write) {
                continue;
            }
            for asked in unknown {
                self.register_fields(write.group, &asked).await?;
            }
        }
        // If the write pool is full, wait up to the write timeout for snapshots to free memory. After that,
        // the store rejects the write.
        self.cores.runtime().timeout(self.cores.0.write_timeout, self.store.write_room(&writes)).await;
        self.store.write(writes, self.now_ns()).await
    }

    /// Registers fields with the shard group's type authority core. Caches and returns their authoritative
    /// types.
    async fn register_fields(
        &self,
        group: ShardGroupId,
        asked: &[FieldDefinition],
    ) -> Result<Vec<FieldDefinition>> {
        let held =
            look_up(&self.store.field_types(), || self.cores.register_fields(group, asked.to_vec())).await?;
        self.store.learn_fields(group, &held);
        Ok(held)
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
        if let Some(refusal) = self.store.refusal() {
            return Err(unavailable(refusal));
        }
        let Decision { outcome, index } = meta.propose(command).await;
        if let Some(refusal @ Error::ReadOnly { .. }) = meta.refusal() {
            self.store.refuse(&refusal);
        }
        self.cores.view().reached(index).await;
        if outcome.is_ok() && !meta.is_alone() {
            meta.spread(index, self.cores.lag().known_index).await;
        }
        outcome
    }

    async fn catch_up(&self) {
        let Some(meta) = &self.meta else { return };
        let caught_up = async {
            if let Some(index) = meta.present_index(CATCH_UP_MAX).await {
                self.cores.view().reached(index).await;
            }
        };
        self.cores.runtime().timeout(CATCH_UP_MAX, caught_up).await;
    }

    /// Installs newer metadata on all cores. This core goes last, so that every core has any version visible
    /// here.
    async fn install(&self, data: Arc<Data>) {
        self.cores.ask_others(|| CoreRequest::Install(Arc::clone(&data))).await;
        self.take_over(data);
    }

    /// Installs newer metadata on this core.
    fn take_over(&self, data: Arc<Data>) {
        if data.nodes.len() > 1 && self.cores.view().current().nodes.len() == 1 {
            // Other nodes can now send writes, and some may arrive out of order.
            self.store.set_mark(0);
        }
        self.follow_owners(&data);
        self.cores.view().install(data);
        self.services.catalogue_changed();
    }

    fn debts(&self) -> Option<Debts> {
        let (clock, owed) = (self.cores.version().0, self.cores.under_way().oldest());
        let settled = owed.values().copied().fold(clock, u64::min);
        let (taken, gaps) = (self.taken.borrow().clone(), self.services.gaps());
        let mut debts = Debts { clock, settled, owed, taken, gaps, is_busy: self.is_busy() };
        for (node, clock) in self.services.hinted()? {
            debts.owe(node, clock);
        }
        Some(debts)
    }

    fn is_busy(&self) -> bool {
        let (now_ns, values) = (self.now_ns(), self.store.values_written());
        let (since_ns, before, _) = self.written.get();
        if now_ns >= since_ns + BUSY_OVER_NS {
            let is_busy =
                (values - before).saturating_mul(1_000_000_000) / (now_ns - since_ns) >= BUSY_VALUES;
            self.written.set((now_ns, values, is_busy));
        }
        self.written.get().2
    }

    /// Passes the store the shards that this node is joining and whose older rows it does not have yet.
    pub(super) fn follow_owners(&self, data: &Data) {
        let joining = data.shards_of(NodeId(self.cores.node()));
        let joining = joining.filter(|(.., owner)| owner.state == OwnerState::Joining);
        let joining = joining.map(|(_, shard, _)| shard.id).collect();
        self.store.set_joining(joining);
    }

    /// Drops this node's replica of each corrupt shard that has a reachable, up-to-date replica elsewhere, so
    /// that the shard is copied again.
    fn give_up_damaged(&self, lag: &Lag) {
        let (data, this) = (self.cores.view().current(), NodeId(self.cores.node()));
        let is_silent = |node: NodeId| lag.silent.iter().any(|(silent, _)| *silent == node);
        for ShardRef { shard, group } in self.store.take_damaged() {
            let info = data.live_group(group).and_then(|group| group.shard(shard));
            let mut others = info.into_iter().flat_map(|info| info.serving()).filter(|node| *node != this);
            if !others.any(|node| !lag.is_behind(node) && !is_silent(node)) {
                continue;
            }
            tracing::warn!(
                shard = shard.0,
                "shard has corrupt files; dropping the local replica and copying it from another node"
            );
            let cores = self.cores.clone();
            self.cores.runtime().spawn(Priority::Background, async move {
                // If this fails, the next read of the corrupt data triggers a retry.
                let _ = cores.propose(Command::GiveUpCopy { group, shard, node: this }).await;
            });
        }
    }

    async fn hand_on(&self, from: NodeId, since: u64) -> Result<u64> {
        let (mut recent, mut count) = (self.store.recent(since).await?, 0);
        while let Some(writes) = recent.next(|version| version.0 >= since && node_of(version) == from).await?
        {
            count += writes.len() as u64;
            self.services.keep_for_others(writes).await?;
        }
        Ok(count)
    }

    fn remove(&self, gone: Vec<ShardRef>) {
        for core in 0..self.cores.count() {
            let (cores, gone) = (self.cores.clone(), gone.clone());
            self.cores.runtime().spawn(Priority::Background, async move {
                if let Err(error) = cores.ask(core, CoreRequest::DropShards(gone)).await {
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
        self.services.count(&mut stats);
        stats
    }

    async fn catalog(&self, request: CatalogRequest) -> Result<CatalogReply> {
        let views = self.store.views(&request.shards).await?;
        let reservation = self.store.pools().query.reserve(0)?;
        tidemark_engine::scan::catalog(views, &request, Some(reservation)).await
    }

    async fn open_scan(&self, request: ScanRequest) -> Result<Box<dyn PulledScan>> {
        let views = self.store.views(&request.shards).await?;
        let reservation = self.store.pools().query.reserve(0)?;
        Ok(Box::new(Scan::<D>::start(views, request, Some(reservation)).await?))
    }

    /// Runs a scan and sends its chunks in batches, followed by the error if it fails.
    async fn send_pieces(&self, request: ScanRequest, pieces: flume::Sender<Result<ScanPiece>>) {
        let failed = match self.scan_into(request, &pieces).await {
            Ok(()) => return,
            Err(error) => error,
        };
        let _ = pieces.send_async(Err(failed)).await;
    }

    async fn scan_into(&self, request: ScanRequest, pieces: &flume::Sender<Result<ScanPiece>>) -> Result<()> {
        let mut scan = self.open_scan(request).await?;
        loop {
            let piece = next_piece(&mut *scan).await?;
            if piece.is_last {
                // Free the scan's memory before the consumer receives the last chunk.
                drop(scan);
                let _ = pieces.send_async(Ok(piece)).await;
                return Ok(());
            }
            if pieces.send_async(Ok(piece)).await.is_err() {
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
