//! Reads the chunks of a query response.

use std::io::{BufReader, Read};
use std::time::{Duration, Instant};

use tidemark_influxql::{Parameters, parse_query};
use ureq::http::Response;

use super::error::{ERROR_BYTES_MAX, RequestError, error_message, read_error_body};
use crate::interrupt::Interrupt;
use crate::response::QueryResponse;

const ENDED_EARLY: &str = "the response ended before its last chunk";

/// No server disconnects a client for a shorter pause.
const RISKY_PAUSE: Duration = Duration::from_secs(3);

/// Yields the JSON documents of a response as they arrive. Dropping it early closes the connection, which
/// makes the server cancel the query.
pub(crate) struct ResponseStream {
    status: u16,
    documents: Documents,
    is_json: bool,
    is_chunked: bool,
    is_finished: bool,
    /// True once a chunk has contained an error, so that an error status need not be reported separately.
    has_error: bool,
    /// The fewest results that must still end. A proxy can make a truncated body look complete.
    results_due: usize,
    interrupt: Interrupt,
    /// When the last chunk was returned, and the longest time that the caller has spent on one.
    returned_at: Instant,
    longest_pause: Duration,
}

type Documents = serde_json::StreamDeserializer<
    'static,
    serde_json::de::IoRead<BufReader<Box<dyn Read + Send>>>,
    QueryResponse,
>;

impl ResponseStream {
    pub(super) fn new(
        response: Response<ureq::Body>,
        query: &str,
        is_chunked: bool,
        interrupt: Interrupt,
    ) -> Self {
        let status = response.status().as_u16();
        let is_json = response
            .headers()
            .get("content-type")
            .and_then(|value| value.to_str().ok())
            .is_none_or(|kind| kind.contains("json"));
        let reader: Box<dyn Read + Send> = match is_json {
            true => Box::new(response.into_body().into_reader()),
            false => {
                let body = read_error_body(response, ERROR_BYTES_MAX);
                let text = serde_json::json!({ "error": error_message(&body) });
                Box::new(std::io::Cursor::new(text.to_string().into_bytes()))
            }
        };
        let documents = serde_json::Deserializer::from_reader(BufReader::with_capacity(64 << 10, reader));
        Self {
            status,
            documents: documents.into_iter(),
            is_json,
            is_chunked,
            is_finished: false,
            has_error: false,
            results_due: parse_query(query, &Parameters::new()).map_or(0, |query| query.statements.len()),
            interrupt,
            returned_at: Instant::now(),
            longest_pause: Duration::ZERO,
        }
    }

    pub(crate) fn status(&self) -> u16 {
        self.status
    }

    /// Returns whether the body is JSON. Any other body, such as a proxy's error page, is yielded as an error
    /// document.
    pub(crate) fn is_json(&self) -> bool {
        self.is_json
    }
}

/// Explains a response that ended early. `pause` is the longest time for which the shell did not read it.
pub(super) fn cut_off(cause: &str, pause: Duration) -> RequestError {
    let advice = match pause < RISKY_PAUSE {
        true => "The server's log may have the reason".to_owned(),
        false => format!(
            "Output was blocked for {} s, and the server disconnects a client that stops reading. \
             Redirect the output to a file",
            pause.as_secs()
        ),
    };
    RequestError::Unreachable(format!("connection lost: {cause}. The result is incomplete. {advice}").into())
}

impl Iterator for ResponseStream {
    type Item = Result<QueryResponse, RequestError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.is_finished {
            return None;
        }
        self.longest_pause = self.longest_pause.max(self.returned_at.elapsed());
        match self.documents.next() {
            Some(Ok(chunk)) => {
                self.has_error |= chunk.first_error().is_some();
                self.is_finished = chunk.error.is_some() || !self.is_chunked;
                for result in &chunk.results {
                    self.results_due = match result.partial {
                        true => self.results_due.max(1),
                        false => self.results_due.saturating_sub(1),
                    };
                }
                self.returned_at = Instant::now();
                Some(Ok(chunk))
            }
            Some(Err(error)) => {
                self.is_finished = true;
                Some(Err(match error.io_error_kind() {
                    // Test the Ctrl-C flag instead of the error kind, which the TLS and HTTP layers may have
                    // changed.
                    _ if self.interrupt.is_set() => RequestError::Interrupted,
                    Some(_) => cut_off(&std::io::Error::from(error).to_string(), self.longest_pause),
                    None if error.is_eof() => cut_off(ENDED_EARLY, self.longest_pause),
                    None => {
                        RequestError::Unreachable(format!("invalid response from server: {error}").into())
                    }
                }))
            }
            None => {
                self.is_finished = true;
                if self.status == 200 && !self.has_error && self.results_due > 0 {
                    return Some(Err(cut_off(ENDED_EARLY, self.longest_pause)));
                }
                let is_rejected = self.status != 200 && !self.has_error;
                is_rejected.then(|| {
                    let error = format!("received status code {} from server", self.status).into();
                    Err(RequestError::rejected(self.status, &error, String::new()))
                })
            }
        }
    }
}
