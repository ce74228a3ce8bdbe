//! The consumer side of a scan: a stream of chunks.

use tidemark_engine::scan::request::ScanChunk;
use tidemark_engine::{Error, Result};
use tidemark_runtime::Runtime;

use super::cancellation::{Cancelled, part};
use super::{PulledScan, SCAN_PIECE_BYTES, ScanPiece};

/// Batches that a scan may produce ahead of its consumer.
const PIECES_AHEAD: usize = 2;

/// The chunks of a scan on any core. Dropping the stream cancels the scan.
pub struct ScanStream(Source);

enum Source {
    Pulled(Box<dyn PulledScan>),
    Sent(Sent),
}

struct Sent {
    pieces: flume::Receiver<Result<ScanPiece>>,
    chunks: std::vec::IntoIter<ScanChunk>,
    is_last: bool,
    peak_bytes: u64,
    /// Cancels the scan, which holds the receiver until it has stopped.
    end: flume::Sender<()>,
    cancelled: Cancelled,
    runtime: Runtime,
    /// See [`ScanStream::expect_soon`].
    is_soon: bool,
}

impl Drop for Sent {
    fn drop(&mut self) {
        if !self.is_last {
            self.cancelled.add(&self.end);
        }
    }
}

impl ScanStream {
    pub fn pulled(scan: Box<dyn PulledScan>) -> Self {
        Self(Source::Pulled(scan))
    }

    /// Returns a stream, the sender for the scan's batches, and the scan's cancellation receiver. The scan
    /// must drop the receiver after it has released everything else.
    pub(super) fn sent(
        cancelled: &Cancelled,
        runtime: &Runtime,
    ) -> (Self, flume::Sender<Result<ScanPiece>>, flume::Receiver<()>) {
        let (sender, pieces) = flume::bounded(PIECES_AHEAD);
        let (end, cancel) = part();
        let sent = Sent {
            pieces,
            chunks: Vec::new().into_iter(),
            is_last: false,
            peak_bytes: 0,
            end,
            cancelled: cancelled.clone(),
            runtime: runtime.clone(),
            is_soon: false,
        };
        (Self(Source::Sent(sent)), sender, cancel)
    }

    /// Hints that the first batch will arrive soon and that this core has no other work for the query.
    pub(super) fn expect_soon(&mut self) {
        if let Source::Sent(sent) = &mut self.0 {
            sent.is_soon = true;
        }
    }

    /// Returns the scan's last reported peak memory use.
    pub fn peak_bytes(&self) -> u64 {
        match &self.0 {
            Source::Pulled(scan) => scan.peak_bytes(),
            Source::Sent(sent) => sent.peak_bytes,
        }
    }

    /// Returns the next batch of chunks, for callers that forward them. Do not mix with [`next`](Self::next).
    pub async fn next_piece(&mut self) -> Result<ScanPiece> {
        match &mut self.0 {
            Source::Pulled(scan) => next_piece(&mut **scan).await,
            Source::Sent(sent) => sent.next_piece().await,
        }
    }

    pub async fn next(&mut self) -> Result<Option<ScanChunk>> {
        match &mut self.0 {
            Source::Pulled(scan) => scan.next().await,
            Source::Sent(sent) => sent.next().await,
        }
    }
}

/// Collects the next batch of chunks from a scan.
pub async fn next_piece(scan: &mut dyn PulledScan) -> Result<ScanPiece> {
    let (mut chunks, mut bytes, mut is_last) = (Vec::new(), 0, false);
    while !is_last && bytes < SCAN_PIECE_BYTES {
        match scan.next().await? {
            Some(chunk) => {
                bytes += chunk.bytes();
                chunks.push(chunk);
            }
            None => is_last = true,
        }
    }
    Ok(ScanPiece { chunks, is_last, peak_bytes: scan.peak_bytes() })
}

impl Sent {
    async fn next(&mut self) -> Result<Option<ScanChunk>> {
        loop {
            if let Some(chunk) = self.chunks.next() {
                return Ok(Some(chunk));
            }
            if self.is_last {
                return Ok(None);
            }
            self.chunks = self.next_piece().await?.chunks.into_iter();
        }
    }

    async fn next_piece(&mut self) -> Result<ScanPiece> {
        let piece = match std::mem::take(&mut self.is_soon) {
            true => self.runtime.received_soon(&self.pieces).await,
            false => self.pieces.recv_async().await.ok(),
        };
        // A closed channel means that the core is gone and the process is exiting.
        let piece = piece.ok_or(Error::Closed)??;
        (self.is_last, self.peak_bytes) = (piece.is_last, piece.peak_bytes);
        Ok(piece)
    }
}

#[cfg(test)]
mod tests {
    use futures_lite::future::{block_on, poll_once};

    use super::super::calls::tests::Tasks;
    use super::*;

    fn runtime() -> Runtime {
        Runtime::new(std::rc::Rc::new(Tasks::default()))
    }

    fn piece(is_last: bool) -> Result<ScanPiece> {
        Ok(ScanPiece { chunks: Vec::new(), is_last, peak_bytes: 7 })
    }

    #[test]
    fn a_scan_that_is_given_up_is_told_and_waited_for_until_it_is_over() {
        let cancelled = Cancelled::default();
        block_on(cancelled.are_over());
        let (stream, sender, cancel) = ScanStream::sent(&cancelled, &runtime());
        sender.send(piece(false)).unwrap();
        assert!(block_on(poll_once(cancel.recv_async())).is_none());
        drop(stream);
        assert!(sender.is_disconnected(), "buffered batches must be dropped");
        assert!(block_on(poll_once(cancel.recv_async())).is_some(), "the scan must see the cancellation");
        assert_eq!(block_on(poll_once(cancelled.are_over())), None, "the scan may still hold memory");
        drop(cancel);
        block_on(cancelled.are_over());
        assert!(cancelled.is_empty());
    }

    #[test]
    fn a_scan_that_came_to_its_end_or_failed_is_not_waited_for() {
        let cancelled = Cancelled::default();
        let (mut stream, sender, _cancel) = ScanStream::sent(&cancelled, &runtime());
        sender.send(piece(true)).unwrap();
        assert!(block_on(stream.next()).unwrap().is_none());
        assert_eq!(stream.peak_bytes(), 7);
        drop(stream);
        assert!(cancelled.is_empty());
        let (mut stream, sender, cancel) = ScanStream::sent(&cancelled, &runtime());
        sender.send(Err(Error::Cancelled)).unwrap();
        drop((sender, cancel));
        assert!(block_on(stream.next()).is_err());
        drop(stream);
        block_on(cancelled.are_over());
    }
}
