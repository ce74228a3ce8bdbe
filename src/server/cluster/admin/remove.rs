//! `tidemarkd cluster remove`.

use tidemark_engine::data::NodeId;
use tidemark_meta::admin::NodeRemoval;
use tidemark_meta::{Command, MetaError};

use super::POLL_DELAY_MAX_NS;
use super::overview::Overview;
use crate::cores::Cores;
use crate::error::ApiError;

/// Lists what the removal of a dead node would lose. Fails if it cannot be removed at all.
pub(crate) async fn plan(overview: &Overview, node: NodeId) -> Result<NodeRemoval, ApiError> {
    let name = overview.name(node);
    if overview.reports.contains_key(&node) {
        return Err(conflict(format!(
            "node {name} is running; use `tidemarkd cluster decommission {name}`, or stop it first"
        )));
    }
    if let Some((peer, _)) =
        overview.reports.iter().find(|(_, it)| !it.is_fenced && !it.unreachable.contains(&node))
    {
        return Err(conflict(format!(
            "node {} is still in contact with node {name}; if it has just stopped, try again shortly",
            overview.name(*peer)
        )));
    }
    if overview.raft().leader.is_none() {
        return Err(conflict(
            "the cluster has no leader, and a removal needs a majority of the voters; `tidemarkd cluster \
             status` gives the cause",
        ));
    }
    if successors(overview).is_empty() {
        return Err(conflict("no working data node would remain; start or add one first"));
    }
    let ((lost, at_risk), witnesses) = (Default::default(), in_sync_until_failure(overview, node));
    let ids = overview.meta.durable_subscriptions().map(|(_, _, subscription)| subscription.id);
    let subscriptions = Vec::from_iter(ids.map(|id| overview.meta.subscription_name(id)));
    let needs_force = !subscriptions.is_empty();
    let mut removal = NodeRemoval { node: node.0, removed: false, needs_force, lost, at_risk, subscriptions };
    let classify = overview.for_each_shard(|shard| {
        if shard.info.is_only_on(node) {
            removal.lost.add(|| shard.describe());
        } else if shard.info.has_replica_on(node) && !shard.current.iter().any(|it| witnesses.contains(it)) {
            removal.at_risk.add(|| shard.describe());
        } else {
            return;
        }
        removal.needs_force |= !shard.is_statistics();
    });
    classify.await;
    Ok(removal)
}

/// Removes the node. It loses no shard that [`plan`] has not listed for the same `overview`.
pub(crate) async fn remove(cores: &Cores, overview: &Overview, node: NodeId) -> Result<(), ApiError> {
    let command = Command::AbandonNode {
        id: node,
        accepted_index: overview.meta.index,
        successors: successors(overview),
        version: cores.next_version(),
        now: cores.runtime().wall_ns(),
    };
    let explain = |error| match error {
        MetaError::Unavailable(_) => ApiError::overload(format!(
            "{error}; node {} may or may not have been removed, so check `tidemarkd cluster status`",
            overview.name(node)
        )),
        error => conflict(error.with_node_name(&overview.meta)),
    };
    cores.propose(command).await.map_err(explain)?;
    cores.wait_for_leases(overview.meta.nodes.iter().map(|node| node.id).collect()).await.map_err(explain)
}

/// Returns the nodes that had the writes of `dead` when anyone last heard from it. Being current does not
/// show that, because replicas are compared only with the owners that are up.
fn in_sync_until_failure(overview: &Overview, dead: NodeId) -> Vec<NodeId> {
    // Otherwise it may have gone on serving with a majority whose other members have restarted since.
    let remembers = |node| overview.reports.get(&node).is_some_and(|it| it.contact_age_ns(dead).is_some());
    if !overview.raft().has_majority(remembers) {
        return Vec::new();
    }
    let downtime_ns = overview.reports.values().filter_map(|report| report.contact_age_ns(dead)).min();
    let age_max_ns = downtime_ns.unwrap_or(0).saturating_add(POLL_DELAY_MAX_NS);
    let reports = overview.reports.iter();
    reports
        .filter(|(_, it)| it.in_sync_age_ns(dead).is_some_and(|ns| ns <= age_max_ns))
        .map(|(node, _)| *node)
        .collect()
}

fn successors(overview: &Overview) -> Vec<NodeId> {
    let nodes = overview.meta.nodes.iter().filter(|node| node.is_data && overview.working(node.id).is_some());
    let (leaving, staying): (Vec<_>, Vec<_>) =
        nodes.map(|node| node.id).partition(|node| overview.meta.topology.is_decommissioning(*node));
    if staying.is_empty() { leaving } else { staying }
}

fn conflict(text: impl Into<String>) -> ApiError {
    ApiError::new(409, text)
}
