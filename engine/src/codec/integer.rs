//! Encoding of `i64` columns, and of `u64` columns cast to `i64`. All arithmetic wraps. FOR (frame of
//! reference) stores each value as its offset from the minimum, `base`. *Patched* bit-packing stores the high
//! bits of outliers separately.
//!
//! ```text
//! 0 constant       zigzag value
//! 1 FOR            zigzag base · u8 width · packed (value - base)
//! 2 delta FOR      zigzag first · zigzag base · u8 width · packed (delta - base), count - 1 of them
//! 3 patched delta  zigzag first · patched zigzag deltas, count - 1 of them
//! 4 patched FOR    zigzag base · patched (value - base)
//! 5 factor         see factor.rs   (format 3)
//! 6 dictionary     see repeats.rs  (format 3)
//! ```
//! The last two contain columns of lower-numbered encodings. Each block uses the smallest encoding. If sizes
//! are equal, it uses the one listed first, which decodes faster.

use tidemark_model::dispatch;

use super::bitpack::{pack, packed_len, unpack_with};
use super::choice::keep_shorter;
use super::delta::{PrefixSum, differences, min_max};
use super::lanes::{Identity, Lanes, Simd, Transform, map_in_place, map_one};
use super::varint::{expect_end, put_zigzag, take_byte, take_zigzag, unzigzag, zigzag};
use super::{DecodeError, Format, Prefix, SmallBuf, factor, patched, repeats};

const CONSTANT: u8 = 0;
const FRAME: u8 = 1;
const DELTA: u8 = 2;
const PATCHED_DELTA: u8 = 3;
const PATCHED_FRAME: u8 = 4;
pub(super) const FACTOR: u8 = 5;
pub(super) const DICTIONARY: u8 = 6;

/// Minimum number of values for which the patched encodings are tried.
const PATCHED_VALUES_MIN: usize = 16;

/// Minimum number of values for which a dictionary is tried.
const DICTIONARY_VALUES_MIN: usize = 32;

/// A dictionary is tried only for values that take more than this, because its ids need up to ten bits.
pub(super) const NARROW_BYTES_MAX: usize = 2;

/// Appends the encoded column, or nothing if `values` is empty.
pub fn encode(values: &[i64], format: Format, out: &mut Vec<u8>) {
    if format == Format::Basic {
        return encode_packed(values, out);
    }
    let start = out.len();
    encode_factored(values, out);
    if values.len() >= DICTIONARY_VALUES_MIN
        && out.len() - start > NARROW_BYTES_MAX * values.len()
        && repeats::are_likely(values)
    {
        keep_shorter(start, out, |out| {
            out.push(DICTIONARY);
            repeats::encode(values, out);
        });
    }
}

/// Like [`encode`], with the encodings up to [`FACTOR`].
pub(super) fn encode_factored(values: &[i64], out: &mut Vec<u8>) {
    let Some(factor) = factor::find(values) else { return encode_packed(values, out) };
    out.push(FACTOR);
    factor::encode(values, factor, out);
}

/// Like [`encode`], with the encodings below [`FACTOR`].
pub(super) fn encode_packed(values: &[i64], out: &mut Vec<u8>) {
    let count = values.len();
    if count == 0 {
        return;
    }
    let (min, max) = min_max(values);
    if min == max {
        out.push(CONSTANT);
        put_zigzag(out, min);
        return;
    }
    let mut deltas = SmallBuf::new();
    let (delta_min, delta_max) = differences(values, &mut deltas);
    let frame_width = (max.wrapping_sub(min) as u64).bit_width();
    let delta_width = (delta_max.wrapping_sub(delta_min) as u64).bit_width();

    let mut best = (packed_len(count, frame_width) + 1, FRAME, frame_width);
    let mut consider = |length: usize, encoding: u8, width: u32| {
        if length < best.0 {
            best = (length, encoding, width);
        }
    };
    consider(packed_len(count - 1, delta_width) + 2, DELTA, delta_width);
    let (mut zigzags, mut residuals): (SmallBuf<u64>, SmallBuf<u64>) = (SmallBuf::new(), SmallBuf::new());
    // At a width of one bit or less there are no outliers to patch.
    if count >= PATCHED_VALUES_MIN && delta_width.min(frame_width) > 1 {
        zigzags = dispatch!(|| deltas.iter().map(|&delta| zigzag(delta)).collect());
        let (width, length) = patched::best_width(&patched::histogram(&zigzags), count - 1);
        consider(length, PATCHED_DELTA, width);
        if frame_width > 8 {
            residuals = residuals_of(values, min);
            let (width, length) = patched::best_width(&patched::histogram(&residuals), count);
            consider(length, PATCHED_FRAME, width);
        }
    }
    let (_, encoding, width) = best;
    out.push(encoding);
    match encoding {
        FRAME | PATCHED_FRAME => {
            put_zigzag(out, min);
            if residuals.is_empty() {
                residuals = residuals_of(values, min);
            }
            put_residuals(encoding == PATCHED_FRAME, &mut residuals, width, out);
        }
        DELTA => {
            put_zigzag(out, values[0]);
            put_zigzag(out, delta_min);
            put_residuals(false, &mut residuals_of(&deltas, delta_min), width, out);
        }
        _ => {
            put_zigzag(out, values[0]);
            put_residuals(true, &mut zigzags, width, out);
        }
    }
}

fn residuals_of(values: &[i64], base: i64) -> SmallBuf<u64> {
    values.iter().map(|&value| value.wrapping_sub(base) as u64).collect()
}

fn put_residuals(is_patched: bool, residuals: &mut [u64], width: u32, out: &mut Vec<u8>) {
    if is_patched {
        patched::encode(residuals, width, out);
    } else {
        out.push(width as u8);
        pack(residuals, width, out);
    }
}

/// Appends `count` decoded values to `out`. Fails unless `bytes` contains exactly that many.
pub fn decode(bytes: &[u8], count: usize, out: &mut Vec<i64>) -> Result<(), DecodeError> {
    decode_prefix(bytes, Prefix::all(count), out)
}

pub(super) fn decode_prefix(bytes: &[u8], prefix: Prefix, out: &mut Vec<i64>) -> Result<(), DecodeError> {
    dispatch!(|cpu| decode_with(cpu, bytes, prefix, out, Identity))
}

/// Decodes a column inside another. Its encoding must be below `outer`, which bounds the depth of nesting.
pub(super) fn decode_nested(
    bytes: &[u8],
    outer: u8,
    prefix: Prefix,
    out: &mut Vec<i64>,
) -> Result<(), DecodeError> {
    match bytes.first() {
        Some(encoding) if *encoding < outer => decode_prefix(bytes, prefix, out),
        _ => Err(DecodeError("invalid nested integer column")),
    }
}

/// Adds the frame of reference to each value.
struct AddBase<L>(L);

impl<L: Lanes> Transform<L> for AddBase<L> {
    #[inline(always)]
    fn apply(&mut self, residuals: L) -> L {
        residuals.add(self.0)
    }
}

/// Like [`decode`], but applies `map` to the values before appending them. `map` must be stateless.
#[inline(always)]
pub(crate) fn decode_with<S: Simd>(
    cpu: S,
    mut bytes: &[u8],
    prefix: Prefix,
    out: &mut Vec<i64>,
    mut map: impl Transform<S::Lanes>,
) -> Result<(), DecodeError> {
    if prefix.count == 0 {
        return expect_end(bytes, "empty integer column has trailing bytes");
    }
    let start = out.len();
    let bytes = &mut bytes;
    match take_byte(bytes)? {
        CONSTANT => {
            let value = take_zigzag(bytes)?;
            out.resize(start + prefix.wanted, map_one(cpu, value, &mut map));
        }
        FRAME => {
            let base = AddBase(cpu.all(take_zigzag(bytes)?));
            take_packed(cpu, bytes, prefix, out, (base, map))?;
        }
        PATCHED_FRAME => {
            let base = AddBase(cpu.all(take_zigzag(bytes)?));
            patched::decode(bytes, prefix, out)?;
            map_in_place(cpu, &mut out[start..], (base, map));
        }
        DELTA => {
            let first = take_zigzag(bytes)?;
            let sums = PrefixSum::new(cpu, first, take_zigzag(bytes)?);
            out.push(map_one(cpu, first, &mut map));
            take_packed(cpu, bytes, prefix.deltas(), out, (sums, map))?;
        }
        PATCHED_DELTA => {
            let first = take_zigzag(bytes)?;
            let sums = PrefixSum::new(cpu, first, 0);
            out.push(map_one(cpu, first, &mut map));
            patched::decode(bytes, prefix.deltas(), out)?;
            let residuals = &mut out[start + 1..];
            // This is a separate pass so that it vectorizes.
            residuals.iter_mut().for_each(|slot| *slot = unzigzag(*slot as u64));
            map_in_place(cpu, residuals, (sums, map));
        }
        encoding @ (FACTOR | DICTIONARY) => {
            let decode = if encoding == FACTOR { factor::decode } else { repeats::decode };
            decode(std::mem::take(bytes), prefix, out)?;
            map_in_place(cpu, &mut out[start..], map);
        }
        _ => return Err(DecodeError("unknown integer encoding")),
    }
    expect_end(bytes, "integer column has trailing bytes")
}

#[inline(always)]
fn take_packed<S: Simd>(
    cpu: S,
    bytes: &mut &[u8],
    prefix: Prefix,
    out: &mut Vec<i64>,
    mut map: impl Transform<S::Lanes>,
) -> Result<(), DecodeError> {
    let width = u32::from(take_byte(bytes)?);
    unpack_with(
        cpu,
        bytes,
        width,
        prefix,
        out,
        #[inline(always)]
        move |[first, second]| [map.apply(first), map.apply(second)],
    )?;
    *bytes = &[];
    Ok(())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Checks both formats, and returns the newer encoding.
    fn check(values: &[i64]) -> Vec<u8> {
        assert!(check_in(Format::Basic, values).first().is_none_or(|encoding| *encoding < FACTOR));
        check_in(Format::Extended, values)
    }

    fn check_in(format: Format, values: &[i64]) -> Vec<u8> {
        let mut out = Vec::new();
        encode(values, format, &mut out);
        // Decoding must append to existing values.
        let mut read = vec![7, -7];
        decode(&out, values.len(), &mut read).expect("failed to decode");
        assert_eq!(read, [&[7, -7], values].concat());
        out
    }

    #[test]
    fn encoding_is_chosen_to_fit_the_data() {
        assert_eq!(check(&[5; 1000])[0], CONSTANT);
        let noise: Vec<i64> = (0..1000).map(|at| (at * 7919) % 128).collect();
        assert_eq!(check(&noise)[0], FRAME);
        let counter: Vec<i64> = (0..1000).map(|at| at * 1000 + at * 7 % 5).collect();
        assert_eq!(check(&counter)[0], DELTA);
        let mut reset = counter.clone();
        for value in &mut reset[500..] {
            *value -= 500_000;
        }
        let mut jumps: Vec<i64> = (0..1000).map(|at| at % 3).collect();
        jumps[700] = 1 << 40;
        assert_eq!(check(&reset)[0], PATCHED_DELTA);
        assert!(check(&jumps).len() < 300);
    }

    #[test]
    fn common_factor_takes_no_space() {
        let pages: Vec<i64> = (0..1000).map(|at| at * at * 7919 % 256).collect();
        for factor in [3, 1000, 4096, 1 << 55] {
            let bytes = check(&Vec::from_iter(pages.iter().map(|pages| pages * factor - 17)));
            assert!(bytes[0] == FACTOR && bytes.len() < check(&pages).len() + 16, "factor {factor}");
        }
    }

    #[test]
    fn wide_values_that_repeat_use_a_dictionary() {
        let values: Vec<i64> = (0..1000).map(|at: i64| (at * at % 17).pow(15) + at % 2).collect();
        let bytes = check(&values);
        assert!(bytes[0] == DICTIONARY && bytes.len() < 900, "encoded size is {} bytes", bytes.len());
    }

    #[test]
    fn nesting_is_bounded() {
        let nested = [[FACTOR, 0, 2].repeat(100_000), vec![CONSTANT, 0]].concat();
        assert!(decode(&nested, 5, &mut Vec::new()).is_err());
    }

    #[test]
    fn extreme_values_round_trip() {
        check(&[i64::MIN, i64::MAX, 0, -1, 1, i64::MAX, i64::MIN]);
        check(&[i64::MAX]);
        let mut wide = vec![0; 100];
        wide[3] = i64::MIN;
        wide[4] = i64::MAX;
        check(&wide);
    }

    proptest! {
        #[test]
        fn integers_round_trip(
            values in proptest::collection::vec(any::<i64>(), 0..300),
            shift in 0u32..64,
        ) {
            check(&values);
            let small: Vec<i64> = values.iter().map(|value| value >> shift).collect();
            check(&small);
            let walk: Vec<i64> = small.iter().scan(0i64, |sum, value| {
                *sum = sum.wrapping_add(*value);
                Some(*sum)
            }).collect();
            check(&walk);
        }

        #[test]
        fn multiples_and_repeats_round_trip(
            entries in proptest::collection::vec(any::<i64>(), 1..40),
            picks in proptest::collection::vec(0usize..40, 0..300),
            (base, factor, shift) in (any::<i64>(), any::<i64>(), 0u32..64),
        ) {
            check(&Vec::from_iter(picks.iter().map(|at| entries[at % entries.len()])));
            let multiple = |at: &usize| base.wrapping_add((*at as i64).wrapping_mul(factor >> shift));
            check(&Vec::from_iter(picks.iter().map(multiple)));
        }

        #[test]
        fn mutated_bytes_never_panic(
            values in proptest::collection::vec(-1000i64..1000, 1..200),
            at: usize,
            byte: u8,
            cut: usize,
            count in 0usize..300,
            shape in 0usize..3,
        ) {
            let shaped = |value: &i64| [*value, value * 4096, (value % 7).pow(20) + value % 2][shape];
            let (values, mut out) = (Vec::from_iter(values.iter().map(shaped)), Vec::new());
            encode(&values, Format::Extended, &mut out);
            let at = at % out.len();
            out[at] = byte;
            let _ = decode(&out, values.len(), &mut Vec::new());
            out.truncate(cut % (out.len() + 1));
            let _ = decode(&out, count, &mut Vec::new());
        }

        #[test]
        fn any_bytes_never_panic(bytes: Vec<u8>, tag in 0u8..8, count in 0usize..1100) {
            let mut bytes = bytes;
            bytes.insert(0, tag);
            let mut out = Vec::new();
            let _ = decode(&bytes, count, &mut out);
            prop_assert!(out.len() <= count);
        }
    }
}
