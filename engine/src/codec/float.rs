//! Encoding of `f64` columns. It is bit-exact, including for NaN, -0.0 and infinities.
//!
//! ```text
//! 0 raw       the bits, 8 bytes each
//! 1 constant  the bits, once
//! 2 ALP       decimals scaled to integers (see alp.rs)
//! 3 ALP-RD    other values: high bits dictionary-encoded, low bits packed
//! ```

use super::alp::{self, DecimalPlaces, RdParams};
use super::varint::{expect_end, take_byte, take_u64};
use super::{DecodeError, Prefix, SmallBuf};

const RAW: u8 = 0;
const CONSTANT: u8 = 1;
const ALP: u8 = 2;
const ALP_RD: u8 = 3;

/// Encoding parameters from a column's previous block, reused to avoid searching again.
#[derive(Debug, Clone, Default)]
pub struct FloatHint {
    places: Option<DecimalPlaces>,
    /// Number of blocks to encode before trying ALP again.
    alp_backoff: u8,
    /// Parameters of the last block that used ALP-RD.
    rd_params: Option<RdParams>,
}

impl FloatHint {
    /// Returns the decimal places used for the previous block.
    pub(crate) fn places(&self) -> Option<DecimalPlaces> {
        self.places
    }
}

/// Number of blocks for which ALP is skipped after it fails.
const ALP_BACKOFF_BLOCKS: u8 = 15;

/// Maximum number of values for ALP and ALP-RD, which store exception positions as `u16`.
const COUNT_MAX: usize = 1 << 16;

/// Appends the encoded column, or nothing if `values` is empty.
pub fn encode(values: &[f64], hint: &mut FloatHint, out: &mut Vec<u8>) {
    let Some(&first) = values.first() else { return };
    if values.iter().all(|value| value.to_bits() == first.to_bits()) {
        out.push(CONSTANT);
        out.extend_from_slice(&first.to_bits().to_le_bytes());
        return;
    }
    let start = out.len();
    if values.len() <= COUNT_MAX {
        if encode_decimal(values, hint, out) {
            return;
        }
        // Reuse the previous ALP-RD parameters while they save at least 1/16 of the raw size, because a
        // search costs more than the encoding. Search again if ALP was just tried and failed.
        if let Some(params) = hint.rd_params.take().filter(|_| hint.alp_backoff != ALP_BACKOFF_BLOCKS) {
            out.push(ALP_RD);
            alp::encode_rd(values, &params, out);
            if out.len() - start < values.len() * 15 / 2 {
                hint.rd_params = Some(params);
                return;
            }
            out.truncate(start);
        }
        let (params, bits) = alp::choose_rd_params(values);
        if bits < 62 {
            out.push(ALP_RD);
            alp::encode_rd(values, &params, out);
            if out.len() - start < values.len() * 8 {
                hint.rd_params = Some(params);
                return;
            }
        }
    }
    out.truncate(start);
    out.push(RAW);
    for value in values {
        out.extend_from_slice(&value.to_bits().to_le_bytes());
    }
}

/// Tries ALP with the hinted decimal places, then with newly chosen ones. Returns false if ALP does not save
/// enough space.
fn encode_decimal(values: &[f64], hint: &mut FloatHint, out: &mut Vec<u8>) -> bool {
    if hint.alp_backoff > 0 {
        hint.alp_backoff -= 1;
        return false;
    }
    let exceptions_max = values.len() / 20;
    let mut digits = SmallBuf::new();
    let mut candidate = None;
    if let Some(places) = hint.places {
        let exceptions = alp::convert_to_digits(values, places, &mut digits);
        if exceptions.len() <= exceptions_max {
            candidate = Some((places, exceptions));
        }
    }
    if candidate.is_none()
        && let Some(places) = alp::choose_decimal_places(values)
    {
        candidate = Some((places, alp::convert_to_digits(values, places, &mut digits)));
    }
    if let Some((places, exceptions)) = candidate {
        let start = out.len();
        out.push(ALP);
        alp::encode(values, places, &digits, &exceptions, out);
        // ALP-RD achieves about 7 bytes per value, so ALP must do at least as well.
        if out.len() - start <= values.len() * 7 + 2 {
            hint.places = Some(places);
            return true;
        }
        out.truncate(start);
    }
    hint.places = None;
    hint.alp_backoff = ALP_BACKOFF_BLOCKS;
    false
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
        ALP => alp::decode(bytes, prefix, out)?,
        ALP_RD => alp::decode_rd(bytes, prefix, out)?,
        _ => return Err(DecodeError("unknown float encoding")),
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn check_with(values: &[f64], hint: &mut FloatHint) -> Vec<u8> {
        let mut out = Vec::new();
        encode(values, hint, &mut out);
        // Decoding must append to existing values.
        let mut read = vec![1.5, f64::NAN, -0.0];
        let bits = |values: &[f64]| values.iter().map(|value| value.to_bits()).collect::<Vec<_>>();
        let expected = bits(&[&read, values].concat());
        decode(&out, values.len(), &mut read).expect("failed to decode");
        assert_eq!(bits(&read), expected);
        out
    }

    fn check(values: &[f64]) -> Vec<u8> {
        check_with(values, &mut FloatHint::default())
    }

    #[test]
    fn decimals_use_alp_and_reuse_the_hint() {
        let mut hint = FloatHint::default();
        let walk: Vec<f64> = (0..1024).map(|at| (2000 + at * 7919 % 300) as f64 / 10.0).collect();
        let bytes = check_with(&walk, &mut hint);
        assert_eq!(bytes[0], ALP);
        assert!(bytes.len() < 1200, "encoded size is {} bytes", bytes.len());
        let places = hint.places();
        assert!(places.is_some());
        check_with(&walk, &mut hint);
        assert_eq!(hint.places(), places);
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
        fn any_bytes_never_panic(mut bytes: Vec<u8>, tag in 0u8..5, count in 0usize..1100) {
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
        ) {
            let values: Vec<f64> =
                digits.iter().map(|&digits| f64::from(digits) / f64::from(divisor)).collect();
            let mut out = Vec::new();
            encode(&values, &mut FloatHint::default(), &mut out);
            let at = at % out.len();
            out[at] = byte;
            let _ = decode(&out, values.len(), &mut Vec::new());
        }
    }
}
