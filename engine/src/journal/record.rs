//! The record format: a header, a body, and zero padding to the next block boundary. A segment's *epoch* is a
//! unique number that distinguishes its records from stale ones in a reused file.
//!
//!      0  u32  magic 0x524a_4d54 ("TMJR")
//!      4  u32  crc32c of bytes 8..48
//!      8  u32  crc32c of the body
//!     12  u32  length of the body
//!     16  u32  the same length
//!     20  u32  flags: 2 = marker record (skipped by replay)
//!     24  u64  sequence
//!     32  u64  epoch of its segment
//!     40  u64  highest sequence known durable when it was written
//!     48  ...  body
//!
//! The header and body have separate checksums, so the end of a record is known even if its body is torn.

use std::ops::Range;

use crate::checksum;
use crate::data::batch::{le_u32, le_u64};
use crate::disk::{AlignedBuffer, BLOCK_BYTES};
use crate::error::{Error, Result};

pub(crate) const RECORD_HEADER_BYTES: usize = 48;

/// The largest body, which replay must be able to hold in memory. Far above the largest accepted request.
pub(crate) const RECORD_BYTES_MAX: usize = 256 * 1024 * 1024;

const MAGIC: u32 = 0x524a_4d54;
const FLAG_MARKER: u32 = 2;

/// A record under construction. The body is written in place, after space reserved for the header.
pub struct Record {
    buffer: AlignedBuffer,
}

impl Default for Record {
    fn default() -> Self {
        Self::new()
    }
}

impl Record {
    pub fn new() -> Self {
        Self::with_capacity(0)
    }

    /// Creates an empty record that can hold `body_bytes` without reallocating.
    pub fn with_capacity(body_bytes: usize) -> Self {
        let mut buffer = AlignedBuffer::with_capacity(RECORD_HEADER_BYTES + body_bytes);
        buffer.resize(RECORD_HEADER_BYTES);
        Self { buffer }
    }

    pub(super) fn with_body(body: &[u8]) -> Self {
        let mut record = Self::with_capacity(body.len());
        record.extend_from_slice(body);
        record
    }

    pub fn extend_from_slice(&mut self, bytes: &[u8]) {
        self.buffer.extend_from_slice(bytes);
    }

    pub fn body_len(&self) -> usize {
        self.buffer.len() - RECORD_HEADER_BYTES
    }

    pub fn body(&self) -> &[u8] {
        &self.buffer.as_slice()[RECORD_HEADER_BYTES..]
    }
}

/// An encoded record. Its size on disk is known, but it has no sequence number or segment yet.
pub(super) struct EncodedRecord {
    buffer: AlignedBuffer,
    flags: u32,
}

/// A record's position in the journal, and the highest durable sequence when it is written.
#[derive(Debug, Clone, Copy)]
pub(super) struct RecordPosition {
    pub sequence: u64,
    pub epoch: u64,
    pub durable_sequence: u64,
}

impl EncodedRecord {
    /// Fails if the record is too large.
    pub(super) fn new(record: Record) -> Result<Self> {
        let (requested, max) = (record.body_len() as u64, RECORD_BYTES_MAX as u64);
        if requested > max {
            return Err(Error::Limit { name: "journal record".into(), requested, max });
        }
        Ok(Self { buffer: record.buffer, flags: 0 })
    }

    /// Creates an empty marker record, whose presence proves that all earlier records are durable.
    pub(super) fn marker() -> Self {
        Self { buffer: Record::new().buffer, flags: FLAG_MARKER }
    }

    pub(super) fn is_marker(&self) -> bool {
        self.flags & FLAG_MARKER != 0
    }

    /// Returns the record's size on disk.
    pub(super) fn padded_len(&self) -> usize {
        self.buffer.len().next_multiple_of(BLOCK_BYTES)
    }

    /// Fills in the header and padding, and returns the bytes to write.
    pub(super) fn seal(mut self, position: RecordPosition) -> AlignedBuffer {
        let stored = &self.buffer.as_slice()[RECORD_HEADER_BYTES..];
        let (stored_len, body_crc) = (stored.len() as u32, checksum::compute(stored));
        let mut header = [0; RECORD_HEADER_BYTES];
        header[8..12].copy_from_slice(&body_crc.to_le_bytes());
        header[12..16].copy_from_slice(&stored_len.to_le_bytes());
        header[16..20].copy_from_slice(&stored_len.to_le_bytes());
        header[20..24].copy_from_slice(&self.flags.to_le_bytes());
        header[24..32].copy_from_slice(&position.sequence.to_le_bytes());
        header[32..40].copy_from_slice(&position.epoch.to_le_bytes());
        header[40..48].copy_from_slice(&position.durable_sequence.to_le_bytes());
        header[0..4].copy_from_slice(&MAGIC.to_le_bytes());
        let header_crc = checksum::compute(&header[8..]);
        header[4..8].copy_from_slice(&header_crc.to_le_bytes());
        self.buffer.as_mut_slice()[..RECORD_HEADER_BYTES].copy_from_slice(&header);
        self.buffer.pad();
        self.buffer
    }
}

/// A record header whose checksum is valid and whose epoch matches the segment that contains it.
#[derive(Debug, Clone, Copy)]
pub(super) struct Header {
    pub sequence: u64,
    pub durable_sequence: u64,
    body_crc: u32,
    stored_len: u32,
    flags: u32,
}

impl Header {
    /// Parses the header at offset `at`. Returns `None` if it is invalid or belongs to another epoch.
    pub(super) fn read(bytes: &[u8], at: usize, epoch: u64) -> Option<Self> {
        let header = bytes.get(at..at.checked_add(RECORD_HEADER_BYTES)?)?;
        if le_u32(header, 0) != MAGIC || le_u64(header, 32) != epoch {
            return None;
        }
        if !checksum::verify(&header[8..], le_u32(header, 4)) {
            return None;
        }
        let second_length = le_u32(header, 16);
        let header = Self {
            sequence: le_u64(header, 24),
            durable_sequence: le_u64(header, 40),
            body_crc: le_u32(header, 8),
            stored_len: le_u32(header, 12),
            flags: le_u32(header, 20),
        };
        let lengths_are_valid =
            header.stored_len as usize <= RECORD_BYTES_MAX && header.stored_len == second_length;
        (lengths_are_valid && header.sequence > 0).then_some(header)
    }

    pub(super) fn is_marker(&self) -> bool {
        self.flags & FLAG_MARKER != 0
    }

    /// Returns the whole record's size on disk.
    pub(super) fn padded_len(&self) -> usize {
        (RECORD_HEADER_BYTES + self.stored_len as usize).next_multiple_of(BLOCK_BYTES)
    }

    /// Verifies the body of the record at offset `at`, and returns its range in `bytes`. The error describes
    /// the corruption.
    pub(super) fn read_body(&self, bytes: &[u8], at: usize) -> Result<Range<usize>, &'static str> {
        let start = at + RECORD_HEADER_BYTES;
        let range = start..start + self.stored_len as usize;
        let stored = bytes.get(range.clone()).ok_or("record extends past the end of the file")?;
        if checksum::verify(stored, self.body_crc) { Ok(range) } else { Err("record body checksum mismatch") }
    }
}

/// Returns whether a record of this epoch appears to start at `at`, even if one header field is corrupt.
pub(super) fn looks_like_record_start(bytes: &[u8], at: usize, epoch: u64) -> bool {
    let Some(header) = bytes.get(at..at.saturating_add(RECORD_HEADER_BYTES)) else {
        return false;
    };
    match checksum::verify(&header[8..], le_u32(header, 4)) {
        true => le_u64(header, 32) == epoch,
        false => le_u32(header, 0) == MAGIC,
    }
}
