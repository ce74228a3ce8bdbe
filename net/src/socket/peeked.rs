//! A stream whose first bytes can be inspected without consuming them.

use std::io;
use std::mem::MaybeUninit;
use std::pin::Pin;
use std::task::{Context, Poll};

use futures_lite::{AsyncRead, AsyncReadExt, AsyncWrite};

use super::{BoxStream, Peer, Stream, fill_by_copying};

/// Replays the peeked bytes, then reads from the underlying stream.
pub struct PeekedStream {
    prefix: Vec<u8>,
    offset: usize,
    stream: BoxStream,
}

impl PeekedStream {
    pub fn new(prefix: Vec<u8>, stream: BoxStream) -> Self {
        Self { prefix, offset: 0, stream }
    }

    /// Waits for up to `max_len` initial bytes. Peeks nothing if the stream has ended.
    pub(crate) async fn peek(mut stream: BoxStream, max_len: usize) -> io::Result<Self> {
        let mut prefix = vec![0; max_len];
        let count = stream.read(&mut prefix).await?;
        prefix.truncate(count);
        Ok(Self::new(prefix, stream))
    }

    /// Returns the peeked bytes that have not been read yet.
    pub(crate) fn peeked(&self) -> &[u8] {
        &self.prefix[self.offset..]
    }
}

impl Stream for PeekedStream {
    fn peer(&self) -> Peer {
        self.stream.peer()
    }

    fn poll_fill(&mut self, cx: &mut Context<'_>, memory: &mut [MaybeUninit<u8>]) -> Poll<io::Result<usize>> {
        match self.peeked() {
            [] => self.stream.poll_fill(cx, memory),
            _ => fill_by_copying(self, cx, memory),
        }
    }

    fn poll_readable(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if self.peeked().is_empty() { self.stream.poll_readable(cx) } else { Poll::Ready(()) }
    }

    fn buffer_bytes(&self) -> usize {
        self.stream.buffer_bytes()
    }

    fn is_broken(&self) -> bool {
        self.stream.is_broken()
    }
}

impl AsyncRead for PeekedStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        let rest = self.peeked();
        if rest.is_empty() {
            return Pin::new(&mut self.stream).poll_read(cx, buffer);
        }
        let count = rest.len().min(buffer.len());
        buffer[..count].copy_from_slice(&rest[..count]);
        self.offset += count;
        if self.peeked().is_empty() {
            (self.prefix, self.offset) = (Vec::new(), 0);
        }
        Poll::Ready(Ok(count))
    }
}

impl AsyncWrite for PeekedStream {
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
