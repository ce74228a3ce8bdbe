//! The records of a queue, and positions in it. See docs/internals/formats/subscriptions.md.

use bytes::Bytes;
use tidemark_engine::binary_struct;
use tidemark_engine::data::binary::{BinaryCodec, Malformed, take_byte};
use tidemark_engine::journal::Record;

use crate::cores::outbox::{Chunk, Text};

const VERSION: u8 = 1;
const PLAIN: u8 = 0;
const DEFLATED: u8 = 1;

/// A place between two chunks. `points` and `bytes` count everything that was ever queued before it, so the
/// size of any gap is known. The end of a record is chunk 0 of the next sequence number.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Position {
    pub sequence: u64,
    pub chunk: u32,
    pub points: u64,
    pub bytes: u64,
}

binary_struct!(Position { sequence, chunk, points, bytes });

/// A chunk that was read from a queue.
#[derive(Debug, Clone)]
pub(super) struct Queued {
    pub chunk: Chunk,
    pub end: Position,
}

/// The chunks of one append. There is at least one.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct QueueRecord {
    pub start: Position,
    /// The wall-clock time of the append, in nanoseconds.
    pub queued_at: i64,
    pub chunks: Vec<Chunk>,
}

impl QueueRecord {
    /// Returns each chunk with its end.
    pub(super) fn positions(&self) -> impl Iterator<Item = (&Chunk, Position)> {
        let mut at = self.start;
        self.chunks.iter().map(move |chunk| {
            at.points = at.points.saturating_add(chunk.points.into());
            at.bytes = at.bytes.saturating_add(chunk.text.stored().len() as u64);
            at.chunk += 1;
            if at.chunk as usize == self.chunks.len() {
                (at.sequence, at.chunk) = (at.sequence + 1, 0);
            }
            (chunk, at)
        })
    }

    pub(super) fn end(&self) -> Position {
        self.positions().last().map_or(self.start, |(_, end)| end)
    }

    pub(super) fn memory_bytes(&self) -> u64 {
        size_of::<Self>() as u64 + self.chunks.iter().map(Chunk::memory_bytes).sum::<u64>()
    }

    pub(super) fn encode(&self) -> Record {
        let (mut record, mut head) = (Record::with_capacity(self.memory_bytes() as usize), vec![VERSION]);
        (self.start.points, self.start.bytes, self.queued_at).put(&mut head);
        for Chunk { text, points, path } in &self.chunks {
            path.put(&mut head);
            points.put(&mut head);
            match text {
                Text::Plain(_) => head.push(PLAIN),
                Text::Deflated { crc32, text_bytes, .. } => {
                    head.push(DEFLATED);
                    (*crc32, *text_bytes).put(&mut head);
                }
            }
            (text.stored().len() as u64).put(&mut head);
            record.extend_from_slice(&head);
            record.extend_from_slice(text.stored());
            head.clear();
        }
        record
    }

    pub(super) fn decode(sequence: u64, mut body: &[u8]) -> Result<Self, Malformed> {
        let body = &mut body;
        if take_byte(body)? != VERSION {
            return Err(Malformed("unknown version of a subscription's record"));
        }
        let (points, bytes, queued_at) = BinaryCodec::take(body)?;
        let mut chunks = vec![take_chunk(body)?];
        while !body.is_empty() {
            chunks.push(take_chunk(body)?);
        }
        Ok(Self { start: Position { sequence, chunk: 0, points, bytes }, queued_at, chunks })
    }
}

fn take_chunk(body: &mut &[u8]) -> Result<Chunk, Malformed> {
    let (path, points) = BinaryCodec::take(body)?;
    let take_stored = |body: &mut &[u8]| Vec::<u8>::take(body).map(Bytes::from);
    let text = match take_byte(body)? {
        PLAIN => Text::Plain(take_stored(body)?),
        DEFLATED => {
            let (crc32, text_bytes) = BinaryCodec::take(body)?;
            Text::Deflated { blocks: take_stored(body)?, crc32, text_bytes }
        }
        _ => return Err(Malformed("unknown encoding of a subscription's lines")),
    };
    Ok(Chunk { text, points, path })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn record_has_the_documented_bytes() {
        let deflated = Text::Deflated { blocks: Bytes::from_static(b"xy"), crc32: 300, text_bytes: 9 };
        let chunks = vec![
            Chunk { text: Text::new(b"m v=1 1\n"), points: 1, path: Vec::new() },
            Chunk { text: deflated, points: 2, path: vec![7, 8] },
        ];
        let start = Position { sequence: 4, chunk: 0, points: 5, bytes: 6 };
        let record = QueueRecord { start, queued_at: -2, chunks };
        let first: &[u8] = b"\x01\x05\x06\x03\x00\x01\x00\x08m v=1 1\n";
        let bytes = [first, b"\x02\x07\x08\x02\x01\xac\x02\x09\x02xy"].concat();
        assert_eq!(record.encode().body(), bytes);
        assert_eq!(record.end(), Position { sequence: 5, chunk: 0, points: 8, bytes: 16 });
        assert_eq!(QueueRecord::decode(4, &bytes), Ok(record));
        for length in (0..bytes.len()).filter(|length| *length != first.len()) {
            assert!(QueueRecord::decode(4, &bytes[..length]).is_err(), "{length} bytes were accepted");
        }
    }
}
