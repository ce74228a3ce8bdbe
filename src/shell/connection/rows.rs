//! Streams the cells of a MessagePack response to a visitor, without holding a chunk or a row in memory.

use std::io::Read;
use std::ops::Range;
use std::time::Duration;

use ureq::BodyReader;

use super::decoder::{DecodeError, Decoder, Token};
use super::error::RequestError;
use super::response_stream::body_failure;
use super::typed::read_message;
use crate::error::{Error, Result};

/// The key and the value of each tag of a series.
pub(crate) type Tags = [(Vec<u8>, Vec<u8>)];

/// Receives the result of one statement. An error ends the query.
pub(crate) trait RowVisitor {
    /// Is called first, with whether the server has confirmed `stored_types=true`.
    fn begin(&mut self, _has_stored_types: bool) {}

    /// Receives the column names of the next series.
    fn columns(&mut self, _names: Vec<Vec<u8>>) {}

    /// Starts a series, or a further chunk of one.
    fn series(&mut self, name: &[u8], tags: &Tags) -> Result;

    /// Receives a cell that is not null.
    fn cell(&mut self, column: usize, value: Token<'_>) -> Result;

    /// Ends a row that has `length` cells.
    fn end_row(&mut self, length: usize) -> Result;
}

enum Failure {
    Body(DecodeError),
    /// An error of the statement or of the visitor.
    Rejected(Error),
}

impl From<DecodeError> for Failure {
    fn from(error: DecodeError) -> Self {
        Self::Body(error)
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        Self::Rejected(error)
    }
}

/// A chunked response whose results are read one by one. It must be dropped after an error.
pub(crate) struct Results<R = BodyReader<'static>> {
    status: u16,
    has_stored_types: bool,
    input: Decoder<R>,
    /// The ids of the statements whose results are unread.
    unread: Range<u64>,
}

impl<R: Read> Results<R> {
    pub(super) fn new(status: u16, has_stored_types: bool, body: R, statements: usize) -> Self {
        Self { status, has_stored_types, input: Decoder::new(body), unread: 0..statements as u64 }
    }

    pub(crate) fn has_next(&self) -> bool {
        !self.unread.is_empty()
    }

    /// Passes the next statement's result to `visitor`, and returns its warnings. Fails if the result has an
    /// error or is incomplete.
    pub(crate) fn read_next(&mut self, visitor: &mut impl RowVisitor) -> Result<Vec<String>, RequestError> {
        let (status, id) = (self.status, self.unread.next().expect("BUG: all results have been read"));
        visitor.begin(self.has_stored_types);
        let end = match (self.has_next(), self.has_stored_types) {
            (false, _) => End::Response,
            (true, true) => End::CompleteChunk,
            (true, false) => End::NextResult,
        };
        let mut response = Response { visitor, id, end, warnings: Vec::new(), is_complete: false };
        let error = match response.read(&mut self.input) {
            Ok(()) if status == 200 => return Ok(response.warnings),
            Ok(()) => format!("received status code {status} from server").into(),
            Err(Failure::Body(error)) => return Err(body_failure(error, Duration::ZERO)),
            Err(Failure::Rejected(error)) => error,
        };
        Err(RequestError::rejected(status, &error, String::new()))
    }
}

/// What shows that a statement has succeeded.
#[derive(Clone, Copy)]
enum End {
    /// The end of the response, for its last statement.
    Response,
    /// A chunk that is not partial. A server with `stored_types` marks the rows before an error as partial.
    CompleteChunk,
    /// Such a chunk, if no error follows it. When InfluxDB interrupts a statement, it sends the rows so far
    /// as if they were all, and then an error without a statement id.
    NextResult,
}

/// The part of a response that belongs to one statement.
struct Response<'a, V> {
    visitor: &'a mut V,
    id: u64,
    end: End,
    warnings: Vec<String>,
    /// True if neither the last result nor its last series is partial.
    is_complete: bool,
}

impl<V: RowVisitor> Response<'_, V> {
    fn read(&mut self, input: &mut Decoder<impl Read>) -> Result<(), Failure> {
        while self.has_chunk(input)? {
            input.map(|input, key| match key {
                b"results" => (0..input.array()?).try_for_each(|_| self.read_result(input)),
                b"error" => Err(Error::from_query_result(&input.text()?).into()),
                _ => Ok(input.skip()?),
            })?;
        }
        if self.is_complete { Ok(()) } else { Err(DecodeError::EndedEarly.into()) }
    }

    /// Returns whether a further chunk belongs to the statement.
    fn has_chunk(&self, input: &mut Decoder<impl Read>) -> Result<bool, DecodeError> {
        match (self.is_complete, self.end) {
            (false, _) | (true, End::Response) => input.has_more(),
            (true, End::CompleteChunk) => Ok(false),
            (true, End::NextResult) => input.peek(is_error),
        }
    }

    fn read_result(&mut self, input: &mut Decoder<impl Read>) -> Result<(), Failure> {
        let (mut is_partial, mut is_series_partial) = (false, false);
        input.map(|input, key| {
            match key {
                b"statement_id" => match input.next()? {
                    Token::Small(id) if u64::from(id) == self.id => {}
                    Token::Integer(id) if u64::try_from(id) == Ok(self.id) => {}
                    _ => return Err(DecodeError::expected("the result of the next statement").into()),
                },
                b"series" => {
                    for _ in 0..input.array()? {
                        is_series_partial = self.read_series(input)?;
                    }
                }
                b"messages" => {
                    for _ in 0..input.array()? {
                        let message = read_message(input)?;
                        self.warnings.extend((message.level == "warning").then_some(message.text));
                    }
                }
                b"partial" => is_partial = input.boolean()?,
                b"error" => return Err(Failure::Rejected(Error::from_query_result(&input.text()?))),
                _ => input.skip()?,
            }
            Ok(())
        })?;
        self.is_complete = !is_partial && !is_series_partial;
        Ok(())
    }

    /// Returns whether the series is partial.
    fn read_series(&mut self, input: &mut Decoder<impl Read>) -> Result<bool, Failure> {
        let (mut name, mut tags, mut has_values, mut is_partial) = (Vec::new(), Vec::new(), false, false);
        input.map(|input, key| {
            match key {
                b"name" | b"tags" if has_values => {
                    return Err(Failure::Body(DecodeError::expected("the name and tags before the values")));
                }
                b"name" => name = input.bytes()?.to_vec(),
                b"tags" => input
                    .map(|input, key| input.bytes().map(|value| tags.push((key.to_vec(), value.to_vec()))))?,
                b"columns" => {
                    let names = (0..input.array()?).map(|_| input.bytes().map(<[u8]>::to_vec));
                    self.visitor.columns(names.collect::<Result<_, _>>()?);
                }
                b"values" => {
                    has_values = true;
                    self.visitor.series(&name, &tags)?;
                    self.read_values(input)?;
                }
                b"partial" => is_partial = input.boolean()?,
                _ => input.skip()?,
            }
            Ok(())
        })?;
        Ok(is_partial)
    }

    fn read_values(&mut self, input: &mut Decoder<impl Read>) -> Result<(), Failure> {
        for _ in 0..input.array()? {
            let length = input.array()? as usize;
            for column in 0..length {
                match input.next()? {
                    Token::Null => {}
                    Token::Array(_) | Token::Map(_) => return Err(DecodeError::expected("a value").into()),
                    value => self.visitor.cell(column, value)?,
                }
            }
            self.visitor.end_row(length)?;
        }
        Ok(())
    }
}

/// Reads the start of a chunk, and returns whether the first key of it, or of its result, is `error`.
fn is_error(input: &mut Decoder<impl Read>) -> Result<bool, DecodeError> {
    // The key of a result is the fifth token.
    for _ in 0..5 {
        match input.next()? {
            Token::Map(1..) | Token::Array(1..) | Token::String(b"results") => {}
            token => return Ok(token == Token::String(b"error")),
        }
    }
    Err(DecodeError::expected("a result"))
}

/// A row of a `SHOW` statement.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct ListedRow {
    pub series: Vec<u8>,
    pub strings: Vec<Vec<u8>>,
}

/// Collects the strings of a short result.
#[derive(Debug, Default)]
pub(crate) struct Listing {
    pub rows: Vec<ListedRow>,
    current: ListedRow,
}

impl RowVisitor for Listing {
    fn series(&mut self, name: &[u8], _: &Tags) -> Result {
        self.current.series = name.to_vec();
        Ok(())
    }

    fn cell(&mut self, _: usize, value: Token<'_>) -> Result {
        if let Token::String(text) = value {
            self.current.strings.push(text.to_vec());
        }
        Ok(())
    }

    fn end_row(&mut self, _: usize) -> Result {
        let strings = std::mem::take(&mut self.current.strings);
        self.rows.push(ListedRow { series: self.current.series.clone(), strings });
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::connection::decoder::tests::encode;
    use crate::error::ErrorKind;

    const RESPONSE: &str = r#"
        {"results":[{"statement_id":0,"series":[{"name":"m","tags":{"k":"v"},"columns":["a","b"],
            "values":[["x",null]],"partial":true}],"partial":true}]}
        {"results":[{"messages":[{"level":"warning","text":"stale"},{"level":"advice","text":"no"}],
            "series":[{"name":"n","columns":["a","b"],"values":[["y","z"]]}]}]}"#;

    fn read_rows(status: u16, body: &[u8], listing: &mut Listing) -> Result<Vec<String>, RequestError> {
        Results::new(status, false, body, 1).read_next(listing)
    }

    #[test]
    fn each_statement_gets_only_its_own_result() {
        let check = |second: &str, expected: Result<usize, &str>| {
            let bytes = encode(&format!("{RESPONSE}{second}"));
            let (mut results, mut listing) = (Results::new(200, true, &bytes[..], 2), Listing::default());
            assert_eq!(results.read_next(&mut listing).unwrap(), ["stale"]);
            assert_eq!(std::mem::take(&mut listing.rows).len(), 2);
            match (results.read_next(&mut listing), expected) {
                (Ok(warnings), Ok(rows)) => assert_eq!((warnings.len(), listing.rows.len()), (0, rows)),
                (Err(error), Err(text)) => assert!(error.to_string().contains(text), "{error}"),
                (actual, _) => panic!("{second}: {actual:?}"),
            }
        };
        check(r#"{"results":[{"statement_id":1}]}"#, Ok(0));
        check(r#"{"results":[{"statement_id":1,"series":[{"values":[["x"]]}]}]}"#, Ok(1));
        check(r#"{"results":[{"statement_id":0}]}"#, Err("the next statement"));
        check(r#"{"results":[{"error":"no"}]}"#, Err("no"));
        check("", Err("The result is incomplete"));
    }

    #[test]
    fn error_after_a_complete_chunk_of_influxdb_fails_that_statement() {
        let read_first = |second: &str| {
            let bytes = encode(&format!("{RESPONSE}{second}"));
            // The second read starts within the next chunk.
            let (head, tail) = bytes.split_at(bytes.len().min(encode(RESPONSE).len() + 3));
            let mut results = Results::new(200, false, head.chain(tail), 2);
            results.read_next(&mut Listing::default())?;
            assert!(results.read_next(&mut Listing::default()).is_ok(), "{second}");
            Ok::<_, RequestError>(())
        };
        read_first(r#"{"results":[{"statement_id":1}]}"#).unwrap();
        for (second, text) in [
            (r#"{"results":[{"error":"query-timeout"}]}"#, "query-timeout"),
            (r#"{"error":"no"}"#, "no"),
            ("", "The result is incomplete"),
        ] {
            assert!(read_first(second).unwrap_err().to_string().contains(text), "{second}");
        }
    }

    #[test]
    fn rows_and_warnings_arrive() {
        let mut listing = Listing::default();
        assert_eq!(read_rows(200, &encode(RESPONSE)[..], &mut listing).unwrap(), ["stale"]);
        let rows = [
            ListedRow { series: "m".into(), strings: vec!["x".into()] },
            ListedRow { series: "n".into(), strings: vec!["y".into(), "z".into()] },
        ];
        assert_eq!(listing.rows, rows);
    }

    #[test]
    fn every_prefix_of_a_response_is_an_error() {
        let bytes = encode(RESPONSE);
        for length in 0..bytes.len() {
            let error = read_rows(200, &bytes[..length], &mut Listing::default()).unwrap_err();
            assert!(error.to_string().contains("The result is incomplete"), "{length}: {error}");
        }
    }

    #[test]
    fn errors_keep_their_kind() {
        let check = |status, json, expected| {
            let error = read_rows(status, &encode(json)[..], &mut Listing::default()).unwrap_err();
            assert_eq!(error.kind(), expected, "{error}");
        };
        check(200, r#"{"results":[{"error":"query-timeout limit exceeded"}]}"#, ErrorKind::TimeLimit);
        check(503, r#"{"error":"retry later"}"#, ErrorKind::Busy);
        check(500, r#"{"results":[{}]}"#, ErrorKind::Other);
        check(200, r#"{"results":[{"series":[{"values":[],"tags":{}}]}]}"#, ErrorKind::Other);
    }
}
