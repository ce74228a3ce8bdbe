//! Reads responses in MessagePack, which unlike JSON tells floats from integers and keeps invalid UTF-8.

use std::io::Read;

use super::decoder::{DecodeError, Decoder, Token};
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
    fn read(input: &mut Decoder<impl Read>, depth: u32) -> Result<Self, DecodeError> {
        let length = match input.next()? {
            Token::Null => return Ok(Self::Null),
            Token::Boolean(value) => return Ok(Self::Boolean(value)),
            Token::Float(value) => return Ok(Self::Float(value)),
            Token::Small(value) => return Ok(Self::Integer(value.into())),
            Token::Integer(value) => return Ok(Self::Integer(value)),
            Token::Unsigned(value) => return Ok(Self::Unsigned(value)),
            Token::String(text) => return Ok(Self::String(text.to_vec())),
            Token::Array(length) if depth < DEPTH_MAX => length,
            Token::Map(length) if depth < DEPTH_MAX => 2 * length,
            Token::Time { .. } | Token::Array(_) | Token::Map(_) => {
                return Err(DecodeError::expected("a value"));
            }
        };
        (0..length).map(|_| Self::read(input, depth + 1)).collect::<Result<_, _>>().map(Self::List)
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
    let (mut body, mut is_complete) = (Decoder::new(body), false);
    while body.has_more().map_err(lost)? {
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
