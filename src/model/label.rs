//! Stores any Prometheus label value in a series key, which cannot hold a line break or a trailing backslash.
//!
//! The tag has the value's [stored form](stored_form). If that differs, a second tag has the *edits* that
//! [`restore`] the value: if it has a line break, a letter for each `\n`, `n` for a line break and `-` for
//! those two characters, of which the last also stands for all the rest; then `b` for each trailing
//! backslash.
//!
//! ```text
//! path="C:\"             path=C:,__tidemark_path=b
//! path="C:\new<LF>x"     path=C:\new\nx,__tidemark_path=-n
//! ```

use std::borrow::Cow;
use std::collections::BTreeMap;

/// The key of the tag with a label's edits is this prefix and the label's name. Prometheus reserves names
/// that begin with two underscores.
pub const EDITS_PREFIX: &[u8] = b"__tidemark_";

pub fn edits_key(label: &[u8]) -> Vec<u8> {
    [EDITS_PREFIX, label].concat()
}

fn without_trailing_backslashes(text: &[u8]) -> &[u8] {
    &text[..text.iter().rposition(|byte| *byte != b'\\').map_or(0, |last| last + 1)]
}

/// Returns whether a series key can hold `text` as it is.
#[inline]
pub fn is_storable(text: &[u8]) -> bool {
    !text.ends_with(b"\\") && !text.contains(&b'\n')
}

/// Trims trailing backslashes, and replaces each line break with the two characters `\n`.
#[inline]
pub fn stored_form(text: &[u8]) -> Cow<'_, [u8]> {
    let text = without_trailing_backslashes(text);
    if !text.contains(&b'\n') {
        return Cow::Borrowed(text);
    }
    Cow::Owned(Vec::from_iter(text.split(|byte| *byte == b'\n')).join(&b"\\n"[..]))
}

/// Returns the edits that turn the stored form back into `value`. They are empty if it is storable.
pub fn edits(value: &[u8]) -> Vec<u8> {
    let trimmed = without_trailing_backslashes(value);
    let letter = |at: usize| match &trimmed[at..] {
        [b'\n', ..] => Some(b'n'),
        [b'\\', b'n', ..] => Some(b'-'),
        _ => None,
    };
    let mut edits = Vec::from_iter((0..trimmed.len()).filter_map(letter));
    while matches!(edits[..], [.., previous, last] if previous == last) || edits == b"-" {
        edits.pop();
    }
    edits.resize(edits.len() + value.len() - trimmed.len(), b'b');
    edits
}

/// Returns the value that has this stored form and these edits. Line protocol can write any tags, so there
/// may be none.
pub fn restore(stored: &[u8], stored_edits: &[u8]) -> Option<Vec<u8>> {
    let (mut value, mut rest) = (Vec::with_capacity(stored.len() + stored_edits.len()), stored);
    let (letters, backslashes) =
        stored_edits.split_at(stored_edits.partition_point(|letter| *letter != b'b'));
    for &letter in letters.iter().chain(letters.last().into_iter().cycle()) {
        let Some(at) = rest.windows(2).position(|pair| pair == b"\\n") else { break };
        value.extend_from_slice(&rest[..at]);
        value.extend_from_slice(if letter == b'n' { b"\n" } else { b"\\n" });
        rest = &rest[at + 2..];
    }
    value.extend_from_slice(rest);
    value.resize(value.len() + backslashes.len(), b'\\');
    (edits(&value) == stored_edits && *stored_form(&value) == *stored).then_some(value)
}

/// Returns the name of a label that begins with [`EDITS_PREFIX`] and would not be read back as it is: it
/// would pass for another label's edits, take their place, or need edits of its own.
pub fn conflict_with_edits<'a>(labels: &[(&'a [u8], &'a [u8])]) -> Option<&'a [u8]> {
    if !labels.iter().any(|(name, _)| name.starts_with(EDITS_PREFIX)) {
        return None;
    }
    let values = BTreeMap::from_iter(labels.iter().copied());
    labels.iter().filter(|(_, value)| !value.is_empty()).find_map(|&(name, value)| {
        let other = values.get(name.strip_prefix(EDITS_PREFIX)?).copied().unwrap_or_default();
        (!is_storable(value) || !is_storable(other) || restore(other, value).is_some()).then_some(name)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn edits_have_their_documented_form() {
        for (value, stored, expected) in [
            ("C:\\", "C:", "b"),
            ("C:\\new\nx\\n", "C:\\new\\nx\\n", "-n-"),
            ("\n\n\n\\", "\\n\\n\\n", "nb"),
            ("\\\\", "", "bb"),
            ("\\n", "\\n", ""),
        ] {
            assert_eq!(*stored_form(value.as_bytes()), *stored.as_bytes());
            assert_eq!(edits(value.as_bytes()), expected.as_bytes());
        }
    }

    #[test]
    fn every_value_is_restored() {
        for length in 0..=6 {
            for digits in 0..4usize.pow(length) {
                let value = Vec::from_iter((0..length).map(|at| b"\\\nnb"[digits >> (2 * at) & 3]));
                let (stored, edits) = (stored_form(&value), edits(&value));
                assert!(is_storable(&stored) && edits.is_empty() == is_storable(&value), "{value:?}");
                assert_eq!(restore(&stored, &edits), Some(value));
            }
        }
    }

    #[test]
    fn edits_that_do_not_fit_restore_nothing() {
        for edits in ["?", "-", "nn", "n-", "bn", "web"] {
            assert_eq!(restore(b"a\\nb", edits.as_bytes()), None, "{edits}");
        }
    }
}
