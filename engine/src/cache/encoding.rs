//! Reads and writes the bytes of cached rows and chunks. The [parent module](super) draws their layout.

use tidemark_model::varint::{take_varint, unzigzag, varints_length, write_varints, zigzag};

use crate::index::active::RowLayoutPosition;

/// The lowest and the highest bit of every byte of a word.
const LOW_BITS: u64 = 0x0101_0101_0101_0101;
const HIGH_BITS: u64 = LOW_BITS << 7;

/// Returns the value and length of the validated varint at `bytes[at..]`. Lengths vary unpredictably, so one
/// branch covers one or two bytes and another covers up to eight.
#[inline(always)]
pub(super) fn varint_at(bytes: &[u8], at: usize) -> (u64, usize) {
    let word = bytes.get(at..at + 8).map_or(u64::MAX, |word| le_i64(word, 0).cast_unsigned());
    if word & 0x8080 != 0x8080 {
        let is_long = word >> 7 & 1;
        (word & 0x7f | ((word >> 1 & 0x3f80) * is_long), 1 + is_long as usize)
    } else if !word & HIGH_BITS != 0 {
        varint_in_word(word)
    } else {
        long_varint(&bytes[at..])
    }
}

/// Decodes a validated varint and advances `bytes`.
#[inline(always)]
fn expect_varint(bytes: &mut &[u8]) -> u64 {
    let (value, length) = varint_at(bytes, 0);
    *bytes = &bytes[length..];
    value
}

/// Returns the value and length of a varint that ends within `word`.
#[inline(always)]
fn varint_in_word(word: u64) -> (u64, usize) {
    let ends = !word & HIGH_BITS;
    let bits = word & (ends ^ (ends - 1));
    // Compact the 7-bit groups pairwise into 14, 28 and finally 56 bits.
    let pairs = bits & 0x007f_007f_007f_007f | (bits & 0x7f00_7f00_7f00_7f00) >> 1;
    let fours = pairs & 0x0000_3fff_0000_3fff | (pairs & 0x3fff_0000_3fff_0000) >> 2;
    (fours & 0x0fff_ffff | (fours >> 32) << 28, ends.trailing_zeros() as usize / 8 + 1)
}

#[cold]
#[inline(never)]
fn long_varint(bytes: &[u8]) -> (u64, usize) {
    let mut rest = bytes;
    (take_varint(&mut rest).expect("BUG: malformed row in the cache"), bytes.len() - rest.len())
}

/// Returns the bytes after `count` varints, which must be at least one.
#[inline(always)]
pub(super) fn skip_varints(mut bytes: &[u8], mut count: usize) -> &[u8] {
    while let Some((words, rest)) = bytes.split_first_chunk::<16>() {
        let ends = |at: usize| !le_i64(words, at).cast_unsigned() >> 7 & LOW_BITS;
        // Each byte of these words counts the varints that have ended up to that byte.
        let low = ends(0).wrapping_mul(LOW_BITS);
        let high = (ends(8) + (low >> 56)).wrapping_mul(LOW_BITS);
        let total = (high >> 56) as usize;
        if total >= count {
            let reached = |counts: u64| (counts + (0x80 - count as u64) * LOW_BITS) >> 7 & LOW_BITS;
            let bytes_reached = (reached(low) + reached(high)).wrapping_mul(LOW_BITS) >> 56;
            return &bytes[17 - bytes_reached as usize..];
        }
        (bytes, count) = (rest, count - total);
    }
    while count > 0 {
        count -= usize::from(expect_bytes::<1>(&mut bytes)[0] < 0x80);
    }
    bytes
}

#[inline(always)]
pub(super) fn expect_bytes<const N: usize>(bytes: &mut &[u8]) -> [u8; N] {
    let (head, rest) = bytes.split_first_chunk().expect("BUG: truncated row in the cache");
    *bytes = rest;
    *head
}

#[inline(always)]
pub(super) fn expect_string<'a>(bytes: &mut &'a [u8]) -> &'a [u8] {
    let length = expect_varint(bytes) as usize;
    bytes.split_off(..length).expect("BUG: truncated string in the cache")
}

/// Decodes the row header at `bytes[at..]`. Returns the row layout, the delta-of-delta of the timestamp, and
/// the start and end of the rest of the row.
#[inline(always)]
pub(super) fn expect_row_header(bytes: &[u8], at: usize) -> (RowLayoutPosition, i64, usize, usize) {
    let Some(header) = bytes.get(at..at + 16) else { return long_row_header(bytes, at) };
    if le_u32(header, 0) & 0x80_ff80 == 0 {
        // A short row at a regular interval.
        return (u32::from(header[0]) - 1, 0, at + 3, at + 3 + usize::from(header[2]));
    }
    // The sizes of the row layout and of the length rarely change, so these branches are predictable.
    let short_varint = |at: usize| match (usize::from(header[at]), usize::from(header[at + 1])) {
        (low @ ..0x80, _) => Some((low, at + 1)),
        (low, high @ ..0x80) => Some((low & 0x7f | high << 7, at + 2)),
        _ => None,
    };
    if let Some((layout, time_at)) = short_varint(0)
        && let word = le_i64(header, time_at).cast_unsigned()
        && !word & HIGH_BITS != 0
        && let (delta_of_delta, time_bytes) = varint_in_word(word)
        && let Some((length, start)) = short_varint(time_at + time_bytes)
    {
        return (layout as u32 - 1, unzigzag(delta_of_delta), at + start, at + start + length);
    }
    long_row_header(bytes, at)
}

/// Inlined because a call would return its result in memory, and the other paths would then do so too.
#[inline(always)]
fn long_row_header(bytes: &[u8], mut at: usize) -> (RowLayoutPosition, i64, usize, usize) {
    let mut next = || {
        let (value, length) = long_varint(&bytes[at..]);
        at += length;
        value
    };
    let (layout, delta_of_delta, length) = (next(), next(), next());
    ((layout - 1) as u32, unzigzag(delta_of_delta), at, at + length as usize)
}

#[inline]
pub(super) fn le_u32(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(bytes[at..at + 4].try_into().expect("BUG: slice is not 4 bytes long"))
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
    chunk[12] = 1;
}

/// Returns whether the timestamps of a long chunk are strictly increasing.
#[inline]
pub(super) fn is_chunk_sorted(chunk: &[u8]) -> bool {
    chunk[12] == 0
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
    use tidemark_model::varint::put_varint;

    use super::*;

    #[test]
    fn any_number_of_varints_is_skipped() {
        for stride in 0..64 {
            let (mut bytes, mut ends) = (Vec::new(), Vec::new());
            for at in 0..150 {
                put_varint(&mut bytes, 1 << (at * stride % 64));
                ends.push(bytes.len());
            }
            for (count, end) in (1..).zip(ends) {
                assert_eq!(skip_varints(&bytes, count), &bytes[end..]);
            }
        }
    }

    #[test]
    fn row_headers_of_every_length_round_trip() {
        let sizes = [0, 126, 127, 128, 16_383, 16_384];
        for (layout, length) in sizes.into_iter().flat_map(|layout| sizes.map(|length| (layout, length))) {
            for time in (0..64).map(|bit| 1 << bit) {
                let ((_, header), mut bytes) = (RowHeader::first(layout as u32, time, 0, length), [0xff; 32]);
                header.write(&mut bytes);
                let expected = (layout as u32, time, header.length(), header.length() + length);
                assert_eq!(expect_row_header(&bytes, 0), expected);
                assert_eq!(expect_row_header(&bytes[..header.length()], 0), expected);
            }
        }
    }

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
