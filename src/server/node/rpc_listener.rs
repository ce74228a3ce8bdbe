//! The RPC port, which is bound before the cores start and served by all of them.
//!
//! A standalone server does not need this port, so a failure to bind prevents startup only if `join` is set.

use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::rc::Rc;
use std::time::Duration;

use tidemark_config::{Config, socket_address};
use tidemark_net::mux::handshake::Secret;
use tidemark_net::socket::Listener;
use tidemark_runtime::{PlainError, Priority, Runtime};

use super::bind_retry::{Transport, bind_per_core};
use super::bootstrap::join::BootstrapPeers;
use super::rpc_dispatch::{ForwardedRpc, RpcDispatcher, serve_meta_rpcs};
use super::tls::node::NodeCertificate;
use crate::cluster::{self, Handshaker, Peers, RpcAuth};

/// How long to wait for the RPC port. Startup has already waited for this node's previous process to release
/// the HTTP port, so if the RPC port is still in use, an unrelated process owns it.
const RPC_BIND_TIMEOUT: Duration = Duration::from_millis(100);

/// Loads the credentials for authentication between nodes.
pub(crate) fn load_auth(
    config: &Config,
    certificate: Option<&NodeCertificate>,
    authenticates_clients: bool,
) -> RpcAuth {
    let secret = match (config.nodes.shared_secret.as_bytes(), config.nodes.accepted_secret.as_bytes()) {
        ([], _) => None,
        (shared, []) => Some(Secret::new(shared)),
        (shared, accepted) => Some(Secret::new(shared).also_accepting(accepted)),
    };
    let tls = certificate.map(|certificate| certificate.tls.clone());
    RpcAuth { secret, tls, authenticates_clients, ..RpcAuth::default() }
}

/// Binds one RPC socket per core and returns the sockets and their address. If binding fails and `join` is
/// configured, returns an error. Without `join`, logs the failure and returns `None` for each socket and the
/// address.
pub(crate) fn bind(
    config: &Config,
    auth: &RpcAuth,
    cores: usize,
) -> Result<(Vec<Option<OwnedFd>>, Option<SocketAddr>), PlainError> {
    match bind_all(config, auth, cores) {
        Ok((sockets, address)) => Ok((sockets.into_iter().map(Some).collect(), Some(address))),
        Err(error) if !config.join.is_empty() => Err(format!(
            "cannot join the cluster: failed to listen on bind-address {}: {error}",
            config.bind_address
        )
        .into()),
        Err(error) => {
            tracing::info!(
                address = config.bind_address,
                error = error.to_string(),
                "failed to bind the cluster RPC address; continuing without the RPC listener"
            );
            Ok(((0..cores).map(|_| None).collect(), None))
        }
    }
}

fn bind_all(config: &Config, auth: &RpcAuth, cores: usize) -> Result<(Vec<OwnedFd>, SocketAddr), PlainError> {
    let address = socket_address(&config.bind_address).map_err(PlainError::new)?;
    if auth.is_unauthenticated() && !address.ip().is_loopback() {
        return Err("a non-loopback bind-address requires nodes.shared-secret or nodes.certificate".into());
    }
    let (sockets, address) =
        bind_per_core(address, Transport::Tcp, cores, RPC_BIND_TIMEOUT).map_err(PlainError::new)?;
    if auth.tls.is_none() && !address.ip().is_loopback() {
        tracing::warn!(
            %address,
            "traffic between nodes is not encrypted, and includes points and password hashes; set \
             nodes.certificate and nodes.ca"
        );
    }
    Ok((sockets, address))
}

/// Starts this core's RPC client and server. `memory_bytes` limits the memory of inbound requests.
/// `monitors_peers` makes this core check which nodes are reachable, and must be true on exactly one core per
/// node.
pub fn start<L: Listener + 'static>(
    handshaker: Handshaker,
    listener: Option<L>,
    memory_bytes: u64,
    monitors_peers: bool,
    dispatcher: Rc<RpcDispatcher>,
) -> (Peers, Rc<cluster::Server>) {
    let peers = Peers::start(handshaker.clone(), monitors_peers);
    let runtime = handshaker.runtime.clone();
    let server = cluster::Server::start(handshaker, memory_bytes, Rc::new(dispatcher));
    if let Some(listener) = listener {
        runtime.spawn(Priority::Control, Rc::clone(&server).accept(listener));
    }
    (peers, server)
}

/// Builds the RPC client and seed addresses that core 0 uses to join the cluster, and starts serving metadata
/// RPCs. `join` is a comma-separated list of addresses. `on_removed` is called if the cluster has removed
/// this node.
pub fn bootstrap_peers(
    runtime: &Runtime,
    peers: &Peers,
    join: &str,
    requests: flume::Receiver<ForwardedRpc>,
    on_removed: Rc<dyn Fn(String)>,
) -> BootstrapPeers {
    let meta_service = Rc::default();
    runtime.spawn(Priority::Control, serve_meta_rpcs(runtime.clone(), requests, Rc::clone(&meta_service)));
    let join = join.split(',').map(str::trim).filter(|address| !address.is_empty());
    BootstrapPeers {
        nodes: Rc::new(peers.clone()),
        join: join.map(str::to_owned).collect(),
        meta_service,
        on_removed,
        waiting_for: Rc::default(),
    }
}
