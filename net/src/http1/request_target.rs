//! Accepts URLs that InfluxDB accepts but hyper rejects: those with unescaped `"`, `<`, `>`, `#` or non-ASCII
//! bytes. A `#` does not start a fragment.
//!
//! These bytes are percent-encoded before hyper sees them. Only the request line is changed.
//!
//! hyper also limits a URL to 64 KiB, and InfluxDB does not. The rest of a longer query string bypasses hyper
//! as a [`QueryTail`], and [`query`] returns the complete string.

use http::Request;
use http::request::Parts;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_encode_byte};
use tidemark_memory::Reservation;

use crate::budget::{Budget, ConnectionAccount, Usage};
use crate::error::{Error, Result};
use crate::limits::{QUERY_OVERFLOW_BYTES_MAX, REQUEST_LINE_BYTES_MAX};

/// The bytes to percent-encode in a parameter: all but the unreserved characters of RFC 3986.
pub const ESCAPED_IN_PARAMETERS: &AsciiSet =
    &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

/// Returns a request's complete query string. Its `Uri` may hold only a prefix.
pub fn query(parts: &Parts) -> &str {
    match parts.extensions.get::<LongQuery>() {
        Some(LongQuery(query)) => query,
        None => parts.uri.query().unwrap_or_default(),
    }
}

#[derive(Clone)]
struct LongQuery(String);

/// The end of a query string that is too long for hyper.
pub(super) struct QueryTail {
    encoded: Vec<u8>,
    /// Length in bytes before percent-encoding.
    unencoded_len: usize,
    charge: Reservation<ConnectionAccount>,
}

impl QueryTail {
    /// Number of copies of the query string in memory at once: `encoded` and the handler's decoded copy.
    const COPIES: usize = 2;

    fn push(&mut self, bytes: &[u8]) -> Result<()> {
        self.unencoded_len += bytes.len();
        if self.unencoded_len > QUERY_OVERFLOW_BYTES_MAX {
            return Err(Error::TooLarge { bytes_max: QUERY_OVERFLOW_BYTES_MAX as u64 });
        }
        if self.charge.account().is_contended() {
            let (requested, limit) = (self.unencoded_len as u64, self.charge.account().budget().limit());
            return Err(Error::PoolFull { requested, limit });
        }
        bytes.iter().for_each(|byte| put_encoded(&mut self.encoded, *byte));
        self.charge.set((Self::COPIES * self.encoded.len()) as u64);
        Ok(())
    }

    /// Completes the request's query string. Keep the returned charge until the request has ended.
    pub(crate) fn attach<B>(self, request: &mut Request<B>) -> Reservation<ConnectionAccount> {
        let start = request.uri().query().unwrap_or_default();
        let query = [start, &String::from_utf8_lossy(&self.encoded)].concat();
        request.extensions_mut().insert(LongQuery(query));
        self.charge
    }
}

/// Parser state for the incoming request line.
#[derive(Default)]
pub(super) struct RequestLine {
    /// The part that the next byte belongs to. `None` between request lines.
    part: Option<Part>,
    /// Bytes of this line passed to hyper so far.
    bytes_passed: usize,
    /// The part of the query string that is too long for hyper. After an error, the rest of the query string
    /// is discarded.
    query_tail: Option<Result<QueryTail>>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Part {
    Method,
    Path,
    Query,
    Version,
}

impl RequestLine {
    /// Scans the next input bytes, which may start a request if `may_begin` is set. Returns replacement bytes
    /// (possibly empty) for hyper, or `None` to pass the input unchanged. Memory for a [`QueryTail`] is
    /// charged to `budget`.
    pub(crate) fn encode(&mut self, bytes: &[u8], may_begin: bool, budget: &Budget) -> Option<Vec<u8>> {
        if self.part.is_none() {
            if !may_begin || !begins_request(bytes) {
                return None;
            }
            let line = &bytes[..bytes.len().min(REQUEST_LINE_BYTES_MAX)];
            if line.iter().find(|&&byte| byte == b'\n' || needs_encoding(byte)) == Some(&b'\n') {
                return None;
            }
            (self.part, self.bytes_passed) = (Some(Part::Method), 0);
        }
        let (mut encoded, mut rest) = (Vec::new(), bytes);
        while let Some(part) = self.part {
            if part == Part::Query && self.bytes_passed + encoded.len() >= REQUEST_LINE_BYTES_MAX {
                let end = rest.iter().position(u8::is_ascii_whitespace).unwrap_or(rest.len());
                self.push_query_tail(&rest[..end], budget);
                rest = &rest[end..];
            }
            let Some((&byte, after)) = rest.split_first() else { break };
            put_encoded(&mut encoded, byte);
            rest = after;
            self.part = match (part, byte) {
                (_, b'\n') => None,
                (Part::Method, b' ') => Some(Part::Path),
                (Part::Path, b'?') => Some(Part::Query),
                (Part::Path | Part::Query, _) if byte.is_ascii_whitespace() => Some(Part::Version),
                _ => Some(part),
            };
        }
        self.bytes_passed += encoded.len();
        encoded.extend_from_slice(rest);
        Some(encoded)
    }

    /// Takes the end of the query string of the request that hyper has just parsed. Returns `None` if hyper
    /// received the whole URL.
    pub(crate) fn take_query_tail(&mut self) -> Option<Result<QueryTail>> {
        self.query_tail.take()
    }

    fn push_query_tail(&mut self, bytes: &[u8], budget: &Budget) {
        let new = || {
            Ok(QueryTail {
                encoded: Vec::new(),
                unencoded_len: 0,
                charge: budget.charge(Usage::Refusable, 0),
            })
        };
        if let Ok(query_tail) = self.query_tail.get_or_insert_with(new)
            && let Err(error) = query_tail.push(bytes)
        {
            self.query_tail = Some(Err(error));
        }
    }
}

/// Returns whether `bytes` could start with a method and a URL. With pipelining, a read may instead start in
/// the middle of a request head.
fn begins_request(bytes: &[u8]) -> bool {
    const METHOD_BYTES_MAX: usize = 8;
    let method = bytes.iter().take_while(|byte| byte.is_ascii_uppercase()).count();
    (1..METHOD_BYTES_MAX).contains(&method)
        && matches!(&bytes[method..], [] | [b' '] | [b' ', b'/' | b'h', ..])
}

fn needs_encoding(byte: u8) -> bool {
    matches!(byte, b'"' | b'#' | b'<' | b'>' | 0x80..)
}

fn put_encoded(out: &mut Vec<u8>, byte: u8) {
    match needs_encoding(byte) {
        true => out.extend_from_slice(percent_encode_byte(byte).as_bytes()),
        false => out.push(byte),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks the bytes that hyper receives for a sequence of reads.
    fn check(reads: &[&str], expected: &str) {
        let mut line = RequestLine::default();
        let mut actual = Vec::new();
        for (at, read) in reads.iter().enumerate() {
            let encoded = line.encode(read.as_bytes(), at == 0, &Budget::unlimited());
            actual.extend(encoded.unwrap_or_else(|| read.as_bytes().to_vec()));
        }
        assert_eq!(String::from_utf8(actual).unwrap(), expected);
    }

    #[test]
    fn only_the_url_is_percent_encoded() {
        check(
            &["GET /q?q=\"a\"<é>#%41 HTTP/1.1\r\nX: \"<é>#\r\n\r\n\"#\n"],
            "GET /q?q=%22a%22%3C%C3%A9%3E%23%41 HTTP/1.1\r\nX: \"<é>#\r\n\r\n\"#\n",
        );
        check(
            &["GET /q?q=\"", "a\" HTTP/1.1\r\nX: \"", "\"\r\n"],
            "GET /q?q=%22a%22 HTTP/1.1\r\nX: \"\"\r\n",
        );
        check(&["GE", "T", " ", "/\" HTTP/1.1\r\n"], "GET /%22 HTTP/1.1\r\n");
        for other in ["X: \"a\"\r\n", "m s=\"a\"\n", "ABC \"a\"\n", "\"", ""] {
            check(&[other], other);
        }
    }
}
