//! Decodes query responses in MessagePack. Unlike JSON, it tells floats from integers and keeps invalid UTF-8.

use std::io::{self, Read};

use tidemark_engine::model::Value;

/// A cell of a response is inside 7 lists.
const DEPTH_MAX: u32 = 8;

pub(super) enum Node {
    Null,
    /// An unsigned value below 128 is encoded, and therefore decoded, as an integer.
    Value(Value),
    /// An array, or a map as its alternating keys and values.
    List(Vec<Node>),
}

impl Node {
    pub(super) fn read(input: &mut impl Read, depth: u32) -> io::Result<Self> {
        let marker = number(input, 1)? as u8;
        let (length, is_string) = match marker {
            0xc0 => return Ok(Self::Null),
            0xc2 | 0xc3 => return Ok(Self::Value(Value::Boolean(marker == 0xc3))),
            0x00..=0x7f | 0xe0.. => return Ok(Self::Value(Value::Integer((marker as i8).into()))),
            0xcb => return Ok(Self::Value(Value::Float(f64::from_bits(number(input, 8)?)))),
            0xcc..=0xcf => return Ok(Self::Value(Value::Unsigned(number(input, 1 << (marker - 0xcc))?))),
            0xd0..=0xd3 => {
                let bytes = 1 << (marker - 0xd0);
                let (value, unused) = (number(input, bytes)? as i64, 64 - 8 * bytes);
                return Ok(Self::Value(Value::Integer(value << unused >> unused)));
            }
            0xa0..=0xbf => (u64::from(marker - 0xa0), true),
            0xd9..=0xdb => (number(input, 1 << (marker - 0xd9))?, true),
            0x90..=0x9f => (u64::from(marker - 0x90), false),
            0xdc | 0xdd => (number(input, 2 << (marker - 0xdc))?, false),
            0x80..=0x8f => (2 * u64::from(marker - 0x80), false),
            0xde | 0xdf => (2 * number(input, 2 << (marker - 0xde))?, false),
            _ => return Err(io::ErrorKind::InvalidData.into()),
        };
        let mut text = Vec::new();
        if is_string && input.take(length).read_to_end(&mut text)? as u64 == length {
            Ok(Self::Value(Value::String(text)))
        } else if !is_string && depth < DEPTH_MAX {
            (0..length).map(|_| Self::read(input, depth + 1)).collect::<io::Result<_>>().map(Self::List)
        } else {
            Err(io::ErrorKind::InvalidData.into())
        }
    }

    pub(super) fn items(&self) -> &[Self] {
        if let Self::List(items) = self { items } else { &[] }
    }

    pub(super) fn bytes(&self) -> &[u8] {
        if let Self::Value(Value::String(text)) = self { text } else { &[] }
    }

    pub(super) fn text(&self) -> String {
        String::from_utf8_lossy(self.bytes()).into_owned()
    }

    /// Returns the member of a map, or `Null`.
    pub(super) fn get(&self, key: &str) -> &Self {
        let mut pairs = self.items().as_chunks().0.iter();
        pairs.find(|[name, _]| name.bytes() == key.as_bytes()).map_or(&Self::Null, |[_, value]| value)
    }
}

fn number(input: &mut impl Read, bytes: usize) -> io::Result<u64> {
    let mut buffer = [0; 8];
    input.read_exact(&mut buffer[8 - bytes..]).map(|()| u64::from_be_bytes(buffer))
}
