//! Finds the shards that lack replicas or have corrupt files, in one pass over all shards.

use std::collections::{BTreeMap, BTreeSet};

use tidemark_engine::data::NodeId;
use tidemark_meta::ClusterMeta;
use tidemark_meta::admin::{Problem, ShardList, counted};

use super::kind::Kind;
use super::names::{node_name, node_names};
use super::ranges::Ranges;
use crate::cluster::admin::overview::{Overview, ShardState};

/// The state of the live shards of the whole cluster.
#[derive(Default)]
pub(crate) struct ShardCensus {
    pub total: u64,
    pub by_node: BTreeMap<NodeId, u64>,
    /// Readable, but with fewer current replicas than both the replication factor and the possible owners.
    pub under_replicated: ShardList,
    /// Without a serving replica that is up.
    pub unavailable: ShardList,
    /// The unavailable shards of the self-monitoring database, which has one replica by default.
    pub unavailable_monitor: u64,
    /// With a joining or leaving owner.
    pub moving: ShardList,
}

/// The shards of one problem.
#[derive(Default)]
struct Affected<'a> {
    count: u64,
    nodes: BTreeSet<NodeId>,
    ranges: Ranges<'a>,
}

impl<'a> Affected<'a> {
    /// Adds a shard, and those of its owners that are not current.
    fn add(&mut self, shard: &ShardState<'a>) {
        self.count += 1;
        let owners = shard.info.owners.iter().map(|owner| owner.node);
        self.nodes.extend(owners.filter(|node| !shard.current.contains(node)));
        self.ranges.add(shard.database, &shard.policy.name, shard.group.range());
    }

    fn problem(&self, meta: &ClusterMeta, kind: Kind, total: u64, state: &str) -> Option<Problem> {
        let verb = if self.count == 1 { "is" } else { "are" };
        let cause = format!("{} of {} {verb} {state}", self.count, counted(total, "shard"));
        let nodes = node_names(meta, self.nodes.iter().copied());
        (self.count > 0).then(|| self.ranges.attach_to(kind.problem(nodes, cause)))
    }
}

pub(super) async fn survey(overview: &Overview, monitor_database: &str) -> (ShardCensus, Vec<Problem>) {
    let (meta, mut census) = (&overview.meta, ShardCensus::default());
    let placement_nodes = meta.placement_nodes().len();
    let [mut unavailable, mut under_replicated]: [Affected<'_>; 2] = Default::default();
    let mut corrupt = BTreeMap::<NodeId, Affected<'_>>::new();
    let is_up = |node| overview.reports.get(&node).is_some_and(|report| !report.is_fenced);
    let visit = overview.for_each_shard(|shard| {
        census.total += 1;
        for node in shard.info.owners.iter().map(|owner| owner.node) {
            *census.by_node.entry(node).or_default() += 1;
            if overview.reports.get(&node).is_some_and(|report| report.is_corrupt(shard.info.id)) {
                corrupt.entry(node).or_default().add(shard);
            }
        }
        if shard.info.is_moving() {
            census.moving.add(|| shard.describe());
        }
        if !shard.info.serving_replicas().any(is_up) {
            // Missing statistics are not worth waking anyone.
            let is_monitor = shard.database == monitor_database;
            census.unavailable.add(|| shard.describe());
            census.unavailable_monitor += u64::from(is_monitor);
            if is_monitor { under_replicated.add(shard) } else { unavailable.add(shard) }
        } else if lacks_replicas(overview, shard, placement_nodes) {
            census.under_replicated.add(|| shard.describe());
            under_replicated.add(shard);
        }
    });
    visit.await;
    let mut problems = Vec::from_iter(corrupt.iter().map(|(node, shards)| {
        let name = node_name(meta, *node);
        let cause = format!("node {name} has corrupt files in {}", counted(shards.count, "shard"));
        shards.ranges.attach_to(Kind::Corruption.problem(vec![name], cause))
    }));
    let is_hidden = |node: &NodeId| overview.is_running(*node) && !overview.reports.contains_key(node);
    let state = match unavailable.nodes.iter().any(is_hidden) {
        true => format!("unavailable through node {}", overview.name(overview.local)),
        false => "unavailable".to_owned(),
    };
    problems.extend(unavailable.problem(meta, Kind::ShardsUnavailable, census.total, &state));
    let state = "under-replicated";
    problems.extend(under_replicated.problem(meta, Kind::ShardsUnderReplicated, census.total, state));
    (census, problems)
}

fn lacks_replicas(overview: &Overview, shard: &ShardState<'_>, placement_nodes: usize) -> bool {
    match placement_nodes.min(shard.policy.replica_n as usize) {
        // An only replica that refuses writes is behind no other.
        0 | 1 => !shard.info.serving_replicas().any(|node| overview.has_all_writes(node, shard.info)),
        wanted => shard.current.len() < wanted,
    }
}
