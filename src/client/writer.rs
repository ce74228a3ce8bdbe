//! Many points, written in batches, for threads.

use std::fmt;
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use crate::buffer::Buffer;
use crate::{Client, Error, Point};

/// When a writer sends, and how much it keeps.
#[derive(Debug, Clone)]
pub struct Batching {
    /// A batch of so many points is sent at once.
    pub points: usize,
    /// A smaller one is sent when its first point has waited so long.
    pub interval: Duration,
    /// Bytes of line protocol that may wait, be on their way, or be unwritten.
    pub buffer_bytes: usize,
}

impl Default for Batching {
    fn default() -> Self {
        Self { points: 5_000, interval: Duration::from_secs(1), buffer_bytes: 64 << 20 }
    }
}

/// Gathers points into batches and writes them. Threads may share it.
///
/// [`close`](Self::close) it at the end: that says what was not written. A writer that is only dropped writes what waits as well,
/// but nobody hears of what fails.
#[derive(Debug)]
pub struct Writer {
    buffer: Arc<Buffer>,
    sending: Option<JoinHandle<()>>,
}

impl Writer {
    pub fn new(client: Client, batching: Batching) -> Self {
        let buffer = Arc::new(Buffer::new(client, batching));
        let sender = Arc::clone(&buffer);
        Self { buffer, sending: Some(thread::spawn(move || sender.send_batches())) }
    }

    /// Accepts a point; waits for room while the buffer is full.
    ///
    /// An error says that the point was not accepted: line protocol cannot say it, or the buffer is full of what could not be
    /// written.
    pub fn write(&self, point: &Point) -> Result<(), Error> {
        let line = self.buffer.line(point)?;
        self.buffer.wait_until(|state| self.buffer.try_accept(state, &line))
    }

    /// Sends what has been accepted so far, and waits until it is stored or given up.
    ///
    /// The error holds everything that was not written since the last call.
    pub fn flush(&self) -> Result<(), Unwritten> {
        let flush = self.buffer.begin_flush();
        self.buffer.wait_until(|state| flush.try_end(state))
    }

    /// As [`flush`](Self::flush), and ends the writer.
    pub fn close(mut self) -> Result<(), Unwritten> {
        self.end()
    }

    fn end(&mut self) -> Result<(), Unwritten> {
        let Some(sending) = self.sending.take() else { return Ok(()) };
        let flushed = self.flush();
        self.buffer.close();
        // Everything is settled: its thread has nothing left to do.
        let _ = sending.join();
        flushed
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        let _ = self.end();
    }
}

/// What a writer could not write, oldest first.
#[derive(Debug, Clone, PartialEq)]
pub struct Unwritten {
    pub batches: Vec<UnwrittenBatch>,
}

#[derive(Debug, Clone, PartialEq)]
pub struct UnwrittenBatch {
    /// Line protocol, as [`Client::write_lines`] takes it.
    pub lines: String,
    pub points: usize,
    /// After [`Error::Partial`] some of the points are stored; writing them again does no harm.
    pub error: Error,
}

impl Unwritten {
    /// Those that are not stored, as far as the server told.
    pub fn points(&self) -> usize {
        let missing = |batch: &UnwrittenBatch| match batch.error {
            Error::Partial { dropped: Some(dropped), .. } => dropped,
            _ => batch.points,
        };
        self.batches.iter().map(missing).sum()
    }
}

impl fmt::Display for Unwritten {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} points were not written", self.points())?;
        self.batches.first().map_or(Ok(()), |batch| write!(f, ": {}", batch.error))
    }
}

impl std::error::Error for Unwritten {}
