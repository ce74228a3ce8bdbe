//! Writes a TSM file that a server of InfluxDB opens: keys in ascending order, each with its values in the order of time. The
//! index grows beside the file and is put behind the blocks at the end, so that its size takes no memory.

use std::fs::{self, File};
use std::io::{self, BufReader, BufWriter, Seek, Write};
use std::path::{Path, PathBuf};

use tidemark_engine::model::ColumnData;

use super::encode;
use super::tsm_file::MAGIC;

/// Values of a block, as every release has them.
const BLOCK_VALUES: usize = 1000;

/// Blocks of a key in one file: their number has 16 bits.
const BLOCKS_MAX: usize = u16::MAX as usize;

/// Values of one key that a file can take.
pub const VALUES_MAX: usize = BLOCKS_MAX * BLOCK_VALUES;

const BUFFER_BYTES: usize = 1 << 20;

pub struct TsmWriter {
    path: PathBuf,
    blocks: BufWriter<File>,
    /// Beside it until the end.
    index: BufWriter<File>,
    index_path: PathBuf,
    written: u64,
    block: Vec<u8>,
    /// The key under way, its type, and the entries of its blocks.
    key: Vec<u8>,
    key_type: u8,
    entries: Vec<u8>,
    entry_count: usize,
}

impl TsmWriter {
    pub fn create(path: &Path) -> io::Result<Self> {
        let index_path = path.with_extension("index");
        let mut blocks = BufWriter::with_capacity(BUFFER_BYTES, File::create(path)?);
        blocks.write_all(&MAGIC)?;
        let index = File::options().read(true).write(true).create(true).truncate(true).open(&index_path)?;
        Ok(Self {
            path: path.to_owned(),
            blocks,
            index: BufWriter::with_capacity(BUFFER_BYTES, index),
            index_path,
            written: MAGIC.len() as u64,
            block: Vec::new(),
            key: Vec::new(),
            key_type: 0,
            entries: Vec::new(),
            entry_count: 0,
        })
    }

    /// Adds values of a key: the one under way, later in time, or the next one. False, and nothing is added, when the file has as
    /// many of this key as it can.
    pub fn add(&mut self, key: &[u8], times: &[i64], values: &ColumnData) -> io::Result<bool> {
        if self.key != key {
            debug_assert!(self.key.as_slice() < key, "BUG: keys out of order");
            self.end_key()?;
            self.key.extend_from_slice(key);
        }
        if self.entry_count + times.len().div_ceil(BLOCK_VALUES) > BLOCKS_MAX {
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
            self.entry_count += 1;
            self.written += self.block.len() as u64;
        }
        Ok(true)
    }

    fn end_key(&mut self) -> io::Result<()> {
        if self.entry_count > 0 {
            self.index.write_all(&(self.key.len() as u16).to_be_bytes())?;
            self.index.write_all(&self.key)?;
            self.index.write_all(&[self.key_type])?;
            self.index.write_all(&(self.entry_count as u16).to_be_bytes())?;
            self.index.write_all(&self.entries)?;
        }
        self.key.clear();
        self.entries.clear();
        self.entry_count = 0;
        Ok(())
    }

    /// Bytes of the blocks so far.
    pub fn bytes(&self) -> u64 {
        self.written
    }

    /// Ends the file and makes it durable. Without any values there is none.
    pub fn finish(mut self) -> io::Result<()> {
        self.end_key()?;
        let mut index = self.index.into_inner().map_err(io::IntoInnerError::into_error)?;
        index.rewind()?;
        let mut blocks = self.blocks;
        io::copy(&mut BufReader::with_capacity(BUFFER_BYTES, index), &mut blocks)?;
        blocks.write_all(&self.written.to_be_bytes())?;
        blocks.into_inner().map_err(io::IntoInnerError::into_error)?.sync_all()?;
        fs::remove_file(&self.index_path)?;
        if self.written == MAGIC.len() as u64 { fs::remove_file(&self.path) } else { Ok(()) }
    }
}
