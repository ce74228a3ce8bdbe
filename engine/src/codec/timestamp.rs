//! Encoding of a block's strictly increasing timestamps. The first and last timestamps are stored in the
//! block's index entry.
//!
//! ```text
//! (empty)       regular: timestamps are evenly spaced
//! 1 runs        scaled unit · varint run count · per run: varint (delta / unit) · varint length
//! 2 differences scaled unit · integer-encoded (delta / unit), count - 1 of them
//! 3 linear      scaled unit · varint slope · zigzag base · u8 width · packed (residual - base)
//! 4 grid        scaled unit · varint slope · zigzag base · patched zigzag (residual - base)  (format 3)
//! ```
//! The unit is the largest of 1 ns, 1 µs, 1 ms and 1 s that divides all deltas. `varint.rs` defines the
//! *scaled* and *zigzag* number formats.
//!
//! The linear encoding uses `timestamp = first + unit × (slope × row + residual)`. For jitter around a fixed
//! interval it needs one bit less per row than deltas, and it allows random access. The grid uses the same
//! formula with the usual interval as its slope, so only the rows that are off the schedule take space.

use std::ops::Range;

use tidemark_model::{TimeRange, dispatch};

use super::bitpack::{pack, unpack};
use super::choice::keep_shorter;
use super::delta::{PrefixSum, min_max};
use super::lanes::{Simd, map_in_place};
use super::varint::{
    expect_end, put_scaled, put_varint, put_zigzag, take_byte, take_scaled, take_varint, take_zigzag,
    unzigzag, zigzag,
};
use super::{DecodeError, Format, Prefix, SmallBuf, integer, patched};
use crate::data::keep_range;

const RUNS: u8 = 1;
const DIFFERENCES: u8 = 2;
const LINEAR: u8 = 3;
const GRID: u8 = 4;

/// Maximum number of deltas for the fast path, which chooses run-length encoding without trying the others if
/// the average run has at least three deltas.
const FAST_PATH_DELTAS_MAX: usize = 32;
/// Maximum number of runs. Beyond this, run-length encoding has no meaningful advantage.
const RUNS_MAX: usize = 64;

/// Appends the encoding of `times`, which must be strictly increasing.
pub fn encode(times: &[i64], format: Format, out: &mut Vec<u8>) {
    if times.len() < 2 {
        return;
    }
    let deltas: SmallBuf<u64> = times.windows(2).map(|pair| pair[1].wrapping_sub(pair[0]) as u64).collect();
    if deltas.iter().all(|&delta| delta == deltas[0]) {
        return;
    }
    let (unit, scaled) = scale(&deltas);

    // Fast path for a few evenly spaced rows with a gap. Small series are common, and runs are by far the
    // best encoding for them.
    if scaled.len() <= FAST_PATH_DELTAS_MAX && 3 * scaled.chunk_by(|a, b| a == b).count() <= scaled.len() {
        return encode_runs(unit, &scaled, out);
    }
    let start = out.len();
    encode_runs(unit, &scaled, out);
    keep_shorter(start, out, |out| encode_linear(unit, &scaled, out));
    keep_shorter(start, out, |out| {
        out.push(DIFFERENCES);
        put_scaled(out, unit);
        integer::encode(&scaled, format, out);
    });
    if format == Format::Extended {
        keep_shorter(start, out, |out| encode_grid(unit, &scaled, out));
    }
}

fn encode_runs(unit: u64, scaled: &[i64], out: &mut Vec<u8>) {
    let runs = || scaled.chunk_by(|a, b| a == b);
    let count = runs().take(RUNS_MAX + 1).count();
    if count > RUNS_MAX {
        return;
    }
    out.push(RUNS);
    put_scaled(out, unit);
    put_varint(out, count as u64);
    for run in runs() {
        put_varint(out, run[0] as u64);
        put_varint(out, run.len() as u64);
    }
}

fn encode_linear(unit: u64, scaled: &[i64], out: &mut Vec<u8>) {
    let span = scaled.iter().fold(0u64, |sum, &delta| sum.wrapping_add(delta as u64));
    let slope = span / scaled.len() as u64;
    let residuals = residuals_of(scaled, slope as i64);
    let (min, max) = min_max(&residuals);
    let width = (max.wrapping_sub(min) as u64).bit_width();
    out.push(LINEAR);
    put_scaled(out, unit);
    put_varint(out, slope);
    put_zigzag(out, min);
    out.push(width as u8);
    let packed: SmallBuf<u64> = residuals.iter().map(|value| value.wrapping_sub(min) as u64).collect();
    pack(&packed, width, out);
}

/// Appends nothing unless most rows are on one grid.
fn encode_grid(unit: u64, scaled: &[i64], out: &mut Vec<u8>) {
    let Some(slope) = majority(scaled) else { return };
    let residuals = residuals_of(scaled, slope);
    let Some(base) = majority(&residuals) else { return };
    out.push(GRID);
    put_scaled(out, unit);
    put_varint(out, slope as u64);
    put_zigzag(out, base);
    let mut offsets: SmallBuf<u64> = residuals.iter().map(|value| zigzag(value.wrapping_sub(base))).collect();
    let (width, _) = patched::best_width(&patched::histogram(&offsets), offsets.len());
    patched::encode(&mut offsets, width, out);
}

/// Returns how far each row after the first is from a line through the first.
fn residuals_of(deltas: &[i64], slope: i64) -> SmallBuf<i64> {
    let mut residual = 0i64;
    let next = |delta: &i64| {
        residual = residual.wrapping_add(*delta).wrapping_sub(slope);
        residual
    };
    deltas.iter().map(next).collect()
}

/// Returns the value that more than half of `values` have, by Boyer and Moore's vote.
fn majority(values: &[i64]) -> Option<i64> {
    let vote = |(candidate, lead): (i64, usize), &value: &i64| match lead {
        0 => (value, 1),
        _ if value == candidate => (candidate, lead + 1),
        _ => (candidate, lead - 1),
    };
    let (candidate, _) = values.iter().fold((0, 0), vote);
    (2 * values.iter().filter(|value| **value == candidate).count() > values.len()).then_some(candidate)
}

/// Divides the deltas by the largest time unit that divides them all, and returns the unit and the quotients.
///
/// Only the usual clock units are tried, because division by a constant compiles to a multiplication.
/// Run-length encoding captures most of what a general GCD would save.
fn scale(deltas: &[u64]) -> (u64, SmallBuf<i64>) {
    fn divide_all<const UNIT: u64>(deltas: &[u64]) -> Option<(u64, SmallBuf<i64>)> {
        let fits = deltas.iter().all(|delta| delta.is_multiple_of(UNIT));
        fits.then(|| (UNIT, deltas.iter().map(|delta| (delta / UNIT) as i64).collect()))
    }
    divide_all::<1_000_000_000>(deltas)
        .or_else(|| divide_all::<1_000_000>(deltas))
        .or_else(|| divide_all::<1_000>(deltas))
        .unwrap_or_else(|| (1, deltas.iter().map(|&delta| delta as i64).collect()))
}

/// Appends `count` timestamps from `first` to `last` to `out`. Fails unless they are strictly increasing and
/// end at `last`.
pub fn decode(
    bytes: &[u8],
    count: usize,
    first: i64,
    last: i64,
    out: &mut Vec<i64>,
) -> Result<(), DecodeError> {
    if bytes.is_empty() && count > 0 {
        append_regular(count, first, regular_step(count, first, last)?, out);
        return Ok(());
    }
    let start = out.len();
    dispatch!(|cpu| decode_unvalidated(cpu, bytes, count, first, out))?;
    let times = &out[start..];
    // Readers rely on the order. Checksums already detect disk corruption, so this guards against encoder
    // bugs.
    let inversions =
        dispatch!(|| times.windows(2).fold(0u64, |count, pair| count + u64::from(pair[0] >= pair[1])));
    if times.len() != count || inversions > 0 || times.last().is_some_and(|&time| time != last) {
        return Err(DecodeError("timestamps are out of order"));
    }
    Ok(())
}

/// Decodes the timestamps of blocks within a time range.
#[derive(Default)]
pub(crate) struct RangeDecoder {
    /// The count, first and last timestamp and time range of the last regular block. The next series usually
    /// has the same, which saves three divisions.
    regular: Option<(usize, i64, i64, TimeRange)>,
    step: u64,
    rows: Range<usize>,
}

impl RangeDecoder {
    /// Finds the rows within `time` and lets `narrow` choose among them. Replaces `out` with the timestamps
    /// of the chosen rows, and returns those rows. See [`decode`].
    #[inline]
    pub(crate) fn decode(
        &mut self,
        bytes: &[u8],
        (count, first, last): (usize, i64, i64),
        time: TimeRange,
        narrow: impl FnOnce(Range<usize>) -> Range<usize>,
        out: &mut Vec<i64>,
    ) -> Result<Range<usize>, DecodeError> {
        out.clear();
        if !bytes.is_empty() || count == 0 {
            decode(bytes, count, first, last, out)?;
            let rows = narrow(time.rows_of(out));
            keep_range(out, rows.clone());
            return Ok(rows);
        }
        if self.regular != Some((count, first, last, time)) {
            let step = regular_step(count, first, last)?;
            let rows_before = |time: i64| match time {
                _ if time <= first => 0,
                _ if time > last => count,
                _ => time.abs_diff(first).div_ceil(step) as usize,
            };
            let rows = rows_before(time.start)..rows_before(time.end);
            *self = Self { regular: Some((count, first, last, time)), step, rows };
        }
        let rows = narrow(self.rows.clone());
        let first = first.wrapping_add_unsigned(self.step.wrapping_mul(rows.start as u64));
        append_regular(rows.len(), first, self.step, out);
        Ok(rows)
    }
}

/// Returns the distance between evenly spaced timestamps. `count` must be positive.
fn regular_step(count: usize, first: i64, last: i64) -> Result<u64, DecodeError> {
    let (span, steps) = (last.abs_diff(first), count as u64 - 1);
    let step = span.checked_div(steps).unwrap_or(0);
    if last < first || span < steps || step * steps != span {
        return Err(DecodeError("timestamps are out of order"));
    }
    Ok(step)
}

fn append_regular(count: usize, first: i64, step: u64, out: &mut Vec<i64>) {
    let start = out.len();
    out.reserve(count);
    let slots = &mut out.spare_capacity_mut()[..count];
    dispatch!(|| {
        let (mut time, step) = (first, step as i64);
        for slot in slots {
            slot.write(time);
            time = time.wrapping_add(step);
        }
    });
    // SAFETY: capacity for `count` more values was reserved, and the loop initialized all of them.
    unsafe { out.set_len(start + count) };
}

#[inline(always)]
fn decode_unvalidated(
    cpu: impl Simd,
    mut bytes: &[u8],
    count: usize,
    first: i64,
    out: &mut Vec<i64>,
) -> Result<(), DecodeError> {
    if count == 0 {
        return expect_end(bytes, "empty timestamp column has trailing bytes");
    }
    let start = out.len();
    let bytes = &mut bytes;
    let encoding = take_byte(bytes)?;
    let unit = take_scaled(bytes)? as i64;
    out.push(first);
    match encoding {
        RUNS => {
            for _ in 0..take_varint(bytes)?.min(RUNS_MAX as u64) {
                let delta = (take_varint(bytes)? as i64).wrapping_mul(unit);
                let length = take_varint(bytes)?;
                if length > (count - (out.len() - start)) as u64 {
                    return Err(DecodeError("timestamp run exceeds the row count"));
                }
                out.resize(out.len() + length as usize, delta);
            }
            expect_end(bytes, "timestamp column has trailing bytes")?;
        }
        DIFFERENCES => {
            integer::decode(bytes, count - 1, out)?;
            multiply(&mut out[start + 1..], unit);
        }
        LINEAR | GRID => {
            let slope = take_varint(bytes)? as i64;
            let base = take_zigzag(bytes)?;
            if encoding == LINEAR {
                let width = u32::from(take_byte(bytes)?);
                unpack(bytes, width, count - 1, out)?;
            } else {
                patched::decode(bytes, Prefix::all(count - 1), out)?;
                expect_end(bytes, "timestamp column has trailing bytes")?;
                out[start + 1..].iter_mut().for_each(|slot| *slot = unzigzag(*slot as u64));
            }
            let residuals = &mut out[start + 1..];
            multiply(residuals, unit);
            let step = slope.wrapping_mul(unit);
            let mut expected_time = first.wrapping_add(base.wrapping_mul(unit));
            for slot in residuals {
                expected_time = expected_time.wrapping_add(step);
                *slot = slot.wrapping_add(expected_time);
            }
            return Ok(());
        }
        _ => return Err(DecodeError("unknown timestamp encoding")),
    }
    map_in_place(cpu, &mut out[start + 1..], PrefixSum::new(cpu, first, 0));
    Ok(())
}

#[inline(always)]
fn multiply(values: &mut [i64], unit: i64) {
    if unit != 1 {
        for value in values {
            *value = value.wrapping_mul(unit);
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Checks both formats, and returns the newer encoding.
    fn check(times: &[i64]) -> Vec<u8> {
        assert_ne!(check_in(Format::Basic, times).first(), Some(&GRID));
        check_in(Format::Extended, times)
    }

    fn check_in(format: Format, times: &[i64]) -> Vec<u8> {
        let mut out = Vec::new();
        encode(times, format, &mut out);
        // Decoding must append to existing timestamps.
        let mut read = vec![9, -9];
        let (first, last) = (times.first().copied().unwrap_or(0), times.last().copied().unwrap_or(0));
        decode(&out, times.len(), first, last, &mut read).expect("failed to decode");
        assert_eq!(read, [&[9, -9], times].concat());
        out
    }

    const SECOND: i64 = 1_000_000_000;

    #[test]
    fn regular_timestamps_take_no_bytes_and_gaps_take_few_bytes() {
        let grid: Vec<i64> = (0..1000).map(|row| 1_700_000_000 * SECOND + row * 10 * SECOND).collect();
        assert_eq!(check(&grid).len(), 0);
        let gap: Vec<i64> =
            grid.iter().map(|&time| if time > grid[500] { time + SECOND } else { time }).collect();
        assert!(check(&gap).len() < 16);
    }

    #[test]
    fn millisecond_jitter_uses_linear_encoding() {
        let jitter: Vec<i64> =
            (0..1024).map(|row: i64| row * 10 * SECOND + (row * row * 7919 % 101) * 1_000_000).collect();
        let bytes = check(&jitter);
        assert!(bytes.len() < 1024, "encoded size is {} bytes", bytes.len());
        assert_eq!(bytes[0], LINEAR);
    }

    #[test]
    fn only_late_scrapes_take_space() {
        let late_ms = |row: i64| if row * row % 97 < 2 { 3 + row % 27 } else { 0 };
        let times: Vec<i64> = (0..1024).map(|row| row * 15 * SECOND + late_ms(row) * 1_000_000).collect();
        let bytes = check(&times);
        assert!(bytes[0] == GRID && bytes.len() < 90, "encoded size is {} bytes", bytes.len());
    }

    #[test]
    fn regular_timestamps_must_ascend_and_end_at_the_last() {
        for (count, first, last) in [(1, 0, 1), (2, 5, 5), (2, 5, 4), (3, 0, 5), (4, 0, 2)] {
            assert!(decode(&[], count, first, last, &mut Vec::new()).is_err(), "{count} {first} {last}");
        }
    }

    #[test]
    fn extreme_timestamps_round_trip() {
        check(&[i64::MIN, -1, 0, 1, i64::MAX]);
        check(&[i64::MIN, i64::MAX]);
        check(&[i64::MIN]);
        check(&[]);
    }

    proptest! {
        #[test]
        fn timestamps_round_trip(
            times in proptest::collection::btree_set(any::<i64>(), 0..200),
            scale in 0u32..40,
        ) {
            let times: Vec<i64> = times.into_iter().collect();
            check(&times);
            let near: std::collections::BTreeSet<i64> = times.iter().map(|time| time >> scale).collect();
            check(&near.iter().copied().collect::<Vec<_>>());
            let mut units: Vec<i64> = near.iter().map(|time| (time >> 24).wrapping_mul(1_000_000)).collect();
            units.dedup();
            if units.is_sorted() {
                check(&units);
            }
        }

        #[test]
        fn any_bytes_never_panic(
            mut bytes: Vec<u8>,
            tag in 0u8..6,
            count in 0usize..1100,
            first: i64,
            last: i64,
        ) {
            bytes.insert(0, tag);
            let mut out = Vec::new();
            if decode(&bytes, count, first, last, &mut out).is_ok() {
                prop_assert!(out.is_sorted_by(|a, b| a < b));
            }
            prop_assert!(out.len() <= count.max(1));
        }

        #[test]
        fn mutated_bytes_never_panic(
            steps in proptest::collection::vec(1i64..1000, 1..200),
            is_grid: bool,
            at: usize,
            byte: u8,
        ) {
            let mut times = Vec::from_iter(steps.iter().scan(0, |sum, step| { *sum += step; Some(*sum) }));
            if is_grid {
                times = (0..).zip(&steps).map(|(row, step)| row * 1000 + (step - 900).max(0)).collect();
                check(&times);
            }
            let mut out = Vec::new();
            encode(&times, Format::Extended, &mut out);
            if !out.is_empty() {
                let at = at % out.len();
                out[at] = byte;
                let _ = decode(&out, times.len(), times[0], times[times.len() - 1], &mut Vec::new());
            }
        }
    }
}
