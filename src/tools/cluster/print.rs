//! The text output of `tidemarkd cluster`.

use std::ops::Range;
use std::time::Duration;

use tidemark_cli::outln;
use tidemark_client::internal::names_object;
use tidemark_meta::admin::{
    Node, NodeRemoval, Problem, Rebalancing, RunningCopy, ShardList, Status, StopCheck, counted,
};

use crate::common::table::print_table;
use crate::common::units::{format_duration, format_size, format_time};

/// The rows per list of shards that keep the status on one screen.
const STATUS_SHARDS_MAX: usize = 10;

pub(super) fn status(status: &Status) {
    let header =
        ["ID", "HTTP", "RPC", "STATE", "ROLES", "VERSION", "ZONE", "SHARDS", "USED", "FREE", "HINTS"];
    // A node that is waiting to join knows no members.
    if !status.nodes.is_empty() {
        table(header, status.nodes.iter().map(node_row));
    }
    shards("unavailable shards", &status.unavailable, STATUS_SHARDS_MAX);
    shards("under-replicated shards", &status.under_replicated, STATUS_SHARDS_MAX);
    shards("shards that are changing owners", &status.moving, STATUS_SHARDS_MAX);
    if !status.copies.is_empty() {
        outln!("running copies:");
        table(["SHARD", "FROM", "TO", "SIZE", "LEFT", "TIME LEFT"], status.copies.iter().map(copy_row));
    }
    for policy in &status.single_replica_policies {
        outln!(
            "note: retention policy {:?} of {:?} has one replica",
            policy.retention_policy,
            policy.database
        );
    }
    if status.rebalancing_paused {
        outln!("note: rebalancing is paused");
    }
    status.problem_list.iter().for_each(problem);
    // A removal needs a leader.
    if status.leader.is_some() {
        let unreachable = status.problem_list.iter().filter(|it| it.kind == "node_unreachable");
        unreachable.flat_map(|it| &it.nodes).for_each(|node| removal_note(node));
    }
    if status.problem_list.is_empty() {
        // A server below feature level 5 sends only these.
        status.problems.iter().for_each(|problem| outln!("PROBLEM: {problem}"));
        if status.loss_reports > 0 {
            outln!("PROBLEM: SHOW LOSS has {}", counted(status.loss_reports, "report"));
        }
    }
    if status.problems.is_empty() {
        let is_healthy = status.problem_list.is_empty() && status.loss_reports == 0;
        let verdict = if is_healthy { "healthy" } else { "fully replicated, but see the problems above" };
        let nodes = counted(status.nodes.len() as u64, "node");
        outln!("the cluster is {verdict}: {nodes}, {}", counted(status.shards, "shard"));
    }
}

fn problem(problem: &Problem) {
    outln!("PROBLEM: {} [{}, {}]", problem.cause, problem.kind, problem.severity.name());
    if !problem.nodes.iter().all(|node| names_object(&problem.cause, node)) {
        outln!("  nodes: {}", problem.nodes.join(", "));
    }
    problem.range_texts().iter().for_each(|range| outln!("  data: {range}"));
    outln!("  next step: {}", problem.next_step);
}

/// This is not a next step, because only the operator can tell a node that is gone from one that is cut off.
fn removal_note(node: &str) {
    outln!(
        "note: only if node {node} is stopped for good, remove it: `tidemarkd cluster remove -dry-run \
         {node}` lists what would be lost"
    );
}

/// `node` is the name that the operator gave, here and below.
pub(super) fn stop_check(node: &str, check: &StopCheck) {
    if check.can_stop {
        check.notes.iter().for_each(|note| outln!("note: {note}"));
        outln!("node {node} can be stopped");
    }
    check.reasons.iter().for_each(|reason| outln!("node {node} is needed: {reason}"));
}

pub(super) fn removal(node: &str, removal: &NodeRemoval) {
    shards("shards that are lost with the node, including any hints for them", &removal.lost, usize::MAX);
    shards("shards whose other replicas may lack its last writes", &removal.at_risk, usize::MAX);
    for name in &removal.subscriptions {
        outln!("subscription {name} loses the points that the node has not delivered");
    }
    match (removal.removed, removal.needs_force) {
        (true, _) => outln!("removed node {node}; review SHOW LOSS, then clear its reports with DROP LOSS"),
        (false, true) => {
            outln!("node {node} was not removed; a removal with -force accepts this loss")
        }
        (false, false) => outln!("node {node} can be removed"),
    }
}

pub(super) fn rebalancing(state: &Rebalancing) {
    match state.paused {
        true => outln!("rebalancing is paused; repairs and decommissioning continue"),
        false => outln!("rebalancing is enabled"),
    }
}

pub(super) fn table<const N: usize>(header: [&str; N], rows: impl Iterator<Item = [String; N]>) {
    print_table(&Vec::from_iter([header.map(str::to_owned)].into_iter().chain(rows)));
    outln!("");
}

fn shards(title: &str, list: &ShardList, rows_max: usize) {
    let shown = list.shards.len().min(rows_max);
    match list.count {
        0 => return,
        count if count == shown as u64 => outln!("{title}:"),
        count => outln!("{title} ({shown} of {count}; SHOW REPLICATION lists all shards):"),
    }
    let rows = list.shards[..shown].iter().map(|it| {
        let [id, database, policy, start, end] =
            shard_cells(it.id, &it.database, &it.retention_policy, it.start..it.end);
        [id, database, policy, start, end, node_list(&it.owners), node_list(&it.current)]
    });
    table(["SHARD", "DATABASE", "POLICY", "START", "END", "OWNERS", "CURRENT"], rows);
}

/// Returns the cells with which every table of shards starts.
pub(super) fn shard_cells(id: u64, database: &str, policy: &str, time: Range<i64>) -> [String; 5] {
    let [database, policy] = [database, policy].map(|name| name.escape_debug().to_string());
    [id.to_string(), database, policy, format_time(time.start), format_time(time.end)]
}

pub(super) fn node_list(ids: &[u64]) -> String {
    match ids {
        [] => "-".to_owned(),
        ids => Vec::from_iter(ids.iter().map(u64::to_string)).join(","),
    }
}

fn node_row(node: &Node) -> [String; 11] {
    let size = |bytes: Option<u64>| bytes.map_or_else(|| "-".to_owned(), format_size);
    [
        node.id.to_string(),
        node.http_address.clone(),
        node.rpc_address.clone(),
        node.state.clone(),
        node.roles.join(","),
        node.version.clone(),
        node.zone.as_deref().unwrap_or("-").to_owned(),
        node.shards.to_string(),
        size(node.used_bytes),
        size(node.free_bytes),
        size(node.hint_bytes),
    ]
}

fn copy_row(copy: &RunningCopy) -> [String; 6] {
    [
        copy.shard.to_string(),
        copy.from.to_string(),
        copy.to.to_string(),
        format_size(copy.bytes),
        format_size(copy.bytes_left),
        copy.seconds_left.map_or_else(|| "-".to_owned(), |it| format_duration(Duration::from_secs(it))),
    ]
}
