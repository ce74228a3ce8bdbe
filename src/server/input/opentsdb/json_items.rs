//! Parses the JSON body of `/api/put` one data point at a time, so that a large body does not block its core.
//!
//! `serde_json` cannot yield in the middle of a value. This module therefore reads the outer array itself,
//! and limits the size of each value that it passes on.

use serde_json::{Deserializer, Value as Json};
use tidemark_engine::task::yield_budget::YieldBudget;

/// The maximum size of one data point's JSON text. It is four times the maximum length of a series key, and
/// takes a few milliseconds to parse at most.
pub(super) const ITEM_BYTES_MAX: usize = 256 << 10;

/// The maximum number of arrays, objects and commas in one data point. Each takes up to 400 bytes as a tree.
pub(super) const ITEM_NODES_MAX: usize = 4 << 10;

/// The approximate CPU time to parse and convert one byte of JSON, in nanoseconds.
const BYTE_NS: u64 = 20;

/// The number of whitespace bytes that are skipped between checks of the yield budget.
const WHITESPACE_CHUNK_BYTES: usize = 4 << 10;

/// The reason that a whole body is rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum BodyError {
    NotArrayOrObject,
    MalformedArray,
    MalformedObject,
    /// A data point exceeds [`ITEM_BYTES_MAX`] or [`ITEM_NODES_MAX`].
    ItemTooLarge,
}

/// Calls `on_item(item, size_in_bytes)` for each element of a JSON array, or once for a JSON object. If this
/// function returns an error, the caller must discard the items that it has received.
pub(super) async fn for_each_item(
    text: &[u8],
    mut on_item: impl AsyncFnMut(Json, usize),
) -> Result<(), BodyError> {
    let mut reader = Reader { rest: text, yield_budget: YieldBudget::new() };
    let malformed = match reader.peek().await {
        Some(b'[') => BodyError::MalformedArray,
        Some(b'{') => BodyError::MalformedObject,
        _ => return Err(BodyError::NotArrayOrObject),
    };
    let is_array = reader.skip(b'[').await;
    let mut has_more = !(is_array && reader.skip(b']').await);
    while has_more {
        let (item, bytes) = reader.read_value(malformed).await?;
        on_item(item, bytes).await;
        reader.yield_budget.consume(bytes as u64 * BYTE_NS).await;
        has_more = is_array && !reader.skip(b']').await;
        if has_more && !reader.skip(b',').await {
            return Err(malformed);
        }
    }
    reader.peek().await.map_or(Ok(()), |_| Err(malformed))
}

struct Reader<'a> {
    rest: &'a [u8],
    yield_budget: YieldBudget,
}

impl Reader<'_> {
    /// Skips whitespace and returns the next byte without consuming it.
    async fn peek(&mut self) -> Option<u8> {
        while self.rest.first()?.is_ascii_whitespace() {
            let chunk = self.rest.iter().take(WHITESPACE_CHUNK_BYTES);
            let skipped = chunk.take_while(|byte| byte.is_ascii_whitespace()).count();
            self.rest = &self.rest[skipped..];
            self.yield_budget.consume(skipped as u64).await;
        }
        self.rest.first().copied()
    }

    /// Consumes `byte` if it is the next byte after any whitespace, and returns whether it was.
    async fn skip(&mut self, byte: u8) -> bool {
        let is_next = self.peek().await == Some(byte);
        self.rest = &self.rest[usize::from(is_next)..];
        is_next
    }

    /// Returns the next value and its size in bytes, or `malformed` if it is not valid JSON.
    async fn read_value(&mut self, malformed: BodyError) -> Result<(Json, usize), BodyError> {
        self.peek().await;
        let window = &self.rest[..self.rest.len().min(ITEM_BYTES_MAX)];
        if has_too_many_nodes(window) {
            return Err(BodyError::ItemTooLarge);
        }
        let mut values = Deserializer::from_slice(window).into_iter();
        let value = match values.next() {
            Some(Ok(value)) => value,
            Some(Err(error)) if error.is_eof() && window.len() < self.rest.len() => {
                return Err(BodyError::ItemTooLarge);
            }
            _ => return Err(malformed),
        };
        let bytes = values.byte_offset();
        self.rest = &self.rest[bytes..];
        Ok((value, bytes))
    }
}

/// Returns whether the value at the start of `text` exceeds [`ITEM_NODES_MAX`].
fn has_too_many_nodes(text: &[u8]) -> bool {
    let (mut depth, mut nodes, mut in_string, mut is_escaped) = (0, 0, false, false);
    for byte in text {
        match byte {
            _ if is_escaped => is_escaped = false,
            b'"' => in_string = !in_string,
            _ if in_string => is_escaped = *byte == b'\\',
            b'[' | b'{' => (depth, nodes) = (depth + 1, nodes + 1),
            b']' | b'}' => depth -= 1,
            b',' => nodes += 1,
            _ => {}
        }
        if depth <= 0 {
            break;
        }
    }
    nodes > ITEM_NODES_MAX
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::pin::pin;

    use futures_lite::future::{block_on, poll_once};

    use super::*;

    fn check(text: &str, expected: Result<&str, BodyError>) {
        let mut items = Vec::new();
        let result = block_on(for_each_item(text.as_bytes(), async |item, _| items.push(item.to_string())));
        assert_eq!(result.map(|()| items.join(" ")), expected.map(str::to_owned), "{text:.100}");
    }

    #[test]
    fn body_is_an_array_or_one_object() {
        check(" { } \n", Ok("{}"));
        check("[ ]", Ok(""));
        check(r#" [ {"a":"],"} , 7,null,[1,2],1.5] "#, Ok(r#"{"a":"],"} 7 null [1,2] 1.5"#));
        for text in ["", " ", "7", "]"] {
            check(text, Err(BodyError::NotArrayOrObject));
        }
        for text in ["[", "[{}", "[{},", "[{},]", "[,]", "[{} {}]", "[{}]]", "[]x", "[7x]", "[{]"] {
            check(text, Err(BodyError::MalformedArray));
        }
        for text in ["{", "{}{}", "{},{}", "{}]"] {
            check(text, Err(BodyError::MalformedObject));
        }
    }

    #[test]
    fn item_size_is_limited() {
        let item = |bytes: usize| format!(r#"{{"a":"{}"}}"#, "x".repeat(bytes - 8));
        check(&format!("[ {}]", item(ITEM_BYTES_MAX)), Ok(&item(ITEM_BYTES_MAX)));
        check(&format!("[{}]", item(ITEM_BYTES_MAX + 1)), Err(BodyError::ItemTooLarge));
        check(&item(ITEM_BYTES_MAX + 1), Err(BodyError::ItemTooLarge));
        check(&format!("[[{}0]]", "0,".repeat(ITEM_NODES_MAX)), Err(BodyError::ItemTooLarge));
    }

    #[test]
    fn large_body_is_parsed_in_short_steps() {
        let point = r#"{"metric":"a","timestamp":1500000000,"value":1}"#;
        let (text, parsed) = (format!("[{}]", [point; 10_000].join(",")), Cell::new(0));
        let mut parsing = pin!(for_each_item(text.as_bytes(), async |_, _| parsed.set(parsed.get() + 1)));
        let mut is_done = false;
        while !is_done {
            is_done = block_on(poll_once(&mut parsing)).is_some();
            assert!(parsed.take() < 1_000, "too many points were parsed without yielding");
        }
        let padded = format!("[{}]", " ".repeat(1 << 20));
        assert!(block_on(poll_once(for_each_item(padded.as_bytes(), async |_, _| {}))).is_none());
    }
}
