//! The production network implementation. A socket uses epoll if its thread has a [`Reactor`], and io_uring
//! otherwise. All cores of a process must use the same backend, because connections move between them.

mod bind;
mod connection;
mod epoll;
mod uring;

use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;

use socket2::{SockRef, Socket};

use super::reactor::{Reactor, Registered};
use super::udp::Datagrams;
use super::{BoxStream, Connecting, Connector, Listener};
use crate::limits::ACCEPT_BACKLOG;

pub use bind::{bind_tcp, bind_udp, bind_unix, check_free, check_free_udp, local_address};

enum Backend<U, E> {
    Uring(U),
    Epoll(E),
}

impl<U> Backend<U, Registered> {
    /// Assigns a socket to this thread's backend.
    fn assign(socket: OwnedFd, for_uring: fn(OwnedFd) -> U) -> io::Result<Self> {
        match Reactor::is_installed() {
            true => Registered::new(socket.into()).map(Self::Epoll),
            false => Ok(Self::Uring(for_uring(socket))),
        }
    }
}

/// A TCP or Unix socket listener owned by one core.
pub struct SocketListener {
    listener: Backend<uring::Listener, Registered>,
    is_unix: bool,
}

impl SocketListener {
    /// Listens on a socket from [`bind_tcp`]. Call it on the core that will accept.
    pub fn tcp(socket: OwnedFd) -> io::Result<Self> {
        connection::enable_keepalive(&SockRef::from(&socket))?;
        Self::new(socket, false)
    }

    /// Listens on a socket from [`bind_unix`]. Call it on the core that will accept.
    pub fn unix(socket: OwnedFd) -> io::Result<Self> {
        Self::new(socket, true)
    }

    fn new(socket: OwnedFd, is_unix: bool) -> io::Result<Self> {
        SockRef::from(&socket).listen(ACCEPT_BACKLOG)?;
        Ok(Self { listener: Backend::assign(socket, uring::Listener::new)?, is_unix })
    }
}

impl Listener for SocketListener {
    type Accepted = AcceptedConnection;

    async fn accept(&self) -> io::Result<AcceptedConnection> {
        let socket = match &self.listener {
            Backend::Uring(listener) => Backend::Uring(listener.accept().await?),
            Backend::Epoll(listener) => Backend::Epoll(epoll::accept(listener).await?),
        };
        Ok(AcceptedConnection { socket, is_unix: self.is_unix })
    }

    fn open(&self, accepted: AcceptedConnection) -> io::Result<BoxStream> {
        accepted.open()
    }
}

/// An accepted connection that is not yet bound to a core. Dropping it on a core closes it.
pub struct AcceptedConnection {
    socket: Backend<uring::Accepted, Socket>,
    is_unix: bool,
}

impl AcceptedConnection {
    /// Creates the stream on this core. Nothing has been read from it yet.
    pub fn open(self) -> io::Result<BoxStream> {
        match self.socket {
            Backend::Uring(socket) => socket.open(self.is_unix),
            Backend::Epoll(socket) => epoll::open(socket, self.is_unix),
        }
    }
}

/// Opens connections over TCP.
pub struct SocketConnector;

impl Connector for SocketConnector {
    fn connect(&self, address: SocketAddr) -> Connecting {
        match Reactor::is_installed() {
            true => Box::pin(epoll::connect(address)),
            false => Box::pin(uring::connect(address)),
        }
    }
}

/// A UDP socket of this core.
pub struct UdpSocket(Backend<uring::UdpSocket, Registered>);

impl UdpSocket {
    /// Wraps a socket from [`bind_udp`]. Call it on the core that will use it.
    pub fn new(socket: OwnedFd) -> io::Result<Self> {
        Backend::assign(socket, uring::UdpSocket::new).map(Self)
    }

    /// Waits for datagrams and receives one batch. Only one task may wait at a time.
    pub async fn receive_many(&self, into: &mut Datagrams) -> io::Result<usize> {
        match &self.0 {
            Backend::Uring(socket) => socket.receive_many(into).await,
            Backend::Epoll(socket) => epoll::receive_many(socket, into).await,
        }
    }

    /// Sends one datagram. Only one task may wait at a time.
    pub async fn send(&self, bytes: &[u8], to: SocketAddr) -> io::Result<usize> {
        match &self.0 {
            Backend::Uring(socket) => socket.send(bytes, to).await,
            Backend::Epoll(socket) => epoll::send_to(socket, bytes, to).await,
        }
    }
}
