//! The network I/O abstraction.
//!
//! A [`Stream`] is an ordered byte stream to a peer, and a [`Connector`] opens one. A [`Listener`] returns
//! connections before reading from them, so that they can move to another core. [`system`] is the production
//! implementation and `sim` the simulated one.

use std::future::Future;
use std::mem::MaybeUninit;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::{fmt, io};

use futures_lite::{AsyncRead, AsyncWrite};

pub mod draining;
pub mod peeked;
pub mod reactor;
#[cfg(feature = "sim")]
pub mod sim;
pub mod system;
pub mod tls;
mod tls_records;
pub mod udp;

/// Enough for the TLS record of a health check, and little beside the memory of an idle TLS connection.
pub(crate) const READ_AHEAD_BYTES_MAX: usize = 1 << 10;

/// A connection owned by one core. Dropping it closes it.
pub trait Stream: AsyncRead + AsyncWrite + Unpin + 'static {
    fn peer(&self) -> Peer;

    /// Like [`AsyncRead::poll_read`], for memory that may be uninitialized. `Ok(n)` guarantees that the first
    /// `n` bytes are initialized.
    fn poll_fill(&mut self, cx: &mut Context<'_>, memory: &mut [MaybeUninit<u8>]) -> Poll<io::Result<usize>> {
        fill_by_copying(self, cx, memory)
    }

    /// Consumes the next byte if it is available, and decoding it takes at most [`READ_AHEAD_BYTES_MAX`] of
    /// input. Does not promise a wakeup otherwise. An error is lost, and the stream then seems to end.
    fn read_ahead(&mut self, cx: &mut Context<'_>) -> Option<u8> {
        read_byte(self, cx)
    }

    /// Returns whether input has arrived that cannot be decoded until more follows.
    fn has_partial_input(&self) -> bool {
        false
    }

    /// Waits for input, its end or an error, without needing a buffer. The next read may still have to wait.
    fn poll_readable(&mut self, _: &mut Context<'_>) -> Poll<()> {
        Poll::Ready(())
    }

    /// Returns the memory that the stream's own buffers need while it is in use.
    fn buffer_bytes(&self) -> usize {
        0
    }

    /// Limits unsent data in the kernel, so that urgent messages do not queue behind bulk data.
    fn limit_unsent_bytes(&self) {}

    /// Makes the kernel discard unsent output when the stream is dropped or the process dies, instead of
    /// delivering it later. Call it before wrapping the stream in TLS.
    fn reset_on_close(&self) -> io::Result<()> {
        Ok(())
    }

    /// Returns the size of the output that the kernel holds for the peer, if known. Makes a system call.
    fn queued_bytes(&self) -> Option<usize> {
        None
    }

    /// Returns whether the peer is known to have disconnected, without sending data. A closed TCP peer is
    /// detected only after a write to it.
    fn is_broken(&self) -> bool {
        false
    }
}

fn read_byte<S: AsyncRead + Unpin + ?Sized>(stream: &mut S, cx: &mut Context<'_>) -> Option<u8> {
    let mut byte = [0];
    matches!(Pin::new(stream).poll_read(cx, &mut byte), Poll::Ready(Ok(1))).then_some(byte[0])
}

/// Implements [`Stream::poll_fill`] with a buffer on the stack. Zeroing the caller's memory would cost more
/// than the copy, because the buffers of many connections do not fit in the CPU's cache.
fn fill_by_copying<S: AsyncRead + Unpin + ?Sized>(
    stream: &mut S,
    cx: &mut Context<'_>,
    memory: &mut [MaybeUninit<u8>],
) -> Poll<io::Result<usize>> {
    const COPY_BYTES_MAX: usize = 8 << 10;
    let buffer = &mut [0; COPY_BYTES_MAX][..memory.len().min(COPY_BYTES_MAX)];
    let count = ready!(Pin::new(stream).poll_read(cx, buffer))?;
    memory[..count].write_copy_of_slice(&buffer[..count]);
    Poll::Ready(Ok(count))
}

/// A type-erased stream. Dynamic dispatch is negligible next to a system call.
pub type BoxStream = Box<dyn Stream>;

impl Stream for BoxStream {
    fn peer(&self) -> Peer {
        (**self).peer()
    }

    fn poll_fill(&mut self, cx: &mut Context<'_>, memory: &mut [MaybeUninit<u8>]) -> Poll<io::Result<usize>> {
        (**self).poll_fill(cx, memory)
    }

    fn read_ahead(&mut self, cx: &mut Context<'_>) -> Option<u8> {
        (**self).read_ahead(cx)
    }

    fn has_partial_input(&self) -> bool {
        (**self).has_partial_input()
    }

    fn poll_readable(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        (**self).poll_readable(cx)
    }

    fn buffer_bytes(&self) -> usize {
        (**self).buffer_bytes()
    }

    fn limit_unsent_bytes(&self) {
        (**self).limit_unsent_bytes();
    }

    fn reset_on_close(&self) -> io::Result<()> {
        (**self).reset_on_close()
    }

    fn queued_bytes(&self) -> Option<usize> {
        (**self).queued_bytes()
    }

    fn is_broken(&self) -> bool {
        (**self).is_broken()
    }
}

/// The remote end of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Peer {
    Tcp(SocketAddr),
    /// The sender of a datagram.
    Udp(IpAddr),
    Unix,
    /// A simulated peer, identified by a number.
    Simulated(u64),
}

impl Peer {
    /// Returns whether the peer is on this machine.
    pub fn is_local(&self) -> bool {
        match self {
            Self::Tcp(address) => address.ip().to_canonical().is_loopback(),
            Self::Udp(address) => address.to_canonical().is_loopback(),
            Self::Unix => true,
            Self::Simulated(_) => false,
        }
    }
}

impl fmt::Display for Peer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            // A dual-stack socket reports IPv4 peers as IPv4-mapped IPv6 addresses.
            Self::Tcp(address) => write!(f, "{}", address.ip().to_canonical()),
            Self::Udp(address) => write!(f, "{}", address.to_canonical()),
            Self::Unix => f.write_str("@"),
            Self::Simulated(number) => write!(f, "peer-{number}"),
        }
    }
}

/// A connection that is being opened.
pub type Connecting = Pin<Box<dyn Future<Output = io::Result<BoxStream>>>>;

/// Opens connections.
pub trait Connector: 'static {
    /// Connects to `address`. The caller must apply a timeout.
    fn connect(&self, address: SocketAddr) -> Connecting;
}

/// Accepts connections.
pub trait Listener: 'static {
    /// An accepted connection that is not yet bound to a core.
    type Accepted;

    async fn accept(&self) -> io::Result<Self::Accepted>;

    /// Creates the stream. Call this on the core that will use it.
    fn open(&self, accepted: Self::Accepted) -> io::Result<BoxStream>;
}
