//! The TCP, UDP, Graphite, OpenTSDB and collectd listeners. The control thread binds them and every core
//! serves them.

use std::cell::RefCell;
use std::io::ErrorKind;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_lite::Future;
use tidemark_config::Config;
use tidemark_line_protocol::Precision;
use tidemark_meta::{Command, MetaError};
use tidemark_net::budget::Usage;
use tidemark_net::socket::system::{SocketListener, UdpSocket};
use tidemark_net::socket::{BoxStream, Listener};
use tidemark_runtime::{ErrorContext, PlainError, Priority};

use super::accept::{ACCEPT_RETRY_DELAY, charge_socket, make_room, open};
use super::bind_retry::{Transport, bind_listener};
use super::services::Services;
use super::tcp_login::authenticator;
use super::tls::certificates::ActiveCertificates;
use crate::cores::{TaggedStats, counters};
use crate::input::batch::{self, BatchCounters, Batcher};
use crate::input::collectd::auth_file::AuthFile;
use crate::input::collectd::protection::{SecurityLevel, SecurityPolicy, Users};
use crate::input::collectd::{self, TypesDb};
use crate::input::error_count::ErrorCount;
use crate::input::graphite::template::Templates;
use crate::input::shutdown::Shutdown;
use crate::input::{graphite, opentsdb, tcp, udp};
use crate::write::Consistency;

/// The delay between attempts to create a listener's database, each of which logs a warning.
const CREATE_RETRY_DELAY: Duration = Duration::from_secs(2);

/// A channel that all cores of a listener share. Nothing is ever sent. See [`ensure_database`].
type Creation = (flume::Sender<()>, flume::Receiver<()>);

/// One core's bound sockets.
#[derive(Default)]
pub(crate) struct InputSockets(Vec<(Section, OwnedFd, Creation)>);

impl InputSockets {
    pub(super) fn iter(&self) -> impl Iterator<Item = &OwnedFd> {
        self.0.iter().map(|(_, socket, _)| socket)
    }
}

/// A configuration section by its index, such as `Udp(1)` for the second `[[udp]]` section.
#[derive(Clone)]
enum Section {
    Tcp(usize),
    Udp(usize),
    Graphite(usize),
    OpenTsdb(usize),
    Collectd(usize, collectd::Settings),
}

/// Collects statistics from a core's listeners.
#[derive(Default)]
pub(crate) struct ListenerStats {
    collectors: RefCell<Vec<Box<dyn Fn() -> TaggedStats>>>,
    pub errors: ErrorCount,
}

impl ListenerStats {
    pub(crate) fn statistics(&self) -> Vec<TaggedStats> {
        self.collectors.borrow().iter().map(|collect| collect()).collect()
    }

    fn add(&self, collect: impl Fn() -> TaggedStats + 'static) {
        self.collectors.borrow_mut().push(Box::new(collect));
    }
}

/// Validates the settings of enabled listeners.
pub(crate) fn validate_config(config: &Config) -> Result<(), PlainError> {
    for section in config.tcp.iter().filter(|section| section.enabled) {
        precision(&section.precision)?;
    }
    for section in config.udp.iter().filter(|section| section.enabled) {
        precision(&section.precision)?;
    }
    for section in config.graphite.iter().filter(|section| section.enabled) {
        templates(section)?;
        is_tcp(section)?;
    }
    for section in config.collectd.iter().filter(|section| section.enabled) {
        joins_multivalue(section)?;
        security_level(section)?;
    }
    Ok(())
}

fn is_tcp(section: &tidemark_config::Graphite) -> Result<bool, PlainError> {
    match section.protocol.to_ascii_lowercase().as_str() {
        "tcp" => Ok(true),
        "udp" => Ok(false),
        _ => Err(format!("unrecognized Graphite input protocol {}", section.protocol).into()),
    }
}

/// Binds one socket per core for each enabled listener.
pub(crate) fn bind(config: &Config, cores: usize) -> Result<Vec<InputSockets>, PlainError> {
    let mut core_sockets: Vec<InputSockets> = (0..cores).map(|_| InputSockets::default()).collect();
    let mut bind = |address: &str, transport, section: Section| {
        let (sockets, _) = bind_listener(address, transport, cores)?;
        let creation: Creation = flume::bounded(0);
        core_sockets
            .iter_mut()
            .zip(sockets)
            .for_each(|(core, socket)| core.0.push((section.clone(), socket, creation.clone())));
        Ok::<(), String>(())
    };
    for (position, section) in config.tcp.iter().enumerate().filter(|(_, section)| section.enabled) {
        bind(&section.bind_address, Transport::Tcp, Section::Tcp(position))?;
    }
    for (position, section) in config.udp.iter().enumerate().filter(|(_, section)| section.enabled) {
        let udp = Transport::Udp { read_buffer: section.read_buffer.0 };
        bind(&section.bind_address, udp, Section::Udp(position))?;
    }
    for (position, section) in config.graphite.iter().enumerate().filter(|(_, section)| section.enabled) {
        let udp = Transport::Udp { read_buffer: section.udp_read_buffer.0 };
        let transport = if is_tcp(section)? { Transport::Tcp } else { udp };
        bind(&section.bind_address, transport, Section::Graphite(position))?;
    }
    for (position, section) in config.opentsdb.iter().enumerate().filter(|(_, section)| section.enabled) {
        bind(&section.bind_address, Transport::Tcp, Section::OpenTsdb(position))?;
    }
    for (position, section) in config.collectd.iter().enumerate().filter(|(_, section)| section.enabled) {
        let udp = Transport::Udp { read_buffer: section.read_buffer.0 };
        bind(&section.bind_address, udp, Section::Collectd(position, collectd_settings(section)?))?;
    }
    Ok(core_sockets)
}

fn collectd_settings(section: &tidemark_config::Collectd) -> Result<collectd::Settings, PlainError> {
    let types = read_types_db(Path::new(&section.typesdb)).map_err(|error| {
        format!(
            "failed to read collectd.typesdb {}: {error}; set it to the path of collectd's types.db",
            section.typesdb
        )
    })?;
    Ok(collectd::Settings {
        types,
        join_values: joins_multivalue(section)?,
        security: security_policy(section)?,
    })
}

fn joins_multivalue(section: &tidemark_config::Collectd) -> Result<bool, PlainError> {
    match section.parse_multivalue_plugin.as_str() {
        "split" => Ok(false),
        "join" => Ok(true),
        _ => Err("collectd.parse-multivalue-plugin must be \"split\" or \"join\"".into()),
    }
}

fn security_level(section: &tidemark_config::Collectd) -> Result<SecurityLevel, PlainError> {
    let invalid = || "collectd.security-level must be \"none\", \"sign\" or \"encrypt\"".into();
    SecurityLevel::from_token(&section.security_level).ok_or_else(invalid)
}

fn security_policy(section: &tidemark_config::Collectd) -> Result<SecurityPolicy, PlainError> {
    let level = security_level(section)?;
    let (users, exists) = match std::fs::read(&section.auth_file) {
        Ok(text) => (Users::parse(&text), true),
        Err(error) => (Err(PlainError::new(&error)), error.kind() != ErrorKind::NotFound),
    };
    match users.context(format_args!("collectd.auth-file {}", section.auth_file)) {
        Ok(users) => Ok(SecurityPolicy { level, users }),
        Err(error) if level > SecurityLevel::None => Err(error),
        // Unsigned data needs no users, and the default file may belong to another program and be unreadable.
        Err(error) => {
            if exists {
                tracing::warn!(%error, "invalid auth file; rejecting signed and encrypted collectd data");
            }
            Ok(SecurityPolicy::default())
        }
    }
}

/// Reads a types.db file, or every file in a directory.
fn read_types_db(path: &Path) -> std::io::Result<TypesDb> {
    let mut types_db = TypesDb::default();
    if !path.is_dir() {
        types_db.add(&std::fs::read_to_string(path)?);
        return Ok(types_db);
    }
    for entry in std::fs::read_dir(path)? {
        let path = entry?.path();
        if path.is_file() {
            types_db.add(&std::fs::read_to_string(path)?);
        }
    }
    Ok(types_db)
}

fn templates(section: &tidemark_config::Graphite) -> Result<Templates, PlainError> {
    Templates::new(&section.templates, &section.tags, &section.separator)
}

/// What the listeners of a core share.
#[derive(Clone, Copy)]
pub(crate) struct Context<'a> {
    pub services: &'a Rc<Services>,
    pub certificates: &'a ActiveCertificates,
    pub shutdown: &'a Rc<Shutdown>,
    pub listeners: &'a ListenerStats,
}

/// Starts every enabled listener on this core.
pub(crate) fn start(context: Context<'_>, sockets: InputSockets) -> Result<(), PlainError> {
    sockets.0.into_iter().try_for_each(|(section, socket, creation)| match section {
        Section::Tcp(position) => start_tcp(context, position, socket),
        Section::Udp(position) => start_udp(context, position, socket, creation),
        Section::Graphite(position) => start_graphite(context, position, socket, creation),
        Section::OpenTsdb(position) => start_opentsdb(context, position, socket, creation),
        Section::Collectd(position, settings) => {
            start_collectd(context, position, socket, creation, settings)
        }
    })
}

fn start_tcp(context: Context<'_>, position: usize, socket: OwnedFd) -> Result<(), PlainError> {
    let Context { services, shutdown, listeners, .. } = context;
    let section = &services.config.tcp[position];
    let certificates = context.certificates.clone();
    let tls = move || certificates.tcp(position);
    let settings = tcp::Settings {
        database: section.database.clone(),
        retention_policy: section.retention_policy.clone(),
        precision: precision(&section.precision)?,
        batch_size: section.batch_size as usize,
        batch_timeout: section.batch_timeout.std(),
        validate_keys: services.config.data.validate_keys,
    };
    let input = Rc::new(tcp::TcpInput {
        errors: listeners.errors.clone(),
        budget: services.connections.budget().clone(),
        shutdown: Rc::clone(shutdown),
        authenticator: services.config.http.auth_enabled.then(|| authenticator(services, &settings.database)),
        writer: Rc::clone(&services.writer),
        usage: Rc::clone(services.executor.usage()),
        runtime: services.cores.runtime().clone(),
        settings,
    });
    let task_services = Rc::clone(services);
    accept(services, socket, tls, shutdown, move |stream| {
        let (input, services) = (Rc::clone(&input), Rc::clone(&task_services));
        async move {
            let served = input.serve(stream).await?;
            counters::add(&services.cores.counters().tcp_points, served.points);
            Ok(())
        }
    })
}

fn start_udp(
    context: Context<'_>,
    position: usize,
    socket: OwnedFd,
    creation: Creation,
) -> Result<(), PlainError> {
    let Context { services, shutdown, listeners, .. } = context;
    let section = &services.config.udp[position];
    let settings = batch::Settings {
        database: section.database.clone(),
        database_creation: ensure_database(services, &section.database, creation),
        retention_policy: section.retention_policy.clone(),
        consistency: Consistency::One,
        batch_size: section.batch_size as usize,
        batch_pending: section.batch_pending as usize,
        batch_timeout: section.batch_timeout.std(),
    };
    let input = Rc::new(udp::UdpInput {
        errors: listeners.errors.clone(),
        budget: services.connections.budget().clone(),
        shutdown: Rc::clone(shutdown),
        writer: Rc::clone(&services.writer),
        runtime: services.cores.runtime().clone(),
        settings,
        precision: precision(&section.precision)?,
        validate_keys: services.config.data.validate_keys,
        counters: Rc::default(),
    });
    let (input_counters, bind) = (Rc::clone(&input.counters), section.bind_address.clone());
    listeners.add(move || TaggedStats {
        name: "udp",
        tags: vec![("bind", bind.clone())],
        values: vec![
            ("bytesRx", input_counters.bytes.get()),
            ("pointsParseFail", input_counters.points_failed.get()),
            ("pointsRx", input_counters.lines.get()),
            ("pointsTx", input_counters.points_written.get()),
            ("readFail", input_counters.receive_errors.get()),
            ("pointsDropped", input_counters.lines_dropped.get()),
            ("datagramsDropped", input_counters.kernel_drops.get()),
        ],
    });
    services.cores.runtime().spawn(Priority::Ingest, input.run(open_udp(socket)?));
    Ok(())
}

/// Starts a listener's batcher, which is flushed at shutdown.
fn start_batcher(context: Context<'_>, settings: batch::Settings) -> Rc<Batcher> {
    let Context { services, shutdown, listeners, .. } = context;
    shutdown.register(Batcher::start(
        settings,
        Rc::clone(&services.writer),
        services.connections.budget(),
        listeners.errors.clone(),
        services.cores.runtime(),
    ))
}

fn start_graphite(
    context: Context<'_>,
    position: usize,
    socket: OwnedFd,
    creation: Creation,
) -> Result<(), PlainError> {
    let Context { services, shutdown, listeners, .. } = context;
    let section = &services.config.graphite[position];
    let runtime = services.cores.runtime();
    let settings = batch::Settings {
        database: section.database.clone(),
        database_creation: ensure_database(services, &section.database, creation),
        retention_policy: section.retention_policy.clone(),
        consistency: consistency(&section.consistency_level)?,
        batch_size: section.batch_size as usize,
        batch_pending: section.batch_pending as usize,
        batch_timeout: section.batch_timeout.std(),
    };
    let input = Rc::new(graphite::GraphiteInput {
        shutdown: Rc::clone(shutdown),
        templates: templates(section)?,
        batcher: start_batcher(context, settings),
        runtime: runtime.clone(),
        counters: graphite::GraphiteCounters::default(),
    });
    let protocol = section.protocol.to_ascii_lowercase();
    let (stats_input, bind, proto) = (Rc::clone(&input), section.bind_address.clone(), protocol.clone());
    listeners.add(move || {
        let counters = &stats_input.counters;
        let mut values = vec![
            ("pointsRx", counters.points.get()),
            ("bytesRx", counters.bytes.get()),
            ("pointsParseFail", counters.points_invalid.get()),
            ("pointsNaNFail", counters.points_nan.get()),
            ("connsActive", counters.connections_open_now.get()),
            ("connsHandled", counters.connections.get()),
        ];
        values.extend(batch_stats(&stats_input.batcher.counters));
        TaggedStats { name: "graphite", tags: vec![("bind", bind.clone()), ("proto", proto.clone())], values }
    });
    if protocol == "tcp" {
        let no_tls = || None;
        return accept(services, socket, no_tls, shutdown, move |stream| {
            let input = Rc::clone(&input);
            async move { input.serve(stream).await }
        });
    }
    let socket = open_udp(socket)?;
    runtime.spawn(Priority::Ingest, async move { input.receive(socket).await });
    Ok(())
}

fn start_opentsdb(
    context: Context<'_>,
    position: usize,
    socket: OwnedFd,
    creation: Creation,
) -> Result<(), PlainError> {
    let Context { services, shutdown, listeners, .. } = context;
    let section = &services.config.opentsdb[position];
    let certificates = context.certificates.clone();
    let tls = move || certificates.opentsdb(position);
    let settings = batch::Settings {
        database: section.database.clone(),
        database_creation: ensure_database(services, &section.database, creation),
        retention_policy: section.retention_policy.clone(),
        consistency: consistency(&section.consistency_level)?,
        batch_size: section.batch_size as usize,
        batch_pending: section.batch_pending as usize,
        batch_timeout: section.batch_timeout.std(),
    };
    let input = Rc::new(opentsdb::OpenTsdbInput {
        shutdown: Rc::clone(shutdown),
        writer: Rc::clone(&services.writer),
        runtime: services.cores.runtime().clone(),
        batcher: start_batcher(context, settings),
        connections: services.connections.clone(),
        body_pool: services.pools.writes.clone(),
        log_errors: section.log_point_errors,
        counters: opentsdb::OpenTsdbCounters::default(),
    });
    let (stats_input, bind) = (Rc::clone(&input), section.bind_address.clone());
    listeners.add(move || {
        let counters = &stats_input.counters;
        let mut values = vec![
            ("httpConnsHandled", counters.http_connections.get()),
            ("tlConnsActive", counters.telnet_connections_open_now.get()),
            ("tlConnsHandled", counters.telnet_connections.get()),
            ("tlPointsRx", counters.telnet_points.get()),
            ("tlBytesRx", counters.telnet_bytes.get()),
            ("tlReadErr", counters.telnet_read_errors.get()),
            ("tlBadLine", counters.telnet_bad_lines.get()),
            ("tlBadTime", counters.telnet_bad_times.get()),
            ("tlBadTag", counters.telnet_bad_tags.get()),
            ("tlBadFloat", counters.telnet_bad_floats.get()),
            ("connsActive", counters.telnet_connections_open_now.get()),
            ("connsHandled", counters.telnet_connections.get() + counters.http_connections.get()),
            ("droppedPointsInvalid", counters.points_invalid.get()),
        ];
        values.extend(batch_stats(&stats_input.batcher.counters));
        TaggedStats { name: "opentsdb", tags: vec![("bind", bind.clone())], values }
    });
    accept(services, socket, tls, shutdown, move |stream| {
        let input = Rc::clone(&input);
        async move { input.serve(stream).await }
    })
}

fn start_collectd(
    context: Context<'_>,
    position: usize,
    socket: OwnedFd,
    creation: Creation,
    settings: collectd::Settings,
) -> Result<(), PlainError> {
    let Context { services, shutdown, listeners, .. } = context;
    let section = &services.config.collectd[position];
    let runtime = services.cores.runtime();
    let batching = batch::Settings {
        database: section.database.clone(),
        database_creation: ensure_database(services, &section.database, creation),
        retention_policy: section.retention_policy.clone(),
        consistency: Consistency::Any,
        batch_size: section.batch_size as usize,
        batch_pending: section.batch_pending as usize,
        batch_timeout: section.batch_timeout.std(),
    };
    let input = Rc::new(collectd::CollectdInput {
        shutdown: Rc::clone(shutdown),
        settings: RefCell::new(settings),
        auth_file: AuthFile::new(&section.auth_file),
        batcher: start_batcher(context, batching),
        runtime: runtime.clone(),
        counters: collectd::CollectdCounters::default(),
        logged_types: RefCell::default(),
    });
    let (stats_input, bind) = (Rc::clone(&input), section.bind_address.clone());
    listeners.add(move || {
        let counters = &stats_input.counters;
        let mut values = vec![
            ("pointsRx", counters.points.get()),
            ("bytesRx", counters.bytes.get()),
            ("pointsParseFail", counters.datagrams_invalid.get()),
            ("readFail", counters.receive_errors.get()),
            ("droppedPointsInvalid", counters.points_invalid.get()),
        ];
        values.extend(batch_stats(&stats_input.batcher.counters));
        TaggedStats { name: "collectd", tags: vec![("bind", bind.clone())], values }
    });
    let socket = open_udp(socket)?;
    runtime.spawn(Priority::Ingest, async move { input.receive(socket).await });
    Ok(())
}

fn open_udp(socket: OwnedFd) -> Result<UdpSocket, PlainError> {
    UdpSocket::new(socket).context("failed to register a UDP socket")
}

fn batch_stats(counters: &BatchCounters) -> [(&'static str, u64); 3] {
    [
        ("batchesTx", counters.batches.get()),
        ("pointsTx", counters.points.get()),
        ("batchesTxFail", counters.batches_failed.get()),
    ]
}

/// Parses a configured consistency level. An empty string selects the default.
fn consistency(level: &str) -> Result<Consistency, PlainError> {
    Consistency::from_token(level).ok_or_else(|| format!("unknown consistency-level {level:?}").into())
}

/// Creates a listener's database in the background if it is missing, because these protocols have no `CREATE
/// DATABASE`. Core 0 does it, and retries until it has a quorum. The returned channel then closes.
fn ensure_database(services: &Services, name: &str, (pending, finished): Creation) -> flume::Receiver<()> {
    let (cores, name) = (services.cores.clone(), name.to_owned());
    if cores.this() != 0 {
        return finished;
    }
    services.cores.runtime().spawn(Priority::Control, async move {
        while cores.view().current().database(&name).is_none() {
            let command = Command::CreateDatabase { name: name.clone(), spec: None, autocreate: true };
            let Err(error) = cores.propose(command).await else { break };
            tracing::warn!(%error, "failed to create the listener's database");
            if !matches!(error, MetaError::Unavailable(_)) {
                break;
            }
            cores.runtime().sleep(CREATE_RETRY_DELAY).await;
        }
        drop(pending);
    });
    finished
}

fn precision(token: &str) -> Result<Precision, PlainError> {
    Precision::from_token(token).ok_or_else(|| format!("invalid listener precision {token:?}").into())
}

/// Accepts connections until shutdown and serves each in its own task.
fn accept<F>(
    services: &Rc<Services>,
    socket: OwnedFd,
    tls: impl Fn() -> Option<Arc<rustls::ServerConfig>> + 'static,
    shutdown: &Rc<Shutdown>,
    serve: impl Fn(BoxStream) -> F + 'static,
) -> Result<(), PlainError>
where
    F: Future<Output = std::io::Result<()>> + 'static,
{
    let listener = SocketListener::tcp(socket).context("failed to listen for input connections")?;
    let runtime = services.cores.runtime().clone();
    let (task_runtime, serve, shutdown) = (runtime.clone(), Rc::new(serve), Rc::clone(shutdown));
    let connections = services.connections.clone();
    let accepting = async move {
        let mut guard = shutdown.guard();
        while let Some(accepted) = guard.run_until_shutdown(listener.accept()).await {
            let accepted = match accepted {
                Ok(accepted) => accepted,
                Err(error) => {
                    tracing::warn!(%error, "failed to accept an input connection");
                    connections.shed();
                    task_runtime.sleep(ACCEPT_RETRY_DELAY).await;
                    continue;
                }
            };
            // At shutdown, the connection is read even without room.
            guard.run_until_shutdown(make_room(&connections, Usage::InputSocket, &task_runtime)).await;
            let (runtime, tls, serve) = (task_runtime.clone(), tls(), Rc::clone(&serve));
            let charge = charge_socket(connections.budget(), Usage::InputSocket, tls.is_some());
            task_runtime.spawn(Priority::Ingest, async move {
                let served = match open(accepted, tls, charge.account().budget(), &runtime).await {
                    Ok(stream) => serve(stream).await,
                    Err(error) => Err(error),
                };
                if let Err(error) = served {
                    tracing::debug!(%error, "listener connection failed");
                }
            });
        }
    };
    runtime.spawn(Priority::Ingest, accepting);
    Ok(())
}
