//! The metadata together with the reports of the nodes that respond.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_lite::future::yield_now;
use tidemark_engine::model::NodeId;
use tidemark_engine::task::join::join_all;
use tidemark_meta::admin::Shard;
use tidemark_meta::{ClusterMeta, NodeInfo, RaftStatus, RetentionPolicyInfo, ShardGroupInfo, ShardInfo};

use super::report::{self, NodeReport};
use super::{POLL_DELAY_MAX_NS, SHARDS_PER_YIELD, STATISTICS_DATABASE};
use crate::cluster::Nodes;
use crate::cores::Cores;
use crate::error::ApiError;

pub(crate) struct Overview {
    pub(super) meta: Arc<ClusterMeta>,
    pub(super) reports: BTreeMap<NodeId, NodeReport>,
    /// The nodes with a wrong clock, each with how many seconds it is ahead.
    pub(super) skewed_clocks: Vec<(NodeId, i64)>,
}

/// A shard and the state of its replicas.
pub(super) struct ShardState<'a> {
    database: &'a str,
    pub policy: &'a RetentionPolicyInfo,
    group: &'a ShardGroupInfo,
    pub info: &'a ShardInfo,
    /// The serving replicas that are current and accept writes.
    pub current: Vec<NodeId>,
}

impl Overview {
    /// Works without a leader too, with this node's metadata.
    pub(crate) async fn collect(cores: &Cores, nodes: Option<&dyn Nodes>) -> Self {
        cores.catch_up().await;
        let meta = cores.view().current();
        let requests =
            meta.nodes.iter().map(async |it| Some((it.id, report::fetch(cores, nodes, it.id).await?)));
        let reports = join_all(requests.collect()).await.into_iter().flatten().collect();
        Self { meta, reports, skewed_clocks: cores.cluster_progress().skewed_clocks.clone() }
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
    pub(super) fn raft(&self) -> RaftStatus {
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

    /// Returns the pairs of responding nodes of which the first cannot reach the second.
    pub(super) fn broken_links(&self) -> impl Iterator<Item = (NodeId, NodeId)> {
        let links = self.reports.iter().flat_map(|(from, it)| it.unreachable.iter().map(|to| (*from, *to)));
        links.filter(|(_, to)| self.reports.contains_key(to))
    }

    /// A node does not compare its replicas with those of a peer that it takes for down, so its own verdict
    /// counts only if it is in contact with every owner that is up.
    fn is_current(&self, node: NodeId, shard: &ShardInfo) -> bool {
        let Some(report) = self.working(node) else { return false };
        let mut peers =
            shard.serving_replicas().filter(|peer| *peer != node && self.reports.contains_key(peer));
        report.index >= shard.epoch
            && report.stale_shards.binary_search(&shard.id).is_err()
            && peers.all(|peer| report.contact_age_ns(peer).is_some_and(|ns| ns <= POLL_DELAY_MAX_NS))
    }

    pub(super) async fn for_each_shard(&self, mut visit: impl FnMut(&ShardState<'_>)) {
        let databases = self.meta.databases.iter();
        let policies = databases.flat_map(|it| it.retention_policies.iter().map(|policy| (&it.name, policy)));
        let groups =
            policies.flat_map(|(name, policy)| policy.live_groups().map(move |it| (name, policy, it)));
        let shards = groups.flat_map(|parents| parents.2.shards.iter().map(move |info| (parents, info)));
        for (at, ((database, policy, group), info)) in shards.enumerate() {
            let current = info.serving_replicas().filter(|node| self.is_current(*node, info));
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

    pub(super) fn describe(&self) -> Shard {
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
