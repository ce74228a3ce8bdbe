//! Detects a text's encoding from its first bytes.

/// The UTF-8 byte-order mark, which Windows editors put at the start of a file.
pub const BYTE_ORDER_MARK: &[u8] = b"\xef\xbb\xbf";

/// The byte order of UTF-16 text.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Utf16 {
    Little,
    Big,
}

/// Detects UTF-16 by a byte-order mark, or by alternating zeros in the first four bytes. `text` must contain
/// at least the first line.
#[inline]
pub fn detect_utf16(text: &[u8]) -> Option<Utf16> {
    match text {
        [0xff, 0xfe, ..] => Some(Utf16::Little),
        [0xfe, 0xff, ..] => Some(Utf16::Big),
        [a, 0, b, 0, ..] if *a > 0 && *b > 0 && ![*a, *b].contains(&b'\n') => Some(Utf16::Little),
        [0, a, 0, b, ..] if *a > 0 && *b > 0 && *a != b'\n' => Some(Utf16::Big),
        _ => None,
    }
}
