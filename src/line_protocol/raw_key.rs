//! Canonicalizes a series key that is not part of a line, such as one read from InfluxDB's data files.

use super::line::{Line, read_key};

/// A series key parser with reusable buffers.
#[derive(Debug, Default)]
pub struct KeyReader {
    line: Line,
    text: Vec<u8>,
    key: Vec<u8>,
}

impl KeyReader {
    /// Returns the canonical form of a key, or `None` if it is not a valid line protocol key.
    pub fn canonical(&mut self, raw: &[u8]) -> Option<&[u8]> {
        self.text.clear();
        self.text.extend_from_slice(raw);
        // In a line, a space terminates the key.
        self.text.push(b' ');
        if read_key(&self.text, &mut self.line).ok()? != raw.len() {
            return None;
        }
        if self.line.key_is_canonical(&self.text) {
            return Some(&self.text[..raw.len()]);
        }
        self.key.clear();
        self.line.put_key(&self.text, &mut self.key);
        Some(&self.key)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn standalone_key_parses_as_it_does_in_a_line() {
        let mut reader = KeyReader::default();
        let mut check = |raw: &str, expected: Option<&str>| {
            let key = reader.canonical(raw.as_bytes());
            assert_eq!(key.map(String::from_utf8_lossy), expected.map(Into::into), "{raw}");
        };
        check("m,a=1,b=2", Some("m,a=1,b=2"));
        check(r"my\ m\,,a=x\ y", Some(r"my\ m\,,a=x\ y"));
        check(r"eq\=al,a==x", Some(r"eq=al,a=\=x"));
        check("m,b=2,a=1", Some("m,a=1,b=2"));
        check("m x,a=1", None);
        check(",a=1", None);
        check("", None);
    }
}
