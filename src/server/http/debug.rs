//! Monitoring endpoints: `/debug/vars` for agents, and `/metrics` with per-core values for Prometheus.

use std::rc::Rc;
use std::time::Duration;

use serde_json::{Map, Value, json};

use super::reply::{self, HttpResult, JSON};
use super::request_track::TrackingSession;
use super::{Head, Http, node_stats};
use crate::error::ApiError;
use crate::stats::json::JsonWriter;
use crate::stats::{self, MetricNames};

/// Longest interval of `/debug/requests`.
const REQUESTS_INTERVAL_MAX: Duration = Duration::from_secs(6 * 3600);

const PROMETHEUS: http::HeaderValue =
    http::HeaderValue::from_static("text/plain; version=0.0.4; charset=utf-8");

impl Http {
    /// Serves statistics in InfluxDB's format: one member per statistic, with its name, tags and values.
    pub(crate) async fn debug_vars(self: &Rc<Self>, head: &Head) -> HttpResult {
        self.authorize_debug(head).await?;
        let cores = stats::collect_core_stats(&self.cores).await;
        let now_ns = self.cores.runtime().wall_ns();
        let time = |ns: i64| chrono::DateTime::from_timestamp_nanos(ns).to_rfc3339();
        let system = json!({
            "currentTime": time(now_ns),
            "started": time(self.started_ns),
            "uptime": (now_ns - self.started_ns) / 1_000_000_000,
        });
        let mut body = JsonWriter::default();
        body.member("system", &system);
        body.member("memstats", &stats::go_mem_stats());
        let tagged = stats::collect_tagged(&self.cores).await;
        for statistic in stats::statistics(&cores, &self.config).iter().chain(&tagged) {
            body.statistic(statistic);
        }
        stats::shards::for_each(&self.cores, &self.config, |statistic| body.statistic(statistic)).await;
        body.member("cmdline", &json!(std::env::args().collect::<Vec<_>>()));
        Ok(reply::with_body(200, JSON, body.finish()))
    }

    pub(crate) async fn metrics(self: &Rc<Self>, head: &Head) -> HttpResult {
        self.authorize_ping(head).await?;
        let names = match head.parameters.get("deprecated") {
            "" | "true" => MetricNames::All,
            "false" => MetricNames::Current,
            text => {
                return Err(ApiError::bad_request(format!("invalid deprecated: {text}; use true or false")));
            }
        };
        let node = node_stats::collect(&self.cores).await;
        let cores = stats::collect_core_stats(&self.cores).await;
        Ok(reply::with_body(200, PROMETHEUS, stats::prometheus_text(&cores, &node, names)))
    }

    /// Counts requests per user and address over the next `seconds` seconds.
    pub(crate) async fn debug_requests(self: &Rc<Self>, head: &Head) -> HttpResult {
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
        if !self.request_tracker.has_room_for_session() {
            return Err(ApiError::overload("too many concurrent calls of /debug/requests; retry later"));
        }
        let session = TrackingSession::begin(&self.cores).await;
        self.cores.runtime().sleep(interval).await;
        let tracked = session.end().await;
        let body: Map<String, Value> = tracked
            .into_iter()
            .map(|(sender, (writes, queries))| (sender, json!({ "writes": writes, "queries": queries })))
            .collect();
        Ok(reply::json(200, &Value::Object(body)))
    }
}
