//! Adapts a futures stream to hyper's I/O traits.
//!
//! A *probe* is one byte of the response that is sent early. If the client has closed its socket, the probe
//! triggers a TCP reset, which reveals the disconnect.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::io::IoSlice;
use std::mem::MaybeUninit;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};

use super::connection::Connection;
use super::hangup::{Probe, STATUS_PREFIX, Step};
use super::request_target::{QueryTail, RequestLine};
use crate::budget::SCRATCH_BYTES;
use crate::socket::Stream;

pub(super) struct HyperIo<S> {
    stream: S,
    /// State of an accepted connection. `None` for an outgoing one.
    connection: Option<Rc<Connection>>,
    request_line: RequestLine,
    /// Bytes already read, which hyper receives before any others.
    buffered: VecDeque<u8>,
    /// A byte that was read ahead, or while checking for a disconnect. It follows `buffered`.
    peeked: Option<u8>,
    /// Number of bytes of the next response that were already sent as probes.
    probe_bytes_sent: usize,
    /// hyper's last read was for a request head, and found no input.
    awaits_head: bool,
    /// Neither hyper nor the stream holds output.
    is_flushed: bool,
    /// A read failed because there was no memory for a long head.
    is_head_refused: bool,
}

impl<S: Stream> HyperIo<S> {
    pub(super) fn new(stream: S, connection: Rc<Connection>) -> Self {
        Self { connection: Some(connection), ..Self::outgoing(stream) }
    }

    /// Wraps an outgoing connection.
    pub(super) fn outgoing(stream: S) -> Self {
        let (request_line, buffered) = Default::default();
        Self {
            stream,
            connection: None,
            request_line,
            buffered,
            peeked: None,
            probe_bytes_sent: 0,
            awaits_head: false,
            is_flushed: true,
            is_head_refused: false,
        }
    }

    pub(super) fn stream(&self) -> &S {
        &self.stream
    }

    pub(super) fn into_stream(self) -> S {
        self.stream
    }

    /// Returns the first byte of the next request, if it has arrived and takes little memory to read.
    pub(super) fn read_ahead(&mut self, cx: &mut Context<'_>) -> Option<u8> {
        self.peeked = self.peeked.or_else(|| self.stream.read_ahead(cx));
        self.peeked
    }

    /// Returns whether hyper, which has just been polled, has nothing to do until a request arrives.
    pub(super) fn is_between_requests(&self) -> bool {
        self.awaits_head && self.is_flushed
    }

    /// Returns whether hyper is between requests, and the stream holds no part of the next one.
    pub(super) fn is_silent(&self) -> bool {
        self.is_between_requests() && !self.stream.has_partial_input()
    }

    /// Returns whether a long head was refused, and a response to it would not interrupt another.
    pub(super) fn owes_refusal(&self) -> bool {
        self.is_head_refused && self.is_flushed
    }

    /// Takes back the input that an instance of hyper has not parsed. Call it only between requests.
    pub(super) fn unread(&mut self, bytes: &[u8]) {
        self.buffered = bytes.to_vec().into();
    }

    pub(super) fn poll_readable(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.stream.poll_readable(cx)
    }

    /// See [`RequestLine::take_query_tail`].
    pub(super) fn take_query_tail(&mut self) -> Option<crate::Result<QueryTail>> {
        self.request_line.take_query_tail()
    }

    /// Checks whether the client of a cancellable request has disconnected, and wakes the task if so. Call it
    /// after polling hyper, because hyper then has no buffered output unless the socket is full.
    pub(super) fn poll_disconnect(&mut self, connection: &Connection, cx: &mut Context<'_>) {
        let hangup = &connection.disconnect_detector;
        loop {
            match hangup.next_step(|| connection.now_ms()) {
                Step::Wait => return,
                Step::Read => match self.peek(cx) {
                    Poll::Pending => return,
                    Poll::Ready(()) => {
                        hangup.input_ended();
                        // Poll again, because hyper may be waiting for the peeked byte, and a streamed
                        // HTTP/1.0 response may now send the byte that it held back as a probe (see
                        // `WithholdLastByte`).
                        cx.waker().wake_by_ref();
                    }
                },
                Step::Check(probe) => {
                    if probe.is_some_and(|probe| !connection.download.is_blocked() && self.probe(probe, cx)) {
                        hangup.probe_sent(connection.now_ms());
                    }
                    if self.stream.is_broken() {
                        hangup.mark_disconnected();
                    }
                }
            }
            if hangup.is_disconnected() {
                cx.waker().wake_by_ref();
            }
        }
    }

    /// Waits for one more byte or the end of the input. An error counts as the end of the input, because TLS
    /// reports a half-close without `close_notify` as an error.
    fn peek(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if self.peeked.is_none() {
            let mut byte = [0];
            let read = ready!(Pin::new(&mut self.stream).poll_read(cx, &mut byte));
            self.peeked = matches!(read, Ok(1)).then_some(byte[0]);
        }
        Poll::Ready(())
    }

    /// Sends one response byte early to test whether the client is still connected (see `hangup`). Returns
    /// whether the byte was sent.
    fn probe(&mut self, probe: Probe, cx: &mut Context<'_>) -> bool {
        let byte = match probe {
            Probe::Status => STATUS_PREFIX.get(self.probe_bytes_sent),
            Probe::Chunk => Some(&b'0'),
        };
        let Some(&byte) = byte else { return false };
        let is_sent = matches!(Pin::new(&mut self.stream).poll_write(cx, &[byte]), Poll::Ready(Ok(1)));
        self.probe_bytes_sent += usize::from(is_sent && matches!(probe, Probe::Status));
        // If this flush is incomplete or fails, hyper's next flush completes it or reports the error.
        let _ = Pin::new(&mut self.stream).poll_flush(cx);
        is_sent
    }

    /// Returns how many of the next `length` output bytes to skip, because they were already sent as probes
    /// or the client has disconnected. Returns `None` if they must be written normally.
    fn skip_output(&mut self, length: usize) -> Option<usize> {
        if self.is_disconnected() {
            return Some(length);
        }
        if self.probe_bytes_sent == 0 {
            return None;
        }
        let count = self.probe_bytes_sent.min(length);
        self.probe_bytes_sent -= count;
        Some(count)
    }

    fn is_disconnected(&self) -> bool {
        self.connection.as_ref().is_some_and(|connection| connection.disconnect_detector.is_disconnected())
    }

    /// Records a read. Returns replacement bytes for hyper if the request line was rewritten.
    fn on_read(&mut self, read: &[u8]) -> Option<Vec<u8>> {
        let connection = self.connection.as_ref()?;
        let encoded = self.request_line.encode(read, connection.awaits_request(), &connection.table.budget);
        connection.record_read(read);
        encoded
    }

    /// Initializes the start of `memory` with input, and returns its length.
    fn poll_fill(
        &mut self,
        cx: &mut Context<'_>,
        memory: &mut [MaybeUninit<u8>],
    ) -> Poll<std::io::Result<usize>> {
        if !self.buffered.is_empty() {
            return Poll::Ready(Ok(self.read_buffered(memory)));
        }
        let mut count = match self.peeked.take_if(|_| !memory.is_empty()) {
            Some(byte) => {
                memory[0].write(byte);
                // Add what follows, because hyper doubles its buffer if a head needs a second read. As in
                // `peek`, an error counts as the end of the input.
                match (memory.len() > 1).then(|| self.stream.poll_fill(cx, &mut memory[1..])) {
                    Some(Poll::Ready(Ok(count))) => 1 + count,
                    _ => 1,
                }
            }
            None => ready!(self.stream.poll_fill(cx, memory))?,
        };
        assert!(count <= memory.len(), "BUG: a stream read more than the buffer holds");
        // SAFETY: `count` bytes were initialized, either above or by the stream.
        let read = unsafe { &*(std::ptr::from_ref(&memory[..count]) as *const [u8]) };
        if let Some(encoded) = self.on_read(read).filter(|_| count > 0) {
            if encoded.is_empty() {
                // All bytes belong to the part of a long query string that bypasses hyper. An empty read
                // would look like EOF to hyper, so read again.
                cx.waker().wake_by_ref();
                return Poll::Pending;
            }
            self.buffered = encoded.into();
            count = self.read_buffered(memory);
        }
        Poll::Ready(Ok(count))
    }

    /// Moves as many buffered bytes as fit into `memory`, and returns their count.
    fn read_buffered(&mut self, memory: &mut [MaybeUninit<u8>]) -> usize {
        let count = memory.len().min(self.buffered.len());
        for (slot, byte) in memory.iter_mut().zip(self.buffered.drain(..count)) {
            slot.write(byte);
        }
        count
    }
}

impl<S: Stream> hyper::rt::Read for HyperIo<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        mut cursor: hyper::rt::ReadBufCursor<'_>,
    ) -> Poll<std::io::Result<()>> {
        // SAFETY: the memory is only written to, never de-initialized.
        let memory = unsafe { cursor.as_mut() };
        let length = match &self.connection {
            Some(connection) => connection.memory.plan_read(memory.len()),
            None => Some(memory.len()),
        };
        let Some(length) = length else {
            self.is_head_refused = true;
            return Poll::Ready(Err(std::io::ErrorKind::OutOfMemory.into()));
        };
        let this = &mut *self;
        let polled = this.poll_fill(cx, &mut memory[..length]);
        if let Some(connection) = &this.connection {
            let is_head = connection.requests_active.get() == 0;
            connection.is_read_blocked.set(polled.is_pending());
            this.awaits_head = is_head && polled.is_pending();
            if is_head && let Poll::Ready(Ok(count)) = polled {
                connection.memory.add_head_bytes(count);
            }
        }
        let count = ready!(polled)?;
        // SAFETY: the first `count` bytes are initialized.
        unsafe { cursor.advance(count) };
        Poll::Ready(Ok(()))
    }
}

impl<S: Stream> hyper::rt::Write for HyperIo<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &[u8],
    ) -> Poll<std::io::Result<usize>> {
        self.is_flushed = false;
        let written = match self.skip_output(buffer.len()) {
            Some(count) => Poll::Ready(Ok(count)),
            None => Pin::new(&mut self.stream).poll_write(cx, buffer),
        };
        match (&self.connection, &written) {
            (Some(connection), Poll::Ready(Ok(count))) => connection.record_write(*count),
            (Some(connection), Poll::Pending) => connection.record_write_blocked(),
            (_, Poll::Ready(Err(_))) | (None, _) => {}
        }
        written
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<std::io::Result<()>> {
        let flushed = match self.is_disconnected() {
            true => Poll::Ready(Ok(())),
            false => Pin::new(&mut self.stream).poll_flush(cx),
        };
        // hyper flushes the stream only after it has written everything.
        self.is_flushed = flushed.is_ready();
        match &self.connection {
            Some(connection) if self.is_flushed => {
                connection.download.end_pause();
                connection.memory.set_unsent(0);
                if connection.requests_active.get() == 0 {
                    connection.memory.end_response();
                }
            }
            Some(connection) => connection.record_write_blocked(),
            None => {}
        }
        flushed
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<std::io::Result<()>> {
        if self.is_disconnected() {
            return Poll::Ready(Ok(()));
        }
        Pin::new(&mut self.stream).poll_close(cx)
    }
}

/// A stream shared between hyper and the disconnect check, which runs between polls of hyper.
pub(super) struct SharedIo<'a, S>(pub &'a RefCell<HyperIo<S>>, pub &'a Connection);

impl<S: Stream> hyper::rt::Read for SharedIo<'_, S> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        cursor: hyper::rt::ReadBufCursor<'_>,
    ) -> Poll<std::io::Result<()>> {
        Pin::new(&mut *self.0.borrow_mut()).poll_read(cx, cursor)
    }
}

impl<S: Stream> hyper::rt::Write for SharedIo<'_, S> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &[u8]) -> Poll<std::io::Result<usize>> {
        Pin::new(&mut *self.0.borrow_mut()).poll_write(cx, buffer)
    }

    /// Makes hyper queue the chunks of a response, instead of copying them to a buffer that never shrinks.
    fn is_write_vectored(&self) -> bool {
        true
    }

    /// Joins the slices in the core's shared buffer, because not every stream can send several at once.
    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<std::io::Result<usize>> {
        let connection = self.1;
        let written = match slices {
            [first, rest @ ..] if rest.is_empty() || first.len() >= SCRATCH_BYTES => {
                self.poll_write(cx, first)
            }
            _ => connection.table.budget.with_scratch(|scratch| {
                let mut length = 0;
                for slice in slices {
                    let count = slice.len().min(scratch.len() - length);
                    scratch[length..length + count].copy_from_slice(&slice[..count]);
                    length += count;
                }
                self.poll_write(cx, &scratch[..length])
            }),
        };
        // The chunks of a query's response carry their own charge.
        if written.is_pending() && !connection.holds_memory.get() {
            connection.memory.set_unsent(slices.iter().map(|slice| slice.len()).sum());
        }
        written
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<std::io::Result<()>> {
        Pin::new(&mut *self.0.borrow_mut()).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<std::io::Result<()>> {
        Pin::new(&mut *self.0.borrow_mut()).poll_shutdown(cx)
    }
}
