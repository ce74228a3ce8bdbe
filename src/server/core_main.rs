//! The main task of each core: startup, serving and shutdown.

use std::cell::{Cell, OnceCell};
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_lite::future::or;
use tidemark_config::Config;
use tidemark_engine::disk::uring::UringDisk;
use tidemark_engine::model::{DatabaseId, NodeId, ShardRef};
use tidemark_meta::MetaStore;
use tidemark_net::socket::draining::Draining;
use tidemark_net::socket::tls::Tls;
use tidemark_net::socket::uring::{Accepted, SocketConnector, SocketListener};
use tidemark_net::socket::{BoxStream, Listener, Peer, Stream};
use tidemark_query::Reject;
use tidemark_runtime::{LocalFuture, Priority, Runtime};

use super::bootstrap::join::NodeDescriptor;
use super::bootstrap::open::{Disks, Started, start};
use super::process::recent_logs::RecentWarnings;
use super::rpc_dispatch::{MetaRpcChannel, RpcDispatcher};
use super::tls::certificates::{ActiveCertificates, Certificates};
use super::{inputs, rpc_listener};
use crate::cluster::replication::remote_write::ReplicaService;
use crate::cluster::{Handshaker, Nodes, Peers, RpcAuth};
use crate::cores::serve::NodeServices;
use crate::cores::start::{Core, CoreSetup};
use crate::cores::{
    CoreStats, Cores, GapClocks, KillOutcome, LateMark, LateWatch, NodeHistory, QueryInfo, SenderCount,
    StatementStats, TaggedStats,
};
use crate::http::{AccessLog, Http};
use crate::service::continuous_query::{self, RunRequest};
use crate::service::rejects::{RejectBuffer, RejectStore};
use crate::service::subscriber::{self, Subscriber};
use crate::service::{monitor, precreate, retention};
use crate::stats::history::History;

/// How long shutdown waits for in-flight requests.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);

/// RPC requests get their own memory budget: the HTTP body budget divided by this number.
const RPC_MEMORY_DIVISOR: u64 = 2;

/// How long a store may spend flushing its caches at shutdown.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(15);

/// Interval between idle checks while any connection is active.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Capacity of the queue of manual continuous query runs. Senders wait when it is full.
const RUN_REQUESTS_MAX: usize = 16;

/// Time limit for a client's TLS handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// Delay after a failed accept, since the process may be out of file descriptors.
const ACCEPT_RETRY: Duration = Duration::from_millis(100);

/// A core's report to the control thread.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    Serving,
    Finished,
    Closed,
    Failed(String),
}

/// A command from the control thread to a core.
#[derive(Clone)]
pub enum ControlCommand {
    /// Use these certificates for new connections.
    ReloadCertificates(Certificates),
    /// Stop accepting requests and finish those in flight.
    Finish,
    /// Close the store.
    Close,
}

/// A core's sockets, bound but not yet listening.
#[derive(Default)]
pub struct Sockets {
    pub http: Option<OwnedFd>,
    pub unix: Option<OwnedFd>,
    /// The RPC socket.
    pub nodes: Option<OwnedFd>,
    pub inputs: inputs::InputSockets,
}

/// A core's startup state, which is moved to its thread.
pub struct CoreMain {
    pub config: Config,
    pub setup: CoreSetup,
    pub data_dir: PathBuf,
    pub meta_dir: PathBuf,
    /// The hinted handoff directory.
    pub hints_dir: PathBuf,
    pub body_bytes: u64,
    pub sockets: Sockets,
    pub certificates: Certificates,
    /// TLS configuration for `https://` subscriptions.
    pub subscriber_tls: Option<Arc<rustls::ClientConfig>>,
    pub access: RpcAuth,
    pub meta_rpc_channel: MetaRpcChannel,
    pub descriptor: NodeDescriptor,
    pub access_log: Option<flume::Sender<String>>,
    pub recent: RecentWarnings,
    pub events: flume::Sender<Event>,
    pub commands: flume::Receiver<ControlCommand>,
}

impl CoreMain {
    pub async fn run(self, runtime: Runtime) {
        let (events, failed) = (self.events.clone(), self.setup.barrier.failure_reporter());
        let core = self.setup.endpoint.core();
        if let Err(error) = self.try_run(runtime).await {
            let error = format!("core {core}: {error}");
            failed(&error);
            let _ = events.send(Event::Failed(error));
        }
    }

    async fn try_run(self, runtime: Runtime) -> Result<(), String> {
        let error_text = |error: tidemark_engine::Error| error.to_string();
        let core_services = Rc::new(CoreServices { recent: self.recent, ..CoreServices::default() });
        let Sockets { http: http_socket, unix, nodes: node_socket, inputs: input_sockets } = self.sockets;
        let (request_bytes, monitors_peers) =
            (self.body_bytes / RPC_MEMORY_DIVISOR, self.setup.endpoint.core() == 0);
        let calls = RpcDispatcher::new(&self.meta_rpc_channel);
        let listener = node_socket.map(SocketListener::tcp).transpose();
        let listener = listener.map_err(|error| format!("cannot listen: {error}"))?;
        let handshaker = Handshaker::new(runtime.clone(), Rc::new(SocketConnector), self.access);
        let (peers, node_server) =
            rpc_listener::start(handshaker, listener, request_bytes, monitors_peers, Rc::clone(&calls));
        let meta_requests = self.meta_rpc_channel.1;
        let events = self.events.clone();
        let on_removed = Rc::new(move |reason| _ = events.send(Event::Failed(reason)));
        let bootstrap_peers = monitors_peers.then(|| {
            rpc_listener::bootstrap_peers(&runtime, &peers, &self.config.join, meta_requests, on_removed)
        });
        let _ = core_services.peers.set(peers.clone());
        let disks = Disks { data: UringDisk::new(&self.data_dir), meta: UringDisk::new(&self.meta_dir) };
        let services = Rc::clone(&core_services) as _;
        let Started { core, meta } =
            start(&runtime, disks, self.setup, &self.descriptor, bootstrap_peers, services).await?;

        let access_log = self.access_log.map(|lines| AccessLog::new(lines, &self.config.http));
        let config = Rc::new(self.config);
        let serving = Rc::new(Http::new(
            core.cores.clone(),
            Rc::clone(&config),
            self.body_bytes,
            core.query_bytes(),
            access_log,
        ));
        let _ = core_services.http.set(Rc::clone(&serving));
        core_services.update_peers();
        let (executor, owners) = (&serving.executor, serving.writer.backend());
        let hints_disk = UringDisk::new(&self.hints_dir);
        let hints = rpc_listener::attach_to_cluster(
            &core.cores,
            executor,
            owners,
            &config,
            peers.clone(),
            hints_disk,
            meta.clone(),
        )
        .await;
        let hints = hints.map_err(error_text)?;
        let writes =
            ReplicaService::new(core.cores.clone(), Rc::new(peers)).with_gap_recorder(hints.gap_recorder());
        calls.enable_data_rpcs(core.cores.clone(), writes, serving.executor.clone());
        core_services.start_subscriber(&serving, &config, self.subscriber_tls);
        if core.cores.this() == 0 {
            core_services.open_rejects(UringDisk::new(&self.data_dir), &core.cores).await;
        }
        let active_certificates = ActiveCertificates::new(self.certificates);
        let stop = start_listening(&core, &serving, http_socket, unix, &active_certificates)?;
        inputs::start(
            &serving,
            &config,
            input_sockets,
            &active_certificates,
            &stop,
            &core_services.listeners,
        )?;
        if core.cores.this() == 0 {
            start_services(&serving, &config);
            let history =
                Rc::clone(&core_services.history).run(core.cores.clone(), UringDisk::new(&self.data_dir));
            runtime.spawn(Priority::Control, history);
            if let Some(meta) = &meta {
                core_services.start_continuous_queries(&serving, &config, meta.clone());
            }
        }
        let _ = self.events.send(Event::Serving);

        // Also shut down if the control thread has exited.
        while let Ok(ControlCommand::ReloadCertificates(certificates)) = self.commands.recv_async().await {
            active_certificates.replace(certificates);
        }
        drop(stop.0);
        serving.executor.tracker().cancel_all();
        serving.connections.finish();
        node_server.finish();
        let finished = async {
            while serving.connections.open_count() > 0 {
                runtime.sleep(Duration::from_millis(5)).await;
            }
        };
        if runtime.timeout(DRAIN_TIMEOUT, finished).await.is_none() {
            tracing::warn!(
                open = serving.connections.open_count(),
                "timed out waiting for connections to close"
            );
        }
        let _ = self.events.send(Event::Finished);

        let _ = self.commands.recv_async().await;
        if let Err(error) = core.close(CLOSE_TIMEOUT).await {
            tracing::warn!(%error, "failed to close the store cleanly; the next startup will replay the WAL");
        }
        hints.close().await.map_err(error_text)?;
        if let Some(rejects) = core_services.rejects.get() {
            rejects.close(runtime.wall_ns()).await.map_err(error_text)?;
        }
        if let Some(meta) = meta {
            meta.close().await.map_err(error_text)?;
        }
        let _ = self.events.send(Event::Closed);
        Ok(())
    }
}

/// The services that other cores can call on this core. Most are set only after its store is open.
#[derive(Default)]
struct CoreServices {
    http: OnceCell<Rc<Http>>,
    /// The other nodes.
    peers: OnceCell<Peers>,
    /// Set on core 0 if continuous queries are enabled.
    continuous_queries: OnceCell<flume::Sender<RunRequest>>,
    subscriber: OnceCell<Subscriber>,
    listeners: inputs::ListenerStats,
    /// Used only on core 0.
    history: Rc<History>,
    /// Rejected lines waiting to be stored. Used only on core 0.
    pending_rejects: Rc<RejectBuffer>,
    rejects: OnceCell<Rc<RejectStore<UringDisk>>>,
    recent: RecentWarnings,
}

impl CoreServices {
    /// Updates the peer list from the cluster metadata.
    fn update_peers(&self) {
        if let (Some(peers), Some(http)) = (self.peers.get(), self.http.get()) {
            peers.update_membership(NodeId(http.cores.node()), &http.cores.view().current());
        }
    }

    /// Opens the store of rejected lines. On failure, the node runs without it.
    async fn open_rejects(&self, disk: UringDisk, cores: &Cores) {
        let runtime = cores.runtime();
        match RejectStore::open(disk, Rc::clone(&self.pending_rejects), cores.view().clone())
            .await
            .map(Rc::new)
        {
            Ok(rejects) => {
                runtime.spawn(Priority::Control, Rc::clone(&rejects).run(runtime.clone()));
                let _ = self.rejects.set(rejects);
            }
            Err(error) => {
                tracing::warn!(%error, "failed to open the store of rejected lines; not recording them")
            }
        }
    }

    fn start_subscriber(&self, http: &Rc<Http>, config: &Config, tls: Option<Arc<rustls::ClientConfig>>) {
        let section = &config.subscriber;
        if !section.enabled {
            return;
        }
        let share = |total: u64| (total as usize).div_ceil(http.cores.count()).max(1);
        let settings = subscriber::Settings {
            timeout: section.http_timeout.std(),
            concurrency: share(section.write_concurrency),
            queue_capacity: share(section.write_buffer_size),
            connector: Rc::new(SocketConnector),
            tls,
        };
        let subscriber = Subscriber::new(http.cores.clone(), Rc::clone(&http.writer), settings);
        subscriber.sync_with_metadata(&http.cores.view().current());
        let _ = self.subscriber.set(subscriber);
    }

    /// Runs continuous queries while this node is the leader, so that each interval is computed once.
    fn start_continuous_queries(&self, http: &Rc<Http>, config: &Config, meta: MetaStore) {
        let section = &config.continuous_queries;
        if !section.enabled {
            return;
        }
        let statistics = section.query_stats_enabled && config.monitor.store_enabled;
        let settings = continuous_query::Settings {
            run_interval: section.run_interval.std(),
            log_enabled: section.log_enabled,
            statistics_database: statistics.then(|| config.monitor.store_database.clone()),
        };
        let (sender, requests) = flume::bounded(RUN_REQUESTS_MAX);
        let _ = self.continuous_queries.set(sender);
        let (http, runtime) = (Rc::clone(http), http.cores.runtime().clone());
        let this = NodeId(http.cores.node());
        let wait_for_leadership = move |is_leader: bool| {
            let (meta, runtime) = (meta.clone(), runtime.clone());
            async move {
                while (meta.leader_node(this) == Some(this)) != is_leader {
                    runtime.housekeeping_tick().await;
                }
            }
        };
        http.cores.runtime().clone().spawn(Priority::Control, async move {
            loop {
                or(wait_for_leadership(true), continuous_query::reject_requests(requests.clone())).await;
                let (cores, executor) = (http.cores.clone(), http.executor.clone());
                let writer = Rc::clone(&http.writer);
                // Progress is stored in the cluster metadata, so a new leader can resume.
                let service = continuous_query::Service::new(cores, executor, writer, settings.clone());
                or(wait_for_leadership(false), service.run(requests.clone())).await;
            }
        });
    }
}

impl NodeServices for CoreServices {
    fn fill_stats(&self, stats: &mut CoreStats) {
        if let Some(http) = self.http.get() {
            stats.net = http.connections.stats();
            stats.body_pool_used = http.bodies.used();
            stats.body_pool_limit = http.bodies.limit();
            http.writer.backend().add_hint_counters(&mut stats.counters);
        }
    }

    fn queries(&self) -> Vec<QueryInfo> {
        self.http
            .get()
            .map_or_else(Vec::new, |http| http.executor.tracker().list(http.cores.runtime().monotonic_ns()))
    }

    fn exchange_late(&self, watches: Vec<LateWatch>) -> Vec<LateMark> {
        self.http.get().map_or_else(Vec::new, |http| http.writer.late.exchange(watches))
    }

    fn run_continuous_queries(
        &self,
        database: String,
        name: String,
        time: i64,
    ) -> LocalFuture<Result<(), String>> {
        let service = self.continuous_queries.get().cloned();
        Box::pin(async move {
            let off = || "continuous queries are not running on this node".to_owned();
            let (done, ran) = flume::bounded(1);
            let request = RunRequest { database, name, time, done };
            service.ok_or_else(off)?.send_async(request).await.map_err(|_| off())?;
            ran.recv_async().await.map_err(|_| off())?
        })
    }

    fn oldest_hints(&self) -> Option<Vec<(NodeId, u64)>> {
        self.http.get()?.writer.backend().oldest_hints()
    }

    fn gaps(&self) -> GapClocks {
        self.http.get().map_or_else(GapClocks::default, |http| http.writer.backend().gaps())
    }

    fn hint_other_owners(
        &self,
        writes: Vec<(ShardRef, Vec<u8>)>,
    ) -> LocalFuture<tidemark_engine::Result<()>> {
        let writer = self.http.get().map(|http| Rc::clone(&http.writer));
        Box::pin(async move {
            let writer = writer.ok_or(tidemark_engine::Error::Closed)?;
            writer.backend().hint_other_owners(&writes).await
        })
    }

    fn count_senders(&self, begin: bool) -> Vec<SenderCount> {
        self.http.get().map_or_else(Vec::new, |http| http.requests.count(begin))
    }

    fn tagged_stats(&self) -> Vec<TaggedStats> {
        let mut all = self.listeners.statistics();
        all.extend(self.subscriber.get().into_iter().flat_map(Subscriber::statistics));
        all.extend(self.http.get().into_iter().flat_map(|http| http.writer.backend().statistics()));
        all
    }

    fn statement_stats(&self) -> Vec<StatementStats> {
        self.http.get().map_or_else(Vec::new, |http| http.executor.statistics())
    }

    fn history(&self, since_ms: i64) -> NodeHistory {
        NodeHistory { samples: self.history.since(since_ms), warnings: self.recent.list() }
    }

    fn watch_rejects(&self, database: &str) {
        if let Some(http) = self.http.get() {
            http.watch_rejects(database);
        }
    }

    fn store_rejects(&self, rejects: Vec<(DatabaseId, Reject)>) {
        self.pending_rejects.add(rejects);
    }

    fn rejects(&self, database: String) -> LocalFuture<tidemark_engine::Result<Vec<Reject>>> {
        let store = self.rejects.get().cloned().zip(self.http.get().cloned());
        Box::pin(async move {
            match store {
                Some((store, http)) => store.list(&database, http.cores.runtime().wall_ns()).await,
                None => Ok(Vec::new()),
            }
        })
    }

    fn metadata_changed(&self) {
        self.update_peers();
        let Some(http) = self.http.get() else { return };
        http.executor.meta_changed();
        if let Some(subscriber) = self.subscriber.get() {
            subscriber.sync_with_metadata(&http.cores.view().current());
        }
    }

    fn kill_query(&self, id: u64) -> KillOutcome {
        self.http.get().map_or(KillOutcome::Unknown, |http| http.executor.tracker().kill(id))
    }
}

/// Starts the node's periodic services. They run on core 0 until it stops.
fn start_services(http: &Rc<Http>, config: &Rc<Config>) {
    let cores = &http.cores;
    let runtime = cores.runtime();
    if config.retention.enabled {
        runtime
            .spawn(Priority::Control, retention::run(cores.clone(), config.retention.check_interval.std()));
    }
    if config.shard_precreation.enabled {
        let precreation = &config.shard_precreation;
        let (interval, advance) = (precreation.check_interval.std(), precreation.advance_period.std());
        let owners = http.writer.backend().clone();
        runtime.spawn(
            Priority::Control,
            precreate::run(cores.clone(), owners, interval, advance, config.engine.slices),
        );
    }
    if config.monitor.store_enabled {
        let stored = monitor::run(cores.clone(), Rc::clone(&http.writer), Rc::clone(config));
        runtime.spawn(Priority::Control, stored);
    }
}

/// The shutdown signal for listeners. Dropping the sender triggers it.
pub struct Stop(flume::Sender<()>, flume::Receiver<()>);

impl Stop {
    /// Waits for shutdown.
    pub fn wait(&self) -> impl Future<Output = ()> + use<> {
        let stopped = self.1.clone();
        async move {
            let _ = stopped.recv_async().await;
        }
    }
}

/// Starts accepting HTTP connections.
fn start_listening(
    core: &Core<UringDisk>,
    http: &Rc<Http>,
    tcp: Option<OwnedFd>,
    unix: Option<OwnedFd>,
    certificates: &ActiveCertificates,
) -> Result<Stop, String> {
    let (stop, stopped) = flume::bounded::<()>(0);
    let runtime = core.cores.runtime().clone();
    let tcp = tcp.map(SocketListener::tcp);
    let unix = unix.map(SocketListener::unix);
    for listener in [tcp, unix].into_iter().flatten() {
        let listener = listener.map_err(|error| format!("cannot listen: {error}"))?;
        let (http, stopped, certificates) = (Rc::clone(http), stopped.clone(), certificates.clone());
        runtime.spawn(Priority::Ingest, async move {
            let stop = async {
                let _ = stopped.recv_async().await;
            };
            futures_lite::future::or(accept(&listener, &http, &certificates), stop).await;
        });
    }
    // Connections that other cores accepted for this one.
    let (handed, serving, certificates) = (core.connections.clone(), Rc::clone(http), certificates.clone());
    runtime.spawn(Priority::Ingest, async move {
        while let Ok(accepted) = handed.recv_async().await {
            serve(&serving, accepted, &certificates);
        }
    });
    let (ticking, cores) = (http.connections.clone(), core.cores.clone());
    runtime.spawn(Priority::Control, async move {
        let mut idle = 0;
        loop {
            match ticking.open_count() == idle {
                true => cores.runtime().housekeeping_tick().await,
                false => cores.runtime().sleep(IDLE_CHECK_INTERVAL).await,
            }
            idle = ticking.tick();
            cores.idle_connections().set(cores.this(), idle as u64);
        }
    });
    Ok(Stop(stop, stopped))
}

/// Accepts connections forever and assigns each to the core with the fewest active connections.
async fn accept(listener: &SocketListener, http: &Rc<Http>, certificates: &ActiveCertificates) {
    let cores = &http.cores;
    let limit = http.config.http.max_connection_limit;
    loop {
        let accepted = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::warn!(%error, "accept failed");
                cores.runtime().sleep(ACCEPT_RETRY).await;
                continue;
            }
        };
        if limit > 0 && cores.connections().sum() >= limit {
            drop(accepted);
            continue;
        }
        let target = least_loaded(cores);
        cores.connections().add(target, 1);
        if target == cores.this() {
            serve(http, accepted, certificates);
        } else {
            cores.hand_over(target, accepted);
        }
    }
}

fn least_loaded(cores: &Cores) -> usize {
    let load = |core| {
        let open = cores.connections().get(core);
        (open.saturating_sub(cores.idle_connections().get(core)), open)
    };
    choose_core(cores.count(), cores.this(), load)
}

/// Returns the least loaded core, preferring `this` on a tie.
fn choose_core(cores: usize, this: usize, load: impl Fn(usize) -> (u64, u64)) -> usize {
    (0..cores).min_by_key(|&core| (load(core), core != this)).unwrap_or(this)
}

/// Serves a connection that is already counted for this core.
fn serve(http: &Rc<Http>, accepted: Accepted, certificates: &ActiveCertificates) {
    let (http, tls) = (Rc::clone(http), certificates.http());
    let runtime = http.cores.runtime().clone();
    let priority = Rc::new(Cell::new(Priority::Ingest));
    runtime.spawn_with_dynamic_priority(Rc::clone(&priority), async move {
        let opened = open(accepted, tls, http.cores.runtime()).await;
        match opened {
            Ok(stream) => http.serve(stream, &priority).await,
            Err(error) => tracing::debug!(%error, "failed to set up a connection"),
        }
        http.cores.connections().add(http.cores.this(), -1);
    });
}

/// Opens the stream of an accepted connection, performing the TLS handshake if configured. Data that the peer
/// sent stays readable after it closes its socket.
pub async fn open(
    accepted: Accepted,
    tls: Option<Arc<rustls::ServerConfig>>,
    runtime: &Runtime,
) -> std::io::Result<BoxStream> {
    let stream: BoxStream = Box::new(Draining::new(accepted.open()?));
    match (stream, tls) {
        // Unix sockets do not use TLS.
        (stream, Some(config)) if stream.peer() != Peer::Unix => {
            let handshake = runtime.timeout(HANDSHAKE_TIMEOUT, Tls::accept(stream, config)).await;
            let timed_out = || Err(std::io::Error::from(std::io::ErrorKind::TimedOut));
            handshake.unwrap_or_else(timed_out).map(|stream| Box::new(stream) as BoxStream)
        }
        (stream, _) => Ok(stream),
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn new_connection_goes_to_core_with_fewest_active() {
        // Each core's load is (active connections, open connections).
        let choose = |this, load: [(u64, u64); 2]| super::choose_core(2, this, |core| load[core]);
        assert_eq!(choose(1, [(0, 3), (1, 1)]), 0);
        assert_eq!(choose(1, [(2, 2), (1, 9)]), 1);
        assert_eq!(choose(0, [(1, 3), (1, 2)]), 1, "open connections break ties");
        assert_eq!((choose(0, [(1, 1), (1, 1)]), choose(1, [(1, 1), (1, 1)])), (0, 1));
    }
}
