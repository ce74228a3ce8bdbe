//! `tidemarkd cluster status`.

use tidemark_meta::admin::{Node, RunningCopy, Status};
use tidemark_meta::{NodeInfo, RaftStatus};

use super::overview::Overview;
use super::single_replica;
use crate::cluster::health::kind::Kind;
use crate::cluster::health::problems::{self, Assessment};

pub(crate) async fn status(overview: &Overview, monitor_database: &str) -> Status {
    let (meta, raft) = (&overview.meta, overview.raft());
    let Assessment { problems, shards } = problems::assess(overview, monitor_database).await;
    let describe =
        |it: &NodeInfo| node(overview, &raft, it, shards.by_node.get(&it.id).copied().unwrap_or(0));
    let ongoing = problems.iter().filter(|problem| Kind::is_worth_waiting_for(problem));
    Status {
        problems: ongoing.map(ToString::to_string).collect(),
        problem_list: problems,
        leader: raft.leader.map(|node| node.0),
        feature_level: meta.feature_level,
        nodes: meta.nodes.iter().map(describe).collect(),
        shards: shards.total,
        under_replicated: shards.under_replicated,
        unavailable: shards.unavailable,
        moving: shards.moving,
        copies: copies(overview),
        single_replica_policies: single_replica::policies(meta).collect(),
        loss_reports: meta.losses.count(),
        rebalancing_paused: meta.topology.is_rebalancing_paused,
    }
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
