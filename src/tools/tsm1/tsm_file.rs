//! Reads an InfluxDB TSM file. The index is streamed because it may not fit in memory, and blocks are read on
//! demand.
//!
//! ```text
//! 16D116D1 01 · block · block … · index · u64 offset of the index
//! index  by key, ascending: u16 length · key · u8 type · u16 count
//!        · count × { i64 first · i64 last · u64 offset · u32 size }
//! ```

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use smallvec::SmallVec;
use tidemark_engine::model::FieldType;
use tidemark_engine::model::binary::Malformed;

use super::{ByteReader, Corruption, block};

pub(crate) const MAGIC: [u8; 5] = [0x16, 0xd1, 0x16, 0xd1, 1];
const FOOTER_BYTES: u64 = 8;
pub(super) const ENTRY_BYTES: usize = 28;

/// Read-ahead size. Blocks of adjacent keys are contiguous and are read in order.
const READ_BYTES: usize = 256 << 10;

/// An open TSM file.
#[derive(Debug)]
pub(crate) struct TsmFile {
    file: File,
    path: PathBuf,
    index_offset: u64,
    /// File offset at which the index ends and the footer starts.
    index_end: u64,
}

/// The location and time range of a block.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct BlockEntry {
    pub min_time: i64,
    pub max_time: i64,
    pub offset: u64,
    pub size: u32,
}

impl TsmFile {
    pub(crate) fn open(path: &Path) -> Result<Self, Corruption> {
        let corrupt = |offset, reason: String| Corruption { path: path.to_owned(), offset, reason };
        let io_error = |error: io::Error| corrupt(0, error.to_string());
        let file = File::open(path).map_err(io_error)?;
        let length = file.metadata().map_err(io_error)?.len();
        let (mut head, mut tail) = ([0; MAGIC.len()], [0; FOOTER_BYTES as usize]);
        let index_end = length.saturating_sub(FOOTER_BYTES);
        let read = file.read_exact_at(&mut head, 0).and_then(|()| file.read_exact_at(&mut tail, index_end));
        if read.is_err() || head != MAGIC {
            return Err(corrupt(0, "not a TSM file".to_owned()));
        }
        let index_at = u64::from_be_bytes(tail);
        if index_at < MAGIC.len() as u64 || index_at > index_end {
            return Err(corrupt(index_end, "invalid index offset".to_owned()));
        }
        Ok(Self { file, path: path.to_owned(), index_offset: index_at, index_end })
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Returns a cursor over the keys.
    pub(crate) fn keys(&self) -> Keys<'_> {
        Keys {
            index: Index { file: self, buffer: Vec::new(), at: 0, read_to: self.index_offset },
            key: Vec::new(),
            field_type: FieldType::Float,
            entries: SmallVec::new(),
        }
    }

    fn corruption(&self, offset: u64, reason: &str) -> Corruption {
        Corruption::new(&self.path, offset, reason)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), Corruption> {
        self.file.read_exact_at(out, offset).map_err(|error| self.corruption(offset, &error.to_string()))
    }
}

/// A cursor over a file's keys. Each key's blocks are in time order.
pub(crate) struct Keys<'f> {
    index: Index<'f>,
    pub key: Vec<u8>,
    pub field_type: FieldType,
    pub entries: SmallVec<[BlockEntry; 1]>,
}

impl Keys<'_> {
    /// Advances to the next key. Returns false at the end.
    pub(crate) fn next(&mut self) -> Result<bool, Corruption> {
        let (file, offset) = (self.index.file, self.index.offset());
        if offset == file.index_end {
            return Ok(false);
        }
        let malformed = |Malformed(reason)| file.corruption(offset, &format!("index: {reason}"));
        let length = usize::from(ByteReader(self.index.peek(2)?).u16().map_err(malformed)?);
        let mut head = ByteReader(&self.index.peek(2 + length + 3)?[2..]);
        let key = head.bytes(length).map_err(malformed)?;
        // Merging several files depends on ascending keys.
        let is_in_order = self.key.is_empty() || self.key.as_slice() < key;
        self.key.clear();
        self.key.extend_from_slice(key);
        self.field_type = head.u8().and_then(block::type_of).map_err(malformed)?;
        let count = usize::from(head.u16().map_err(malformed)?);
        if !is_in_order || count == 0 {
            return Err(file.corruption(offset, "index: key is out of order or has no blocks"));
        }
        let start = 2 + length + 3;
        let mut rest = ByteReader(&self.index.peek(start + count * ENTRY_BYTES)?[start..]);
        self.entries.clear();
        for _ in 0..count {
            self.entries.push(BlockEntry::take(&mut rest).map_err(malformed)?);
        }
        self.index.at += start + count * ENTRY_BYTES;
        Ok(true)
    }
}

impl BlockEntry {
    fn take(bytes: &mut ByteReader<'_>) -> super::Result<Self> {
        let (min_time, max_time) = (bytes.i64()?, bytes.i64()?);
        // No time range would select such a block, so its values would be left out silently.
        if min_time > max_time {
            return Err(Malformed("block ends before it starts"));
        }
        Ok(Self { min_time, max_time, offset: bytes.u64()?, size: bytes.u32()? })
    }
}

/// A buffered reader for a file's index.
struct Index<'f> {
    file: &'f TsmFile,
    /// Index bytes up to file offset `read_to`. Those before `at` have been consumed.
    buffer: Vec<u8>,
    at: usize,
    read_to: u64,
}

impl Index<'_> {
    /// Returns the file offset of the next key.
    fn offset(&self) -> u64 {
        self.read_to - (self.buffer.len() - self.at) as u64
    }

    /// Returns the next `count` bytes without consuming them.
    fn peek(&mut self, count: usize) -> Result<&[u8], Corruption> {
        if self.buffer.len() - self.at < count {
            self.buffer.drain(..self.at);
            self.at = 0;
            let (buffered, left) = (self.buffer.len(), self.file.index_end - self.read_to);
            if left < (count - buffered) as u64 {
                return Err(self.file.corruption(self.read_to, "truncated index entry"));
            }
            let read_len =
                (count - buffered).max(READ_BYTES).min(usize::try_from(left).unwrap_or(usize::MAX));
            self.buffer.resize(buffered + read_len, 0);
            self.file.read(self.read_to, &mut self.buffer[buffered..])?;
            self.read_to += read_len as u64;
        }
        Ok(&self.buffer[self.at..self.at + count])
    }
}

/// A read-ahead buffer that holds the most recently read range of a file.
#[derive(Debug, Default)]
pub(crate) struct ReadAheadBuffer {
    bytes: Vec<u8>,
    /// File offset of the first byte in `bytes`.
    offset: u64,
}

impl ReadAheadBuffer {
    /// Returns the bytes of a block, reading from the file if they are not buffered.
    pub(crate) fn block(&mut self, file: &TsmFile, entry: &BlockEntry) -> Result<&[u8], Corruption> {
        let size = entry.size as usize;
        let end = entry.offset.saturating_add(size as u64);
        if end > file.index_offset {
            return Err(file.corruption(entry.offset, "block extends past the data section"));
        }
        if entry.offset < self.offset || end > self.offset + self.bytes.len() as u64 {
            let left = usize::try_from(file.index_offset - entry.offset).unwrap_or(usize::MAX);
            self.bytes.resize(size.max(READ_BYTES).min(left), 0);
            self.offset = entry.offset;
            if let Err(corruption) = file.read(entry.offset, &mut self.bytes) {
                self.bytes.clear();
                return Err(corruption);
            }
        }
        let from = (entry.offset - self.offset) as usize;
        Ok(&self.bytes[from..from + size])
    }
}
