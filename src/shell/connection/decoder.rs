//! Decodes MessagePack one token at a time. Memory grows with the bytes that arrive, never with a length
//! that they announce.

use std::fmt;
use std::io::{self, Read};

pub(super) const MESSAGE_PACK: &str = "application/x-msgpack";

/// The initial size of the buffer. Only a longer string makes it grow.
const BUFFER_BYTES: usize = 64 << 10;

/// The extension type of InfluxDB's times.
const TIME_EXTENSION: u8 = 5;

/// The reason why a response body could not be read.
#[derive(Debug)]
pub(super) enum DecodeError {
    Io(io::Error),
    EndedEarly,
    Invalid(String),
}

impl fmt::Display for DecodeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Io(error) => error.fmt(f),
            Self::EndedEarly => f.write_str("the response ended before its last chunk"),
            Self::Invalid(reason) => f.write_str(reason),
        }
    }
}

impl DecodeError {
    pub(super) fn expected(what: &str) -> Self {
        Self::Invalid(format!("expected {what}"))
    }
}

/// A value, or the start of an array or a map.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum Token<'a> {
    Null,
    Boolean(bool),
    Float(f64),
    /// A number below 128 in the short encoding, which does not say whether its type is signed.
    Small(u8),
    Integer(i64),
    Unsigned(u64),
    Time {
        seconds: i64,
        nanoseconds: u32,
    },
    String(&'a [u8]),
    /// The number of items that follow.
    Array(u64),
    /// The number of pairs that follow.
    Map(u64),
}

pub(super) struct Decoder<R> {
    input: R,
    /// The bytes in `start..end` are unread.
    buffer: Vec<u8>,
    start: usize,
    end: usize,
    /// Where the current [`peek`](Self::peek) has started.
    mark: Option<usize>,
}

impl<R: Read> Decoder<R> {
    pub(super) fn new(input: R) -> Self {
        Self { input, buffer: vec![0; BUFFER_BYTES], start: 0, end: 0, mark: None }
    }

    /// Waits for another byte or for the end of the input.
    pub(super) fn has_more(&mut self) -> Result<bool, DecodeError> {
        match self.start < self.end {
            true => Ok(true),
            false => match self.fill(1) {
                Err(DecodeError::EndedEarly) => Ok(false),
                filled => filled.map(|()| true),
            },
        }
    }

    /// Calls `read`, and then makes the bytes that it has read unread again.
    pub(super) fn peek<T>(&mut self, read: impl FnOnce(&mut Self) -> T) -> T {
        self.mark = Some(self.start);
        let result = read(self);
        self.start = self.mark.take().expect("BUG: peeks are nested");
        result
    }

    pub(super) fn next(&mut self) -> Result<Token<'_>, DecodeError> {
        let marker = self.take(1)?[0];
        Ok(match marker {
            0x00..=0x7f => Token::Small(marker),
            0x80..=0x8f => Token::Map((marker - 0x80).into()),
            0x90..=0x9f => Token::Array((marker - 0x90).into()),
            0xa0..=0xbf => Token::String(self.take((marker - 0xa0).into())?),
            0xc0 => Token::Null,
            0xc2 | 0xc3 => Token::Boolean(marker == 0xc3),
            0xc7 if self.take(2)? == [12, TIME_EXTENSION] => {
                Token::Time { seconds: self.number(8)? as i64, nanoseconds: self.number(4)? as u32 }
            }
            0xcb => Token::Float(f64::from_bits(self.number(8)?)),
            0xcc..=0xcf => Token::Unsigned(self.number(1 << (marker - 0xcc))?),
            0xd0..=0xd3 => {
                let bytes = 1 << (marker - 0xd0);
                let (value, unused) = (self.number(bytes)? as i64, 64 - 8 * bytes);
                Token::Integer(value << unused >> unused)
            }
            0xd9..=0xdb => {
                let length = self.number(1 << (marker - 0xd9))?;
                Token::String(self.take(length as usize)?)
            }
            0xdc | 0xdd => Token::Array(self.number(2 << (marker - 0xdc))?),
            0xde | 0xdf => Token::Map(self.number(2 << (marker - 0xde))?),
            0xe0.. => Token::Integer((marker as i8).into()),
            _ => return Err(DecodeError::Invalid(format!("unexpected MessagePack type {marker:#x}"))),
        })
    }

    /// Skips a value, with all of its items.
    pub(super) fn skip(&mut self) -> Result<(), DecodeError> {
        let mut remaining: u64 = 1;
        while remaining > 0 {
            let items = match self.next()? {
                Token::Array(length) => length,
                Token::Map(length) => 2 * length,
                _ => 0,
            };
            remaining = (remaining - 1).saturating_add(items);
        }
        Ok(())
    }

    /// Reads the start of an array, and returns its length. Null is an empty array.
    pub(super) fn array(&mut self) -> Result<u64, DecodeError> {
        match self.next()? {
            Token::Array(length) => Ok(length),
            Token::Null => Ok(0),
            _ => Err(DecodeError::expected("an array")),
        }
    }

    /// Reads a map. `read_value` gets each key, and must read or skip its value.
    pub(super) fn map<E: From<DecodeError>>(
        &mut self,
        mut read_value: impl FnMut(&mut Self, &[u8]) -> Result<(), E>,
    ) -> Result<(), E> {
        let Token::Map(length) = self.next()? else { return Err(DecodeError::expected("a map").into()) };
        let mut key = Vec::new();
        for _ in 0..length {
            self.bytes()?.clone_into(&mut key);
            read_value(self, &key)?;
        }
        Ok(())
    }

    pub(super) fn bytes(&mut self) -> Result<&[u8], DecodeError> {
        match self.next()? {
            Token::String(bytes) => Ok(bytes),
            _ => Err(DecodeError::expected("a string")),
        }
    }

    /// Reads a string, and replaces invalid UTF-8.
    pub(super) fn text(&mut self) -> Result<String, DecodeError> {
        Ok(String::from_utf8_lossy(self.bytes()?).into_owned())
    }

    pub(super) fn boolean(&mut self) -> Result<bool, DecodeError> {
        match self.next()? {
            Token::Boolean(value) => Ok(value),
            _ => Err(DecodeError::expected("a boolean")),
        }
    }

    /// Reads a big-endian number.
    #[inline]
    fn number(&mut self, bytes: usize) -> Result<u64, DecodeError> {
        let bytes = self.take(bytes)?;
        Ok(match bytes.first_chunk() {
            Some(word) => u64::from_be_bytes(*word),
            None => bytes.iter().fold(0, |number, byte| number << 8 | u64::from(*byte)),
        })
    }

    #[inline]
    fn take(&mut self, length: usize) -> Result<&[u8], DecodeError> {
        if self.end - self.start < length {
            self.fill(length)?;
        }
        self.start += length;
        Ok(&self.buffer[self.start - length..self.start])
    }

    /// Reads until the buffer has `length` unread bytes.
    #[cold]
    fn fill(&mut self, length: usize) -> Result<(), DecodeError> {
        let kept = self.mark.as_mut().map_or(self.start, std::mem::take);
        self.buffer.copy_within(kept..self.end, 0);
        (self.start, self.end) = (self.start - kept, self.end - kept);
        let length = self.start + length;
        while self.end < length {
            if self.end == self.buffer.len() {
                self.buffer.resize(length.min(2 * self.end), 0);
            }
            match self.input.read(&mut self.buffer[self.end..]) {
                Ok(0) => return Err(DecodeError::EndedEarly),
                Ok(count) => self.end += count,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(DecodeError::Io(error)),
            }
        }
        Ok(())
    }
}

#[cfg(test)]
pub(super) mod tests {
    use serde_json::Value;

    use super::*;

    /// Encodes JSON as a server without `typed=true` would. A number with a point is a float.
    pub(in crate::connection) fn encode(json: &str) -> Vec<u8> {
        fn encode_value(value: &Value) -> Vec<u8> {
            let head = |marker: u8, length: usize| [&[marker][..], &(length as u32).to_be_bytes()].concat();
            let text = |text: &str| [head(0xdb, text.len()), text.into()].concat();
            match value {
                Value::Null => vec![0xc0],
                Value::Bool(value) => vec![0xc2 + u8::from(*value)],
                Value::Number(number) => match (number.as_i64(), number.as_u64()) {
                    (Some(small @ 0..128), _) => vec![small as u8],
                    (Some(integer), _) => [&[0xd3][..], &integer.to_be_bytes()].concat(),
                    (_, Some(unsigned)) => [&[0xcf][..], &unsigned.to_be_bytes()].concat(),
                    _ => [&[0xcb][..], &number.as_f64().unwrap().to_be_bytes()].concat(),
                },
                Value::String(string) => text(string),
                Value::Array(items) => {
                    head(0xdd, items.len()).into_iter().chain(items.iter().flat_map(encode_value)).collect()
                }
                Value::Object(members) => {
                    let pairs = members.iter().flat_map(|it| [text(it.0), encode_value(it.1)].concat());
                    head(0xdf, members.len()).into_iter().chain(pairs).collect()
                }
            }
        }
        let documents = serde_json::Deserializer::from_str(json).into_iter();
        documents.flat_map(|document| encode_value(&document.unwrap())).collect()
    }

    #[test]
    fn tokens_keep_their_types() {
        let check = |bytes: &[u8], expected| assert_eq!(Decoder::new(bytes).next().unwrap(), expected);
        check(&[7], Token::Small(7));
        check(&[0xd0, 7], Token::Integer(7));
        check(&[0xcc, 7], Token::Unsigned(7));
        check(&[0xff], Token::Integer(-1));
        check(&[0xd1, 0x80, 0], Token::Integer(-32_768));
        check(&encode("-9223372036854775808"), Token::Integer(i64::MIN));
        check(&encode("18446744073709551615"), Token::Unsigned(u64::MAX));
        check(&encode("1.5"), Token::Float(1.5));
        check(b"\xa2\xe4b", Token::String(b"\xe4b"));
        check(b"\xc7\x0c\x05\0\0\0\0\0\0\0\x01\0\0\0\x02", Token::Time { seconds: 1, nanoseconds: 2 });
        let long = "x".repeat(5 * BUFFER_BYTES);
        check(&encode(&format!("{long:?}")), Token::String(long.as_bytes()));
    }

    #[test]
    fn announced_length_claims_no_memory() {
        let mut decoder = Decoder::new(&b"\xdb\xff\xff\xff\xffabc"[..]);
        assert!(matches!(decoder.next(), Err(DecodeError::EndedEarly)));
        assert_eq!(decoder.buffer.len(), BUFFER_BYTES);
    }
}
