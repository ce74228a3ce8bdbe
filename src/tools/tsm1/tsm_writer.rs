//! Writes an InfluxDB TSM file. Keys must be added in ascending order, each with its values in time order.
//! The index goes to a temporary file and is appended at the end, so it uses no memory.

use std::fs::{self, File};
use std::io::{self, BufReader, BufWriter, Seek, Write};
use std::path::{Path, PathBuf};

use tidemark_engine::data::ColumnData;

use super::encode;
use super::tsm_file::{ENTRY_BYTES, MAGIC};

/// Values per block, as in every InfluxDB release.
const BLOCK_VALUES: usize = 1000;

/// Maximum blocks per key in one file, because the count is a `u16`.
const BLOCKS_MAX: usize = u16::MAX as usize;

const BUFFER_BYTES: usize = 1 << 20;

pub struct TsmWriter {
    path: PathBuf,
    blocks: BufWriter<File>,
    /// The temporary index file.
    index: BufWriter<File>,
    /// Bytes written to the TSM file so far, which is the offset of the next block.
    written: u64,
    block: Vec<u8>,
    /// The current key. The following fields hold its type and its index entries.
    key: Vec<u8>,
    key_type: u8,
    entries: Vec<u8>,
}

impl TsmWriter {
    pub fn create(path: &Path) -> io::Result<Self> {
        let mut blocks = BufWriter::with_capacity(BUFFER_BYTES, File::create(path)?);
        blocks.write_all(&MAGIC)?;
        let index = tempfile::tempfile_in(path.parent().unwrap_or(Path::new(".")))?;
        Ok(Self {
            path: path.to_owned(),
            blocks,
            index: BufWriter::with_capacity(BUFFER_BYTES, index),
            written: MAGIC.len() as u64,
            block: Vec::new(),
            key: Vec::new(),
            key_type: 0,
            entries: Vec::new(),
        })
    }

    /// Appends values for `key`, which must equal or sort after the previous key. For the same key, the
    /// timestamps must follow those already added. Returns false and adds nothing if the key would have more
    /// than `BLOCKS_MAX` blocks.
    pub fn add(&mut self, key: &[u8], times: &[i64], values: &ColumnData) -> io::Result<bool> {
        if self.key != key {
            debug_assert!(self.key.as_slice() < key, "BUG: keys out of order");
            self.end_key()?;
            self.key.extend_from_slice(key);
        }
        if self.entries.len() / ENTRY_BYTES + times.len().div_ceil(BLOCK_VALUES) > BLOCKS_MAX {
            return Ok(false);
        }
        for from in (0..times.len()).step_by(BLOCK_VALUES) {
            let to = times.len().min(from + BLOCK_VALUES);
            self.block.clear();
            encode::put_block(times, values, from..to, &mut self.block);
            self.key_type = self.block[4];
            self.blocks.write_all(&self.block)?;
            for time in [times[from], times[to - 1]] {
                self.entries.extend_from_slice(&time.to_be_bytes());
            }
            self.entries.extend_from_slice(&self.written.to_be_bytes());
            self.entries.extend_from_slice(&(self.block.len() as u32).to_be_bytes());
            self.written += self.block.len() as u64;
        }
        Ok(true)
    }

    fn end_key(&mut self) -> io::Result<()> {
        if !self.entries.is_empty() {
            self.index.write_all(&(self.key.len() as u16).to_be_bytes())?;
            self.index.write_all(&self.key)?;
            self.index.write_all(&[self.key_type])?;
            self.index.write_all(&((self.entries.len() / ENTRY_BYTES) as u16).to_be_bytes())?;
            self.index.write_all(&self.entries)?;
        }
        self.key.clear();
        self.entries.clear();
        Ok(())
    }

    /// Returns the number of bytes written so far, excluding the index.
    pub(crate) fn bytes(&self) -> u64 {
        self.written
    }

    /// Appends the index and syncs the file. Deletes the file if it has no values.
    pub fn finish(mut self) -> io::Result<()> {
        self.end_key()?;
        let mut index = self.index.into_inner().map_err(io::IntoInnerError::into_error)?;
        index.rewind()?;
        let mut blocks = self.blocks;
        io::copy(&mut BufReader::with_capacity(BUFFER_BYTES, index), &mut blocks)?;
        blocks.write_all(&self.written.to_be_bytes())?;
        blocks.into_inner().map_err(io::IntoInnerError::into_error)?.sync_all()?;
        if self.written == MAGIC.len() as u64 { fs::remove_file(&self.path) } else { Ok(()) }
    }
}
