//! `/api/v2/delete`: deletes the points of one bucket that match a time range and a predicate.

use std::rc::Rc;

use serde::Deserialize;
use tidemark_meta::{ClusterMeta, Privilege};
use tidemark_model::TimeRange;
use tidemark_net::http1::RequestBody;

use super::predicate::Predicate;
use super::request::Request;
use crate::error::ApiError;
use crate::http::reply::HttpResult;
use crate::http::{Head, Http, reply};

/// URL parameters that look as if they narrow the delete. Ignoring one would delete the wrong points.
const REJECTED_PARAMETERS: [&str; 5] = ["db", "rp", "measurement", "_measurement", "predicate"];

/// Unknown members are rejected, because ignoring a misspelled `predicate` would delete every series.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct DeleteBody {
    start: String,
    stop: String,
    predicate: Option<String>,
}

impl Http {
    pub(crate) async fn delete_v2(self: &Rc<Self>, head: &Head, body: RequestBody) -> HttpResult {
        let request = Request::authenticate(self, head).await?;
        let bucket = match (head.parameters.get("bucket"), head.parameters.get("bucketID")) {
            (name, "") | ("", name) => name,
            (name, id) if name == id => name,
            _ => return Err(ApiError::bad_request("\"bucket\" and \"bucketID\" differ")),
        };
        if let Some(name) = REJECTED_PARAMETERS.into_iter().find(|name| head.parameters.find(name).is_some())
        {
            return Err(ApiError::bad_request(format!(
                "unsupported parameter {name:?}: use bucket=database/retention-policy, and put the \
                 predicate in the request body"
            )));
        }
        request.require(Privilege::Write, bucket, ClusterMeta::find_bucket)?;
        let body: DeleteBody = request.read_json(body).await?;
        let (start, stop) = (parse_time("start", &body.start)?, parse_time("stop", &body.stop)?);
        // `stop` is excluded, as in InfluxDB 1. Clients of InfluxDB 2 name one instant with equal bounds.
        let time = clamp(start)..clamp(if start == stop { stop + 1 } else { stop });
        if time.start > time.end {
            return Err(ApiError::bad_request(format!("start {} is after stop {}", body.start, body.stop)));
        }
        let predicate = Predicate::parse(body.predicate.as_deref().unwrap_or_default())
            .map_err(|reason| ApiError::bad_request(format!("invalid delete predicate: {reason}")))?;
        let found = request.find(Privilege::Write, bucket, ClusterMeta::find_bucket).await?;
        request.execute(&found.database, &predicate.to_statement(&found.policy.name, time)).await?;
        Ok(reply::no_content())
    }
}

/// Converts an RFC 3339 time to nanoseconds.
fn parse_time(name: &str, text: &str) -> Result<i128, ApiError> {
    let time = chrono::DateTime::parse_from_rfc3339(text).map_err(|error| {
        ApiError::bad_request(format!("invalid {name} {text:?}, expected an RFC 3339 time: {error}"))
    })?;
    Ok(i128::from(time.timestamp()) * 1_000_000_000 + i128::from(time.timestamp_subsec_nanos()))
}

/// Limits a time to the valid range, because clients write "forever" as the year 9999.
fn clamp(nanoseconds: i128) -> i64 {
    nanoseconds.clamp(TimeRange::ALL.start.into(), i64::MAX.into()) as i64
}

/// Decodes a body as far as its statement. Returns the memory that the request is charged.
#[cfg(feature = "sim")]
pub fn fuzz_delete(body: &[u8]) -> u64 {
    if let Ok(DeleteBody { predicate: Some(text), .. }) = serde_json::from_slice(body)
        && let Ok(predicate) = Predicate::parse(&text)
        && let Ok(statement) = tidemark_influxql::parse_statement(&predicate.to_statement("p", 0..1))
    {
        std::hint::black_box(tidemark_influxql::ResolvedStatement::new(statement, "d", ""));
    }
    super::request::EXPANSION * body.len() as u64
}
