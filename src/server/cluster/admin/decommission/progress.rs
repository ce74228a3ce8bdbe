//! Describes the stage of a decommission, and what it is waiting for.

use tidemark_engine::data::NodeId;
use tidemark_influxql::quote_ident;
use tidemark_meta::admin::{Decommission, DecommissionStage as Stage};
use tidemark_meta::{ClusterMeta, LossCause};

use super::drain::{self, Obstacle};
use super::space;
use crate::cluster::Nodes;
use crate::cluster::admin::overview::Overview;
use crate::cluster::health::kind::Kind;
use crate::cluster::health::names::node_name;
use crate::cluster::health::problems;
use crate::cores::Cores;

/// Uses the current metadata, which is newer than that of `overview` after a start or a cancel.
pub(crate) async fn progress(
    cores: &Cores,
    nodes: Option<&dyn Nodes>,
    overview: &Overview,
    node: NodeId,
) -> Decommission {
    let (meta, raft) = (cores.view().current(), overview.raft());
    let shards = meta.shards_on(node).count() as u64;
    let (stage, waiting_for) = match meta.topology.drain_index(node).zip(nodes) {
        _ if meta.topology.was_decommissioned(node) => return ended(&meta, node, Stage::Decommissioned),
        _ if !meta.topology.is_decommissioning(node) => {
            return Decommission { shards, ..ended(&meta, node, Stage::Inactive) };
        }
        _ if shards > 0 => (Stage::MovingShards, vec![format!("{shards} replicas to move off the node")]),
        _ if raft.is_voter(node) => {
            (Stage::MovingVote, vec!["the other meta nodes to take over its vote".to_owned()])
        }
        None => (Stage::Draining, vec!["the node to stop accepting writes".to_owned()]),
        Some((index, nodes)) => match &drain::obstacles(cores, nodes, &meta, node, index).await[..] {
            [] => (Stage::Draining, vec!["the leader to remove the node".to_owned()]),
            obstacles => (Stage::Draining, obstacles.iter().map(|it| describe(&meta, it)).collect()),
        },
    };
    let mut delays = problems::of_nodes(overview);
    delays.retain(|problem| !Kind::Draining.matches(problem));
    let mut problems = Vec::from_iter(delays.iter().map(ToString::to_string));
    if delays.iter().any(|problem| Kind::NodeUnreachable.matches(problem)) {
        problems
            .push("only if a node is gone for good, remove it with `tidemarkd cluster remove`".to_owned());
    }
    if stage == Stage::MovingShards {
        problems.extend(space::shortage(cores, nodes, overview, node).await);
    }
    let notes = notes(&meta, node);
    Decommission { node: node.0, index: meta.index, stage, shards, waiting_for, problems, notes }
}

/// Returns the response for a node whose decommission is not running.
pub(crate) fn ended(meta: &ClusterMeta, node: NodeId, stage: Stage) -> Decommission {
    let (shards, waiting_for, notes) = Default::default();
    let problems = Vec::from_iter(lost_rows(meta, node).filter(|_| stage == Stage::Decommissioned));
    Decommission { node: node.0, index: meta.index, stage, shards, waiting_for, problems, notes }
}

/// Returns why rows may have stayed on `node`. A replica quarantines its unreadable files in order to move.
fn lost_rows(meta: &ClusterMeta, node: NodeId) -> Option<String> {
    if meta.losses.reports.iter().any(|it| it.node == node && it.cause == LossCause::CorruptFile) {
        return Some(format!("rows of a corrupt file on node {node} may be lost; see SHOW LOSS"));
    }
    (meta.losses.unlisted_shards > 0).then(|| {
        format!("SHOW LOSS is full, so it may omit a corrupt file on node {node}; see that node's log")
    })
}

fn describe(meta: &ClusterMeta, obstacle: &Obstacle) -> String {
    let name = |node: &NodeId| node_name(meta, *node);
    match obstacle {
        Obstacle::NoReport(node) => format!("node {} to report its hints", name(node)),
        Obstacle::Writes => "the writes in flight to finish".to_owned(),
        Obstacle::Deletes => "a pending delete to finish".to_owned(),
        Obstacle::Hints { from, to } => {
            format!("node {} to deliver its hints for node {}", name(from), name(to))
        }
        Obstacle::LatePoints => "the continuous queries to collect its late points".to_owned(),
        Obstacle::Subscription(id) => format!(
            "subscription {} to deliver its backlog; see SHOW SUBSCRIPTION BACKLOG, and correct any error \
             that it shows, or give up this node's backlog: stop the node and run `tidemarkd cluster remove \
             -force`",
            meta.subscription_name(*id)
        ),
    }
}

/// Lists the redundancy that the cluster loses with `node`.
fn notes(meta: &ClusterMeta, node: NodeId) -> Vec<String> {
    let (mut notes, data_nodes) = (Vec::new(), meta.placement_nodes().len());
    let Some(leaving) = meta.node(node) else { return notes };
    for database in meta.databases.iter().filter(|_| leaving.is_data) {
        let policies = database.retention_policies.iter();
        notes.extend(policies.filter(|policy| policy.replica_n as usize > data_nodes).map(|policy| {
            format!(
                "{}.{} keeps only {data_nodes} of {} replicas, because too few data nodes remain",
                quote_ident(&database.name),
                quote_ident(&policy.name),
                policy.replica_n
            )
        }));
    }
    if leaving.is_meta && meta.staying_nodes().filter(|it| it.is_meta).count() == 2 {
        notes.push("one voter remains, and the metadata cannot change while it is down".to_owned());
    }
    notes
}
