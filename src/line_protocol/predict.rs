//! Matchers for text that repeats from line to line: field names, tag names and timestamps. They compare
//! whole words instead of single bytes.

/// The number of bytes compared at once. Longer text needs a second comparison.
pub(super) const EXPECTED_BYTES: usize = 32;
const WORDS: usize = EXPECTED_BYTES / 8;

/// A byte string, preprocessed for fast matching at a given position in a body.
#[derive(Debug, Clone)]
pub(super) struct ExpectedText {
    /// The first [`EXPECTED_BYTES`] bytes. `mask` selects those that belong to the text.
    bytes: [u64; WORDS],
    mask: [u64; WORDS],
    /// The length in bytes.
    pub length: u32,
    /// The full text, if it is longer than [`EXPECTED_BYTES`].
    full_text: Option<Box<[u8]>>,
}

impl ExpectedText {
    pub(crate) fn new(text: &[u8]) -> Self {
        let (mut bytes, mut mask) = ([0; EXPECTED_BYTES], [0; EXPECTED_BYTES]);
        for (nth, &byte) in text.iter().take(EXPECTED_BYTES).enumerate() {
            (bytes[nth], mask[nth]) = (byte, 0xff);
        }
        Self {
            bytes: words(&bytes),
            mask: words(&mask),
            length: text.len() as u32,
            full_text: (text.len() > EXPECTED_BYTES).then(|| text.into()),
        }
    }

    /// Returns true if the text occurs at `at`. Always returns false if fewer than [`EXPECTED_BYTES`] bytes
    /// remain.
    #[inline(always)]
    pub(crate) fn matches_at(&self, body: &[u8], at: usize) -> bool {
        let Some(window) = body.get(at..).and_then(|rest| rest.first_chunk()) else { return false };
        self.matches_prefix(window) && self.full_text.as_ref().is_none_or(|long| body[at..].starts_with(long))
    }

    /// Returns true if `text` starts with the expected text. Only the first [`EXPECTED_BYTES`] bytes are
    /// compared.
    #[inline(always)]
    pub(crate) fn matches_prefix(&self, text: &[u8; EXPECTED_BYTES]) -> bool {
        let window = words(text);
        let diff = |nth: usize| (window[nth] ^ self.bytes[nth]) & self.mask[nth];
        diff(0) | diff(1) | diff(2) | diff(3) == 0
    }
}

#[inline(always)]
fn words(bytes: &[u8; EXPECTED_BYTES]) -> [u64; WORDS] {
    let (words, _) = bytes.as_chunks::<8>();
    std::array::from_fn(|nth| u64::from_le_bytes(words[nth]))
}

/// The previous line's timestamp, cached because clients send many lines with the same one.
#[derive(Debug, Clone, Copy)]
pub(super) struct CachedTimestamp {
    /// The first, middle and last 8 bytes of the timestamp's text.
    parts: [u64; 3],
    /// The length of the text in bytes, including the leading space and the newline.
    pub length: usize,
    pub timestamp: i64,
}

/// The size of each of the three compared parts.
const PART_BYTES: usize = 8;

impl CachedTimestamp {
    /// Caches `text`, which includes the leading space and the newline. Returns `None` unless it is 8 to 24
    /// bytes long.
    #[inline]
    pub(crate) fn new(text: &[u8], timestamp: i64) -> Option<Self> {
        let length = text.len();
        (PART_BYTES..=3 * PART_BYTES).contains(&length).then(|| Self {
            parts: parts(text),
            length,
            timestamp,
        })
    }

    /// Returns true if the cached text occurs at `at`.
    #[inline(always)]
    pub(crate) fn matches_at(&self, body: &[u8], at: usize) -> bool {
        let Some(text) = body.get(at..at + self.length) else { return false };
        let (window, last) = (parts(text), &self.parts);
        // Compare as integers, because an array comparison would go through memory.
        (window[0] ^ last[0]) | (window[1] ^ last[1]) | (window[2] ^ last[2]) == 0
    }
}

/// Returns the first, middle and last 8 bytes of an 8- to 24-byte text. Together they cover all of it.
#[inline(always)]
fn parts(text: &[u8]) -> [u64; 3] {
    let part = |at: usize| {
        u64::from_le_bytes(text[at..at + PART_BYTES].try_into().expect("BUG: slice is not 8 bytes long"))
    };
    let last = text.len() - PART_BYTES;
    [part(0), part(last / 2), part(last)]
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn expected_text_compares_every_byte() {
        for name in ["abc=", "a_name_of_more_than_thirty_two_bytes="] {
            let text = ExpectedText::new(name.as_bytes());
            let body = format!("{name}1,more text after it, and still more");
            assert!(text.matches_at(body.as_bytes(), 0));
            for at in 0..name.len() {
                let mut other = body.clone().into_bytes();
                other[at] ^= 1;
                assert!(!text.matches_at(&other, 0), "{}", String::from_utf8_lossy(&other));
            }
            assert!(!text.matches_at(name.as_bytes(), 1));
        }
    }

    proptest! {
        #[test]
        fn cached_timestamp_compares_every_byte(
            digits in "[0-9]{1,30}", at: prop::sample::Index, other in b'0'..=b'9',
        ) {
            let mut text = format!("{digits}\n").into_bytes();
            let last = CachedTimestamp::new(&text, 7);
            prop_assert_eq!(last.is_some(), (8..=24).contains(&text.len()));
            let Some(last) = last else { return Ok(()) };
            prop_assert!(last.matches_at(&text, 0));
            prop_assert!(!last.matches_at(&text, 1));
            let at = at.index(digits.len());
            let is_same = text[at] == other;
            text[at] = other;
            prop_assert_eq!(last.matches_at(&text, 0), is_same);
        }
    }
}
