//! Sends the frames of a streamed response.
//!
//! ```text
//! frames ─► tail ─► queue ─► (temporary file) ─► connection
//! ```
//!
//! - Prometheus takes the end of the stream for success, unless it is inside a frame's message. So every
//!   *piece* but the last ends there, and the last is sent only after all queries have succeeded.
//! - A query's first pieces are held back, so that most reads can still start over or fail with a status.
//! - Prometheus opens all selectors of an expression before it reads any to its end. A paused query would
//!   keep the next from getting memory, so it writes to a file instead, and finishes. If the disk refuses, it
//!   waits for the client.

use std::collections::VecDeque;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use futures_lite::future::poll_once;
use tidemark_memory::{QueryAccount, Reservation, ReservedBytes};
use tidemark_query::error::Result;
use tidemark_query::samples::UNCHECKED_BYTES_MAX;
use tidemark_runtime::Runtime;

use super::chunked::CLIENT_FRAME_BYTES_MAX;
use crate::http::chunks::{ChunkSender, QUEUED_CHUNKS_MAX, ResponseChunk};
use crate::http::spill::{SpillDirectory, SpillFile};

/// The usual size of the argument of [`Output::write`], and the least size of a piece.
pub(super) const PART_BYTES: usize = 16 << 10;
const PIECE_BYTES: usize = 64 << 10;
const PIECE_CAPACITY: usize = PIECE_BYTES + 2 * PART_BYTES;

/// A query holds back 1/N of its memory limit, up to `HELD_BYTES_MAX`.
const HELD_DIVISOR: u64 = 16;
const HELD_BYTES_MAX: u64 = 4 << 20;

// A query that has the memory for a large frame finds it before anything is sent.
const _: () = assert!(UNCHECKED_BYTES_MAX <= HELD_BYTES_MAX);
const _: () = assert!(UNCHECKED_BYTES_MAX <= CLIENT_FRAME_BYTES_MAX / HELD_DIVISOR);

/// A client has paused if it takes no piece for this long.
const PAUSE: Duration = Duration::from_secs(1);

/// The queue of a paused client is moved to the file at this size, and when the query ends.
const SPILL_BYTES: u64 = 512 << 10;

/// The memory of the pieces on their way: those in the channel, and one at each of its ends.
const SENDING_BYTES: u64 = ((QUEUED_CHUNKS_MAX + 2) * PIECE_CAPACITY) as u64;

/// The memory of those pieces and of the file's write buffer.
const STREAM_BYTES: u64 = 1 << 20;

pub(super) struct Output {
    chunks: ChunkSender,
    runtime: Runtime,
    charge: Reservation<QueryAccount>,
    /// The bytes after the last piece.
    tail: Vec<u8>,
    /// The tail at the start of the current query.
    earlier_tail: Vec<u8>,
    queue: VecDeque<Vec<u8>>,
    queue_bytes: u64,
    /// `None` once the disk has refused.
    spills: Option<Rc<SpillDirectory>>,
    file: Option<SpillFile>,
    /// The offset and length of each unsent piece in the file.
    spilled: VecDeque<(u64, usize)>,
    /// Whether the current query has given up starting over.
    is_committed: bool,
    /// Set until the client has caught up.
    is_paused: bool,
    has_sent: bool,
}

impl Output {
    pub(super) fn new(chunks: ChunkSender, runtime: Runtime, spills: Rc<SpillDirectory>) -> Self {
        Self {
            chunks,
            runtime,
            charge: Reservation::default(),
            tail: Vec::new(),
            earlier_tail: Vec::new(),
            queue: VecDeque::new(),
            queue_bytes: 0,
            spills: Some(spills),
            file: None,
            spilled: VecDeque::new(),
            is_committed: false,
            is_paused: false,
            has_sent: false,
        }
    }

    pub(super) fn has_sent(&self) -> bool {
        self.has_sent
    }

    pub(super) fn attach(&mut self, charge: Reservation<QueryAccount>) {
        self.charge = charge;
        self.earlier_tail.clone_from(&self.tail);
    }

    /// Discards the frames of the current query, or returns false if it is too late.
    pub(super) fn rewind(&mut self) -> bool {
        if !self.is_committed {
            (self.queue, self.queue_bytes) = Default::default();
            (self.tail, self.charge) = (std::mem::take(&mut self.earlier_tail), Reservation::default());
        }
        !self.is_committed
    }

    fn unsent_bytes(&self) -> u64 {
        (self.tail.capacity() + self.earlier_tail.capacity()) as u64 + self.queue_bytes
    }

    /// Charges the query for the output, and for `other_bytes`.
    pub(super) fn cover(&mut self, other_bytes: usize) -> Result<()> {
        let buffer_bytes = if self.is_committed { STREAM_BYTES } else { 0 };
        Ok(self.charge.cover(self.unsent_bytes() + buffer_bytes + other_bytes as u64)?)
    }

    pub(super) fn begin_frame(&mut self, header: &[u8]) {
        self.tail.extend_from_slice(header);
    }

    /// Appends at least two bytes of the current frame's message.
    pub(super) async fn write(&mut self, part: &[u8]) -> Result<()> {
        self.tail.extend_from_slice(part);
        if self.tail.len() < PIECE_BYTES {
            return Ok(());
        }
        let mut piece = std::mem::replace(&mut self.tail, Vec::with_capacity(PIECE_CAPACITY));
        self.tail.extend(piece.pop());
        self.queue_bytes += piece.capacity() as u64;
        self.queue.push_back(piece);
        let account = self.charge.account();
        if !self.is_committed {
            let held_bytes = (self.queue.len() * PIECE_BYTES) as u64;
            if held_bytes < HELD_BYTES_MAX.min(account.limit() / HELD_DIVISOR) {
                return Ok(());
            }
            account.commit(STREAM_BYTES + SPILL_BYTES)?;
            self.is_committed = true;
        }
        Box::pin(self.send_or_spill()).await
    }

    async fn send_or_spill(&mut self) -> Result<()> {
        while self.has_pieces() {
            if self.wait_unless_paused().await? {
                self.send_piece().await?;
            } else if self.queue_bytes < SPILL_BYTES {
                return Ok(());
            } else {
                self.try_spill().await;
            }
        }
        (self.is_paused, self.file) = (false, None);
        Ok(())
    }

    /// Waits until a piece can be sent. Returns false instead if the client has paused and there is a disk.
    async fn wait_unless_paused(&mut self) -> Result<bool> {
        let ready = match (&self.spills, self.is_paused) {
            (None, _) => Some(self.chunks.complete().await),
            (Some(_), true) => poll_once(self.chunks.complete()).await,
            (Some(_), false) => self.runtime.timeout(PAUSE, self.chunks.complete()).await,
        };
        self.is_paused |= ready.is_none();
        Ok(ready.transpose()?.is_some())
    }

    async fn try_spill(&mut self) {
        if let Err(error) = self.spill().await {
            tracing::info!(%error, "failed to buffer a remote read on disk");
            self.spills = None;
        }
    }

    fn has_pieces(&self) -> bool {
        !self.spilled.is_empty() || !self.queue.is_empty()
    }

    /// Moves the queue to the file. After a failure, the queue is unchanged.
    async fn spill(&mut self) -> Result<(), tidemark_engine::Error> {
        let file = match (&mut self.file, &self.spills) {
            (Some(file), _) => file,
            (file, Some(spills)) => file.insert(spills.create().await?),
            (None, None) => return Ok(()),
        };
        let mut offset = file.append(&Vec::from_iter(self.queue.iter().map(Vec::as_slice))).await?;
        for piece in self.queue.drain(..) {
            self.spilled.push_back((offset, piece.len()));
            offset += piece.len() as u64;
        }
        self.queue_bytes = 0;
        Ok(())
    }

    /// Begins to send the oldest piece. The sender must have completed the one before.
    async fn send_piece(&mut self) -> Result<()> {
        let piece = match (self.spilled.pop_front(), &self.file) {
            (Some((offset, length)), Some(file)) => file.read(offset, length).await?,
            _ => {
                let piece = self.queue.pop_front().unwrap_or_default();
                self.queue_bytes -= piece.capacity() as u64;
                piece
            }
        };
        self.has_sent = true;
        let sent = poll_once(self.chunks.send(|| ResponseChunk::More(piece.into()))).await;
        sent.unwrap_or(Ok(()))
    }

    /// Sends all pieces, so that the next query can wait for memory without holding any.
    pub(super) async fn end_query(&mut self) -> Result<()> {
        self.earlier_tail = Vec::new();
        loop {
            let buffer_bytes = if self.queue.is_empty() { SENDING_BYTES } else { STREAM_BYTES };
            self.charge.shrink(self.charge.bytes().saturating_sub(self.unsent_bytes() + buffer_bytes));
            if !self.queue.is_empty() && !self.wait_unless_paused().await? {
                // A query that ended within what it holds back has no charge for the file's buffer yet.
                match self.charge.cover(self.unsent_bytes() + STREAM_BYTES) {
                    Ok(()) => self.try_spill().await,
                    Err(_) => self.chunks.complete().await?,
                }
                continue;
            }
            self.chunks.complete().await?;
            if !self.has_pieces() {
                break;
            }
            self.send_piece().await?;
        }
        (self.is_committed, self.is_paused, self.file) = (false, false, None);
        Ok(())
    }

    /// Sends the end of the response, after the last [`Self::end_query`].
    pub(super) async fn finish(&mut self) -> Result<()> {
        let tail = ReservedBytes(std::mem::take(&mut self.tail), std::mem::take(&mut self.charge));
        self.chunks.send(|| ResponseChunk::Last(Bytes::from_owner(tail))).await
    }
}
