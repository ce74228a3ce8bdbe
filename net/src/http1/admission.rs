//! Decides in which queue a request waits for the memory to read it.
//!
//! Writes hold their memory until the disk has answered, so a probe must not queue behind them. If a request
//! would have to wait, its first byte is therefore read ahead. GET and HEAD requests use [`Usage::Head`], and
//! the others wait for [`Usage::Request`] with the rest of their input in the kernel.

use std::cell::RefCell;
use std::future::poll_fn;
use std::io;
use std::mem::MaybeUninit;
use std::pin::Pin;
use std::task::{Context, Poll};

use futures_lite::{AsyncRead, AsyncWrite};

use super::io::HyperIo;
use crate::budget::{Budget, Usage};
use crate::socket::{Peer, Stream, fill_by_copying};

/// Waits until there is room for the request that has arrived. Returns the usage to charge it to, which the
/// caller must do before it yields.
pub(super) async fn admit<S: Stream>(budget: &Budget, io: &RefCell<HyperIo<ReadAhead<S>>>) -> Usage {
    if !budget.would_wait(Usage::Request) {
        return Usage::Request;
    }
    let mut charge = budget.acquire(Usage::Head, 0).await;
    let start = poll_fn(|cx| Poll::Ready(io.borrow_mut().stream_mut().read_ahead(cx, budget))).await;
    if matches!(start.first_byte, Some(b'G' | b'H')) {
        return Usage::Head;
    }
    charge.set(start.held_bytes as u64);
    budget.acquire(Usage::Request, 0).await;
    Usage::Request
}

/// The result of [`ReadAhead::read_ahead`].
struct RequestStart {
    first_byte: Option<u8>,
    /// The memory that the input occupies until it is read.
    held_bytes: usize,
}

/// A stream that replays what was read ahead.
pub(super) struct ReadAhead<S> {
    stream: S,
    bytes: Vec<u8>,
    /// A failed read, which follows `bytes`.
    error: Option<io::Error>,
}

impl<S: Stream> ReadAhead<S> {
    pub(super) fn new(stream: S) -> Self {
        Self { stream, bytes: Vec::new(), error: None }
    }

    /// Reads as little as possible, without waiting. That is one byte, or with TLS a whole record.
    fn read_ahead(&mut self, cx: &mut Context<'_>, budget: &Budget) -> RequestStart {
        let buffer_bytes = self.stream.buffer_bytes();
        if self.is_drained() {
            budget.with_scratch(|scratch| {
                let length = buffer_bytes.clamp(1, scratch.len());
                match Pin::new(&mut self.stream).poll_read(cx, &mut scratch[..length]) {
                    Poll::Ready(Ok(count)) => self.bytes = scratch[..count].to_vec(),
                    Poll::Ready(Err(error)) => self.error = Some(error),
                    Poll::Pending => {}
                }
            });
        }
        // TLS keeps the buffer of the record, whose size is unknown while it is incomplete.
        let held_bytes = if self.bytes.is_empty() { buffer_bytes } else { 2 * self.bytes.len() };
        RequestStart { first_byte: self.bytes.first().copied(), held_bytes }
    }

    fn is_drained(&self) -> bool {
        self.bytes.is_empty() && self.error.is_none()
    }
}

impl<S: Stream> Stream for ReadAhead<S> {
    fn peer(&self) -> Peer {
        self.stream.peer()
    }

    fn poll_fill(&mut self, cx: &mut Context<'_>, memory: &mut [MaybeUninit<u8>]) -> Poll<io::Result<usize>> {
        if self.is_drained() { self.stream.poll_fill(cx, memory) } else { fill_by_copying(self, cx, memory) }
    }

    fn poll_readable(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if self.is_drained() { self.stream.poll_readable(cx) } else { Poll::Ready(()) }
    }

    fn is_broken(&self) -> bool {
        self.stream.is_broken()
    }
}

impl<S: Stream> AsyncRead for ReadAhead<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        if self.bytes.is_empty() {
            return match self.error.take() {
                Some(error) => Poll::Ready(Err(error)),
                None => Pin::new(&mut self.stream).poll_read(cx, buffer),
            };
        }
        let mut count = self.bytes.len().min(buffer.len());
        buffer[..count].copy_from_slice(&self.bytes[..count]);
        self.bytes = self.bytes.split_off(count);
        // Also return what follows, because hyper doubles its buffer if a head needs a second read.
        if count < buffer.len() {
            match Pin::new(&mut self.stream).poll_read(cx, &mut buffer[count..]) {
                Poll::Ready(Ok(more)) => count += more,
                Poll::Ready(Err(error)) => self.error = Some(error),
                Poll::Pending => {}
            }
        }
        Poll::Ready(Ok(count))
    }
}

impl<S: Stream> AsyncWrite for ReadAhead<S> {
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
