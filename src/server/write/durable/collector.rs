//! Collects the rows that the router accepts as lines, and compresses them while they are in the CPU cache.
//!
//! Each row but a marker becomes one line with a timestamp in nanoseconds. The collector remembers which
//! batch has the row, so that the line can be withheld if this node does not store it.

use std::fmt::NumBuffer;

use tidemark_engine::data::RetentionPolicyId;
use tidemark_engine::store::WriteOutcome;
use tidemark_line_protocol::{BYTE_ORDER_MARK, Point, ROW_FIELDS_MAX};
use tidemark_meta::RetentionPolicyInfo;

use crate::cores::outbox::{Chunk, Lines, Text, Verdict};
use crate::write::WriteError;
use crate::write::forward_path::ForwardPath;
use crate::write::markers::is_marker;

/// The text of a chunk. It is four times the window of deflate, and takes under half a millisecond.
const CHUNK_BYTES: usize = 128 << 10;

/// The first size of the buffer, which holds a typical request of an agent.
const BUFFER_BYTES_MIN: usize = 4 << 10;

/// The longest timestamp, with its space and the newline.
const SUFFIX_BYTES_MAX: usize = 22;

/// A longer line is not queued. This leaves a wide margin below the largest record of a journal.
const LINE_BYTES_MAX: usize = 128 << 20;

pub(crate) struct Collector {
    policy: RetentionPolicyId,
    path: Vec<u64>,
    /// The lines of the next chunk.
    text: Vec<u8>,
    text_points: u32,
    lines: Lines,
    rows: Rows,
    /// The last timestamp, and its digits after a space. Consecutive lines often share it.
    timestamp: (Option<i64>, Vec<u8>),
    /// Whether the last row had the most fields, so that the next may be of the same line.
    is_in_wide_line: bool,
}

/// What a collector has gathered for one set of batches.
pub(crate) struct Collected {
    pub policy: RetentionPolicyId,
    pub lines: Lines,
    pub rows: Rows,
}

/// The rows of all batches, in the order of their lines.
#[derive(Default)]
pub(crate) struct Rows(Vec<Row>);

struct Row {
    batch: u32,
    /// The index of the chunk with the row's line.
    chunk: u32,
    /// The length of the line, or 0 if the row has none.
    bytes: u32,
}

impl Collector {
    /// Returns `None` if the policy has no durable subscription.
    pub(crate) fn new(policy: &RetentionPolicyInfo, path: &ForwardPath) -> Option<Box<Self>> {
        (!policy.durable_subscriptions.is_empty()).then(|| {
            let (text, text_points, lines, rows, timestamp, is_in_wide_line) = Default::default();
            let (policy, path) = (policy.id, path.ids().to_vec());
            Box::new(Self { policy, path, text, text_points, lines, rows, timestamp, is_in_wide_line })
        })
    }

    /// Returns the memory that [`push`](Self::push) has not reported.
    pub(crate) fn buffer_bytes(&self) -> usize {
        self.text.capacity()
    }

    /// Adds the next row of the batch with index `batch`. Returns the memory that this adds until the next
    /// [`take`](Self::take).
    #[inline(never)]
    pub(crate) fn push(&mut self, point: &Point<'_>, batch: u32) -> usize {
        if is_marker(point) {
            // It has no line, but a verdict finds the other rows by their positions in the batch.
            self.rows.0.push(Row { batch, chunk: self.lines.chunks.len() as u32, bytes: 0 });
            return size_of::<Row>();
        }
        let is_full = self.text.len() + point.text.len() + SUFFIX_BYTES_MAX > CHUNK_BYTES;
        let chunk_bytes = if is_full { self.finish_chunk() } else { 0 };
        if self.text.capacity() == 0 {
            self.text.reserve(BUFFER_BYTES_MIN);
        }
        let start = self.text.len();
        // Each row of a wide line has the text of the whole line.
        let is_wide = point.layout.fields.len() == ROW_FIELDS_MAX;
        if std::mem::replace(&mut self.is_in_wide_line, is_wide) || is_wide || point.text.is_empty() {
            point.put_line(&mut self.text);
        } else {
            self.put_with_timestamp(point.text, point.timestamp);
        }
        self.text.push(b'\n');
        if is_sendable(&self.text[start..]) {
            self.text_points += 1;
        } else {
            self.text.truncate(start);
            self.lines.unsendable_points += 1;
        }
        let (chunk, bytes) = (self.lines.chunks.len() as u32, (self.text.len() - start) as u32);
        self.rows.0.push(Row { batch, chunk, bytes });
        chunk_bytes + size_of::<Row>()
    }

    /// Returns the rows since the last call, if there are any.
    pub(crate) fn take(&mut self) -> Option<Box<Collected>> {
        self.finish_chunk();
        self.text = Vec::new();
        let (lines, rows) = (std::mem::take(&mut self.lines), std::mem::take(&mut self.rows));
        (!rows.0.is_empty()).then(|| Box::new(Collected { policy: self.policy, lines, rows }))
    }

    fn put_with_timestamp(&mut self, line: &[u8], timestamp: i64) {
        let (last, digits) = &mut self.timestamp;
        if last.replace(timestamp) != Some(timestamp) {
            digits.clear();
            digits.push(b' ');
            digits.extend_from_slice(timestamp.format_into(&mut NumBuffer::new()).as_bytes());
        }
        if line.ends_with(digits) {
            self.text.extend_from_slice(line);
        } else {
            self.text.extend_from_slice(without_timestamp(line));
            self.text.extend_from_slice(digits);
        }
    }

    /// Returns the memory of the new chunk.
    fn finish_chunk(&mut self) -> usize {
        let points @ 1.. = std::mem::take(&mut self.text_points) else { return 0 };
        let chunk = Chunk { text: Text::new(&self.text), points, path: self.path.clone() };
        let bytes = chunk.memory_bytes() as usize;
        self.lines.chunks.push(chunk);
        self.text.clear();
        bytes
    }
}

impl Rows {
    pub(crate) fn allocated_bytes(&self) -> usize {
        self.0.capacity() * size_of::<Row>()
    }

    /// Returns the lines of the batches that have failed, and of the rows that the others have dropped.
    pub(super) fn verdict(&self, results: &[Result<WriteOutcome, WriteError>]) -> Verdict {
        if results.iter().all(|result| result.as_ref().is_ok_and(|outcome| outcome.dropped == 0)) {
            return Verdict::new();
        }
        let mut verdict = vec![Vec::new(); self.0.last().map_or(0, |row| row.chunk as usize + 1)];
        let (mut rows_seen, mut chunk, mut offset) = (vec![0; results.len()], 0, 0);
        for row in &self.0 {
            if row.chunk != chunk {
                (chunk, offset) = (row.chunk, 0);
            }
            let index = &mut rows_seen[row.batch as usize];
            let outcome = results.get(row.batch as usize).and_then(|result| result.as_ref().ok());
            if row.bytes > 0 && outcome.is_none_or(|it| it.dropped_rows.binary_search(index).is_ok()) {
                verdict[chunk as usize].push(offset..offset + row.bytes);
            }
            *index += 1;
            offset += row.bytes;
        }
        verdict
    }
}

/// Returns whether a parser would read the line as its point. Other protocols allow measurements that start
/// like a comment, or with bytes that a parser skips.
fn is_sendable(line: &[u8]) -> bool {
    !matches!(line[0], b'#' | b'\t' | 0) && !line.starts_with(BYTE_ORDER_MARK) && line.len() <= LINE_BYTES_MAX
}

/// Strips the timestamp and the trailing blanks of a valid line. Digits after a blank are a timestamp,
/// because those of a field follow its `=`, and a string ends with a quote.
fn without_timestamp(line: &[u8]) -> &[u8] {
    fn trim_end(bytes: &[u8], is_trimmed: impl Fn(u8) -> bool) -> &[u8] {
        &bytes[..bytes.iter().rposition(|byte| !is_trimmed(*byte)).map_or(0, |last| last + 1)]
    }
    let is_blank = |byte| matches!(byte, b' ' | b'\t' | 0 | b'\r' | b'\n');
    let line = trim_end(line, is_blank);
    let before_digits = trim_end(line, |byte| byte.is_ascii_digit() || byte == b'-');
    let fields = trim_end(before_digits, is_blank);
    if fields.len() < before_digits.len() { fields } else { line }
}
