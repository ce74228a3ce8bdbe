//! Tells a slow connection from a dead one, so that a request finishes on any link that moves bytes.

use std::cell::{Cell, RefCell};
use std::io;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_lite::future::or;
use futures_lite::{AsyncRead, AsyncWrite};
use tidemark_net::socket::{BoxStream, Peer, Stream};
use tidemark_runtime::Runtime;

/// A stall is noticed up to this fraction of the timeout late.
const CHECKS_PER_TIMEOUT: u32 = 8;

/// A stream that counts its bytes. Clones share it, and it closes when all are dropped.
#[derive(Clone)]
pub(super) struct WatchedStream(Rc<Shared>);

struct Shared {
    stream: RefCell<BoxStream>,
    moved_bytes: Cell<usize>,
}

impl WatchedStream {
    pub(super) fn new(stream: BoxStream) -> Self {
        Self(Rc::new(Shared { stream: RefCell::new(stream), moved_bytes: Cell::new(0) }))
    }

    /// Runs `work`, which uses the stream. Fails once no byte has been read, written or acknowledged by the
    /// peer for `timeout`. The kernel can hold minutes of output for a narrow link.
    pub(super) async fn while_moving<T>(
        &self,
        runtime: &Runtime,
        timeout: Duration,
        work: impl Future<Output = io::Result<T>>,
    ) -> io::Result<T> {
        let stall = async {
            let mark = || (self.0.moved_bytes.get(), self.queued_bytes());
            let (mut last, mut idle_checks) = (mark(), 0);
            while idle_checks < CHECKS_PER_TIMEOUT {
                runtime.sleep(timeout / CHECKS_PER_TIMEOUT).await;
                let previous = std::mem::replace(&mut last, mark());
                idle_checks = if previous == last { idle_checks + 1 } else { 0 };
            }
            Err(io::Error::new(io::ErrorKind::TimedOut, format!("no progress for {timeout:?}")))
        };
        or(work, stall).await
    }

    fn count(&self, polled: Poll<io::Result<usize>>) -> Poll<io::Result<usize>> {
        if let Poll::Ready(Ok(bytes)) = polled {
            self.0.moved_bytes.update(|moved| moved.wrapping_add(bytes));
        }
        polled
    }
}

impl Stream for WatchedStream {
    fn peer(&self) -> Peer {
        self.0.stream.borrow().peer()
    }

    fn queued_bytes(&self) -> Option<usize> {
        self.0.stream.borrow().queued_bytes()
    }
}

impl AsyncRead for WatchedStream {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut [u8]) -> Poll<io::Result<usize>> {
        self.count(Pin::new(&mut *self.0.stream.borrow_mut()).poll_read(cx, buffer))
    }
}

impl AsyncWrite for WatchedStream {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &[u8]) -> Poll<io::Result<usize>> {
        self.count(Pin::new(&mut *self.0.stream.borrow_mut()).poll_write(cx, buffer))
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.0.stream.borrow_mut()).poll_flush(cx)
    }

    fn poll_close(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.0.stream.borrow_mut()).poll_close(cx)
    }
}
