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

use super::{Peer, Stream, fill_by_copying};

/// Discards all output after the first write error. [`Stream::is_broken`] then returns true.
pub struct DrainingStream<S> {
    stream: S,
    has_failed: bool,
    /// The result of the read in `poll_readable`: a byte, or `None` at the end of the stream.
    peeked: Option<io::Result<Option<u8>>>,
}

impl<S: Stream> DrainingStream<S> {
    pub fn new(stream: S) -> Self {
        Self { stream, has_failed: false, peeked: None }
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

    fn poll_fill(&mut self, cx: &mut Context<'_>, memory: &mut [MaybeUninit<u8>]) -> Poll<io::Result<usize>> {
        match self.peeked {
            Some(_) => fill_by_copying(self, cx, memory),
            None => self.stream.poll_fill(cx, memory),
        }
    }

    fn poll_readable(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if self.peeked.is_none() {
            let mut byte = [0];
            let read = ready!(Pin::new(&mut self.stream).poll_read(cx, &mut byte));
            self.peeked = Some(read.map(|count| (count > 0).then_some(byte[0])));
        }
        Poll::Ready(())
    }

    fn limit_unsent_bytes(&self) {
        self.stream.limit_unsent_bytes();
    }

    fn queued_bytes(&self) -> Option<usize> {
        self.stream.queued_bytes()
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
        let Some(peeked) = self.peeked.take_if(|_| !buffer.is_empty()) else {
            return Pin::new(&mut self.stream).poll_read(cx, buffer);
        };
        let Some(byte) = peeked? else { return Poll::Ready(Ok(0)) };
        buffer[0] = byte;
        // Also return what arrived with the byte, because the first read may select the protocol.
        if buffer.len() > 1 {
            match Pin::new(&mut self.stream).poll_read(cx, &mut buffer[1..]) {
                Poll::Ready(Ok(count)) => return Poll::Ready(Ok(1 + count)),
                Poll::Ready(Err(error)) => self.peeked = Some(Err(error)),
                Poll::Pending => {}
            }
        }
        Poll::Ready(Ok(1))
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
