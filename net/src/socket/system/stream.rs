//! A connected socket.

use std::io::{self, IoSlice, Read};
use std::mem::MaybeUninit;
use std::net::Shutdown;
use std::os::fd::AsRawFd;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_lite::{AsyncRead, AsyncWrite};
use socket2::Socket;

use crate::limits::UNSENT_BYTES_MAX;
use crate::socket::reactor::{Direction, Registered};
use crate::socket::{Peer, Stream};

/// A connected socket of this core.
pub(super) struct SocketStream {
    pub registered: Registered,
    pub peer: Peer,
}

impl Stream for SocketStream {
    fn peer(&self) -> Peer {
        self.peer
    }

    fn poll_fill(&mut self, cx: &mut Context<'_>, memory: &mut [MaybeUninit<u8>]) -> Poll<io::Result<usize>> {
        let count = ready!(self.registered.poll(Direction::Read, cx, |socket| socket.recv(memory)))?;
        self.registered.record_stream_read(count, memory.len());
        Poll::Ready(Ok(count))
    }

    fn limit_unsent_bytes(&self) {
        // A failure only increases the latency of urgent messages.
        let _ = self.registered.socket().set_tcp_notsent_lowat(UNSENT_BYTES_MAX);
    }

    fn reset_on_close(&self) -> io::Result<()> {
        self.registered.socket().set_linger(Some(Duration::ZERO))
    }

    fn queued_bytes(&self) -> Option<usize> {
        let mut bytes: libc::c_int = 0;
        // SAFETY: the socket is open, and this request, also known as `SIOCOUTQ`, writes one `int`.
        let status =
            unsafe { libc::ioctl(self.registered.socket().as_raw_fd(), libc::TIOCOUTQ, &raw mut bytes) };
        usize::try_from(bytes).ok().filter(|_| status == 0)
    }

    fn is_broken(&self) -> bool {
        let sent = self.registered.socket().send_with_flags(&[], libc::MSG_NOSIGNAL);
        sent.is_err_and(|error| {
            !matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted)
        })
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
