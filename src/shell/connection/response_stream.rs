//! Reads the chunks of a query response.

use std::io::{BufReader, Read};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use tidemark_calendar::time_zone::Zone;
use tidemark_influxql::{Parameters, Statement, parse_query};
use ureq::http::Response;

use super::decoder::{DecodeError, Decoder, MESSAGE_PACK};
use super::error::{ERROR_BYTES_MAX, RequestError, error_message, read_error_body};
use super::replaced_bytes::EscapeScanner;
use super::typed::read_document;
use crate::interrupt::Interrupt;
use crate::response::QueryResponse;

/// Confirms `stored_types=true`.
pub(super) const STORED_TYPES_HEADER: &str = "x-tidemark-stored-types";

/// No server disconnects a client for a shorter pause.
const RISKY_PAUSE: Duration = Duration::from_secs(3);

/// Yields the documents of a response as they arrive. Dropping it early closes the connection, which
/// makes the server cancel the query.
pub(crate) struct ResponseStream {
    status: u16,
    pub has_stored_types: bool,
    documents: Documents,
    has_replaced_bytes: Arc<AtomicBool>,
    is_query_response: bool,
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

type Documents = Box<dyn Iterator<Item = Result<QueryResponse, DecodeError>> + Send>;

fn json_documents(body: impl Read + Send + 'static) -> Documents {
    let documents = serde_json::Deserializer::from_reader(BufReader::with_capacity(64 << 10, body));
    Box::new(documents.into_iter().map(|document| {
        document.map_err(|error| match error.io_error_kind() {
            Some(_) => DecodeError::Io(error.into()),
            None if error.is_eof() => DecodeError::EndedEarly,
            None => DecodeError::Invalid(error.to_string()),
        })
    }))
}

fn message_pack_documents(body: impl Read + Send + 'static, statements: &[Statement]) -> Documents {
    let zones = Vec::from_iter(statements.iter().map(|statement| match statement {
        Statement::Select(select) => Zone::from_name(select.time_zone.as_deref()?),
        _ => None,
    }));
    let mut input = Decoder::new(body);
    Box::new(std::iter::from_fn(move || match input.has_more() {
        Ok(has_more) => has_more.then(|| read_document(&mut input, &zones)),
        Err(error) => Some(Err(error)),
    }))
}

impl ResponseStream {
    pub(super) fn new(
        response: Response<ureq::Body>,
        query: &str,
        is_chunked: bool,
        interrupt: Interrupt,
    ) -> Self {
        let status = response.status().as_u16();
        let has_stored_types = response.headers().contains_key(STORED_TYPES_HEADER);
        let statements = parse_query(query, &Parameters::new()).map(|it| it.statements).unwrap_or_default();
        let content_type = response.headers().get("content-type").and_then(|value| value.to_str().ok());
        let has_replaced_bytes = Arc::<AtomicBool>::default();
        let (documents, is_query_response) = match content_type.unwrap_or("json") {
            MESSAGE_PACK => (message_pack_documents(response.into_body().into_reader(), &statements), true),
            kind if kind.contains("json") => {
                let body =
                    EscapeScanner::new(response.into_body().into_reader(), Arc::clone(&has_replaced_bytes));
                (json_documents(body), true)
            }
            _ => {
                let error = Some(error_message(&read_error_body(response, ERROR_BYTES_MAX)));
                let document = QueryResponse { error, ..QueryResponse::default() };
                (Box::new(std::iter::once(Ok(document))) as Documents, false)
            }
        };
        Self {
            status,
            has_stored_types,
            documents,
            has_replaced_bytes,
            is_query_response,
            is_chunked,
            is_finished: false,
            has_error: false,
            results_due: statements.len(),
            interrupt,
            returned_at: Instant::now(),
            longest_pause: Duration::ZERO,
        }
    }

    /// Returns whether the body is JSON or MessagePack. Any other body, such as a proxy's error page, is
    /// yielded as an error document.
    pub(crate) fn is_query_response(&self) -> bool {
        self.is_query_response
    }

    /// Returns whether the server has replaced invalid UTF-8 in the JSON that has been read.
    pub(crate) fn has_replaced_bytes(&self) -> bool {
        self.has_replaced_bytes.load(Ordering::Relaxed)
    }

    pub(crate) fn status(&self) -> u16 {
        self.status
    }
}

/// Converts the failure to read a body. See [`cut_off`] for `pause`.
pub(super) fn body_failure(error: DecodeError, pause: Duration) -> RequestError {
    match error {
        DecodeError::Io(_) | DecodeError::EndedEarly => cut_off(&error.to_string(), pause),
        DecodeError::Invalid(_) => {
            RequestError::Unreachable(format!("invalid response from server: {error}").into())
        }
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
                // Test the Ctrl-C flag instead of the error kind, which the TLS and HTTP layers may have
                // changed.
                Some(Err(match self.interrupt.is_set() {
                    true => RequestError::Interrupted,
                    false => body_failure(error, self.longest_pause),
                }))
            }
            None => {
                self.is_finished = true;
                if self.status == 200 && !self.has_error && self.results_due > 0 {
                    return Some(Err(body_failure(DecodeError::EndedEarly, self.longest_pause)));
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
