//! Accepts HTTP connections and balances them across the cores. The listeners for other protocols also use
//! [`open`] to set up their connections.

use std::cell::Cell;
use std::future::poll_fn;
use std::os::fd::OwnedFd;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_lite::future::or;
use tidemark_memory::{Reservation, StarvationWatch};
use tidemark_net::budget::{Budget, ConnectionAccount, Usage};
use tidemark_net::http1::Connections;
use tidemark_net::socket::draining::DrainingStream;
use tidemark_net::socket::system::{AcceptedConnection, SocketListener};
use tidemark_net::socket::tls::Tls;
use tidemark_net::socket::{BoxStream, Listener, Peer, Stream};
use tidemark_runtime::{ErrorContext, PlainError, Priority, Runtime};

use super::services::Services;
use super::tls::certificates::ActiveCertificates;
use crate::cores::Cores;
use crate::http::Http;
use crate::input::reader::overdue;

/// How often a core recounts its idle connections while at least one connection is active.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Time limit for a client's TLS handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// The same limit while other connections lack memory. It allows for several TCP retransmissions.
const CONTENDED_HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(3);

/// The measured memory of an idle connection, without and with TLS.
const SOCKET_BYTES: usize = 2_500;
const TLS_SOCKET_BYTES: usize = 10 << 10;

/// The largest handshake message that rustls buffers.
const HANDSHAKE_BYTES: usize = 64 << 10;

/// How often a listener that has no room for a connection checks again.
const ADMISSION_RETRY_DELAY: Duration = Duration::from_millis(10);

/// A wait this long is logged, because a client in the accept queue sees no error.
const ADMISSION_WARNING_DELAY: Duration = ADMISSION_RETRY_DELAY.saturating_mul(200);

/// Delay after a failed accept, since the process may be out of file descriptors.
pub(crate) const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// How long a stopped listener may wait for room for the connections in its queue. Further clients can
/// connect meanwhile, although they should turn to another node.
const LATE_ACCEPT_TIMEOUT: Duration = Duration::from_secs(5);

/// A core's HTTP listeners. Once this is dropped, each accepts the connections that wait in the kernel, and
/// closes.
pub(crate) struct Listeners {
    _stop: flume::Sender<()>,
}

/// Starts accepting HTTP connections. `handed_over` receives connections that other cores accepted and
/// assigned to this core.
pub(crate) fn start_listening(
    services: &Services,
    http: &Rc<Http>,
    handed_over: flume::Receiver<AcceptedConnection>,
    tcp: Option<OwnedFd>,
    unix: Option<OwnedFd>,
    certificates: &ActiveCertificates,
) -> Result<Listeners, PlainError> {
    let (stop, stopped) = flume::bounded::<()>(0);
    let runtime = services.cores.runtime().clone();
    let acceptor = Acceptor {
        cores: services.cores.clone(),
        http: Rc::clone(http),
        connections: services.connections.clone(),
        certificates: certificates.clone(),
        connections_max: services.config.http.max_connection_limit,
    };
    let tcp = tcp.map(SocketListener::tcp);
    let unix = unix.map(SocketListener::unix);
    // A TLS client sends its request only after the handshake, so it can safely be turned away.
    let tcp_grace = if certificates.http().is_some() { Duration::ZERO } else { LATE_ACCEPT_TIMEOUT };
    for (listener, grace) in [(tcp, tcp_grace), (unix, LATE_ACCEPT_TIMEOUT)] {
        let Some(listener) = listener else { continue };
        let listener = listener.context("failed to listen for HTTP connections")?;
        let (acceptor, stopped, cores) = (acceptor.clone(), stopped.clone(), services.cores.clone());
        cores.listeners().add(cores.this(), 1);
        runtime.spawn(Priority::Ingest, async move {
            let overdue = async {
                let _ = stopped.recv_async().await;
                if !grace.is_zero() {
                    cores.runtime().sleep(grace).await;
                    tracing::warn!("timed out accepting the connections that wait; resetting them");
                }
            };
            or(overdue, acceptor.accept(listener, &stopped)).await;
            cores.listeners().add(cores.this(), -1);
        });
    }
    runtime.spawn(Priority::Ingest, async move {
        while let Ok(accepted) = handed_over.recv_async().await {
            acceptor.serve(accepted);
        }
    });
    let (connections, cores) = (services.connections.clone(), services.cores.clone());
    runtime.spawn(Priority::Control, async move {
        let (mut idle, mut queries) = (0, StarvationWatch::new(cores.query_pool()));
        loop {
            match connections.open_count() == idle {
                true => cores.runtime().housekeeping_tick().await,
                false => cores.runtime().sleep(IDLE_CHECK_INTERVAL).await,
            }
            idle = connections.tick();
            let is_starved = queries.is_starved(cores.runtime().monotonic_ns() / 1_000_000);
            if queries.is_replica_starved() || is_starved {
                connections.close_stalled();
            }
            if connections.has_paused_reader() {
                queries.lend_headroom();
            }
            cores.idle_connections().set(cores.this(), idle as u64);
        }
    });
    Ok(Listeners { _stop: stop })
}

/// Accepts and serves the HTTP connections of one core.
#[derive(Clone)]
struct Acceptor {
    cores: Cores,
    http: Rc<Http>,
    connections: Connections,
    certificates: ActiveCertificates,
    /// The limit on the node's open connections, or 0 for no limit.
    connections_max: u64,
}

impl Acceptor {
    /// Accepts connections and assigns each to the core with the fewest active connections. Once `stopped`
    /// is closed, empties the kernel's queue, because those clients may have sent their requests.
    async fn accept(&self, listener: SocketListener, stopped: &flume::Receiver<()>) {
        let (cores, limit) = (&self.cores, self.connections_max);
        loop {
            let stop = async { stopped.recv_async().await.ok().and(None) };
            let accepted = match or(async { Some(listener.accept().await) }, stop).await {
                None => return,
                Some(Ok(accepted)) => accepted,
                Some(Err(error)) => {
                    tracing::warn!(%error, "failed to accept an HTTP connection");
                    self.connections.shed();
                    cores.runtime().sleep(ACCEPT_RETRY_DELAY).await;
                    continue;
                }
            };
            if limit > 0 && cores.connections().sum() >= limit {
                drop(accepted);
                continue;
            }
            make_room(&self.connections, Usage::HttpSocket, cores.runtime()).await;
            let target = least_loaded(cores);
            cores.connections().add(target, 1);
            if target == cores.this() {
                self.serve(accepted);
            } else {
                cores.hand_over(target, accepted);
            }
        }
    }

    /// Serves a connection. The core that accepted it has already added it to this core's connection count.
    fn serve(&self, accepted: AcceptedConnection) {
        let (cores, http, tls) = (self.cores.clone(), Rc::clone(&self.http), self.certificates.http());
        let runtime = cores.runtime().clone();
        let charge = charge_socket(self.connections.budget(), Usage::HttpSocket, tls.is_some());
        let priority = Rc::new(Cell::new(Priority::Ingest));
        runtime.spawn_with_dynamic_priority(Rc::clone(&priority), async move {
            let opened = open(accepted, tls, charge.account().budget(), cores.runtime()).await;
            match opened {
                Ok(stream) => http.serve(stream, &priority).await,
                Err(error) => tracing::debug!(%error, "failed to set up a connection"),
            }
            cores.connections().add(cores.this(), -1);
        });
    }
}

fn least_loaded(cores: &Cores) -> usize {
    let load = |core| {
        let open = cores.connections().get(core);
        (open.saturating_sub(cores.idle_connections().get(core)), open)
    };
    choose_core(cores.count(), cores.this(), load)
}

/// Returns the least loaded core, preferring the current core (`this`) on a tie. `load` returns a core's
/// `(active connections, open connections)`, which are compared in that order.
fn choose_core(cores: usize, this: usize, load: impl Fn(usize) -> (u64, u64)) -> usize {
    (0..cores).min_by_key(|&core| (load(core), core != this)).unwrap_or(this)
}

/// Waits until this core has room for another connection, and closes idle HTTP connections if that helps.
/// Further clients wait in the kernel's accept queue.
pub(crate) async fn make_room(connections: &Connections, usage: Usage, runtime: &Runtime) {
    let mut waited = Duration::ZERO;
    while !connections.budget().has_room(usage) {
        waited += ADMISSION_RETRY_DELAY;
        if waited == ADMISSION_WARNING_DELAY {
            tracing::warn!("too many connections, so new ones wait; raise [engine] memory or ulimit -n");
        }
        // The idle HTTP connections of an OpenTSDB listener count as input sockets, so try once a second.
        let may_free_inputs = waited.subsec_millis() == 0;
        if may_free_inputs || !connections.budget().has_room(Usage::HttpSocket) {
            connections.shed();
        }
        runtime.sleep(ADMISSION_RETRY_DELAY).await;
    }
}

/// Returns the charge that a connection holds for as long as it is open.
pub(crate) fn charge_socket(budget: &Budget, usage: Usage, uses_tls: bool) -> Reservation<ConnectionAccount> {
    budget.charge(usage, if uses_tls { TLS_SOCKET_BYTES } else { SOCKET_BYTES })
}

/// Opens the stream of an accepted connection, performing the TLS handshake if configured. Data that the peer
/// sent stays readable after it closes its socket.
pub(crate) async fn open(
    accepted: AcceptedConnection,
    tls: Option<Arc<rustls::ServerConfig>>,
    budget: &Budget,
    runtime: &Runtime,
) -> std::io::Result<BoxStream> {
    let stream: BoxStream = Box::new(DrainingStream::new(accepted.open()?));
    match (stream, tls) {
        // Unix sockets do not use TLS.
        (stream, Some(config)) if stream.peer() != Peer::Unix => {
            // Boxed, so that the connection's task does not keep this large future.
            Box::pin(handshake(stream, config, budget, runtime)).await
        }
        (stream, _) => Ok(stream),
    }
}

async fn handshake(
    mut stream: BoxStream,
    config: Arc<rustls::ServerConfig>,
    budget: &Budget,
    runtime: &Runtime,
) -> std::io::Result<BoxStream> {
    let timed_out = std::io::ErrorKind::TimedOut;
    runtime.timeout(HANDSHAKE_TIMEOUT, poll_fn(|cx| stream.poll_readable(cx))).await.ok_or(timed_out)?;
    let charge = budget.acquire(Usage::Head, HANDSHAKE_BYTES).await;
    let stalled = async { Err(overdue(&charge, CONTENDED_HANDSHAKE_TIMEOUT, runtime).await) };
    let accepting = or(Box::pin(Tls::accept(stream, config)), stalled);
    Ok(Box::new(runtime.timeout(HANDSHAKE_TIMEOUT, accepting).await.ok_or(timed_out)??))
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
