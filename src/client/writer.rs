//! The blocking batch writer.

use std::sync::Arc;
use std::thread::JoinHandle;

use crate::buffer::{Buffer, ErrorCallback};
use crate::{Client, Error, Point, Unwritten, UnwrittenBatch, WriterOptions};

/// Collects points into batches and writes them in the background. It can be shared between threads.
///
/// A batch that is too large for the server is split in half until it fits. A batch that the server rejects,
/// wholly or in part, leaves the buffer and does not delay later points.
///
/// [`flush`](Self::flush) and [`close`](Self::close) return the batches that failed. A program that rarely
/// flushes should use [`with_error_callback`](Self::with_error_callback). Dropping a writer also sends its
/// points. If points are lost and neither a flush nor a callback can report them, the writer prints a warning
/// to standard error.
#[derive(Debug)]
pub struct Writer {
    buffer: Arc<Buffer>,
    sender_thread: Option<JoinHandle<()>>,
}

impl Writer {
    /// Creates a writer and starts its background thread.
    pub fn new(client: Client, options: WriterOptions) -> Self {
        Self::start(client, options, None)
    }

    /// Creates a writer that calls `on_error` with each batch that is rejected or runs out of retries.
    ///
    /// The writer then discards the batch, so [`write`](Self::write) does not fail with
    /// [`Error::BufferFull`]. The next flush still fails, with an [`Error::Summary`]. To keep points through
    /// long outages, save them in the callback or raise [`Client::retry_for`].
    ///
    /// The callback runs on the writer's thread, and no batch is sent until it returns. It must not call this
    /// writer. If it panics, the batch is handled as if there were no callback.
    ///
    /// ```no_run
    /// # use tidemark_client::{Client, Writer, WriterOptions};
    /// let client = Client::new("http://127.0.0.1:8086").database("weather");
    /// let writer = Writer::with_error_callback(client, WriterOptions::default(), |batch| {
    ///     eprintln!("a batch of {} points failed: {}", batch.points, batch.error);
    /// });
    /// ```
    pub fn with_error_callback(
        client: Client,
        options: WriterOptions,
        on_error: impl FnMut(&UnwrittenBatch) + Send + 'static,
    ) -> Self {
        Self::start(client, options, Some(Box::new(on_error)))
    }

    fn start(client: Client, options: WriterOptions, on_error: Option<ErrorCallback>) -> Self {
        let (buffer, sender_thread) = Buffer::start(client, options, on_error);
        Self { buffer, sender_thread: Some(sender_thread) }
    }

    /// Buffers a point, blocking while the buffer is full.
    ///
    /// An error means that the point was not accepted: it is invalid, or the buffer is full of batches that
    /// ran out of retries.
    pub fn write(&self, point: &Point) -> Result<(), Error> {
        let line = self.buffer.encode_point(point)?;
        self.buffer.wait_until(|state| self.buffer.try_accept(state, &line))
    }

    /// Sends all buffered points and waits until they are stored or have failed.
    ///
    /// The error covers every batch that failed since the last call.
    pub fn flush(&self) -> Result<(), Unwritten> {
        let flush = self.buffer.begin_flush();
        self.buffer.wait_until(|state| flush.try_finish(state))
    }

    /// Flushes the writer and shuts it down. See [`flush`](Self::flush).
    pub fn close(self) -> Result<(), Unwritten> {
        self.flush()
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        // Failures stay in the buffer, which reports them when it is dropped.
        let flush = self.buffer.begin_flush();
        self.buffer.wait_until(|state| flush.is_done(state).then_some(()));
        self.buffer.close();
        if let Some(sender_thread) = self.sender_thread.take() {
            let _ = sender_thread.join();
        }
    }
}
