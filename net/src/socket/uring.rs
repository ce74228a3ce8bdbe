//! The production network implementation, on glommio sockets.
//!
//! Sockets are created with socket2 because glommio's constructors do not set the required options:
//! `SO_REUSEPORT` lets every core listen on the same address, and `SO_REUSEADDR` lets a restart proceed while
//! old connections remain.

use std::io::{self, IoSlice};
use std::mem::MaybeUninit;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::fd::{AsFd, AsRawFd, FromRawFd, IntoRawFd, OwnedFd};
use std::path::Path;
use std::pin::Pin;
use std::task::{Context, Poll};

use futures_lite::{AsyncRead, AsyncWrite};
use glommio::net as glommio_net;
use socket2::{Domain, Protocol, SockAddr, Socket, Type};

use super::udp::Datagrams;
use super::{BoxStream, Connecting, Connector, Listener, Peer, Stream};
use crate::limits::{ACCEPT_BACKLOG, UNSENT_BYTES_MAX};

fn io_error(error: glommio::GlommioError<()>) -> io::Error {
    match error {
        glommio::GlommioError::IoError(error) => error,
        other => io::Error::other(other.to_string()),
    }
}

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
    super::udp::enable_drop_counting(socket.as_fd())?;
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

/// A TCP or Unix socket listener owned by one core.
pub struct SocketListener {
    listener: glommio_net::TcpListener,
    is_unix: bool,
}

impl SocketListener {
    /// Listens on a socket from [`bind_tcp`]. Call it on the core that will accept.
    pub fn tcp(socket: OwnedFd) -> io::Result<Self> {
        Self::new(socket, false)
    }

    /// Listens on a socket from [`bind_unix`]. Call it on the core that will accept.
    pub fn unix(socket: OwnedFd) -> io::Result<Self> {
        Self::new(socket, true)
    }

    fn new(socket: OwnedFd, is_unix: bool) -> io::Result<Self> {
        socket2::SockRef::from(&socket).listen(ACCEPT_BACKLOG)?;
        // SAFETY: ownership of the listening descriptor is transferred here. glommio only calls `accept` on
        // it, which works the same for TCP and Unix sockets.
        let listener = unsafe { glommio_net::TcpListener::from_raw_fd(socket.into_raw_fd()) };
        Ok(Self { listener, is_unix })
    }
}

/// An accepted connection that is not yet bound to a core. Dropping it on a core closes it.
pub struct AcceptedConnection {
    socket: Option<glommio_net::AcceptedTcpStream>,
    is_unix: bool,
}

impl Drop for AcceptedConnection {
    fn drop(&mut self) {
        if let Some(socket) = self.socket.take() {
            drop(socket.bind_to_executor());
        }
    }
}

impl AcceptedConnection {
    /// Creates the stream on this core. Nothing has been read from it yet.
    pub fn open(mut self) -> io::Result<BoxStream> {
        let socket = self
            .socket
            .take()
            .ok_or_else(|| io::Error::other("BUG: accepted connection was opened twice"))?;
        let stream = socket.bind_to_executor();
        let peer = if self.is_unix {
            Peer::Unix
        } else {
            // SAFETY: the descriptor stays open as long as `stream`, which outlives this borrow.
            let raw = unsafe { std::os::fd::BorrowedFd::borrow_raw(stream.as_raw_fd()) };
            let socket = socket2::SockRef::from(&raw);
            socket.set_tcp_nodelay(true)?;
            // A connection that was reset has no peer address any more, but its data can still be read.
            let address = socket.peer_addr().ok().and_then(|address| address.as_socket());
            Peer::Tcp(address.unwrap_or((Ipv4Addr::UNSPECIFIED, 0).into()))
        };
        Ok(Box::new(SocketStream { stream, peer }))
    }
}

impl Listener for SocketListener {
    type Accepted = AcceptedConnection;

    async fn accept(&self) -> io::Result<AcceptedConnection> {
        let socket = self.listener.shared_accept().await.map_err(io_error)?;
        Ok(AcceptedConnection { socket: Some(socket), is_unix: self.is_unix })
    }

    fn open(&self, accepted: AcceptedConnection) -> io::Result<BoxStream> {
        accepted.open()
    }
}

/// A connected socket of this core.
pub(crate) struct SocketStream {
    stream: glommio_net::TcpStream,
    peer: Peer,
}

/// Opens connections over TCP.
pub struct SocketConnector;

impl Connector for SocketConnector {
    fn connect(&self, address: SocketAddr) -> Connecting {
        Box::pin(async move {
            let stream = glommio_net::TcpStream::connect(address).await.map_err(io_error)?;
            stream.set_nodelay(true).map_err(io_error)?;
            Ok(Box::new(SocketStream { stream, peer: Peer::Tcp(address) }) as BoxStream)
        })
    }
}

impl Stream for SocketStream {
    fn peer(&self) -> Peer {
        self.peer
    }

    fn read_now(&mut self, memory: &mut [MaybeUninit<u8>]) -> Option<io::Result<usize>> {
        // SAFETY: the descriptor stays open as long as `stream`, which outlives this borrow.
        let raw = unsafe { std::os::fd::BorrowedFd::borrow_raw(self.stream.as_raw_fd()) };
        match socket2::SockRef::from(&raw).recv_with_flags(memory, libc::MSG_DONTWAIT) {
            Err(error) if matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted) => {
                None
            }
            read => Some(read),
        }
    }

    fn limit_unsent_bytes(&self) {
        // SAFETY: the descriptor stays open as long as `stream`, which outlives this borrow.
        let raw = unsafe { std::os::fd::BorrowedFd::borrow_raw(self.stream.as_raw_fd()) };
        // A failure only increases the latency of urgent messages.
        let _ = socket2::SockRef::from(&raw).set_tcp_notsent_lowat(UNSENT_BYTES_MAX);
    }

    fn is_broken(&self) -> bool {
        // SAFETY: the descriptor stays open as long as `stream`, which outlives this borrow.
        let raw = unsafe { std::os::fd::BorrowedFd::borrow_raw(self.stream.as_raw_fd()) };
        let sent = socket2::SockRef::from(&raw).send_with_flags(&[], libc::MSG_DONTWAIT | libc::MSG_NOSIGNAL);
        sent.is_err_and(|error| {
            !matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted)
        })
    }
}

impl AsyncRead for SocketStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_read(cx, buffer)
    }
}

impl AsyncWrite for SocketStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, buffer)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffers: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, buffers)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_close(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_close(cx)
    }
}

/// A UDP socket of this core.
pub struct UdpSocket(glommio_net::UdpSocket);

impl UdpSocket {
    /// Wraps a socket from [`bind_udp`]. Call it on the core that will read.
    pub fn new(socket: OwnedFd) -> Self {
        // SAFETY: ownership of the bound descriptor is transferred here.
        Self(unsafe { glommio_net::UdpSocket::from_raw_fd(socket.into_raw_fd()) })
    }

    /// Waits for datagrams and receives one batch.
    pub async fn receive_many(&self, into: &mut Datagrams) -> io::Result<usize> {
        // SAFETY: the descriptor stays open as long as this socket, which outlives the borrow.
        let socket = unsafe { std::os::fd::BorrowedFd::borrow_raw(self.0.as_raw_fd()) };
        loop {
            // Peeking waits for a datagram without consuming it.
            self.0.peek_from(&mut [0]).await.map_err(io_error)?;
            match into.receive(socket) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                result => return result,
            }
        }
    }

    /// Sends one datagram.
    pub async fn send(&self, bytes: &[u8], to: SocketAddr) -> io::Result<usize> {
        self.0.send_to(bytes, to).await.map_err(io_error)
    }
}
