//! Request bodies that are reused with later timestamps, so that no point is written twice.

use crate::workload;

/// The number of digits in a nanosecond timestamp, until the year 2286.
const TIME_DIGITS: usize = 19;

/// A request body whose timestamps can be shifted in place.
pub struct ShiftableBody {
    pub bytes: Vec<u8>,
    pub lines: u64,
    /// The byte offsets of the timestamps.
    time_offsets: Vec<u32>,
    /// The original timestamps, in the order of `time_offsets`.
    times: Vec<i64>,
}

impl ShiftableBody {
    pub fn new(body: workload::Body) -> Self {
        let mut time_offsets = Vec::with_capacity(body.lines as usize);
        let mut times = Vec::with_capacity(body.lines as usize);
        for (at, byte) in body.bytes.iter().enumerate() {
            if *byte == b'\n' {
                let digits = &body.bytes[at - TIME_DIGITS..at];
                time_offsets.push((at - TIME_DIGITS) as u32);
                times.push(digits.iter().fold(0, |value, digit| value * 10 + i64::from(digit - b'0')));
            }
        }
        Self { lines: u64::from(body.lines), bytes: body.bytes, time_offsets, times }
    }

    /// Sets each timestamp to its original value plus `offset_ns`.
    ///
    /// Consecutive lines usually share a timestamp, so it is formatted once for all of them. This leaves more
    /// CPU time for a server on the same machine.
    pub fn shift_timestamps(&mut self, offset_ns: i64) {
        let (mut formatted, mut digits) = (None, [b'0'; TIME_DIGITS]);
        for (at, time) in self.time_offsets.iter().zip(&self.times) {
            if formatted != Some(*time) {
                formatted = Some(*time);
                let mut rest = time + offset_ns;
                for digit in digits.iter_mut().rev() {
                    *digit = b'0' + (rest % 10) as u8;
                    rest /= 10;
                }
            }
            self.bytes[*at as usize..*at as usize + TIME_DIGITS].copy_from_slice(&digits);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shifting_changes_only_the_timestamps() {
        let bytes = b"m v=1 1451606400000000000\nm v=2 1451606410000000000\n".to_vec();
        let mut body = ShiftableBody::new(workload::Body { bytes, lines: 2, values: 2 });
        body.shift_timestamps(90_000_000_000);
        let text = String::from_utf8(body.bytes.clone()).expect("the body is not UTF-8");
        assert_eq!(text, "m v=1 1451606490000000000\nm v=2 1451606500000000000\n");
        body.shift_timestamps(0);
        assert!(body.bytes.ends_with(b"v=2 1451606410000000000\n"));
    }
}
