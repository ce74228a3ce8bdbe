//! The production network implementation: nonblocking sockets that wait in their core's
//! [reactor](super::reactor).

mod bind;
mod stream;

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::fd::{AsFd, OwnedFd};

use socket2::{Domain, Protocol, Socket, TcpKeepalive, Type};

use self::stream::SocketStream;
use super::reactor::{Direction, Registered};
use super::udp::Datagrams;
use super::{BoxStream, Connecting, Connector, Listener, Peer};
use crate::limits::{ACCEPT_BACKLOG, KEEPALIVE_INTERVAL};

pub use bind::{bind_tcp, bind_udp, bind_unix, check_free, check_free_udp, local_address};

fn register(socket: Socket) -> io::Result<Registered> {
    socket.set_nonblocking(true)?;
    Registered::new(socket)
}

/// Sends small messages at once, and makes the kernel detect a peer that has vanished. Accepted sockets
/// inherit both from their listener.
fn configure_tcp(socket: &Socket) -> io::Result<()> {
    socket.set_tcp_nodelay(true)?;
    socket.set_tcp_keepalive(
        &TcpKeepalive::new().with_time(KEEPALIVE_INTERVAL).with_interval(KEEPALIVE_INTERVAL),
    )
}

/// A TCP or Unix socket listener owned by one core.
pub struct SocketListener {
    listener: Registered,
    is_unix: bool,
}

impl SocketListener {
    /// Listens on a socket from [`bind_tcp`]. Call it on the core that will accept.
    pub fn tcp(socket: OwnedFd) -> io::Result<Self> {
        let socket = Socket::from(socket);
        configure_tcp(&socket)?;
        Self::new(socket, false)
    }

    /// Listens on a socket from [`bind_unix`]. Call it on the core that will accept.
    pub fn unix(socket: OwnedFd) -> io::Result<Self> {
        Self::new(socket.into(), true)
    }

    fn new(socket: Socket, is_unix: bool) -> io::Result<Self> {
        socket.listen(ACCEPT_BACKLOG)?;
        Ok(Self { listener: register(socket)?, is_unix })
    }
}

impl Listener for SocketListener {
    type Accepted = AcceptedConnection;

    async fn accept(&self) -> io::Result<AcceptedConnection> {
        let accept = |listener: &Socket| listener.accept4(libc::SOCK_CLOEXEC | libc::SOCK_NONBLOCK);
        let (socket, address) = self.listener.run(Direction::Read, accept).await?;
        let peer = match self.is_unix {
            true => Peer::Unix,
            false => Peer::Tcp(address.as_socket().unwrap_or((Ipv4Addr::UNSPECIFIED, 0).into())),
        };
        Ok(AcceptedConnection { socket, peer })
    }

    fn open(&self, accepted: AcceptedConnection) -> io::Result<BoxStream> {
        accepted.open()
    }
}

/// An accepted connection that is not yet bound to a core. Dropping it closes it.
pub struct AcceptedConnection {
    socket: Socket,
    peer: Peer,
}

impl AcceptedConnection {
    /// Creates the stream on this core. Nothing has been read from it yet.
    pub fn open(self) -> io::Result<BoxStream> {
        Ok(Box::new(SocketStream { registered: Registered::new(self.socket)?, peer: self.peer }))
    }
}

/// Opens connections over TCP.
pub struct SocketConnector;

impl Connector for SocketConnector {
    fn connect(&self, address: SocketAddr) -> Connecting {
        Box::pin(connect(address))
    }
}

async fn connect(address: SocketAddr) -> io::Result<BoxStream> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM.nonblocking(), Some(Protocol::TCP))?;
    configure_tcp(&socket)?;
    let registered = Registered::new(socket)?;
    // Repeating the call returns the outcome of the attempt that is in progress.
    let connect = |socket: &Socket| {
        socket.connect(&address.into()).or_else(|error| match error.raw_os_error() {
            Some(libc::EINPROGRESS | libc::EALREADY) => Err(io::ErrorKind::WouldBlock.into()),
            Some(libc::EISCONN) => Ok(()),
            _ => Err(error),
        })
    };
    registered.run(Direction::Write, connect).await?;
    Ok(Box::new(SocketStream { registered, peer: Peer::Tcp(address) }))
}

/// A UDP socket of this core.
pub struct UdpSocket(Registered);

impl UdpSocket {
    /// Wraps a socket from [`bind_udp`]. Call it on the core that will use it.
    pub fn new(socket: OwnedFd) -> io::Result<Self> {
        register(socket.into()).map(Self)
    }

    /// Waits for datagrams and receives one batch. Only one task may wait at a time.
    pub async fn receive_many(&self, into: &mut Datagrams) -> io::Result<usize> {
        // Under a flood of datagrams, the caller would otherwise never yield.
        futures_lite::future::yield_now().await;
        self.0.run(Direction::Read, |socket| into.receive(socket.as_fd())).await
    }

    /// Sends one datagram. Only one task may wait at a time.
    pub async fn send(&self, bytes: &[u8], to: SocketAddr) -> io::Result<usize> {
        self.0.run(Direction::Write, |socket| socket.send_to(bytes, &to.into())).await
    }
}
