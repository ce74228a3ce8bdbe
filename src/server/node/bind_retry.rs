//! Binds a socket for each core, at an address that the previous process of this node may still hold.

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

use tidemark_config::socket_address;
use tidemark_net::socket::system;
use tidemark_runtime::{ErrorContext, PlainError};

/// How long startup waits for an address that is in use, and how often it retries.
pub(crate) const BIND_TIMEOUT: Duration = Duration::from_secs(3);
const BIND_RETRY_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Transport {
    Tcp,
    Udp { read_buffer: u64 },
}

/// Binds a configured address for clients. Returns one socket per core, and the bound address.
pub(crate) fn bind_listener(
    address: &str,
    transport: Transport,
    cores: usize,
) -> Result<(Vec<OwnedFd>, SocketAddr), PlainError> {
    let address = socket_address(address).map_err(PlainError::new)?;
    bind_per_core(address, transport, cores, BIND_TIMEOUT).context(format_args!("cannot listen on {address}"))
}

pub(crate) fn bind_per_core(
    mut address: SocketAddr,
    transport: Transport,
    cores: usize,
    wait_max: Duration,
) -> std::io::Result<(Vec<OwnedFd>, SocketAddr)> {
    let check = if transport == Transport::Tcp { system::check_free } else { system::check_free_udp };
    wait_until_free(check, address, wait_max)?;
    let mut sockets = Vec::with_capacity(cores);
    for _ in 0..cores {
        let socket = match transport {
            Transport::Tcp => system::bind_tcp(address)?,
            Transport::Udp { read_buffer } => system::bind_udp(address, read_buffer as usize)?,
        };
        // With port 0, the other cores reuse the port assigned to the first socket.
        address = system::local_address(&socket)?;
        sockets.push(socket);
    }
    Ok((sockets, address))
}

/// Retries `check` for up to `wait_max` while the address is in use. The kernel releases a killed process's
/// io_uring instances and their sockets shortly after it exits, so an immediate restart has to wait.
pub(crate) fn wait_until_free<A: Copy, T>(
    check: impl Fn(A) -> std::io::Result<T>,
    address: A,
    wait_max: Duration,
) -> std::io::Result<T> {
    let deadline = Instant::now() + wait_max;
    loop {
        match check(address) {
            Err(error) if error.kind() == ErrorKind::AddrInUse && Instant::now() < deadline => {
                std::thread::sleep(BIND_RETRY_INTERVAL);
            }
            result => return result,
        }
    }
}
