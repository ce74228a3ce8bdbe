//! Protects text in a CSV file from spreadsheets, which would read it as a formula, a number or a date.
//!
//! A spreadsheet that splits lines at semicolons or tabs ignores our quotes, because they are not at the
//! start of its cells. It starts a new cell at each such character, and at each line break. Each of those
//! parts gets an apostrophe if it is at risk. Its own leading apostrophes are ignored in that decision, so
//! `=1` becomes `'=1`, `'=1` becomes `''=1`, and [`unescape`] restores any text.

use std::borrow::Cow;

/// Adds an apostrophe before each part of `text` that is at risk.
pub fn escape(text: &[u8]) -> Cow<'_, [u8]> {
    if !parts(text).any(|(_, is_at_risk)| is_at_risk) {
        return Cow::Borrowed(text);
    }
    let mut escaped = Vec::with_capacity(text.len() + 1);
    for (part, is_at_risk) in parts(text) {
        escaped.extend(is_at_risk.then_some(b'\''));
        escaped.extend_from_slice(part);
    }
    Cow::Owned(escaped)
}

/// Removes the apostrophes that [`escape`] has added.
pub fn unescape(text: &str) -> Cow<'_, str> {
    if !text.contains('\'') {
        return Cow::Borrowed(text);
    }
    let restored = parts(text.as_bytes())
        .map(|(part, is_at_risk)| part.strip_prefix(b"'").filter(|_| is_at_risk).unwrap_or(part));
    Cow::Owned(restored.map(String::from_utf8_lossy).collect())
}

/// Returns each part with its separator, and whether it is at risk.
fn parts(text: &[u8]) -> impl Iterator<Item = (&[u8], bool)> {
    let parts = text.split_inclusive(|byte| matches!(byte, b';' | b'\t' | b'\r' | b'\n'));
    parts.enumerate().map(|(index, part)| {
        let bare = &part[part.iter().take_while(|byte| **byte == b'\'').count()..];
        (part, is_formula(bare) || index == 0 && (matches!(bare, b"\t" | b"\r") || looks_numeric(bare)))
    })
}

/// Skips leading spaces and quotes, which a spreadsheet may remove.
fn is_formula(cell: &[u8]) -> bool {
    matches!(cell.iter().find(|byte| !matches!(byte, b' ' | b'"')), Some(b'=' | b'+' | b'-' | b'@'))
}

/// Returns whether `text` could be read as a number, date or time. A spreadsheet would drop digits from
/// `007`, `16.10` or a long number. IPv4 addresses are safe.
fn looks_numeric(text: &[u8]) -> bool {
    let is_address = text.split(|byte| *byte == b'.').count() == 4
        && text.iter().all(|byte| byte.is_ascii_digit() || *byte == b'.');
    !is_address
        && text.iter().any(u8::is_ascii_digit)
        && text.iter().all(|byte| byte.is_ascii_digit() || b" .,:/-+%eE".contains(byte))
}
