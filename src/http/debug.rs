//! Monitoring endpoints: `/debug/vars` for agents, and `/metrics` with per-core values for Prometheus.

use std::fmt::Write as _;
use std::rc::Rc;
use std::time::Duration;

use http::Response;
use serde_json::{Map, Value, json};
use tidemark_engine::task::yield_budget::YieldBudget;
use tidemark_net::http1::ResponseBody;

use super::reply::{self, JSON};
use super::request_track::TrackingSession;
use super::{Head, Http};
use crate::cores::CoreStats;
use crate::error::ApiError;
use crate::stats::{self, Statistic};

/// Longest interval of `/debug/requests`.
const REQUESTS_INTERVAL_MAX: Duration = Duration::from_secs(6 * 3600);

const PROMETHEUS: http::HeaderValue =
    http::HeaderValue::from_static("text/plain; version=0.0.4; charset=utf-8");

/// Estimated CPU time to format one statistic, in nanoseconds. It determines how often `/debug/vars` yields
/// to other tasks.
const STATISTIC_NS: u64 = 2_000;

/// Appends a statistic as a JSON object member.
fn append_statistic(out: &mut String, statistic: &Statistic) {
    let text = |text: &str| Value::from(text).to_string();
    let _ = write!(out, "{}: {{\"name\":{},\"tags\":{{", text(&statistic.key), text(statistic.name));
    for (at, (name, value)) in statistic.tags.iter().enumerate() {
        let _ = write!(out, "{}\"{name}\":{}", if at > 0 { "," } else { "" }, text(value));
    }
    out.push_str("},\"values\":{");
    for (at, (name, value)) in statistic.values.iter().enumerate() {
        let _ = write!(out, "{}\"{name}\":{value}", if at > 0 { "," } else { "" });
    }
    out.push_str("}}");
}

impl Http {
    async fn all_stats(&self) -> Vec<CoreStats> {
        stats::collect_core_stats(&self.cores).await
    }

    /// Serves statistics in InfluxDB's format: one member per statistic, with its name, tags and values.
    pub(crate) async fn debug_vars(self: &Rc<Self>, head: &Head) -> Result<Response<ResponseBody>, ApiError> {
        self.authorize_debug(head).await?;
        let cores = self.all_stats().await;
        let now_ns = self.cores.runtime().wall_ns();
        let time = |ns: i64| chrono::DateTime::from_timestamp_nanos(ns).to_rfc3339();
        let system = json!({
            "currentTime": time(now_ns),
            "started": time(self.started_ns),
            "uptime": (now_ns - self.started_ns) / 1_000_000_000,
        });
        let tagged = stats::collect_tagged(&self.cores).await;
        let shard_stats = stats::shards::statistics(&self.cores, &self.config).await;
        // There can be thousands of shards, each with statistics, so yield to other tasks while formatting.
        let mut body = String::from("{\n");
        let _ = write!(body, "\"system\": {system},\n\"memstats\": {},\n", stats::go_mem_stats());
        let yield_budget = YieldBudget::new();
        for statistic in stats::statistics(&cores, &self.config).into_iter().chain(tagged).chain(shard_stats)
        {
            append_statistic(&mut body, &statistic);
            body.push_str(",\n");
            yield_budget.consume(STATISTIC_NS).await;
        }
        let _ = write!(body, "\"cmdline\": {}\n}}\n", json!(std::env::args().collect::<Vec<_>>()));
        Ok(reply::with_body(200, JSON, body))
    }

    pub(crate) async fn metrics(self: &Rc<Self>, head: &Head) -> Result<Response<ResponseBody>, ApiError> {
        if self.config.http.ping_auth_enabled {
            self.authenticate(head).await?;
        }
        Ok(reply::with_body(200, PROMETHEUS, stats::prometheus_text(&self.all_stats().await)))
    }

    /// Counts requests per user and address over the next `seconds` seconds.
    pub(crate) async fn debug_requests(
        self: &Rc<Self>,
        head: &Head,
    ) -> Result<Response<ResponseBody>, ApiError> {
        self.authorize_debug(head).await?;
        let seconds = match head.parameters.get("seconds") {
            "" => 10,
            text => text.parse().map_err(|_| ApiError::bad_request(format!("invalid seconds: {text}")))?,
        };
        let interval = Duration::from_secs(seconds);
        if interval > REQUESTS_INTERVAL_MAX {
            return Err(ApiError::bad_request(format!(
                "exceeded maximum interval time: {seconds}s > 6h0m0s"
            )));
        }
        let session = TrackingSession::begin(&self.cores).await;
        self.cores.runtime().sleep(interval).await;
        let tracked = session.end().await;
        let body: Map<String, Value> = tracked
            .into_iter()
            .map(|(sender, (writes, queries))| (sender, json!({ "writes": writes, "queries": queries })))
            .collect();
        Ok(reply::with_body(200, JSON, format!("{}\n", Value::Object(body))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn statistic_keys_and_tags_are_escaped() {
        let statistic = Statistic {
            key: "shard:\"x\"".to_owned(),
            name: "shard",
            tags: vec![("database", "a\\\n".to_owned()), ("id", "1".to_owned())],
            values: vec![("diskBytes", 5), ("writeReq", -1)],
        };
        let mut body = "{".to_owned();
        append_statistic(&mut body, &statistic);
        body.push('}');
        let expected = json!({ "shard:\"x\"": {
            "name": "shard",
            "tags": { "database": "a\\\n", "id": "1" },
            "values": { "diskBytes": 5, "writeReq": -1 },
        } });
        assert_eq!(serde_json::from_str::<Value>(&body).expect("invalid JSON"), expected);
    }
}
