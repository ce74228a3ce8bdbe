//! `tidemarkd cluster status`.

use std::collections::BTreeMap;

use tidemark_engine::model::NodeId;
use tidemark_meta::admin::{Node, RunningCopy, ShardList, Status, counted};
use tidemark_meta::{NodeInfo, RaftStatus};

use super::overview::Overview;
use super::single_replica;
use crate::cluster::health::shards::{ShardClassifier, ShardHealth};

pub(crate) async fn status(overview: &Overview) -> Status {
    let (meta, raft) = (&overview.meta, overview.raft());
    let classifier = ShardClassifier::new(meta);
    let (mut shards, mut shards_by_node) = (0, BTreeMap::<NodeId, u64>::new());
    let [mut under_replicated, mut unavailable, mut moving]: [ShardList; 3] = Default::default();
    let is_serving = |node| overview.reports.get(&node).is_some_and(|report| !report.is_fenced);
    let count = overview.for_each_shard(|shard| {
        shards += 1;
        shard.info.owners.iter().for_each(|owner| *shards_by_node.entry(owner.node).or_default() += 1);
        match classifier.classify(shard.policy, shard.info, shard.current.len(), is_serving) {
            ShardHealth::Replicated => {}
            ShardHealth::UnderReplicated => under_replicated.add(|| shard.describe()),
            ShardHealth::Unavailable => unavailable.add(|| shard.describe()),
        }
        if shard.info.is_moving() {
            moving.add(|| shard.describe());
        }
    });
    count.await;
    let mut problems = node_problems(overview, &raft);
    problems.extend(overview.skewed_clocks.iter().map(|(node, ahead)| {
        let (seconds, direction) = (ahead.unsigned_abs(), if *ahead > 0 { "ahead of" } else { "behind" });
        format!("the clock of node {node} is {seconds} s {direction} the others; synchronize the clocks")
    }));
    for (list, state) in [(&unavailable, "unavailable"), (&under_replicated, "under-replicated")] {
        let (total, verb) = (counted(shards, "shard"), if list.count == 1 { "is" } else { "are" });
        problems.extend((list.count > 0).then(|| format!("{} of {total} {verb} {state}", list.count)));
    }
    let describe =
        |it: &NodeInfo| node(overview, &raft, it, shards_by_node.get(&it.id).copied().unwrap_or(0));
    Status {
        problems,
        leader: raft.leader.map(|node| node.0),
        feature_level: meta.feature_level,
        nodes: meta.nodes.iter().map(describe).collect(),
        shards,
        under_replicated,
        unavailable,
        moving,
        copies: copies(overview),
        single_replica_policies: single_replica::policies(meta).collect(),
        loss_reports: meta.losses.count(),
        rebalancing_paused: meta.topology.is_rebalancing_paused,
    }
}

pub(super) fn node_problems(overview: &Overview, raft: &RaftStatus) -> Vec<String> {
    let mut problems = Vec::new();
    if !raft.has_majority(|node| overview.reports.get(&node).is_some_and(|report| !report.is_fenced)) {
        problems.push(
            "a majority of the voters is unreachable, so the metadata cannot change; start them, or use \
             `tidemarkd cluster recover` if they are lost for good"
                .to_owned(),
        );
    } else if raft.leader.is_none() {
        problems.push("the cluster has no leader".to_owned());
    }
    for NodeInfo { id, .. } in &overview.meta.nodes {
        problems.extend(match overview.reports.get(id) {
            None => Some(format!("node {id} is unreachable")),
            Some(report) => report.problem.as_ref().map(|problem| format!("node {id}: {problem}")),
        });
    }
    problems.extend(overview.broken_links().map(|(from, to)| format!("node {from} cannot reach node {to}")));
    problems
}

fn node(overview: &Overview, raft: &RaftStatus, info: &NodeInfo, shards: u64) -> Node {
    let report = overview.reports.get(&info.id);
    let state = match report {
        None => "unreachable",
        Some(report) if report.is_fenced => "fenced",
        Some(report) if report.problem.is_some() => "failing",
        Some(_) if overview.meta.topology.drain_index(info.id).is_some() => "draining",
        Some(_) if overview.meta.topology.is_decommissioning(info.id) => "decommissioning",
        Some(report) if !report.stale_shards.is_empty() => "catching up",
        Some(_) => "up",
    };
    let roles = [
        ("data", info.is_data),
        ("meta", info.is_meta),
        ("voter", raft.is_voter(info.id)),
        ("leader", raft.leader == Some(info.id)),
    ];
    Node {
        id: info.id.0,
        http_address: info.http_address.clone(),
        rpc_address: info.tcp_address.clone(),
        state: state.to_owned(),
        roles: roles.into_iter().filter(|(_, has_role)| *has_role).map(|(role, _)| role.to_owned()).collect(),
        version: overview.meta.member(info.id).map(|member| member.version.clone()).unwrap_or_default(),
        zone: overview.meta.topology.zone(info.id).map(str::to_owned),
        shards,
        used_bytes: report.map(|report| report.used_bytes),
        free_bytes: report.and_then(|report| report.free_bytes),
        hint_bytes: report.map(|report| report.hint_bytes),
    }
}

fn copies(overview: &Overview) -> Vec<RunningCopy> {
    let copies = overview.reports.iter().flat_map(|(node, report)| {
        report.copies.iter().map(|copy| RunningCopy {
            shard: copy.shard.0,
            from: copy.source.0,
            to: node.0,
            bytes: copy.bytes,
            bytes_left: copy.bytes_left(),
            seconds_left: copy.seconds_left(),
        })
    });
    copies.collect()
}
