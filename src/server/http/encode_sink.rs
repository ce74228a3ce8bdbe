//! Encodes the results of `/query` and passes the bytes to the connection.

use bytes::Bytes;
use flume::r#async::SendFut;
use tidemark_query::encode::parallel::EncodeQueue;
use tidemark_query::encode::{EncodedRows, Encoder, Options};
use tidemark_query::error::{QueryError, Result};
use tidemark_query::result::{ResultSink, Sending, Series};

use crate::cores::{Cores, counters};

/// Streaming starts once this many encoded bytes are ready.
const BUFFER_BYTES: usize = 64 << 10;

/// A result is encoded on one core until it has this many cells, which take about half a millisecond.
const SINGLE_CORE_CELLS: usize = 32 << 10;

pub(super) enum ResponseChunk {
    More(Bytes),
    Last(Bytes),
}

/// Sends chunks in order. A statement that is killed or times out while it waits for a slow client drops its
/// future, which must not lose the chunk.
struct ChunkSender {
    channel: flume::Sender<ResponseChunk>,
    sending: Option<SendFut<'static, ResponseChunk>>,
}

impl ChunkSender {
    async fn send(&mut self, make_chunk: impl FnOnce() -> ResponseChunk) -> Result<()> {
        self.complete().await?;
        self.sending = Some(self.channel.clone().into_send_async(make_chunk()));
        self.complete().await
    }

    async fn complete(&mut self) -> Result<()> {
        let Some(sending) = &mut self.sending else { return Ok(()) };
        let sent = sending.await;
        self.sending = None;
        sent.map_err(|_| QueryError::Aborted)
    }
}

pub(super) struct EncodeSink {
    pub encoder: Encoder,
    pub cores: Cores,
    options: Options,
    chunks: ChunkSender,
    /// The limit for encoded bytes that cannot be sent yet.
    pending_bytes_max: u64,
    cells: usize,
    /// Set once other cores take part.
    queue: Option<Box<EncodeQueue>>,
}

impl EncodeSink {
    pub(super) fn new(
        options: Options,
        chunks: flume::Sender<ResponseChunk>,
        cores: Cores,
        pending_bytes_max: u64,
    ) -> Self {
        Self {
            encoder: Encoder::new(options),
            cores,
            options,
            chunks: ChunkSender { channel: chunks, sending: None },
            pending_bytes_max,
            cells: 0,
            queue: None,
        }
    }

    /// Releases the other cores after a statement. Rows are left in the queue only if it was canceled.
    pub(super) fn discard_queue(&mut self) {
        (self.queue, self.cells) = (None, 0);
    }

    async fn write_queued(&mut self, is_draining: bool) -> Result<()> {
        // An error or a cancellation discards the whole queue, so that the rows of a response have no gap.
        let Some(mut queue) = self.queue.take() else { return Ok(()) };
        while let Some(ready) = queue.pop(is_draining).await? {
            for (series, rows) in ready {
                self.write(&series, Some(&rows)).await?;
            }
        }
        self.queue = Some(queue);
        Ok(())
    }

    async fn write(&mut self, series: &Series, rows: Option<&EncodedRows>) -> Result<()> {
        self.encoder.series_with_rows(series, rows);
        let (requested, max) = (self.encoder.pending_bytes(), self.pending_bytes_max);
        if requested > max {
            return Err(QueryError::MemoryLimitExceeded { requested, max });
        }
        self.flush().await?;
        if self.encoder.is_full() { Err(QueryError::Aborted) } else { Ok(()) }
    }

    /// Sends the encoded bytes if the buffer is full or the response is chunked.
    pub(super) async fn flush(&mut self) -> Result<()> {
        let bytes_min = if self.options.chunk_size.is_some() { 1 } else { BUFFER_BYTES };
        if self.encoder.ready_bytes() < bytes_min {
            return Ok(());
        }
        self.send(ResponseChunk::More).await
    }

    /// Sends the end of the response.
    pub(super) async fn finish(&mut self) {
        self.encoder.finish();
        let _ = self.send(ResponseChunk::Last).await;
    }

    async fn send(&mut self, kind: fn(Bytes) -> ResponseChunk) -> Result<()> {
        let make_chunk = || {
            let bytes = self.encoder.take();
            counters::add(&self.cores.counters().query_response_bytes, bytes.len() as u64);
            kind(bytes.into())
        };
        self.chunks.send(make_chunk).await
    }
}

impl ResultSink for EncodeSink {
    fn series(&mut self, series: Series) -> Sending<'_> {
        Box::pin(async move {
            let is_large = self.cells >= SINGLE_CORE_CELLS && EncodeQueue::is_worthwhile(&series);
            self.cells += series.rows() * series.values.len();
            if is_large && self.queue.is_none() && self.cores.count() > 1 {
                let queue =
                    self.queue.insert(Box::new(EncodeQueue::new(self.options, self.pending_bytes_max)));
                self.cores.start_encoders(&queue.jobs());
            }
            let unqueued = match &mut self.queue {
                Some(queue) => queue.push(series),
                None => Some(series),
            };
            self.write_queued(unqueued.is_some()).await?;
            match &unqueued {
                Some(series) => self.write(series, None).await,
                None => Ok(()),
            }
        })
    }

    fn drain(&mut self) -> Sending<'_> {
        Box::pin(self.write_queued(true))
    }

    fn message<'a>(&'a mut self, level: &'a str, text: &'a str) -> Sending<'a> {
        Box::pin(async move {
            self.drain().await?;
            self.encoder.message(level, text);
            Ok(())
        })
    }
}

#[cfg(test)]
mod tests {
    use futures_lite::StreamExt;
    use futures_lite::future::{block_on, poll_once, zip};

    use super::*;

    #[test]
    fn chunk_of_a_canceled_statement_is_still_sent() {
        let (channel, receiver) = flume::bounded(1);
        let mut sender = ChunkSender { channel, sending: None };
        let chunk = |text: &'static str| move || ResponseChunk::More(text.into());
        assert_eq!(block_on(poll_once(sender.send(chunk("a")))), Some(Ok(())));
        assert_eq!(block_on(poll_once(sender.send(chunk("b")))), None);
        let received =
            receiver.stream().map(|(ResponseChunk::More(bytes) | ResponseChunk::Last(bytes))| bytes);
        let last = async move { sender.send(chunk("c")).await };
        assert_eq!(block_on(zip(last, received.collect::<Vec<_>>())).1, ["a", "b", "c"]);
    }
}
