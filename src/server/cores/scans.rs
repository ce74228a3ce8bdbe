//! The consumer side of a scan: a stream of chunks.

use std::pin::Pin;

use tidemark_engine::scan::request::ScanChunk;
use tidemark_engine::{Error, Result};
use tidemark_memory::{QueryAccount, Reservation};
use tidemark_query::source::batch::BufferedScan;
use tidemark_runtime::Runtime;

use super::cancellation::{CancelledWork, cancel_channel};

/// Batches that a scan may produce ahead of its consumer.
const BATCHES_AHEAD: usize = 2;

/// Target size of a batch of scan chunks. Waking another core costs about as much as copying this many bytes.
const SCAN_BATCH_BYTES: u64 = 64 << 10;

/// A scan does not run ahead of a batch that is larger than this.
const LARGE_BATCH_BYTES: u64 = 512 << 10;

/// The approximate memory of a chunk, apart from its values.
const CHUNK_BYTES: u64 = 256;

/// Scan chunks that are sent in one message.
#[derive(Default)]
pub(crate) struct ScanBatch {
    pub chunks: Vec<ScanChunk>,
    pub is_last: bool,
    /// The scan's peak memory use so far.
    pub peak_bytes: u64,
    /// The memory of the chunks, which `charge` covers.
    pub bytes: u64,
    pub charge: Reservation<QueryAccount>,
}

/// Returns the memory of `count` chunks with `value_bytes` in total.
pub(crate) fn batch_bytes(count: usize, value_bytes: u64) -> u64 {
    CHUNK_BYTES * count as u64 + value_bytes
}

/// Sends a batch other than the last. Returns false if the consumer is gone.
///
/// If the query has little memory to spare, waits until the consumer is done with the batch: empty batches
/// take the places of those that the scan would produce ahead.
pub(super) async fn send_batch(
    batches: &flume::Sender<Result<ScanBatch>>,
    batch: ScanBatch,
    account: &QueryAccount,
) -> bool {
    let is_tight = batch.bytes > LARGE_BATCH_BYTES || account.used() > account.limit() / 2;
    let padding =
        std::iter::repeat_with(ScanBatch::default).take(if is_tight { BATCHES_AHEAD + 1 } else { 0 });
    for batch in std::iter::once(batch).chain(padding) {
        if batches.send_async(Ok(batch)).await.is_err() {
            return false;
        }
    }
    true
}

/// A scan that produces or fetches its chunks on demand.
pub(crate) trait OnDemandScan {
    fn peak_bytes(&self) -> u64;
    fn next(&mut self) -> Pin<Box<dyn Future<Output = Result<Option<ScanChunk>>> + '_>>;
}

impl OnDemandScan for BufferedScan {
    fn peak_bytes(&self) -> u64 {
        self.peak_bytes
    }

    fn next(&mut self) -> Pin<Box<dyn Future<Output = Result<Option<ScanChunk>>> + '_>> {
        Box::pin(async { Ok(self.chunks.next()) })
    }
}

/// The chunks of a scan on any core. Dropping the stream cancels the scan.
pub struct ScanStream(Source);

enum Source {
    OnDemand(Box<dyn OnDemandScan>),
    Channel(ChannelSource),
}

struct ChannelSource {
    batches: flume::Receiver<Result<ScanBatch>>,
    /// The unread chunks of the current batch.
    chunks: std::vec::IntoIter<ScanChunk>,
    charge: Reservation<QueryAccount>,
    /// Whether the scan's last batch has been received.
    is_last: bool,
    peak_bytes: u64,
    /// Cancels the scan, which holds the receiver until it has stopped.
    cancel_sender: flume::Sender<()>,
    cancelled: CancelledWork,
    runtime: Runtime,
    /// See [`ScanStream::expect_soon`].
    is_expected_soon: bool,
}

impl Drop for ChannelSource {
    fn drop(&mut self) {
        if !self.is_last {
            self.cancelled.add(&self.cancel_sender);
        }
    }
}

impl ScanStream {
    pub(crate) fn on_demand(scan: Box<dyn OnDemandScan>) -> Self {
        Self(Source::OnDemand(scan))
    }

    /// Returns a stream, the sender for the scan's batches, and the scan's cancellation receiver. The scan
    /// must drop the receiver after it has released everything else.
    pub(super) fn channel(
        cancelled: &CancelledWork,
        runtime: &Runtime,
    ) -> (Self, flume::Sender<Result<ScanBatch>>, flume::Receiver<()>) {
        let (sender, batches) = flume::bounded(BATCHES_AHEAD);
        let (cancel_sender, cancel) = cancel_channel();
        let source = ChannelSource {
            batches,
            chunks: Vec::new().into_iter(),
            charge: Reservation::default(),
            is_last: false,
            peak_bytes: 0,
            cancel_sender,
            cancelled: cancelled.clone(),
            runtime: runtime.clone(),
            is_expected_soon: false,
        };
        (Self(Source::Channel(source)), sender, cancel)
    }

    /// Makes the stream busy-poll briefly for its first batch instead of sleeping. Call this if the batch
    /// will arrive soon and this core has no other work for the query.
    pub(super) fn expect_soon(&mut self) {
        if let Source::Channel(source) = &mut self.0 {
            source.is_expected_soon = true;
        }
    }

    /// Returns the scan's last reported peak memory use.
    pub(crate) fn peak_bytes(&self) -> u64 {
        match &self.0 {
            Source::OnDemand(scan) => scan.peak_bytes(),
            Source::Channel(source) => source.peak_bytes,
        }
    }

    /// Returns the next batch of chunks, for callers that forward them. Do not mix with [`next`](Self::next).
    pub(crate) async fn next_batch(&mut self, account: &QueryAccount) -> Result<ScanBatch> {
        match &mut self.0 {
            Source::OnDemand(scan) => next_batch(&mut **scan, account).await,
            Source::Channel(source) => source.next_batch().await,
        }
    }

    pub(crate) async fn next(&mut self) -> Result<Option<ScanChunk>> {
        match &mut self.0 {
            Source::OnDemand(scan) => scan.next().await,
            Source::Channel(source) => source.next().await,
        }
    }
}

/// Collects the next batch of chunks from a scan.
pub(crate) async fn next_batch(scan: &mut dyn OnDemandScan, account: &QueryAccount) -> Result<ScanBatch> {
    let (mut chunks, mut bytes, mut is_last) = (Vec::new(), 0, false);
    while !is_last && bytes < SCAN_BATCH_BYTES {
        match scan.next().await? {
            Some(chunk) => {
                bytes += chunk.bytes();
                chunks.push(chunk);
            }
            None => is_last = true,
        }
    }
    let (bytes, mut charge) = (batch_bytes(chunks.len(), bytes), Reservation::new(account));
    charge.cover(charge.chunk_share(bytes))?;
    Ok(ScanBatch { chunks, is_last, peak_bytes: scan.peak_bytes(), bytes, charge })
}

impl ChannelSource {
    async fn next(&mut self) -> Result<Option<ScanChunk>> {
        loop {
            if let Some(chunk) = self.chunks.next() {
                return Ok(Some(chunk));
            }
            if self.is_last {
                return Ok(None);
            }
            let batch = self.next_batch().await?;
            (self.chunks, self.charge) = (batch.chunks.into_iter(), batch.charge);
        }
    }

    async fn next_batch(&mut self) -> Result<ScanBatch> {
        let batch = match std::mem::take(&mut self.is_expected_soon) {
            true => self.runtime.recv_spinning(&self.batches).await,
            false => self.batches.recv_async().await.ok(),
        };
        // A closed channel means that the core is gone and the process is exiting.
        let batch = batch.ok_or(Error::Closed)??;
        (self.is_last, self.peak_bytes) = (batch.is_last, batch.peak_bytes.max(self.peak_bytes));
        Ok(batch)
    }
}

#[cfg(test)]
mod tests {
    use futures_lite::future::{block_on, poll_once};

    use super::super::calls::tests::TaskCollector;
    use super::*;

    fn runtime() -> Runtime {
        Runtime::new(std::rc::Rc::new(TaskCollector::default()))
    }

    fn empty_batch(is_last: bool) -> Result<ScanBatch> {
        Ok(ScanBatch { is_last, peak_bytes: 7, ..ScanBatch::default() })
    }

    #[test]
    fn dropped_stream_cancels_scan_and_is_awaited() {
        let cancelled = CancelledWork::default();
        block_on(cancelled.wait_stopped());
        let (stream, sender, cancel) = ScanStream::channel(&cancelled, &runtime());
        sender.send(empty_batch(false)).unwrap();
        assert!(block_on(poll_once(cancel.recv_async())).is_none());
        drop(stream);
        assert!(sender.is_disconnected(), "buffered batches must be dropped");
        assert!(block_on(poll_once(cancel.recv_async())).is_some(), "the scan must see the cancellation");
        assert_eq!(block_on(poll_once(cancelled.wait_stopped())), None, "the scan may still hold memory");
        drop(cancel);
        block_on(cancelled.wait_stopped());
        assert!(cancelled.is_empty());
    }

    #[test]
    fn finished_or_failed_scan_is_not_awaited() {
        let cancelled = CancelledWork::default();
        let (mut stream, sender, _cancel) = ScanStream::channel(&cancelled, &runtime());
        sender.send(empty_batch(true)).unwrap();
        assert!(block_on(stream.next()).unwrap().is_none());
        assert_eq!(stream.peak_bytes(), 7);
        drop(stream);
        assert!(cancelled.is_empty());
        let (mut stream, sender, cancel) = ScanStream::channel(&cancelled, &runtime());
        sender.send(Err(Error::Cancelled)).unwrap();
        drop((sender, cancel));
        assert!(block_on(stream.next()).is_err());
        drop(stream);
        block_on(cancelled.wait_stopped());
    }
}
