//! Parses floats on the fast path.
//!
//! A decimal is read eight digits at a time into an integer *mantissa*, which is then divided by a power of
//! ten. Anything else, such as a number with an exponent, goes to a general parser.
//!
//! Invariant: every result is correctly rounded. A shortcut that cannot prove this declines the number.

use std::hint::select_unpredictable;

use super::number::{POWERS, join_digits, leading_digits, load_8_bytes, read_fast_u63};

/// Longer floats fall back to the slow path.
const FLOAT_BYTES_MAX: usize = 64;

/// The most digits that [`read_decimal`] reads: three words.
const DIGITS_MAX: usize = 24;

const POWERS_OF_TEN: [f64; 9] = [1e0, 1e1, 1e2, 1e3, 1e4, 1e5, 1e6, 1e7, 1e8];

/// Parses the float at `at` exactly as `check_number` and `read_f64` would, and returns it with its end
/// position. Returns `None` if it is invalid or no delimiter follows it.
#[inline(always)]
pub(super) fn read_fast_f64(body: &[u8], at: usize) -> Option<(f64, usize)> {
    match read_decimal(body, at) {
        Some(result) => Some(result),
        None => read_uncommon_f64(body, at),
    }
}

#[inline(always)]
fn is_delimiter(byte: u8) -> bool {
    matches!(byte, b',' | b' ' | b'\n')
}

/// Parses a decimal that has fewer than eight digits before the point and is followed by a delimiter.
#[inline(always)]
fn read_decimal(body: &[u8], at: usize) -> Option<(f64, usize)> {
    // The window holds the digits, a sign, a point and a delimiter.
    let window: &[u8; DIGITS_MAX + 3] = body.get(at..)?.first_chunk()?;
    let sign = usize::from(window[0] == b'-');
    let text = &window[sign..];
    let (integer_digits, digits) = leading_digits(load_8_bytes(text, 0)?);
    if !(1..8).contains(&integer_digits) {
        return None;
    }
    let (magnitude, length) = if text[integer_digits] == b'.' {
        // Remove the decimal point to make the digits contiguous.
        let fraction_mask = u64::MAX << (8 * integer_digits);
        let joined = u64::from_le_bytes(load_8_bytes(text, 0)?) & !fraction_mask
            | u64::from_le_bytes(load_8_bytes(text, 1)?) & fraction_mask;
        let (count, digits) = leading_digits(joined.to_le_bytes());
        if count < 8 {
            // Both operands are exact, so the result is rounded only once.
            (join_digits(digits, count) as f64 / POWERS_OF_TEN[count - integer_digits], count + 1)
        } else {
            let (mantissa, more) = append_digits(join_digits(digits, 8), text[9..].first_chunk()?)?;
            (divide_by_power_of_ten(mantissa, 8 + more - integer_digits)?, 9 + more)
        }
    } else {
        (join_digits(digits, integer_digits) as f64, integer_digits)
    };
    is_delimiter(text[length]).then_some((with_sign(magnitude, sign), at + sign + length))
}

/// Negates `magnitude` if `sign` is 1. It does not branch, because signs are often unpredictable.
#[inline(always)]
fn with_sign(magnitude: f64, sign: usize) -> f64 {
    f64::from_bits(magnitude.to_bits() | (sign as u64) << 63)
}

/// Appends the leading digits of `text` to `mantissa`. Returns the result and the number of digits, or `None`
/// on overflow. It does not branch on that number, which varies from value to value.
#[inline(always)]
fn append_digits(mantissa: u64, text: &[u8; 16]) -> Option<(u64, usize)> {
    let (first_count, first) = leading_digits(load_8_bytes(text, 0)?);
    let (second_count, second) = leading_digits(load_8_bytes(text, 8)?);
    let second_count = select_unpredictable(first_count == 8, second_count, 0);
    let digits = join_digits_or_zero(first, first_count) * POWERS[second_count]
        + join_digits_or_zero(second, second_count);
    let scale = POWERS[first_count] * POWERS[second_count];
    Some((mantissa.checked_mul(scale)?.checked_add(digits)?, first_count + second_count))
}

/// Like [`join_digits`], but `count` may be 0.
#[inline(always)]
fn join_digits_or_zero(digits: u64, count: usize) -> u64 {
    // A single shift could not move all 64 bits out.
    let half = 32 - 4 * count;
    join_digits(digits << half << half, 8)
}

/// Entry `n` is `(factor, exponent)`, where `factor` is `2^exponent / 10^n` rounded down to 63 bits.
const RECIPROCALS: [(u64, u32); DIGITS_MAX] = {
    let mut table = [(0, 0); DIGITS_MAX];
    let mut places = 0;
    while places < DIGITS_MAX {
        let fives = 5u128.pow(places as u32);
        let exponent = 62 + fives.next_power_of_two().ilog2();
        table[places] = (((1 << exponent) / fives) as u64, exponent + places as u32);
        places += 1;
    }
    table
};

/// Returns `mantissa / 10^places`, or `None` if it is too close to the midpoint of two floats to tell which
/// is nearer. That happens to fewer than 1% of random mantissas.
#[inline(always)]
fn divide_by_power_of_ten(mantissa: u64, places: usize) -> Option<f64> {
    if mantissa == 0 {
        return Some(0.0);
    }
    let (factor, exponent) = *RECIPROCALS.get(places)?;
    let shift = mantissa.leading_zeros();
    let product = ((u128::from(mantissa << shift) * u128::from(factor)) >> 64) as i64;
    // Truncating the factor and truncating the product each lose less than 1, so the exact product is in
    // `product..product + 2`. If both bounds round to the same float, so does everything between them.
    let rounded = (product as f64).to_bits();
    if rounded != ((product + 2) as f64).to_bits() {
        return None;
    }
    // Multiply by `2^(64 - shift - exponent)`. This is exact, because the result is far from subnormal.
    Some(f64::from_bits(rounded + (64 << 52) - (u64::from(shift + exponent) << 52)))
}

/// Parses a float that [`read_decimal`] declined.
#[inline(never)]
fn read_uncommon_f64(body: &[u8], at: usize) -> Option<(f64, usize)> {
    read_large_decimal(body, at).or_else(|| read_any_f64(body, at))
}

/// Parses a decimal with many digits before the point, such as a counter that is sent as a float.
fn read_large_decimal(body: &[u8], at: usize) -> Option<(f64, usize)> {
    let sign = usize::from(*body.get(at)? == b'-');
    let (integer, end) = read_fast_u63(body, at + sign)?;
    let (magnitude, end) = match body.get(end..)? {
        [b'.', fraction @ ..] => {
            let (mantissa, places) = append_digits(integer as u64, fraction.first_chunk()?)?;
            (divide_by_power_of_ten(mantissa, places)?, end + 1 + places)
        }
        _ => (integer as f64, end),
    };
    is_delimiter(*body.get(end)?).then_some((with_sign(magnitude, sign), end))
}

/// Parses a float in any notation.
fn read_any_f64(body: &[u8], at: usize) -> Option<(f64, usize)> {
    let text = body.get(at..body.len().min(at + FLOAT_BYTES_MAX))?;
    let (value, length) = fast_float2::parse_partial::<f64, _>(text).ok()?;
    // Unlike the general parser, line protocol has no leading plus sign, infinity or NaN.
    let is_valid = !text.starts_with(b"+") && value.is_finite() && is_delimiter(*text.get(length)?);
    is_valid.then_some((value, at + length))
}

/// Parses up to eight bytes of digits with at most one decimal point, and returns the value and end position.
/// The result is valid only if a delimiter follows.
#[inline(always)]
pub(super) fn read_short_f64(body: &[u8], at: usize) -> Option<(f64, usize)> {
    let is_negative = *body.get(at)? == b'-';
    let start = at + usize::from(is_negative);
    let text = load_8_bytes(body, start)?;
    let bytes = u64::from_le_bytes(text);
    let (integer_digits, _) = leading_digits(text);
    // Remove the decimal point to make the digits contiguous.
    let point = usize::from(bytes.checked_shr(8 * integer_digits as u32).unwrap_or(0) as u8 == b'.');
    let before_point = !(u64::MAX << (8 * (integer_digits & 7)));
    let joined = bytes & before_point | (bytes >> (8 * point)) & !before_point;
    let (count, digits) = leading_digits(joined.to_le_bytes());
    if count == 0 {
        return None;
    }
    let value = join_digits(digits, count) as f64 / POWERS_OF_TEN[count - integer_digits];
    Some((if is_negative { -value } else { value }, start + count + point))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;
    use crate::number::{check_number, read_f64};

    /// The text after a number. Only the last two are long enough for all shortcuts.
    const SUFFIXES: [&str; 3] =
        ["\n", " 1234567890123456789\ncpu value=1", ",1=2.34567890123456789012345678"];

    fn check(text: &str, expected: Option<f64>) {
        for suffix in SUFFIXES {
            let actual = read_fast_f64(format!("v={text}{suffix}").as_bytes(), 2);
            assert_eq!(
                actual.map(|(value, end)| (value.to_bits(), end)),
                expected.map(|value| (value.to_bits(), 2 + text.len())),
                "{text}{suffix}"
            );
        }
    }

    fn check_against_std(text: &str) {
        check(text, text.parse().ok().filter(|value: &f64| value.is_finite()));
    }

    #[test]
    fn extreme_mantissas_parse_with_the_point_anywhere() {
        for mantissa in (0..=65).flat_map(|bit| [(1u128 << bit) - 1, 1 << bit, (1 << bit) + 1]) {
            for digits in [format!("{mantissa}"), format!("{mantissa:024}"), format!("{mantissa:025}")] {
                check_against_std(&digits);
                for point in 0..=digits.len() {
                    check_against_std(&format!("-{}.{}", &digits[..point], &digits[point..]));
                }
            }
        }
    }

    #[test]
    fn invalid_and_truncated_numbers_are_declined() {
        for text in
            ["", "-", ".", "+1", "1e", "1e999", "inf", "-inf", "NaN", "1i", "1.23456789.1", "1.\u{e9}"]
        {
            check(text, None);
        }
        let text = b"-0.000001234567890123456789012345";
        for length in 0..=text.len() {
            assert_eq!(read_fast_f64(&text[..length], 0), None);
        }
    }

    #[test]
    fn full_precision_rarely_needs_the_general_parser() {
        let body = |n: u32| format!("{}{}", f64::from(n).sqrt() / 7.0, SUFFIXES[1]);
        let declined = (0..10_000).filter(|&n| read_decimal(body(n).as_bytes(), 0).is_none()).count();
        assert!(declined < 100, "{declined} numbers were declined");
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            rng_seed: RngSeed::Fixed(1),
            ..ProptestConfig::with_cases(10_000)
        })]

        #[test]
        fn decimals_match_the_standard_library(text in "-?[0-9]{0,10}\\.?0{0,6}[0-9]{0,18}") {
            check_against_std(&text);
        }

        #[test]
        fn formatted_floats_round_trip(fraction in -1.0..1.0f64, exponent in -12..22) {
            let value = fraction * 10f64.powi(exponent);
            check(&format!("{value}"), Some(value));
            check(&format!("{value:e}"), Some(value));
        }

        /// Rounding errors show up first near the midpoint between two floats.
        #[test]
        fn midpoints_match_the_standard_library(significand in 1u128 << 52..1 << 53, shift in 0u32..64) {
            let scaled = |places: usize| ((2 * significand + 1) * 10u128.pow(places as u32)) >> shift;
            let places = (0..=22).take_while(|&places| scaled(places) < 1 << 64).count() - 1;
            for mantissa in scaled(places) - 1..=scaled(places) + 2 {
                let mut text = format!("{mantissa:0width$}", width = places + 1);
                text.insert(text.len() - places, '.');
                check_against_std(&text);
            }
        }

        #[test]
        fn syntax_matches_the_slow_path(
            text in "-?[0-9]{0,22}(\\.[0-9]{0,22})?([eE][+-]?[0-9]{1,3})?|[-+.eEiu01]{1,6}",
        ) {
            let is_number = matches!(text.as_bytes(), [b'0'..=b'9' | b'.' | b'-', ..])
                && check_number(text.as_bytes(), 0, false).is_ok();
            check(&text, read_f64(text.as_bytes()).ok().filter(|_| is_number));
        }
    }
}
