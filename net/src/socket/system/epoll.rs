//! Nonblocking sockets that wait on the thread's epoll reactor.

use std::io::{self, IoSlice, Read};
use std::mem::MaybeUninit;
use std::net::{Shutdown, SocketAddr};
use std::os::fd::AsFd;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use futures_lite::{AsyncRead, AsyncWrite};
use socket2::{Domain, Protocol, Socket, Type};

use super::connection;
use crate::socket::reactor::{Direction, Registered};
use crate::socket::udp::Datagrams;
use crate::socket::{BoxStream, Peer, Stream};

pub(super) async fn accept(listener: &Registered) -> io::Result<Socket> {
    Ok(listener.run(Direction::Read, Socket::accept).await?.0)
}

pub(super) fn open(accepted: Socket, is_unix: bool) -> io::Result<BoxStream> {
    let peer = connection::prepare_accepted(&accepted, is_unix)?;
    Ok(Box::new(SocketStream { registered: Registered::new(accepted)?, peer }))
}

pub(super) async fn connect(address: SocketAddr) -> io::Result<BoxStream> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM.nonblocking(), Some(Protocol::TCP))?;
    socket.set_tcp_nodelay(true)?;
    connection::enable_keepalive(&socket)?;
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

pub(super) async fn receive_many(socket: &Registered, into: &mut Datagrams) -> io::Result<usize> {
    // Under a flood of datagrams, the caller would otherwise never yield.
    futures_lite::future::yield_now().await;
    socket.run(Direction::Read, |socket| into.receive(socket.as_fd())).await
}

pub(super) async fn send_to(socket: &Registered, bytes: &[u8], to: SocketAddr) -> io::Result<usize> {
    socket.run(Direction::Write, |socket| socket.send_to(bytes, &to.into())).await
}

/// A connected socket of this core.
struct SocketStream {
    registered: Registered,
    peer: Peer,
}

impl Stream for SocketStream {
    fn peer(&self) -> Peer {
        self.peer
    }

    fn read_now(&mut self, memory: &mut [MaybeUninit<u8>]) -> Option<io::Result<usize>> {
        let read = self.registered.attempt(Direction::Read, |socket| socket.recv(memory))?;
        Some(read.inspect(|&count| self.registered.record_stream_read(count, memory.len())))
    }

    fn limit_unsent_bytes(&self) {
        connection::limit_unsent_bytes(self.registered.socket());
    }

    fn is_broken(&self) -> bool {
        connection::is_broken(self.registered.socket())
    }
}

impl AsyncRead for SocketStream {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut [u8]) -> Poll<io::Result<usize>> {
        let count = ready!(self.registered.poll(Direction::Read, cx, |mut socket| socket.read(buffer)))?;
        self.registered.record_stream_read(count, buffer.len());
        Poll::Ready(Ok(count))
    }
}

impl AsyncWrite for SocketStream {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &[u8]) -> Poll<io::Result<usize>> {
        self.registered
            .poll(Direction::Write, cx, |socket| socket.send_with_flags(buffer, libc::MSG_NOSIGNAL))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffers: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let buffers = &buffers[..buffers.len().min(libc::UIO_MAXIOV as usize)];
        let send = |socket: &Socket| socket.send_vectored_with_flags(buffers, libc::MSG_NOSIGNAL);
        self.registered.poll(Direction::Write, cx, send)
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_close(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(self.registered.socket().shutdown(Shutdown::Write))
    }
}
