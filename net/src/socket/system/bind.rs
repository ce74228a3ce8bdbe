//! Creates and binds sockets before they are assigned to a core.
//!
//! `SO_REUSEPORT` lets every core listen on the same address, and `SO_REUSEADDR` lets a restart proceed while
//! old connections remain.

use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::path::Path;

use socket2::{Domain, Protocol, SockAddr, Socket, Type};

fn tcp_socket(address: SocketAddr) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, Some(Protocol::TCP))?;
    socket.set_reuse_address(true)?;
    if address.is_ipv6() {
        // `:8086` means both IPv4 and IPv6, as in Go.
        socket.set_only_v6(false)?;
    }
    Ok(socket)
}

/// Fails if the TCP address is in use. With `SO_REUSEPORT`, a bind would silently share it with another
/// process.
pub fn check_free(address: SocketAddr) -> io::Result<()> {
    tcp_socket(address)?.bind(&SockAddr::from(address))
}

/// Fails if the UDP address is in use. Two servers sharing a port would each get half of the datagrams.
pub fn check_free_udp(address: SocketAddr) -> io::Result<()> {
    let socket = Socket::new(Domain::for_address(address), Type::DGRAM, Some(Protocol::UDP))?;
    if address.is_ipv6() {
        socket.set_only_v6(false)?;
    }
    socket.bind(&SockAddr::from(address))
}

/// Binds a TCP socket that is not yet listening or assigned to a core.
pub fn bind_tcp(address: SocketAddr) -> io::Result<OwnedFd> {
    let socket = tcp_socket(address)?;
    socket.set_reuse_port(true)?;
    socket.bind(&SockAddr::from(address))?;
    Ok(socket.into())
}

/// Returns a bound socket's address, including the port assigned for port 0.
pub fn local_address(socket: &OwnedFd) -> io::Result<SocketAddr> {
    socket2::SockRef::from(socket)
        .local_addr()?
        .as_socket()
        .ok_or_else(|| io::Error::other("not an internet socket"))
}

/// Binds a UDP socket that is not yet assigned to a core. A `read_buffer_bytes` of 0 keeps the system
/// default.
pub fn bind_udp(address: SocketAddr, read_buffer_bytes: usize) -> io::Result<OwnedFd> {
    let socket = Socket::new(Domain::for_address(address), Type::DGRAM, Some(Protocol::UDP))?;
    socket.set_reuse_address(true)?;
    socket.set_reuse_port(true)?;
    if address.is_ipv6() {
        socket.set_only_v6(false)?;
    }
    if read_buffer_bytes > 0 {
        socket.set_recv_buffer_size(read_buffer_bytes)?;
    }
    socket.bind(&SockAddr::from(address))?;
    let socket = OwnedFd::from(socket);
    Ok(socket)
}

/// Binds a Unix socket without listening, replacing a stale socket file. `group` sets the file's group. Fails
/// with `AddrInUse` if another process has bound the path.
pub fn bind_unix(path: &Path, mode: u32, group: Option<u32>) -> io::Result<OwnedFd> {
    use std::os::unix::fs::{FileTypeExt, PermissionsExt};
    match std::fs::symlink_metadata(path) {
        Ok(metadata) if metadata.file_type().is_socket() => {
            // Use a datagram socket, which cannot connect to a stream socket and so does not disturb it.
            // The error distinguishes a stale file (`ECONNREFUSED`) from a bound stream socket
            // (`EPROTOTYPE`), even one that is not listening yet.
            match std::os::unix::net::UnixDatagram::unbound()?.connect(path) {
                Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => std::fs::remove_file(path)?,
                Err(error) if error.raw_os_error() != Some(libc::EPROTOTYPE) => return Err(error),
                _ => return Err(io::Error::new(io::ErrorKind::AddrInUse, "in use by another process")),
            }
        }
        Ok(_) => {
            return Err(io::Error::new(
                io::ErrorKind::AlreadyExists,
                format!("{} exists and is not a socket", path.display()),
            ));
        }
        Err(_) => {
            if let Some(parent) = path.parent() {
                std::fs::create_dir_all(parent)?;
            }
        }
    }
    let socket = Socket::new(Domain::UNIX, Type::STREAM, None)?;
    socket.bind(&SockAddr::unix(path)?)?;
    if group.is_some() {
        std::os::unix::fs::chown(path, None, group)?;
    }
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(mode))?;
    Ok(socket.into())
}
