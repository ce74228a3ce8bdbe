//! `tidemarkd cluster decommission`. The command only records the request, and the cluster does the rest:
//!
//! 1. The placement planner moves the node's replicas away.
//! 2. Raft moves its vote, and with it the leadership and the continuous queries.
//! 3. The [`leader`] marks it as draining, so that it refuses writes and deletes.
//! 4. The leader removes it once it reports that it has nothing left to deliver ([`drain`]).

pub(crate) mod drain;
pub(crate) mod leader;
pub(crate) mod progress;
pub(super) mod space;

use tidemark_engine::data::NodeId;
use tidemark_meta::{ClusterMeta, Command, MetaError, NodeInfo};
use tidemark_runtime::PlainError;

use super::overview::Overview;
use crate::cluster::Nodes;
use crate::cores::Cores;
use crate::error::ApiError;

/// Like [`Overview::find_node`], but also finds a node that has left, so that the command can be repeated.
pub(crate) fn find_node(overview: &Overview, name: &str) -> Result<NodeId, ApiError> {
    let meta = &overview.meta;
    let former = meta.topology.decommissioned.iter().rfind(|node| is_named(node, name));
    match former.filter(|_| !meta.nodes.iter().any(|node| is_named(node, name))) {
        Some(node) => Ok(node.id),
        None => overview.find_node(name),
    }
}

/// Returns whether `name` matches `node` and no other member.
pub(crate) fn names_only(meta: &ClusterMeta, name: &str, node: NodeId) -> bool {
    meta.nodes.iter().filter(|it| is_named(it, name)).map(|it| it.id).eq([node])
}

fn is_named(node: &NodeInfo, name: &str) -> bool {
    !name.is_empty() && (name == node.id.to_string() || node.has_address(name))
}

/// Starts to decommission `node`, unless that has happened already.
pub(crate) async fn start(
    cores: &Cores,
    nodes: Option<&dyn Nodes>,
    overview: &Overview,
    node: NodeId,
) -> Result<(), ApiError> {
    let meta = &overview.meta;
    if meta.topology.is_decommissioning(node) || meta.topology.was_decommissioned(node) {
        return Ok(());
    }
    check(overview, node).map_err(|reason| ApiError::new(409, reason))?;
    // The leader may not have done this yet, if the cluster has only just formed or been upgraded.
    let level = meta.supported_feature_level();
    if level > meta.feature_level {
        propose(cores, node, Command::RaiseFeatureLevel { level }).await?;
    }
    if let Some(shortage) = space::shortage(cores, nodes, overview, node).await {
        return Err(ApiError::new(409, shortage));
    }
    propose(cores, node, Command::StartDecommission { node }).await
}

/// Makes `node` an ordinary member again. Succeeds if it is one already.
pub(crate) async fn cancel(cores: &Cores, node: NodeId) -> Result<(), ApiError> {
    propose(cores, node, Command::CancelDecommission { node }).await
}

async fn propose(cores: &Cores, node: NodeId, command: Command) -> Result<(), ApiError> {
    cores.propose(command).await.map(drop).map_err(|error| match error {
        MetaError::Unavailable(_) => {
            ApiError::overload(format!("{error}; the request may or may not take effect, so repeat it"))
        }
        MetaError::NodeNotFound => ApiError::new(409, format!("node {node} has already been removed")),
        error => ApiError::new(409, error.with_node_name(&cores.view().current())),
    })
}

/// Fails with the reason if the decommission could not finish.
pub(super) fn check(overview: &Overview, node: NodeId) -> Result<(), PlainError> {
    overview.meta.check_decommission(node).map_err(|error| error.with_node_name(&overview.meta))?;
    if overview.reports.get(&node).is_none_or(|report| report.is_fenced) {
        let node = overview.name(node);
        return Err(format!(
            "node {node} is unreachable or fenced, so it cannot hand over its data; restart it, or if it is \
             gone for good, run `tidemarkd cluster remove {node}`"
        )
        .into());
    }
    if overview.raft().leader.is_none() {
        return Err("the cluster has no leader; a decommission needs a majority of the voters".into());
    }
    Ok(())
}
