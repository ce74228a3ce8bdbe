//! Decodes and parses a configuration file, accepting common encodings and line endings.

use toml::Table;

use super::secrets::redact_line;
use super::{ConfigError, Result};

/// Decodes UTF-8 or UTF-16, with or without a byte order mark. Comments may contain invalid UTF-8.
pub(crate) fn decode(bytes: &[u8]) -> Result<String> {
    let text = match bytes {
        [0xff, 0xfe, rest @ ..] => decode_utf16(rest, u16::from_le_bytes)?,
        [0xfe, 0xff, rest @ ..] => decode_utf16(rest, u16::from_be_bytes)?,
        [0xef, 0xbb, 0xbf, rest @ ..] => decode_utf8(rest)?,
        // Without a byte order mark: a configuration starts with an ASCII character and contains no NUL, so a
        // zero in the first two bytes indicates UTF-16.
        [first, 0, ..] if *first != 0 => decode_utf16(bytes, u16::from_le_bytes)?,
        [0, second, ..] if *second != 0 => decode_utf16(bytes, u16::from_be_bytes)?,
        _ => decode_utf8(bytes)?,
    };
    // Accept classic Mac OS line endings and the DOS end-of-file marker.
    let text = if text.contains('\n') { text } else { text.replace('\r', "\n") };
    Ok(text.trim_end_matches(['\u{1a}', '\0']).to_owned())
}

fn decode_utf16(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> Result<String> {
    let units = bytes.as_chunks().0.iter().copied().map(unit);
    char::decode_utf16(units)
        .collect::<Result<String, _>>()
        .map_err(|_| ConfigError("the file is neither UTF-16 nor UTF-8: save it as UTF-8".to_owned()))
}

fn decode_utf8(bytes: &[u8]) -> Result<String> {
    if let Ok(text) = std::str::from_utf8(bytes) {
        return Ok(text.to_owned());
    }
    for (at, line) in bytes.split(|&byte| byte == b'\n').enumerate() {
        if std::str::from_utf8(&line[..comment_start(line)]).is_err() {
            return Err(ConfigError(format!("line {}: invalid UTF-8; save the file as UTF-8", at + 1)));
        }
    }
    Ok(String::from_utf8_lossy(bytes).into_owned())
}

/// Returns the offset of the line's comment, or the line's length if it has none.
fn comment_start(line: &[u8]) -> usize {
    let mut quote = None;
    for (at, &byte) in line.iter().enumerate() {
        match (byte, quote) {
            (b'#', None) => return at,
            (b'"' | b'\'', None) => quote = Some(byte),
            (_, Some(open)) if byte == open => quote = None,
            _ => {}
        }
    }
    line.len()
}

/// Characters that are easily mistaken for ASCII, and the error message for each group.
const LOOKALIKES: [(&[char], &str); 2] = [
    (
        &['\u{201c}', '\u{201d}', '\u{201e}', '\u{2018}', '\u{2019}'],
        "found typographic quotes; use ASCII quotes",
    ),
    (&['\u{a0}', '\u{2007}', '\u{202f}', '\u{3000}'], "found a non-breaking space; use an ASCII space"),
];

/// Maximum number of characters of a line to quote in an error.
const EXCERPT_CHARS_MAX: usize = 60;

/// Parses TOML. An error is a single line that quotes the offending input.
pub(crate) fn parse(text: &str) -> Result<Table> {
    text.parse().map_err(|error: toml::de::Error| {
        let at = error.span().map_or(0, |span| span.start.min(text.len()));
        let line_number = text.as_bytes()[..at].iter().filter(|&&byte| byte == b'\n').count() + 1;
        let line = text.lines().nth(line_number - 1).unwrap_or_default();
        let excerpt: String = redact_line(line.trim()).chars().take(EXCERPT_CHARS_MAX).collect();
        let message = error.message().split_whitespace().collect::<Vec<_>>().join(" ");
        let lookalike = LOOKALIKES.iter().find(|(letters, _)| line.contains(*letters));
        let message = lookalike.map_or(message, |(_, hint)| (*hint).to_owned());
        ConfigError(format!("line {line_number}, `{excerpt}`: {message}"))
    })
}
