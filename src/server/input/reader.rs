//! Reads the lines of a TCP connection within the core's connection budget.
//!
//! A connection that waits for input holds only the bytes that it has not processed. When memory is short,
//! connections take turns and read little at a time, which slows the senders down and loses nothing. Before
//! it continues a long line, a connection then reserves room for all of it, so that half-read lines cannot
//! deadlock.

use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_lite::AsyncRead;
use futures_lite::future::{or, poll_once, yield_now};
use tidemark_memory::Reservation;
use tidemark_net::budget::{Budget, ConnectionAccount, Usage};
use tidemark_net::socket::{BoxStream, Stream};
use tidemark_runtime::Runtime;

use super::shutdown::{Shutdown, ShutdownGuard};

/// The size of one read. Its lines are parsed without yielding.
const READ_BYTES: usize = 64 << 10;

/// While memory is short: the size of one read, and the longest partial line that needs no reservation.
const SHORT_BYTES: usize = 2 << 10;

/// While memory is short, complete lines are processed once they reach this size.
const SMALL_BATCH_BYTES: usize = 32 << 10;

/// An estimate for the state of a write, or for the records that TLS buffers.
const TURN_BYTES: usize = 32 << 10;

/// The time to complete a long line while there is no room for others. An HTTP body may pause as long.
const LONG_LINE_TIMEOUT: Duration = Duration::from_secs(30);

/// The outcome of a read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Input {
    /// Bytes were appended.
    More,
    /// Memory is short, so the complete lines must be processed first.
    Full,
    /// The client has closed the connection.
    End,
}

/// A connection and the memory that it holds. Shutdown waits until it is dropped.
pub(super) struct LineReader<'a> {
    pub stream: BoxStream,
    guard: ShutdownGuard<'a>,
    runtime: &'a Runtime,
    line_bytes_max: usize,
    buffer: Reservation<ConnectionAccount>,
    turn: Option<Reservation<ConnectionAccount>>,
    /// The room for a long line, and the time in milliseconds by which the line should be complete.
    long_line: Option<(Reservation<ConnectionAccount>, u64)>,
}

impl<'a> LineReader<'a> {
    pub(super) fn new(
        stream: BoxStream,
        line_bytes_max: usize,
        budget: &Budget,
        shutdown: &'a Shutdown,
        runtime: &'a Runtime,
    ) -> Self {
        let (guard, buffer) = (shutdown.guard(), budget.charge(Usage::Buffer, 0));
        Self { stream, guard, runtime, line_bytes_max, buffer, turn: None, long_line: None }
    }

    pub(super) fn into_stream(self) -> BoxStream {
        self.stream
    }

    /// Appends input to `bytes`, which start with `complete_len` bytes of complete lines. Canceling loses
    /// nothing. Shutdown and timeouts are errors, so that the caller does not store a truncated last line.
    pub(super) async fn read(&mut self, bytes: &mut Vec<u8>, complete_len: usize) -> io::Result<Input> {
        let is_long = bytes.len() - complete_len > SHORT_BYTES;
        let is_ample = self.buffer.account().budget().is_ample();
        if is_ample || complete_len == 0 {
            self.turn = None;
        }
        if is_ample || !is_long {
            self.long_line = None;
        }
        let Self { stream, guard, buffer, .. } = self;
        let read = poll_fn(|cx| {
            if !buffer.account().budget().is_ample() {
                return Poll::Ready(Ok(Input::Full));
            }
            let polled = poll_append(stream, bytes, READ_BYTES, buffer, cx);
            if polled.is_pending() {
                trim(bytes, buffer);
            }
            polled
        });
        match guard.run_io(read).await? {
            Input::Full if complete_len == 0 => Box::pin(self.read_in_turn(bytes)).await,
            Input::Full if self.turn.is_some() && !is_long && complete_len < SMALL_BATCH_BYTES => {
                self.read_available(bytes).await.unwrap_or(Ok(Input::Full))
            }
            input => Ok(input),
        }
    }

    /// Waits for the memory to parse and write `length` bytes of lines. It is held until the next read.
    pub(super) async fn begin_turn(&mut self, length: usize) {
        let mut turn = match self.turn.take() {
            Some(turn) => turn,
            None => self.buffer.account().budget().acquire(Usage::Lines, 0).await,
        };
        // The parser's tables and the batches are each about as large as the text.
        turn.set((TURN_BYTES + 2 * length) as u64);
        self.turn = Some(turn);
    }

    /// Lets other connections proceed. Call it before sending to the client, which may never read.
    pub(super) fn end_turn(&mut self, bytes: &mut Vec<u8>) {
        (self.turn, self.long_line) = (None, None);
        trim(bytes, &mut self.buffer);
    }

    /// Continues the partial line in `bytes` while memory is short.
    async fn read_in_turn(&mut self, bytes: &mut Vec<u8>) -> io::Result<Input> {
        loop {
            self.turn = None;
            trim(bytes, &mut self.buffer);
            yield_now().await;
            self.readable().await?;
            if bytes.len() > SHORT_BYTES && self.long_line.is_none() {
                let room = self.buffer.account().budget().acquire(Usage::LongLine, self.line_bytes_max).await;
                let deadline_ms = self.runtime.monotonic_ms() + LONG_LINE_TIMEOUT.as_millis() as u64;
                self.long_line = Some((room, deadline_ms));
            }
            let queued_ms = self.runtime.monotonic_ms();
            self.begin_turn(0).await;
            if let Some((_, deadline_ms)) = &mut self.long_line {
                // The client is not to blame for this wait.
                *deadline_ms += self.runtime.monotonic_ms().saturating_sub(queued_ms);
            }
            if let Some(input) = self.read_available(bytes).await {
                return input;
            }
        }
    }

    async fn readable(&mut self) -> io::Result<()> {
        let Self { stream, guard, runtime, long_line, .. } = self;
        let overdue = async {
            let Some((room, deadline_ms)) = &*long_line else { return std::future::pending().await };
            let left = Duration::from_millis(deadline_ms.saturating_sub(runtime.monotonic_ms()));
            Err(overdue(room, left, runtime).await)
        };
        guard.run_io(or(poll_fn(|cx| stream.poll_readable(cx).map(Ok)), overdue)).await
    }

    async fn read_available(&mut self, bytes: &mut Vec<u8>) -> Option<io::Result<Input>> {
        poll_once(poll_fn(|cx| poll_append(&mut self.stream, bytes, SHORT_BYTES, &mut self.buffer, cx))).await
    }
}

/// Returns an error once `grace` has passed and other connections lack the memory that `charge` holds.
pub(crate) async fn overdue(
    charge: &Reservation<ConnectionAccount>,
    grace: Duration,
    runtime: &Runtime,
) -> io::Error {
    runtime.sleep(grace).await;
    while !charge.account().is_contended() {
        runtime.sleep(Duration::from_secs(1)).await;
    }
    io::Error::new(io::ErrorKind::TimedOut, "the client stalled while memory for connections was short")
}

fn poll_append(
    stream: &mut BoxStream,
    bytes: &mut Vec<u8>,
    count_max: usize,
    charge: &mut Reservation<ConnectionAccount>,
    cx: &mut Context<'_>,
) -> Poll<io::Result<Input>> {
    let budget = charge.account().budget().clone();
    budget.with_scratch(|scratch| {
        let count = ready!(Pin::new(stream).poll_read(cx, &mut scratch[..count_max]))?;
        bytes.extend_from_slice(&scratch[..count]);
        charge.set(bytes.capacity() as u64);
        Poll::Ready(Ok(if count == 0 { Input::End } else { Input::More }))
    })
}

/// Frees the spare capacity of `bytes` if it is more than growth by doubling leaves.
fn trim(bytes: &mut Vec<u8>, charge: &mut Reservation<ConnectionAccount>) {
    if bytes.capacity() > 2 * bytes.len() {
        bytes.shrink_to_fit();
    }
    charge.set(bytes.capacity() as u64);
}
