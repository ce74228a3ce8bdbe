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
use tidemark_engine::data::binary::Malformed;
use tidemark_model::FieldType;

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
            file: self,
            buffer: ReadAheadBuffer::default(),
            offset: self.index_offset,
            key: Vec::new(),
            field_type: FieldType::Float,
            entries: SmallVec::new(),
        }
    }

    fn corruption(&self, offset: u64, reason: &str) -> Corruption {
        Corruption::new(&self.path, offset, reason)
    }
}

/// A cursor over a file's keys. Each key's blocks are in time order.
pub(crate) struct Keys<'f> {
    file: &'f TsmFile,
    buffer: ReadAheadBuffer,
    /// File offset of the next key.
    offset: u64,
    pub key: Vec<u8>,
    pub field_type: FieldType,
    pub entries: SmallVec<BlockEntry, 1>,
}

impl Keys<'_> {
    /// Advances to the next key. Returns false at the end.
    pub(crate) fn next(&mut self) -> Result<bool, Corruption> {
        let (file, offset) = (self.file, self.offset);
        if offset == file.index_end {
            return Ok(false);
        }
        let malformed = |Malformed(reason)| file.corruption(offset, &format!("index: {reason}"));
        let length = usize::from(ByteReader(self.buffer.index(file, offset, 2)?).u16().map_err(malformed)?);
        let mut head = ByteReader(&self.buffer.index(file, offset, 2 + length + 3)?[2..]);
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
        let mut rest = ByteReader(&self.buffer.index(file, offset, start + count * ENTRY_BYTES)?[start..]);
        self.entries.clear();
        for _ in 0..count {
            self.entries.push(BlockEntry::take(&mut rest).map_err(malformed)?);
        }
        self.offset += (start + count * ENTRY_BYTES) as u64;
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
        if entry.offset.saturating_add(u64::from(entry.size)) > file.index_offset {
            return Err(file.corruption(entry.offset, "block extends past the data section"));
        }
        self.read(file, entry.offset, entry.size as usize, file.index_offset)
    }

    fn index(&mut self, file: &TsmFile, offset: u64, size: usize) -> Result<&[u8], Corruption> {
        if offset + size as u64 > file.index_end {
            return Err(file.corruption(offset, "truncated index entry"));
        }
        self.read(file, offset, size, file.index_end)
    }

    /// Returns `size` bytes at `offset`, which must lie in a section of the file that ends at `end`.
    #[inline]
    fn read(&mut self, file: &TsmFile, offset: u64, size: usize, end: u64) -> Result<&[u8], Corruption> {
        if offset < self.offset || offset + size as u64 > self.offset + self.bytes.len() as u64 {
            let left = usize::try_from(end - offset).unwrap_or(usize::MAX);
            self.bytes.resize(size.max(READ_BYTES).min(left), 0);
            self.offset = offset;
            if let Err(error) = file.file.read_exact_at(&mut self.bytes, offset) {
                self.bytes.clear();
                return Err(file.corruption(offset, &error.to_string()));
            }
        }
        let from = (offset - self.offset) as usize;
        Ok(&self.bytes[from..from + size])
    }
}
