//! Encoding of `f64` columns. It is bit-exact, including for NaN, -0.0 and infinities.
//!
//! ```text
//! 0 raw       the bits, 8 bytes each
//! 1 constant  the bits, once
//! 2 ALP       decimals scaled to integers (see alp.rs)
//! 3 ALP-RD    other values: high bits dictionary-encoded, low bits packed
//! 4 float32   like ALP, for decimals that were rounded to a float32  (format 3)
//! 5 bits      the bits as an integer column                          (format 3)
//! ```
//! As integers, the bits of values that repeat, rarely change or have a short mantissa take little space.

use super::alp::{self, Precision};
use super::choice::keep_shorter;
use super::integer::{self, NARROW_BYTES_MAX};
use super::varint::{expect_end, take_byte, take_u64};
use super::{DecodeError, Format, Prefix, repeats};

const RAW: u8 = 0;
const CONSTANT: u8 = 1;
const ALP: u8 = 2;
const ALP_RD: u8 = 3;
const FLOAT32: u8 = 4;
const BITS: u8 = 5;

/// Maximum number of values for ALP and ALP-RD, which store exception positions as `u16`.
const COUNT_MAX: usize = 1 << 16;

/// With fewer values, the headers of ALP-RD and of an integer column outweigh what they save on the bits.
const BITS_VALUES_MIN: usize = 6;

/// The most bits per value for [`BITS`]. ALP-RD needs at least 48, but decodes faster.
const BITS_WIDTH_MAX: usize = 44;

/// The number of leading values on which [`BITS`] is tried first.
const TRIAL_VALUES: usize = 64;

/// Appends the encoded column, or nothing if `values` is empty.
pub fn encode(values: &[f64], format: Format, out: &mut Vec<u8>) {
    let Some(&first) = values.first() else { return };
    if values.iter().all(|value| value.to_bits() == first.to_bits()) {
        out.push(CONSTANT);
        out.extend_from_slice(&first.to_bits().to_le_bytes());
        return;
    }
    let (start, count) = (out.len(), values.len());
    if count <= COUNT_MAX {
        encode_decimals(values, format, out);
    }
    let length = if out.len() > start { out.len() - start } else { usize::MAX };
    if format == Format::Extended && count >= BITS_VALUES_MIN && length > NARROW_BYTES_MAX * count {
        keep_shorter(start, out, |out| encode_bits(values, length.min(BITS_WIDTH_MAX * count / 8), out));
    }
    if out.len() == start && (BITS_VALUES_MIN..=COUNT_MAX).contains(&count) {
        encode_reals(values, out);
    }
    if out.len() == start {
        out.push(RAW);
        values.iter().for_each(|value| out.extend_from_slice(&value.to_bits().to_le_bytes()));
    }
}

/// Appends an ALP column, or nothing if that does not save enough space.
fn encode_decimals(values: &[f64], format: Format, out: &mut Vec<u8>) {
    let Some((places, precision)) = alp::choose_decimals(values, format) else { return };
    let start = out.len();
    out.push(if precision == Precision::Single { FLOAT32 } else { ALP });
    alp::encode(values, places, precision, format, out);
    // ALP-RD achieves about 7 bytes per value, so ALP must do at least as well.
    if out.len() - start > values.len() * 7 + 2 {
        out.truncate(start);
    }
}

/// Appends the bits as an integer column, or nothing if that would take more than `bytes_max`.
fn encode_bits(values: &[f64], bytes_max: usize, out: &mut Vec<u8>) {
    let bits: Vec<i64> = values.iter().map(|value| value.to_bits() as i64).collect();
    let start = out.len();
    if bits.len() > TRIAL_VALUES && !repeats::are_likely(&bits) {
        integer::encode_factored(&bits[..TRIAL_VALUES], out);
        let estimate = (out.len() - start) * bits.len() / TRIAL_VALUES;
        out.truncate(start);
        if estimate > bytes_max {
            return;
        }
    }
    out.push(BITS);
    integer::encode(&bits, Format::Extended, out);
    if out.len() - start > bytes_max {
        out.truncate(start);
    }
}

/// Appends an ALP-RD column, or nothing if that saves no space.
fn encode_reals(values: &[f64], out: &mut Vec<u8>) {
    let ((params, bits), start) = (alp::choose_rd_params(values), out.len());
    if bits < 62 {
        out.push(ALP_RD);
        alp::encode_rd(values, &params, out);
    }
    if out.len() - start >= values.len() * 8 {
        out.truncate(start);
    }
}

/// Appends `count` decoded values to `out`. Fails unless `bytes` contains exactly that many.
pub fn decode(bytes: &[u8], count: usize, out: &mut Vec<f64>) -> Result<(), DecodeError> {
    decode_prefix(bytes, Prefix::all(count), out)
}

pub(super) fn decode_prefix(mut bytes: &[u8], prefix: Prefix, out: &mut Vec<f64>) -> Result<(), DecodeError> {
    let Prefix { count, wanted } = prefix;
    if count == 0 {
        return expect_end(bytes, "empty float column has trailing bytes");
    }
    let bytes = &mut bytes;
    match take_byte(bytes)? {
        RAW => {
            if bytes.len() != count * 8 {
                return Err(DecodeError("raw float column has the wrong length"));
            }
            out.extend(
                bytes.as_chunks::<8>().0[..wanted]
                    .iter()
                    .map(|bits| f64::from_bits(u64::from_le_bytes(*bits))),
            );
        }
        CONSTANT => {
            let value = f64::from_bits(take_u64(bytes)?);
            expect_end(bytes, "float column has trailing bytes")?;
            out.resize(out.len() + wanted, value);
        }
        ALP => alp::decode(bytes, Precision::Double, prefix, out)?,
        FLOAT32 => alp::decode(bytes, Precision::Single, prefix, out)?,
        BITS => alp::with_bits(out, |out| integer::decode_prefix(bytes, prefix, out))?,
        ALP_RD => alp::decode_rd(bytes, prefix, out)?,
        _ => return Err(DecodeError("unknown float encoding")),
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn check_in(format: Format, values: &[f64]) -> Vec<u8> {
        let mut out = Vec::new();
        encode(values, format, &mut out);
        // Decoding must append to existing values.
        let mut read = vec![1.5, f64::NAN, -0.0];
        let bits = |values: &[f64]| values.iter().map(|value| value.to_bits()).collect::<Vec<_>>();
        let expected = bits(&[&read, values].concat());
        decode(&out, values.len(), &mut read).expect("failed to decode");
        assert_eq!(bits(&read), expected);
        out
    }

    /// Checks both formats, and returns the newer encoding.
    fn check(values: &[f64]) -> Vec<u8> {
        assert!(check_in(Format::Basic, values).first().is_none_or(|encoding| *encoding < FLOAT32));
        check_in(Format::Extended, values)
    }

    #[test]
    fn encoding_is_chosen_to_fit_the_data() {
        let check = |value: fn(u32) -> f64, encoding: u8, bytes_max: usize| {
            let bytes = check(&Vec::from_iter((0..1024).map(value)));
            assert!(bytes[0] == encoding && bytes.len() <= bytes_max, "{} in {}", bytes[0], bytes.len());
        };
        check(|at| f64::from(2000 + at * 7919 % 300) / 10.0, ALP, 1200);
        check(|at| f64::from(at) / 8.0, ALP, 20);
        check(|at| f64::from((2000 + at * 7919 % 300) as f32 / 10.0), FLOAT32, 1200);
        check(|at| f64::from(1.0 + (at as f32).sin().abs()) * 0.5f64.powi(70), BITS, 3000);
        check(|at| 100.0 * f64::from(at * at % 41) / 999.0, BITS, 900);
        check(|at| f64::from(at / 50 + 2).sqrt(), BITS, 250);
    }

    #[test]
    fn full_precision_uses_alp_rd_and_noise_stays_raw() {
        let mut state = 1u64;
        let mut next = || {
            state = state.wrapping_mul(6364136223846793005).wrapping_add(1442695040888963407);
            state
        };
        let uniform: Vec<f64> = (0..1024).map(|_| (next() >> 11) as f64 / (1u64 << 53) as f64).collect();
        let bytes = check(&uniform);
        assert_eq!(bytes[0], ALP_RD);
        assert!(bytes.len() < 7500, "encoded size is {} bytes", bytes.len());
        let noise: Vec<f64> = (0..1024).map(|_| f64::from_bits(next() ^ next() >> 32)).collect();
        assert_eq!(check(&noise)[0], RAW);
    }

    #[test]
    fn special_values_round_trip_among_decimals() {
        let mut values: Vec<f64> = (0..500).map(|at| at as f64 / 100.0).collect();
        values[0] = f64::NAN;
        values[1] = -0.0;
        values[70] = f64::INFINITY;
        values[71] = f64::NEG_INFINITY;
        values[72] = f64::from_bits(0x7ff8_dead_beef_0001);
        values[73] = f64::MIN_POSITIVE / 4.0;
        values[499] = f64::MAX;
        assert_eq!(check(&values)[0], ALP);
        check(&[-0.0; 3]);
        check(&[f64::NAN; 3]);
        check(&[]);
    }

    proptest! {
        #[test]
        fn arbitrary_bits_round_trip(bits in proptest::collection::vec(any::<u64>(), 0..300)) {
            let values: Vec<f64> = bits.iter().map(|&bits| f64::from_bits(bits)).collect();
            check(&values);
        }

        #[test]
        fn decimals_round_trip(
            digits in proptest::collection::vec(-1_000_000i64..1_000_000, 0..300),
            places in 0i32..9,
        ) {
            let values: Vec<f64> = digits.iter().map(|&digits| digits as f64 / 10f64.powi(places)).collect();
            check(&values);
        }

        #[test]
        fn float32_values_round_trip_among_others(
            digits in proptest::collection::vec(-1_000_000i32..1_000_000, 0..300),
            others in proptest::collection::vec((any::<usize>(), any::<u64>()), 0..4),
            (places, scale) in (0i32..9, prop_oneof![Just(1.0), any::<f32>()]),
        ) {
            let narrow = |digits: &i32| f64::from((f64::from(*digits) / 10f64.powi(places)) as f32 * scale);
            let mut values: Vec<f64> = digits.iter().map(narrow).collect();
            for (at, bits) in others {
                values.insert(at % (values.len() + 1), f64::from_bits(bits));
            }
            check(&values);
        }

        #[test]
        fn any_bytes_never_panic(mut bytes: Vec<u8>, tag in 0u8..7, count in 0usize..1100) {
            bytes.insert(0, tag);
            let mut out = Vec::new();
            let _ = decode(&bytes, count, &mut out);
            prop_assert!(out.len() <= count);
        }

        #[test]
        fn mutated_bytes_never_panic(
            digits in proptest::collection::vec(any::<u32>(), 2..100),
            divisor in 1u32..1000,
            at: usize,
            byte: u8,
            shape in 0usize..3,
        ) {
            let shaped = |&digits: &u32| {
                let small = f64::from(digits % 9) / f64::from(divisor);
                [f64::from(digits) / f64::from(divisor), small, f64::from(small as f32)][shape]
            };
            let values: Vec<f64> = digits.iter().map(shaped).collect();
            let mut out = Vec::new();
            encode(&values, Format::Extended, &mut out);
            let at = at % out.len();
            out[at] = byte;
            let _ = decode(&out, values.len(), &mut Vec::new());
        }
    }
}
