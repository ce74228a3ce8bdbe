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

use super::bootstrap::join::BootstrapPeers;
use super::{tls, wait_until_free};
use crate::cluster::handoff::{HintContext, HintLimits, HintQueues};
use crate::cluster::meta::raft_transport::MetaService;
use crate::cluster::repair::{anti_entropy, shard_copy};
use crate::cluster::replication::remote_write::ReplicaService;
use crate::cluster::replication::watermark;
use crate::cluster::{self, Handshaker, Nodes, Peers, Responder, RpcAuth, RpcError, RpcMethod, Service};
use crate::cores::Cores;
use crate::statement::executor::Executor;
use crate::write::WriteBackend;
use crate::write::replicas::PeerContext;

/// How long to wait for the RPC port. This is short because the node's previous process has already released
/// the HTTP port by now. If the RPC port stays in use, another process owns it.
const RPC_BIND_TIMEOUT: Duration = Duration::from_millis(100);

/// Polling interval while waiting for the meta store to open.
const META_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Loads the credentials for authentication between nodes.
pub fn access(config: &Config) -> Result<RpcAuth, String> {
    let secret = config.nodes.shared_secret.as_bytes();
    let secret = (!secret.is_empty()).then(|| Secret::new(secret));
    Ok(RpcAuth { secret, tls: tls::for_nodes(config)?, ..RpcAuth::default() })
}

/// Binds one RPC socket per core and returns them with their address. All are `None` if binding fails.
pub fn bind(config: &Config, access: &RpcAuth, cores: usize) -> (Vec<Option<OwnedFd>>, Option<SocketAddr>) {
    match bind_all(config, access, cores) {
        Ok((sockets, address)) => (sockets.into_iter().map(Some).collect(), Some(address)),
        Err(error) => {
            tracing::info!(address = config.bind_address, error, "not listening for other nodes");
            ((0..cores).map(|_| None).collect(), None)
        }
    }
}

fn bind_all(config: &Config, access: &RpcAuth, cores: usize) -> Result<(Vec<OwnedFd>, SocketAddr), String> {
    let mut address = socket_address(&config.bind_address).map_err(|error| error.to_string())?;
    if access.is_unauthenticated() && !address.ip().is_loopback() {
        return Err(
            "a non-loopback bind-address requires nodes.shared-secret or nodes.certificate".to_owned()
        );
    }
    let error_text = |error: std::io::Error| error.to_string();
    wait_until_free(uring::check_free, address, RPC_BIND_TIMEOUT).map_err(error_text)?;
    let mut sockets = Vec::with_capacity(cores);
    for _ in 0..cores {
        let socket = uring::bind_tcp(address).map_err(error_text)?;
        // With port 0, the other cores reuse the port assigned to the first socket.
        address = uring::local_address(&socket).map_err(error_text)?;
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
    handshaker: Handshaker,
    listener: Option<L>,
    memory_bytes: u64,
    monitors_peers: bool,
    calls: Rc<RpcDispatcher>,
) -> (Peers, Rc<cluster::Server>) {
    let peers = Peers::start(handshaker.clone(), monitors_peers);
    let runtime = handshaker.runtime.clone();
    let server = cluster::Server::start(handshaker, memory_bytes, Rc::new(calls));
    if let Some(listener) = listener {
        runtime.spawn(Priority::Control, Rc::clone(&server).accept(listener));
    }
    (peers, server)
}

/// Builds core 0's `BootstrapPeers` and starts serving metadata RPCs. `join` is a comma-separated list of
/// addresses. `on_removed` is called if the cluster has removed this node.
pub fn bootstrap_peers(
    runtime: &Runtime,
    peers: &Peers,
    join: &str,
    requests: flume::Receiver<ForwardedRpc>,
    on_removed: Rc<dyn Fn(String)>,
) -> BootstrapPeers {
    let calls = Rc::default();
    runtime.spawn(Priority::Control, serve_meta_rpcs(runtime.clone(), requests, Rc::clone(&calls)));
    let join = join.split(',').map(str::trim).filter(|address| !address.is_empty());
    BootstrapPeers {
        nodes: Rc::new(peers.clone()),
        join: join.map(str::to_owned).collect(),
        calls,
        on_removed,
    }
}

/// Connects this core's write and query paths to the cluster. `meta` is set only on core 0.
pub async fn attach_to_cluster<D: Disk>(
    cores: &Cores,
    executor: &Executor,
    owners: &WriteBackend,
    config: &Config,
    peers: Peers,
    hints_disk: D,
    meta: Option<MetaStore>,
) -> tidemark_engine::Result<HintQueues<D>> {
    let nodes: Rc<dyn Nodes> = Rc::new(peers);
    let (write_timeout, hinted_handoff) = (config.coordinator.write_timeout.std(), &config.hinted_handoff);
    let limits = HintLimits::per_core(hinted_handoff, write_timeout, cores.count());
    let hints = HintQueues::open(hints_disk, HintContext::new(cores, Rc::clone(&nodes)), limits).await?;
    executor.join(Rc::clone(&nodes));
    owners.join(PeerContext {
        nodes: Rc::clone(&nodes),
        hints: Rc::new(hints.clone()),
        runtime: cores.runtime().clone(),
        write_timeout,
        send_credits: RefCell::default(),
    });
    if let Some(meta) = meta {
        let (unreachable, copy_nodes) = (owners.clone(), Rc::clone(&nodes));
        let unreachable = move || unreachable.unreachable_nodes();
        let copies =
            shard_copy::run(cores.clone(), copy_nodes, meta.clone(), unreachable, hints.gap_recorder());
        cores.runtime().spawn(Priority::Control, copies);
        cores.runtime().spawn(Priority::Control, anti_entropy::run(cores.clone(), Rc::clone(&nodes)));
        cores
            .runtime()
            .spawn(Priority::Control, watermark::run(cores.clone(), nodes, meta, hints.gap_recorder()));
        executor.meta_changed();
    }
    Ok(hints)
}

/// Carries metadata RPCs from every core to core 0.
pub type MetaRpcChannel = (flume::Sender<ForwardedRpc>, flume::Receiver<ForwardedRpc>);

/// A metadata RPC forwarded to core 0.
pub struct ForwardedRpc {
    from: NodeId,
    call: RpcMethod,
    body: Vec<u8>,
    response: flume::Sender<Option<Vec<u8>>>,
}

/// Routes a core's incoming RPCs. Until its store is open, data RPCs get no response, and callers retry or
/// use another replica.
pub struct RpcDispatcher {
    meta: flume::Sender<ForwardedRpc>,
    data: OnceCell<(ReplicaService, Executor)>,
}

impl RpcDispatcher {
    pub fn new(channel: &MetaRpcChannel) -> Rc<Self> {
        Rc::new(Self { meta: channel.0.clone(), data: OnceCell::new() })
    }

    /// Starts serving data RPCs.
    pub fn enable_data_rpcs(&self, writes: ReplicaService, executor: Executor) {
        let _ = self.data.set((writes, executor));
    }
}

impl Service for Rc<RpcDispatcher> {
    fn serve(
        &self,
        from: NodeId,
        call: RpcMethod,
        body: Vec<u8>,
        mut response: Box<dyn Responder>,
    ) -> LocalFuture<()> {
        let calls = Rc::clone(self);
        Box::pin(async move {
            let reply = match call {
                RpcMethod::Raft
                | RpcMethod::Propose
                | RpcMethod::Join
                | RpcMethod::ReadIndex
                | RpcMethod::SyncClock
                | RpcMethod::WaitApplied => {
                    let (response, reply) = flume::bounded(1);
                    let _ = calls.meta.send(ForwardedRpc { from, call, body, response });
                    let Ok(reply) = reply.recv_async().await else { return };
                    reply
                }
                RpcMethod::Write
                | RpcMethod::RegisterFields
                | RpcMethod::KnownFields
                | RpcMethod::ReplicationStatus
                | RpcMethod::ShardFiles
                | RpcMethod::ImportFiles
                | RpcMethod::ReportGaps => {
                    let Some((writes, _)) = calls.data.get() else { return };
                    writes.serve(call, &body).await
                }
                RpcMethod::Delete | RpcMethod::Scan | RpcMethod::Schema | RpcMethod::Core => {
                    let Some((_, executor)) = calls.data.get() else { return };
                    return executor.serve(call, body, response).await;
                }
            };
            match reply {
                // The caller may have disconnected.
                Some(bytes) => _ = response.send(bytes).await,
                None => response.unsupported(),
            }
        })
    }
}

/// Serves metadata RPCs on core 0, waiting for the meta store to open first.
async fn serve_meta_rpcs(
    runtime: Runtime,
    requests: flume::Receiver<ForwardedRpc>,
    calls: Rc<OnceCell<Rc<MetaService>>>,
) {
    while let Ok(ForwardedRpc { from, call, body, response: answer }) = requests.recv_async().await {
        let handler = loop {
            match calls.get() {
                Some(handler) => break Rc::clone(handler),
                None => runtime.sleep(META_POLL_INTERVAL).await,
            }
        };
        runtime.spawn(Priority::Control, async move {
            handler.serve(from, call, body, &mut SingleResponse(answer)).await;
        });
    }
}

/// Sends a response that consists of a single chunk.
struct SingleResponse(flume::Sender<Option<Vec<u8>>>);

impl Responder for SingleResponse {
    fn send(&mut self, chunk: Vec<u8>) -> Pin<Box<dyn Future<Output = Result<(), RpcError>> + '_>> {
        let sent =
            self.0.try_send(Some(chunk)).map_err(|_| RpcError::Unknown("the caller is gone".to_owned()));
        Box::pin(std::future::ready(sent))
    }

    fn unsupported(&mut self) {
        let _ = self.0.try_send(None);
    }
}
