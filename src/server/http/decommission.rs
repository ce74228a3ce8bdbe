//! `/cluster/decommission`: POST starts a decommission, DELETE cancels it, and GET changes nothing. All
//! return its progress.

use std::rc::Rc;

use http::Method;
use tidemark_engine::data::NodeId;
use tidemark_meta::admin::DecommissionStage;

use super::cluster::json;
use super::reply::HttpResult;
use super::{Head, Http};
use crate::cluster::admin::decommission::{self, progress};

impl Http {
    pub(crate) async fn decommission(self: &Rc<Self>, head: &Head) -> HttpResult {
        let (cores, name) = (&self.cores, head.parameters.get("node"));
        if cores.is_decommissioned() && head.parts.method != Method::DELETE {
            // A fenced node cannot check logins, but it gives the same news in every error.
            let (meta, local) = (cores.view().current(), NodeId(cores.node()));
            if decommission::names_only(&meta, name, local) {
                return json(&progress::ended(&meta, local, DecommissionStage::Decommissioned));
            }
        }
        let overview = self.overview(head).await?;
        let node = decommission::find_node(&overview, name)?;
        let nodes = self.executor.nodes().map(|nodes| &**nodes);
        match head.parts.method {
            Method::POST => decommission::start(cores, nodes, &overview, node).await?,
            Method::DELETE => decommission::cancel(cores, node).await?,
            _ => {}
        }
        json(&progress::progress(cores, nodes, &overview, node).await)
    }
}
