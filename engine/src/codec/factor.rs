//! Divides integers by their common factor. Memory sizes, for example, move in whole pages.
//!
//! ```text
//! zigzag base · varint factor · integer column of (value - base) / factor
//! ```

use super::delta::min_max;
use super::varint::{put_varint, put_zigzag, take_varint, take_zigzag};
use super::{DecodeError, Prefix, SmallBuf, integer};

/// The number of bits that a factor must save in all, to pay for its header and its pass over the values.
const SAVED_BITS_MIN: usize = 64;

/// Fewer values would spend more time on the search than on their encoding.
const VALUES_MIN: usize = 8;

/// Returns the greatest common factor of the differences between the values, if dividing by it pays.
pub(super) fn find(values: &[i64]) -> Option<u64> {
    let first = *values.first().filter(|_| values.len() >= VALUES_MIN)?;
    let mut differences = values.iter().map(|value| value.abs_diff(first));
    let mut factor = differences.find(|difference| *difference != 0)?;
    while factor.ilog2() as usize * values.len() >= SAVED_BITS_MIN {
        let divisor = Divisor::new(factor);
        match differences.find(|difference| !divisor.divides(*difference)) {
            Some(difference) => factor = greatest_common_divisor(factor, difference),
            None => return Some(factor),
        }
    }
    None
}

/// Appends `values`, whose differences must be multiples of `factor`.
pub(super) fn encode(values: &[i64], factor: u64, out: &mut Vec<u8>) {
    let ((base, _), divisor) = (min_max(values), Divisor::new(factor));
    put_zigzag(out, base);
    put_varint(out, factor);
    let quotients = values.iter().map(|value| divisor.quotient(value.abs_diff(base)) as i64);
    integer::encode_packed(&quotients.collect::<SmallBuf<i64>>(), out);
}

pub(super) fn decode(mut bytes: &[u8], prefix: Prefix, out: &mut Vec<i64>) -> Result<(), DecodeError> {
    let (base, factor) = (take_zigzag(&mut bytes)?, take_varint(&mut bytes)? as i64);
    let start = out.len();
    integer::decode_nested(bytes, integer::FACTOR, prefix, out)?;
    out[start..].iter_mut().for_each(|slot| *slot = slot.wrapping_mul(factor).wrapping_add(base));
    Ok(())
}

/// Stein's algorithm, which needs no division. Neither number may be zero.
fn greatest_common_divisor(mut a: u64, mut b: u64) -> u64 {
    let shift = (a | b).trailing_zeros();
    a >>= a.trailing_zeros();
    while b != 0 {
        b >>= b.trailing_zeros();
        (a, b) = (a.min(b), a.abs_diff(b));
    }
    a << shift
}

/// Exact division by multiplying with the divisor's inverse modulo 2^64 (Granlund and Montgomery, "Division
/// by invariant integers using multiplication", 1994), which is many times faster than a division.
struct Divisor {
    /// The number of trailing zero bits.
    shift: u32,
    /// The inverse of the remaining, odd part.
    inverse: u64,
    quotient_max: u64,
}

impl Divisor {
    /// `divisor` must not be zero.
    fn new(divisor: u64) -> Self {
        let shift = divisor.trailing_zeros();
        let odd = divisor >> shift;
        // An odd number is its own inverse modulo 8, and each of Newton's steps doubles the correct bits.
        let step = |inverse: u64, _| inverse.wrapping_mul(2u64.wrapping_sub(odd.wrapping_mul(inverse)));
        Self { shift, inverse: (0..5).fold(odd, step), quotient_max: u64::MAX / divisor }
    }

    /// Returns the quotient of a multiple of the divisor. Any other number gives more than `quotient_max`.
    #[inline]
    fn quotient(&self, number: u64) -> u64 {
        number.wrapping_mul(self.inverse).rotate_right(self.shift)
    }

    #[inline]
    fn divides(&self, number: u64) -> bool {
        self.quotient(number) <= self.quotient_max
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn divisor_agrees_with_division(divisor in 1u64.., shift in 0u32..64, number: u64) {
            let divisor = (divisor >> shift).max(1);
            let fast = Divisor::new(divisor);
            prop_assert_eq!(fast.divides(number), number % divisor == 0);
            let multiple = number - number % divisor;
            prop_assert!(fast.divides(multiple));
            prop_assert_eq!(fast.quotient(multiple), number / divisor);
        }
    }
}
