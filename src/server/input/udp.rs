//! The `[[udp]]` listener, which receives line protocol in datagrams.
//!
//! Each wakeup reads all queued datagrams. Their lines are batched up to `batch-size` or `batch-timeout` and
//! written by a second task, so the socket is still drained during a write. At most `batch-pending` batches
//! are queued, within the core's connection budget; further batches are dropped.
//!
//! Senders receive no errors, so the listener counts kernel drops, invalid lines and lines dropped under
//! overload. Rejected lines are recorded with their senders in [`crate::write::rejects`].

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use tidemark_engine::task::yield_budget::YieldBudget;
use tidemark_line_protocol::encoding::detect_utf16;
use tidemark_line_protocol::{BYTE_ORDER_MARK, Precision, find_complete_line_end};
use tidemark_memory::Reservation;
use tidemark_net::budget::{Budget, ConnectionAccount, Usage};
use tidemark_net::socket::Peer;
use tidemark_net::socket::system::UdpSocket;
use tidemark_net::socket::udp::Datagrams;
use tidemark_runtime::{Priority, Runtime};

use super::batch::Settings;
use super::error_count::ErrorCount;
use super::shutdown::{Shutdown, ShutdownGuard};
use crate::cores::counters::add;
use crate::write::{Backend, Senders, WriteError, WriteRequest, Writer};

/// A batch is written once it reaches this size, regardless of its line count.
const BATCH_BYTES_MAX: usize = 1 << 20;

/// The approximate CPU time to scan one byte for line ends, in nanoseconds.
const SCANNED_BYTE_NS: u64 = 1;
/// The delay after a failed receive, so that a broken socket does not keep a core busy.
const ERROR_BACKOFF: Duration = Duration::from_millis(100);
/// The retry delay and the maximum number of attempts while the node is overloaded.
const BUSY_RETRY_DELAY: Duration = Duration::from_millis(50);
const BUSY_ATTEMPTS_MAX: u32 = 100;

/// Counters for one listener on one core.
#[derive(Debug, Default)]
pub(crate) struct UdpCounters {
    pub bytes: Cell<u64>,
    pub lines: Cell<u64>,
    pub points_written: Cell<u64>,
    /// Lines that failed to parse, plus points that were rejected.
    pub points_failed: Cell<u64>,
    /// Lines dropped because the batch queue was full or the node stayed overloaded.
    pub lines_dropped: Cell<u64>,
    /// Datagrams that the kernel dropped because the socket buffer was full.
    pub kernel_drops: Cell<u64>,
    pub receive_errors: Cell<u64>,
}

/// A batch of lines collected from datagrams.
#[derive(Default)]
struct LineBatch {
    bytes: Vec<u8>,
    lines: usize,
    senders: Senders,
    /// Set when the batch is queued.
    _charge: Option<Reservation<ConnectionAccount>>,
}

impl LineBatch {
    /// Appends the lines of a datagram. Returns false and appends nothing if the datagram is UTF-16, or if
    /// its last line has an unclosed quote that would swallow the next datagram.
    fn add(&mut self, from: Peer, datagram: &[u8]) -> bool {
        if detect_utf16(datagram).is_some() {
            return false;
        }
        let datagram = datagram.strip_prefix(BYTE_ORDER_MARK).unwrap_or(datagram);
        let start = self.bytes.len();
        self.bytes.extend_from_slice(datagram);
        if self.bytes.last() != Some(&b'\n') {
            self.bytes.push(b'\n');
        }
        let mut at = start;
        let mut lines = 0;
        while at < self.bytes.len() {
            match find_complete_line_end(&self.bytes[at..]) {
                Some(end) => at += end + 1,
                None => {
                    self.bytes.truncate(start);
                    return false;
                }
            }
            lines += 1;
        }
        self.lines += lines;
        self.senders.record(start, from);
        true
    }
}

/// The per-core state of a UDP listener.
pub(crate) struct UdpInput<B> {
    pub budget: Budget,
    pub errors: ErrorCount,
    pub writer: Rc<Writer<B>>,
    pub runtime: Runtime,
    pub shutdown: Rc<Shutdown>,
    pub settings: Settings,
    pub precision: Precision,
    pub validate_keys: bool,
    pub counters: Rc<UdpCounters>,
}

impl<B: Backend + 'static> UdpInput<B> {
    /// Receives datagrams until shutdown, then waits for all of them to be written.
    pub(crate) async fn run(self: Rc<Self>, socket: UdpSocket) {
        let mut guard = self.shutdown.guard();
        let (queue, receiver) = flume::bounded::<LineBatch>(self.settings.batch_pending.max(1));
        let input = Rc::clone(&self);
        let (done_tx, done_rx) = flume::bounded::<()>(1);
        self.runtime.spawn(Priority::Ingest, async move {
            while let Ok(batch) = receiver.recv_async().await {
                input.settings.wait_for_database().await;
                input.write(&batch).await;
            }
            drop(done_tx);
        });
        let last = self.receive(&socket, &mut guard, &queue).await;
        if last.lines > 0 {
            add(&self.counters.lines, last.lines as u64);
            let _ = queue.send_async(last).await;
        }
        drop(queue);
        let _ = done_rx.recv_async().await;
    }

    /// Queues batches until shutdown. Returns the last, partly filled one.
    async fn receive(
        &self,
        socket: &UdpSocket,
        guard: &mut ShutdownGuard<'_>,
        queue: &flume::Sender<LineBatch>,
    ) -> LineBatch {
        let mut datagrams = Datagrams::default();
        let mut current_batch = LineBatch::default();
        let mut batch_start_ms = 0;
        let mut kernel_drops = 0u32;
        let yield_budget = YieldBudget::new();
        loop {
            let next = guard.run_until_shutdown(socket.receive_many(&mut datagrams));
            let received = if current_batch.lines == 0 {
                Some(next.await)
            } else {
                let waited =
                    Duration::from_millis(self.runtime.monotonic_ms().saturating_sub(batch_start_ms));
                let remaining = self.settings.batch_timeout.saturating_sub(waited);
                self.runtime.timeout(remaining, next).await
            };
            match received {
                None => self.flush(&mut current_batch, queue),
                Some(None) => return current_batch,
                Some(Some(Err(error))) => {
                    add(&self.counters.receive_errors, 1);
                    tracing::warn!(%error, "failed to receive a udp datagram");
                    self.runtime.sleep(ERROR_BACKOFF).await;
                }
                Some(Some(Ok(_))) => {
                    if current_batch.lines == 0 {
                        batch_start_ms = self.runtime.monotonic_ms();
                    }
                    add(
                        &self.counters.kernel_drops,
                        self.errors.record_kernel_drops(&datagrams, &mut kernel_drops),
                    );
                    for (from, datagram) in datagrams.iter() {
                        self.handle_datagram(from, datagram, &mut current_batch, queue);
                        yield_budget.consume(datagram.len() as u64 * SCANNED_BYTE_NS).await;
                    }
                }
            }
        }
    }

    fn handle_datagram(
        &self,
        from: Peer,
        datagram: &[u8],
        current_batch: &mut LineBatch,
        queue: &flume::Sender<LineBatch>,
    ) {
        add(&self.counters.bytes, datagram.len() as u64);
        if !current_batch.add(from, datagram) {
            // Write this datagram as its own batch, so that it cannot affect others. The write path reports
            // its invalid lines.
            let senders = Senders::single("", from);
            let mut isolated_batch = LineBatch { bytes: datagram.to_vec(), lines: 1, senders, _charge: None };
            self.flush(&mut isolated_batch, queue);
        }
        if current_batch.lines >= self.settings.batch_size || current_batch.bytes.len() >= BATCH_BYTES_MAX {
            self.flush(current_batch, queue);
        }
    }

    fn flush(&self, current_batch: &mut LineBatch, queue: &flume::Sender<LineBatch>) {
        let batch = std::mem::take(current_batch);
        let lines = batch.lines as u64;
        add(&self.counters.lines, lines);
        // TCP senders can keep the budget full, which must not starve this listener.
        let has_room = queue.is_empty() || self.budget.has_room(Usage::Batch);
        let bytes = size_of::<LineBatch>() + batch.bytes.capacity() + batch.senders.bytes();
        let batch = LineBatch { _charge: Some(self.budget.charge(Usage::Batch, bytes)), ..batch };
        if lines > 0 && (!has_room || queue.try_send(batch).is_err()) {
            self.errors.record_loss();
            add(&self.counters.lines_dropped, lines);
        }
    }

    async fn write(&self, batch: &LineBatch) {
        let mut request = WriteRequest {
            precision: self.precision,
            validate_keys: self.validate_keys,
            ..self.settings.request(self.runtime.wall_ns())
        };
        for _ in 0..BUSY_ATTEMPTS_MAX {
            let lines = batch.lines as u64;
            request.begin_attempt(&self.writer.backend().metadata());
            let written = self.writer.write_lines(&request, &batch.bytes).await;
            self.writer.rejects.record_lines(&request, &written, &batch.bytes, || batch.senders.clone());
            match written {
                Ok(written) => add(&self.counters.points_written, written.points),
                Err(WriteError::Busy(_)) => {
                    self.runtime.sleep(BUSY_RETRY_DELAY).await;
                    continue;
                }
                Err(WriteError::Partial { reason, dropped, written }) => {
                    add(&self.counters.points_written, written);
                    self.errors.record();
                    add(&self.counters.points_failed, lines.saturating_sub(written).max(dropped));
                    tracing::info!(%reason, dropped, "dropped some points from a udp batch");
                }
                Err(error) => {
                    match error {
                        WriteError::Unparsable(_) => self.errors.record(),
                        _ => self.errors.record_loss(),
                    }
                    add(&self.counters.points_failed, lines);
                    tracing::info!(%error, lines, "failed to write a udp batch; its lines were dropped");
                }
            }
            return;
        }
        self.errors.record_loss();
        add(&self.counters.lines_dropped, batch.lines as u64);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn datagrams_are_batched_unless_a_quote_is_unclosed() {
        let mut current_batch = LineBatch::default();
        let mut add = |datagram: &[u8]| current_batch.add(Peer::Unix, datagram);
        assert!(add(b"m v=1"));
        assert!(add(b"m v=2\nm v=3\n"));
        assert!(!add(b"m v=4\nm s=\"open"));
        assert!(add(b"\xef\xbb\xbfm s=\"a\nb\""));
        assert!(!add(b"\xff\xfem\0 \0v\0=\x001\0"));
        assert_eq!(current_batch.lines, 4);
        assert_eq!(current_batch.bytes, b"m v=1\nm v=2\nm v=3\nm s=\"a\nb\"\n");
    }
}
