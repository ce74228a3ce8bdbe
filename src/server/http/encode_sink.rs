//! Encodes the results of `/query` and passes the bytes to the connection.
//!
//! A MessagePack document cannot be sent until it is complete, so a large one is [spilled](super::spill). If
//! the disk refuses, the rest stays in memory.

use std::collections::VecDeque;
use std::rc::Rc;

use bytes::Bytes;
use tidemark_memory::{QueryAccount, Reservation, ReservedBytes};
use tidemark_query::encode::parallel::EncodeQueue;
use tidemark_query::encode::{EncodedRows, Encoder, Format, Options, Piece};
use tidemark_query::error::{QueryError, Result};
use tidemark_query::result::{ResultSink, Sending, Series};

use super::chunks::{ChunkSender, ResponseChunk};
use super::spill::{SpillDirectory, SpillFile};
use crate::cores::{Cores, counters};

/// Streaming starts once this many encoded bytes are ready.
const BUFFER_BYTES: usize = 64 << 10;

/// A result is encoded on one core until it has this many cells, which take about half a millisecond.
const SINGLE_CORE_CELLS: usize = 32 << 10;

/// Output up to this size counts as part of the connection.
const UNCHARGED_BYTES_MAX: usize = 16 << 10;

/// Set aside for a streamed response: the chunks in the queue and in the connection, and gzip's state.
const STREAM_BYTES: u64 = 768 << 10;

/// A response that starts with few bytes sets aside only this multiple of them.
const STREAM_GROWTH: u64 = 32;

/// A document is spilled whenever it holds 1/N of a query's memory limit, or `SPILL_BYTES_MAX`, which takes a
/// few milliseconds to copy. A chunked response may hold more, so that ordinary chunks stay in memory.
const SPILL_DIVISOR: u64 = 16;
const SPILL_BYTES_MAX: u64 = 16 << 20;
const CHUNKED_SPILL_FACTOR: u64 = 4;

/// Spilled output is read in chunks of this size, so that those on their way fit in `STREAM_BYTES`.
const SPILLED_CHUNK_BYTES: u64 = STREAM_BYTES / 6;

/// The approximate size of an encoded number, and the factor by which indenting enlarges rows.
const CELL_BYTES: usize = 16;
const PRETTY_FACTOR: u64 = 6;

pub(super) struct EncodeSink {
    pub encoder: Encoder,
    pub cores: Cores,
    options: Options,
    chunks: ChunkSender,
    /// Covers the encoder's buffers. Each chunk takes its part along.
    charge: Reservation<QueryAccount>,
    /// Covers the unsent results of earlier statements until `charge` does.
    earlier: Option<Reservation<QueryAccount>>,
    has_sent: bool,
    /// Whether the current statement has returned a series.
    has_series: bool,
    cells: usize,
    /// Set once other cores take part.
    queue: Option<Box<(EncodeQueue, Reservation<QueryAccount>)>>,
    spills: Rc<SpillDirectory>,
    file: Option<Box<SpillFile>>,
    /// Why spilling has stopped.
    spill_error: Option<String>,
    /// Output that was taken from the encoder, and must be sent next.
    pieces: VecDeque<Piece>,
}

impl EncodeSink {
    pub(super) fn new(
        options: Options,
        chunks: ChunkSender,
        cores: Cores,
        spills: Rc<SpillDirectory>,
    ) -> Self {
        Self {
            encoder: Encoder::new(options),
            cores,
            options,
            chunks,
            charge: Reservation::default(),
            earlier: None,
            has_sent: false,
            has_series: false,
            cells: 0,
            queue: None,
            spills,
            file: None,
            spill_error: None,
            pieces: VecDeque::new(),
        }
    }

    /// Releases the other cores after a statement. Rows are left in the queue only if it was canceled.
    pub(super) fn discard_queue(&mut self) {
        (self.queue, self.cells) = (None, 0);
    }

    async fn write_queued(&mut self, is_draining: bool) -> Result<()> {
        // An error or a cancellation discards the whole queue, so that the rows of a response have no gap.
        let Some(mut queue) = self.queue.take() else { return Ok(()) };
        while let Some(ready) = queue.0.pop(is_draining).await? {
            for (series, rows) in ready {
                self.write(&series, Some(&rows)).await?;
            }
        }
        self.queue = Some(queue);
        Ok(())
    }

    async fn write(&mut self, series: &Series, rows: Option<&EncodedRows>) -> Result<()> {
        self.encoder.series_with_rows(series, rows);
        self.update_charge()?;
        if self.is_ready(BUFFER_BYTES) {
            self.commit(self.encoder.ready_bytes())?;
            self.send(ResponseChunk::More).await?;
        }
        if self.should_spill() {
            self.spill_error = Box::pin(self.spill()).await.err().map(|error| error.to_string());
            self.update_charge()?;
        }
        if self.encoder.is_full() { Err(QueryError::Aborted) } else { Ok(()) }
    }

    fn should_spill(&self) -> bool {
        let bytes: usize = self.encoder.spillable().map(<[u8]>::len).sum();
        let factor = if self.options.chunk_size.is_some() { CHUNKED_SPILL_FACTOR } else { 1 };
        bytes > BUFFER_BYTES
            && bytes as u64 > factor * SPILL_BYTES_MAX.min(self.charge.account().limit() / SPILL_DIVISOR)
            && self.spill_error.is_none()
    }

    /// Moves pending output to the file. After a failure or a cancellation, the encoder still has it.
    async fn spill(&mut self) -> Result<(), tidemark_engine::Error> {
        let file = match &mut self.file {
            Some(file) => file,
            None => self.file.insert(Box::new(self.spills.create().await?)),
        };
        let offset = file.append(&Vec::from_iter(self.encoder.spillable())).await?;
        self.encoder.mark_spilled(offset);
        Ok(())
    }

    /// Sends the ready output up to the end of its last spilled piece. If canceled, the next call continues.
    async fn send_spilled(&mut self) -> Result<()> {
        self.pieces.extend(self.encoder.take_pieces());
        while let (Some(piece), Some(file)) = (self.pieces.front(), &self.file) {
            let bytes = match piece {
                Piece::Bytes(bytes) => bytes.clone(),
                Piece::Spilled(range) => {
                    let length = SPILLED_CHUNK_BYTES.min(range.end - range.start);
                    file.read(range.start, length as usize).await.map_err(|error| {
                        tracing::warn!(%error, "failed to read a response from its temporary file");
                        QueryError::Aborted
                    })?
                }
            };
            let make_chunk = || {
                let length = bytes.len() as u64;
                match self.pieces.front_mut() {
                    Some(Piece::Spilled(range)) if range.start + length < range.end => range.start += length,
                    _ => _ = self.pieces.pop_front(),
                }
                counters::add(&self.cores.counters().query_response_bytes, length);
                ResponseChunk::More(bytes.into())
            };
            self.chunks.send(make_chunk).await?;
        }
        self.close_unused_file();
        Ok(())
    }

    fn close_unused_file(&mut self) {
        self.file.take_if(|_| self.pieces.is_empty() && !self.encoder.has_spilled());
    }

    /// Ends the current statement with an error.
    pub(super) fn fail_statement(&mut self, error: &QueryError) {
        let text = match (error, &self.spill_error) {
            (QueryError::MemoryLimitExceeded { max, .. }, Some(reason)) => format!(
                "the MessagePack response needs more than {max} bytes of memory, and cannot be buffered in \
                 [data] dir ({reason}): use chunked=true or JSON, free disk space, or raise [engine] memory"
            ),
            _ => error.to_string(),
        };
        self.encoder.end_statement(Some(&text));
    }

    fn update_charge(&mut self) -> Result<()> {
        let factor =
            if matches!(self.options.format, Format::Json { pretty: true }) { PRETTY_FACTOR } else { 1 };
        let ready = self.charge.chunk_share(factor * self.encoder.ready_bytes() as u64);
        let bytes = ready + self.pending_bytes();
        self.earlier = None;
        Ok(self.charge.cover(if bytes > UNCHARGED_BYTES_MAX as u64 { bytes } else { 0 })?)
    }

    /// Returns the memory for output that cannot be sent yet, which is copied or read back once it can.
    fn pending_bytes(&self) -> u64 {
        2 * self.encoder.pending_bytes() + if self.file.is_some() { STREAM_BYTES } else { 0 }
    }

    fn holds_much(&self) -> bool {
        self.pending_bytes() > 2 * BUFFER_BYTES as u64
    }

    /// Gives up the option of starting the statement over, which has produced `bytes` so far.
    fn commit(&self, bytes: usize) -> Result<()> {
        Ok(self.charge.account().commit(STREAM_BYTES.min(STREAM_GROWTH * bytes as u64))?)
    }

    fn is_ready(&self, bytes_min: usize) -> bool {
        self.encoder.ready_bytes() >= if self.options.chunk_size.is_some() { 1 } else { bytes_min }
    }

    /// Lets other cores help, if the node has memory to spare.
    fn start_queue(&mut self) {
        let pool = self.cores.query_pool();
        if pool.held() > pool.size() / 2 {
            return;
        }
        let (queue, mut charge) = (EncodeQueue::new(self.options, pool.scan_target()), self.charge.sibling());
        if charge.cover(queue.capacity_bytes()).is_ok() {
            self.cores.start_encoders(&queue.jobs());
            self.queue = Some(Box::new((queue, charge)));
        }
    }

    /// Sends the encoded bytes after a statement, unless they are few. If another statement follows, no
    /// charged bytes stay behind, because it may have to wait for memory.
    pub(super) async fn flush(&mut self, is_last: bool) -> Result<()> {
        match self.is_ready(if is_last { BUFFER_BYTES } else { UNCHARGED_BYTES_MAX }) {
            true => self.send(ResponseChunk::More).await,
            false => Ok(()),
        }
    }

    /// Replaces the response with a refusal. Returns false if it is too late for that.
    pub(super) fn refuse(&self, is_mutation: bool) -> bool {
        let has_written = is_mutation && self.charge.account().is_committed();
        !self.has_sent && !has_written && self.chunks.try_refuse()
    }

    /// Sends the end of the response.
    pub(super) async fn finish(&mut self) {
        self.encoder.finish();
        if let Some(earlier) = self.earlier.take() {
            self.charge = earlier;
        }
        let _ = self.send(ResponseChunk::Last).await;
    }

    async fn send(&mut self, kind: fn(Bytes) -> ResponseChunk) -> Result<()> {
        self.has_sent = true;
        // The final chunk keeps the charge of the spilled ones before it.
        let has_file = self.file.is_some();
        if has_file {
            Box::pin(self.send_spilled()).await?;
        }
        let pending_bytes = self.pending_bytes();
        let make_chunk = || {
            let bytes = self.encoder.take();
            counters::add(&self.cores.counters().query_response_bytes, bytes.len() as u64);
            kind(match has_file || bytes.len() > UNCHARGED_BYTES_MAX {
                true => Bytes::from_owner(ReservedBytes(bytes, self.charge.split_off(pending_bytes))),
                false => bytes.into(),
            })
        };
        self.chunks.send(make_chunk).await
    }
}

impl ResultSink for EncodeSink {
    fn attach(&mut self, charge: Reservation<QueryAccount>) {
        let earlier = std::mem::replace(&mut self.charge, charge);
        if self.encoder.pending_bytes() > 0 && self.earlier.is_none() {
            self.earlier = Some(earlier);
        }
        self.has_series = false;
    }

    fn accepts_runs(&self) -> bool {
        true
    }

    fn rewind(&mut self) -> bool {
        self.discard_queue();
        let is_empty = !self.has_series || self.encoder.discard_rows();
        self.close_unused_file();
        // Only MessagePack can hold much of the earlier results, and a statement must not wait with those.
        is_empty && !self.holds_much() && self.charge.cover(0).is_ok()
    }

    fn series(&mut self, series: Series) -> Sending<'_> {
        Box::pin(async move {
            let is_large = self.cells >= SINGLE_CORE_CELLS && EncodeQueue::is_worthwhile(&series);
            self.cells += series.rows() * series.values.len();
            let holds_earlier = !self.has_series && self.holds_much();
            if self.options.chunk_size.is_some()
                || matches!(self.options.format, Format::Csv)
                || holds_earlier
            {
                // `rewind` would fail.
                self.commit(CELL_BYTES * self.cells)?;
            }
            self.has_series = true;
            if is_large && self.queue.is_none() && self.cores.count() > 1 {
                self.start_queue();
            }
            let unqueued = match &mut self.queue {
                Some(queue) => queue.0.push(series),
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
