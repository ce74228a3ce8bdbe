//! `/cluster/…`: the routes behind `tidemarkd cluster`. They require an administrator.

use std::rc::Rc;

use http::Method;
use serde::Serialize;
use tidemark_engine::data::ShardId;
use tidemark_meta::admin::{Rebalancing, counted};
use tidemark_meta::{Command, MetaError};

use super::origin::is_cross_site;
use super::reply::{self, HttpResult, JSON};
use super::{Head, Http};
use crate::cluster::admin::overview::Overview;
use crate::cluster::admin::{can_stop, remove, status};
use crate::cluster::repair_command::{RepairError, Selection, repair_page};
use crate::error::ApiError;

impl Http {
    pub(crate) async fn cluster_status(self: &Rc<Self>, head: &Head) -> HttpResult {
        json(&status::status(&self.overview(head).await?, &self.config.monitor.store_database).await)
    }

    pub(crate) async fn rebalance(self: &Rc<Self>, head: &Head) -> HttpResult {
        self.authorize_cluster_command(head).await?;
        let is_paused = match head.parameters.get("action") {
            "pause" => true,
            "resume" => false,
            other => return Err(ApiError::bad_request(format!("action must be pause or resume: {other:?}"))),
        };
        self.cores.propose(Command::PauseRebalancing { is_paused }).await.map_err(|error| match error {
            MetaError::Unavailable(_) => ApiError::overload(error.to_string()),
            error => ApiError::new(409, error.to_string()),
        })?;
        json(&Rebalancing { paused: is_paused })
    }

    pub(crate) async fn repair(self: &Rc<Self>, head: &Head) -> HttpResult {
        self.authorize_cluster_command(head).await?;
        let invalid = |text| ApiError::bad_request(format!("shard must be a shard id: {text}"));
        let shard = head.parameters.find("shard").map(|id| id.parse().map(ShardId).map_err(|_| invalid(id)));
        let selection = Selection { database: head.parameters.find("db"), shard: shard.transpose()? };
        let nodes = self.executor.nodes().map(|nodes| &**nodes);
        let page = repair_page(&self.cores, nodes, selection, head.parameters.find("cursor")).await;
        json(&page.map_err(|error| match error {
            RepairError::Invalid(reason) => ApiError::bad_request(reason),
            RepairError::UpgradeIncomplete => ApiError::new(409, error.to_string()),
            RepairError::MetadataBehind => ApiError::overload(error.to_string()),
        })?)
    }

    pub(crate) async fn can_stop(self: &Rc<Self>, head: &Head) -> HttpResult {
        let overview = self.overview(head).await?;
        json(&can_stop::can_stop(&overview, overview.find_node(head.parameters.get("node"))?).await)
    }

    /// A GET request only lists what would be lost.
    pub(crate) async fn remove_node(self: &Rc<Self>, head: &Head) -> HttpResult {
        let is_forced = match head.parameters.find("force") {
            None | Some("false") => false,
            Some("true") => true,
            Some(other) => {
                return Err(ApiError::bad_request(format!("force must be true or false: {other}")));
            }
        };
        let overview = self.overview(head).await?;
        let node = overview.find_node(head.parameters.get("node"))?;
        let mut removal = remove::plan(&overview, node).await?;
        if head.parts.method == Method::POST {
            if removal.needs_force && !is_forced {
                let backlogs = match removal.subscriptions.len() as u64 {
                    0 => String::new(),
                    count => format!(" and its backlog for {}", counted(count, "durable subscription")),
                };
                return Err(ApiError::new(
                    409,
                    format!(
                        "removing node {} loses {}, and may lose writes to {} more{backlogs}; use force to \
                         accept that",
                        overview.name(node),
                        counted(removal.lost.count, "shard"),
                        removal.at_risk.count
                    ),
                ));
            }
            remove::remove(&self.cores, &overview, node).await?;
            removal.removed = true;
        }
        json(&removal)
    }

    async fn authorize_cluster_command(self: &Rc<Self>, head: &Head) -> Result<(), ApiError> {
        if is_cross_site(&head.parts.method, &head.parts.headers) {
            return Err(ApiError::forbidden("cross-site requests to /cluster are not allowed"));
        }
        self.refuse_if_fenced()?;
        self.authorize_admin(head).await
    }

    pub(super) async fn overview(self: &Rc<Self>, head: &Head) -> Result<Overview, ApiError> {
        self.authorize_cluster_command(head).await?;
        Ok(Overview::collect(&self.cores, self.executor.nodes().map(|nodes| &**nodes)).await)
    }
}

pub(super) fn json(value: &impl Serialize) -> HttpResult {
    let text = serde_json::to_string(value).map_err(|error| ApiError::internal(error.to_string()))?;
    Ok(reply::with_body(200, JSON, text))
}
