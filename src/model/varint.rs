//! LEB128 variable-length integers. Signed values are zigzag-encoded first, as in Protocol Buffers, so small
//! negative numbers stay short.

#[inline]
pub fn zigzag(value: i64) -> u64 {
    ((value << 1) ^ (value >> 63)) as u64
}

#[inline]
pub fn unzigzag(value: u64) -> i64 {
    (value >> 1) as i64 ^ -((value & 1) as i64)
}

#[inline]
pub fn put_varint(out: &mut Vec<u8>, mut value: u64) {
    while value >= 0x80 {
        out.push(value as u8 | 0x80);
        value >>= 7;
    }
    out.push(value as u8);
}

/// Appends the length of `bytes` as a varint, then the bytes.
#[inline]
pub fn put_prefixed(out: &mut Vec<u8>, bytes: &[u8]) {
    put_varint(out, bytes.len() as u64);
    out.extend_from_slice(bytes);
}

/// Reads what [`put_prefixed`] wrote, and advances `bytes` past it.
#[inline]
pub fn take_prefixed<'a>(bytes: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = usize::try_from(take_varint(bytes)?).ok()?;
    bytes.split_off(..length)
}

/// Returns the encoded length of a varint.
#[inline]
fn varint_length(value: u64) -> usize {
    // Computes `bits.div_ceil(7)` without dividing by 7.
    let bits = (value | 1).bit_width();
    (9 * bits as usize + 64) / 64
}

/// Returns the total encoded length of several varints.
#[inline(always)]
pub fn varints_length<const N: usize>(values: [u64; N]) -> usize {
    if are_small(&values) { N } else { values.iter().map(|&value| varint_length(value)).sum() }
}

/// Returns whether every value fits in one byte. This is the common case and takes a single comparison.
#[inline(always)]
fn are_small<const N: usize>(values: &[u64; N]) -> bool {
    let mut combined_bits = 0;
    for value in values {
        combined_bits |= value;
    }
    combined_bits < 0x80
}

/// Writes a varint at `offset` and advances `offset`. `out` must be large enough.
#[inline]
fn write_varint(out: &mut [u8], offset: &mut usize, mut value: u64) {
    while value >= 0x80 {
        out[*offset] = value as u8 | 0x80;
        *offset += 1;
        value >>= 7;
    }
    out[*offset] = value as u8;
    *offset += 1;
}

/// Calls [`write_varint`] for each value, with a fast path for one-byte values.
#[inline(always)]
pub fn write_varints<const N: usize>(out: &mut [u8], offset: &mut usize, values: [u64; N]) {
    if are_small(&values) {
        let out = out[*offset..].first_chunk_mut::<N>().expect("BUG: buffer is too small for the varints");
        for (byte, value) in out.iter_mut().zip(values) {
            *byte = value as u8;
        }
        *offset += N;
    } else {
        values.into_iter().for_each(|value| write_varint(out, offset, value));
    }
}

/// Decodes a varint and advances `bytes`. Returns `None`, without advancing, if it is truncated or exceeds 64
/// bits.
#[inline(always)]
pub fn take_varint(bytes: &mut &[u8]) -> Option<u64> {
    if let [first, second, ..] = **bytes {
        // One- and two-byte varints alternate unpredictably, so decode both without a branch.
        let is_long = first >> 7;
        if is_long & (second >> 7) == 0 {
            let more = (u64::from(second) << 7) * u64::from(is_long);
            *bytes = &bytes[1 + usize::from(is_long)..];
            return Some(u64::from(first & 0x7f) | more);
        }
    }
    take_varint_slow(bytes)
}

/// Decodes `N` varints and advances `bytes`. Returns `None` if one is invalid, in which case the preceding
/// ones have been consumed.
#[inline(always)]
pub fn take_varints<const N: usize>(bytes: &mut &[u8]) -> Option<[u64; N]> {
    let mut values = [0; N];
    if let Some((small, rest)) = bytes.split_first_chunk::<N>() {
        for (value, byte) in values.iter_mut().zip(small) {
            *value = u64::from(*byte);
        }
        if are_small(&values) {
            *bytes = rest;
            return Some(values);
        }
    }
    for value in &mut values {
        *value = take_varint(bytes)?;
    }
    Some(values)
}

#[inline(never)]
fn take_varint_slow(bytes: &mut &[u8]) -> Option<u64> {
    if let Some(head) = bytes.first_chunk::<8>() {
        let word = u64::from_le_bytes(*head);
        let ends = !word & 0x8080_8080_8080_8080;
        if ends != 0 {
            let last_bit = ends.trailing_zeros();
            let payload_bits = word & (u64::MAX >> (63 - last_bit)) & 0x7f7f_7f7f_7f7f_7f7f;
            // Compact the 7-bit groups pairwise into 14, 28 and finally 56 bits.
            let pairs = payload_bits & 0x007f_007f_007f_007f | (payload_bits & 0x7f00_7f00_7f00_7f00) >> 1;
            let fours = pairs & 0x0000_3fff_0000_3fff | (pairs & 0x3fff_0000_3fff_0000) >> 2;
            *bytes = &bytes[last_bit as usize / 8 + 1..];
            return Some(fours & 0x0fff_ffff | (fours >> 32) << 28);
        }
    }
    let mut value = 0u64;
    for (at, &byte) in bytes.iter().enumerate().take(10) {
        if at == 9 && byte > 1 {
            return None;
        }
        value |= u64::from(byte & 0x7f) << (7 * at);
        if byte < 0x80 {
            *bytes = &bytes[at + 1..];
            return Some(value);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn varint_length_matches_encoded_length() {
        for value in (0..64).flat_map(|bit| [1u64 << bit, (1 << bit) - 1, u64::MAX >> bit]) {
            let mut bytes = Vec::new();
            put_varint(&mut bytes, value);
            assert_eq!(varint_length(value), bytes.len(), "{value}");
        }
    }

    proptest! {
        /// The shift makes all encoded lengths equally likely.
        #[test]
        fn varint_sequences_round_trip(
            values in prop::collection::vec((any::<i64>(), 0..64u32), 1..20),
        ) {
            let values: Vec<i64> = values.into_iter().map(|(value, shift)| value >> shift).collect();
            let (mut out, mut written, mut length) = (Vec::new(), [0; 200], 0);
            for &value in &values {
                put_varint(&mut out, zigzag(value));
                write_varint(&mut written, &mut length, zigzag(value));
            }
            prop_assert_eq!(&out, &written[..length]);
            let mut rest = out.as_slice();
            for &value in &values {
                prop_assert_eq!(take_varint(&mut rest).map(unzigzag), Some(value));
            }
            prop_assert!(rest.is_empty());
        }

        /// Covers small values, large values and arbitrary input bytes.
        #[test]
        fn batched_varint_functions_match_single_ones(
            values: [(u64, u8); 3],
            bytes in prop::collection::vec(prop_oneof![0u8..0x80, any::<u8>()], 0..12),
        ) {
            let values = values.map(|(value, shift)| value >> (shift % 64));
            let (mut out, mut written, mut length) = (Vec::new(), [0; 30], 0);
            values.iter().for_each(|&value| put_varint(&mut out, value));
            write_varints(&mut written, &mut length, values);
            prop_assert_eq!(&out, &written[..length]);
            prop_assert_eq!(varints_length(values), length);
            for bytes in [&out, &bytes] {
                let (mut batched, mut individual) = (bytes.as_slice(), bytes.as_slice());
                let expected: Option<Vec<u64>> = (0..3).map(|_| take_varint(&mut individual)).collect();
                let decoded: Option<[u64; 3]> = take_varints(&mut batched);
                prop_assert_eq!(decoded.map(Vec::from), expected);
                if decoded.is_some() {
                    prop_assert_eq!(batched, individual);
                }
            }
        }

        /// Both paths must return the same result and consume the same bytes, even for invalid input.
        #[test]
        fn fast_and_slow_decoders_agree(bytes in prop::collection::vec(any::<u8>(), 0..12)) {
            let (mut fast, mut slow) = (bytes.as_slice(), bytes.as_slice());
            prop_assert_eq!(take_varint(&mut fast), take_varint_slow(&mut slow));
            prop_assert_eq!(fast, slow);
        }
    }
}
