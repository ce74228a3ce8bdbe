//! Startup and shutdown of a core.
//!
//! 1. Core 0 sends the initial metadata to all cores.
//! 2. Each core opens its store, forwards WAL entries that now belong to other cores, and removes the remains
//!    of dropped shards. No core serves clients until all have finished ([`StartupBarrier`]).
//! 3. The core runs as described in [`super::serve`].
//! 4. At shutdown, the core stops accepting work and flushes its caches. Acknowledged writes are already
//!    durable.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_lite::future::zip;
use tidemark_engine::data::{NodeId, ShardGroupId, ShardId, ShardRef};
use tidemark_engine::disk::Disk;
use tidemark_engine::journal::{Corruption, Progress, ReplayReport};
use tidemark_engine::pool::PoolLimits;
use tidemark_engine::store::{
    FileCleanupProblem, ForeignEntry, LiveShards, Placement, ReplayedWal, Store, StoreOptions,
};
use tidemark_engine::{Error, Result};
use tidemark_meta::directory_kind::VERSIONS_MARKER;
use tidemark_meta::known_shards::KnownShard;
use tidemark_meta::{ClusterMeta, LossCause, MetaStore, View};
use tidemark_net::socket::system::AcceptedConnection;
use tidemark_runtime::{LocalFuture, PlainError, Priority, Runtime, SharedAtomics};

use super::placement::type_authority_core;
use super::serve::{
    ClusterPacer, CorruptionWatch, NodeServices, Server, fence_on_meta_failure, follow_metadata,
    log_field_corruption, log_file_cleanup_problem, propagate_read_only, run_background_work,
    run_mailbox_loop,
};
use super::shard_record::ShardRecord;
use super::{ClusterProgress, CoreRequest, Cores, MeshEndpoint, losses};

/// Everything needed to start a core. Sent to the core's thread.
pub struct CoreSetup {
    pub endpoint: MeshEndpoint,
    pub write_timeout: Duration,
    pub store: StoreSetup,
    /// Distributes the initial metadata from core 0 to all cores.
    pub metadata: MetadataExchange,
    pub barrier: StartupBarrier,
    pub replay_progress: ReplayGauges,
}

/// WAL replay progress in bytes per core. The cores update it, and the control thread reports it.
#[derive(Clone)]
pub struct ReplayGauges {
    pub read: SharedAtomics,
    pub total: SharedAtomics,
}

impl ReplayGauges {
    pub fn new(cores: usize) -> Self {
        Self { read: SharedAtomics::new(cores), total: SharedAtomics::new(cores) }
    }

    /// Returns the progress callback for one core's store.
    fn callback_for(self, core: usize) -> impl Fn(u64, Progress) {
        let reported = RefCell::new(hashbrown::HashMap::<u64, (u64, u64)>::new());
        move |wal_id, progress| {
            let mut reported = reported.borrow_mut();
            let (read, total) = reported.entry(wal_id).or_default();
            self.read.add(core, progress.bytes_read as i64 - *read as i64);
            self.total.add(core, progress.bytes_total as i64 - *total as i64);
            (*read, *total) = (progress.bytes_read, progress.bytes_total);
        }
    }
}

/// The initial state of every core of the node.
#[derive(Clone)]
pub struct InitialState {
    pub node: NodeId,
    pub cluster_meta: Arc<ClusterMeta>,
    /// Whether `cluster_meta` is known to be the latest metadata. Shards are never removed based on stale
    /// metadata.
    pub is_current: bool,
    /// Whether the node was readmitted with an empty data directory, which has been reported as a loss.
    pub has_lost_data: bool,
    /// The replicas whose rows must be kept although a recovered cluster does not list them.
    pub retained: BTreeSet<(ShardGroupId, ShardId)>,
    /// The groups with a retained shard that this node is not known to own.
    pub unconfirmed_groups: BTreeSet<ShardGroupId>,
    /// The shards in the node's record whose ids `cluster_meta` has yet to allocate.
    pub later_shards: Vec<KnownShard>,
    /// The recorded shards among `retained`.
    pub retained_shards: Vec<KnownShard>,
}

/// The channels that distribute the [`InitialState`].
pub struct MetadataExchange {
    pub senders: Vec<flume::Sender<InitialState>>,
    pub receiver: flume::Receiver<InitialState>,
}

/// The store options that do not depend on cluster metadata. See [`StoreOptions`] for details.
#[derive(Debug, Clone)]
pub struct StoreSetup {
    /// The WAL this core writes.
    pub wal_id: u64,
    /// The WALs that this core replays at startup.
    pub wal_ids_replayed: Vec<u64>,
    /// This core's share of the process's memory.
    pub bytes: u64,
    /// Limit on this core's caches, regardless of its memory share.
    pub cache_bytes_max: u64,
    /// The total cache size at which a snapshot starts.
    pub cache_snapshot_bytes: u64,
    /// Time without writes after which a shard is snapshotted.
    pub cache_cold_ns: u64,
    /// Time without writes after which a shard is fully compacted.
    pub full_cold_ns: u64,
    pub wal_segment_bytes: u64,
    pub wal_bytes_max: u64,
    /// Whether full compactions use the slower codec that compresses better.
    pub cold_codec: bool,
    pub files_open_max: usize,
    pub scrub_interval_ns: u64,
}

/// A barrier at which each core waits for all others.
pub struct StartupBarrier {
    arrived: flume::Sender<Result<usize, PlainError>>,
    release: flume::Receiver<()>,
}

/// The control thread's side of [`StartupBarrier`].
pub struct BarrierController {
    arrivals: flume::Receiver<Result<usize, PlainError>>,
    release: Vec<flume::Sender<()>>,
}

/// Creates the controller and one barrier handle per core.
pub fn startup_barriers(cores: usize) -> (BarrierController, Vec<StartupBarrier>) {
    let (arrived, arrivals) = flume::unbounded();
    let (release, waiting): (Vec<_>, Vec<_>) = (0..cores).map(|_| flume::unbounded()).unzip();
    let barriers =
        waiting.into_iter().map(|release| StartupBarrier { arrived: arrived.clone(), release }).collect();
    (BarrierController { arrivals, release }, barriers)
}

impl BarrierController {
    /// Waits for all cores to arrive, then releases them. Returns the error of a core that failed first.
    pub async fn release_all(&self) -> Result<(), PlainError> {
        for _ in &self.release {
            self.arrivals
                .recv_async()
                .await
                .map_err(|_| "a core exited unexpectedly during startup".to_owned())??;
        }
        for release in &self.release {
            release.send(()).map_err(|_| "a core exited unexpectedly during startup".to_owned())?;
        }
        Ok(())
    }
}

impl StartupBarrier {
    /// Waits for all other cores. Fails if one of them has exited.
    pub(crate) async fn wait(&self, core: usize) -> Result<()> {
        self.arrived.send(Ok(core)).map_err(|_| Error::Closed)?;
        self.release.recv_async().await.map_err(|_| Error::Closed)
    }

    /// Returns a callback that reports this core's failure to the control thread.
    pub fn failure_reporter(&self) -> impl FnOnce(&str) + use<> {
        let arrived = self.arrived.clone();
        move |error| {
            let _ = arrived.send(Err(error.into()));
        }
    }
}

/// A core that has opened its store.
pub struct Core<D: Disk> {
    pub cores: Cores,
    store: Store<D>,
    runtime: Runtime,
    /// Connections transferred from other cores.
    pub connections: flume::Receiver<AcceptedConnection>,
    pub barrier: StartupBarrier,
    /// Receives a message when the store's WAL commit loop has exited.
    commit_ended: flume::Receiver<()>,
    /// Work of a higher layer that runs while the store closes.
    pub(crate) on_close: LocalFuture<()>,
}

/// Runs startup steps 1 and 2. Only core 0 passes `bootstrap`, which holds the meta store and the initial
/// state.
pub(crate) async fn open<D: Disk>(
    runtime: Runtime,
    disk: D,
    setup: CoreSetup,
    bootstrap: Option<(MetaStore, InitialState)>,
    services: Rc<dyn NodeServices>,
) -> Result<Core<D>> {
    let CoreSetup { endpoint, write_timeout, store: store_setup, metadata, barrier, replay_progress } = setup;
    if let Some((_, initial)) = &bootstrap {
        for sender in &metadata.senders {
            let _ = sender.send(initial.clone());
        }
    }
    let InitialState {
        node,
        cluster_meta,
        is_current,
        has_lost_data,
        retained,
        unconfirmed_groups,
        later_shards,
        retained_shards,
    } = metadata.receiver.recv_async().await.map_err(|_| Error::Closed)?;
    let view = View::new(Arc::clone(&cluster_meta));
    let cores = Cores::new(&endpoint, runtime.clone(), view, node.0, write_timeout);
    let mut options = store_options(&cores, &cluster_meta, store_setup, retained.clone());
    let is_last_node = cluster_meta.nodes.len() < 2
        && disk.list("").await?.iter().any(|entry| entry.name == VERSIONS_MARKER);
    cores.set_needs_versions(is_last_node || cluster_meta.nodes.len() > 1);
    options.cluster_node = cores.needs_versions().then_some(node.0);
    if cluster_meta.nodes.len() > 1 {
        cores.admission().require_lease();
        cores.set_cluster_progress(ClusterProgress::at_startup(node));
    }
    if endpoint.core == 0 {
        super::type_resets::load(&cores, &disk).await?;
    }
    options.on_replay = Rc::new(replay_progress.callback_for(endpoint.core));
    let (store, mut foreign_entries) = Store::open(disk.clone(), options).await?;
    if store.replays().iter().any(|wal| !wal.report.corruptions.is_empty()) {
        losses::record_and_report(&cores, &disk, LossCause::CorruptWal).await;
    }
    cores.observe_timestamp(store.max_replayed_hlc());
    if cores.needs_versions() {
        // There may be no peer that knows the time, and the ceiling bounds only this node's promises.
        cores.observe_timestamp(store.stored_until());
    }
    log_replays(&store);
    log_field_corruption(&store);
    let corruption = CorruptionWatch::open(store.clone(), disk.clone(), cores.clone()).await?;

    let (commit_end, commit_ended) = flume::bounded(1);
    let commit_store = store.clone();
    runtime.spawn(Priority::Ingest, async move {
        commit_store.commit_loop().await;
        let _ = commit_end.send(());
    });
    let meta_store = bootstrap.map(|(meta_store, _)| meta_store);
    let server = Rc::new(Server::new(
        store.clone(),
        disk.clone(),
        cores.clone(),
        meta_store.clone(),
        services,
        Rc::clone(&corruption),
    ));
    server.update_replicas(&cluster_meta);
    cores.set_handler(Rc::new(Rc::clone(&server)));
    if let Some(meta_store) = meta_store {
        let record = ShardRecord::start(
            &runtime,
            (store.clone(), disk.clone()),
            Arc::clone(&cluster_meta),
            later_shards,
            retained_shards,
        );
        let follow = follow_metadata(Rc::clone(&server), record, unconfirmed_groups, meta_store.updates());
        runtime.spawn(Priority::Control, follow);
        runtime.spawn(Priority::Control, fence_on_meta_failure(cores.clone(), meta_store.failure()));
    }
    let (connection_sender, connections) = flume::unbounded();
    runtime.spawn(
        Priority::Control,
        run_mailbox_loop(endpoint.receiver, server, runtime.clone(), connection_sender),
    );

    // Once all cores drain their mailboxes, WAL entries can be forwarded between them.
    barrier.wait(endpoint.core).await?;
    while let Some(entries) = foreign_entries.next_part(&store).await? {
        forward_wal_entries(&cores, entries).await?;
    }
    store.release_foreign().await?;
    if is_current {
        remove_dropped_shards(&store, &cluster_meta, node, &retained).await?;
    }
    barrier.wait(endpoint.core).await?;
    cores.raise_recovered_until(if has_lost_data { u64::MAX } else { store.stored_until() });

    runtime.spawn(Priority::Background, run_background_work(store.clone(), runtime.clone()));
    runtime.spawn(Priority::Control, corruption.run());
    runtime.spawn(Priority::Control, propagate_read_only(store.clone(), cores.clone()));
    Ok(Core { cores, store, runtime, connections, barrier, commit_ended, on_close: Box::pin(async {}) })
}

impl<D: Disk> Core<D> {
    /// Shuts the core down (step 4). All writers must have stopped.
    pub async fn close(self, timeout: Duration) -> Result<()> {
        let closing = self.runtime.timeout(timeout, self.store.close(true));
        let (Some(closed), _) = zip(closing, self.runtime.timeout(timeout, self.on_close)).await else {
            // No data is lost. Nothing has stopped the commit loop, so do not wait for it.
            tracing::info!("ran out of time to flush the caches; the next startup will replay the WAL");
            return Ok(());
        };
        let _ = self.runtime.timeout(timeout, self.commit_ended.recv_async()).await;
        closed
    }
}

/// The WAL's rows for the shards in `kept` are saved even if `meta` does not place them on this node.
fn store_options(
    cores: &Cores,
    meta: &ClusterMeta,
    setup: StoreSetup,
    kept: BTreeSet<(ShardGroupId, ShardId)>,
) -> StoreOptions {
    let placements = cores.placements(meta);
    let (this_core, core_count, last_shard) = (cores.this(), cores.count(), ShardId(meta.last_shard_id));
    let shards = meta
        .shards_on(NodeId(cores.node()))
        .filter(|(_, shard, _)| placements.get(&shard.id) == Some(&this_core))
        .map(|(group, shard, _)| ShardRef { shard: shard.id, group: group.id })
        .collect();
    let mut pools = PoolLimits::split(setup.bytes);
    pools.write_bytes = pools.write_bytes.min(setup.cache_bytes_max);
    StoreOptions {
        pools,
        wal_ids_replayed: setup.wal_ids_replayed,
        shards,
        placement: Rc::new(move |shard| match placements.get(&shard.shard) {
            Some(core) if *core == this_core => Placement::Here,
            Some(_) => Placement::Elsewhere,
            // The metadata is too old to know this shard, and its rows were acknowledged, so keep them.
            None if shard.shard > last_shard => Placement::Unknown,
            None if kept.contains(&(shard.group, shard.shard)) => Placement::Unknown,
            None => Placement::Gone,
        }),
        is_type_authority: Rc::new(move |group| type_authority_core(group, core_count) == this_core),
        cache_snapshot_bytes: setup.cache_snapshot_bytes,
        cache_cold_ns: setup.cache_cold_ns,
        full_cold_ns: setup.full_cold_ns,
        wal_segment_bytes: setup.wal_segment_bytes,
        wal_bytes_max: setup.wal_bytes_max,
        commit_pacer: Some(Rc::new(ClusterPacer {
            runtime: cores.runtime().clone(),
            view: cores.view().clone(),
        })),
        file_format: meta.file_format(),
        cold_codec: setup.cold_codec,
        scrub_interval_ns: setup.scrub_interval_ns,
        files_open_max: setup.files_open_max,
        ..StoreOptions::new(setup.wal_id, setup.bytes)
    }
}

async fn forward_wal_entries(cores: &Cores, foreign_entries: Vec<ForeignEntry>) -> Result<()> {
    let placements = cores.placements(&cores.view().current());
    let mut by_core: Vec<Vec<ForeignEntry>> = (0..cores.count()).map(|_| Vec::new()).collect();
    for entry in foreign_entries {
        // If the metadata does not know the shard yet, any core can hold its rows, provided all choose the
        // same one.
        let fallback = || (entry.shard.shard.0 % cores.count() as u64) as usize;
        let core = placements.get(&entry.shard.shard).copied().unwrap_or_else(fallback);
        by_core[core].push(entry);
    }
    for (core, entries) in by_core.into_iter().enumerate() {
        if !entries.is_empty() {
            tracing::info!(
                core,
                entries = entries.len(),
                "forwarding WAL entries to the core that owns their shards"
            );
            cores.execute(core, CoreRequest::AdoptWalEntries(entries)).await?;
        }
    }
    Ok(())
}

/// Removes the remains of shards that were dropped or that `node` no longer owns.
async fn remove_dropped_shards<D: Disk>(
    store: &Store<D>,
    meta: &ClusterMeta,
    node: NodeId,
    retained: &BTreeSet<(ShardGroupId, ShardId)>,
) -> Result<()> {
    if meta.databases.is_empty() || meta.node(node).is_none() {
        if store.has_data().await? {
            tracing::error!(
                "found data on disk, but the cluster metadata has no databases or does not list \
                 this node; keeping all data"
            );
        }
        return Ok(());
    }
    let mut live = LiveShards {
        last_group: ShardGroupId(meta.last_shard_group_id),
        last_shard: ShardId(meta.last_shard_id),
        ..LiveShards::default()
    };
    for (group, shard, _) in meta.shards_on(node) {
        live.groups.entry(group.id).or_default().push(shard.id);
    }
    for (group, shard) in retained {
        live.groups.entry(*group).or_default().push(*shard);
    }
    let swept = store.sweep(&live).await?;
    for directory in swept.removed {
        tracing::info!(directory, "removed the remains of a dropped shard");
    }
    for directory in swept.foreign {
        log_file_cleanup_problem(FileCleanupProblem::ForeignFiles { directory });
    }
    for error in swept.failed {
        tracing::warn!(%error, "failed to remove a dropped shard; the next startup tries again");
    }
    for directory in swept.unknown {
        tracing::error!(
            directory,
            "directory is not in the cluster metadata and was kept; check whether the metadata is outdated"
        );
    }
    Ok(())
}

/// Logs the result of WAL replay. Each corruption gets its own line, because it means that acknowledged
/// writes were lost.
fn log_replays<D: Disk>(store: &Store<D>) {
    for ReplayedWal { wal_id, report } in store.replays() {
        let ReplayReport { corruptions, corruptions_unlisted, torn_tail, records, segments } = report;
        tracing::info!(wal_id, records, segments, "replayed WAL");
        if let Some((file, offset)) = torn_tail {
            tracing::info!(
                file,
                offset,
                "the last WAL record is incomplete; this write was in progress when the server \
                 stopped and was not acknowledged"
            );
        }
        for Corruption { file, offset, sequences, reason } in corruptions {
            let lost = sequences.end.saturating_sub(sequences.start);
            tracing::error!(file, offset, reason, lost, "WAL is corrupt; acknowledged writes were lost");
        }
        if corruptions_unlisted > 0 {
            tracing::error!(wal_id, corruptions_unlisted, "WAL has more corrupt regions than were logged");
        }
    }
}
