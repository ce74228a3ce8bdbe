//! An *extent* is a range of a file in memory. It may hold many blocks, and each chunk is verified on its
//! first use, so corruption fails only the queries that need the corrupt chunk.

use std::cell::{Cell, OnceCell};
use std::ops::Range;
use std::rc::Rc;

use tidemark_memory::Reservation;

use crate::checksum;

/// The bitmap of verified chunks has a bit for one byte in this many, and so takes 3% of the extent. A chunk
/// that is too short to contain such a byte is verified on every use.
const BYTES_PER_BIT: usize = 4;

#[derive(Debug)]
pub struct Extent {
    offset: u64,
    bytes: Box<[u8]>,
    verified: Box<[Cell<u8>]>,
    /// Set if the extent was evicted from the block cache while in use.
    pub(super) charge: OnceCell<Reservation>,
}

impl Extent {
    /// Copies the bytes that a file has at `offset`.
    pub(super) fn new(offset: u64, bytes: &[u8]) -> Rc<Self> {
        let verified = vec![Cell::new(0); bytes.len().div_ceil(8 * BYTES_PER_BIT)].into();
        Rc::new(Self { offset, bytes: bytes.into(), verified, charge: OnceCell::new() })
    }

    #[inline]
    pub(super) fn range(&self) -> Range<u64> {
        self.offset..self.offset + self.bytes.len() as u64
    }

    #[inline]
    pub(super) fn covers(&self, range: &Range<u64>) -> bool {
        self.offset <= range.start && range.end <= self.range().end
    }

    pub(super) fn memory_bytes(&self) -> usize {
        size_of::<Self>() + self.bytes.len() + self.verified.len()
    }

    /// Returns the bytes at a file offset without verifying them, or `None` if they are out of range.
    #[inline]
    pub(super) fn unverified(&self, offset: u64, length: usize) -> Option<&[u8]> {
        self.bytes.get(offset.checked_sub(self.offset)? as usize..)?.get(..length)
    }

    /// Returns the chunk at a file offset, or `None` if it is out of range or fails its checksum.
    #[inline]
    pub(super) fn chunk(&self, offset: u64, length: usize, crc: Option<u32>) -> Option<&[u8]> {
        let bytes = self.unverified(offset, length)?;
        let Some(crc) = crc else { return Some(bytes) };
        let start = (offset - self.offset) as usize;
        let bit = start.div_ceil(BYTES_PER_BIT);
        if bit * BYTES_PER_BIT >= start + length {
            return checksum::verify(bytes, crc).then_some(bytes);
        }
        let (bits, mask) = (&self.verified[bit / 8], 1 << (bit % 8));
        if bits.get() & mask == 0 {
            if !checksum::verify(bytes, crc) {
                return None;
            }
            bits.set(bits.get() | mask);
        }
        Some(bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn verifying_a_chunk_does_not_verify_its_neighbors() {
        for (length, corrupt) in (1..10).flat_map(|length| (0..8).map(move |corrupt| (length, corrupt))) {
            let mut bytes = vec![7; 8 * length];
            let crc = Some(checksum::compute(&bytes[..length]));
            bytes[corrupt * length] = 0;
            let extent = Extent::new(101, &bytes);
            for at in (0..8).chain(0..8) {
                assert_eq!(extent.chunk(101 + (at * length) as u64, length, crc).is_none(), at == corrupt);
            }
        }
    }
}
