//! Liveness and readiness endpoints.

use std::rc::Rc;

use serde_json::json;

use super::reply::{self, HttpResult, INFLUXDB_VERSION, JSON};
use super::{Head, Http};
use crate::cluster::health::faults::{self, Fault};
use crate::cluster::health::kind::Kind;
use crate::cores::counters;
use crate::error::ApiError;

impl Http {
    /// Responds with 204, or with the version for `?verbose=true`.
    pub(crate) async fn ping(self: &Rc<Self>, head: &Head) -> HttpResult {
        counters::add(&self.cores.counters().ping_requests, 1);
        self.authorize_ping(head).await?;
        match head.parameters.get("verbose") {
            "" | "0" | "false" => Ok(reply::no_content()),
            _ => Ok(reply::with_body(200, JSON, format!("{}\n", json!({ "version": INFLUXDB_VERSION })))),
        }
    }

    pub(crate) fn status(&self) -> HttpResult {
        counters::add(&self.cores.counters().status_requests, 1);
        Ok(reply::no_content())
    }

    /// Responds with 200, or with 503 and this node's own problems.
    pub(crate) async fn health(self: &Rc<Self>, head: &Head) -> HttpResult {
        self.authorize_ping(head).await?;
        let faults = Vec::from_iter(faults::all(&self.cores).await.into_iter().filter(Fault::is_unhealthy));
        let (status, status_text, message) = match faults.first() {
            None => (200, "pass", "ready for queries and writes"),
            Some(fault) => (503, "fail", fault.cause.as_str()),
        };
        let checks = Vec::from_iter(faults.iter().map(|Fault { kind, cause }| {
            json!({
                "name": if matches!(kind, Kind::Isolated | Kind::Starting) { "cluster" } else { "core" },
                "status": "fail",
                "message": cause,
                "kind": kind.name(),
                "next_step": kind.next_step(),
            })
        }));
        let body = json!({
            "checks": checks,
            "message": message,
            "name": "influxdb",
            "status": status_text,
            "version": INFLUXDB_VERSION,
        });
        Ok(reply::with_body(status, JSON, body.to_string()))
    }

    /// Responds with 200 if this node has no problem of its own, and otherwise with 503. `for=read` ignores
    /// the problems that affect only writes.
    pub(crate) async fn ready(self: &Rc<Self>, head: &Head) -> HttpResult {
        self.authorize_ping(head).await?;
        let faults = match head.parameters.get("for") {
            "read" => faults::of_serving(&self.cores),
            _ => faults::all(&self.cores).await,
        };
        let up_seconds = (self.cores.runtime().wall_ns() - self.started_ns) / 1_000_000_000;
        match faults.into_iter().next() {
            None => Ok(reply::with_body(
                200,
                JSON,
                json!({ "status": "ready", "up": format!("{up_seconds}s") }).to_string(),
            )),
            Some(fault) => Err(ApiError::overload(fault.cause)),
        }
    }
}
