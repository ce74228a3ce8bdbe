//! From the bytes of a file to its keys, whatever editor saved it.

use toml::Table;

use super::secrets::redact_line;
use super::{ConfigError, Result};

/// The text of a file: UTF-8 or UTF-16, with a byte order mark or without. In comments any bytes may stand.
pub fn text_of(bytes: &[u8]) -> Result<String, String> {
    let text = match bytes {
        [0xff, 0xfe, rest @ ..] => wide(rest, u16::from_le_bytes)?,
        [0xfe, 0xff, rest @ ..] => wide(rest, u16::from_be_bytes)?,
        [0xef, 0xbb, 0xbf, rest @ ..] => narrow(rest)?,
        // No configuration begins with a character beyond Latin, and none holds a zero.
        [first, 0, ..] if *first != 0 => wide(bytes, u16::from_le_bytes)?,
        [0, second, ..] if *second != 0 => wide(bytes, u16::from_be_bytes)?,
        _ => narrow(bytes)?,
    };
    // The line ends of old Macs, and the mark that some editors of DOS put at the end.
    let text = if text.contains('\n') { text } else { text.replace('\r', "\n") };
    Ok(text.trim_end_matches(['\u{1a}', '\0']).to_owned())
}

fn wide(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> Result<String, String> {
    let units = bytes.chunks_exact(2).map(|pair| unit([pair[0], pair[1]]));
    char::decode_utf16(units)
        .collect::<Result<String, _>>()
        .map_err(|_| "the file is neither UTF-16 nor UTF-8: save it as UTF-8".to_owned())
}

fn narrow(bytes: &[u8]) -> Result<String, String> {
    if let Ok(text) = std::str::from_utf8(bytes) {
        return Ok(text.to_owned());
    }
    for (at, line) in bytes.split(|&byte| byte == b'\n').enumerate() {
        if std::str::from_utf8(&line[..comment_at(line)]).is_err() {
            return Err(format!("line {}: letters that are not UTF-8: save the file as UTF-8", at + 1));
        }
    }
    Ok(String::from_utf8_lossy(bytes).into_owned())
}

/// Where the comment of a line begins; its end if it has none.
fn comment_at(line: &[u8]) -> usize {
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

/// Letters that look like others, and what they should be.
const LOOKALIKES: [(&[char], &str); 2] = [
    (&['\u{201c}', '\u{201d}', '\u{201e}', '\u{2018}', '\u{2019}'], "the quotes must be plain ones: \"…\""),
    (&['\u{a0}', '\u{2007}', '\u{202f}', '\u{3000}'], "there is a no-break space in it, write a plain one"),
];

/// Of a line in an error.
const LINE_SHOWN_MAX: usize = 60;

/// The keys of a text; an error names the line in one sentence.
pub fn parse(text: &str) -> Result<Table> {
    text.parse().map_err(|error: toml::de::Error| {
        let at = error.span().map_or(0, |span| span.start.min(text.len()));
        let number = text.as_bytes()[..at].iter().filter(|&&byte| byte == b'\n').count() + 1;
        let line = text.lines().nth(number - 1).unwrap_or_default();
        let shown: String = redact_line(line.trim()).chars().take(LINE_SHOWN_MAX).collect();
        let message = error.message().split_whitespace().collect::<Vec<_>>().join(" ");
        let alike = LOOKALIKES.iter().find(|(letters, _)| line.contains(*letters));
        let message = alike.map_or(message, |(_, what)| (*what).to_owned());
        ConfigError(format!("line {number}, `{shown}`: {message}"))
    })
}
