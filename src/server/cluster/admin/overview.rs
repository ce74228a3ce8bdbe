//! The metadata together with the reports of the nodes that respond.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures_lite::future::yield_now;
use tidemark_engine::data::NodeId;
use tidemark_engine::task::join::join_all;
use tidemark_meta::admin::Shard;
use tidemark_meta::{ClusterMeta, NodeInfo, RaftStatus, RetentionPolicyInfo, ShardGroupInfo, ShardInfo};

use super::report::{self, NodeReport};
use super::{POLL_DELAY_MAX_NS, SHARDS_PER_YIELD, STATISTICS_DATABASE};
use crate::cluster::Nodes;
use crate::cluster::health::names::node_name;
use crate::cores::Cores;
use crate::error::ApiError;

pub(crate) struct Overview {
    /// The node that has collected the reports.
    pub local: NodeId,
    pub meta: Arc<ClusterMeta>,
    pub reports: BTreeMap<NodeId, NodeReport>,
    /// The nodes with a wrong clock, each with how many seconds it is ahead.
    pub skewed_clocks: Vec<(NodeId, i64)>,
    pub missed_deletes: BTreeSet<NodeId>,
}

/// Returns the nodes that have yet to apply an acknowledged delete. Their replicas cannot serve queries,
/// although the replication tracker counts them as current.
pub(crate) fn missed_deletes(meta: &ClusterMeta) -> BTreeSet<NodeId> {
    let acknowledged = meta.pending_deletes.iter().filter(|delete| delete.is_acknowledged);
    acknowledged.flat_map(|delete| delete.remaining.iter().copied()).collect()
}

/// A shard and the state of its replicas.
pub(crate) struct ShardState<'a> {
    pub database: &'a str,
    pub policy: &'a RetentionPolicyInfo,
    pub group: &'a ShardGroupInfo,
    pub info: &'a ShardInfo,
    /// The serving replicas that are current and accept writes.
    pub current: Vec<NodeId>,
}

impl Overview {
    /// Works without a leader too, with this node's metadata.
    pub(crate) async fn collect(cores: &Cores, nodes: Option<&dyn Nodes>) -> Self {
        cores.catch_up().await;
        Self::collect_now(cores, nodes).await
    }

    /// Like [`collect`](Self::collect), without asking the leader for newer metadata.
    pub(crate) async fn collect_now(cores: &Cores, nodes: Option<&dyn Nodes>) -> Self {
        let meta = cores.view().current();
        let requests =
            meta.nodes.iter().map(async |it| Some((it.id, report::fetch(cores, nodes, it.id).await?)));
        let reports = join_all(requests.collect()).await.into_iter().flatten().collect();
        let skewed_clocks = cores.cluster_progress().skewed_clocks.clone();
        Self {
            local: NodeId(cores.node()),
            missed_deletes: missed_deletes(&meta),
            meta,
            reports,
            skewed_clocks,
        }
    }

    pub(crate) fn name(&self, node: NodeId) -> String {
        node_name(&self.meta, node)
    }

    /// Finds a node by its id, or by one of its addresses with or without the port.
    pub(crate) fn find_node(&self, name: &str) -> Result<NodeId, ApiError> {
        let is_named = |node: &&NodeInfo| name == node.id.to_string() || node.has_address(name);
        match Vec::from_iter(self.meta.nodes.iter().filter(is_named).map(|node| node.id))[..] {
            _ if name.is_empty() => Err(ApiError::bad_request("a node id or address is required")),
            [node] => Ok(node),
            [] => Err(ApiError::bad_request(format!(
                "the cluster has no node {name:?}; its node ids are {}",
                list(self.meta.nodes.iter().map(|node| node.id))
            ))),
            ref several => Err(ApiError::bad_request(format!(
                "{name:?} matches the nodes {}; give one of these ids",
                list(several.iter().copied())
            ))),
        }
    }

    /// Returns the Raft status of the node with the newest metadata, preferring the leader. It has no leader
    /// unless a majority of the voters follows that one.
    pub(crate) fn raft(&self) -> RaftStatus {
        let rank =
            |(node, report): &(&NodeId, &NodeReport)| (report.raft.leader == Some(**node), report.index);
        let best = self.reports.iter().filter(|(_, report)| !report.is_fenced).max_by_key(rank);
        let raft = best.map(|(_, report)| report.raft.clone()).unwrap_or_default();
        let follows = |node| self.reports.get(&node).is_some_and(|report| report.raft.leader == raft.leader);
        RaftStatus { leader: raft.leader.filter(|_| raft.has_majority(follows)), ..raft }
    }

    /// Returns the report of a node that responds and accepts writes.
    pub(super) fn working(&self, node: NodeId) -> Option<&NodeReport> {
        self.reports.get(&node).filter(|report| !report.is_fenced && report.problem.is_none())
    }

    /// Returns the reports of the nodes that are not fenced.
    pub(crate) fn serving_reports(&self) -> impl Iterator<Item = (NodeId, &NodeReport)> {
        self.reports.iter().filter(|(_, report)| !report.is_fenced).map(|(node, report)| (*node, report))
    }

    /// Returns whether a node has responded, or another node is in contact with it.
    pub(crate) fn is_running(&self, node: NodeId) -> bool {
        let is_in_contact = |report: &NodeReport| {
            report.link_error(node).is_none()
                && report.contact_age_ns(node).is_some_and(|ns| ns <= POLL_DELAY_MAX_NS)
        };
        self.reports.contains_key(&node)
            || self.serving_reports().any(|(peer, report)| peer != self.local && is_in_contact(report))
    }

    /// Returns the pairs of responding nodes of which the first cannot reach the second.
    pub(super) fn broken_links(&self) -> impl Iterator<Item = (NodeId, NodeId)> {
        self.reports.iter().flat_map(move |(from, report)| {
            self.reports
                .keys()
                .filter(move |to| report.link_error(**to).is_some())
                .map(move |to| (*from, *to))
        })
    }

    /// A node does not compare its replicas with those of a peer that it takes for down, so its own verdict
    /// counts only if it is in contact with every owner that is up.
    pub(crate) fn has_all_writes(&self, node: NodeId, shard: &ShardInfo) -> bool {
        let Some(report) = self.reports.get(&node) else { return false };
        let mut peers =
            shard.serving_replicas().filter(|peer| *peer != node && self.reports.contains_key(peer));
        report.index >= shard.epoch
            && !self.missed_deletes.contains(&node)
            && report.stale_shards.binary_search(&shard.id).is_err()
            && peers.all(|peer| report.contact_age_ns(peer).is_some_and(|ns| ns <= POLL_DELAY_MAX_NS))
    }

    pub(crate) async fn for_each_shard<'a>(&'a self, mut visit: impl FnMut(&ShardState<'a>)) {
        let databases = self.meta.databases.iter();
        let policies = databases.flat_map(|it| it.retention_policies.iter().map(|policy| (&it.name, policy)));
        let groups =
            policies.flat_map(|(name, policy)| policy.live_groups().map(move |it| (name, policy, it)));
        let shards = groups.flat_map(|parents| parents.2.shards.iter().map(move |info| (parents, info)));
        for (at, ((database, policy, group), info)) in shards.enumerate() {
            let is_current =
                |node: &NodeId| self.working(*node).is_some() && self.has_all_writes(*node, info);
            let current = info.serving_replicas().filter(is_current);
            visit(&ShardState { database, policy, group, info, current: current.collect() });
            if at.is_multiple_of(SHARDS_PER_YIELD) {
                yield_now().await;
            }
        }
    }
}

impl ShardState<'_> {
    pub(super) fn is_statistics(&self) -> bool {
        self.database == STATISTICS_DATABASE
    }

    /// Counts the current replicas on other nodes than `node`.
    pub(super) fn current_besides(&self, node: NodeId) -> usize {
        self.current.iter().filter(|other| **other != node).count()
    }

    pub(crate) fn describe(&self) -> Shard {
        Shard {
            id: self.info.id.0,
            database: self.database.to_owned(),
            retention_policy: self.policy.name.clone(),
            start: self.group.start,
            end: self.group.end,
            owners: self.info.owners.iter().map(|owner| owner.node.0).collect(),
            current: self.current.iter().map(|node| node.0).collect(),
        }
    }
}

fn list(nodes: impl Iterator<Item = NodeId>) -> String {
    Vec::from_iter(nodes.map(|node| node.to_string())).join(", ")
}
