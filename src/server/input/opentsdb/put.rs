//! The `/api/put` endpoint, which accepts JSON points and responds once they are durable.
//!
//! Invalid points are reported and do not prevent the others from being written. `?summary` adds counts to
//! the response, and `?details` also adds the errors.

use std::time::Duration;

use http::header::{CONTENT_TYPE, RETRY_AFTER};
use http::{HeaderValue, Request, Response, StatusCode};
use serde_json::{Value as Json, json};
use tidemark_line_protocol::Points;
use tidemark_memory::Reservation;
use tidemark_net::http1::{Encoding, RequestBody, ResponseBody, content_length, is_length_missing};
use tidemark_net::socket::Peer;

use super::json_items::{BodyError, ITEM_BYTES_MAX, ITEM_NODES_MAX, for_each_item};
use super::{DataPoint, OpenTsdbInput};
use crate::cores::counters::add;
use crate::error::ApiError;
use crate::write::rejects::classify::RejectedLine;
use crate::write::{Backend, Senders, WriteError};

/// The maximum body size, both before and after decompression.
const BODY_BYTES_MAX: u64 = 25_000_000;

/// The points of this much JSON are written together, which bounds their memory.
const BATCH_TEXT_BYTES: usize = 512 << 10;

/// The memory of a batch's points and errors, relative to their JSON, if every point has its own series.
const EXPANSION: usize = 6;

/// The maximum number of errors to report, which bounds the response size.
const ERRORS_MAX: usize = 1_000;

/// Each error includes the JSON of its data point. No more errors are reported once that JSON totals this
/// many bytes. This bounds the time to build the response, which does not yield.
const QUOTED_BYTES_MAX: usize = 256 << 10;

/// How long a request waits for startup to create the database. Equals the default `write-timeout`.
const DATABASE_TIMEOUT: Duration = Duration::from_secs(10);

/// The status and message that reject an entire request.
type RequestError = (StatusCode, String);

/// The counts of stored and failed points in a request, and their errors.
#[derive(Default)]
struct PutResult {
    stored: u64,
    failed: u64,
    /// The JSON text of each error, which is much smaller than its tree.
    errors: Vec<String>,
    first_reason: Option<String>,
    /// The total size of the invalid data points' JSON text.
    quoted_bytes: usize,
}

impl<B: Backend> OpenTsdbInput<B> {
    pub(super) async fn handle_put(
        &self,
        from: Peer,
        request: Request<RequestBody>,
    ) -> Response<ResponseBody> {
        let settings = &self.batcher.settings;
        if !settings.database_creation.is_disconnected()
            && self.runtime.timeout(DATABASE_TIMEOUT, settings.wait_for_database()).await.is_none()
        {
            return error_response(&WriteError::DatabaseNotFound(settings.database.clone()));
        }
        let query = request.uri().query().unwrap_or_default().to_owned();
        let has_param = |name| query.split('&').any(|pair| pair.split('=').next() == Some(name));
        let (body, _reservation) = match self.read_body(request).await {
            Ok(read) => read,
            Err((status, text)) => return super::text_response(status, text),
        };
        match self
            .put(from, body.strip_prefix(tidemark_line_protocol::BYTE_ORDER_MARK).unwrap_or(&body))
            .await
        {
            Ok(put_result) => put_result.into_response(has_param("summary"), has_param("details")),
            Err(response) => response,
        }
    }

    /// Returns the body, and the reservation for it and for what it expands into.
    async fn read_body(&self, request: Request<RequestBody>) -> Result<(Vec<u8>, Reservation), RequestError> {
        let (parts, body) = request.into_parts();
        if is_length_missing(&parts) {
            return Err((StatusCode::LENGTH_REQUIRED, "Length Required\n".to_owned()));
        }
        let body = body.with_headroom(expanded_bytes(content_length(&parts.headers).unwrap_or(0) as usize));
        let collected =
            body.collect(Encoding::from_headers(&parts.headers), BODY_BYTES_MAX, self.body_pool.empty());
        let (body, mut reservation) = collected.await.map_err(read_error)?.into_parts();
        let total = (reservation.bytes() + expanded_bytes(body.len())).min(reservation.limit());
        reservation.grow_to(total, total).await.map_err(|error| read_error(error.into()))?;
        Ok((body, reservation))
    }

    /// Writes the valid points. Malformed JSON stores nothing.
    async fn put(&self, from: Peer, text: &[u8]) -> Result<PutResult, Response<ResponseBody>> {
        if text.len() > BATCH_TEXT_BYTES {
            for_each_item(text, async |_, _| {}).await.map_err(parse_error)?;
        }
        let (mut points, mut put_result, mut rejected) =
            (Points::default(), PutResult::default(), Vec::new());
        let (mut batch_bytes, mut invalid_count, mut stored) = (0, 0, Ok(()));
        let parsed = for_each_item(text, async |item, bytes| {
            match DataPoint::from_json(&item) {
                Ok(_) if stored.is_err() => {}
                Ok(point) => point.add_to(&mut points),
                Err(reason) => {
                    put_result.record_failures(1, reason, || {
                        rejected.push(RejectedLine::new(0, item.to_string().as_bytes(), reason.to_owned()));
                        format!(r#"{{"datapoint":{item},"error":{}}}"#, json!(reason))
                    });
                    put_result.quoted_bytes += bytes;
                    invalid_count += 1;
                }
            }
            drop(item);
            batch_bytes += bytes;
            if batch_bytes > BATCH_TEXT_BYTES && stored.is_ok() {
                batch_bytes = 0;
                stored = self.store(from, std::mem::take(&mut points), &mut put_result).await;
            }
        });
        parsed.await.map_err(parse_error)?;
        add(&self.counters.points_invalid, invalid_count);
        self.batcher.record_rejects(from, self.runtime.wall_ns(), rejected);
        if stored.is_ok() {
            stored = self.store(from, points, &mut put_result).await;
        }
        stored.map(|()| put_result).map_err(|error| error_response(&error))
    }

    async fn store(&self, from: Peer, points: Points, put_result: &mut PutResult) -> Result<(), WriteError> {
        let mut request = self.batcher.settings.request(self.runtime.wall_ns());
        request.begin_attempt(&self.writer.backend().metadata());
        let written = self.writer.write_points(&request, &points).await;
        self.writer.rejects.record_points(&request, &written, points, || Senders::single("", from));
        let stored = match written {
            Ok(written) => written.points,
            Err(WriteError::Partial { reason, dropped, written }) => {
                put_result.record_failures(dropped, &reason, || json!({ "error": reason }).to_string());
                put_result.quoted_bytes += reason.len();
                written
            }
            Err(error) => return Err(error),
        };
        put_result.stored += stored;
        add(&self.batcher.counters.points, stored);
        Ok(())
    }
}

/// Returns the memory that decoding a body of `length` bytes needs.
fn expanded_bytes(length: usize) -> u64 {
    (EXPANSION * length.min(BATCH_TEXT_BYTES)) as u64
}

impl PutResult {
    fn record_failures(&mut self, count: u64, reason: &str, error: impl FnOnce() -> String) {
        self.failed += count;
        self.first_reason.get_or_insert_with(|| reason.to_owned());
        if self.errors.len() < ERRORS_MAX && self.quoted_bytes < QUOTED_BYTES_MAX {
            self.errors.push(error());
        }
    }

    /// Builds the response in OpenTSDB's format.
    fn into_response(self, summary: bool, details: bool) -> Response<ResponseBody> {
        let status = if self.failed == 0 { StatusCode::OK } else { StatusCode::BAD_REQUEST };
        if details {
            let Self { stored, failed, errors, .. } = self;
            let body = format!(r#"{{"success":{stored},"failed":{failed},"errors":[{}]}}"#, errors.join(","));
            return json_response(status, &body);
        }
        if summary {
            return json_response(status, &json!({ "success": self.stored, "failed": self.failed }));
        }
        match &self.first_reason {
            None => super::text_response(StatusCode::NO_CONTENT, ""),
            Some(first) => {
                let message =
                    format!("{} of {} data points had errors", self.failed, self.stored + self.failed);
                let error = json!({ "code": 400, "message": message, "details": first });
                json_response(status, &json!({ "error": error }))
            }
        }
    }
}

fn read_error(error: tidemark_net::Error) -> RequestError {
    match error {
        tidemark_net::Error::PoolFull { .. } => {
            (StatusCode::SERVICE_UNAVAILABLE, "request buffer pool is full, try again\n".to_owned())
        }
        tidemark_net::Error::TooLarge { .. } | tidemark_net::Error::ExceedsMemory { .. } => {
            (StatusCode::PAYLOAD_TOO_LARGE, format!("{}\n", ApiError::from(error)))
        }
        error => (StatusCode::BAD_REQUEST, format!("failed to read the request body: {error}\n")),
    }
}

fn parse_error(error: BodyError) -> Response<ResponseBody> {
    let bad_request = |message: &str| super::text_response(StatusCode::BAD_REQUEST, format!("{message}\n"));
    match error {
        BodyError::NotArrayOrObject => bad_request("expected JSON array or hash"),
        BodyError::MalformedArray => bad_request("json array decode error"),
        BodyError::MalformedObject => bad_request("json object decode error"),
        BodyError::ItemTooLarge => super::text_response(
            StatusCode::PAYLOAD_TOO_LARGE,
            format!("a data point exceeds {ITEM_BYTES_MAX} bytes or {ITEM_NODES_MAX} values\n"),
        ),
    }
}

/// Builds the response for a failed write. Retryable errors, including a missing listener database,
/// return 503.
fn error_response(error: &WriteError) -> Response<ResponseBody> {
    let status = match error {
        WriteError::Busy(_) | WriteError::Unavailable(_) | WriteError::DatabaseNotFound(_) => 503,
        error => error.status(),
    };
    let body = json!({ "error": { "code": status, "message": error.to_string() } });
    let mut response =
        json_response(StatusCode::from_u16(status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR), &body);
    if let Some(seconds) = error.retry_after() {
        response.headers_mut().insert(RETRY_AFTER, HeaderValue::from(seconds));
    }
    response
}

fn json_response(status: StatusCode, body: &impl ToString) -> Response<ResponseBody> {
    let mut response = Response::new(ResponseBody::full(body.to_string()));
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json; charset=UTF-8"));
    response
}

impl DataPoint {
    /// Converts a JSON object to a point. Numbers may be quoted, and strings may be given as numbers or
    /// booleans.
    pub(super) fn from_json(json: &Json) -> Result<Self, &'static str> {
        let text = |json: &Json| match json {
            Json::String(text) => Some(text.clone()),
            Json::Number(_) | Json::Bool(_) => Some(json.to_string()),
            _ => None,
        };
        let member = |name: &str| text(&json[name]).filter(|member| !member.is_empty());
        let timestamp = member("timestamp").ok_or("missing timestamp")?;
        let value = member("value").ok_or("missing value")?;
        let mut point = Self {
            metric: member("metric").ok_or("missing metric")?.into_bytes(),
            timestamp: timestamp.trim().parse().map_err(|_| "the timestamp is not an integer")?,
            value: value.trim().parse().map_err(|_| "the value is not a number")?,
            tags: Vec::new(),
        };
        if !point.value.is_finite() {
            return Err("the value is not finite");
        }
        match &json["tags"] {
            Json::Null => {}
            Json::Object(tags) => {
                for (key, value) in tags {
                    let value = text(value).ok_or("a tag value is not a string")?;
                    point.tags.push((key.clone().into_bytes(), value.into_bytes()));
                }
            }
            _ => return Err("tags must be an object"),
        }
        Ok(point)
    }
}

#[cfg(test)]
mod tests {
    use super::super::super::batch::to_lines;
    use super::*;

    #[test]
    fn retryable_errors_return_503() {
        let missing_database = WriteError::DatabaseNotFound("opentsdb".to_owned());
        for (error, status, seconds) in [
            (WriteError::Busy("full".to_owned()), 503, Some("1")),
            (WriteError::Unavailable("read only".to_owned()), 503, Some("10")),
            (missing_database, 503, None),
            (WriteError::Timeout, 503, Some("1")),
        ] {
            let response = error_response(&error);
            let retry_after = response
                .headers()
                .get(RETRY_AFTER)
                .map(|value| value.to_str().expect("Retry-After is not ASCII"));
            assert_eq!((response.status().as_u16(), retry_after), (status, seconds), "{error}");
        }
    }

    #[test]
    fn json_numbers_may_be_quoted_or_unquoted() {
        let check = |text: &str, expected: Result<&str, &str>| {
            let put = DataPoint::from_json(&serde_json::from_str(text).expect("invalid JSON")).map(|put| {
                let mut points = Points::default();
                put.add_to(&mut points);
                to_lines(&points).join("\n")
            });
            assert_eq!(put, expected.map(str::to_owned), "{text}");
        };
        let point = Ok("a,h=x,n=2 value=1.5 1500000000000000000");
        check(r#"{"metric":"a","timestamp":1500000000,"value":1.5,"tags":{"n":2,"h":"x"}}"#, point);
        check(r#"{"metric":"a","timestamp":"1500000000000","value":"1.5","tags":{"n":"2","h":"x"}}"#, point);
        check(r#"{"metric":"a","timestamp":1,"value":2}"#, Ok("a value=2 1000000000"));
        check(r#"{"metric":"","timestamp":1,"value":2}"#, Err("missing metric"));
        check(r#"{"metric":"a","timestamp":1.5,"value":2}"#, Err("the timestamp is not an integer"));
        check(r#"{"metric":"a","timestamp":1,"value":true}"#, Err("the value is not a number"));
        check(r#"{"metric":"a","timestamp":1,"value":"NaN"}"#, Err("the value is not finite"));
        check(r#"{"metric":"a","timestamp":1,"value":1,"tags":[]}"#, Err("tags must be an object"));
        check(
            r#"{"metric":"a","timestamp":1,"value":1,"tags":{"h":null}}"#,
            Err("a tag value is not a string"),
        );
        check("7", Err("missing timestamp"));
    }
}
