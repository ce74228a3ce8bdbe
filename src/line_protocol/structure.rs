//! Finds the structural bytes in a series key: comma, equals sign, space, quote, backslash and newline.
//!
//! `masks` marks them in a bitmask for each block, which is converted to positions here.

use tidemark_model::dispatch;

use super::masks::{BLOCK_BYTES, Classifier};

/// The maximum number of positions for one key. A key with more falls back to the slow path.
pub(super) const POSITIONS_MAX: usize = 512;

/// The number of positions that [`write_positions`] writes unconditionally. The smaller count is used for
/// blocks with few delimiters, typically the last block of a key.
const UNROLL_SPARSE: usize = 4;
const UNROLL_DENSE: usize = 12;

/// Finds the structural bytes of one key at a time.
#[derive(Debug)]
pub(super) struct DelimiterScanner {
    /// Ascending positions in the body. The extra capacity lets [`write_positions`] write a whole block's
    /// positions before the limit is checked.
    positions: Box<[u32; POSITIONS_MAX + BLOCK_BYTES]>,
}

impl Default for DelimiterScanner {
    fn default() -> Self {
        Self { positions: Box::new([0; POSITIONS_MAX + BLOCK_BYTES]) }
    }
}

/// The structural bytes of a key, including the space after it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Delimiters<'a> {
    /// Ascending positions in the body.
    pub positions: &'a [u32],
    /// True if no two are adjacent, which means that no name or value is empty.
    pub none_adjacent: bool,
}

impl DelimiterScanner {
    /// Finds the structural bytes from `at` up to and including the first space.
    ///
    /// Returns `None` if a backslash or newline comes first, if a 64-byte block would extend past the end of
    /// the body, or if there are too many positions. The caller then uses the slow path.
    #[inline]
    pub(crate) fn find(&mut self, body: &[u8], at: usize) -> Option<Delimiters<'_>> {
        let (count, none_adjacent) = dispatch!(|cpu| self.scan(cpu, body, at))?;
        Some(Delimiters { positions: &self.positions[..count], none_adjacent })
    }

    /// Returns the number of positions, and whether no two are adjacent.
    #[inline(always)]
    fn scan(&mut self, cpu: impl Classifier, body: &[u8], at: usize) -> Option<(usize, bool)> {
        let mut count = 0;
        let mut at = at;
        // `adjacent` marks structural bytes that directly follow another. `carry` is 1 if the previous block
        // ended with one.
        let (mut adjacent, mut carry) = (0, 0);
        loop {
            let block: &[u8; BLOCK_BYTES] = body.get(at..at + BLOCK_BYTES)?.try_into().ok()?;
            let (structural, terminators) = cpu.masks(block);
            let slots: &mut [u32; BLOCK_BYTES] =
                (&mut self.positions[count..count + BLOCK_BYTES]).try_into().ok()?;
            // Keep the bits up to and including the first terminator.
            let bits = structural & (terminators ^ terminators.wrapping_sub(1));
            adjacent |= bits & (bits << 1 | carry);
            carry = bits >> (BLOCK_BYTES - 1);
            count += write_positions(bits, at as u32, slots);
            if terminators != 0 {
                let is_space = block[terminators.trailing_zeros() as usize] == b' ';
                return is_space.then_some((count, adjacent == 0));
            }
            if count > POSITIONS_MAX {
                return None;
            }
            at += BLOCK_BYTES;
        }
    }
}

/// Writes the positions of the set bits to `out` and returns their count. Later entries may be overwritten
/// with garbage.
#[inline(always)]
fn write_positions(bits: u64, base: u32, out: &mut [u32; BLOCK_BYTES]) -> usize {
    let count = bits.count_ones() as usize;
    // Write a fixed number of entries, because a mispredicted loop exit costs more than the extra stores.
    if count <= UNROLL_SPARSE {
        write_first::<UNROLL_SPARSE>(bits, base, out);
        return count;
    }
    let mut bits = write_first::<UNROLL_DENSE>(bits, base, out);
    let mut at = UNROLL_DENSE;
    while bits != 0 {
        out[at] = base + bits.trailing_zeros();
        bits &= bits.wrapping_sub(1);
        at += 1;
    }
    count
}

/// Writes the positions of the lowest `N` set bits and returns the remaining bits.
#[inline(always)]
fn write_first<const N: usize>(mut bits: u64, base: u32, out: &mut [u32; BLOCK_BYTES]) -> u64 {
    for slot in &mut out[..N] {
        *slot = base + bits.trailing_zeros();
        bits &= bits.wrapping_sub(1);
    }
    bits
}

/// A forward-only cursor over structural bytes, for callers that skip parts of the key. It caches the mask of
/// the current block.
pub(super) struct DelimiterCursor<C> {
    cpu: C,
    /// The start of the current block. `mask` marks its structural bytes.
    block_at: usize,
    mask: u64,
}

impl<C: Classifier> DelimiterCursor<C> {
    /// Creates a cursor at `at`. Returns `None` if less than a block remains.
    #[inline(always)]
    pub(crate) fn new(cpu: C, body: &[u8], at: usize) -> Option<Self> {
        let (mask, _) = cpu.masks(body.get(at..)?.first_chunk()?);
        Some(Self { cpu, block_at: at, mask })
    }

    /// Returns the first structural byte at or after `at`, which must not decrease between calls. Returns
    /// `None` if it needs a block that extends past the body.
    #[inline(always)]
    pub(crate) fn next(&mut self, body: &[u8], mut at: usize) -> Option<usize> {
        loop {
            let offset = at - self.block_at;
            let mask = if offset < BLOCK_BYTES { self.mask >> offset } else { 0 };
            if mask != 0 {
                return Some(at + mask.trailing_zeros() as usize);
            }
            if offset == 0 {
                at += BLOCK_BYTES;
            }
            *self = Self::new(self.cpu, body, at)?;
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn key_near_the_end_of_the_body_falls_back() {
        let mut scanner = DelimiterScanner::default();
        assert_eq!(scanner.find(b"m v=1 1\n", 0), None);
        let body = format!("m v=1 1\n{}", "x".repeat(BLOCK_BYTES));
        let expected = |positions| Some(Delimiters { positions, none_adjacent: true });
        assert_eq!(scanner.find(body.as_bytes(), 0), expected([1].as_slice()));
        assert_eq!(scanner.find(body.as_bytes(), 2), expected([3, 5].as_slice()));
    }

    #[test]
    fn key_with_too_many_delimiters_falls_back() {
        let body = ",".repeat(POSITIONS_MAX * 3);
        assert_eq!(DelimiterScanner::default().find(body.as_bytes(), 0), None);
    }

    proptest! {
        #[test]
        fn positions_match_a_scalar_scan(
            bytes in prop::collection::vec(
                prop::sample::select(b"ab,= \"\\\n\xc2\x00\x2b".to_vec()),
                64..400,
            ),
            start in 0usize..64,
        ) {
            let mut scanner = DelimiterScanner::default();
            let actual = scanner.find(&bytes, start);
            let end = bytes[start..]
                .iter()
                .position(|b| matches!(b, b' ' | b'\n' | b'\\'))
                .map(|end| start + end);
            let block_end = |end: usize| start + ((end - start) / BLOCK_BYTES + 1) * BLOCK_BYTES;
            let is_supported = end.is_some_and(|end| bytes[end] == b' ' && block_end(end) <= bytes.len());
            prop_assert_eq!(actual.is_some(), is_supported);
            if let (Some(delimiters), Some(end)) = (actual, end) {
                let expected: Vec<u32> = (start..=end)
                    .filter(|&at| matches!(bytes[at], b',' | b'=' | b' ' | b'"' | b'\\' | b'\n'))
                    .map(|at| at as u32)
                    .collect();
                prop_assert_eq!(delimiters.positions, expected.as_slice());
                let none_adjacent = expected.windows(2).all(|pair| pair[0] + 1 < pair[1]);
                prop_assert_eq!(delimiters.none_adjacent, none_adjacent);
            }
        }
    }
}
