use std::sync::Arc;

use futures_lite::future::block_on;
use tidemark_engine::data::{NodeId, ShardId};
use tidemark_meta::apply::apply;
use tidemark_meta::{ClusterMeta, Command, RaftStatus, RetentionPolicySpec};

use super::can_stop::can_stop;
use super::overview::Overview;
use super::report::NodeReport;
use super::status::status;
use super::{decommission, remove};
use crate::cores::CopyProgress;

/// Builds a cluster with one character per node: up, down, stale or full. All nodes vote, and node 1 leads.
pub(crate) fn cluster(states: &str, replicas: u32) -> Overview {
    let (mut meta, nodes) = (ClusterMeta::default(), Vec::from_iter((1..).map(NodeId).zip(states.chars())));
    let joins = nodes.iter().map(|(id, _)| Command::SetNode {
        id: *id,
        http_address: format!("host:{id}"),
        tcp_address: format!("db{id}:8088"),
        is_meta: true,
        is_data: true,
        cores: 1,
    });
    let spec = Some(RetentionPolicySpec { replica_n: Some(replicas), ..Default::default() });
    let database = Command::CreateDatabase { name: "d".to_owned(), spec, autocreate: true };
    let group = Command::CreateShardGroup {
        database: "d".to_owned(),
        retention_policy: String::new(),
        timestamp: 0,
        shards_per_node: 1,
        unreachable: Vec::new(),
    };
    joins.chain([database, group]).for_each(|command| assert!(apply(&mut meta, &command).is_ok()));
    let voter_sets = vec![nodes.iter().map(|(id, _)| Some(*id)).collect()];
    let raft = RaftStatus { leader: Some(NodeId(1)), can_vote: true, voter_sets };
    let report = |state| NodeReport {
        index: meta.index,
        raft: raft.clone(),
        contact_ages_ns: nodes.iter().map(|(id, _)| (*id, 0)).collect(),
        in_sync_ages_ns: nodes.iter().map(|(id, _)| (*id, 0)).collect(),
        problem: (state == 'f').then(|| "disk full".to_owned()),
        unreachable: nodes.iter().filter(|(_, state)| *state == 'd').map(|(id, _)| *id).collect(),
        stale_shards: meta.live_shards().map(|(_, shard)| shard.id).filter(|_| state == 's').collect(),
        ..NodeReport::default()
    };
    let reports = nodes.iter().filter(|(_, state)| *state != 'd').map(|(id, state)| (*id, report(*state)));
    let (skewed_clocks, missed_deletes) = Default::default();
    Overview {
        local: NodeId(1),
        reports: reports.collect(),
        meta: Arc::new(meta),
        skewed_clocks,
        missed_deletes,
    }
}

pub(crate) fn with_report(mut overview: Overview, node: u64, edit: impl FnOnce(&mut NodeReport)) -> Overview {
    edit(overview.reports.get_mut(&NodeId(node)).expect("the node is down"));
    overview
}

#[test]
fn decommission_is_refused_if_it_cannot_finish() {
    let refusal = |states, replicas, free_bytes| {
        let mut overview = cluster(states, replicas);
        overview.reports.values_mut().for_each(|it| it.free_bytes = free_bytes);
        let sizes = overview.meta.shards_on(NodeId(3)).map(|(_, shard, _)| (shard.id, 100)).collect();
        let shortage = block_on(decommission::space::shortage_for(&overview, NodeId(3), &sizes));
        decommission::check(&overview, NodeId(3)).err().map(String::from).or(shortage).unwrap_or_default()
    };
    assert!(refusal("uud", 2, None).contains("cluster remove db3"));
    assert!(refusal("ddu", 2, None).contains("no leader"));
    assert!(refusal("uuu", 2, Some(49)).contains("must move"));
    assert!(refusal("uuu", 2, Some(199)).contains("no possible owner"));
    assert_eq!(refusal("uuu", 2, Some(200)), "");
    assert_eq!(refusal("uuu", 2, None), "");
    assert_eq!(refusal("uuu", 3, Some(0)), "", "nothing has to be copied");
}

#[track_caller]
fn check_stop(overview: Overview, reason: &str) {
    let check = block_on(can_stop(&overview, NodeId(1)));
    assert!(check.can_stop == reason.is_empty() && check.reasons.concat().contains(reason), "{check:?}");
}

#[test]
fn node_can_stop_only_if_the_others_keep_all_quorums() {
    check_stop(cluster("uuu", 3), "");
    check_stop(cluster("uuu", 2), "");
    check_stop(cluster("suu", 3), "");
    check_stop(cluster("uuuud", 5), "");
    check_stop(cluster("u", 1), "only voter");
    check_stop(cluster("uud", 3), "majority");
    check_stop(cluster("uuf", 3), "majority");
    check_stop(cluster("uuu", 1), "no other replica");
    check_stop(cluster("uus", 2), "no other current replica");
    check_stop(with_report(cluster("uuu", 2), 2, |it| it.contact_ages_ns.clear()), "no other current");
    check_stop(Overview { missed_deletes: [NodeId(2)].into(), ..cluster("uuu", 2) }, "no other current");
    check_stop(cluster("uus", 3), "quorum");
    check_stop(cluster("uuuud", 3), "quorum");
    check_stop(with_report(cluster("uuu", 3), 2, |it| it.index = 0), "quorum");
    check_stop(with_report(cluster("uuu", 3), 2, |it| it.raft.can_vote = false), "majority");
    check_stop(with_report(cluster("uuu", 3), 2, |it| it.unreachable = vec![NodeId(3)]), "cannot reach");
    check_stop(with_report(cluster("uuu", 3), 1, |it| it.raft.voter_sets[0][2] = None), "majority");
    check_stop(
        with_report(cluster("uuu", 3), 1, |it| it.raft.voter_sets.push(vec![Some(NodeId(1))])),
        "majority",
    );
}

#[test]
fn status_counts_shards_by_their_current_replicas() {
    let check = |states, replicas| {
        let status = block_on(status(&cluster(states, replicas), "_internal"));
        (status.leader, status.under_replicated.count, status.unavailable.count, status.problems.len())
    };
    assert_eq!(check("uuu", 9), (Some(1), 0, 0, 0));
    assert_eq!(check("uus", 2), (Some(1), 2, 0, 1));
    assert_eq!(check("uud", 1), (Some(1), 0, 1, 2));
    assert_eq!(check("udd", 2), (None, 2, 1, 5));
}

#[test]
fn status_estimates_the_rest_of_a_copy() {
    for (fetched_bytes, expected) in [(0, (100, None)), (25, (75, Some(6))), (200, (0, Some(0)))] {
        let (shard, source) = (ShardId(1), NodeId(1));
        let copy = CopyProgress { shard, source, bytes: 100, fetched_bytes, elapsed_ns: 2_000_000_000 };
        let copies =
            block_on(status(&with_report(cluster("uu", 2), 2, |it| it.copies.push(copy)), "")).copies;
        assert_eq!((copies[0].bytes_left, copies[0].seconds_left), expected);
    }
}

#[test]
fn removal_needs_force_if_the_node_may_have_a_backlog() {
    let mut overview = cluster("uud", 2);
    let [database, retention_policy, name, url] = ["d", "autogen", "up", "http://h"].map(str::to_owned);
    let command =
        Command::CreateDurableSubscription { database, retention_policy, name, destinations: vec![url] };
    apply(Arc::make_mut(&mut overview.meta), &command).expect("failed to create the subscription");
    let plan = block_on(remove::plan(&overview, NodeId(3))).expect("the node cannot be removed");
    assert_eq!((plan.needs_force, plan.subscriptions), (true, vec!["up of d.autogen".to_owned()]));
}

#[test]
fn removal_needs_a_dead_node_and_lists_its_cost() {
    let plan = |overview| {
        let plan = block_on(remove::plan(&overview, NodeId(3))).ok()?;
        Some((plan.lost.count, plan.at_risk.count, plan.needs_force))
    };
    assert_eq!(plan(cluster("uud", 2)), Some((0, 0, false)));
    assert_eq!(plan(cluster("uud", 1)), Some((1, 0, true)));
    assert_eq!(plan(cluster("usd", 2)), Some((0, 1, true)));
    for ages in [vec![], vec![(NodeId(3), 60_000_000_000)]] {
        assert_eq!(
            plan(with_report(cluster("uud", 2), 2, |it| it.in_sync_ages_ns = ages)),
            Some((0, 1, true))
        );
    }
    assert_eq!(plan(with_report(cluster("uud", 2), 1, |it| it.contact_ages_ns.clear())), Some((0, 2, true)));
    assert_eq!(plan(cluster("uuu", 2)), None);
    assert_eq!(plan(cluster("udd", 2)), None);
    assert_eq!(plan(with_report(cluster("uud", 2), 2, |it| it.unreachable.clear())), None);
}

#[test]
fn node_is_named_by_its_id_or_an_unambiguous_address() {
    let find = |name| cluster("uuu", 3).find_node(name).ok().map(|node| node.0);
    assert_eq!(["2", "db2", "db2:8088", "host:2"].map(find), [Some(2); 4]);
    assert_eq!(["", "4", "db", "host"].map(find), [None; 4]);
}
