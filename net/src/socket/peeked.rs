//! A stream whose first bytes can be inspected without consuming them.

use std::io;
use std::mem::MaybeUninit;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use futures_lite::{AsyncRead, AsyncReadExt, AsyncWrite};

use super::tls_records::RecordPosition;
use super::{BoxStream, Peer, READ_AHEAD_BYTES_MAX, Stream, fill_by_copying};

/// Replays the peeked bytes, then reads from the underlying stream.
pub struct PeekedStream {
    prefix: Vec<u8>,
    offset: usize,
    stream: BoxStream,
    /// While reads are limited, how many more bytes they take from `stream` before one yields.
    allowance: Option<usize>,
    /// Set if the input consists of TLS records.
    records: Option<RecordPosition>,
}

impl PeekedStream {
    pub fn new(prefix: Vec<u8>, stream: BoxStream) -> Self {
        Self { prefix, offset: 0, stream, allowance: None, records: None }
    }

    /// Waits for up to `max_len` initial bytes. Peeks nothing if the stream has ended.
    pub(crate) async fn peek(mut stream: BoxStream, max_len: usize) -> io::Result<Self> {
        let mut prefix = vec![0; max_len];
        let count = stream.read(&mut prefix).await?;
        prefix.truncate(count);
        Ok(Self::new(prefix, stream))
    }

    /// Sets whether reads yield after every [`READ_AHEAD_BYTES_MAX`], which stops a reader that would
    /// otherwise buffer all that has arrived.
    pub(super) fn limit_reads(&mut self, is_limited: bool) {
        self.allowance = is_limited.then_some(READ_AHEAD_BYTES_MAX);
    }

    /// Makes an incomplete TLS record count as [partial input](Stream::has_partial_input). Call it before the
    /// first read.
    pub(super) fn follow_tls_records(&mut self) {
        self.records.insert(RecordPosition::default()).advance(&self.prefix);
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
            [] if self.records.is_none() => self.stream.poll_fill(cx, memory),
            _ => fill_by_copying(self, cx, memory),
        }
    }

    fn has_partial_input(&self) -> bool {
        self.records.as_ref().is_some_and(RecordPosition::is_inside_record) || self.stream.has_partial_input()
    }

    fn poll_readable(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if self.peeked().is_empty() { self.stream.poll_readable(cx) } else { Poll::Ready(()) }
    }

    fn buffer_bytes(&self) -> usize {
        self.stream.buffer_bytes()
    }

    fn queued_bytes(&self) -> Option<usize> {
        self.stream.queued_bytes()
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
            let length = match self.allowance {
                Some(0) => {
                    self.limit_reads(true);
                    cx.waker().wake_by_ref();
                    return Poll::Pending;
                }
                allowance => allowance.unwrap_or(usize::MAX).min(buffer.len()),
            };
            let count = ready!(Pin::new(&mut self.stream).poll_read(cx, &mut buffer[..length]))?;
            self.allowance = self.allowance.map(|allowance| allowance - count);
            if let Some(records) = &mut self.records {
                records.advance(&buffer[..count]);
            }
            return Poll::Ready(Ok(count));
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

#[cfg(all(test, feature = "sim"))]
mod tests {
    use futures_lite::AsyncWriteExt;
    use futures_lite::future::{block_on, poll_once};

    use super::*;
    use crate::socket::sim::{Faults, pair};

    #[test]
    fn limited_reads_yield_and_lose_nothing() -> io::Result<()> {
        block_on(async {
            let (mut client, server) = pair(1, Faults { delay_percent: 0, ..Faults::default() });
            let mut bytes = [0; 3 * READ_AHEAD_BYTES_MAX];
            client.write_all(&[7; 3 * READ_AHEAD_BYTES_MAX]).await?;
            let mut stream = PeekedStream::new(Vec::new(), Box::new(server));
            stream.limit_reads(true);
            assert!(poll_once(stream.read_exact(&mut bytes)).await.is_none());
            assert_eq!(bytes.iter().position(|&byte| byte == 0), Some(READ_AHEAD_BYTES_MAX));
            stream.read_exact(&mut bytes[READ_AHEAD_BYTES_MAX..]).await?;
            assert!(bytes.iter().all(|&byte| byte == 7));
            Ok(())
        })
    }
}
