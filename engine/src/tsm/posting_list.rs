//! The compressed, in-memory form of a posting list while its file is being written.
//!
//! ```text
//! list:   blocks · tail
//! block:  u8 width · 128 bit-packed gaps, or u8 255 · 128 varint gaps if those are smaller
//! tail:   fewer than 128 varint gaps
//! ```
//! A gap is the number of positions skipped since the previous one. These bytes never leave the process; the
//! file format is in `postings.rs`.

use bitpacking::{BitPacker, BitPacker4x};
use tidemark_model::varint::{put_varint, take_varint};

use crate::postings;

const BLOCK_LEN: usize = BitPacker4x::BLOCK_LEN;
/// Replaces the width of a block that is not packed.
const VARINT_BLOCK: u8 = u8::MAX;

/// The ascending positions of the series that have one tag value.
pub(super) struct PostingList {
    /// Empty while `last` is the only position, so that a unique tag value needs no allocation.
    bytes: Vec<u8>,
    last: u32,
    tail_gaps: u16,
    tail_bytes: u16,
}

impl PostingList {
    pub(super) fn new(position: u32) -> Self {
        Self { bytes: Vec::new(), last: position, tail_gaps: 0, tail_bytes: 0 }
    }

    /// Adds a position if it is above all others. Returns the number of newly allocated bytes.
    #[inline]
    pub(super) fn add(&mut self, position: u32) -> usize {
        if position <= self.last {
            return 0;
        }
        let old_capacity = self.bytes.capacity();
        let start = self.bytes.len();
        put_varint(&mut self.bytes, u64::from(position - self.last - 1));
        self.last = position;
        self.tail_bytes += (self.bytes.len() - start) as u16;
        self.tail_gaps += 1;
        if usize::from(self.tail_gaps) == BLOCK_LEN {
            self.finish_block();
        }
        self.bytes.capacity() - old_capacity
    }

    /// Converts a full tail to a block.
    #[inline(never)]
    fn finish_block(&mut self) {
        let start = self.bytes.len() - usize::from(self.tail_bytes);
        let mut gaps = [0; BLOCK_LEN];
        take_varints(&mut &self.bytes[start..], &mut gaps);
        let packer = BitPacker4x::new();
        let width = packer.num_bits(&gaps);
        let packed_bytes = BitPacker4x::compressed_block_size(width);
        if packed_bytes <= usize::from(self.tail_bytes) {
            self.bytes.resize(start + 1 + packed_bytes, 0);
            self.bytes[start] = width;
            packer.compress(&gaps, &mut self.bytes[start + 1..], width);
        } else {
            self.bytes.insert(start, VARINT_BLOCK);
        }
        (self.tail_gaps, self.tail_bytes) = (0, 0);
    }

    /// Appends the positions to `out` in the file format. `positions` is a scratch buffer.
    pub(super) fn encode(&self, positions: &mut Vec<u32>, out: &mut Vec<u8>) {
        if self.bytes.is_empty() {
            return postings::encode_one(self.last, out);
        }
        let (mut blocks, mut tail) = self.bytes.split_at(self.bytes.len() - usize::from(self.tail_bytes));
        positions.clear();
        while let Some(&width) = blocks.split_off_first() {
            let gaps = grow(positions, BLOCK_LEN);
            match width {
                VARINT_BLOCK => take_varints(&mut blocks, gaps),
                _ => blocks = &blocks[BitPacker4x::new().decompress(blocks, gaps, width)..],
            }
        }
        take_varints(&mut tail, grow(positions, usize::from(self.tail_gaps)));
        // Only the last position is stored, so replace each gap with the position before it.
        let mut position = self.last;
        for gap in positions.iter_mut().rev() {
            position -= *gap + 1;
            *gap = position;
        }
        positions.push(self.last);
        postings::encode(positions, out);
    }
}

/// Appends `count` zeros and returns them.
fn grow(values: &mut Vec<u32>, count: usize) -> &mut [u32] {
    let start = values.len();
    values.resize(start + count, 0);
    &mut values[start..]
}

/// Fills `out` with decoded varints and advances `bytes`.
#[inline]
fn take_varints(bytes: &mut &[u8], out: &mut [u32]) {
    if bytes.len() == out.len() {
        // Every varint is a single byte, so this loop vectorizes.
        out.iter_mut().zip(std::mem::take(bytes)).for_each(|(slot, &byte)| *slot = u32::from(byte));
    } else {
        out.fill_with(|| take_varint(bytes).expect("BUG: malformed posting list in memory") as u32);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Checks that the list encodes to the same bytes as plain positions. Returns its size in memory.
    fn check(positions: impl IntoIterator<Item = u32>) -> usize {
        let mut positions: Vec<u32> = positions.into_iter().collect();
        let mut list = PostingList::new(positions[0]);
        let allocated: usize = positions.iter().map(|&position| list.add(position)).sum();
        assert_eq!(allocated, list.bytes.capacity());
        let (mut actual, mut expected) = (Vec::new(), Vec::new());
        list.encode(&mut vec![7], &mut actual);
        positions.dedup();
        postings::encode(&positions, &mut expected);
        assert_eq!(actual, expected);
        list.bytes.len()
    }

    #[test]
    fn blocks_use_the_smaller_encoding() {
        assert_eq!(check([9]), 0);
        assert_eq!(check(0..128), 127);
        assert_eq!(check(0..=256), 2);
        assert_eq!(check((0..=128).map(|at| at * 4)), 1 + 32);
        assert_eq!(check((0..128).chain([u32::MAX - 1])), 1 + 127 + 5);
    }

    proptest! {
        #[test]
        fn any_mix_of_blocks_round_trips(
            runs in prop::collection::vec((0u32..1 << 20, 0u32..=20, 1usize..300), 1..8),
        ) {
            let steps = runs.iter().flat_map(|&(step, shift, count)| vec![step >> shift; count]);
            check(steps.scan(0, |position, step| {
                *position += step;
                Some(*position)
            }));
        }
    }
}
