//! The error response of `/write?report=true`, which lets an importer send each line once.
//!
//! A list of rejected lines is either complete or absent, because the client takes every other line as
//! stored.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use http::Response;
use serde_json::json;
use tidemark_net::http1::ResponseBody;

use super::{Http, reply};
use crate::error::ApiError;
use crate::write::rejects::classify::{Cause, RejectedLine, visit_rejected_lines};
use crate::write::{WriteError, WriteRequest, WriteSummary};

/// The most lines in a list: twice a batch of the shell.
const LINES_MAX: usize = 10_000;

/// Reasons quote names, so each one and their total are limited. Both fit in the memory for checking a body.
const REASON_BYTES_MAX: usize = 512;
const REASONS_BYTES_MAX: usize = 256 << 10;
const OMITTED_REASON: &str = "the reason is omitted, because the request has too many different errors";

/// The memory of a reason in the list and in the response, besides its text.
const REASON_OVERHEAD_BYTES: usize = 256;

/// For each reason, the one-based numbers of the lines where the rejected points start.
type LinesByReason = BTreeMap<String, Vec<usize>>;

/// What a failed write did with its body.
#[derive(Default)]
pub(super) struct WriteReport {
    pub may_be_stored: bool,
    pub rejected: Option<LinesByReason>,
}

impl WriteReport {
    pub(super) fn into_response(self, error: &ApiError) -> Response<ResponseBody> {
        let mut body = json!({"error": error.text, "may_be_stored": self.may_be_stored});
        if let Some(rejected) = self.rejected {
            let groups = rejected.into_iter().map(|(reason, lines)| json!({"error": reason, "lines": lines}));
            body["rejected"] = groups.collect();
        }
        reply::error_with_body(error, "", reply::JSON, format!("{body}\n"))
    }
}

impl Http {
    /// Returns all lines that a write has rejected. Returns `None` if it did not fail because of its lines,
    /// if there are too many, or if they do not add up to the points that it dropped, as after a concurrent
    /// change of the retention policy.
    pub(super) async fn list_rejected_lines(
        &self,
        request: &WriteRequest<'_>,
        body: &[u8],
        written: &Result<WriteSummary, WriteError>,
    ) -> Option<LinesByReason> {
        let dropped = match written {
            Err(WriteError::Unparsable(_)) => 0,
            Err(WriteError::Partial { dropped, .. }) => *dropped,
            _ => return None,
        };
        let mut list = LinesByReason::new();
        let (mut count, mut dropped_count, mut reasons_bytes) = (0, 0, 0);
        let (mut position, mut number) = (0, 1);
        let add = |line: RejectedLine, cause: Cause| {
            number += memchr::memchr_iter(b'\n', &body[position..line.position]).count();
            position = line.position;
            let mut reason = &line.reason[..line.reason.floor_char_boundary(REASON_BYTES_MAX)];
            if !list.contains_key(reason) {
                reasons_bytes += reason.len() + REASON_OVERHEAD_BYTES;
                if reasons_bytes > REASONS_BYTES_MAX {
                    reason = OMITTED_REASON;
                }
            }
            list.entry(reason.to_owned()).or_default().push(number);
            count += 1;
            dropped_count += u64::from(cause == Cause::Dropped);
            if count > LINES_MAX { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        };
        let (nodes, limits) = (self.writer.backend().nodes(), self.writer.buffers.limits);
        visit_rejected_lines(&self.cores, nodes, request, body, limits, add).await;
        ((1..=LINES_MAX).contains(&count) && dropped_count == dropped).then_some(list)
    }
}
