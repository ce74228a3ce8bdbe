//! Finds the boundaries of TLS records, because rustls does not tell whether it holds part of one.
//!
//! ```text
//! type: u8 | version: u16 | length: u16, big-endian | payload
//! ```

const HEADER_BYTES: usize = 5;

/// A position in a stream of TLS records.
#[derive(Default)]
pub(super) struct RecordPosition {
    /// The bytes of the current record that have passed.
    offset: usize,
    /// The last two bytes of the header so far, which end up as the payload's length.
    length: u16,
}

impl RecordPosition {
    pub(super) fn advance(&mut self, mut bytes: &[u8]) {
        while let Some(&byte) = bytes.first() {
            let count = if self.offset < HEADER_BYTES {
                self.length = self.length << 8 | u16::from(byte);
                1
            } else {
                bytes.len().min(self.record_bytes() - self.offset)
            };
            self.offset = (self.offset + count) % self.record_bytes();
            bytes = &bytes[count..];
        }
    }

    pub(super) fn is_inside_record(&self) -> bool {
        self.offset > 0
    }

    fn record_bytes(&self) -> usize {
        HEADER_BYTES + usize::from(self.length)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn boundaries_are_found_however_the_input_is_split() {
        let record = |length: u16| [&[23, 3, 3], &length.to_be_bytes()[..], &vec![0; length.into()]].concat();
        let input = [1, 0, 300].map(record).concat();
        for size in 1..=input.len() {
            let (mut position, mut offset) = (RecordPosition::default(), 0);
            for chunk in input.chunks(size) {
                position.advance(chunk);
                offset += chunk.len();
                assert_eq!(position.is_inside_record(), ![6, 11, 316].contains(&offset), "{size} {offset}");
            }
        }
    }
}
