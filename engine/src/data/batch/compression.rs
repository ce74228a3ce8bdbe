//! Compresses the tables of a batch that consists mostly of names and text.
//!
//! Prometheus repeats several hundred bytes of labels with every sample. The coordinator compresses such a
//! batch once, and the WAL, the other replicas and the hints all take those bytes. The header and the trailer
//! stay plain, so they can still be read and changed.

use super::{Batch, BatchError, COMPRESSED, HEADER_BYTES, Header, trailer_length};
use crate::disk::BLOCK_BYTES;
use crate::limits::COMMIT_BYTES_MAX;

/// A smaller batch takes one or two blocks of the WAL either way.
const BYTES_MIN: usize = 2 * BLOCK_BYTES;
/// Only huge rows make a batch larger than this, and compressing those would hold up the core.
const BYTES_MAX: usize = 2 * COMMIT_BYTES_MAX;
/// A number takes at most ten bytes. A batch with less than this per value is cheap to write as it is, and
/// LZ4 would add up to half to the CPU cost of its points.
const VALUE_BYTES_MIN: usize = 128;
/// The least ratio that pays for the replicas' decompression and for the second copy in memory.
const RATIO_MIN: usize = 2;

impl Batch {
    /// Returns whether [`compress`](Self::compress) is likely to pay.
    pub fn is_worth_compressing(&self) -> bool {
        if self.expanded.is_some() || !(BYTES_MIN..=BYTES_MAX).contains(&self.bytes.len()) {
            return false;
        }
        let fields: usize = (0..self.layout_count() as u32).map(|at| self.layout(at).field_count()).sum();
        let estimated_values = self.row_count() * fields / self.layout_count().max(1);
        self.bytes.len() >= VALUE_BYTES_MIN * estimated_values
    }

    /// Compresses the encoded form, unless that saves too little. Releases before feature level 6 cannot read
    /// the result.
    pub fn compress(&mut self) {
        self.compress_by(RATIO_MIN);
    }

    /// Like [`compress`](Self::compress), but keeps any saving. This suits links that are slower than LZ4.
    pub fn compress_if_smaller(&mut self) {
        self.compress_by(1);
    }

    fn compress_by(&mut self, ratio_min: usize) {
        if self.expanded.is_some() || self.bytes.len() > BYTES_MAX {
            return;
        }
        let (plain, trailer) = self.bytes.split_at(self.bytes.len() - trailer_length(&self.bytes));
        let (header, tables) = plain.split_at(HEADER_BYTES);
        let block = lz4_flex::block::compress(tables);
        if block.len() * ratio_min < tables.len() {
            let encoded = [header, &block, trailer].concat();
            self.expanded = Some(std::mem::replace(&mut self.bytes, encoded));
            self.bytes[3] |= COMPRESSED;
            self.update_length();
        }
    }
}

/// Returns room for a header, followed by the decompressed tables of `bytes`.
pub(super) fn expand(bytes: &[u8], header: &Header) -> Result<Vec<u8>, BatchError> {
    const MALFORMED: BatchError = BatchError("invalid compressed tables");
    let block = bytes.get(HEADER_BYTES..bytes.len() - trailer_length(bytes)).ok_or(MALFORMED)?;
    // LZ4's ratio is at most 255:1.
    if header.table_bytes() > BYTES_MAX.min(255 * block.len()) {
        return Err(MALFORMED);
    }
    let mut expanded = vec![0; HEADER_BYTES + header.table_bytes()];
    match lz4_flex::block::decompress_into(block, &mut expanded[HEADER_BYTES..]) {
        Ok(length) if length == header.table_bytes() => Ok(expanded),
        _ => Err(MALFORMED),
    }
}
