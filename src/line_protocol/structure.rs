//! Finds the structural bytes in a series key: comma, equals sign, space, quote, backslash and newline.
//!
//! A table lookup on the low nibble matches five of the six, 32 bytes at a time, and a comparison matches the
//! backslash. The resulting bitmask is converted to positions. The SIMD code requires AVX2, which
//! `.cargo/config.toml` enables; other targets use an equivalent scalar loop.

/// The maximum number of positions for one key. A key with more falls back to the slow path.
pub(super) const POSITIONS_MAX: usize = 512;

/// The number of bytes scanned per iteration.
const BLOCK: usize = 64;
/// The size of one SIMD vector.
const HALF: usize = 32;

/// The number of positions written without branching, for sparse blocks (typically a key's last) and for
/// others.
const FEW_AT_ONCE: usize = 4;
const AT_ONCE: usize = 12;

/// Finds the structural bytes of one key at a time.
#[derive(Debug)]
pub(super) struct Structure {
    /// Ascending positions in the body. The extra capacity is needed because a block writes positions in
    /// whole groups.
    positions: Box<[u32; POSITIONS_MAX + BLOCK]>,
}

impl Default for Structure {
    fn default() -> Self {
        Self { positions: Box::new([0; POSITIONS_MAX + BLOCK]) }
    }
}

/// The structural bytes of a key, including the space after it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Marks<'a> {
    /// Ascending positions in the body.
    pub places: &'a [u32],
    /// True if no two are adjacent, which means that no name or value is empty.
    pub are_apart: bool,
}

impl Structure {
    /// Finds the structural bytes from `at` up to and including the first space.
    ///
    /// Returns `None` if a backslash or newline comes first, the body ends within the last block, or there
    /// are too many positions. The caller then uses the slow path.
    #[inline]
    pub fn find(&mut self, body: &[u8], at: usize) -> Option<Marks<'_>> {
        let mut count = 0;
        let mut at = at;
        // `adjacent` marks structural bytes that directly follow another. `carry` is 1 if the previous block
        // ended with one.
        let (mut following, mut last) = (0, 0);
        loop {
            let block: &[u8; BLOCK] = body.get(at..at + BLOCK)?.try_into().ok()?;
            let (structural, ends) = masks(block);
            let room: &mut [u32; BLOCK] = (&mut self.positions[count..count + BLOCK]).try_into().ok()?;
            // Keep the bits up to and including the first terminator.
            let bits = structural & (ends ^ ends.wrapping_sub(1));
            following |= bits & (bits << 1 | last);
            last = bits >> (BLOCK - 1);
            count += spread(bits, at as u32, room);
            if ends != 0 {
                let is_blank = block[ends.trailing_zeros() as usize] == b' ';
                return is_blank
                    .then(|| Marks { places: &self.positions[..count], are_apart: following == 0 });
            }
            if count > POSITIONS_MAX {
                return None;
            }
            at += BLOCK;
        }
    }
}

/// Writes the positions of the set bits to `out` and returns their count. Later entries may be overwritten
/// with garbage.
#[inline]
fn spread(bits: u64, base: u32, out: &mut [u32; BLOCK]) -> usize {
    let count = bits.count_ones() as usize;
    // Write a fixed number of entries, because a mispredicted loop exit costs more than the extra stores.
    if count <= FEW_AT_ONCE {
        write_first::<FEW_AT_ONCE>(bits, base, out);
        return count;
    }
    let mut bits = write_first::<AT_ONCE>(bits, base, out);
    let mut at = AT_ONCE;
    while bits != 0 {
        out[at] = base + bits.trailing_zeros();
        bits &= bits.wrapping_sub(1);
        at += 1;
    }
    count
}

/// Writes the positions of the lowest `N` set bits and returns the remaining bits.
#[inline(always)]
fn write_first<const N: usize>(mut bits: u64, base: u32, out: &mut [u32; BLOCK]) -> u64 {
    for slot in &mut out[..N] {
        *slot = base + bits.trailing_zeros();
        bits &= bits.wrapping_sub(1);
    }
    bits
}

/// A forward-only cursor over structural bytes, for callers that skip parts of the key. It caches the mask of
/// the current block.
pub(super) struct Ends {
    /// The start of the current block. `mask` marks its structural bytes.
    block_at: usize,
    marks: u64,
}

impl Ends {
    /// Creates a cursor at `at`. Returns `None` if less than a block remains.
    #[inline(always)]
    pub fn new(body: &[u8], at: usize) -> Option<Self> {
        let (marks, _) = masks(body.get(at..)?.first_chunk()?);
        Some(Self { block_at: at, marks })
    }

    /// Returns the first structural byte at or after `at`, which must not decrease between calls. Returns
    /// `None` if it needs a block that extends past the body.
    #[inline(always)]
    pub fn next(&mut self, body: &[u8], mut at: usize) -> Option<usize> {
        loop {
            let seen = at - self.block_at;
            let marks = if seen < BLOCK { self.marks >> seen } else { 0 };
            if marks != 0 {
                return Some(at + marks.trailing_zeros() as usize);
            }
            if seen == 0 {
                at += BLOCK;
            }
            *self = Self::new(body, at)?;
        }
    }
}

/// Combines the [`vector_masks`] of both halves of a block.
#[inline(always)]
fn masks(block: &[u8; BLOCK]) -> (u64, u64) {
    let half =
        |at: usize| vector_masks(block[at..].first_chunk().expect("BUG: block is shorter than two vectors"));
    let ((low, low_ends), (high, high_ends)) = (half(0), half(HALF));
    (u64::from(low) | u64::from(high) << HALF, u64::from(low_ends) | u64::from(high_ends) << HALF)
}

/// Returns bitmasks of the structural bytes and of the terminators (space, newline and backslash).
#[cfg(not(all(target_arch = "x86_64", target_feature = "avx2")))]
#[inline]
fn vector_masks(half: &[u8; HALF]) -> (u32, u32) {
    scalar_masks(half)
}

#[cfg(any(test, not(all(target_arch = "x86_64", target_feature = "avx2"))))]
fn scalar_masks(half: &[u8; HALF]) -> (u32, u32) {
    let (mut structural, mut ends) = (0, 0);
    for (at, byte) in half.iter().enumerate() {
        structural |= u32::from(matches!(byte, b',' | b'=' | b' ' | b'"' | b'\\' | b'\n')) << at;
        ends |= u32::from(matches!(byte, b' ' | b'\n' | b'\\')) << at;
    }
    (structural, ends)
}

#[cfg(all(target_arch = "x86_64", target_feature = "avx2"))]
#[inline(always)]
fn vector_masks(half: &[u8; HALF]) -> (u32, u32) {
    use std::arch::x86_64::*;

    // The structural byte for each low nibble. Unused entries are 0 and never match, because a zero byte
    // selects entry 0, which is the space.
    const WANTED: [i8; 16] = {
        let mut table = [0; 16];
        table[0x0] = b' ' as i8;
        table[0x2] = b'"' as i8;
        table[0xa] = b'\n' as i8;
        table[0xc] = b',' as i8;
        table[0xd] = b'=' as i8;
        table
    };
    // SAFETY: The unaligned load reads exactly the 32 bytes of `half`. The `cfg` above guarantees AVX2, and
    // the other intrinsics only use registers.
    unsafe {
        let wanted = _mm256_setr_epi8(
            WANTED[0], WANTED[1], WANTED[2], WANTED[3], WANTED[4], WANTED[5], WANTED[6], WANTED[7],
            WANTED[8], WANTED[9], WANTED[10], WANTED[11], WANTED[12], WANTED[13], WANTED[14], WANTED[15],
            WANTED[0], WANTED[1], WANTED[2], WANTED[3], WANTED[4], WANTED[5], WANTED[6], WANTED[7],
            WANTED[8], WANTED[9], WANTED[10], WANTED[11], WANTED[12], WANTED[13], WANTED[14], WANTED[15],
        );
        let backslash = _mm256_set1_epi8(b'\\' as i8);
        let (blank, newline) = (_mm256_set1_epi8(b' ' as i8), _mm256_set1_epi8(b'\n' as i8));
        let bytes = _mm256_loadu_si256(half.as_ptr().cast());
        let looked_up = _mm256_cmpeq_epi8(_mm256_shuffle_epi8(wanted, bytes), bytes);
        let backslashes = _mm256_cmpeq_epi8(bytes, backslash);
        let breaks = _mm256_or_si256(_mm256_cmpeq_epi8(bytes, blank), _mm256_cmpeq_epi8(bytes, newline));
        let structural = _mm256_or_si256(looked_up, backslashes);
        let ends = _mm256_or_si256(breaks, backslashes);
        (_mm256_movemask_epi8(structural) as u32, _mm256_movemask_epi8(ends) as u32)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn every_byte_at_every_place_is_told_apart() {
        for byte in 0..=u8::MAX {
            for at in 0..HALF {
                let mut half = [b'x'; HALF];
                half[at] = byte;
                assert_eq!(vector_masks(&half), scalar_masks(&half), "{byte} at {at}");
            }
        }
    }

    #[test]
    fn a_line_that_is_not_followed_by_a_block_is_left_to_the_plain_way() {
        let mut structure = Structure::default();
        assert_eq!(structure.find(b"m v=1 1\n", 0), None);
        let body = format!("m v=1 1\n{}", "x".repeat(BLOCK));
        let found = |places| Some(Marks { places, are_apart: true });
        assert_eq!(structure.find(body.as_bytes(), 0), found([1].as_slice()));
        assert_eq!(structure.find(body.as_bytes(), 2), found([3, 5].as_slice()));
    }

    #[test]
    fn a_line_with_too_many_structural_bytes_is_left_to_the_plain_way() {
        let body = ",".repeat(POSITIONS_MAX * 3);
        assert_eq!(Structure::default().find(body.as_bytes(), 0), None);
    }

    proptest! {
        #[test]
        fn positions_are_those_a_plain_loop_finds(
            bytes in prop::collection::vec(
                prop::sample::select(b"ab,= \"\\\n\xc2\x00\x2b".to_vec()),
                64..400,
            ),
            start in 0usize..64,
        ) {
            let mut structure = Structure::default();
            let found = structure.find(&bytes, start);
            let end = bytes[start..]
                .iter()
                .position(|b| matches!(b, b' ' | b'\n' | b'\\'))
                .map(|end| start + end);
            let block_end = |end: usize| start + ((end - start) / BLOCK + 1) * BLOCK;
            let is_plain = end.is_some_and(|end| bytes[end] == b' ' && block_end(end) <= bytes.len());
            prop_assert_eq!(found.is_some(), is_plain);
            if let (Some(marks), Some(end)) = (found, end) {
                let wanted: Vec<u32> = (start..=end)
                    .filter(|&at| matches!(bytes[at], b',' | b'=' | b' ' | b'"' | b'\\' | b'\n'))
                    .map(|at| at as u32)
                    .collect();
                prop_assert_eq!(marks.places, wanted.as_slice());
                prop_assert_eq!(marks.are_apart, wanted.windows(2).all(|pair| pair[0] + 1 < pair[1]));
            }
        }
    }
}
