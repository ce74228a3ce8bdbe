//! Parses numbers and booleans: exact validation for the slow path, and integer conversions for the fast
//! path. The fast path reads floats with `float`.

use std::borrow::Cow;

use super::limits::quoted;
use super::line::ParseError;

/// InfluxDB's error message. The bounds are `TIME_MIN` and `TIME_MAX`.
pub(super) const TIME_OUT_OF_RANGE: &str = "time outside range -9223372036854775806 - 9223372036854775806";
const INVALID_NUMBER: ParseError = Cow::Borrowed("invalid number");
const INVALID_BOOLEAN: ParseError = Cow::Borrowed("invalid boolean");

/// The shortest text lengths at which an integer can overflow. Validation skips the range check for shorter
/// numbers.
const INTEGER_OVERFLOW_LENGTH_MIN: usize = 19;
const UNSIGNED_OVERFLOW_LENGTH_MIN: usize = 20;
/// A decimal number that is shorter than this and has no exponent is always finite.
const FLOAT_OVERFLOW_LENGTH_MIN: usize = 309;

/// Validates the number at `start`. Returns the position of the comma or space after it.
pub(super) fn check_number(line: &[u8], start: usize, accept_unsigned: bool) -> Result<usize, ParseError> {
    let mut at = start;
    let is_negative = line[at] == b'-';
    if is_negative {
        at += 1;
        if at == line.len() {
            return Err(INVALID_NUMBER);
        }
    }
    let (mut is_integer, mut is_unsigned) = (false, false);
    let (mut has_point, mut has_exponent) = (false, false);
    while at < line.len() && !matches!(line[at], b',' | b' ') {
        match line[at] {
            b'i' if at > start && !is_integer && !is_unsigned => is_integer = true,
            b'u' if at > start && !is_integer && !is_unsigned => is_unsigned = true,
            b'.' if has_point => return Err(INVALID_NUMBER),
            b'.' => has_point = true,
            b'e' | b'E' if at > start => has_exponent = true,
            b'+' | b'-' if matches!(line[at - 1], b'e' | b'E') => {}
            b'0'..=b'9' => {}
            _ => return Err(INVALID_NUMBER),
        }
        at += 1;
    }
    if (is_integer || is_unsigned) && (has_point || has_exponent) {
        return Err(INVALID_NUMBER);
    }
    let digits =
        (at - start) as isize - isize::from(is_integer) - isize::from(has_point) - isize::from(is_negative);
    if digits <= 0 {
        return Err(INVALID_NUMBER);
    }
    if is_integer {
        if line[at - 1] != b'i' {
            return Err(INVALID_NUMBER);
        }
        let text = &line[start..at - 1];
        if text.len() >= INTEGER_OVERFLOW_LENGTH_MIN
            && let Err(reason) = read_i64(text)
        {
            return Err(format!("unable to parse integer {}: {reason}", quoted(text)).into());
        }
    } else if is_unsigned {
        if !accept_unsigned || line[at - 1] != b'u' || is_negative || at - 1 == start {
            return Err(INVALID_NUMBER);
        }
        let text = &line[start..at - 1];
        if text.len() >= UNSIGNED_OVERFLOW_LENGTH_MIN
            && let Err(reason) = read_u64(text)
        {
            return Err(format!("unable to parse unsigned {}: {reason}", quoted(text)).into());
        }
    } else if has_exponent || at - start >= FLOAT_OVERFLOW_LENGTH_MIN {
        read_f64(&line[start..at])?;
    }
    Ok(at)
}

/// Validates the boolean at `start`. Returns the position of the comma or space after it.
pub(super) fn check_boolean(line: &[u8], start: usize) -> Result<usize, ParseError> {
    let rest = &line[start..];
    let end = rest.iter().position(|byte| matches!(byte, b',' | b' ')).unwrap_or(rest.len());
    match &rest[..end] {
        b"t" | b"T" | b"true" | b"True" | b"TRUE" | b"f" | b"F" | b"false" | b"False" | b"FALSE" => {
            Ok(start + end)
        }
        _ => Err(INVALID_BOOLEAN),
    }
}

/// Parses a decimal integer with an optional minus sign. Errors match those of Go's `strconv`.
pub(super) fn read_i64(text: &[u8]) -> Result<i64, ParseError> {
    let (is_negative, digits) = match text {
        [b'-', digits @ ..] => (true, digits),
        digits => (false, digits),
    };
    let magnitude = read_digits(digits).map_err(|reason| strconv_error("ParseInt", text, reason))?;
    let value =
        if is_negative { 0i64.checked_sub_unsigned(magnitude) } else { i64::try_from(magnitude).ok() };
    value.ok_or_else(|| strconv_error("ParseInt", text, OUT_OF_RANGE))
}

pub(super) fn read_u64(text: &[u8]) -> Result<u64, ParseError> {
    read_digits(text).map_err(|reason| strconv_error("ParseUint", text, reason))
}

const OUT_OF_RANGE: &str = "value out of range";

fn read_digits(digits: &[u8]) -> Result<u64, &'static str> {
    let mut value = 0u64;
    if digits.is_empty() || !digits.iter().all(u8::is_ascii_digit) {
        return Err("invalid syntax");
    }
    for digit in digits {
        value = value
            .checked_mul(10)
            .and_then(|value| value.checked_add(u64::from(digit - b'0')))
            .ok_or(OUT_OF_RANGE)?;
    }
    Ok(value)
}

fn strconv_error(function: &str, text: &[u8], reason: &str) -> ParseError {
    format!("strconv.{function}: parsing \"{}\": {reason}", quoted(text)).into()
}

/// Parses a finite decimal float.
pub(super) fn read_f64(text: &[u8]) -> Result<f64, ParseError> {
    match fast_float2::parse::<f64, _>(text) {
        Ok(value) if value.is_finite() => Ok(value),
        _ => Err("invalid float".into()),
    }
}

/// The powers of ten by which up to eight more digits scale a number.
pub(super) const POWERS: [u64; 9] = [1, 10, 100, 1_000, 10_000, 100_000, 1_000_000, 10_000_000, 100_000_000];

const ASCII_ZEROS: u64 = 0x3030_3030_3030_3030;

/// Returns the number of leading digits in eight bytes, and the bytes with ASCII digits mapped to 0
/// through 9.
#[inline(always)]
pub(super) fn leading_digits(text: [u8; 8]) -> (usize, u64) {
    let digits = u64::from_le_bytes(text) ^ ASCII_ZEROS;
    // Set the high bit of each byte above nine. A carry can only affect bytes after the first such byte.
    let above_nine = (digits.wrapping_add(0x7676_7676_7676_7676) | digits) & 0x8080_8080_8080_8080;
    (above_nine.trailing_zeros() as usize / 8, digits)
}

/// Converts the first `count` (1 to 8) digits to a number.
#[inline(always)]
pub(super) fn join_digits(digits: u64, count: usize) -> u64 {
    // Pad with leading zeros. The first digit is in the lowest byte.
    let digits = digits << (64 - 8 * count);
    // Combine adjacent digits: eight digits into four pairs, then two groups of four, then one number.
    let pairs = digits.wrapping_mul(10).wrapping_add(digits >> 8);
    let low = (pairs & 0x0000_00ff_0000_00ff).wrapping_mul(0x000f_4240_0000_0064);
    let rest = ((pairs >> 16) & 0x0000_00ff_0000_00ff).wrapping_mul(0x0000_2710_0000_0001);
    low.wrapping_add(rest) >> 32
}

#[inline(always)]
pub(super) fn load_8_bytes(body: &[u8], at: usize) -> Option<[u8; 8]> {
    body.get(at..)?.first_chunk().copied()
}

/// Parses the digits at `at` and returns the value and end position. Returns `None` if there are no digits,
/// the value overflows, or an eight-byte load would pass the end of the body.
#[inline(always)]
pub(super) fn read_fast_u63(body: &[u8], at: usize) -> Option<(i64, usize)> {
    let (count, digits) = leading_digits(load_8_bytes(body, at)?);
    if count == 8 {
        return read_long_u63(body, at + 8, join_digits(digits, 8));
    }
    (count > 0).then(|| (join_digits(digits, count) as i64, at + count))
}

/// The size of the window that holds a field name and a short number.
pub(super) const WINDOW_BYTES: usize = 64;

/// Parses one to four digits like [`read_fast_u63`], using 32-bit arithmetic.
#[inline(always)]
pub(super) fn read_few_digits(text: &[u8; WINDOW_BYTES], start: usize) -> Option<(u64, usize)> {
    let digits = u32::from_le_bytes(*text[start..].first_chunk()?) ^ ASCII_ZEROS as u32;
    let above_nine = (digits.wrapping_add(0x7676_7676) | digits) & 0x8080_8080;
    let count = above_nine.trailing_zeros() / 8;
    if count == 0 {
        return None;
    }
    let digits = digits << (32 - 8 * count);
    let pairs = digits.wrapping_mul(10).wrapping_add(digits >> 8);
    let value = (pairs & 0xff) * 100 + (pairs >> 16 & 0xff);
    Some((u64::from(value), start + count as usize))
}

/// Continues [`read_fast_u63`] after the first eight digits, whose value is `first`.
#[inline(always)]
fn read_long_u63(body: &[u8], at: usize, first: u64) -> Option<(i64, usize)> {
    let (count, digits) = leading_digits(load_8_bytes(body, at)?);
    if count == 0 {
        return Some((first as i64, at));
    }
    let value = first * POWERS[count] + join_digits(digits, count);
    if count < 8 {
        return Some((value as i64, at + count));
    }
    let at = at + 8;
    let (count, digits) = leading_digits(load_8_bytes(body, at)?);
    match count {
        0 => Some((value as i64, at)),
        // Any number of up to 19 digits fits in a `u64`.
        1..=3 => i64::try_from(value * POWERS[count] + join_digits(digits, count))
            .ok()
            .map(|value| (value, at + count)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Parses `text`, returning `None` unless all of it is consumed.
    fn parse_u63(text: &str) -> Option<i64> {
        let body = format!("{text}i,next=1 2345");
        read_fast_u63(body.as_bytes(), 0).filter(|(_, end)| *end == text.len()).map(|(value, _)| value)
    }

    #[test]
    fn digits_of_any_length_parse_and_non_digits_do_not() {
        for count in 1..=18 {
            let text = &"1234567890123456789"[..count];
            assert_eq!(parse_u63(text), text.parse().ok());
            for at in 0..count {
                for byte in ["/", ":", "-", " ", "\0", "\u{7f}", "\u{e9}"] {
                    let mut invalid = text.to_owned();
                    invalid.replace_range(at..at + 1, byte);
                    assert_eq!(parse_u63(&invalid), None, "{invalid:?}");
                }
            }
        }
        assert_eq!(parse_u63("9223372036854775807"), Some(i64::MAX));
        assert_eq!(parse_u63("9223372036854775808"), None);
        assert_eq!(parse_u63(""), None);
        assert_eq!(parse_u63("00000000000000000001"), None);
    }

    proptest! {
        #[test]
        fn integers_round_trip(value: u64, shift in 1u32..64) {
            let value = (value >> shift) as i64;
            prop_assert_eq!(parse_u63(&value.to_string()), Some(value));
        }
    }
}
