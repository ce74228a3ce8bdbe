//! The `/api/put` endpoint, which accepts JSON points and responds once they are durable.
//!
//! Invalid points are reported and do not prevent the others from being written. `?summary` adds counts to
//! the response, and `?details` also adds the errors.

use http::header::{CONTENT_TYPE, RETRY_AFTER};
use http::{HeaderValue, Request, Response, StatusCode};
use serde_json::{Value as Json, json};
use tidemark_engine::task::yield_budget::Pace;
use tidemark_line_protocol::Points;
use tidemark_net::http1::{Answer, Encoding, RequestBody, lacks_length};
use tidemark_net::socket::Peer;

use super::{OpenTsdbInput, Put, add};
use crate::write::rejects::classify::RefusedLine;
use crate::write::{Backend, Senders, WriteError};

/// The maximum body size, both before and after decompression.
const BODY_BYTES_MAX: u64 = 25_000_000;

/// The maximum number of errors to report, which bounds the response size.
const REASONS_MAX: usize = 1_000;

/// The approximate CPU time to convert one JSON point, in nanoseconds.
const POINT_NS: u64 = 1_000;

/// The status and message that reject an entire request.
type Refusal = (StatusCode, &'static str);

/// The counts of stored and failed points in a request, and their errors.
#[derive(Default)]
struct Outcome {
    stored: u64,
    failed: u64,
    reasons: Vec<Json>,
}

impl<B: Backend> OpenTsdbInput<B> {
    pub(super) async fn put(&self, from: Peer, request: Request<RequestBody>) -> Response<Answer> {
        let query = request.uri().query().unwrap_or_default().to_owned();
        let asks_for = |name| query.split('&').any(|pair| pair.split('=').next() == Some(name));
        let read = self.read(from, request).await;
        let stored = match read {
            Ok((points, outcome)) => self.store(from, points, outcome).await,
            Err((status, text)) => return super::reply(status, text),
        };
        match stored {
            Ok(outcome) => outcome.answer(asks_for("summary"), asks_for("details")),
            Err(error) => refused(&error),
        }
    }

    /// Parses the body. Returns the valid points and the errors for the invalid ones.
    async fn read(&self, from: Peer, request: Request<RequestBody>) -> Result<(Points, Outcome), Refusal> {
        let (parts, body) = request.into_parts();
        if lacks_length(&parts) {
            return Err((StatusCode::LENGTH_REQUIRED, "Length Required\n"));
        }
        let collected = async {
            let first = RequestBody::first_reservation(&parts.headers, BODY_BYTES_MAX)?;
            let room = self.bodies.try_reserve(first)?;
            body.collect(Encoding::of(&parts.headers), BODY_BYTES_MAX, room).await
        };
        let body = collected.await.map_err(|error| match error {
            tidemark_net::Error::PoolFull { .. } => {
                (StatusCode::SERVICE_UNAVAILABLE, "request buffer pool is full, try again\n")
            }
            tidemark_net::Error::TooLarge { .. } => {
                (StatusCode::PAYLOAD_TOO_LARGE, "Request Entity Too Large\n")
            }
            _ => (StatusCode::BAD_REQUEST, "could not read the body\n"),
        })?;
        let text =
            body.strip_prefix(tidemark_line_protocol::BYTE_ORDER_MARK).unwrap_or(&body).trim_ascii_start();
        let problem = match text.first() {
            Some(b'[') => "json array decode error\n",
            Some(b'{') => "json object decode error\n",
            _ => return Err((StatusCode::BAD_REQUEST, "expected JSON array or hash\n")),
        };
        let all = match serde_json::from_slice(text) {
            Ok(Json::Array(all)) => all,
            Ok(one) => vec![one],
            Err(_) => return Err((StatusCode::BAD_REQUEST, problem)),
        };
        let (mut points, mut outcome, pace) = (Points::default(), Outcome::default(), Pace::new());
        for point in all {
            match Put::of(&point) {
                Ok(put) => put.add_to(&mut points),
                Err(reason) => {
                    add(&self.counters.points_invalid, 1);
                    outcome.fail(1, || json!({ "datapoint": point, "error": reason }));
                }
            }
            pace.spent(POINT_NS).await;
        }
        let refused = outcome.reasons.iter().map(|told| {
            let reason = told["error"].as_str().unwrap_or_default().to_owned();
            RefusedLine::new(0, told["datapoint"].to_string().as_bytes(), reason)
        });
        self.batches.refuse(from, self.runtime.wall_ns(), refused.collect());
        Ok((points, outcome))
    }

    async fn store(&self, from: Peer, points: Points, mut outcome: Outcome) -> Result<Outcome, WriteError> {
        let request = self.batches.settings.request(self.runtime.wall_ns());
        let written = self.writer.write_points(&request, &points).await;
        self.writer.rejects.note_points(&request, &written, points, || Senders::one("", from));
        match written {
            Ok(written) => outcome.stored = written.points,
            Err(WriteError::Partial { reason, dropped, written }) => {
                outcome.stored = written;
                outcome.fail(dropped, || json!({ "error": reason }));
            }
            Err(error) => return Err(error),
        }
        add(&self.batches.counters.points, outcome.stored);
        Ok(outcome)
    }
}

impl Outcome {
    fn fail(&mut self, count: u64, reason: impl FnOnce() -> Json) {
        self.failed += count;
        if self.reasons.len() < REASONS_MAX {
            self.reasons.push(reason());
        }
    }

    /// Builds the response in OpenTSDB's format.
    fn answer(self, summary: bool, details: bool) -> Response<Answer> {
        let status = if self.failed == 0 { StatusCode::OK } else { StatusCode::BAD_REQUEST };
        if details {
            let Self { stored, failed, reasons } = self;
            return in_json(status, &json!({ "success": stored, "failed": failed, "errors": reasons }));
        }
        if summary {
            return in_json(status, &json!({ "success": self.stored, "failed": self.failed }));
        }
        match self.reasons.first() {
            None => super::reply(StatusCode::NO_CONTENT, ""),
            Some(first) => {
                let message =
                    format!("{} of {} data points had errors", self.failed, self.stored + self.failed);
                let error = json!({ "code": 400, "message": message, "details": first["error"] });
                in_json(status, &json!({ "error": error }))
            }
        }
    }
}

/// Builds the response for a failed write. Retryable errors, including a missing listener database,
/// return 503.
fn refused(error: &WriteError) -> Response<Answer> {
    let status = match error {
        WriteError::Busy(_) | WriteError::Refused(_) | WriteError::DatabaseNotFound(_) => 503,
        error => error.status(),
    };
    let told = json!({ "error": { "code": status, "message": error.to_string() } });
    let mut answer =
        in_json(StatusCode::from_u16(status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR), &told);
    if let Some(seconds) = error.retry_after() {
        answer.headers_mut().insert(RETRY_AFTER, HeaderValue::from(seconds));
    }
    answer
}

fn in_json(status: StatusCode, body: &Json) -> Response<Answer> {
    let mut reply = Response::new(Answer::whole(body.to_string()));
    *reply.status_mut() = status;
    reply.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json; charset=UTF-8"));
    reply
}

impl Put {
    /// Converts a JSON object to a point. Numbers may be quoted, and strings may be given as numbers or
    /// booleans.
    fn of(json: &Json) -> Result<Self, &'static str> {
        let text = |json: &Json| match json {
            Json::String(text) => Some(text.clone()),
            Json::Number(_) | Json::Bool(_) => Some(json.to_string()),
            _ => None,
        };
        let word = |name: &str| text(&json[name]).filter(|word| !word.is_empty());
        let timestamp = word("timestamp").ok_or("missing timestamp")?;
        let value = word("value").ok_or("missing value")?;
        let mut put = Self {
            metric: word("metric").ok_or("missing metric")?.into_bytes(),
            timestamp: timestamp.trim().parse().map_err(|_| "the timestamp is not an integer")?,
            value: value.trim().parse().map_err(|_| "the value is not a number")?,
            tags: Vec::new(),
        };
        if !put.value.is_finite() {
            return Err("the value is not finite");
        }
        match &json["tags"] {
            Json::Null => {}
            Json::Object(tags) => {
                for (key, value) in tags {
                    let value = text(value).ok_or("a tag value is not a string")?;
                    put.tags.push((key.clone().into_bytes(), value.into_bytes()));
                }
            }
            _ => return Err("tags must be an object"),
        }
        Ok(put)
    }
}

#[cfg(test)]
mod tests {
    use super::super::super::batch::text_of;
    use super::*;

    #[test]
    fn what_may_succeed_later_is_told_so() {
        let missing = WriteError::DatabaseNotFound("opentsdb".to_owned());
        for (error, status, seconds) in [
            (WriteError::Busy("full".to_owned()), 503, Some("1")),
            (WriteError::Refused("read only".to_owned()), 503, Some("10")),
            (missing, 503, None),
            (WriteError::Timeout, 503, Some("1")),
        ] {
            let answer = refused(&error);
            let retry_after = answer.headers().get(RETRY_AFTER).map(|value| value.to_str().expect("digits"));
            assert_eq!((answer.status().as_u16(), retry_after), (status, seconds), "{error}");
        }
    }

    #[test]
    fn an_object_is_a_point_whether_or_not_its_numbers_stand_in_quotes() {
        let check = |text: &str, want: Result<&str, &str>| {
            let put = Put::of(&serde_json::from_str(text).expect("JSON")).map(|put| {
                let mut points = Points::default();
                put.add_to(&mut points);
                text_of(&points).join("\n")
            });
            assert_eq!(put, want.map(str::to_owned), "{text}");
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
