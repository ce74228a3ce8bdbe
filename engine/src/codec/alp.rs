//! Encodes decimal floats as integers, based on ALP (Afroozeh, Kuffo, Boncz: "ALP: Adaptive Lossless
//! floating-Point Compression", 2023). Most stored floats are decimals, that is, an integer divided by a
//! power of ten.
//!
//! The encoder computes `digits = round(v · 10^places)` and the decoder `digits / 10^places`. A value that
//! does not round-trip exactly is stored separately as an exception. The paper decodes by multiplying with an
//! inverse power, which needs a second exponent to get the rounding right. This implementation divides
//! instead. Division is correctly rounded, so every decimal of up to 15 digits round-trips, and memory
//! latency hides the cost of dividing. The number of decimal places is chosen from a sample.
//!
//! Many devices compute in 32 bits, and their 21.3 arrives as 21.299999237060547. For such a column, the
//! decoder also rounds each quotient to a float32.
//!
//! ALP-RD ("real doubles") handles values that are not decimals. The top 16 or fewer bits of nearby values
//! usually follow a few patterns, so these left bits are dictionary-encoded. The remaining right bits are
//! bit-packed.

use std::mem::ManuallyDrop;

use tidemark_model::dispatch;

use super::bitpack::{pack, packed_len, unpack_with};
use super::choice::sample;
use super::lanes::{Lanes, SHIFT_ORDER, Simd, Transform};
use super::varint::{put_varint, take_byte, take_bytes, take_count};
use super::{DecodeError, Format, Prefix, SmallBuf, integer};

const POWERS: [f64; 16] =
    [1e0, 1e1, 1e2, 1e3, 1e4, 1e5, 1e6, 1e7, 1e8, 1e9, 1e10, 1e11, 1e12, 1e13, 1e14, 1e15];
/// Adding this to a float below 2^51 leaves the nearest integer in the low mantissa bits. Subtracting it
/// reverses the conversion.
const ROUNDING_BIAS: f64 = (1u64 << 52) as f64 + (1u64 << 51) as f64;
/// Number of values sampled to choose the decimal places.
const SAMPLE_SIZE: usize = 32;
/// Number of values sampled to choose the ALP-RD parameters.
const RD_SAMPLE_SIZE: usize = 128;
/// Size of an exception in bits: the value and its position.
const EXCEPTION_BITS: u64 = 64 + 16;
/// Maximum number of left bits, so that a pattern fits in a `u16`.
const LEFT_BITS_MAX: u32 = 16;
/// Maximum number of entries in the dictionary of left bits.
const PATTERNS_MAX: usize = 8;

/// The number of decimal places of a column.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DecimalPlaces(u8);

/// The type to which a decimal was rounded before it was stored as an `f64`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Precision {
    Double,
    Single,
}

impl Precision {
    #[inline(always)]
    fn round(self, value: f64) -> f64 {
        if self == Self::Single { f64::from(value as f32) } else { value }
    }
}

impl DecimalPlaces {
    /// Returns all numbers of places, in ascending order.
    pub(crate) fn all() -> impl Iterator<Item = Self> {
        (0..POWERS.len() as u8).map(Self)
    }

    /// Returns the on-disk representation.
    pub(crate) fn to_byte(self) -> u8 {
        self.0
    }

    pub(crate) fn from_byte(byte: u8) -> Option<Self> {
        ((byte as usize) < POWERS.len()).then_some(Self(byte))
    }

    #[inline]
    fn power(self) -> f64 {
        POWERS[self.0 as usize & 15]
    }

    /// Returns the value scaled to an integer, or `None` if it would not round-trip exactly.
    #[inline]
    pub(crate) fn digits(self, value: f64) -> Option<i64> {
        let digits = to_digits(value, self.power());
        is_exact(digits, value, self.power(), Precision::Double).then_some(digits)
    }

    #[inline]
    pub(crate) fn value(self, digits: i64) -> f64 {
        from_digits(digits, self.power())
    }
}

/// Scales and rounds using only addition and multiplication, so that loops vectorize. Out-of-range values
/// produce digits that do not round-trip.
#[inline]
fn to_digits(value: f64, power: f64) -> i64 {
    (value * power + ROUNDING_BIAS).to_bits().wrapping_sub(ROUNDING_BIAS.to_bits()) as i64
}

#[inline]
fn from_digits(digits: i64, power: f64) -> f64 {
    (f64::from_bits((digits as u64).wrapping_add(ROUNDING_BIAS.to_bits())) - ROUNDING_BIAS) / power
}

/// Applies [`from_digits`] to four values at once.
struct FromDigits<S> {
    cpu: S,
    power: f64,
}

impl<S: Simd> Transform<S::Lanes> for FromDigits<S> {
    #[inline(always)]
    fn apply(&mut self, digits: S::Lanes) -> S::Lanes {
        let biased = digits.add(self.cpu.all(ROUNDING_BIAS.to_bits() as i64));
        biased.subtract_float(ROUNDING_BIAS).divide_by_power(self.power)
    }
}

/// Returns whether `digits` decodes to exactly `value`. The range check rejects infinities and NaN, which
/// would round-trip but increase the bit width at which all other values are packed.
#[inline]
fn is_exact(digits: i64, value: f64, power: f64, precision: Precision) -> bool {
    const HALF: i64 = 1 << 51;
    let decoded = precision.round(from_digits(digits, power));
    (decoded.to_bits() == value.to_bits()) & (digits.wrapping_add(HALF) as u64 >> 52 == 0)
}

/// Returns the decimal places and precision with the smallest estimated size on a sample, or `None` if ALP
/// would not save space.
pub(super) fn choose_decimals(values: &[f64], format: Format) -> Option<(DecimalPlaces, Precision)> {
    let sample: SmallBuf<f64> = sample(values, SAMPLE_SIZE).collect();
    let narrow = sample.iter().filter(|value| Precision::Single.round(**value) == **value).count();
    let precisions = match format == Format::Extended && 2 * narrow > sample.len() {
        true => &[Precision::Double, Precision::Single][..],
        false => &[Precision::Double],
    };
    let (mut best, mut best_bits) = (None, sample.len() as u64 * 60);
    for places in DecimalPlaces::all() {
        for &precision in precisions {
            let (mut min, mut max, mut exceptions) = (i64::MAX, i64::MIN, 0);
            for &value in &sample {
                let digits = to_digits(value, places.power());
                match is_exact(digits, value, places.power(), precision) {
                    true => (min, max) = (min.min(digits), max.max(digits)),
                    false => exceptions += 1,
                }
            }
            let width = if min <= max { u64::from((max.wrapping_sub(min) as u64).bit_width()) } else { 0 };
            let bits = sample.len() as u64 * width + exceptions * EXCEPTION_BITS;
            if bits < best_bits {
                (best, best_bits) = (Some((places, precision)), bits);
            }
            if exceptions == 0 {
                return best;
            }
        }
    }
    best
}

/// Converts `values` into `digits` and returns the positions of the exceptions. At those positions `digits`
/// repeats a neighboring value, so that exceptions do not increase the packed bit width.
fn convert_to_digits(
    values: &[f64],
    power: f64,
    precision: Precision,
    digits: &mut SmallBuf<i64>,
) -> Vec<u16> {
    let exception_count: u64 = dispatch!(|| {
        digits.extend(values.iter().map(|&value| to_digits(value, power)));
        let pairs = digits.iter().zip(values);
        pairs.map(|(&digits, &value)| u64::from(!is_exact(digits, value, power, precision))).sum()
    });
    let mut exceptions = Vec::new();
    if exception_count > 0 {
        let first = digits.iter().zip(values).find(|&(&d, &v)| is_exact(d, v, power, precision));
        let mut fill = first.map_or(0, |(&d, _)| d);
        for (at, (slot, &value)) in digits.iter_mut().zip(values).enumerate() {
            if is_exact(*slot, value, power, precision) {
                fill = *slot;
            } else {
                exceptions.push(at as u16);
                *slot = fill;
            }
        }
    }
    exceptions
}

/// Appends an ALP column: `u8 places · varint exception count · positions (u16) · bits (u64) ·
/// integer-encoded digits`.
pub(super) fn encode(
    values: &[f64],
    places: DecimalPlaces,
    precision: Precision,
    format: Format,
    out: &mut Vec<u8>,
) {
    let mut digits = SmallBuf::new();
    let exceptions = convert_to_digits(values, places.power(), precision, &mut digits);
    out.push(places.to_byte());
    put_varint(out, exceptions.len() as u64);
    for position in &exceptions {
        out.extend_from_slice(&position.to_le_bytes());
    }
    for &position in &exceptions {
        out.extend_from_slice(&values[position as usize].to_bits().to_le_bytes());
    }
    integer::encode(&digits, format, out);
}

pub(super) fn decode(
    mut bytes: &[u8],
    precision: Precision,
    prefix: Prefix,
    out: &mut Vec<f64>,
) -> Result<(), DecodeError> {
    let count = prefix.count;
    let bytes = &mut bytes;
    let places =
        DecimalPlaces::from_byte(take_byte(bytes)?).ok_or(DecodeError("invalid ALP decimal places"))?;
    let exceptions = take_count(bytes, count)?;
    let positions = take_bytes(bytes, exceptions * 2)?;
    let bits = take_bytes(bytes, exceptions * 8)?;
    let start = out.len();
    let power = places.power();
    with_bits(out, |out| {
        dispatch!(|cpu| integer::decode_with(cpu, bytes, prefix, out, FromDigits { cpu, power }))
    })?;
    if precision == Precision::Single {
        out[start..].iter_mut().for_each(|slot| *slot = precision.round(*slot));
    }
    let (positions, bits) = (positions.as_chunks::<2>().0, bits.as_chunks::<8>().0);
    for (position, bits) in positions.iter().zip(bits) {
        let at = u16::from_le_bytes(*position) as usize;
        if (prefix.wanted..count).contains(&at) {
            continue;
        }
        *out[start..].get_mut(at).ok_or(DecodeError("exception position is out of range"))? =
            f64::from_bits(u64::from_le_bytes(*bits));
    }
    Ok(())
}

/// ALP-RD parameters: the number of right bits and the dictionary of left bits.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct RdParams {
    right_bits: u32,
    patterns: Vec<u16>,
}

/// Returns the best ALP-RD parameters for a sample and their estimated bits per value.
pub(crate) fn choose_rd_params(values: &[f64]) -> (RdParams, u64) {
    let left_bits = |value: f64| (value.to_bits() >> (64 - LEFT_BITS_MAX)) as u16;
    let mut sample: Vec<u16> = sample(values, RD_SAMPLE_SIZE).map(left_bits).collect();
    // Sorting by the longest pattern also sorts by every shorter one.
    sample.sort_unstable();
    let longest: Vec<(usize, u16)> = sample.chunk_by(|a, b| a == b).map(|run| (run.len(), run[0])).collect();
    let mut counts: Vec<(usize, u16)> = Vec::with_capacity(longest.len());
    let mut best = (RdParams { right_bits: 64 - LEFT_BITS_MAX, patterns: vec![0] }, u64::MAX);
    for left in (1..=LEFT_BITS_MAX).rev() {
        let right = 64 - left;
        let shift = LEFT_BITS_MAX - left;
        let runs = longest.chunk_by(|a, b| a.1 >> shift == b.1 >> shift);
        counts.clear();
        counts.extend(runs.map(|run| (run.iter().map(|(count, _)| count).sum(), run[0].1 >> shift)));
        counts.sort_unstable_by(|a, b| b.cmp(a));
        counts.truncate(PATTERNS_MAX);
        let covered: usize = counts.iter().map(|(count, _)| count).sum();
        let exceptions = (sample.len() - covered) as u64;
        let id_width = u64::from((counts.len().saturating_sub(1) as u64).bit_width());
        let bits = sample.len() as u64 * (u64::from(right) + id_width) + exceptions * 32;
        // On a tie, shorter patterns also cover more of the values outside the sample.
        if bits <= best.1 {
            let patterns = counts.iter().map(|&(_, pattern)| pattern).collect();
            best = (RdParams { right_bits: right, patterns }, bits);
        } else if exceptions == 0 {
            break;
        }
    }
    (best.0, best.1 / (sample.len() as u64).max(1))
}

/// Appends an ALP-RD column: `u8 right bits · u8 pattern count · patterns (u16) · varint exception count ·
/// positions (u16) · left bits (u16) · packed ids · packed right bits`.
pub(crate) fn encode_rd(values: &[f64], params: &RdParams, out: &mut Vec<u8>) {
    let mask = (1u64 << params.right_bits) - 1;
    let (ids, exceptions) = dispatch!(|| look_up_patterns(values, params));
    out.push(params.right_bits as u8);
    out.push(params.patterns.len() as u8);
    for pattern in &params.patterns {
        out.extend_from_slice(&pattern.to_le_bytes());
    }
    put_varint(out, exceptions.len() as u64);
    for (position, _) in &exceptions {
        out.extend_from_slice(&position.to_le_bytes());
    }
    for (_, left) in &exceptions {
        out.extend_from_slice(&left.to_le_bytes());
    }
    pack(&ids, (params.patterns.len() as u64 - 1).bit_width(), out);
    let rights: Vec<u64> = values.iter().map(|value| value.to_bits() & mask).collect();
    pack(&rights, params.right_bits, out);
}

/// Returns the dictionary id of each value, and the position and left bits of each exception. Exceptions get
/// id 0.
#[inline(always)]
fn look_up_patterns(values: &[f64], params: &RdParams) -> (Vec<u64>, Vec<(u16, u16)>) {
    const NOT_FOUND: u8 = PATTERNS_MAX as u8;
    let lefts: Vec<u16> = values.iter().map(|value| (value.to_bits() >> params.right_bits) as u16).collect();
    // One pass per pattern vectorizes, whereas a search per value ends at an unpredictable branch.
    let mut ids = vec![NOT_FOUND; values.len()];
    for (id, &pattern) in (0..).zip(&params.patterns) {
        for (slot, &left) in ids.iter_mut().zip(&lefts) {
            *slot = (*slot).min(if left == pattern { id } else { NOT_FOUND });
        }
    }
    let exceptions = memchr::memchr_iter(NOT_FOUND, &ids).map(|at| (at as u16, lefts[at])).collect();
    (ids.iter().map(|&id| u64::from(id % NOT_FOUND)).collect(), exceptions)
}

pub(crate) fn decode_rd(mut bytes: &[u8], prefix: Prefix, out: &mut Vec<f64>) -> Result<(), DecodeError> {
    let count = prefix.count;
    let bytes = &mut bytes;
    let right = u32::from(take_byte(bytes)?);
    let patterns = usize::from(take_byte(bytes)?);
    if !(64 - LEFT_BITS_MAX..64).contains(&right) || !(1..=PATTERNS_MAX).contains(&patterns) {
        return Err(DecodeError("invalid ALP-RD header"));
    }
    // There are at least 48 right bits, so the left bits are always in the upper 32 bits of the float.
    let mut lefts = [0u32; PATTERNS_MAX];
    for (slot, pattern) in lefts.iter_mut().zip(take_bytes(bytes, patterns * 2)?.as_chunks::<2>().0) {
        *slot = (u64::from(u16::from_le_bytes(*pattern)) << right >> 32) as u32;
    }
    let exceptions = take_count(bytes, count)?;
    let positions = take_bytes(bytes, exceptions * 2)?;
    let exception_lefts = take_bytes(bytes, exceptions * 2)?;
    let id_width = (patterns as u64 - 1).bit_width();
    // An id may be narrower than the three bits that a table lookup reads, so the lookup also sees bits of
    // the next id. Repeat the table so that the extra bits have no effect.
    for at in 1 << id_width..PATTERNS_MAX {
        lefts[at] = lefts[at - (1 << id_width)];
    }
    let shifts = SHIFT_ORDER.map(|at| at as u32 * id_width);
    // Eight ids take `id_width` bytes. Reading four bytes is in bounds because the right bits follow the ids.
    let ids = *bytes;
    take_bytes(bytes, packed_len(count, id_width))?;
    let start = out.len();
    with_bits(out, |out| {
        dispatch!(|cpu| {
            let mut at = 0u32;
            unpack_with(
                cpu,
                bytes,
                right,
                prefix,
                out,
                #[inline(always)]
                move |rights| {
                    let Some(packed_ids) = ids.get(at as usize..at as usize + 4) else { return rights };
                    at += id_width;
                    let packed_ids = packed_ids.try_into().expect("BUG: slice is not 4 bytes long");
                    Lanes::with_upper(rights, u32::from_le_bytes(packed_ids), &shifts, &lefts)
                },
            )
        })
    })?;
    for (position, left) in positions.as_chunks::<2>().0.iter().zip(exception_lefts.as_chunks::<2>().0) {
        let at = u16::from_le_bytes(*position) as usize;
        if (prefix.wanted..count).contains(&at) {
            continue;
        }
        let slot = out[start..].get_mut(at).ok_or(DecodeError("exception position is out of range"))?;
        let right_bits = slot.to_bits() & ((1 << right) - 1);
        *slot = f64::from_bits(u64::from(u16::from_le_bytes(*left)) << right | right_bits);
    }
    Ok(())
}

/// Passes `floats` to `work` as a vector of raw bits, so that values can be unpacked without a copy.
pub(super) fn with_bits<R>(floats: &mut Vec<f64>, work: impl FnOnce(&mut Vec<i64>) -> R) -> R {
    let mut owned = ManuallyDrop::new(std::mem::take(floats));
    // SAFETY: the raw parts come from a vector that is never dropped. `i64` has the size and alignment of
    // `f64`, and every bit pattern is a valid `i64`.
    let mut bits = unsafe { Vec::from_raw_parts(owned.as_mut_ptr().cast(), owned.len(), owned.capacity()) };
    let result = work(&mut bits);
    let mut owned = ManuallyDrop::new(bits);
    // SAFETY: the raw parts come from a vector that is never dropped, and every bit pattern is a valid `f64`.
    *floats = unsafe { Vec::from_raw_parts(owned.as_mut_ptr().cast(), owned.len(), owned.capacity()) };
    result
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn check(digits: i64, power: f64) -> Result<(), TestCaseError> {
        let divided = (digits as f64 / power).to_bits();
        prop_assert_eq!(from_digits(digits, power).to_bits(), divided, "{} / {}", digits, power);
        let lanes = dispatch!(|cpu| FromDigits { cpu, power }.apply(cpu.all(digits)).to_array());
        prop_assert_eq!(lanes, [divided as i64; 4], "{} / {}, four at once", digits, power);
        Ok(())
    }

    #[test]
    fn extreme_digits_are_divided_exactly() {
        for power in POWERS {
            for offset in 0..2_000 {
                for digits in [offset, (1 << 51) - 1 - offset, (1 << 50) + offset, power as i64 + offset] {
                    check(digits, power).expect("result differs from division");
                    check(-digits, power).expect("result differs from division");
                }
            }
        }
    }

    #[test]
    fn with_bits_appends_to_existing_floats() {
        let mut floats = Vec::with_capacity(1);
        floats.push(1.5);
        with_bits(&mut floats, |bits| {
            assert_eq!(bits, &[1.5f64.to_bits() as i64]);
            bits.extend([2.5f64.to_bits() as i64; 9]);
        });
        assert_eq!((floats.len(), floats[0], floats[9]), (10, 1.5, 2.5));
    }

    proptest! {
        #[test]
        fn from_digits_matches_division(
            digits in -(1i64 << 51)..1 << 51,
            shift in 0u32..51,
            exponent in 0usize..16,
        ) {
            check(digits >> shift, POWERS[exponent])?;
        }

        /// Rounding errors show up first for quotients near the midpoint between two floats.
        #[test]
        fn quotients_near_a_midpoint_match_division(
            digits in 1i64..1 << 51,
            exponent in 0usize..16,
        ) {
            let power = POWERS[exponent];
            let quotient = digits as f64 / power;
            let next = f64::from_bits(quotient.to_bits() + 1);
            let middle = (quotient * power + next * power) / 2.0;
            for near in -3..=3 {
                check((middle as i64 + near).clamp(0, (1 << 51) - 1), power)?;
            }
        }
    }
}
