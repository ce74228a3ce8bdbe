//! Patched bit-packing for mostly small numbers. The low bits of all values are packed at one width. The high
//! bits of each outlier are stored separately, with its position, as a *patch*.
//!
//! ```text
//! u8 width · packed low bits · varint patches · u8 high width · patch positions, packed · high bits, packed
//! ```
//! Positions are packed at the bit width of the value count. The low-bit width is chosen from a histogram of
//! the values' widths.

use tidemark_model::dispatch;

use super::bitpack::{get_at_bit, pack, packed_len, unpack_prefix};
use super::varint::{put_varint, take_byte, take_bytes, take_count};
use super::{DecodeError, Prefix};

/// The number of values at each bit width.
pub(crate) type Histogram = [u32; 65];

/// Builds the histogram. Uses four sets of counters, because adjacent values usually have the same width and
/// increments of one counter would be serialized.
pub(crate) fn histogram(values: &[u64]) -> Histogram {
    let mut lanes = [[0u32; 65]; 4];
    let (groups, rest) = values.as_chunks::<4>();
    dispatch!(|| {
        for group in groups {
            for (lane, &value) in lanes.iter_mut().zip(group) {
                lane[value.bit_width() as usize] += 1;
            }
        }
    });
    for &value in rest {
        lanes[0][value.bit_width() as usize] += 1;
    }
    std::array::from_fn(|width| lanes.iter().map(|lane| lane[width]).sum())
}

/// Returns the width that minimizes the encoded size, and that size in bytes.
pub(crate) fn best_width(widths: &Histogram, count: usize) -> (u32, usize) {
    let max_width = widths.iter().rposition(|&numbers| numbers > 0).unwrap_or(0) as u32;
    let position_width = (count as u64).bit_width();
    let (mut best, mut best_len) = (max_width, packed_len(count, max_width) + 3);
    let mut patches = 0;
    for width in (0..max_width).rev() {
        patches += widths[width as usize + 1] as usize;
        let length = packed_len(count, width)
            + packed_len(patches, position_width)
            + packed_len(patches, max_width - width)
            + 4;
        if length < best_len {
            (best, best_len) = (width, length);
        }
    }
    (best, best_len)
}

/// Appends the encoding of `values`, which are overwritten in the process.
pub(crate) fn encode(values: &mut [u64], width: u32, out: &mut Vec<u8>) {
    out.push(width as u8);
    let mut positions = Vec::new();
    let mut highs = Vec::new();
    let mut high_bits_union = 0;
    if width < 64 {
        for (at, value) in values.iter_mut().enumerate() {
            let high = *value >> width;
            if high != 0 {
                positions.push(at as u64);
                highs.push(high);
                high_bits_union |= high;
                *value &= (1 << width) - 1;
            }
        }
    }
    pack(values, width, out);
    put_varint(out, positions.len() as u64);
    if !positions.is_empty() {
        let high_width = high_bits_union.bit_width();
        out.push(high_width as u8);
        pack(&positions, (values.len() as u64).bit_width(), out);
        pack(&highs, high_width, out);
    }
}

/// Decodes `count` values, appends them to `out` as `i64` bits, and advances `bytes`.
pub(crate) fn decode(bytes: &mut &[u8], prefix: Prefix, out: &mut Vec<i64>) -> Result<(), DecodeError> {
    let (count, all) = (prefix.count, *bytes);
    let width = u32::from(take_byte(bytes)?);
    if width > 64 {
        return Err(DecodeError("bit width exceeds 64"));
    }
    let start = out.len();
    unpack_prefix(take_bytes(bytes, packed_len(count, width))?, width, prefix, out)?;
    let patches = take_count(bytes, count)?;
    if patches == 0 {
        return Ok(());
    }
    let high_width = u32::from(take_byte(bytes)?);
    if high_width == 0 || width + high_width > 64 {
        return Err(DecodeError("invalid patch bit width"));
    }
    let position_width = (count as u64).bit_width();
    let positions = 8 * (all.len() - bytes.len());
    take_bytes(bytes, packed_len(patches, position_width))?;
    let highs = 8 * (all.len() - bytes.len());
    take_bytes(bytes, packed_len(patches, high_width))?;
    let values = &mut out[start..];
    for patch in 0..patches {
        let get = |first_bit: usize, width: u32| get_at_bit(all, width, first_bit + patch * width as usize);
        let position = get(positions, position_width) as usize;
        match values.get_mut(position) {
            Some(slot) => *slot |= (get(highs, high_width) << width) as i64,
            // Positions ascend.
            None if position < count => break,
            None => return Err(DecodeError("patch position is out of range")),
        }
    }
    Ok(())
}
