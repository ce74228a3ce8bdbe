//! Derives the list of problems from an [`Overview`], without I/O. The list is empty if nothing is wrong.

use std::collections::{BTreeMap, BTreeSet};

use tidemark_engine::data::{NodeId, ShardId};
use tidemark_meta::admin::{Problem, counted};
use tidemark_meta::{ClusterMeta, LossCause, RaftStatus};

use super::faults::{self, Fault};
use super::kind::Kind;
use super::links;
use super::names::{node_name, node_names};
use super::ranges::Ranges;
use super::shards::{self, ShardCensus};
use crate::cluster::Nodes;
use crate::cluster::admin::overview::Overview;
use crate::cores::Cores;

pub(crate) struct Assessment {
    /// The critical problems come first. Within a severity, causes come before their effects.
    pub problems: Vec<Problem>,
    pub shards: ShardCensus,
}

/// Asks all nodes for their reports, and returns the problems.
pub(crate) async fn collect(
    cores: &Cores,
    nodes: Option<&dyn Nodes>,
    monitor_database: &str,
) -> Vec<Problem> {
    match of_fenced_node(cores) {
        Some(problems) => problems,
        None => assess(&Overview::collect(cores, nodes).await, monitor_database).await.problems,
    }
}

/// Returns the only problem that a fenced node can vouch for: its metadata is outdated, and peers ignore it.
pub(super) fn of_fenced_node(cores: &Cores) -> Option<Vec<Problem>> {
    cores.fence_reason()?;
    let (meta, local) = (cores.view().current(), NodeId(cores.node()));
    Some(faults::of_serving(cores).iter().map(|fault| of_fault(&meta, local, fault)).collect())
}

pub(crate) async fn assess(overview: &Overview, monitor_database: &str) -> Assessment {
    let (shards, of_shards) = shards::survey(overview, monitor_database).await;
    let mut problems = of_nodes(overview);
    problems.extend(of_shards);
    problems.extend(of_losses(&overview.meta));
    problems.extend(of_wrong_clocks(&overview.meta));
    problems.extend(of_series_limits(&overview.meta));
    problems.extend(of_services(overview));
    problems.sort_by_key(|problem| problem.severity);
    Assessment { problems, shards }
}

/// Returns the problems of the nodes, of their links and clocks, and of Raft.
pub(crate) fn of_nodes(overview: &Overview) -> Vec<Problem> {
    let (meta, raft, mut problems) = (&overview.meta, overview.raft(), Vec::new());
    for (node, report) in &overview.reports {
        let faults = report.faults();
        problems.extend(faults.iter().map(|fault| of_fault(meta, *node, fault)));
        if report.lacks_lease() && faults.is_empty() && raft.leader.is_some() {
            let name = node_name(meta, *node);
            let cause = format!("node {name} has no metadata lease, so its queries warn");
            problems.push(Kind::StaleMetadata.problem(vec![name], cause));
        }
    }
    problems.extend(meta.nodes.iter().filter_map(|node| links::problem(overview, node.id)));
    problems.extend(overview.skewed_clocks.iter().map(|(node, ahead)| {
        let (seconds, direction) = (ahead.unsigned_abs(), if *ahead > 0 { "ahead of" } else { "behind" });
        let name = node_name(meta, *node);
        let cause = format!("the clock of node {name} is {seconds} s {direction} the others");
        Kind::ClockSkew.problem(vec![name], cause)
    }));
    problems.extend(of_raft(overview, &raft));
    problems
}

fn of_services(overview: &Overview) -> impl Iterator<Item = Problem> {
    overview.reports.iter().flat_map(move |(node, report)| {
        report.service_problems().iter().map(move |fault| of_fault(&overview.meta, *node, fault))
    })
}

/// Reports the databases with stops. The last shard group of each policy stands for the database.
fn of_series_limits(meta: &ClusterMeta) -> Option<Problem> {
    let (mut count, mut ranges) = (0, Ranges::default());
    for database in meta.databases.iter().filter(|database| !database.series_limit.stops.is_empty()) {
        count += 1;
        for policy in &database.retention_policies {
            if let Some(group) = policy.shard_groups.live_until(i64::MAX).next() {
                ranges.add(&database.name, &policy.name, group.range());
            }
        }
    }
    (count > 0).then(|| {
        let cause = format!("a series limit is dropping new series in {}", counted(count, "database"));
        ranges.attach_to(Kind::SeriesLimit.problem(Vec::new(), cause))
    })
}

fn of_fault(meta: &ClusterMeta, node: NodeId, fault: &Fault) -> Problem {
    let name = node_name(meta, node);
    let cause = format!("node {name}: {}", fault.cause);
    fault.kind.problem(vec![name], cause)
}

fn of_raft(overview: &Overview, raft: &RaftStatus) -> Option<Problem> {
    let meta = &overview.meta;
    let voters = meta.nodes.iter().map(|node| node.id).filter(|node| raft.is_voter(*node));
    let is_fenced = |node| overview.reports.get(&node).is_some_and(|report| report.is_fenced);
    let can_vote = |node| overview.is_running(node) && !is_fenced(node);
    if !raft.has_majority(can_vote) {
        let cause = "a majority of the voters is unreachable, so the metadata cannot change".to_owned();
        return Some(Kind::NoMajority.problem(node_names(meta, voters.filter(|it| !can_vote(*it))), cause));
    }
    // A leader that only other nodes reach is a problem of links.
    let mut leaders = overview.serving_reports().filter_map(|(_, report)| report.raft.leader);
    let is_hidden = |leader| overview.is_running(leader) && !overview.reports.contains_key(&leader);
    (raft.leader.is_none() && !leaders.any(is_hidden)).then(|| {
        let cause = "the cluster has no leader, so the metadata cannot change".to_owned();
        Kind::NoLeader.problem(node_names(meta, voters), cause)
    })
}

/// The unacknowledged loss reports of one node.
#[derive(Default)]
struct NodeLosses<'a> {
    causes: BTreeSet<&'static str>,
    shards: BTreeSet<ShardId>,
    has_unknown_hints: bool,
    ranges: Ranges<'a>,
}

fn of_losses(meta: &ClusterMeta) -> Vec<Problem> {
    let mut by_node = BTreeMap::<NodeId, NodeLosses<'_>>::new();
    for report in meta.losses.reports.iter().filter(|report| report.cause != LossCause::WrongClock) {
        let is_of_unknown_hints = meta.is_of_unknown_hints(report);
        for shard in meta.losses.visible_shards(report) {
            let losses = by_node.entry(report.node).or_default();
            if is_of_unknown_hints {
                losses.has_unknown_hints = true;
            } else {
                losses.causes.insert(report.cause.name());
                losses.shards.insert(shard.id);
            }
            losses.ranges.add(&shard.database, &shard.retention_policy, shard.time);
        }
    }
    let mut problems = Vec::from_iter(by_node.into_iter().map(|(node, losses)| {
        let (name, shards) = (node_name(meta, node), counted(losses.shards.len() as u64, "shard"));
        let causes = Vec::from_iter(losses.causes).join(", ");
        let own = format!("{shards} of node {name} may have lost writes ({causes})");
        let cause = match (losses.shards.is_empty(), losses.has_unknown_hints) {
            (true, _) => format!("node {name} may have had the only copy of writes at any"),
            (false, true) => format!("{own}, and it may have had the only copy of writes at any to others"),
            (false, false) => own,
        };
        losses.ranges.attach_to(Kind::DataLoss.problem(vec![name], cause))
    }));
    if meta.losses.unlisted_shards > 0 {
        let shards = counted(meta.losses.unlisted_shards, "more shard");
        let cause = format!("{shards} may have lost writes, but did not fit in SHOW LOSS");
        problems.push(Kind::DataLoss.problem(Vec::new(), cause));
    }
    problems
}

/// Nothing is known to be lost in these reports, so they are a kind of their own.
fn of_wrong_clocks(meta: &ClusterMeta) -> impl Iterator<Item = Problem> {
    let mut by_node = BTreeMap::<NodeId, (u64, Ranges<'_>)>::new();
    for report in meta.losses.reports.iter().filter(|report| report.cause == LossCause::WrongClock) {
        let (count, ranges) = by_node.entry(report.node).or_default();
        for shard in &report.shards {
            *count += 1;
            ranges.add(&shard.database, &shard.retention_policy, shard.time);
        }
    }
    by_node.into_iter().map(|(node, (count, ranges))| {
        let (name, shards) = (node_name(meta, node), counted(count, "shard"));
        let cause = format!(
            "node {name} may have accepted writes to {shards} with a wrong clock, so overwrites and deletes \
             may be misordered"
        );
        ranges.attach_to(Kind::WrongClock.problem(vec![name], cause))
    })
}
