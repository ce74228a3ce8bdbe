//! Sockets on io_uring. Usable only inside a glommio executor.

use std::future::poll_fn;
use std::io;
use std::mem::MaybeUninit;
use std::net::SocketAddr;
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, IntoRawFd, OwnedFd};
use std::pin::{Pin, pin};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Wake, Waker};

use futures_lite::{AsyncRead, AsyncWrite};
use glommio::net as glommio_net;
use socket2::SockRef;

use super::connection;
use crate::socket::udp::Datagrams;
use crate::socket::{BoxStream, Peer, Stream};

fn io_error(error: glommio::GlommioError<()>) -> io::Error {
    match error {
        glommio::GlommioError::IoError(error) => error,
        other => io::Error::other(other.to_string()),
    }
}

/// Awaits a socket operation, without polling it while it holds a waker for this task.
///
/// Except in the reads and writes of a stream, glommio stores another waker at every poll. It releases them
/// when the operation completes, which an `accept` may never do.
async fn complete<T>(operation: impl Future<Output = glommio::Result<T, ()>>) -> io::Result<T> {
    struct Registration(Waker);
    impl Wake for Registration {
        fn wake(self: Arc<Self>) {
            self.0.wake_by_ref();
        }
    }
    let (mut operation, mut stored) = (pin!(operation), Weak::<Registration>::new());
    poll_fn(|cx| {
        if stored.upgrade().is_some_and(|stored| stored.0.data() == cx.waker().data()) {
            return Poll::Pending;
        }
        let registration = Arc::new(Registration(cx.waker().clone()));
        stored = Arc::downgrade(&registration);
        operation.as_mut().poll(&mut Context::from_waker(&registration.into())).map_err(io_error)
    })
    .await
}

pub(super) struct Listener(glommio_net::TcpListener);

impl Listener {
    pub(super) fn new(socket: OwnedFd) -> Self {
        // SAFETY: ownership of the listening descriptor is transferred here. glommio only calls `accept` on
        // it, which works the same for TCP and Unix sockets.
        Self(unsafe { glommio_net::TcpListener::from_raw_fd(socket.into_raw_fd()) })
    }

    pub(super) async fn accept(&self) -> io::Result<Accepted> {
        Ok(Accepted(Some(complete(self.0.shared_accept()).await?)))
    }
}

/// An accepted connection. Unlike glommio's type, it closes the socket when it is dropped.
pub(super) struct Accepted(Option<glommio_net::AcceptedTcpStream>);

impl Drop for Accepted {
    fn drop(&mut self) {
        if let Some(socket) = self.0.take() {
            drop(socket.bind_to_executor());
        }
    }
}

impl Accepted {
    pub(super) fn open(mut self, is_unix: bool) -> io::Result<BoxStream> {
        let stream = self.0.take().expect("BUG: accepted connection was opened twice").bind_to_executor();
        let peer = connection::prepare_accepted(&SockRef::from(&descriptor(&stream)), is_unix)?;
        Ok(Box::new(SocketStream { stream, peer }))
    }
}

pub(super) async fn connect(address: SocketAddr) -> io::Result<BoxStream> {
    let stream = complete(glommio_net::TcpStream::connect(address)).await?;
    stream.set_nodelay(true).map_err(io_error)?;
    connection::enable_keepalive(&SockRef::from(&descriptor(&stream)))?;
    Ok(Box::new(SocketStream { stream, peer: Peer::Tcp(address) }))
}

fn descriptor(stream: &glommio_net::TcpStream) -> BorrowedFd<'_> {
    // SAFETY: the descriptor stays open as long as `stream`, which outlives this borrow.
    unsafe { BorrowedFd::borrow_raw(stream.as_raw_fd()) }
}

/// A connected socket of this core.
struct SocketStream {
    stream: glommio_net::TcpStream,
    peer: Peer,
}

impl Stream for SocketStream {
    fn peer(&self) -> Peer {
        self.peer
    }

    fn read_now(&mut self, memory: &mut [MaybeUninit<u8>]) -> Option<io::Result<usize>> {
        match SockRef::from(&descriptor(&self.stream)).recv_with_flags(memory, libc::MSG_DONTWAIT) {
            Err(error) if matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted) => {
                None
            }
            read => Some(read),
        }
    }

    fn limit_unsent_bytes(&self) {
        connection::limit_unsent_bytes(&SockRef::from(&descriptor(&self.stream)));
    }

    fn is_broken(&self) -> bool {
        connection::is_broken(&SockRef::from(&descriptor(&self.stream)))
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

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_close(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_close(cx)
    }
}

/// A UDP socket of this core.
pub(super) struct UdpSocket(glommio_net::UdpSocket);

impl UdpSocket {
    pub(super) fn new(socket: OwnedFd) -> Self {
        // SAFETY: ownership of the bound descriptor is transferred here.
        Self(unsafe { glommio_net::UdpSocket::from_raw_fd(socket.into_raw_fd()) })
    }

    /// Waits for datagrams and receives one batch.
    pub(super) async fn receive_many(&self, into: &mut Datagrams) -> io::Result<usize> {
        // SAFETY: the descriptor stays open as long as this socket, which outlives the borrow.
        let socket = unsafe { BorrowedFd::borrow_raw(self.0.as_raw_fd()) };
        loop {
            // Peeking waits for a datagram without consuming it.
            complete(self.0.peek_from(&mut [0])).await?;
            match into.receive(socket) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                result => return result,
            }
        }
    }

    /// Sends one datagram.
    pub(super) async fn send(&self, bytes: &[u8], to: SocketAddr) -> io::Result<usize> {
        complete(self.0.send_to(bytes, to)).await
    }
}

#[cfg(test)]
mod tests {
    use futures_lite::future::poll_once;

    use super::*;

    #[test]
    fn pending_accept_can_be_polled_any_number_of_times() {
        let socket = std::net::TcpListener::bind("127.0.0.1:0").expect("failed to bind");
        let address = socket.local_addr().expect("the socket has no address");
        glommio::LocalExecutor::default().run(async {
            let listener = Listener::new(socket.into());
            let mut accepting = pin!(listener.accept());
            for _ in 0..=u16::MAX {
                assert!(poll_once(&mut accepting).await.is_none());
            }
            let _client = std::net::TcpStream::connect(address).expect("failed to connect");
            assert!(accepting.await.is_ok());
        });
    }
}
