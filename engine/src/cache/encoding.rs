//! Reads and writes the headers of cached rows and chunks. The [parent module](super) draws their layout.

use crate::index::active::RowLayoutPosition;
use crate::model::varint::{varints_length, write_varints, zigzag};

/// Decodes a validated varint and advances `bytes`. Unlike `take_varint`, it makes no call for long values,
/// so `bytes` stays in registers. Its loop is predictable, because a field's length rarely changes.
#[inline(always)]
pub(super) fn expect_varint(bytes: &mut &[u8]) -> u64 {
    let [first, second, ..] = **bytes else { return u64::from(expect_byte(bytes)) };
    let mut value = u64::from(first & 0x7f);
    if first & second < 0x80 {
        // One- and two-byte varints alternate unpredictably, so decode both without a branch.
        let is_long = first >> 7;
        *bytes = &bytes[1 + usize::from(is_long)..];
        return value | ((u64::from(second) << 7) * u64::from(is_long));
    }
    value |= u64::from(second & 0x7f) << 7;
    *bytes = &bytes[2..];
    for at in 2..10 {
        let byte = expect_byte(bytes);
        value |= u64::from(byte & 0x7f) << (7 * at);
        if byte < 0x80 {
            break;
        }
    }
    value
}

#[inline(always)]
fn expect_byte(bytes: &mut &[u8]) -> u8 {
    *bytes.split_off_first().expect("BUG: malformed row in the cache")
}

#[inline]
pub(super) fn le_u32(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes([bytes[at], bytes[at + 1], bytes[at + 2], bytes[at + 3]])
}

#[inline]
pub(super) fn le_i64(bytes: &[u8], at: usize) -> i64 {
    i64::from_le_bytes(bytes[at..at + 8].try_into().expect("BUG: slice is not 8 bytes long"))
}

/// Reads the minimum and maximum timestamp from a long chunk's header.
#[inline]
pub(super) fn read_span(chunk: &[u8]) -> (i64, i64) {
    (le_i64(chunk, 24), le_i64(chunk, 32))
}

#[inline]
pub(super) fn write_span(chunk: &mut [u8], (min, max): (i64, i64)) {
    chunk[24..32].copy_from_slice(&min.to_le_bytes());
    chunk[32..40].copy_from_slice(&max.to_le_bytes());
}

/// Updates a long tail chunk's header after a row with timestamp `to` followed a row with the higher or equal
/// timestamp `from`. The chunk's minimum and maximum can only occur at such a decrease or in its first or
/// last row, so [`tail_span`](super::Cache::tail_span) does not need to decode the whole chunk.
#[inline]
pub(super) fn extend_tail_span(chunk: &mut [u8], from: i64, to: i64) {
    let (min, max) = read_span(chunk);
    write_span(chunk, (min.min(to), max.max(from)));
}

/// A row header before encoding. It is encoded directly into the page, because copying from a temporary
/// buffer would stall on store forwarding.
pub(super) struct RowHeader {
    layout: u64,
    delta_of_delta: u64,
    values_len: u64,
}

impl RowHeader {
    /// Returns the row's timestamp delta and header, given the previous row's timestamp and delta.
    #[inline(always)]
    pub(super) fn new(
        layout: RowLayoutPosition,
        timestamp: i64,
        (time, last_delta): (i64, i64),
        values_length: usize,
    ) -> (i64, Self) {
        let delta = timestamp.wrapping_sub(time);
        let (layout, delta_of_delta) = (u64::from(layout) + 1, zigzag(delta.wrapping_sub(last_delta)));
        (delta, Self { layout, delta_of_delta, values_len: values_length as u64 })
    }

    /// Returns the timestamp delta and header for the first row of a long chunk.
    #[cold]
    pub(super) fn first(
        layout: RowLayoutPosition,
        timestamp: i64,
        base_time: i64,
        values_length: usize,
    ) -> (i64, Self) {
        Self::new(layout, timestamp, (base_time, 0), values_length)
    }

    /// Returns the encoded length in bytes.
    #[inline(always)]
    pub(super) fn length(&self) -> usize {
        varints_length([self.layout, self.delta_of_delta, self.values_len])
    }

    /// Encodes the header at the start of `out`, which must be large enough.
    #[inline(always)]
    pub(super) fn write(&self, out: &mut [u8]) {
        write_varints(out, &mut 0, [self.layout, self.delta_of_delta, self.values_len]);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::varint::put_varint;

    #[test]
    fn varints_of_every_length_round_trip() {
        for value in (0..64).flat_map(|bit| [1u64 << bit, (1 << bit) - 1, u64::MAX >> bit]) {
            for suffix in [&[][..], &[1], &[0xff; 10]] {
                let mut bytes = Vec::new();
                put_varint(&mut bytes, value);
                bytes.extend_from_slice(suffix);
                let mut rest = bytes.as_slice();
                assert_eq!((expect_varint(&mut rest), rest), (value, suffix));
            }
        }
    }
}
