//! Classifies 64 bytes of a series key at a time, with the vector instructions of each processor.
//!
//! Invariant: every load stays within the block. The other intrinsics use only registers, and the
//! architecture or the receiver guarantees that the processor has them.

#[cfg(target_arch = "aarch64")]
use std::arch::aarch64::*;
#[cfg(target_arch = "x86_64")]
use std::arch::x86_64::*;

#[cfg(target_arch = "x86_64")]
use tidemark_model::cpu::Avx2;
use tidemark_model::cpu::Baseline;

pub(super) const BLOCK_BYTES: usize = 64;

pub(super) trait Classifier: Copy {
    /// Returns bitmasks of the structural bytes and of the terminators. Terminators are space, newline and
    /// backslash. Structural bytes are those, comma, equals sign and quote.
    fn masks(self, block: &[u8; BLOCK_BYTES]) -> (u64, u64);
}

/// The structural byte for each low nibble, except the backslash. Unused entries are 0 and never match,
/// because a zero byte selects entry 0, which is the space.
#[cfg(any(target_arch = "x86_64", target_arch = "aarch64"))]
const NIBBLE_TABLE: [u8; 16] = [b' ', 0, b'"', 0, 0, 0, 0, 0, 0, 0, b'\n', 0, b',', b'=', 0, 0];

#[cfg(target_arch = "x86_64")]
impl Classifier for Avx2 {
    #[inline(always)]
    fn masks(self, block: &[u8; BLOCK_BYTES]) -> (u64, u64) {
        let mut masks = (0, 0);
        for half in 0..2 {
            // SAFETY: `self` proves AVX2. The unaligned loads read the table and one half of the block.
            unsafe {
                let table = _mm256_broadcastsi128_si256(_mm_loadu_si128(NIBBLE_TABLE.as_ptr().cast()));
                let bytes = _mm256_loadu_si256(block[32 * half..].as_ptr().cast());
                let looked_up = _mm256_cmpeq_epi8(_mm256_shuffle_epi8(table, bytes), bytes);
                let backslashes = _mm256_cmpeq_epi8(bytes, _mm256_set1_epi8(b'\\' as i8));
                let spaces = _mm256_cmpeq_epi8(bytes, _mm256_set1_epi8(b' ' as i8));
                let newlines = _mm256_cmpeq_epi8(bytes, _mm256_set1_epi8(b'\n' as i8));
                let structural = _mm256_or_si256(looked_up, backslashes);
                let terminators = _mm256_or_si256(_mm256_or_si256(spaces, newlines), backslashes);
                masks.0 |= u64::from(_mm256_movemask_epi8(structural) as u32) << (32 * half);
                masks.1 |= u64::from(_mm256_movemask_epi8(terminators) as u32) << (32 * half);
            }
        }
        masks
    }
}

impl Classifier for Baseline {
    /// SSE2 has no table lookup, so this compares with all six bytes.
    #[cfg(target_arch = "x86_64")]
    #[inline(always)]
    fn masks(self, block: &[u8; BLOCK_BYTES]) -> (u64, u64) {
        let mut masks = (0, 0);
        for quarter in 0..4 {
            // SAFETY: x86-64 includes SSE2. The unaligned load reads one quarter of the block.
            unsafe {
                let bytes = _mm_loadu_si128(block[16 * quarter..].as_ptr().cast());
                let is = |byte: u8| _mm_cmpeq_epi8(bytes, _mm_set1_epi8(byte as i8));
                let is_any = |a, b, c| _mm_or_si128(_mm_or_si128(is(a), is(b)), is(c));
                let terminators = is_any(b' ', b'\n', b'\\');
                let structural = _mm_or_si128(is_any(b',', b'=', b'"'), terminators);
                masks.0 |= u64::from(_mm_movemask_epi8(structural) as u16) << (16 * quarter);
                masks.1 |= u64::from(_mm_movemask_epi8(terminators) as u16) << (16 * quarter);
            }
        }
        masks
    }

    /// NEON cannot extract a bitmask, so this gives each byte its bit and adds neighbors three times.
    #[cfg(target_arch = "aarch64")]
    #[inline(always)]
    fn masks(self, block: &[u8; BLOCK_BYTES]) -> (u64, u64) {
        // SAFETY: arm64 includes NEON. The unaligned loads read the table and one quarter of the block.
        unsafe {
            let table = vld1q_u8(NIBBLE_TABLE.as_ptr());
            let bits = vreinterpretq_u8_u64(vdupq_n_u64(0x8040_2010_0804_0201));
            let (mut structural, mut terminators) = ([bits; 4], [bits; 4]);
            for quarter in 0..4 {
                let bytes = vld1q_u8(block[16 * quarter..].as_ptr());
                let is = |byte: u8| vceqq_u8(bytes, vdupq_n_u8(byte));
                let looked_up = vceqq_u8(vqtbl1q_u8(table, vandq_u8(bytes, vdupq_n_u8(0xf))), bytes);
                structural[quarter] = vandq_u8(vorrq_u8(looked_up, is(b'\\')), bits);
                terminators[quarter] = vandq_u8(vorrq_u8(vorrq_u8(is(b' '), is(b'\n')), is(b'\\')), bits);
            }
            let nibbles = |[a, b, c, d]: [uint8x16_t; 4]| vpaddq_u8(vpaddq_u8(a, b), vpaddq_u8(c, d));
            let both = vreinterpretq_u64_u8(vpaddq_u8(nibbles(structural), nibbles(terminators)));
            (vgetq_lane_u64::<0>(both), vgetq_lane_u64::<1>(both))
        }
    }

    #[cfg(not(any(target_arch = "x86_64", target_arch = "aarch64")))]
    #[inline]
    fn masks(self, block: &[u8; BLOCK_BYTES]) -> (u64, u64) {
        scalar_masks(block)
    }
}

#[cfg(any(test, not(any(target_arch = "x86_64", target_arch = "aarch64"))))]
fn scalar_masks(block: &[u8; BLOCK_BYTES]) -> (u64, u64) {
    let (mut structural, mut terminators) = (0, 0);
    for (at, byte) in block.iter().enumerate() {
        structural |= u64::from(matches!(byte, b',' | b'=' | b' ' | b'"' | b'\\' | b'\n')) << at;
        terminators |= u64::from(matches!(byte, b' ' | b'\n' | b'\\')) << at;
    }
    (structural, terminators)
}

#[cfg(test)]
mod tests {
    use tidemark_model::dispatch;

    use super::*;

    #[test]
    fn vector_masks_match_scalar_masks() {
        for (byte, background) in (0..=u8::MAX).flat_map(|byte| [(byte, b'x'), (byte, b' ')]) {
            for at in 0..BLOCK_BYTES {
                let mut block = [background; BLOCK_BYTES];
                block[at] = byte;
                let actual = [Baseline.masks(&block), dispatch!(|cpu| cpu.masks(&block))];
                assert_eq!(actual, [scalar_masks(&block); 2], "{byte} at {at}");
            }
        }
    }
}
