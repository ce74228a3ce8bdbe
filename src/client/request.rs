//! Builds HTTP requests and interprets error responses. This module does no I/O.

use std::io::Write;
use std::time::Duration;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use flate2::Compression;
use flate2::write::GzEncoder;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use ureq::http::request::Builder;
use ureq::http::{HeaderMap, Request};

use crate::Error;
use crate::error_kind::ErrorKind;

/// Shorter bodies fit in a packet or two and are sent uncompressed.
const GZIP_BYTES_MIN: usize = 1024;

/// The precision of written timestamps. A coarser precision makes lines shorter.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Precision {
    /// Nanoseconds.
    #[default]
    Nanosecond,
    /// Microseconds.
    Microsecond,
    /// Milliseconds.
    Millisecond,
    /// Seconds.
    Second,
    /// Minutes.
    Minute,
    /// Hours.
    Hour,
}

impl Precision {
    fn query_value(self) -> &'static str {
        match self {
            Self::Nanosecond => "n",
            Self::Microsecond => "u",
            Self::Millisecond => "ms",
            Self::Second => "s",
            Self::Minute => "m",
            Self::Hour => "h",
        }
    }

    pub(crate) fn nanoseconds(self) -> i64 {
        match self {
            Self::Nanosecond => 1,
            Self::Microsecond => 1_000,
            Self::Millisecond => 1_000_000,
            Self::Second => 1_000_000_000,
            Self::Minute => 60_000_000_000,
            Self::Hour => 3_600_000_000_000,
        }
    }
}

/// How many replicas must store a write before it is acknowledged.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Consistency {
    /// Any node, even one that only stores a hint for the replicas.
    Any,
    /// One replica.
    One,
    /// A majority of the replicas.
    Quorum,
    /// All replicas.
    All,
}

impl Consistency {
    fn query_value(self) -> &'static str {
        match self {
            Self::Any => "any",
            Self::One => "one",
            Self::Quorum => "quorum",
            Self::All => "all",
        }
    }
}

/// The settings that apply to every request of a client. The URIs of the requests are relative to a node.
#[derive(Clone, Default)]
pub(crate) struct Target {
    pub database: String,
    pub retention_policy: String,
    pub precision: Precision,
    pub consistency: Option<Consistency>,
    /// The value of the `Authorization` header.
    pub authorization: Option<String>,
}

impl Target {
    pub fn set_basic_auth(&mut self, name: &str, password: &str) {
        self.authorization = Some(format!("Basic {}", BASE64_STANDARD.encode(format!("{name}:{password}"))));
    }

    pub fn get(&self, path: &str) -> Result<Request<Vec<u8>>, Error> {
        build_request(self.request_builder("GET", path, &[]), Vec::new())
    }

    pub fn write(&self, lines: &str) -> Result<Request<Vec<u8>>, Error> {
        let parameters = [
            ("db", self.database.as_str()),
            ("rp", &self.retention_policy),
            ("precision", self.precision.query_value()),
            ("consistency", self.consistency.map_or("", Consistency::query_value)),
        ];
        let request = self
            .request_builder("POST", "write", &parameters)
            .header("Content-Type", "text/plain; charset=utf-8");
        match lines.len() < GZIP_BYTES_MIN {
            true => build_request(request, lines.into()),
            false => build_request(request.header("Content-Encoding", "gzip"), gzip(lines.as_bytes())),
        }
    }

    /// Builds a query request. `parameters` is a JSON object. The statement is sent in the body because it
    /// may be too long for a URL.
    pub fn query(&self, text: &str, parameters: &str, chunk_rows: usize) -> Result<Request<Vec<u8>>, Error> {
        let chunk_rows = chunk_rows.to_string();
        let url_parameters = [
            ("db", self.database.as_str()),
            ("rp", &self.retention_policy),
            ("epoch", "ns"),
            ("chunked", "true"),
            ("chunk_size", &chunk_rows),
        ];
        let request = self
            .request_builder("POST", "query", &url_parameters)
            .header("Content-Type", "application/x-www-form-urlencoded")
            .header("Accept", "application/json");
        build_request(request, encode_parameters(&[("q", text), ("params", parameters)]).into_bytes())
    }

    fn request_builder(&self, method: &str, path: &str, parameters: &[(&str, &str)]) -> Builder {
        let url = format!("/{path}?{}", encode_parameters(parameters));
        let request = Request::builder().method(method).uri(url);
        match &self.authorization {
            Some(authorization) => request.header("Authorization", authorization.as_bytes()),
            None => request,
        }
    }
}

fn build_request(request: Builder, body: Vec<u8>) -> Result<Request<Vec<u8>>, Error> {
    request.body(body).map_err(|error| Error::Invalid(error.to_string()))
}

/// URL-encodes the parameters, omitting those with empty values.
fn encode_parameters(parameters: &[(&str, &str)]) -> String {
    let non_empty = parameters.iter().filter(|(_, value)| !value.is_empty());
    let pairs =
        non_empty.map(|(name, value)| format!("{name}={}", utf8_percent_encode(value, NON_ALPHANUMERIC)));
    pairs.collect::<Vec<_>>().join("&")
}

fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::with_capacity(bytes.len() / 4), Compression::fast());
    encoder.write_all(bytes).and_then(|()| encoder.finish()).expect("BUG: writing to a Vec cannot fail")
}

/// Converts an error response to an [`Error`].
pub(crate) fn parse_error_response(status: u16, headers: &HeaderMap, body: &[u8]) -> Error {
    #[derive(serde::Deserialize)]
    struct ErrorBody {
        error: String,
    }
    let text = match serde_json::from_slice(body) {
        Ok(ErrorBody { error }) => error,
        Err(_) => String::from_utf8_lossy(body).trim().to_owned(),
    };
    let seconds = headers.get("Retry-After").and_then(|value| value.to_str().ok()?.parse().ok());
    let kind = ErrorKind::of_response(status, headers, &String::from_utf8_lossy(body), &text);
    Error::from_response(status, seconds.map(Duration::from_secs), kind, text)
}
