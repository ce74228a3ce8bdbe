//! The `[[opentsdb]]` listener, which serves telnet-style `put` lines and HTTP `/api/put` on one port.
//!
//! The first bytes of a connection select the protocol. Timestamps are in seconds (10 digits) or milliseconds
//! (13 digits), and the value is stored in the float field `value`. Invalid lines are counted and recorded,
//! and also logged if `log-point-errors` is set. NaN and infinite values are only counted, as in InfluxDB.
//! Telnet lines are not acknowledged; [`put`] responds once its points are durable.

mod json_items;
mod put;

use std::cell::Cell;
use std::rc::Rc;
use std::{fmt, io};

use futures_lite::AsyncWriteExt;
use http::{Method, Request, Response, StatusCode};
use tidemark_line_protocol::{BYTE_ORDER_MARK, Points};
use tidemark_memory::Pool;
use tidemark_model::Value;
use tidemark_net::http1::{Connections, RequestBody, ResponseBody};
use tidemark_net::socket::peeked::PeekedStream;
use tidemark_net::socket::{BoxStream, Peer, Stream};
use tidemark_runtime::Runtime;

use super::batch::Batcher;
use super::reader::{Input, LineReader};
use super::shutdown::Shutdown;
use crate::cores::counters::{GaugeGuard, add};
use crate::write::rejects::classify::RejectedLine;
use crate::write::{Backend, Writer};

/// A longer line closes the connection, to bound memory use.
const LINE_BYTES_MAX: usize = 64 << 10;

/// Counters for one listener on one core.
#[derive(Debug, Default)]
pub(crate) struct OpenTsdbCounters {
    pub http_connections: Cell<u64>,
    pub telnet_connections: Cell<u64>,
    pub telnet_connections_open_now: Cell<u64>,
    pub telnet_points: Cell<u64>,
    pub telnet_bytes: Cell<u64>,
    pub telnet_read_errors: Cell<u64>,
    pub telnet_bad_lines: Cell<u64>,
    pub telnet_bad_times: Cell<u64>,
    pub telnet_bad_tags: Cell<u64>,
    pub telnet_bad_floats: Cell<u64>,
    /// Telnet points whose value is NaN or infinite, plus invalid data points in HTTP requests.
    pub points_invalid: Cell<u64>,
}

/// The per-core state of an OpenTSDB listener.
pub(crate) struct OpenTsdbInput<B> {
    pub writer: Rc<Writer<B>>,
    pub runtime: Runtime,
    pub shutdown: Rc<Shutdown>,
    pub batcher: Rc<Batcher>,
    /// Serves the HTTP connections.
    pub connections: Connections,
    /// Limits the memory of HTTP request bodies.
    pub body_pool: Pool,
    pub log_errors: bool,
    pub counters: OpenTsdbCounters,
}

/// A data point from a `put` line or `/api/put`.
#[derive(Debug)]
struct DataPoint {
    /// Raw bytes, not necessarily UTF-8.
    metric: Vec<u8>,
    /// In seconds or milliseconds; `add_to` infers the unit from the magnitude.
    timestamp: i64,
    value: f64,
    tags: Vec<(Vec<u8>, Vec<u8>)>,
}

/// The reason that a `put` line is invalid.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum PutError {
    Malformed,
    InvalidTimestamp,
    InvalidValue,
}

impl fmt::Display for PutError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Malformed => "expected `put <metric> <timestamp> <value> [tags]`",
            Self::InvalidTimestamp => "the timestamp must have 10 or 13 digits",
            Self::InvalidValue => "the value is not a number",
        })
    }
}

impl<B: Backend + 'static> OpenTsdbInput<B> {
    /// Serves a connection until it closes or the server shuts down.
    pub(crate) async fn serve(self: &Rc<Self>, stream: BoxStream) -> io::Result<()> {
        let mut reader =
            LineReader::new(stream, LINE_BYTES_MAX, &self.batcher.budget, &self.shutdown, &self.runtime);
        let mut prefix = Vec::new();
        reader.read(&mut prefix, 0).await?;
        if is_http(&prefix) {
            // The HTTP server waits for this connection at shutdown, as it does for those of the main API.
            let stream = reader.into_stream();
            add(&self.counters.http_connections, 1);
            let stream: BoxStream = Box::new(PeekedStream::new(prefix, stream));
            let result = Box::pin(self.connections.serve(stream, |peer, request| {
                let input = Rc::clone(self);
                async move { input.handle_http(peer, request).await }
            }));
            return result.await.map_err(io::Error::other);
        }
        add(&self.counters.telnet_connections, 1);
        let _open = GaugeGuard::new(&self.counters.telnet_connections_open_now);
        self.serve_telnet(&mut reader, prefix).await
    }

    async fn serve_telnet(&self, reader: &mut LineReader<'_>, mut bytes: Vec<u8>) -> io::Result<()> {
        let from = reader.stream.peer();
        loop {
            let mut start = 0;
            self.batcher.make_room().await;
            while let Some(length) = memchr::memchr(b'\n', &bytes[start..]) {
                if let Some(response) = self.handle_line(from, &bytes[start..=start + length]) {
                    reader.end_turn(&mut bytes);
                    reader.stream.write_all(response).await?;
                    reader.stream.flush().await?;
                }
                start += length + 1;
                self.batcher.make_room().await;
            }
            bytes.drain(..start);
            if bytes.len() > LINE_BYTES_MAX {
                add(&self.counters.telnet_read_errors, 1);
                self.batcher.counters.errors.record_loss();
                return Err(io::Error::other("opentsdb line exceeds the maximum length"));
            }
            if reader.read(&mut bytes, 0).await? == Input::End {
                self.batcher.make_room().await;
                self.handle_line(from, &bytes);
                self.batcher.make_room().await;
                return Ok(());
            }
        }
    }

    /// Handles one telnet line and returns the response, if any.
    fn handle_line(&self, from: Peer, line: &[u8]) -> Option<&'static [u8]> {
        add(&self.counters.telnet_bytes, line.len() as u64);
        let line = line.strip_prefix(BYTE_ORDER_MARK).unwrap_or(line);
        let words: Vec<&[u8]> = line.split(u8::is_ascii_whitespace).filter(|word| !word.is_empty()).collect();
        match words[..] {
            [] => None,
            [b"version"] => Some(b"InfluxDB TSDB proxy"),
            _ => {
                add(&self.counters.telnet_points, 1);
                let (point, bad_tags) = parse_put(&words);
                add(&self.counters.telnet_bad_tags, bad_tags);
                match point {
                    Ok(point) if point.value.is_finite() => {
                        self.batcher.add(from, |points| point.add_to(points));
                    }
                    Ok(_) => add(&self.counters.points_invalid, 1),
                    Err(error) => {
                        self.batcher.counters.errors.record();
                        let counter = match error {
                            PutError::Malformed => &self.counters.telnet_bad_lines,
                            PutError::InvalidTimestamp => &self.counters.telnet_bad_times,
                            PutError::InvalidValue => &self.counters.telnet_bad_floats,
                        };
                        add(counter, 1);
                        let rejected = RejectedLine::new(0, line.trim_ascii(), error.to_string());
                        self.batcher.record_rejects(from, self.runtime.wall_ns(), vec![rejected]);
                        // Other lines may be logins or HTTP headers that were meant for another port.
                        if self.log_errors {
                            let line = if words[0] == b"put" { line } else { words[0] };
                            let line = String::from_utf8_lossy(line);
                            tracing::info!(line = %line.trim(), reason = ?error, "invalid opentsdb line");
                        }
                    }
                }
                None
            }
        }
    }

    async fn handle_http(
        self: Rc<Self>,
        peer: Peer,
        request: Request<RequestBody>,
    ) -> Response<ResponseBody> {
        match (request.method(), request.uri().path()) {
            (&Method::POST, "/api/put") => {
                let response = self.handle_put(peer, request).await;
                if !response.status().is_success() {
                    self.batcher.counters.errors.record();
                }
                response
            }
            (_, "/api/put") => text_response(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed\n"),
            (_, "/api/metadata/put") => text_response(StatusCode::NO_CONTENT, ""),
            _ => text_response(StatusCode::NOT_FOUND, "404 page not found\n"),
        }
    }
}

fn text_response(status: StatusCode, text: impl Into<String>) -> Response<ResponseBody> {
    let text = text.into();
    let mut response =
        Response::new(if text.is_empty() { ResponseBody::empty() } else { ResponseBody::full(text) });
    *response.status_mut() = status;
    response
}

fn is_http(prefix: &[u8]) -> bool {
    [&b"GET "[..], b"POST ", b"PUT ", b"HEAD ", b"DELETE ", b"OPTIONS "]
        .iter()
        .any(|method| prefix.starts_with(method))
}

/// Parses a `put` line. Also returns the number of malformed tags, which are skipped.
fn parse_put(words: &[&[u8]]) -> (Result<DataPoint, PutError>, u64) {
    let [b"put", metric, time, value, tags @ ..] = words else { return (Err(PutError::Malformed), 0) };
    if !matches!(time.len(), 10 | 13) {
        return (Err(PutError::InvalidTimestamp), 0);
    }
    let text = |word| std::str::from_utf8(word).unwrap_or_default();
    let Ok(timestamp) = text(time).parse() else { return (Err(PutError::InvalidTimestamp), 0) };
    let Ok(value) = text(value).parse() else { return (Err(PutError::InvalidValue), 0) };
    let mut point = DataPoint { metric: metric.to_vec(), timestamp, value, tags: Vec::new() };
    let mut bad_tags = 0;
    for tag in tags.iter().rev() {
        match memchr::memchr(b'=', tag).map(|at| (&tag[..at], &tag[at + 1..])) {
            Some((key, value)) if !key.is_empty() && !value.is_empty() => {
                point.tags.push((key.to_vec(), value.to_vec()));
            }
            _ => bad_tags += 1,
        }
    }
    // The sort is stable, so the last duplicate key of the line wins.
    point.tags.sort_by(|a, b| a.0.cmp(&b.0));
    point.tags.dedup_by(|a, b| a.0 == b.0);
    (Ok(point), bad_tags)
}

impl DataPoint {
    fn add_to(&self, points: &mut Points) {
        // Realistic timestamps in seconds are far below this value, and those in milliseconds far above it.
        const SECONDS_MAX: i64 = 10_000_000_000;
        let unit = if self.timestamp < SECONDS_MAX { 1_000_000_000 } else { 1_000_000 };
        let tags = self.tags.iter().map(|(key, value)| (key.as_slice(), value.as_slice()));
        let series = points.series(&self.metric, tags);
        points.add(series, self.timestamp.saturating_mul(unit), [(&b"value"[..], Value::Float(self.value))]);
    }
}

/// Fuzz target for the decoder.
#[cfg(feature = "sim")]
pub(crate) fn fuzz(text: &[u8]) {
    let _ = std::hint::black_box(parse_put(&text.split(u8::is_ascii_whitespace).collect::<Vec<_>>()));
    let mut points = Points::default();
    let _ = futures_lite::future::block_on(json_items::for_each_item(text, async |item, _| {
        if let Ok(point) = DataPoint::from_json(&item) {
            point.add_to(&mut points);
        }
    }));
}

#[cfg(test)]
mod tests {
    use super::super::batch::to_lines;
    use super::*;

    fn check(line: &str, expected: Result<&str, PutError>) {
        let words: Vec<&[u8]> = line.split_whitespace().map(str::as_bytes).collect();
        let actual = parse_put(&words).0.map(|point| {
            let mut points = Points::default();
            point.add_to(&mut points);
            to_lines(&points).join("\n")
        });
        assert_eq!(actual, expected.map(str::to_owned), "{line}");
    }

    #[test]
    fn put_lines_become_points() {
        check(
            "put sys.cpu 1500000000 1.5 host=a cpu=0",
            Ok("sys.cpu,cpu=0,host=a value=1.5 1500000000000000000"),
        );
        check("put sys.cpu 1500000000123 2", Ok("sys.cpu value=2 1500000000123000000"));
        check(
            r"put disk 1500000000 1 volume=C:\ host=a",
            Ok("disk,host=a,volume=C: value=1 1500000000000000000"),
        );
        check("put sys.cpu 1500000000 1 bad host=", Ok("sys.cpu value=1 1500000000000000000"));
        check("put sys.cpu 15 1", Err(PutError::InvalidTimestamp));
        check("put sys.cpu 150000000x 1", Err(PutError::InvalidTimestamp));
        check("put sys.cpu 1500000000 x", Err(PutError::InvalidValue));
        check("put sys.cpu", Err(PutError::Malformed));
        check("get sys.cpu 1500000000 1", Err(PutError::Malformed));
    }
}
