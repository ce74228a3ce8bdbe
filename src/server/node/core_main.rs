//! The main task of each core: startup, serving and shutdown.

use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use tidemark_config::Config;
use tidemark_engine::disk::reserve::Reserves;
use tidemark_engine::disk::system::SystemDisk;
use tidemark_meta::MetaStore;
use tidemark_net::budget::Budget;
use tidemark_net::socket::system::{SocketConnector, SocketListener};
use tidemark_runtime::{ErrorContext, PlainError, Priority, Runtime};

use super::bootstrap::join::NodeDescriptor;
use super::bootstrap::open::{Disks, StartedCore, start};
use super::control::{ControlCommand, Event};
use super::process::recent_logs::RecentWarnings;
use super::registry::ServiceRegistry;
use super::rpc_dispatch::{MetaRpcChannel, RpcDispatcher};
use super::services::{Services, attach_to_cluster};
use super::shutdown::{self, LATE_RANGES_TIMEOUT, RESIGN_TIMEOUT};
use super::sockets::Sockets;
use super::tls::certificates::{ActiveCertificates, Certificates};
use super::{accept, inputs, rpc_listener, waiting};
use crate::cluster::health::event_log;
use crate::cluster::replication::remote_write::ReplicaService;
use crate::cluster::{Handshaker, RpcAuth};
use crate::cores::memory::MemoryShares;
use crate::cores::start::CoreSetup;
use crate::http::log_queue::LogQueue;
use crate::http::{AccessLog, Http, SpillDirectory};
use crate::input::shutdown::Shutdown;
use crate::service::continuous_query;
use crate::service::subscriber::Subscriber;
use crate::service::subscriber::durable::DurableSubscriptions;

/// A core's startup state, which is moved to its thread.
pub(crate) struct CoreMain {
    pub config: Config,
    pub setup: CoreSetup,
    pub data_dir: PathBuf,
    pub meta_dir: PathBuf,
    pub reserves: Reserves,
    /// The hinted handoff directory.
    pub hints_dir: PathBuf,
    pub memory: MemoryShares,
    /// This core's descriptors for connections.
    pub sockets_max: u64,
    pub sockets: Sockets,
    pub certificates: Certificates,
    /// TLS configuration for `https://` subscriptions.
    pub subscriber_tls: Option<Arc<rustls::ClientConfig>>,
    /// The disk space for each queue of a durable subscription.
    pub queue_limit_bytes: u64,
    pub rpc_auth: RpcAuth,
    pub meta_rpc_channel: MetaRpcChannel,
    pub descriptor: NodeDescriptor,
    pub access_log: Option<LogQueue>,
    pub recent_warnings: RecentWarnings,
    pub events: flume::Sender<Event>,
    pub commands: flume::Receiver<ControlCommand>,
}

impl CoreMain {
    pub(crate) async fn run(self, runtime: Runtime) {
        let (events, report_failure) = (self.events.clone(), self.setup.barrier.failure_reporter());
        let core = self.setup.endpoint.core();
        if let Err(error) = self.try_run(runtime).await {
            let error = format!("core {core}: {error}");
            report_failure(&error);
            let _ = events.send(Event::Failed(error.into()));
        }
    }

    async fn try_run(self, runtime: Runtime) -> Result<(), PlainError> {
        let registry =
            Rc::new(ServiceRegistry { recent_warnings: self.recent_warnings, ..ServiceRegistry::default() });
        let Sockets { http: http_socket, unix, rpc: rpc_socket, inputs: input_sockets, early_datagrams } =
            self.sockets;
        let (request_bytes, monitors_peers) = (self.memory.rpc_requests, self.setup.endpoint.core() == 0);
        let dispatcher = RpcDispatcher::new(&self.meta_rpc_channel);
        let listener = rpc_socket.map(SocketListener::tcp).transpose();
        let listener = listener.context("failed to listen for RPC connections")?;
        let handshaker = Handshaker::new(runtime.clone(), Rc::new(SocketConnector), self.rpc_auth);
        let (peers, rpc_server) = rpc_listener::start(
            handshaker.clone(),
            listener,
            request_bytes,
            monitors_peers,
            Rc::clone(&dispatcher),
        );
        let meta_requests = self.meta_rpc_channel.1;
        let events = self.events.clone();
        let on_removed = Rc::new(move |reason: String| _ = events.send(Event::Failed(reason.into())));
        let bootstrap_peers = monitors_peers.then(|| {
            rpc_listener::bootstrap_peers(&runtime, &peers, &self.config.join, meta_requests, on_removed)
        });
        let _ = registry.rpc_pool.set(rpc_server.memory.clone());
        let _ = registry.peers.set(peers.clone());
        let data_disk = SystemDisk::with_reserves(&self.data_dir, self.reserves.clone());
        let disks = Disks {
            data: data_disk.clone(),
            meta: SystemDisk::with_reserves(&self.meta_dir, self.reserves.clone()),
        };
        let waiting = waiting::serve(
            runtime.clone(),
            &self.config,
            http_socket.as_ref(),
            ActiveCertificates::new(self.certificates.clone()).http(),
            self.descriptor.tcp_address.clone(),
            bootstrap_peers.as_ref().map(|peers| Rc::clone(&peers.waiting_for)),
        );
        let started =
            start(&runtime, disks, self.setup, &self.descriptor, bootstrap_peers, Rc::clone(&registry) as _);
        let StartedCore { core, meta } = futures_lite::future::or(started, waiting).await?;

        let access_log = self.access_log.map(|lines| AccessLog::new(lines, &self.config.http));
        let config = Rc::new(self.config);
        let budget = Budget::new(self.memory.connections, self.sockets_max);
        rpc_server.charge_to(&budget);
        let services = Rc::new(Services::new(core.cores.clone(), config, budget));
        let spills = SpillDirectory::new(data_disk.clone(), core.cores.this());
        let http = Rc::new(Http::new(services.http_dependencies(), access_log, spills));
        let _ = registry.services.set(Rc::clone(&services));
        let _ = registry.http.set(Rc::clone(&http));
        registry.update_peers();

        let Services { cores, config, executor, writer, connections, .. } = &*services;
        let hints_disk = SystemDisk::with_reserves(&self.hints_dir, self.reserves);
        let hints = attach_to_cluster(
            cores,
            executor,
            writer.backend(),
            config,
            peers.clone(),
            hints_disk,
            meta.clone(),
        );
        let hints = hints.await.map_err(PlainError::new)?;
        let replica = ReplicaService::new(cores.clone(), Rc::new(peers));
        dispatcher.enable_data_rpcs(cores.clone(), replica, executor.clone());
        let settings = services.subscriber_settings(self.subscriber_tls);
        if let Some(settings) = settings.clone() {
            let _ = registry.subscriber.set(services.start_subscriber(settings));
        }
        let durable =
            DurableSubscriptions::start(cores.clone(), data_disk.clone(), self.queue_limit_bytes, settings);
        let _ = registry.durable_subscriptions.set(Rc::clone(&durable));
        if cores.this() == 0 {
            let pending = Rc::clone(&registry.pending_rejects);
            if let Some(rejects) = services.open_rejects(data_disk.clone(), pending).await {
                let _ = registry.rejects.set(rejects);
            }
        }

        early_datagrams.discard(cores, input_sockets.iter(), &registry.listeners.errors).await;
        let certificates = ActiveCertificates::new(self.certificates);
        let handed_over = core.connections.clone();
        let accepting =
            accept::start_listening(&services, &http, handed_over, http_socket, unix, &certificates)?;
        let input_shutdown = Shutdown::new(runtime.clone());
        let (shutdown, listeners) = (&input_shutdown, &registry.listeners);
        let context =
            inputs::Context { services: &services, certificates: &certificates, shutdown, listeners };
        inputs::start(context, input_sockets)?;
        if cores.this() == 0 {
            start_node_tasks(&services, &registry, data_disk, meta.clone());
        }
        let _ = self.events.send(Event::Serving);

        // Any other command is `Drain` and starts the shutdown. So does a closed channel, which means that
        // the control thread has exited.
        loop {
            match self.commands.recv_async().await {
                Ok(ControlCommand::ReloadCertificates(reloaded)) => certificates.replace(reloaded),
                Ok(ControlCommand::ReloadNodeTls(reloaded)) => handshaker.replace_tls(reloaded),
                Ok(ControlCommand::FailReadiness) => {
                    cores.set_stopping();
                    connections.disable_keep_alive();
                }
                _ => break,
            }
        }
        let stopping_since_ns = runtime.monotonic_ns();
        shutdown::drain(&services, accepting, &input_shutdown, registry.subscriber.get()).await;
        let _ = self.events.send(Event::Drained);

        // A write on any core may need Raft to create a shard group, so this waits until all have drained.
        let _ = self.commands.recv_async().await;
        if let Some(meta) = &meta
            && runtime.timeout(RESIGN_TIMEOUT, resign(&runtime, &registry, meta)).await.is_none()
        {
            tracing::warn!("timed out transferring the leadership; the other nodes will elect a leader");
        }
        let _ = self.events.send(Event::Resigned);

        // Raft messages may arrive on any core, so all serve RPCs until core 0 has resigned.
        let _ = self.commands.recv_async().await;
        shutdown::stop_rpc(&runtime, &rpc_server).await;
        let _ = self.events.send(Event::RpcStopped);

        let _ = self.commands.recv_async().await;
        registry.subscriber.get().into_iter().for_each(Subscriber::report_unsent);
        let elapsed = Duration::from_nanos(runtime.monotonic_ns() - stopping_since_ns);
        if let Err(error) = core.close(shutdown::flush_timeout(elapsed)).await {
            tracing::warn!(%error, "failed to close the store cleanly; the next startup will replay the WAL");
        }
        durable.close().await;
        hints.close().await.map_err(PlainError::new)?;
        if let Some(rejects) = registry.rejects.get() {
            rejects.close(cores.now().possible.earliest).await.map_err(PlainError::new)?;
        }
        if let Some(meta) = meta {
            meta.close().await.map_err(PlainError::new)?;
        }
        let _ = self.events.send(Event::Closed);
        Ok(())
    }
}

/// Starts the background tasks that run once per node, on core 0.
fn start_node_tasks(
    services: &Services,
    registry: &ServiceRegistry,
    disk: SystemDisk,
    meta: Option<MetaStore>,
) {
    services.start_periodic_tasks();
    let history = Rc::clone(&registry.history).run(services.cores.clone(), disk);
    services.cores.runtime().spawn(Priority::Control, history);
    if let Some(meta) = meta.clone() {
        services.cores.runtime().spawn(Priority::Control, event_log::run(services.cores.clone(), meta));
    }
    if let Some(requests) = meta.and_then(|meta| services.start_continuous_queries(meta)) {
        let _ = registry.continuous_queries.set(requests);
    }
}

/// Persists the time ranges of this node's late points, so that their windows are recomputed after a restart,
/// and transfers the leadership. Does nothing except on the leader.
async fn resign(runtime: &Runtime, registry: &ServiceRegistry, meta: &MetaStore) {
    if let Some(service) = registry.continuous_queries.get() {
        let (sender, done) = flume::bounded(1);
        let persist = async {
            let _ = service.send_async(continuous_query::Request::PersistLateRanges(sender)).await;
            let _ = done.recv_async().await;
        };
        if runtime.timeout(LATE_RANGES_TIMEOUT, persist).await.is_none() {
            tracing::warn!("timed out saving late ranges; continuous queries may miss the last late points");
        }
    }
    meta.resign().await;
}
