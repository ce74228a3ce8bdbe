//! Aggregation kernels over dense typed slices. Block statistics and scans share them so that both produce
//! bit-identical results.
//!
//! These rules are visible in query results:
//! * Floats are summed from first to last, starting from `-0.0` (the additive identity). For a single series
//!   this matches InfluxDB bit for bit.
//! * With [`VECTORIZED_SUM_MIN`] or more values, floats are instead distributed round-robin over [`LANES`]
//!   partial sums. This is many times faster and more accurate, but the last digits can differ from
//!   InfluxDB's.
//! * A block's stored sum is this kernel applied to the block's present values.
//! * Integer sums are exact. A block stores the lowest 64 bits.
//! * Minimum and maximum select the first of several equal values, and prefer any number to NaN.
//!
//! `present` is the bitmap of rows that have a value, or `None` if every row has one (the input is *dense*).
//! The slice elements of rows without a value are ignored.

use std::ops::Range;

use tidemark_model::cpu::InstructionSet;
use tidemark_model::dispatch;

use super::column::Bitmap;

/// Values per iteration of the vectorized kernels. Four AVX2 registers of 64-bit values are enough to hide
/// instruction latency.
const LANES: usize = 16;

/// Counts the present rows within `rows`.
pub(crate) fn count_present(present: Option<&Bitmap>, rows: Range<usize>) -> usize {
    match present {
        None => rows.len(),
        Some(bits) => masked_words(bits, rows).map(|(_, word)| word.count_ones() as usize).sum(),
    }
}

/// Returns the first present row within `rows`.
pub(crate) fn first_present(present: Option<&Bitmap>, rows: Range<usize>) -> Option<usize> {
    match present {
        None => (!rows.is_empty()).then_some(rows.start),
        Some(bits) => masked_words(bits, rows)
            .find(|(_, word)| *word != 0)
            .map(|(base, word)| base + word.trailing_zeros() as usize),
    }
}

/// Returns the last present row within `rows`.
pub(crate) fn last_present(present: Option<&Bitmap>, rows: Range<usize>) -> Option<usize> {
    match present {
        None => rows.end.checked_sub(1).filter(|_| !rows.is_empty()),
        Some(bits) => masked_words(bits, rows)
            .rev()
            .find(|(_, word)| *word != 0)
            .map(|(base, word)| base + 63 - word.leading_zeros() as usize),
    }
}

/// Calls `visit` with every present row within `rows`, in ascending order.
#[inline]
pub(crate) fn for_each_present(present: Option<&Bitmap>, rows: Range<usize>, mut visit: impl FnMut(usize)) {
    match present {
        None => rows.for_each(visit),
        Some(bits) => {
            for (base, mut word) in masked_words(bits, rows) {
                while word != 0 {
                    visit(base + word.trailing_zeros() as usize);
                    word &= word - 1;
                }
            }
        }
    }
}

/// Iterates over the bitmap words that overlap `rows`. Yields each word's first row and the word masked to
/// `rows`.
fn masked_words(bits: &Bitmap, rows: Range<usize>) -> impl DoubleEndedIterator<Item = (usize, u64)> + '_ {
    let words = if rows.is_empty() { 0..0 } else { rows.start / 64..rows.end.div_ceil(64) };
    words.map(move |at| {
        let base = at * 64;
        let mut word = bits.words[at];
        if base < rows.start {
            word &= !0 << (rows.start - base);
        }
        if base + 64 > rows.end {
            word &= !0 >> (base + 64 - rows.end);
        }
        (base, word)
    })
}

/// Minimum number of floats for which the sum is vectorized.
const VECTORIZED_SUM_MIN: usize = 512;

/// Sums the present values within `rows`, in the order given in the module docs. Returns `None` if there are
/// none.
pub fn sum_floats(values: &[f64], present: Option<&Bitmap>, rows: Range<usize>) -> Option<f64> {
    let count = count_present(present, rows.clone());
    match present {
        _ if count == 0 => None,
        None if count < VECTORIZED_SUM_MIN => Some(values[rows].iter().fold(-0.0, |sum, value| sum + value)),
        None => dispatch!(|| {
            let mut sums = [-0.0; LANES];
            let (chunks, rest) = values[rows].as_chunks::<LANES>();
            for chunk in chunks {
                for lane in 0..LANES {
                    sums[lane] += chunk[lane];
                }
            }
            sums.iter_mut().zip(rest).for_each(|(sum, value)| *sum += value);
            Some(sum_of_lanes(sums))
        }),
        Some(_) if count < VECTORIZED_SUM_MIN => {
            let mut sum = -0.0;
            for_each_present(present, rows, |at| sum += values[at]);
            Some(sum)
        }
        Some(_) => {
            let (mut sums, mut lane) = ([-0.0; LANES], 0);
            for_each_present(present, rows, |at| {
                sums[lane] += values[at];
                lane = (lane + 1) % LANES;
            });
            Some(sum_of_lanes(sums))
        }
    }
}

/// Reduces the partial sums by repeatedly adding the upper half to the lower half.
fn sum_of_lanes(mut sums: [f64; LANES]) -> f64 {
    let mut half = LANES / 2;
    while half > 0 {
        for lane in 0..half {
            sums[lane] += sums[lane + half];
        }
        half /= 2;
    }
    sums[0]
}

/// Number of ranges that [`sum_float_ranges`] sums at once.
pub const INTERLEAVED_RANGES: usize = 4;

/// Computes [`sum_floats`] for several ranges without absent values. An empty range sums to `-0.0`.
pub fn sum_float_ranges(
    values: &[f64],
    rows: &[Range<usize>; INTERLEAVED_RANGES],
) -> [f64; INTERLEAVED_RANGES] {
    if rows.iter().any(|rows| rows.len() >= VECTORIZED_SUM_MIN) {
        return rows.clone().map(|rows| sum_floats(values, None, rows).unwrap_or(-0.0));
    }
    sum_interleaved(values, rows)
}

/// Sums each range from left to right. Additions within a range depend on each other, so the ranges are
/// interleaved to keep the CPU busy.
fn sum_interleaved(values: &[f64], rows: &[Range<usize>; INTERLEAVED_RANGES]) -> [f64; INTERLEAVED_RANGES] {
    let mut rest = rows.clone().map(|rows| &values[rows]);
    let mut sums = [-0.0; INTERLEAVED_RANGES];
    loop {
        let mut active = [0; INTERLEAVED_RANGES];
        let mut count = 0;
        for at in (0..INTERLEAVED_RANGES).filter(|at| !rest[*at].is_empty()) {
            active[count] = at;
            count += 1;
        }
        match active {
            _ if count == 0 => return sums,
            [a, ..] if count == 1 => add_in_lockstep([a], &mut rest, &mut sums),
            [a, b, ..] if count == 2 => add_in_lockstep([a, b], &mut rest, &mut sums),
            [a, b, c, _] if count == 3 => add_in_lockstep([a, b, c], &mut rest, &mut sums),
            all => add_in_lockstep(all, &mut rest, &mut sums),
        }
    }
}

/// Adds values from the ranges listed in `range_indices` to their `sums`, one value per range at a time,
/// until the shortest range is exhausted.
#[inline]
#[expect(clippy::needless_range_loop, reason = "the index is shared by all slices")]
fn add_in_lockstep<const N: usize>(
    range_indices: [usize; N],
    rest: &mut [&[f64]; INTERLEAVED_RANGES],
    sums: &mut [f64; INTERLEAVED_RANGES],
) {
    let shortest = range_indices.iter().map(|lane| rest[*lane].len()).min().unwrap_or(0);
    let slices = range_indices.map(|lane| &rest[lane][..shortest]);
    let mut partial_sums = range_indices.map(|lane| sums[lane]);
    for at in 0..shortest {
        for lane in 0..N {
            partial_sums[lane] += slices[lane][at];
        }
    }
    for (lane, sum) in range_indices.into_iter().zip(partial_sums) {
        sums[lane] = sum;
        rest[lane] = &rest[lane][shortest..];
    }
}

/// Returns the exact sum of the present values within `rows`, or `None` if there are none. There must be
/// fewer than 2^31 rows.
pub fn sum_integers<T: Copy + Into<i128> + TryFrom<i8>>(
    values: &[T],
    present: Option<&Bitmap>,
    rows: Range<usize>,
) -> Option<i128> {
    let count = count_present(present, rows.clone());
    if count == 0 {
        return None;
    }
    // Unlike one sum of 128 bits, these two vectorize. AVX2 can shift only unsigned values of 64 bits, so
    // signed ones get a bias.
    let bias = || u64::from(T::try_from(-1).is_ok()) << 63;
    let add = |(wrapped, upper_halves): (u64, u64), value: &T| {
        let value = (*value).into() as u64 ^ bias();
        (wrapped.wrapping_add(value), upper_halves.wrapping_add(value >> 32))
    };
    let mut sums = (0, 0);
    match present {
        None => sums = dispatch!(|| values[rows].iter().fold(sums, add)),
        Some(_) => for_each_present(present, rows, |at| sums = add(sums, &values[at])),
    }
    Some(restore_sum(sums.0, i128::from(sums.1) << 32) - count as i128 * i128::from(bias()))
}

/// Returns a sum, given its lowest 64 bits and a lower bound that is less than 2^64 below it.
#[inline]
pub(crate) fn restore_sum(wrapped: u64, lower_bound: i128) -> i128 {
    lower_bound + i128::from(wrapped.wrapping_sub(lower_bound as u64))
}

/// Returns `sum as f64`, but avoids that library call if the sum fits in 64 bits.
#[inline]
pub fn sum_to_float(sum: i128) -> f64 {
    #[cold]
    #[inline(never)]
    fn convert_wide(sum: i128) -> f64 {
        sum as f64
    }
    i64::try_from(sum).map_or_else(|_| convert_wide(sum), |sum| sum as f64)
}

/// A value type that the minimum and maximum kernels support.
pub trait Scalar: Copy + PartialOrd {
    /// Whether the type is totally ordered. The compiler vectorizes a plain loop over such types, whereas
    /// floats need explicit lanes.
    const IS_TOTALLY_ORDERED: bool;

    /// Returns the best value without comparing integers, if the type and the values allow it.
    #[inline(always)]
    fn best_as_floats(_slice: &[Self], _better: &impl Fn(Self, Self) -> bool) -> Option<Self> {
        None
    }
}

impl Scalar for f64 {
    const IS_TOTALLY_ORDERED: bool = false;
}

impl Scalar for i64 {
    const IS_TOTALLY_ORDERED: bool = true;

    #[inline(always)]
    fn best_as_floats(slice: &[i64], better: &impl Fn(i64, i64) -> bool) -> Option<i64> {
        if better(1, 0) { best_as_floats(slice, |a, b| a > b) } else { best_as_floats(slice, |a, b| a < b) }
    }
}

impl Scalar for u64 {
    const IS_TOTALLY_ORDERED: bool = true;
}

impl Scalar for bool {
    const IS_TOTALLY_ORDERED: bool = true;
}

/// Returns the first row with the minimum present value within `rows`.
#[inline]
pub fn argmin<T: Scalar>(values: &[T], present: Option<&Bitmap>, rows: Range<usize>) -> Option<usize> {
    best_row(values, present, rows, |a, b| a < b)
}

/// Returns the first row with the maximum present value within `rows`.
#[inline]
pub fn argmax<T: Scalar>(values: &[T], present: Option<&Bitmap>, rows: Range<usize>) -> Option<usize> {
    best_row(values, present, rows, |a, b| a > b)
}

/// Returns the first row with the best value according to `better`. Dense input takes two vectorized passes:
/// one finds the value and the other its position.
#[inline]
fn best_row<T: Scalar>(
    values: &[T],
    present: Option<&Bitmap>,
    rows: Range<usize>,
    better: impl Fn(T, T) -> bool,
) -> Option<usize> {
    if present.is_some() {
        let mut best: Option<usize> = None;
        for_each_present(present, rows, |at| match best {
            Some(current) if !replaces(values[at], values[current], &better) => {}
            _ => best = Some(at),
        });
        return best;
    }
    let slice = &values[rows.clone()];
    let best = dispatch!(|cpu| best_value(cpu, slice, &better))?;
    if let Some(at) = dispatch!(|| position_of(slice, best)) {
        return Some(rows.start + at);
    }
    // The first value is NaN, so no comparison succeeded. Search again, preferring any number to NaN.
    let mut current = 0;
    for at in 1..slice.len() {
        if replaces(slice[at], slice[current], &better) {
            current = at;
        }
    }
    Some(rows.start + current)
}

/// Returns the best value according to `better`. If the first value is NaN, returns NaN.
#[inline(always)]
fn best_value<C: InstructionSet, T: Scalar>(
    _cpu: C,
    slice: &[T],
    better: &impl Fn(T, T) -> bool,
) -> Option<T> {
    let mut best = *slice.first()?;
    // With SSE2, the plain loop emulates the comparison, and takes three times as long as explicit lanes.
    if T::IS_TOTALLY_ORDERED && (C::COMPARES_WIDE_INTEGERS || slice.len() < LANES) {
        return Some(slice.iter().fold(best, |best, value| if better(*value, best) { *value } else { best }));
    }
    if let Some(best) = T::best_as_floats(slice, better) {
        return Some(best);
    }
    let (chunks, tail) = slice.as_chunks::<LANES>();
    let mut lanes = [best; LANES];
    for chunk in chunks {
        for at in 0..LANES {
            lanes[at] = if better(chunk[at], lanes[at]) { chunk[at] } else { lanes[at] };
        }
    }
    for value in lanes.iter().chain(tail) {
        best = if better(*value, best) { *value } else { best };
    }
    Some(best)
}

/// Returns the best integer using float comparisons, which SSE2 has. Bit patterns below 2^62 have the same
/// order as integers and as floats. Returns `None` if the slice is short or a value is outside ±2^61.
#[inline(always)]
fn best_as_floats(slice: &[i64], better: impl Fn(f64, f64) -> bool) -> Option<i64> {
    const BIAS: i64 = 1 << 61;
    const WIDTH: usize = 8;
    let biased = |value: i64| value.wrapping_add(BIAS) as u64;
    let pick = |a, b| if better(a, b) { a } else { b };
    // Starting from the last values covers the incomplete chunk at the end.
    let mut bits = slice.last_chunk::<WIDTH>()?.map(biased);
    let mut lanes = bits.map(f64::from_bits);
    for chunk in slice.as_chunks::<WIDTH>().0 {
        for at in 0..WIDTH {
            bits[at] |= biased(chunk[at]);
            lanes[at] = pick(lanes[at], f64::from_bits(biased(chunk[at])));
        }
    }
    let best = lanes.into_iter().reduce(pick)?.to_bits() as i64;
    (bits.into_iter().fold(0, |all, bits| all | bits) >> 62 == 0).then(|| best - BIAS)
}

/// Returns the first position of `target`, testing a whole chunk at a time.
#[inline(always)]
fn position_of<T: Copy + PartialEq>(slice: &[T], target: T) -> Option<usize> {
    let (chunks, tail) = slice.as_chunks::<LANES>();
    let contains_target =
        |chunk: &[T; LANES]| chunk.iter().fold(false, |found, value| found | (*value == target));
    let before = chunks.iter().position(contains_target).unwrap_or(chunks.len()) * LANES;
    let candidates = if before < slice.len() - tail.len() { &slice[before..before + LANES] } else { tail };
    Some(before + candidates.iter().position(|value| *value == target)?)
}

/// Returns the maximum of a dense slice if `is_max` is set, otherwise the minimum. Returns `None` if the
/// slice is empty or starts with NaN.
#[inline]
pub(crate) fn extreme_value<T: Scalar>(slice: &[T], is_max: bool) -> Option<T> {
    let best = dispatch!(|cpu| {
        if is_max { best_value(cpu, slice, &|a, b| a > b) } else { best_value(cpu, slice, &|a, b| a < b) }
    });
    best.filter(|best| best.partial_cmp(best).is_some())
}

/// Returns whether `new` is better than `current`, or is a number while `current` is NaN.
#[inline]
#[expect(clippy::eq_op, reason = "only a NaN differs from itself")]
fn replaces<T: Scalar>(new: T, current: T, better: &impl Fn(T, T) -> bool) -> bool {
    better(new, current) || (current != current && new == new)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn float_sum_is_left_to_right_and_keeps_negative_zero() {
        let values = [0.1, 0.2, 0.3, 1e16, -1e16];
        let mut expected = 0.1;
        for value in &values[1..] {
            expected += value;
        }
        assert_eq!(sum_floats(&values, None, 0..5), Some(expected));
        assert!(sum_floats(&[-0.0], None, 0..1).expect("sum of one value is missing").is_sign_negative());
        assert_eq!(sum_floats(&values, None, 2..2), None);
        assert_eq!(sum_floats(&values, Some(&Bitmap::filled(5, false)), 0..5), None);
    }

    /// Reference implementation of the summation order in the module docs.
    fn reference_sum(values: &[f64]) -> Option<f64> {
        let sequential_sum = |values: &[f64]| values.iter().fold(-0.0, |sum, value| sum + value);
        let lane = |lane: usize| values.iter().skip(lane).step_by(16).fold(-0.0, |sum, value| sum + value);
        let sum_four_lanes = |from: usize| (lane(from) + lane(from + 8)) + (lane(from + 4) + lane(from + 12));
        match values.len() {
            0 => None,
            1..VECTORIZED_SUM_MIN => Some(sequential_sum(values)),
            _ => Some((sum_four_lanes(0) + sum_four_lanes(2)) + (sum_four_lanes(1) + sum_four_lanes(3))),
        }
    }

    #[test]
    fn integer_sums_are_exact() {
        assert_eq!(sum_integers(&[i64::MAX, 1], None, 0..2), Some(1 << 63));
        assert_eq!(sum_integers(&[i64::MIN, -1, i64::MIN], None, 0..3), Some(-(1 << 64) - 1));
        assert_eq!(sum_integers(&[u64::MAX, 2], None, 0..2), Some((1 << 64) + 1));
    }

    #[test]
    fn min_and_max_prefer_numbers_to_nan() {
        assert_eq!(argmin(&[f64::NAN, 3.0, 2.0, 2.0], None, 0..4), Some(2));
        assert_eq!(argmax(&[f64::NAN, 3.0, f64::NAN], Some(&Bitmap::filled(3, true)), 0..3), Some(1));
        assert_eq!(argmin(&[f64::NAN], None, 0..1), Some(0));
        assert_eq!(extreme_value(&[f64::NAN, 3.0], true), None, "a leading NaN needs the slow path");
        assert_eq!(extreme_value(&[2.0, f64::NAN, 3.0], true), Some(3.0));
        assert_eq!(extreme_value(&[4i64, 1, 9, 1], false), Some(1));
        assert_eq!(extreme_value::<i64>(&[], true), None);
    }

    proptest! {
        #[test]
        fn baseline_finds_extreme_integers_of_any_size(
            values in prop::collection::vec(any::<i64>(), 0..70),
            shift in prop::sample::select(&[0, 1, 2, 3, 60][..]),
            offset in prop::sample::select(&[0, 8 - (1 << 61), -1 << 61, 1 << 61][..]),
        ) {
            let values: Vec<i64> = values.iter().map(|value| (value >> shift).wrapping_add(offset)).collect();
            let cpu = tidemark_model::cpu::Baseline;
            prop_assert_eq!(best_value(cpu, &values, &|a, b| a > b), values.iter().copied().max());
            prop_assert_eq!(best_value(cpu, &values, &|a, b| a < b), values.iter().copied().min());
        }

        #[test]
        fn kernels_match_scalar_loops(
            rows in prop::collection::vec((-4i64..4, any::<bool>()), 0..1_200),
            dense: bool,
            bounds in (0usize..600, 0usize..1_200),
        ) {
            let values: Vec<i64> = rows.iter().map(|row| row.0).collect();
            let mut bits = Bitmap::default();
            rows.iter().for_each(|row| bits.push(row.1));
            let end = bounds.1.min(rows.len());
            let range = bounds.0.min(end)..end;
            let present = (!dense).then_some(&bits);
            let present_rows: Vec<usize> = range.clone().filter(|at| dense || rows[*at].1).collect();
            prop_assert_eq!(count_present(present, range.clone()), present_rows.len());
            prop_assert_eq!(first_present(present, range.clone()), present_rows.first().copied());
            prop_assert_eq!(last_present(present, range.clone()), present_rows.last().copied());
            let sum =
                (!present_rows.is_empty()).then(|| present_rows.iter().map(|at| values[*at]).sum::<i64>());
            prop_assert_eq!(sum_integers(&values, present, range.clone()), sum.map(i128::from));
            let min_at = present_rows.iter().copied().min_by_key(|at| (values[*at], *at));
            prop_assert_eq!(argmin(&values, present, range.clone()), min_at);
            let max_at = present_rows.iter().copied().max_by_key(|at| (values[*at], usize::MAX - *at));
            prop_assert_eq!(argmax(&values, present, range.clone()), max_at);
            let floats: Vec<f64> = values.iter().map(|value| *value as f64 / 3.0).collect();
            prop_assert_eq!(argmin(&floats, present, range.clone()), min_at);
            let summed: Vec<f64> = present_rows.iter().map(|at| floats[*at]).collect();
            let sum = sum_floats(&floats, present, range).map(f64::to_bits);
            prop_assert_eq!(sum, reference_sum(&summed).map(f64::to_bits));
        }

        #[test]
        fn interleaved_sums_match_individual_sums_exactly(
            values in prop::collection::vec(-1e9f64..1e9, 1..1_200),
            bounds: [(prop::sample::Index, prop::sample::Index); INTERLEAVED_RANGES],
        ) {
            let rows = bounds.map(|(a, b)| {
                let (a, b) = (a.index(values.len() + 1), b.index(values.len() + 1));
                a.min(b)..a.max(b)
            });
            let sums = sum_float_ranges(&values, &rows);
            for (sum, rows) in sums.into_iter().zip(rows) {
                prop_assert_eq!(sum.to_bits(), sum_floats(&values, None, rows).unwrap_or(-0.0).to_bits());
            }
        }
    }
}
