//! Liveness and readiness endpoints.

use std::rc::Rc;

use serde_json::json;

use super::reply::{self, HttpResult, INFLUXDB_VERSION, JSON};
use super::{Head, Http};
use crate::cluster::health::majority;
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

    /// Returns the name and message of each failing health check.
    pub(super) async fn problems(&self) -> Vec<(&'static str, String)> {
        let local = self.cores.alerts().await.into_iter().map(|alert| ("core", alert));
        local.chain(majority::isolation(&self.cores).map(|message| ("cluster", message))).collect()
    }

    /// Responds with 200 if every core can write and the node is not cut off from the cluster, and otherwise
    /// with 503 and a list of the problems.
    pub(crate) async fn health(self: &Rc<Self>, head: &Head) -> HttpResult {
        self.authorize_ping(head).await?;
        let problems = self.problems().await;
        let (status, status_text, message) = match problems.first() {
            None => (200, "pass", "ready for queries and writes".to_owned()),
            Some((_, problem)) => (503, "fail", problem.clone()),
        };
        let checks: Vec<_> = problems
            .iter()
            .map(|(name, problem)| json!({ "name": name, "status": "fail", "message": problem }))
            .collect();
        let body = json!({
            "checks": checks,
            "message": message,
            "name": "influxdb",
            "status": status_text,
            "version": INFLUXDB_VERSION,
        });
        Ok(reply::with_body(status, JSON, body.to_string()))
    }

    /// Responds with 200 if the node can serve writes, and otherwise with 503. With `for=read`, it responds
    /// with 200 even if the node cannot write, unless it is fenced, cut off or about to shut down.
    pub(crate) async fn ready(self: &Rc<Self>, head: &Head) -> HttpResult {
        self.authorize_ping(head).await?;
        self.refuse_if_fenced()?;
        self.cores.refuse_if_draining().map_err(ApiError::overload)?;
        if self.cores.is_stopping() {
            return Err(ApiError::overload("this node is shutting down"));
        }
        let problem = match head.parameters.get("for") {
            "read" => majority::isolation(&self.cores),
            _ => self.problems().await.into_iter().next().map(|(_, message)| message),
        };
        let up_seconds = (self.cores.runtime().wall_ns() - self.started_ns) / 1_000_000_000;
        match problem {
            None => Ok(reply::with_body(
                200,
                JSON,
                json!({ "status": "ready", "up": format!("{up_seconds}s") }).to_string(),
            )),
            Some(problem) => Err(ApiError::overload(problem)),
        }
    }
}
