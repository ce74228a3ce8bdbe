//! Notices where a server has replaced invalid UTF-8 in JSON.
//!
//! Go's encoder writes the escape `\ufffd` for an invalid byte, but copies a stored U+FFFD unescaped. The
//! difference is lost once the JSON is parsed.

use std::io::{self, Read};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

const ESCAPE: &[u8] = br"\ufffd";

/// Passes JSON on unchanged, and sets a flag if it has the escape.
pub(super) struct EscapeScanner<R> {
    json: R,
    /// The length of the prefix of [`ESCAPE`] with which the bytes so far end.
    matched: usize,
    is_found: Arc<AtomicBool>,
}

impl<R> EscapeScanner<R> {
    pub(super) fn new(json: R, is_found: Arc<AtomicBool>) -> Self {
        Self { json, matched: 0, is_found }
    }

    fn scan(&mut self, bytes: &[u8]) {
        if self.matched == 0 && memchr::memchr(b'\\', bytes).is_none() {
            return;
        }
        for &byte in bytes {
            self.matched = match self.matched {
                matched if byte == ESCAPE[matched] => matched + 1,
                // The second byte of another escape starts none, even if it is a backslash.
                1 => 0,
                _ => usize::from(byte == b'\\'),
            };
            if self.matched == ESCAPE.len() {
                self.is_found.store(true, Ordering::Relaxed);
                self.matched = 0;
            }
        }
    }
}

impl<R: Read> Read for EscapeScanner<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.json.read(buffer)?;
        self.scan(&buffer[..length]);
        Ok(length)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_escape_is_found_wherever_a_read_ends() {
        let check = |json: &str, expected| {
            for at in 0..json.len() {
                let (head, tail) = json.as_bytes().split_at(at);
                let mut scanner = EscapeScanner::new(head.chain(tail), Arc::default());
                assert_eq!(io::read_to_string(&mut scanner).unwrap(), json);
                assert_eq!(scanner.is_found.load(Ordering::Relaxed), expected, "{json} at {at}");
            }
        };
        check(r"a\ufffdb", true);
        check(r"\\\ufffd", true);
        check(r"\u003c\ufffd", true);
        check(r"\\ufffd", false);
        check("\u{fffd} ufffd", false);
    }
}
