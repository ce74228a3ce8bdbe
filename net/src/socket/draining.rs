//! A stream that stays readable after its peer has stopped reading.
//!
//! A client may close its socket without waiting for responses. Writing the first response then resets the
//! connection and the next write fails, while complete requests are still in the receive buffer. Closing the
//! connection on that error would lose them.

use std::io;
use std::mem::MaybeUninit;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use futures_lite::{AsyncRead, AsyncWrite};

use super::{Peer, Stream};

/// Discards all output after the first write error. [`Stream::is_broken`] then returns true.
pub struct DrainingStream<S> {
    stream: S,
    has_failed: bool,
}

impl<S: Stream> DrainingStream<S> {
    pub fn new(stream: S) -> Self {
        Self { stream, has_failed: false }
    }

    /// Runs a write, flush or close. If it fails, or an earlier one did, reports success with the value of
    /// `discarded`.
    fn poll_output<T>(
        &mut self,
        operation: impl FnOnce(Pin<&mut S>) -> Poll<io::Result<T>>,
        discarded: T,
    ) -> Poll<io::Result<T>> {
        if !self.has_failed {
            match ready!(operation(Pin::new(&mut self.stream))) {
                Ok(value) => return Poll::Ready(Ok(value)),
                Err(_) => self.has_failed = true,
            }
        }
        Poll::Ready(Ok(discarded))
    }
}

impl<S: Stream> Stream for DrainingStream<S> {
    fn peer(&self) -> Peer {
        self.stream.peer()
    }

    fn read_now(&mut self, memory: &mut [MaybeUninit<u8>]) -> Option<io::Result<usize>> {
        self.stream.read_now(memory)
    }

    fn limit_unsent_bytes(&self) {
        self.stream.limit_unsent_bytes();
    }

    fn is_broken(&self) -> bool {
        self.has_failed || self.stream.is_broken()
    }
}

impl<S: Stream> AsyncRead for DrainingStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_read(cx, buffer)
    }
}

impl<S: Stream> AsyncWrite for DrainingStream<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_output(|stream| stream.poll_write(cx, buffer), buffer.len())
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_output(|stream| stream.poll_flush(cx), ())
    }

    fn poll_close(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_output(|stream| stream.poll_close(cx), ())
    }
}
