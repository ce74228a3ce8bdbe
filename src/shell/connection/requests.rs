//! Builds and sends each kind of request.

use std::io::Read;
use std::sync::atomic::Ordering;
use std::time::Duration;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use tidemark_client::internal::Resend;
use ureq::http::Response;

use super::Connection;
use super::decoder::MESSAGE_PACK;
use super::endpoint::Endpoint;
use super::error::{RequestError, connection_failure, rejection, rejection_within};
use super::message_pack::{Node, read_series};
use super::response_stream::{ResponseStream, STORED_TYPES_HEADER};
use super::rows::Results;
use crate::error::{Error, Result};
use crate::failover;
use crate::resend;
use crate::response::QueryResponse;
use crate::socket::NodeHung;

pub(crate) const VERSION_HEADER: &str = "x-influxdb-version";

const OCTET_STREAM: &str = "application/octet-stream";
const FORM: &str = "application/x-www-form-urlencoded";

/// The most memory that a response's `Content-Length` alone can claim: one chunk of a backup.
const PREALLOCATED_BYTES_MAX: u64 = 1 << 20;

/// Limit on the error response to a write. InfluxDB quotes every invalid line of a batch, with JSON escapes.
const WRITE_ERROR_BYTES_MAX: u64 = 64 << 20;

/// A query and its request parameters.
#[derive(Debug, Clone, Default)]
pub struct QueryRequest {
    pub text: String,
    pub database: String,
    pub retention_policy: String,
    /// The timestamp precision, such as `ns`. Empty selects RFC 3339.
    pub epoch: String,
    pub chunked: bool,
    /// Rows per chunk, or 0 for the server's default.
    pub chunk_size: u64,
    /// The id of the node to query, or 0 for all nodes.
    pub node: i64,
    pub timeout: Option<Duration>,
    /// Asks for messages about likely mistakes in the query.
    pub wants_advice: bool,
    /// Asks for MessagePack, so that numbers keep their types.
    pub wants_types: bool,
    /// Asks the server to warn if it converts stored numbers to another type.
    pub wants_stored_types: bool,
}

/// The destination and parameters of a write request.
#[derive(Debug, Clone, Default)]
pub struct WriteTarget {
    pub database: String,
    pub retention_policy: String,
    /// Empty means nanoseconds.
    pub precision: String,
    pub consistency: String,
}

impl Connection {
    /// Pings the server and returns its version, if it reports one.
    pub fn ping(&self) -> Result<Option<String>, RequestError> {
        if self.node_count() > 1 {
            return self.ping_any();
        }
        let response = self.send("GET", "ping", &[], None, None)?;
        let version = response.headers().get(VERSION_HEADER);
        Ok(version.and_then(|value| value.to_str().ok()).map(str::to_owned))
    }

    /// Sends a query and returns an iterator over the response chunks. Once the response has begun, the
    /// query is not resent, because the caller would see rows twice.
    pub(crate) fn query(&self, request: &QueryRequest) -> Result<ResponseStream, RequestError> {
        self.with_failover(|| resend::for_query(&request.text), |node| self.query_on(node, request))
    }

    fn query_on(&self, node: &Self, request: &QueryRequest) -> Result<ResponseStream, RequestError> {
        let chunk_size = request.chunk_size.to_string();
        let node_id = request.node.to_string();
        let mut parameters = vec![("db", request.database.as_str())];
        let mut add = |is_set: bool, name, value| {
            if is_set {
                parameters.push((name, value));
            }
        };
        add(!request.retention_policy.is_empty(), "rp", request.retention_policy.as_str());
        add(!request.epoch.is_empty(), "epoch", request.epoch.as_str());
        add(request.chunked, "chunked", "true");
        add(request.chunked && request.chunk_size > 0, "chunk_size", &chunk_size);
        add(request.wants_advice, "advice", "true");
        add(request.wants_types, "typed", "true");
        // MessagePack's own times lack the offset of `tz()`.
        add(request.wants_types && request.epoch.is_empty(), "time_format", "rfc3339");
        add(request.wants_stored_types, "stored_types", "true");
        add(request.node > 0, "node_id", &node_id);
        // Send the query in the body, because it may exceed the URL length limit.
        let body = format!("q={}", percent_encode(&request.text));
        let node = Self { accept: request.wants_types.then_some(MESSAGE_PACK), ..node.clone() };
        let response =
            node.send("POST", "query", &parameters, Some((body.as_bytes(), FORM)), request.timeout)?;
        if self.node_count() > 1 && failover::is_unavailable(response.status().as_u16()) {
            return Err(rejection(response));
        }
        Ok(ResponseStream::new(response, &request.text, request.chunked, self.wait_hooks.interrupt.clone()))
    }

    /// Sends a query and buffers the entire response. Use it only for small results.
    pub fn query_buffered(&self, request: &QueryRequest) -> Result<QueryResponse, RequestError> {
        let read_all = |node: &Self| {
            let mut merged = QueryResponse::default();
            for chunk in self.query_on(node, request)? {
                let chunk = chunk?;
                merged.results.extend(chunk.results);
                merged.error = merged.error.or(chunk.error);
            }
            Ok(merged)
        };
        self.with_failover(|| resend::for_query(&request.text), read_all)
    }

    /// Runs one statement that changes nothing, and passes its series to `visit` with their exact values, in
    /// chunks of up to `chunk_rows` rows. Times are in nanoseconds. Fails if the result may be incomplete.
    pub fn query_exact(
        &self,
        text: &str,
        chunk_rows: u64,
        visit: impl FnMut(&Node) -> Result<()>,
    ) -> Result<(), RequestError> {
        let response = self.query_message_pack(text, chunk_rows, &[])?;
        read_series(response.status().as_u16(), response.into_body().into_reader(), visit)
    }

    /// Like [`query_exact`](Self::query_exact), but for several statements. It asks for `stored_types`, and
    /// the results stream single cells, and return the warnings instead of failing for them.
    pub(crate) fn query_rows(&self, statements: &[&str], chunk_rows: u64) -> Result<Results, RequestError> {
        let response =
            self.query_message_pack(&statements.join(";"), chunk_rows, &[("stored_types", "true")])?;
        let (status, has_stored_types) =
            (response.status().as_u16(), response.headers().contains_key(STORED_TYPES_HEADER));
        Ok(Results::new(status, has_stored_types, response.into_body().into_reader(), statements.len()))
    }

    fn query_message_pack(
        &self,
        text: &str,
        chunk_rows: u64,
        options: &[(&str, &str)],
    ) -> Result<Response<ureq::Body>, RequestError> {
        let (body, chunk_size) = (format!("q={}", percent_encode(text)), chunk_rows.to_string());
        let parameters = [("epoch", "ns"), ("chunked", "true"), ("chunk_size", &chunk_size)];
        let parameters = [&parameters[..], options].concat();
        let query = |node: &Self| {
            let node = Self { accept: Some(MESSAGE_PACK), watches_posts: true, ..node.clone() };
            let response = node.send("POST", "query", &parameters, Some((body.as_bytes(), FORM)), None)?;
            let status = response.status().as_u16();
            if response.headers().get("content-type").is_none_or(|kind| kind != MESSAGE_PACK)
                || self.node_count() > 1 && failover::is_unavailable(status)
            {
                return Err(rejection(response));
            }
            Ok(response)
        };
        self.with_failover(|| Resend::Always, query)
    }

    /// Writes line protocol.
    pub fn write(&self, target: &WriteTarget, lines: &[u8]) -> Result<(), RequestError> {
        self.with_failover(|| resend::for_write(lines), |node| node.write_once(target, lines, &[]))
    }

    /// Writes line protocol, and asks that the body of an error say what became of the lines. Servers without
    /// that feature ignore the request.
    pub(crate) fn write_with_report(&self, target: &WriteTarget, lines: &[u8]) -> Result<(), RequestError> {
        let write = |node: &Self| node.write_once(target, lines, &[("report", "true")]);
        self.with_failover(|| resend::for_write(lines), write)
    }

    fn write_once(
        &self,
        target: &WriteTarget,
        lines: &[u8],
        options: &[(&str, &str)],
    ) -> Result<(), RequestError> {
        let parameters = [
            ("db", target.database.as_str()),
            ("rp", target.retention_policy.as_str()),
            ("precision", target.precision.as_str()),
            ("consistency", target.consistency.as_str()),
            // Exports contain unsigned integers. InfluxDB ignores this parameter.
            ("unsigned", "true"),
        ];
        let parameters = [&parameters[..], options].concat();
        let response =
            self.send("POST", "write", &parameters, Some((lines, "text/plain; charset=utf-8")), None)?;
        let status = response.status().as_u16();
        if status == 204 || status == 200 {
            return Ok(());
        }
        Err(rejection_within(response, WRITE_ERROR_BYTES_MAX))
    }

    /// Sends a binary request and returns the response body. Any status other than 200 is an error, and so
    /// is a response that is not binary. The request must be idempotent, because it may be resent.
    pub fn exchange(
        &self,
        method: &str,
        path: &str,
        parameters: &[(&str, &str)],
        body: Option<&[u8]>,
    ) -> Result<Vec<u8>, RequestError> {
        let exchange = |node: &Self| {
            let body = body.map(|bytes| (bytes, OCTET_STREAM));
            let response = node.send(method, path, parameters, body, None)?;
            let status = response.status().as_u16();
            if status != 200 || response.headers().get("content-type").is_none_or(|kind| kind != OCTET_STREAM)
            {
                return Err(rejection(response));
            }
            self.has_exchanged.store(true, Ordering::Relaxed);
            let length = response.body().content_length().unwrap_or(0);
            let mut bytes = Vec::with_capacity(length.min(PREALLOCATED_BYTES_MAX) as usize);
            let read = response.into_body().into_reader().read_to_end(&mut bytes);
            read.map(|_| bytes).map_err(|error| RequestError::Unreachable(Error::other(error)))
        };
        self.with_failover(|| Resend::Always, exchange)
    }

    /// Sends a request without a body and returns the JSON response. `path` has no leading slash. Any status
    /// other than 200 is [`RequestError::Rejected`], and so is a response that is not JSON. Only a GET is
    /// resent after a node may have received it.
    pub fn request_json(
        &self,
        method: &str,
        path: &str,
        parameters: &[(&str, &str)],
    ) -> Result<serde_json::Value, RequestError> {
        let resend = || if method == "GET" { Resend::Always } else { Resend::IfUnsent };
        self.with_failover(resend, |node| {
            // Without a body of known length, a POST would use chunked encoding.
            let body = (method == "POST").then_some((&[][..], OCTET_STREAM));
            let response = node.send(method, path, parameters, body, None)?;
            let status = response.status().as_u16();
            if status != 200 {
                return Err(rejection(response));
            }
            let mut bytes = Vec::new();
            let read = response.into_body().into_reader().read_to_end(&mut bytes);
            read.map_err(|error| node.convert_error(&error.into()))?;
            serde_json::from_slice(&bytes).map_err(|error| {
                let error = Error::other(error).context("the response is not JSON");
                RequestError::rejected(status, &error, String::from_utf8_lossy(&bytes).into())
            })
        })
    }

    /// Sends a request once, to the node in use.
    pub(crate) fn send(
        &self,
        method: &str,
        path: &str,
        parameters: &[(&str, &str)],
        body: Option<(&[u8], &str)>,
        timeout: Option<Duration>,
    ) -> Result<Response<ureq::Body>, RequestError> {
        let Endpoint { agent, unwatched_agent, target } = &self.endpoints[self.index()];
        let agent = if method == "POST" && !self.watches_posts { unwatched_agent } else { agent };
        let mut url = match &target.unix {
            // A Unix socket ignores the host, but the URL still needs a valid one.
            Some(_) => format!("http://127.0.0.1/{path}"),
            None => format!("{}/{path}", target.address.url()),
        };
        for (at, (name, value)) in parameters.iter().enumerate() {
            url.push(if at == 0 { '?' } else { '&' });
            url.push_str(&format!("{name}={}", percent_encode(value)));
        }
        let mut request = ureq::http::Request::builder().method(method).uri(url);
        // An imported token can have any form, and needs no username.
        if !target.username.is_empty() || !target.password.is_empty() {
            let credentials = format!("{}:{}", target.username, target.password);
            request =
                request.header("Authorization", format!("Basic {}", BASE64_STANDARD.encode(credentials)));
        }
        if let Some((_, content_type)) = body {
            request = request.header("Content-Type", content_type);
        }
        if let Some(accept) = self.accept {
            request = request.header("Accept", accept);
        }
        let timeout = timeout.or(self.timeout);
        let invalid_request = |error: ureq::http::Error| RequestError::Unreachable(Error::other(error));
        let result = match body {
            Some((bytes, _)) => {
                let request = agent.configure_request(request.body(bytes).map_err(invalid_request)?);
                agent.run(request.timeout_global(timeout).build())
            }
            None => {
                let request = agent.configure_request(request.body(()).map_err(invalid_request)?);
                agent.run(request.timeout_global(timeout).build())
            }
        };
        result.map_err(|error| self.convert_error(&error))
    }

    fn convert_error(&self, error: &ureq::Error) -> RequestError {
        match error {
            _ if self.wait_hooks.interrupt.is_set() => RequestError::Interrupted,
            ureq::Error::Io(error) if error.get_ref().is_some_and(|cause| cause.is::<NodeHung>()) => {
                RequestError::Hung(error.to_string())
            }
            ureq::Error::Io(error) => connection_failure(error),
            other => RequestError::Unreachable(Error::other(other)),
        }
    }
}

/// Percent-encodes all but the unreserved characters of RFC 3986, as S3's signatures require.
pub fn percent_encode(text: &str) -> String {
    const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');
    utf8_percent_encode(text, ESCAPED).to_string()
}

/// Reverses [`percent_encode`]. A `%` without two hexadecimal digits is kept.
pub fn percent_decode(text: &str) -> String {
    percent_decode_str(text).decode_utf8_lossy().into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_but_unreserved_characters_are_encoded() {
        for (text, expected) in [
            ("", ""),
            ("azAZ09-._~", "azAZ09-._~"),
            (" !\"#$%&'()*+,/", "%20%21%22%23%24%25%26%27%28%29%2A%2B%2C%2F"),
            (":;<=>?@[\\]^`{|}", "%3A%3B%3C%3D%3E%3F%40%5B%5C%5D%5E%60%7B%7C%7D"),
            ("\0\n\x7fé", "%00%0A%7F%C3%A9"),
        ] {
            assert_eq!(percent_encode(text), expected);
            assert_eq!(percent_decode(expected), text);
        }
    }

    #[test]
    fn decoding_keeps_plus_signs_and_malformed_escapes() {
        for (text, expected) in [
            ("a+b%2b", "a+b+"),
            ("%2541", "%41"),
            ("%zz%%41%4", "%zz%A%4"),
            ("%+4%é%", "%+4%é%"),
            ("a%FFb", "a\u{fffd}b"),
        ] {
            assert_eq!(percent_decode(text), expected, "{text}");
        }
    }
}
