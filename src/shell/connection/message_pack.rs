//! Reads responses in MessagePack, which unlike JSON tells floats from integers and keeps invalid UTF-8.

use std::io::{self, BufRead, BufReader, Read};

use super::error::RequestError;
use crate::error::{Error, Result};

/// A cell of a response is inside 7 lists.
const DEPTH_MAX: u32 = 8;

/// A decoded value. An accessor for another kind of value returns an empty result.
pub enum Node {
    Null,
    Boolean(bool),
    Float(f64),
    Integer(i64),
    /// A value below 128 is encoded, and therefore decoded, as an integer.
    Unsigned(u64),
    String(Vec<u8>),
    /// An array, or a map as its alternating keys and values.
    List(Vec<Node>),
}

impl Node {
    fn read(input: &mut impl Read, depth: u32) -> io::Result<Self> {
        let marker = number(input, 1)? as u8;
        let (length, is_string) = match marker {
            0xc0 => return Ok(Self::Null),
            0xc2 | 0xc3 => return Ok(Self::Boolean(marker == 0xc3)),
            0x00..=0x7f | 0xe0.. => return Ok(Self::Integer((marker as i8).into())),
            0xcb => return Ok(Self::Float(f64::from_bits(number(input, 8)?))),
            0xcc..=0xcf => return Ok(Self::Unsigned(number(input, 1 << (marker - 0xcc))?)),
            0xd0..=0xd3 => {
                let bytes = 1 << (marker - 0xd0);
                let (value, unused) = (number(input, bytes)? as i64, 64 - 8 * bytes);
                return Ok(Self::Integer(value << unused >> unused));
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
            Ok(Self::String(text))
        } else if !is_string && depth < DEPTH_MAX {
            (0..length).map(|_| Self::read(input, depth + 1)).collect::<io::Result<_>>().map(Self::List)
        } else {
            Err(io::ErrorKind::InvalidData.into())
        }
    }

    pub fn items(&self) -> &[Self] {
        if let Self::List(items) = self { items } else { &[] }
    }

    pub fn bytes(&self) -> &[u8] {
        if let Self::String(text) = self { text } else { &[] }
    }

    pub fn text(&self) -> String {
        String::from_utf8_lossy(self.bytes()).into_owned()
    }

    /// Returns the member of a map, or `Null`.
    pub fn get(&self, key: &str) -> &Self {
        let mut pairs = self.items().as_chunks().0.iter();
        pairs.find(|[name, _]| name.bytes() == key.as_bytes()).map_or(&Self::Null, |[_, value]| value)
    }
}

/// Passes each chunk of each series of one statement's response to `visit`. Fails if the response has an
/// error or a warning, or is incomplete.
pub(super) fn read_series(
    status: u16,
    body: impl Read,
    mut visit: impl FnMut(&Node) -> Result<()>,
) -> Result<(), RequestError> {
    let rejected = |error: Error| RequestError::rejected(status, &error, String::new());
    let lost = |error| RequestError::Unreachable(format!("failed to read the response: {error}").into());
    let is_partial = |node: &Node| matches!(node.get("partial"), Node::Boolean(true));
    let (mut body, mut is_complete) = (BufReader::new(body), false);
    while !body.fill_buf().map_err(lost)?.is_empty() {
        let chunk = Node::read(&mut body, 0).map_err(lost)?;
        let results = chunk.get("results").items();
        let result = results.first().unwrap_or(&chunk);
        let error = Some(result.get("error").text()).filter(|text| !text.is_empty());
        let warning = result.get("messages").items().first().map(|message| message.get("text").text());
        if let Some(problem) = error.or(warning) {
            return Err(rejected(Error::from_query_result(&problem)));
        }
        let series = result.get("series").items();
        series.iter().try_for_each(&mut visit).map_err(rejected)?;
        is_complete = results.len() == 1 && !is_partial(result) && !series.last().is_some_and(is_partial);
    }
    if is_complete && status == 200 { Ok(()) } else { Err(rejected("the response is incomplete".into())) }
}

fn number(input: &mut impl Read, bytes: usize) -> io::Result<u64> {
    let mut buffer = [0; 8];
    input.read_exact(&mut buffer[8 - bytes..]).map(|()| u64::from_be_bytes(buffer))
}
