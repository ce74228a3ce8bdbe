//! Assembles the server and orders its startup and shutdown.
//!
//! Startup inspects the host, locks the directories, binds addresses, starts one thread per core (which opens
//! its store and replays the WAL; core 0 also opens the meta store), and then starts listening. Shutdown
//! stops listeners, connections, services, stores and the meta store, in that order. The thread that calls
//! [`run`] is the control thread, which waits for signals and for events from the cores.

mod accept;
mod advertise;
mod bind_retry;
pub mod bootstrap;
#[cfg(feature = "sim")]
pub mod cluster_commands;
mod control;
mod core_main;
mod drain_period;
mod early_datagrams;
mod inputs;
pub(crate) mod process;
mod registry;
pub mod rpc_dispatch;
pub mod rpc_listener;
pub mod services;
mod shutdown;
mod sockets;
mod tcp_login;
mod tls;
mod waiting;

use std::cell::Cell;
use std::io::{ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::time::Instant;

use futures_lite::future::{block_on, or};
use tidemark_calendar::time_zone;
use tidemark_config::{Config, ConfigError, EffectiveConfig};
use tidemark_engine::disk::file_system;
use tidemark_engine::disk::reserve::Reserves;
use tidemark_engine::journal::JournalOptions;
use tidemark_runtime::{ErrorContext, PlainError, allocator, headroom, host, steady_clock};

use crate::cluster::RpcAuth;
use crate::cores::MeshEndpoint;
use crate::cores::memory::MemoryShares;
use crate::cores::start::{
    CoreSetup, MetadataExchange, ReplayGauges, StartupBarrier, StoreSetup, startup_barriers,
};
use crate::http::log_queue::LogQueue;
use crate::service::subscriber::durable::queue_limit_bytes;
use bootstrap::io_backend::{CoreEntry, IoBackend};
use bootstrap::resources::{Dirs, Resources};
use control::{ControlCommand, Event};
use core_main::CoreMain;
use process::log::LineWriter;
use process::pidfile::Pidfile;
use process::progress::ReplayProgressReporter;
use process::recent_logs::RecentWarnings;
use process::signals::Signals;
use shutdown::SHUTDOWN_TIMEOUT;
use sockets::Sockets;
use tls::certificates::Certificates;
use tls::node::NodeCertificate;

pub use bootstrap::resources::wals_replayed;

/// A core's WAL may be as large as its memory budget, within these bounds. With its series key, a row takes
/// several times as much WAL as cache, so a smaller WAL forces early snapshots. The maximum bounds the replay
/// time at startup.
const WAL_BYTES_MIN: u64 = 256 << 20;
const WAL_BYTES_MAX: u64 = 1 << 30;

/// Data files may use a quarter of the descriptors, and connections the other three. Idle connections keep
/// only two of them, which leaves one for the journals.
const SOCKETS_PER_DATA_FILE: u64 = 3;

/// Command-line options of the server.
#[derive(Debug, Default)]
pub struct RunOptions {
    pub config: Option<PathBuf>,
    pub pidfile: Option<PathBuf>,
    /// Overrides the configuration's `join`.
    pub join: Option<String>,
    pub hostname: Option<String>,
    /// Serves only the parent process, on this Unix socket, and exits when the parent does.
    pub offline_socket: Option<PathBuf>,
}

/// Suggests generating a file, unless this user may not read `file`, whose contents may well be valid.
fn explain_config_error(error: &ConfigError, file: Option<&Path>) -> String {
    // Opening a pipe for the second time would block.
    match file.filter(|path| !path.exists() || path.is_file()).map(std::fs::File::open) {
        Some(Err(cause)) if cause.kind() == ErrorKind::PermissionDenied => error.to_string(),
        _ => format!(
            "{error}\nTo generate a valid configuration file, run \
             `tidemarkd config > tidemark.generated.conf`"
        ),
    }
}

/// Runs a node until it receives a shutdown signal. Errors are messages for the operator.
pub fn run(options: &RunOptions) -> Result<(), PlainError> {
    let effective = EffectiveConfig::load(options.config.as_deref(), |name| std::env::var(name).ok());
    let ignored_keys = effective.as_ref().map(EffectiveConfig::ignored_keys).unwrap_or_default();
    let variable_warnings = effective.as_ref().map(EffectiveConfig::variable_warnings).unwrap_or_default();
    let mut config = effective
        .and_then(|effective| effective.config())
        .map_err(|error| explain_config_error(&error, options.config.as_deref()))?;
    config.join = options.join.clone().unwrap_or(config.join);
    config.hostname = options.hostname.clone().unwrap_or(config.hostname);
    let auth_enabled = config.http.auth_enabled;
    if let Some(socket) = &options.offline_socket {
        bootstrap::offline::receive_only(&mut config, socket);
        bootstrap::offline::exit_with_parent();
    }
    let recent_warnings = RecentWarnings::default();
    let log =
        process::log::start(&config.logging, recent_warnings.clone()).context("failed to start logging")?;
    if options.config.is_none() {
        tracing::info!("no configuration provided, using default settings");
    }
    for warning in variable_warnings {
        tracing::warn!("{warning}");
    }
    if !ignored_keys.is_empty() {
        tracing::warn!(
            keys = ignored_keys.join(", "),
            advice = EffectiveConfig::advice_for_ignored(&ignored_keys),
            "ignoring configuration keys that have no effect in Tidemark"
        );
    }
    validate_config(&config)?;
    let signals = Signals::watch().context("failed to install signal handlers")?;
    let pidfile = options.pidfile.as_deref().map(Pidfile::write).transpose()?;
    if let Some((version, invalid)) =
        time_zone::load_system_zones(std::env::var_os("ZONEINFO").map(PathBuf::from))
    {
        tracing::info!(version, "using the system time zone database, which is newer than the built-in one");
        if !invalid.is_empty() {
            tracing::warn!(
                zones = invalid.join(","),
                "invalid zone files; using the built-in rules for them"
            );
        }
    }

    let host = host::detect();
    let io = IoBackend::select(&config, &host)?;
    let resources = Resources::divide(&config, &host, io)?;
    headroom::prepare_threads(resources.cores)?;
    allocator::limit_retention(resources.core_bytes * resources.cores as u64, resources.cores)?;
    let dirs = Dirs::open(&config)?;
    let _clock = steady_clock::start(&dirs.data)?;
    tracing::info!(
        version = env!("CARGO_PKG_VERSION"),
        commit = crate::revision().1,
        cores = resources.cores,
        pinned = resources.cpus.iter().all(Option::is_some),
        simd = tidemark_model::cpu::vector_instructions(),
        memory_per_core_mib = resources.core_bytes >> 20,
        open_files_max = host.open_files_max,
        data = %dirs.data.display(),
        "starting"
    );
    let access_log = access_log(&config);
    let access_lines = match (&access_log, config.http.log_enabled) {
        (Some(file), _) => Some(file.sender()),
        (None, is_enabled) => is_enabled.then(|| log.sender()),
    };
    let node = Node {
        config: &config,
        resources: &resources,
        dirs: &dirs,
        host: &host,
        io,
        recent_warnings,
        auth_enabled,
    };
    let result = node.run(access_lines, access_log.as_ref(), signals);
    match &result {
        Ok(()) => tracing::info!("server shutdown completed"),
        Err(error) => tracing::error!(%error, "server stopped with an error"),
    }
    drop(pidfile);
    access_log.iter().chain([&log]).for_each(LineWriter::drain);
    result
}

/// Opens the access log file, if one is configured. If that fails, requests are logged to standard error.
fn access_log(config: &Config) -> Option<LineWriter> {
    let path = Path::new(&config.http.access_log_path);
    if !config.http.log_enabled || path.as_os_str().is_empty() {
        return None;
    }
    match LineWriter::start(Some(path)) {
        Ok(file) => Some(file),
        Err(error) => {
            let path = path.display();
            tracing::error!(%path, %error, "failed to open the access log; using standard error");
            None
        }
    }
}

/// Validates the TLS and listener settings that do not depend on the host. `tidemarkd config` also calls
/// this.
pub fn validate_config(config: &Config) -> Result<(), PlainError> {
    tls::validate_config(&config.tls)?;
    inputs::validate_config(config)
}

/// The state of a node before its cores start.
struct Node<'a> {
    config: &'a Config,
    resources: &'a Resources,
    dirs: &'a Dirs,
    host: &'a host::Host,
    io: IoBackend,
    recent_warnings: RecentWarnings,
    /// `[http] auth-enabled` as configured. An offline server overrides it, but still has an RPC port.
    auth_enabled: bool,
}

/// Startup state shared by all cores.
struct SharedSetup {
    certificates: Certificates,
    rpc_auth: RpcAuth,
    descriptor: bootstrap::join::NodeDescriptor,
    replay_gauges: ReplayGauges,
    access_log: Option<LogQueue>,
    events: flume::Sender<Event>,
    meta_rpc_channel: rpc_dispatch::MetaRpcChannel,
}

impl Node<'_> {
    /// Starts the cores and returns when they have stopped. A signal aborts startup until a core serves,
    /// which is safe because no writes have been accepted yet.
    ///
    /// `access_lines` is the destination of access log lines (a file or the main log). `access_log` is set
    /// only if that is a file, which SIGHUP reopens.
    fn run(
        &self,
        access_lines: Option<LogQueue>,
        access_log: Option<&LineWriter>,
        signals: Signals,
    ) -> Result<(), PlainError> {
        let cores = self.resources.cores;
        let config = self.config;
        let (certificates, node_certificate) = (Certificates::read(config)?, NodeCertificate::read(config)?);
        let rpc_auth = rpc_listener::load_auth(config, node_certificate.as_ref(), self.auth_enabled);
        let (mut sockets, http_address) = sockets::bind(config, cores)?;
        let (rpc_sockets, rpc_address) = rpc_listener::bind(config, &rpc_auth, cores)?;
        for (core, socket) in sockets.iter_mut().zip(rpc_sockets) {
            core.rpc = socket;
        }
        let advertised = advertise::rpc_address(config, rpc_address, node_certificate.as_ref());
        let descriptor = bootstrap::join::NodeDescriptor {
            http_address: advertise::listener_address(config, http_address),
            tcp_address: advertised.clone(),
            is_meta: config.meta.enabled,
            is_data: config.data.enabled,
            cores: cores as u32,
        };
        let (barrier_controller, barriers) = startup_barriers(cores);
        let (events_sender, events) = flume::unbounded();
        let replay_gauges = ReplayGauges::new(cores);
        let progress = ReplayProgressReporter::watch(replay_gauges.clone());
        let shared = SharedSetup {
            certificates,
            rpc_auth,
            descriptor,
            replay_gauges,
            access_log: access_lines,
            events: events_sender,
            meta_rpc_channel: flume::unbounded(),
        };
        let core_mains = self.prepare_cores(sockets, barriers, shared)?;
        let (commands, core_mains): (Vec<_>, Vec<_>) = core_mains.into_iter().unzip();
        let entry = |main: CoreMain| -> CoreEntry { Box::new(|runtime| Box::pin(main.run(runtime))) };
        let entries = core_mains.into_iter().map(entry);
        let threads = self.io.start_cores(config, self.host, &self.resources.cpus, entries)?;

        let is_any_serving = Cell::new(false);
        let starting = async {
            for _ in 0..bootstrap::open::BARRIER_COUNT {
                barrier_controller.release_all().await?;
            }
            drop(progress);
            // Restrict permissions again, because on the first startup the metadata journal did not exist
            // earlier.
            bootstrap::resources::restrict_meta(&self.dirs.meta);
            wait_for(&events, 1, Event::Serving).await?;
            is_any_serving.set(true);
            wait_for(&events, cores - 1, Event::Serving).await.map(|()| true)
        };
        let (mut is_reload_due, mut is_shutdown_due) = (false, false);
        let defer_reload = || {
            tracing::warn!("SIGHUP takes effect after startup; to join with other certificates, restart");
            is_reload_due = true;
        };
        let interrupted = async {
            signals.wait_for_shutdown(defer_reload).await;
            // A core that serves may have passed `/ready`, so only a second signal skips the drain period.
            if is_any_serving.get() || !events.is_empty() {
                is_shutdown_due = true;
                signals.wait_for_shutdown(|| ()).await;
            }
            Ok(false)
        };
        if !block_on(or(starting, interrupted))? {
            tracing::info!("signal received during startup; exiting");
            return Ok(());
        }
        if let Some(rpc_address) = rpc_address {
            tracing::info!(%rpc_address, "listening for other nodes");
        }
        if let Some(http_address) = http_address {
            tracing::info!(%http_address, "listening for HTTP");
        }
        let http = http_address.map(|http_address| format!(": HTTP on {http_address}")).unwrap_or_default();
        // The server runs whether or not its output can be written.
        let _ = writeln!(std::io::stdout(), "tidemarkd is ready{http}");
        process::systemd::notify(process::systemd::READY);

        let reload = || self.reload(&commands, access_log, &advertised);
        if is_reload_due {
            reload();
        }
        let running = async {
            if !is_shutdown_due {
                signals.wait_for_shutdown(reload).await;
            }
            tracing::info!("signal received, initializing clean shutdown");
            Ok(())
        };
        block_on(or(running, wait_for_failure(&events)))?;
        process::systemd::notify(process::systemd::STOPPING);
        drain_period::wait(config.http.shutdown_drain_period.std(), SHUTDOWN_TIMEOUT, &signals, &commands);
        signals.force_exit_at(Instant::now() + SHUTDOWN_TIMEOUT);
        for (command, expected_event) in [
            (ControlCommand::Drain, Event::Drained),
            (ControlCommand::Resign, Event::Resigned),
            (ControlCommand::StopRpc, Event::RpcStopped),
            (ControlCommand::Close, Event::Closed),
        ] {
            for core in &commands {
                let _ = core.send(command.clone());
            }
            block_on(wait_for(&events, cores, expected_event))?;
        }
        for (core, thread) in threads.into_iter().enumerate() {
            thread.join().context(format_args!("core {core}"))?;
        }
        Ok(())
    }

    /// Builds each core's startup state and the channel for sending it commands.
    fn prepare_cores(
        &self,
        sockets: Vec<Sockets>,
        barriers: Vec<StartupBarrier>,
        shared: SharedSetup,
    ) -> Result<Vec<(flume::Sender<ControlCommand>, CoreMain)>, PlainError> {
        let (config, cores) = (self.config, self.resources.cores);
        let subscriber_tls = tls::for_subscriber(config)?;
        let file_system_bytes = file_system::total_bytes(&self.dirs.data).unwrap_or(u64::MAX);
        let queue_limit_bytes = queue_limit_bytes(config.subscriber.durable_queue_size.0, file_system_bytes);
        let reserves = Reserves::create(&self.dirs.data, &self.dirs.meta, cores, |dir, error| {
            let dir = dir.display();
            tracing::warn!(%dir, %error, "failed to reserve disk space; deletes may fail on a full disk");
        });
        let (wals, hints_path) = (self.dirs.wal_ids(), hints_dir(config, self.dirs));
        let (senders, receivers): (Vec<_>, Vec<_>) = (0..cores).map(|_| flume::unbounded()).unzip();
        let endpoints = MeshEndpoint::create_all(cores, self.resources.core_bytes);
        let parts = endpoints.into_iter().zip(barriers).zip(receivers).zip(sockets);
        let core_mains = parts.enumerate().map(|(core, (((endpoint, barrier), receiver), sockets))| {
            let (command_sender, commands) = flume::unbounded();
            let setup = CoreSetup {
                endpoint,
                write_timeout: config.coordinator.write_timeout.std(),
                store: store_setup(config, self.resources, core, &wals),
                metadata: MetadataExchange { senders: senders.clone(), receiver },
                barrier,
                replay_progress: shared.replay_gauges.clone(),
            };
            let core_main = CoreMain {
                config: config.clone(),
                setup,
                data_dir: self.dirs.data.clone(),
                meta_dir: self.dirs.meta.clone(),
                reserves: reserves.clone(),
                hints_dir: hints_path.clone(),
                memory: MemoryShares::of_core(self.resources.core_bytes),
                sockets_max: self.resources.files_open_max as u64 * SOCKETS_PER_DATA_FILE,
                sockets,
                certificates: shared.certificates.clone(),
                subscriber_tls: subscriber_tls.clone(),
                queue_limit_bytes,
                rpc_auth: shared.rpc_auth.clone(),
                meta_rpc_channel: shared.meta_rpc_channel.clone(),
                descriptor: shared.descriptor.clone(),
                access_log: shared.access_log.clone(),
                recent_warnings: self.recent_warnings.clone(),
                events: shared.events.clone(),
                commands,
            };
            (command_sender, core_main)
        });
        Ok(core_mains.collect())
    }

    /// Handles SIGHUP.
    fn reload(
        &self,
        cores: &[flume::Sender<ControlCommand>],
        access_log: Option<&LineWriter>,
        rpc_address: &str,
    ) {
        tracing::info!("SIGHUP received; reopening logs and reloading certificates");
        if let Some(Err(error)) = access_log.map(LineWriter::reopen) {
            tracing::error!(%error, "failed to reopen the access log; still writing to the old file");
        }
        if let Some(tls) = tls::node::reload(self.config, rpc_address) {
            for core in cores {
                let _ = core.send(ControlCommand::ReloadNodeTls(tls.clone()));
            }
        }
        match Certificates::read(self.config) {
            Ok(certificates) => {
                for core in cores {
                    let _ = core.send(ControlCommand::ReloadCertificates(certificates.clone()));
                }
            }
            Err(error) => {
                tracing::error!(%error, "failed to reload certificates; still using the old ones")
            }
        }
    }
}

/// Returns the hinted handoff directory: the configured one if it can be created, otherwise the data
/// directory.
fn hints_dir(config: &Config, dirs: &Dirs) -> PathBuf {
    let configured = &config.hinted_handoff.dir;
    if configured.as_os_str().is_empty() {
        return dirs.data.clone();
    }
    match std::fs::create_dir_all(configured) {
        Ok(()) => configured.clone(),
        Err(error) => {
            let dir = configured.display();
            tracing::info!(%dir, %error, "failed to create hinted-handoff.dir; storing hints in data.dir");
            dirs.data.clone()
        }
    }
}

fn store_setup(config: &Config, resources: &Resources, core: usize, wals: &[u64]) -> StoreSetup {
    StoreSetup {
        wal_id: core as u64,
        wal_ids_replayed: bootstrap::resources::wals_replayed(core, resources.cores, wals),
        bytes: MemoryShares::of_core(resources.core_bytes).store,
        cache_bytes_max: match config.data.cache_max_memory_size.0 {
            0 => u64::MAX,
            bytes => bytes,
        },
        cache_snapshot_bytes: config.data.cache_snapshot_memory_size.0,
        cache_cold_ns: config.data.cache_snapshot_write_cold_duration.0,
        full_cold_ns: config.data.compact_full_write_cold_duration.0,
        wal_segment_bytes: JournalOptions::preallocated().segment_bytes,
        wal_bytes_max: resources.core_bytes.clamp(WAL_BYTES_MIN, WAL_BYTES_MAX),
        cold_codec: config.engine.cold_codec == "pco",
        scrub_interval_ns: config.engine.scrub_interval.0,
        files_open_max: resources.files_open_max,
    }
}

/// Waits until every core has reported `expected`. Returns an error if a core fails.
async fn wait_for(events: &flume::Receiver<Event>, cores: usize, expected: Event) -> Result<(), PlainError> {
    let mut pending_cores = cores;
    while pending_cores > 0 {
        match events.recv_async().await {
            Ok(Event::Failed(error)) => return Err(error),
            Ok(event) if event == expected => pending_cores -= 1,
            Ok(_) => {}
            Err(_) => return Err("a core stopped unexpectedly".into()),
        }
    }
    Ok(())
}

/// Waits until a core fails and returns its error.
async fn wait_for_failure(events: &flume::Receiver<Event>) -> Result<(), PlainError> {
    wait_for(events, usize::MAX, Event::Closed).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cache_limit_and_snapshot_size_are_per_core() {
        let text = "[meta]\ndir = \"m\"\n[data]\ndir = \"d\"\n\
            cache-max-memory-size = \"800m\"\ncache-snapshot-memory-size = \"10m\"\n";
        let config = EffectiveConfig::from_text(text, |_| None).unwrap().config().unwrap();
        let resources = Resources { cores: 4, core_bytes: 1 << 30, files_open_max: 100, cpus: vec![None; 4] };
        let setup = store_setup(&config, &resources, 1, &[]);
        assert_eq!((setup.cache_bytes_max, setup.cache_snapshot_bytes), (800 << 20, 10 << 20));
    }
}
