//! Linear bit-packing. Value `i` of width `w` occupies bits `[i·w, (i+1)·w)`, least significant bit first.
//!
//! There is no padding to a fixed block size, and any value can be read individually. Unpacking works on
//! groups of eight values, which always start on a byte boundary. The width is a compile-time constant, so
//! four values take one or two loads, a shift and a mask. The unpacked values go to the caller's `map`
//! function in SIMD registers ([`Lanes`]).

use std::mem::MaybeUninit;

use tidemark_model::dispatch;

use super::lanes::{Lanes, Simd, each};
use super::{DecodeError, Prefix};

/// Returns the size in bytes of `count` values of `width` bits.
#[inline]
pub(crate) fn packed_len(count: usize, width: u32) -> usize {
    (count * width as usize).div_ceil(8)
}

/// Appends the low `width` bits of each value; the bits above must be zero.
pub fn pack(values: &[u64], width: u32, out: &mut Vec<u8>) {
    if width == 0 {
        return;
    }
    let start = out.len();
    let length = packed_len(values.len(), width);
    out.resize(start + length.next_multiple_of(8), 0);
    dispatch!(|| pack_words(values, width, &mut out[start..]));
    out.truncate(start + length);
}

#[inline(always)]
fn pack_words(values: &[u64], width: u32, out: &mut [u8]) {
    let mut words = out.as_chunks_mut::<8>().0.iter_mut();
    let (mut word, mut bits) = (0u64, 0u32);
    for &value in values {
        debug_assert!(width == 64 || value >> width == 0, "BUG: value exceeds the bit width");
        word |= value << bits;
        bits += width;
        if bits >= 64 {
            if let Some(slot) = words.next() {
                *slot = word.to_le_bytes();
            }
            bits -= 64;
            word = if bits == 0 { 0 } else { value >> (width - bits) };
        }
    }
    if let Some(slot) = words.next() {
        *slot = word.to_le_bytes();
    }
}

/// Appends `count` unpacked values to `out`. Fails unless `bytes` has exactly the packed length.
pub fn unpack(bytes: &[u8], width: u32, count: usize, out: &mut Vec<i64>) -> Result<(), DecodeError> {
    unpack_prefix(bytes, width, Prefix::all(count), out)
}

pub(super) fn unpack_prefix(
    bytes: &[u8],
    width: u32,
    prefix: Prefix,
    out: &mut Vec<i64>,
) -> Result<(), DecodeError> {
    dispatch!(|cpu| unpack_with(cpu, bytes, width, prefix, out, |values| values))
}

/// Like [`unpack`], but applies `map` to each group of eight values. The last group may be padded with zeros.
/// `map` must be `#[inline(always)]` if it operates on the values.
#[inline(always)]
pub(crate) fn unpack_with<S: Simd>(
    cpu: S,
    bytes: &[u8],
    width: u32,
    Prefix { count, wanted }: Prefix,
    out: &mut Vec<i64>,
    map: impl FnMut([S::Lanes; 2]) -> [S::Lanes; 2],
) -> Result<(), DecodeError> {
    if width > 64 || bytes.len() != packed_len(count, width) {
        return Err(DecodeError("invalid width or length of bit-packed values"));
    }
    // Whole groups are the cheapest to unpack.
    let count = count.min(wanted.next_multiple_of(8));
    out.reserve(count);
    let length = out.len();
    unpack_slice(cpu, bytes, width, &mut out.spare_capacity_mut()[..count], map);
    // SAFETY: capacity for `count` more values was reserved, and `unpack_slice` initializes every slot.
    unsafe { out.set_len(length + count.min(wanted)) };
    Ok(())
}

/// Unpacks `out.len()` values and applies `map` to them. Initializes every element of `out`.
#[inline(always)]
fn unpack_slice<S: Simd>(
    cpu: S,
    bytes: &[u8],
    width: u32,
    out: &mut [MaybeUninit<i64>],
    mut map: impl FnMut([S::Lanes; 2]) -> [S::Lanes; 2],
) {
    if !(1..=WIDTH_MAX).contains(&(width as usize)) {
        for (group, slots) in out.chunks_mut(8).enumerate() {
            let four = |first| std::array::from_fn(|at| get(bytes, width, group * 8 + first + at) as i64);
            write_partial(map([cpu.lanes(four(0)), cpu.lanes(four(4))]), slots);
        }
        return;
    }
    macro_rules! by_width {
        ($($w:literal)*) => { [$(unpack_groups::<S, _, $w>),*] };
    }
    let kernels: &[fn(S, &[u8], &mut [MaybeUninit<i64>], _) -> _; WIDTH_MAX] = &by_width!(
        1 2 3 4 5 6 7 8 9 10 11 12 13 14 15 16 17 18 19 20 21 22 23 24 25 26 27 28 29 30 31 32 33
        34 35 36 37 38 39 40 41 42 43 44 45 46 47 48 49 50 51 52 53 54 55 56 57
    );
    let kernel = kernels[width as usize - 1];
    let (groups, map) = kernel(cpu, bytes, out, map);
    if groups * 8 == out.len() {
        return;
    }
    // Loads may read past the end of a group, so the last groups are unpacked from a padded copy.
    let (bytes, rest) = (&bytes[groups * width as usize..], &mut out[groups * 8..]);
    let (mut padded, mut values) = ([0; 2 * LOAD_SPAN_MAX], [MaybeUninit::uninit(); 8 * LOAD_SPAN_MAX]);
    padded[..bytes.len()].copy_from_slice(bytes);
    let (groups, _) = kernel(cpu, &padded, &mut values[..rest.len().next_multiple_of(8)], map);
    rest.copy_from_slice(&values[..groups * 8][..rest.len()]);
}

/// The largest width at which any value can be read with one eight-byte load.
const WIDTH_MAX: usize = 57;
const LOAD_SPAN_MAX: usize = load_span(WIDTH_MAX);

/// Unpacks the whole groups whose loads stay within `bytes`. Returns their number, and `map`. This function
/// is compiled hundreds of times, so keep it small.
fn unpack_groups<S: Simd, M: FnMut([S::Lanes; 2]) -> [S::Lanes; 2], const W: usize>(
    instructions: S,
    bytes: &[u8],
    out: &mut [MaybeUninit<i64>],
    map: M,
) -> (usize, M) {
    dispatch!(instructions, |cpu| {
        // Moving the closure into a local lets its state stay in registers between groups.
        let mut map = map;
        let span = const { load_span(W) };
        let count = ((bytes.len() + W).saturating_sub(span) / W).min(out.len() / 8);
        let slots = out[..count * 8].as_chunks_mut::<4>().0.as_chunks_mut::<2>().0;
        for (group, [first, second]) in bytes.windows(span).step_by(W).zip(slots) {
            let values = map([unpack_four::<S, W, 0>(cpu, group), unpack_four::<S, W, 4>(cpu, group)]);
            values[0].write(first);
            values[1].write(second);
        }
        (count, map)
    })
}

/// The strategy for loading four adjacent values into a register.
enum LoadStrategy {
    /// All four fit in one eight-byte word, which is broadcast to every lane.
    Word,
    /// Each fits in eight bytes that start at a multiple of four.
    HalfWords,
    /// Each fits in eight bytes that start at any offset.
    Bytes,
}

/// Chooses the load strategy for the four values of a group that start at index `first`.
const fn load_strategy(width: usize, first: usize) -> LoadStrategy {
    let bit = first * width % 8;
    if bit + 4 * width <= 64 {
        return LoadStrategy::Word;
    }
    let mut at = 0;
    while at < 4 {
        if (bit + at * width) % 32 + width > 64 {
            return LoadStrategy::Bytes;
        }
        at += 1;
    }
    LoadStrategy::HalfWords
}

/// Returns how many bytes are loaded, from the start of a group, to unpack its eight values.
const fn load_span(width: usize) -> usize {
    match load_strategy(width, 4) {
        LoadStrategy::Word => width / 2 + 8,
        LoadStrategy::HalfWords => width / 2 + 32,
        LoadStrategy::Bytes => width * 6 / 8 + 16,
    }
}

/// Unpacks four values of a group, starting at index `FIRST` (0 or 4). All offsets and shifts are constants.
#[inline(always)]
fn unpack_four<S: Simd, const W: usize, const FIRST: usize>(cpu: S, group: &[u8]) -> S::Lanes {
    // If the whole group fits in one word, both halves can share one broadcast.
    let start = if W <= 8 && !S::BROADCASTS_FROM_MEMORY { 0 } else { FIRST * W / 8 };
    let bits = each(|at| (FIRST + at) * W - 8 * start);
    let (words, shifts) = match const { load_strategy(W, FIRST) } {
        LoadStrategy::Word => {
            let word = group[start..start + 8].try_into().expect("BUG: slice is not 8 bytes long");
            (cpu.all(i64::from_le_bytes(word)), bits)
        }
        LoadStrategy::HalfWords => {
            let halves = group[start..start + 32].try_into().expect("BUG: slice is not 32 bytes long");
            (cpu.halves(halves, each(|at| bits[at] / 32)), each(|at| bits[at] % 32))
        }
        LoadStrategy::Bytes => (cpu.words(&group[start..], each(|at| bits[at] / 8)), each(|at| bits[at] % 8)),
    };
    words.shift_right(cpu.lanes(each(|at| shifts[at] as i64))).and(cpu.all((1 << W) - 1))
}

/// Writes the first `slots.len()` of eight values.
#[inline(always)]
fn write_partial([first, second]: [impl Lanes; 2], slots: &mut [MaybeUninit<i64>]) {
    if let [low, high] = slots.as_chunks_mut().0 {
        first.write(low);
        second.write(high);
    } else {
        slots.write_copy_of_slice(&[first.to_array(), second.to_array()].as_flattened()[..slots.len()]);
    }
}

/// Returns the value at index `at`. Bits past the end of `bytes` read as zero.
#[inline]
pub(crate) fn get(bytes: &[u8], width: u32, at: usize) -> u64 {
    get_padded(bytes, width, at * width as usize)
}

/// Returns the value that starts at `bit`. It must lie within `bytes`, and have at least one bit.
#[inline(always)]
pub(super) fn get_at_bit(bytes: &[u8], width: u32, bit: usize) -> u64 {
    // Loading the last word instead of fewer bytes avoids an unpredictable branch.
    let start = (bit / 8).min(bytes.len().saturating_sub(8));
    match bytes[start..].first_chunk() {
        Some(word) if width as usize <= WIDTH_MAX => {
            u64::from_le_bytes(*word) >> (bit - 8 * start) & ((1 << width) - 1)
        }
        _ => get_padded(bytes, width, bit),
    }
}

#[inline]
fn get_padded(bytes: &[u8], width: u32, bit: usize) -> u64 {
    if width == 0 {
        return 0;
    }
    if width as usize <= WIDTH_MAX {
        let rest = bytes.get(bit / 8..).unwrap_or_default();
        let word = match rest.first_chunk() {
            Some(word) => u64::from_le_bytes(*word),
            None => rest.iter().rfold(0, |word, byte| word << 8 | u64::from(*byte)),
        };
        return word >> (bit % 8) & ((1 << width) - 1);
    }
    let start = bytes.len().min(bit / 8);
    let end = bytes.len().min(start + 16);
    let mut wide = [0u8; 16];
    wide[..end - start].copy_from_slice(&bytes[start..end]);
    let value = (u128::from_le_bytes(wide) >> (bit % 8)) as u64;
    if width == 64 { value } else { value & ((1 << width) - 1) }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn every_width_round_trips(
            width in 0u32..=64,
            values in proptest::collection::vec(any::<u64>(), 0..200),
        ) {
            let mask = if width == 64 { u64::MAX } else { (1 << width) - 1 };
            let values: Vec<u64> = values.into_iter().map(|value| value & mask).collect();
            let mut out = vec![7];
            pack(&values, width, &mut out);
            prop_assert_eq!(out.len(), 1 + packed_len(values.len(), width));
            let mut read = Vec::new();
            unpack(&out[1..], width, values.len(), &mut read).expect("failed to unpack");
            for (at, value) in values.iter().enumerate() {
                prop_assert_eq!(read[at] as u64, *value);
                prop_assert_eq!(get(&out[1..], width, at), *value);
            }
        }
    }

    #[test]
    fn wrong_length_is_rejected() {
        assert!(unpack(&[0; 4], 3, 8, &mut Vec::new()).is_err());
        assert!(unpack(&[0; 520], 65, 64, &mut Vec::new()).is_err());
    }
}
