//! Binds the client sockets on the control thread, before the cores start.

use std::net::SocketAddr;
use std::os::fd::OwnedFd;

use tidemark_config::Config;
use tidemark_net::socket::system;
use tidemark_runtime::{ErrorContext, PlainError};

use super::bind_retry::{BIND_TIMEOUT, Transport, bind_listener, wait_until_free};
use super::early_datagrams::EarlyDatagrams;
use super::{bootstrap, inputs};

/// A core's sockets, bound but not yet listening.
#[derive(Default)]
pub(crate) struct Sockets {
    pub http: Option<OwnedFd>,
    pub unix: Option<OwnedFd>,
    /// The socket for RPCs from other nodes. It is bound by `rpc_listener::bind`, not by [`bind`].
    pub rpc: Option<OwnedFd>,
    pub inputs: inputs::InputSockets,
    pub(super) early_datagrams: EarlyDatagrams,
}

/// Binds every core's sockets and returns them with the HTTP address. They do not listen yet, so that during
/// WAL replay clients are refused instead of left waiting.
pub(crate) fn bind(config: &Config, cores: usize) -> Result<(Vec<Sockets>, Option<SocketAddr>), PlainError> {
    let mut sockets: Vec<Sockets> = (0..cores).map(|_| Sockets::default()).collect();
    let mut http_address = None;
    if config.http.enabled {
        let (bound, address) = bind_listener(&config.http.bind_address, Transport::Tcp, cores)?;
        sockets.iter_mut().zip(bound).for_each(|(core, socket)| core.http = Some(socket));
        http_address = Some(address);
    }
    if config.http.unix_socket_enabled {
        let path = &config.http.bind_socket;
        let mode = u32::from_str_radix(config.http.unix_socket_permissions.trim_start_matches("0o"), 8);
        let group = bootstrap::resources::group_id(&config.http.unix_socket_group)?;
        let mode = mode.unwrap_or(0o777);
        let bind = |path| system::bind_unix(path, mode, group);
        let socket = wait_until_free(bind, path.as_path(), BIND_TIMEOUT);
        // Core 0 accepts connections and distributes them to the other cores.
        sockets[0].unix =
            Some(socket.context(format_args!("failed to bind Unix socket {}", path.display()))?);
    }
    let early_datagrams = EarlyDatagrams::default();
    for (core, inputs) in sockets.iter_mut().zip(inputs::bind(config, cores)?) {
        (core.inputs, core.early_datagrams) = (inputs, early_datagrams.clone());
    }
    Ok((sockets, http_address))
}
