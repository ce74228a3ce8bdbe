//! The console's private API under `/ui/api/`. It may change along with the console.

use std::rc::Rc;

use serde_json::{Map, Value, json};
use tidemark_meta::admin::Problem;
use tidemark_meta::{Privilege, UserInfo};
use tidemark_net::http1::RequestBody;

use super::super::reply::{self, HttpResult, JSON};
use super::super::{Head, Http, cluster};
use crate::cluster::health::problems;
use crate::error::ApiError;
use crate::statement::node_status::ReportKind;

pub(crate) const PATH_PREFIX: &str = "/ui/api/";

impl Http {
    pub(in crate::http) async fn console_api(self: &Rc<Self>, head: &Head, body: RequestBody) -> HttpResult {
        let name = head.parts.uri.path().strip_prefix(PATH_PREFIX).unwrap_or_default();
        let caller = self.authenticate(head).await?;
        let user = caller.as_ref().map(|caller| &*caller.user);
        let topic = match name {
            "me" => return Ok(reply::with_body(200, JSON, self.session_info(user).to_string())),
            "parse" if self.config.http.auth_enabled && user.is_none() => {
                return Err(ApiError::forbidden("create admin user first or disable authentication"));
            }
            "parse" => {
                let description = self.describe_query(head, body).await?;
                return Ok(reply::with_body(200, JSON, json!(description).to_string()));
            }
            "problems" => {
                self.authorize_topic(ReportKind::Health { since_ms: 0 }, user)?;
                return cluster::json(&self.visible_problems(user).await);
            }
            "health" => {
                let since_ms = head.parameters.get("since").parse().unwrap_or_default();
                ReportKind::Health { since_ms }
            }
            "warnings" => ReportKind::Warnings,
            "statements" => ReportKind::Statements,
            "queries" => ReportKind::Queries,
            _ => return Err(ApiError::not_found(format!("unknown console endpoint: {name}"))),
        };
        self.authorize_topic(topic, user)?;
        let meta = self.cores.view().current();
        Ok(reply::with_body(200, JSON, self.executor.reports().collect_all(&meta, topic).await))
    }

    /// Returns the list of problems, without the time ranges of databases that `user` may not read.
    async fn visible_problems(&self, user: Option<&UserInfo>) -> Vec<Problem> {
        let nodes = self.executor.nodes().map(|nodes| &**nodes);
        let mut problems = problems::collect(&self.cores, nodes, &self.config.monitor.store_database).await;
        for problem in &mut problems {
            problem
                .ranges
                .retain(|it| user.is_none_or(|user| user.is_authorized(Privilege::Read, &it.database)));
        }
        problems
    }

    /// Allows every user to read node health, which `/metrics` also exposes. The other reports contain query
    /// texts and require an administrator.
    fn authorize_topic(&self, topic: ReportKind, user: Option<&UserInfo>) -> Result<(), ApiError> {
        let is_allowed = match user {
            None => !self.config.http.auth_enabled,
            Some(user) => user.admin || matches!(topic, ReportKind::Health { .. }),
        };
        if is_allowed { Ok(()) } else { Err(ApiError::forbidden("error authorizing admin access")) }
    }

    /// Describes the current user and the features available to them.
    fn session_info(&self, user: Option<&UserInfo>) -> Value {
        let meta = self.cores.view().current();
        let auth_enabled = self.config.http.auth_enabled;
        let privileges = user.map(|user| user.privileges.as_slice()).unwrap_or_default();
        let databases: Map<String, Value> =
            privileges.iter().map(|grant| (grant.database.clone(), json!(grant.name()))).collect();
        json!({
            "user": user.map(|user| &user.name),
            "admin": user.map_or(!auth_enabled, |user| user.admin),
            "databases": databases,
            "users": auth_enabled,
            // Nothing else is allowed until an administrator exists.
            "wantsAdmin": auth_enabled && !meta.has_admin(),
            "readOnly": self.config.http.console_read_only,
            "version": env!("CARGO_PKG_VERSION"),
            "nodes": meta.nodes.len(),
            "monitor": self.config.monitor.store_database,
        })
    }
}
