//! Gorilla float compression. Bits are stored most significant first. The first value takes 64 bits, and each
//! later value is one of:
//!
//! ```text
//! 0                              same as the previous value
//! 10 bits                        XOR with the previous value, in the current window
//! 11 lead:5 width:6 bits         XOR with the previous value, in a new window; width 0 means 64
//! ```
//! A window is the `width` bits after `lead` leading zeros. A sentinel NaN ends the stream, and the last byte
//! is padded with zeros.

use tidemark_engine::data::binary::Malformed;

use super::Result;

const END_MARKER: u64 = 0x7ff8_0000_0000_0001;

/// Zero bytes appended to the input, so that the decoder can read one value (at most 77 bits) plus one word
/// past its end.
const PADDING: usize = 24;

/// Decodes floats and appends them to `out`. `padded` is a scratch buffer.
pub(crate) fn decode(bytes: &[u8], padded: &mut Vec<u8>, out: &mut Vec<f64>) -> Result<()> {
    padded.clear();
    padded.extend_from_slice(bytes);
    padded.extend_from_slice(&[0; PADDING]);
    let (mut bits, end) = (BitReader { bytes: padded, bit_offset: 0 }, bytes.len() * 8);
    let mut value = bits.take(64);
    let (mut width, mut shift) = (0, 0);
    loop {
        if bits.bit_offset > end {
            return Err(Malformed("float block has no end marker"));
        }
        if value == END_MARKER {
            return Ok(());
        }
        out.push(f64::from_bits(value));
        let head = bits.peek(13);
        if head >> 12 == 0 {
            bits.bit_offset += 1;
            continue;
        }
        if head >> 11 & 1 == 0 {
            bits.bit_offset += 2;
        } else {
            bits.bit_offset += 13;
            let lead = (head >> 6 & 31) as u32;
            width = match head & 63 {
                0 => 64,
                width => width as u32,
            };
            shift = 64u32.checked_sub(lead + width).ok_or(Malformed("invalid float window width"))?;
        }
        value ^= bits.take(width) << shift;
    }
}

struct BitReader<'a> {
    bytes: &'a [u8],
    bit_offset: usize,
}

impl BitReader<'_> {
    #[inline(always)]
    fn take(&mut self, count: u32) -> u64 {
        let bits = self.peek(count);
        self.bit_offset += count as usize;
        bits
    }

    /// Returns the next `count` bits (at most 64) without consuming them. The caller ensures that they start
    /// before the padding.
    #[inline(always)]
    fn peek(&self, count: u32) -> u64 {
        let (byte, shift) = (self.bit_offset / 8, self.bit_offset % 8);
        let Some(word) = self.bytes.get(byte..byte + 9) else { return 0 };
        let high =
            u64::from_be_bytes([word[0], word[1], word[2], word[3], word[4], word[5], word[6], word[7]]);
        // Nine bytes hold 64 bits from any position.
        let word = high << shift | u64::from(word[8]) >> (8 - shift);
        if count == 0 { 0 } else { word >> (64 - count) }
    }
}

/// Encodes floats and appends them to `out`.
pub(crate) fn encode(values: &[f64], out: &mut Vec<u8>) {
    let mut bits = BitWriter { out, word: 0, free: 64 };
    let (mut previous, mut window) = (None, None);
    for value in values.iter().map(|value| value.to_bits()).chain([END_MARKER]) {
        let Some(last) = previous.replace(value) else {
            bits.put(value, 64);
            continue;
        };
        let xor: u64 = value ^ last;
        if xor == 0 {
            bits.put(0, 1);
            continue;
        }
        let (lead, trail) = (xor.leading_zeros().min(31), xor.trailing_zeros());
        let (lead, trail) = match window {
            Some((window_lead, window_trail)) if lead >= window_lead && trail >= window_trail => {
                bits.put(0b10, 2);
                (window_lead, window_trail)
            }
            _ => {
                bits.put(0b11, 2);
                bits.put(u64::from(lead), 5);
                bits.put(u64::from(64 - lead - trail) & 63, 6);
                (lead, trail)
            }
        };
        window = Some((lead, trail));
        bits.put(xor >> trail, 64 - lead - trail);
    }
    bits.finish();
}

struct BitWriter<'a> {
    out: &'a mut Vec<u8>,
    /// Pending bits, aligned to the most significant end.
    word: u64,
    /// Number of unused bits in `word`.
    free: u32,
}

impl BitWriter<'_> {
    /// Appends the lowest `count` bits. All higher bits must be zero.
    fn put(&mut self, bits: u64, count: u32) {
        if count < self.free {
            self.free -= count;
            self.word |= bits << self.free;
            return;
        }
        let left = count - self.free;
        self.out.extend_from_slice(&(self.word | bits >> left).to_be_bytes());
        self.free = 64 - left;
        self.word = if left == 0 { 0 } else { bits << self.free };
    }

    fn finish(self) {
        let bytes = (64 - self.free).div_ceil(8) as usize;
        self.out.extend_from_slice(&self.word.to_be_bytes()[..bytes]);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn floats_round_trip_exactly(values in prop::collection::vec(
            prop_oneof![Just(0.0), Just(-0.0), Just(1.5), (-100..100i32).prop_map(f64::from), any::<f64>()],
            0..300,
        )) {
            let values: Vec<f64> = values.into_iter().filter(|value| value.is_finite()).collect();
            let (mut bytes, mut decoded) = (Vec::new(), Vec::new());
            encode(&values, &mut bytes);
            decode(&bytes, &mut Vec::new(), &mut decoded).expect("failed to decode the floats");
            let bits = |values: &[f64]| values.iter().map(|value| value.to_bits()).collect::<Vec<_>>();
            prop_assert_eq!(bits(&decoded), bits(&values));
        }

        #[test]
        fn decoding_arbitrary_bytes_terminates(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
            let _ = decode(&bytes, &mut Vec::new(), &mut Vec::new());
        }
    }
}
