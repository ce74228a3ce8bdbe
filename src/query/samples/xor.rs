//! Encodes samples as a Prometheus XOR chunk. Bits fill each byte from the most significant one.
//!
//! ```text
//! chunk   count (2 bytes, big-endian) | time (zigzag varint) | value (8 bytes)
//!         | time difference (varint) | value | for each further sample: time, value
//! time    the change of the difference: 0 | 10 and 14 bits | 110 and 17 | 1110 and 20 | 1111 and 64
//! value   the XOR with the last: 0 | 10 and the bits of the last window
//!         | 11, leading zeros (5 bits), the window's length (6 bits, 0 for 64) and its bits
//! ```

/// The samples of a full chunk, as in Prometheus. Its reader decodes from the start of a chunk to seek.
pub const CHUNK_SAMPLES: usize = 120;

/// A sample takes at most 145 bits, and its share of a full chunk's header.
pub const SAMPLE_BYTES_MAX: u64 = 19;

/// Appends the chunk of 1 to [`CHUNK_SAMPLES`] samples, whose times ascend.
pub fn encode(times: &[i64], values: &[f64], out: &mut Vec<u8>) {
    assert!(times.len() == values.len() && (1..=CHUNK_SAMPLES).contains(&times.len()));
    out.extend_from_slice(&(times.len() as u16).to_be_bytes());
    put_varint(((times[0] << 1) ^ (times[0] >> 63)) as u64, out);
    out.extend_from_slice(&values[0].to_bits().to_be_bytes());
    let Some(&(mut time)) = times.get(1) else { return };
    let (mut step, mut bits) = (time.wrapping_sub(times[0]), values[1].to_bits());
    put_varint(step as u64, out);
    let mut writer = Writer { out, word: 0, free: 64, window: 0, window_shift: 0, window_length: 0 };
    writer.put_value(bits ^ values[0].to_bits());
    for (&next_time, next_value) in times[2..].iter().zip(&values[2..]) {
        let (next_step, next_bits) = (next_time.wrapping_sub(time), next_value.to_bits());
        writer.put_time(next_step.wrapping_sub(step));
        writer.put_value(next_bits ^ bits);
        (time, step, bits) = (next_time, next_step, next_bits);
    }
    let used_bytes = (64 - writer.free).div_ceil(8) as usize;
    writer.out.extend_from_slice(&writer.word.to_be_bytes()[..used_bytes]);
}

fn put_varint(mut number: u64, out: &mut Vec<u8>) {
    while number >= 0x80 {
        out.push(number as u8 | 0x80);
        number >>= 7;
    }
    out.push(number as u8);
}

struct Writer<'a> {
    out: &'a mut Vec<u8>,
    /// The bits that are not in `out` yet, and the number of unused ones below them, from 1 to 64.
    word: u64,
    free: u32,
    /// A mask of the bits that the last window covers, with its position.
    window: u64,
    window_shift: u32,
    window_length: u32,
}

impl Writer<'_> {
    /// Appends 1 to 64 bits. The higher bits of `bits` must be zero.
    #[inline(always)]
    fn put(&mut self, bits: u64, length: u32) {
        if length < self.free {
            self.free -= length;
            self.word |= bits << self.free;
        } else {
            let rest = length - self.free;
            self.out.extend_from_slice(&(self.word | bits >> rest).to_be_bytes());
            // Two shifts, because `rest` may be 0.
            (self.word, self.free) = (bits << 1 << (63 - rest), 64 - rest);
        }
    }

    #[inline(always)]
    fn put_time(&mut self, change: i64) {
        // Unlike in two's complement, n bits hold -(2^(n-1) - 1) to 2^(n-1).
        let fits = |length: u32| (1 - (1 << (length - 1))..=1 << (length - 1)).contains(&change);
        let with_prefix = |prefix: u64, length: u32| prefix << length | change as u64 & ((1 << length) - 1);
        match change {
            0 => self.put(0, 1),
            _ if fits(14) => self.put(with_prefix(0b10, 14), 16),
            _ if fits(17) => self.put(with_prefix(0b110, 17), 20),
            _ if fits(20) => self.put(with_prefix(0b1110, 20), 24),
            _ => {
                self.put(0b1111, 4);
                self.put(change as u64, 64);
            }
        }
    }

    #[inline(always)]
    fn put_value(&mut self, xor: u64) {
        if xor == 0 {
            return self.put(0, 1);
        }
        if xor & !self.window == 0 {
            self.put(0b10, 2);
        } else {
            let (leading, shift) = (xor.leading_zeros().min(31), xor.trailing_zeros());
            (self.window_shift, self.window_length) = (shift, 64 - leading - shift);
            self.window = u64::MAX >> leading & u64::MAX << shift;
            self.put(u64::from(0b11 << 11 | leading << 6 | (self.window_length % 64)), 13);
        }
        self.put(xor >> self.window_shift, self.window_length);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks the bits that follow the first sample, which is 0 at time 0, and a time difference of 1.
    #[track_caller]
    fn check(change: i64, xors: [u64; 2], expected: &str) {
        let mut chunk = Vec::new();
        encode(&[0, 1, 2 + change], &[0, xors[0], xors[0] ^ xors[1]].map(f64::from_bits), &mut chunk);
        assert_eq!(chunk[..12], [0, 3, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1]);
        let expected = expected.replace(' ', "");
        let padded = format!("{expected:0<width$}", width = expected.len().next_multiple_of(8));
        assert_eq!(String::from_iter(chunk[12..].iter().map(|byte| format!("{byte:08b}"))), padded);
    }

    #[test]
    fn times_take_the_shortest_form_that_holds_them() {
        check(0, [0, 0], "0 0 0");
        check(8192, [0, 0], "0 10 10000000000000 0");
        check(-8191, [0, 0], "0 10 10000000000001 0");
        check(-8192, [0, 0], "0 110 11110000000000000 0");
        check(1 << 19, [0, 0], "0 1110 10000000000000000000 0");
        check((1 << 19) + 1, [0, 0], &format!("0 1111 {:064b} 0", (1 << 19) + 1));
    }

    #[test]
    fn values_reuse_a_window_that_covers_them() {
        check(0, [0b101 << 60, 1 << 61], "11 00001 000011 101 0 10 010");
        check(0, [1 << 61, 1 << 62], "11 00010 000001 1 0 11 00001 000001 1");
        check(0, [1, 0], &format!("11 11111 100001 {:033b} 0 0", 1));
        check(0, [u64::MAX, 1], &format!("11 00000 000000 {:b} 0 10 {:064b}", u64::MAX, 1));
    }
}
