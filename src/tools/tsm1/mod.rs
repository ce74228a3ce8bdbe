//! Readers and writers for the on-disk formats of InfluxDB 1.x. The readers never modify their input.
//!
//! ```text
//! meta/meta.db                                 databases, retention policies, shard groups and users
//! data/<database>/<policy>/<shard>/*.tsm       blocks of values and an index of their keys
//!                                 *.tombstone  deletes that apply to the TSM file of the same name
//! wal/<database>/<policy>/<shard>/_*.wal       writes and deletes since the last snapshot
//! ```
//! The other files (`fields.idx`, `_series`, `index`) are derived from the keys, and influxd rebuilds them.
//!
//! A value is identified by its key, `series#!~#field`, and its timestamp. Among duplicates, a later file
//! wins, and the WAL wins over all files. Numbers are big-endian.

pub(crate) mod block;
mod checksum;
pub(crate) mod encode;
mod float;
pub(crate) mod key;
pub mod meta;
mod simple8b;
pub(crate) mod tombstone;
pub(crate) mod tsm_file;
pub mod tsm_writer;
pub(crate) mod wal;

#[cfg(test)]
mod tests;

use std::fmt;
use std::path::{Path, PathBuf};

use tidemark_engine::data::binary::Malformed;
use tidemark_model::varint::take_varint;

type Result<T, E = Malformed> = std::result::Result<T, E>;

/// An unreadable location in a file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Corruption {
    pub path: PathBuf,
    pub offset: u64,
    pub reason: String,
}

impl Corruption {
    pub(crate) fn new(path: &Path, offset: u64, reason: &str) -> Self {
        Self { path: path.to_owned(), offset, reason: reason.to_owned() }
    }
}

impl fmt::Display for Corruption {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} at byte {}: {}", self.path.display(), self.offset, self.reason)
    }
}

/// Reads numbers and slices from the front of a byte slice.
struct ByteReader<'a>(&'a [u8]);

impl<'a> ByteReader<'a> {
    fn bytes(&mut self, length: usize) -> Result<&'a [u8]> {
        self.0.split_off(..length).ok_or(Malformed("unexpected end of data"))
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N]> {
        let (head, rest) = self.0.split_first_chunk().ok_or(Malformed("unexpected end of data"))?;
        self.0 = rest;
        Ok(*head)
    }

    fn u8(&mut self) -> Result<u8> {
        self.array().map(u8::from_be_bytes)
    }

    fn u16(&mut self) -> Result<u16> {
        self.array().map(u16::from_be_bytes)
    }

    fn u32(&mut self) -> Result<u32> {
        self.array().map(u32::from_be_bytes)
    }

    fn u64(&mut self) -> Result<u64> {
        self.array().map(u64::from_be_bytes)
    }

    fn i64(&mut self) -> Result<i64> {
        self.array().map(i64::from_be_bytes)
    }

    fn varint(&mut self) -> Result<u64> {
        take_varint(&mut self.0).ok_or(Malformed("invalid varint"))
    }

    fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}
