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

use super::{Damage, Taker, block};

pub const MAGIC: [u8; 5] = [0x16, 0xd1, 0x16, 0xd1, 1];
const TAIL_BYTES: u64 = 8;
const ENTRY_BYTES: usize = 28;

/// Read-ahead size. Blocks of adjacent keys are contiguous and are read in order.
const READ_BYTES: usize = 256 << 10;

/// An open TSM file.
#[derive(Debug)]
pub struct TsmFile {
    file: File,
    path: PathBuf,
    index_at: u64,
    index_end: u64,
}

/// The location and time range of a block.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BlockEntry {
    pub min_time: i64,
    pub max_time: i64,
    pub offset: u64,
    pub size: u32,
}

impl TsmFile {
    pub fn open(path: &Path) -> Result<Self, Damage> {
        let told = |offset, what: String| Damage { path: path.to_owned(), offset, what };
        let failed = |error: io::Error| told(0, error.to_string());
        let file = File::open(path).map_err(failed)?;
        let length = file.metadata().map_err(failed)?.len();
        let (mut head, mut tail) = ([0; MAGIC.len()], [0; TAIL_BYTES as usize]);
        let index_end = length.saturating_sub(TAIL_BYTES);
        let read = file.read_exact_at(&mut head, 0).and_then(|()| file.read_exact_at(&mut tail, index_end));
        if read.is_err() || head != MAGIC {
            return Err(told(0, "not a TSM file".to_owned()));
        }
        let index_at = u64::from_be_bytes(tail);
        if index_at < MAGIC.len() as u64 || index_at > index_end {
            return Err(told(index_end, "invalid index offset".to_owned()));
        }
        Ok(Self { file, path: path.to_owned(), index_at, index_end })
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the total size of the blocks.
    pub fn block_bytes(&self) -> u64 {
        self.index_at - MAGIC.len() as u64
    }

    /// Returns a cursor over the keys.
    pub fn keys(&self) -> Keys<'_> {
        Keys {
            index: Index { file: self, buffer: Vec::new(), at: 0, read_to: self.index_at },
            key: Vec::new(),
            field_type: FieldType::Float,
            entries: SmallVec::new(),
        }
    }

    fn damage(&self, offset: u64, what: &str) -> Damage {
        Damage { path: self.path.clone(), offset, what: what.to_owned() }
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), Damage> {
        self.file.read_exact_at(out, offset).map_err(|error| self.damage(offset, &error.to_string()))
    }
}

/// A cursor over a file's keys. Each key's blocks are in time order.
pub struct Keys<'f> {
    index: Index<'f>,
    pub key: Vec<u8>,
    pub field_type: FieldType,
    pub entries: SmallVec<[BlockEntry; 1]>,
}

impl Keys<'_> {
    /// Advances to the next key. Returns false at the end.
    pub fn next(&mut self) -> Result<bool, Damage> {
        let (file, place) = (self.index.file, self.index.place());
        if place == file.index_end {
            return Ok(false);
        }
        let malformed = |Malformed(what)| file.damage(place, &format!("index: {what}"));
        let length = usize::from(Taker(self.index.peek(2)?).u16().map_err(malformed)?);
        let mut head = Taker(&self.index.peek(2 + length + 3)?[2..]);
        let key = head.bytes(length).map_err(malformed)?;
        // Merging several files depends on ascending keys.
        let is_in_order = self.key.is_empty() || self.key.as_slice() < key;
        self.key.clear();
        self.key.extend_from_slice(key);
        self.field_type = head.u8().and_then(block::type_of).map_err(malformed)?;
        let count = usize::from(head.u16().map_err(malformed)?);
        if !is_in_order || count == 0 {
            return Err(file.damage(place, "index: key is out of order or has no blocks"));
        }
        let start = 2 + length + 3;
        let mut rest = Taker(&self.index.peek(start + count * ENTRY_BYTES)?[start..]);
        self.entries.clear();
        for _ in 0..count {
            self.entries.push(BlockEntry::take(&mut rest).map_err(malformed)?);
        }
        self.index.at += start + count * ENTRY_BYTES;
        Ok(true)
    }
}

impl BlockEntry {
    fn take(bytes: &mut Taker<'_>) -> super::Result<Self> {
        let (min_time, max_time) = (bytes.i64()?, bytes.i64()?);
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
    fn place(&self) -> u64 {
        self.read_to - (self.buffer.len() - self.at) as u64
    }

    /// Returns the next `count` bytes without consuming them.
    fn peek(&mut self, count: usize) -> Result<&[u8], Damage> {
        if self.buffer.len() - self.at < count {
            self.buffer.drain(..self.at);
            self.at = 0;
            let (held, left) = (self.buffer.len(), self.file.index_end - self.read_to);
            if left < (count - held) as u64 {
                return Err(self.file.damage(self.read_to, "truncated index entry"));
            }
            let more = (count - held).max(READ_BYTES).min(usize::try_from(left).unwrap_or(usize::MAX));
            self.buffer.resize(held + more, 0);
            self.file.read(self.read_to, &mut self.buffer[held..])?;
            self.read_to += more as u64;
        }
        Ok(&self.buffer[self.at..self.at + count])
    }
}

/// A read-ahead buffer that holds the most recently read range of a file.
#[derive(Debug, Default)]
pub struct Window {
    bytes: Vec<u8>,
    offset: u64,
}

impl Window {
    /// Returns the bytes of a block, reading from the file if they are not buffered.
    pub fn block(&mut self, file: &TsmFile, entry: &BlockEntry) -> Result<&[u8], Damage> {
        let size = entry.size as usize;
        let end = entry.offset.checked_add(size as u64).filter(|end| *end <= file.index_at);
        if end.is_none() {
            return Err(file.damage(entry.offset, "block extends past the data section"));
        }
        let is_held = |window: &Self| {
            let from = entry.offset.checked_sub(window.offset)?;
            let from = usize::try_from(from).ok().filter(|from| *from + size <= window.bytes.len())?;
            Some(from)
        };
        if is_held(self).is_none() {
            let left = usize::try_from(file.index_at - entry.offset).unwrap_or(usize::MAX);
            self.bytes.resize(size.max(READ_BYTES).min(left), 0);
            self.offset = entry.offset;
            if let Err(damage) = file.read(entry.offset, &mut self.bytes) {
                self.bytes.clear();
                return Err(damage);
            }
        }
        let from = is_held(self).unwrap_or(0);
        Ok(&self.bytes[from..from + size])
    }
}
