//! `/api/v3/write_lp`, the write route of InfluxDB 3. Its errors list the rejected lines, so the body is
//! always buffered.

mod type_check;

use std::rc::Rc;

use serde_json::{Value, json};
use tidemark_line_protocol::Precision;
use tidemark_memory::Reservation;
use tidemark_net::http1::{RequestBody, content_length};

use super::rejects::{reserve_for_checks, senders};
use super::reply::HttpResult;
use super::write::forward_path;
use super::write_target::WriteTarget;
use super::{Head, Http, reply};
use crate::cores::counters::{self, GaugeGuard};
use crate::error::ApiError;
use crate::write::rejects::classify::{RejectedLine, check_bytes, find_invalid_lines, find_rejected_lines};
use crate::write::rejects::is_rejection;
use crate::write::{Body, WriteRequest};

/// Clients match on these two messages. The second means that nothing was stored.
const PARTIAL_WRITE: &str = "partial write of line protocol occurred";
const REJECTED_WRITE: &str = "parsing failed for write_lp endpoint";

/// The bytes of a line, and of its error, that a response quotes.
const QUOTED_BYTES_MAX: usize = 512;

impl Http {
    pub(crate) async fn write_v3(self: &Rc<Self>, head: &Head, body: RequestBody) -> HttpResult {
        let (runtime, counters) = (self.cores.runtime(), self.cores.counters());
        let permit = self.throttle.acquire(runtime).await;
        let _permit = permit.inspect_err(|_| counters::add(&counters.writes_throttled, 1))?;
        let caller = self.authenticate(head).await?;
        let mut target = WriteTarget::of_bucket(head.parameters.get("db"), precision(head)?);
        let accepts_partial = boolean(head, "accept_partial")?.unwrap_or(true);
        // `no_sync` permits a response before the points are durable, which Tidemark never sends.
        boolean(head, "no_sync")?;

        counters::add(&counters.write_requests, 1);
        let _active = GaugeGuard::new(&counters.write_requests_active_now);
        let started_ns = runtime.monotonic_ns();
        self.authorize_console_change(head)?;
        let authorized = self.authorize_target(head, &mut target, caller).await?;
        let path = forward_path(head)?;
        if path.contains(self.cores.view().current().cluster_id) {
            return self.discard_looped_write(head, &target, &path, body).await;
        }
        let length = content_length(&head.parts.headers).unwrap_or(u64::MAX);
        let body = body.with_headroom(if accepts_partial { 0 } else { check_bytes(length) });
        let (body, mut memory) = self.read_lines(head, &target.database, body).await?.into_parts();
        let request = self.write_request(&target, authorized, head);
        if !accepts_partial
            && let Some(line) = self.find_unwritable_line(&request, &body, &mut memory).await?
        {
            counters::add(&counters.points_written_fail, 1);
            let data = describe(&body, std::slice::from_ref(&line)).pop();
            self.writer.rejects.record_unparsable(&request, vec![line], || senders(head));
            return Ok(reply::json(400, &json!({"error": REJECTED_WRITE, "data": data})));
        }
        memory.set(body.capacity() as u64);
        let written = self.writer.write(&request, Body::Lines(&body), path, &mut false).await;
        counters.record_write_duration(runtime.monotonic_ns() - started_ns);
        self.record_rejects(head, &request, Some(&*body), &written);
        let has_rejects = is_rejection(&written);
        match self.record_write_result(head, written) {
            Err(error) if has_rejects => {
                let mut data = Vec::new();
                if reserve_for_checks(&body, &mut memory).await.is_ok() {
                    let limits = self.writer.buffers.limits;
                    data = describe(
                        &body,
                        &find_rejected_lines(
                            &self.cores,
                            self.writer.backend().nodes(),
                            &request,
                            &body,
                            false,
                            limits,
                        )
                        .await,
                    );
                }
                if data.is_empty() {
                    data.push(json!({"error_message": quote(&error.text)}));
                }
                Ok(reply::json(400, &json!({"error": PARTIAL_WRITE, "data": data})))
            }
            result => result.map(|()| reply::no_content()),
        }
    }

    /// Returns a line that a write of `body` would reject. It stores nothing, and assigns no field types.
    async fn find_unwritable_line(
        &self,
        request: &WriteRequest<'_>,
        body: &[u8],
        memory: &mut Reservation,
    ) -> Result<Option<RejectedLine>, ApiError> {
        reserve_for_checks(body, memory).await?;
        match find_invalid_lines(&self.cores, request, body, self.writer.buffers.limits)
            .await
            .into_iter()
            .next()
        {
            None => type_check::find_conflict(self, request, body, memory).await,
            line => Ok(line),
        }
    }
}

fn precision(head: &Head) -> Result<Precision, ApiError> {
    match head.parameters.get("precision") {
        "" | "auto" => Ok(Precision::Auto),
        "nanosecond" | "ns" | "n" => Ok(Precision::Nanosecond),
        "microsecond" | "us" | "u" => Ok(Precision::Microsecond),
        "millisecond" | "ms" => Ok(Precision::Millisecond),
        "second" | "s" => Ok(Precision::Second),
        token => Err(ApiError::bad_request(format!(
            "invalid precision {token:?} (use auto, nanosecond, microsecond, millisecond or second)"
        ))),
    }
}

fn boolean(head: &Head, name: &str) -> Result<Option<bool>, ApiError> {
    let Some(text) = head.parameters.find(name) else { return Ok(None) };
    let invalid = |_| ApiError::bad_request(format!("invalid {name} {text:?} (use true or false)"));
    text.parse().map(Some).map_err(invalid)
}

fn quote(text: &str) -> &str {
    &text[..text.floor_char_boundary(QUOTED_BYTES_MAX)]
}

/// Formats rejected lines, which must be in the order of `body`.
fn describe(body: &[u8], lines: &[RejectedLine]) -> Vec<Value> {
    let (mut position, mut number) = (0, 1);
    let describe_line = |line: &RejectedLine| {
        number += memchr::memchr_iter(b'\n', &body[position..line.position]).count();
        position = line.position;
        json!({
            "original_line": quote(&line.text),
            "line_number": number,
            "error_message": quote(&line.reason),
        })
    };
    lines.iter().map(describe_line).collect()
}
