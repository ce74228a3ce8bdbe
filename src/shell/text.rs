//! Decodes text files in UTF-8, with or without a byte order mark, or in UTF-16.
//!
//! Legacy code pages cannot be detected reliably, so invalid UTF-8 is reported with its line number and a
//! hint for converting the file.

use std::io::{self, Read};

use tidemark_line_protocol::encoding::{BYTE_ORDER_MARK, Utf16, detect_utf16};

use super::error::{Error, Result};

/// Number of input bytes to transcode at a time.
const CHUNK_BYTES: usize = 64 << 10;

/// Decodes the contents of a script file.
pub(crate) fn decode(mut bytes: Vec<u8>) -> Result<String> {
    if let Some(order) = detect_utf16(&bytes) {
        let mut text = Vec::new();
        Utf16Reader::new(bytes.as_slice(), order).read_to_end(&mut text).map_err(Error::other)?;
        bytes = text;
    }
    if bytes.starts_with(BYTE_ORDER_MARK) {
        bytes.drain(..BYTE_ORDER_MARK.len());
    }
    // Classic Mac OS and some spreadsheets end lines with a bare carriage return.
    if !bytes.contains(&b'\n') {
        bytes.iter_mut().filter(|byte| **byte == b'\r').for_each(|byte| *byte = b'\n');
    }
    String::from_utf8(bytes).map_err(|error| {
        let (at, bytes) = (error.utf8_error().valid_up_to(), error.as_bytes());
        let number = bytes[..at].iter().filter(|byte| **byte == b'\n').count() + 1;
        let start = bytes[..at].iter().rposition(|byte| *byte == b'\n').map_or(0, |newline| newline + 1);
        let end =
            bytes[at..].iter().position(|byte| *byte == b'\n').map_or(bytes.len(), |length| at + length);
        invalid_utf8_message(number as u64, &bytes[start..end]).into()
    })
}

/// Returns the error message for a line that is not valid UTF-8.
pub(crate) fn invalid_utf8_message(number: u64, line: &[u8]) -> String {
    /// Maximum number of characters to quote from the line.
    const PREVIEW_CHARS_MAX: usize = 60;
    let text: String = String::from_utf8_lossy(line).chars().take(PREVIEW_CHARS_MAX).collect();
    format!(
        "line {number} is not UTF-8: {:?}; convert the file first, for example with \
         `iconv -f WINDOWS-1252 -t UTF-8`",
        text.trim_end()
    )
}

/// A reader that transcodes UTF-16 to UTF-8.
pub(crate) struct Utf16Reader<R> {
    inner: R,
    order: Utf16,
    /// The bytes of an incomplete character at the end of the previous chunk.
    partial_char_bytes: Vec<u8>,
    /// The current chunk, transcoded to UTF-8.
    text: Vec<u8>,
    /// Number of bytes of `text` already returned.
    consumed: usize,
}

impl<R: Read> Utf16Reader<R> {
    pub(crate) fn new(inner: R, order: Utf16) -> Self {
        Self { inner, order, partial_char_bytes: Vec::new(), text: Vec::new(), consumed: 0 }
    }

    /// Transcodes the next chunk. Returns `false` at the end of the input.
    fn transcode_chunk(&mut self) -> io::Result<bool> {
        let mut bytes = std::mem::take(&mut self.partial_char_bytes);
        let is_eof = self.inner.by_ref().take(CHUNK_BYTES as u64).read_to_end(&mut bytes)? == 0;
        let mut units: Vec<u16> = bytes
            .as_chunks()
            .0
            .iter()
            .map(|&pair| match self.order {
                Utf16::Little => u16::from_le_bytes(pair),
                Utf16::Big => u16::from_be_bytes(pair),
            })
            .collect();
        // Hold back a high surrogate until the low surrogate arrives.
        if !is_eof && units.last().is_some_and(|unit| (0xd800..0xdc00).contains(unit)) {
            units.pop();
        }
        self.partial_char_bytes = bytes.split_off(2 * units.len());
        let invalid_data =
            || io::Error::new(io::ErrorKind::InvalidData, "the UTF-16 input is truncated or invalid");
        if is_eof && !self.partial_char_bytes.is_empty() {
            return Err(invalid_data());
        }
        self.text = String::from_utf16(&units).map_err(|_| invalid_data())?.into_bytes();
        self.consumed = 0;
        Ok(!is_eof)
    }
}

impl<R: Read> Read for Utf16Reader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.consumed == self.text.len() {
            if !self.transcode_chunk()? && self.text.is_empty() {
                return Ok(0);
            }
        }
        let count = buffer.len().min(self.text.len() - self.consumed);
        buffer[..count].copy_from_slice(&self.text[self.consumed..self.consumed + count]);
        self.consumed += count;
        Ok(count)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn utf16_bytes(text: &str, order: Utf16) -> Vec<u8> {
        let bytes = |unit: u16| if order == Utf16::Little { unit.to_le_bytes() } else { unit.to_be_bytes() };
        text.encode_utf16().flat_map(bytes).collect()
    }

    #[test]
    fn supported_encodings_decode_to_the_same_text() {
        let text = "SHOW DATABASES -- é 😀\n".repeat(5_000);
        assert_eq!(decode(text.clone().into_bytes()).as_ref(), Ok(&text));
        assert_eq!(decode([BYTE_ORDER_MARK, text.as_bytes()].concat()).as_ref(), Ok(&text));
        assert_eq!(decode(text.replace('\n', "\r").into_bytes()).as_ref(), Ok(&text));
        for order in [Utf16::Little, Utf16::Big] {
            assert_eq!(decode(utf16_bytes(&text, order)).as_ref(), Ok(&text));
            assert_eq!(decode(utf16_bytes(&format!("\u{feff}{text}"), order)).as_ref(), Ok(&text));
            let mut truncated = utf16_bytes("use d", order);
            truncated.pop();
            assert!(decode(truncated).unwrap_err().message().contains("truncated"));
        }
    }

    #[test]
    fn invalid_utf8_is_reported_with_its_line_number() {
        let error = decode(b"use d\r\nselect Z\xfcrich\r\n".to_vec()).unwrap_err().to_string();
        assert!(error.starts_with("line 2 is not UTF-8: \"select Z\u{fffd}rich\"; convert"), "{error}");
    }
}
