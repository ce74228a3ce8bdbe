//! The RPC port, which is bound before the cores start and served by all of them.
//!
//! A standalone server does not need it, so a failure to bind is logged and does not prevent startup.

use std::cell::{OnceCell, RefCell};
use std::future::Future;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::pin::Pin;
use std::rc::Rc;
use std::time::Duration;

use tidemark_config::{Config, socket_address};
use tidemark_engine::disk::Disk;
use tidemark_engine::model::NodeId;
use tidemark_meta::MetaStore;
use tidemark_net::mux::handshake::Secret;
use tidemark_net::socket::{Listener, uring};
use tidemark_runtime::{LocalFuture, Priority, Runtime};

use super::bootstrap::join::Neighbours;
use super::{tls, wait_until_free};
use crate::cluster::handoff::{HintLimits, HintQueues, Surroundings};
use crate::cluster::meta::raft_transport::CatalogueCalls;
use crate::cluster::repair::{anti_entropy, shard_copy};
use crate::cluster::replication::remote_write::Writes;
use crate::cluster::replication::watermark;
use crate::cluster::{self, Access, Answer, Call, CallError, Greeter, Nodes, Peers, Service};
use crate::cores::Cores;
use crate::statement::executor::Executor;
use crate::write::Owners;
use crate::write::replicas::Others;

/// How long to wait for the RPC port. This is short because the node's previous process has already released
/// the HTTP port by now. If the RPC port stays in use, another process owns it.
const TAKEN_WAIT_MAX: Duration = Duration::from_millis(100);

/// Polling interval while waiting for the meta store to open.
const CATALOGUE_WAIT: Duration = Duration::from_millis(20);

/// Loads the credentials for authentication between nodes.
pub fn access(config: &Config) -> Result<Access, String> {
    let secret = config.nodes.shared_secret.as_bytes();
    let secret = (!secret.is_empty()).then(|| Secret::new(secret));
    Ok(Access { secret, tls: tls::of_nodes(config)?, ..Access::default() })
}

/// Binds one RPC socket per core and returns them with their address. All are `None` if binding fails.
pub fn bind(config: &Config, access: &Access, cores: usize) -> (Vec<Option<OwnedFd>>, Option<SocketAddr>) {
    match bind_all(config, access, cores) {
        Ok((sockets, address)) => (sockets.into_iter().map(Some).collect(), Some(address)),
        Err(error) => {
            tracing::info!(address = config.bind_address, error, "not listening for other nodes");
            ((0..cores).map(|_| None).collect(), None)
        }
    }
}

fn bind_all(config: &Config, access: &Access, cores: usize) -> Result<(Vec<OwnedFd>, SocketAddr), String> {
    let mut address = socket_address(&config.bind_address).map_err(|error| error.to_string())?;
    if access.is_open() && !address.ip().is_loopback() {
        return Err(
            "a non-loopback bind-address requires nodes.shared-secret or nodes.certificate".to_owned()
        );
    }
    let told = |error: std::io::Error| error.to_string();
    wait_until_free(uring::check_free, address, TAKEN_WAIT_MAX).map_err(told)?;
    let mut sockets = Vec::with_capacity(cores);
    for _ in 0..cores {
        let socket = uring::bind_tcp(address).map_err(told)?;
        // With port 0, the other cores reuse the port assigned to the first socket.
        address = uring::local_address(&socket).map_err(told)?;
        sockets.push(socket);
    }
    Ok((sockets, address))
}

/// Returns the address to advertise for a listener. Uses `hostname` if it is set, and the system's host name
/// for a wildcard address. Loopback addresses are returned unchanged.
pub fn advertised(config: &Config, address: Option<SocketAddr>) -> String {
    let Some(address) = address else { return String::new() };
    if address.ip().is_loopback() || config.hostname.is_empty() && !address.ip().is_unspecified() {
        return address.to_string();
    }
    let name = match config.hostname.as_str() {
        "" => std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default(),
        name => name.to_owned(),
    };
    format!("{}:{}", name.trim(), address.port())
}

/// Starts this core's RPC client and server. One core per node sets `monitors_peers`.
pub fn start<L: Listener + 'static>(
    greeter: Greeter,
    listener: Option<L>,
    memory_bytes: u64,
    is_watching: bool,
    calls: Rc<Calls>,
) -> (Peers, Rc<cluster::Server>) {
    let peers = Peers::start(greeter.clone(), is_watching);
    let runtime = greeter.runtime.clone();
    let server = cluster::Server::start(greeter, memory_bytes, Rc::new(calls));
    if let Some(listener) = listener {
        runtime.spawn(Priority::Control, Rc::clone(&server).accept(listener));
    }
    (peers, server)
}

/// Builds core 0's `BootstrapPeers` and starts serving metadata RPCs. `join` is a comma-separated list of
/// addresses. `on_removed` is called if the cluster has removed this node.
pub fn neighbours(
    runtime: &Runtime,
    peers: &Peers,
    join: &str,
    asked: flume::Receiver<Forwarded>,
    dropped: Rc<dyn Fn(String)>,
) -> Neighbours {
    let calls = Rc::default();
    runtime.spawn(Priority::Control, answer_for_catalogue(runtime.clone(), asked, Rc::clone(&calls)));
    let join = join.split(',').map(str::trim).filter(|address| !address.is_empty());
    Neighbours { nodes: Rc::new(peers.clone()), join: join.map(str::to_owned).collect(), calls, dropped }
}

/// Connects this core's write and query paths to the cluster. `meta` is set only on core 0.
pub async fn join<D: Disk>(
    cores: &Cores,
    executor: &Executor,
    owners: &Owners,
    config: &Config,
    peers: Peers,
    hints_disk: D,
    meta: Option<MetaStore>,
) -> tidemark_engine::Result<HintQueues<D>> {
    let nodes: Rc<dyn Nodes> = Rc::new(peers);
    let (write_timeout, hinted_handoff) = (config.coordinator.write_timeout.std(), &config.hinted_handoff);
    let limits = HintLimits::of(hinted_handoff, write_timeout, cores.count());
    let hints = HintQueues::open(hints_disk, Surroundings::of(cores, Rc::clone(&nodes)), limits).await?;
    executor.join(Rc::clone(&nodes));
    owners.join(Others {
        nodes: Rc::clone(&nodes),
        hints: Rc::new(hints.clone()),
        runtime: cores.runtime().clone(),
        write_timeout,
        waiting: RefCell::default(),
    });
    if let Some(meta) = meta {
        let (silent, nodes_of_copies) = (owners.clone(), Rc::clone(&nodes));
        let silent = move || silent.silent();
        let copies = shard_copy::run(cores.clone(), nodes_of_copies, meta.clone(), silent, hints.noting());
        cores.runtime().spawn(Priority::Control, copies);
        cores.runtime().spawn(Priority::Control, anti_entropy::run(cores.clone(), Rc::clone(&nodes)));
        cores.runtime().spawn(Priority::Control, watermark::run(cores.clone(), nodes, meta, hints.noting()));
        executor.catalogue_changed();
    }
    Ok(hints)
}

/// Carries metadata RPCs from every core to core 0.
pub type CatalogueWay = (flume::Sender<Forwarded>, flume::Receiver<Forwarded>);

/// A metadata RPC forwarded to core 0.
pub struct Forwarded {
    from: NodeId,
    call: Call,
    body: Vec<u8>,
    answer: flume::Sender<Option<Vec<u8>>>,
}

/// Routes a core's incoming RPCs. Until its store is open, data RPCs get no response, and callers retry or
/// use another replica.
pub struct Calls {
    catalogue: flume::Sender<Forwarded>,
    data: OnceCell<(Writes, Executor)>,
}

impl Calls {
    pub fn new(way: &CatalogueWay) -> Rc<Self> {
        Rc::new(Self { catalogue: way.0.clone(), data: OnceCell::new() })
    }

    /// Starts serving data RPCs.
    pub fn begin(&self, writes: Writes, executor: Executor) {
        let _ = self.data.set((writes, executor));
    }
}

impl Service for Rc<Calls> {
    fn serve(&self, from: NodeId, call: Call, body: Vec<u8>, mut answer: Box<dyn Answer>) -> LocalFuture<()> {
        let calls = Rc::clone(self);
        Box::pin(async move {
            let answered = match call {
                Call::Raft | Call::Propose | Call::Join | Call::Catalogue | Call::Clock | Call::Reached => {
                    let (answer, answered) = flume::bounded(1);
                    let _ = calls.catalogue.send(Forwarded { from, call, body, answer });
                    let Ok(answered) = answered.recv_async().await else { return };
                    answered
                }
                Call::Write
                | Call::RegisterFields
                | Call::KnownFields
                | Call::Debts
                | Call::Files
                | Call::Bring
                | Call::Gaps => {
                    let Some((writes, _)) = calls.data.get() else { return };
                    writes.serve(call, &body).await
                }
                Call::Delete | Call::Scan | Call::Catalog | Call::Core => {
                    let Some((_, executor)) = calls.data.get() else { return };
                    return executor.serve(call, body, answer).await;
                }
            };
            match answered {
                // The caller may have disconnected.
                Some(bytes) => _ = answer.send(bytes).await,
                None => answer.unsupported(),
            }
        })
    }
}

/// Serves metadata RPCs on core 0, waiting for the meta store to open first.
async fn answer_for_catalogue(
    runtime: Runtime,
    asked: flume::Receiver<Forwarded>,
    calls: Rc<OnceCell<Rc<CatalogueCalls>>>,
) {
    while let Ok(Forwarded { from, call, body, answer }) = asked.recv_async().await {
        let known = loop {
            match calls.get() {
                Some(known) => break Rc::clone(known),
                None => runtime.sleep(CATALOGUE_WAIT).await,
            }
        };
        runtime.spawn(Priority::Control, async move {
            known.serve(from, call, body, &mut Once(answer)).await;
        });
    }
}

/// Sends a response that consists of a single chunk.
struct Once(flume::Sender<Option<Vec<u8>>>);

impl Answer for Once {
    fn send(&mut self, piece: Vec<u8>) -> Pin<Box<dyn Future<Output = Result<(), CallError>> + '_>> {
        let sent =
            self.0.try_send(Some(piece)).map_err(|_| CallError::Unknown("the caller is gone".to_owned()));
        Box::pin(std::future::ready(sent))
    }

    fn unsupported(&mut self) {
        let _ = self.0.try_send(None);
    }
}
