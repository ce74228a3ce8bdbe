use std::sync::Arc;

use futures_lite::future::block_on;
use tidemark_engine::data::binary::{decode_exact, decode_prefix, encode};
use tidemark_engine::data::{NodeId, ShardId};
use tidemark_meta::admin::{Problem, Severity};
use tidemark_meta::apply::apply;
use tidemark_meta::{Command, LossCause, MetaError};
use tidemark_model::TimeRange;
use tidemark_net::mux::handshake::HandshakeError;

use super::faults::Fault;
use super::kind::Kind;
use super::monitor::{Event, ProblemLog};
use super::names::node_name;
use super::problems::assess;
use super::ranges::Ranges;
use crate::cluster::admin::can_stop::can_stop;
use crate::cluster::admin::overview::Overview;
use crate::cluster::admin::report::{Details, NodeReport};
use crate::cluster::admin::status::status;
use crate::cluster::admin::tests::{cluster, with_report};
use crate::cluster::replication::status::Trailing;

fn problems(overview: &Overview, monitor_database: &str) -> Vec<Problem> {
    block_on(assess(overview, monitor_database)).problems
}

/// `expected` has the kind and the nodes of each problem.
#[track_caller]
fn check(overview: Overview, expected: &[&str]) {
    let found = problems(&overview, "_internal");
    assert_eq!(
        Vec::from_iter(found.iter().map(|it| format!("{} {}", it.kind, it.nodes.join(",")))),
        expected
    );
}

fn with_details(overview: Overview, node: u64, details: Details) -> Overview {
    with_report(overview, node, |report| report.details.0 = Some(details))
}

fn with_link_error(overview: Overview, from: u64, to: u64, error: impl ToString) -> Overview {
    let broken_links = vec![(NodeId(to), error.to_string())];
    with_details(overview, from, Details { broken_links, ..Details::default() })
}

#[test]
fn nodes_and_shards_are_listed_by_their_state() {
    check(cluster("uuu", 3), &[]);
    check(cluster("f", 1), &["disk_full db1"]);
    check(cluster("uuf", 3), &["disk_full db3", "shards_under_replicated db3"]);
    check(cluster("uus", 2), &["shards_under_replicated db3"]);
    check(cluster("uud", 3), &["node_unreachable db3", "shards_under_replicated db3"]);
    check(cluster("uud", 1), &["shards_unavailable db3", "node_unreachable db3"]);
    check(
        cluster("udd", 3),
        &[
            "no_majority db2,db3",
            "node_unreachable db2",
            "node_unreachable db3",
            "shards_under_replicated db2,db3",
        ],
    );
    let without_leader =
        (1..=2).fold(cluster("uuu", 3), |it, node| with_report(it, node, |it| it.raft.leader = None));
    check(without_leader, &["no_leader db1,db2,db3"]);
    check(
        with_details(cluster("uuu", 3), 2, Details { lacks_lease: true, ..Details::default() }),
        &["stale_metadata db2"],
    );
    let corrupt = Details { corrupt_shards: vec![ShardId(1)], ..Details::default() };
    check(with_details(cluster("u", 1), 1, corrupt), &["corruption db1"]);
    check(Overview { skewed_clocks: vec![(NodeId(2), 400)], ..cluster("uuu", 3) }, &["clock_skew db2"]);
    check(
        Overview { missed_deletes: [NodeId(2)].into(), ..cluster("uuu", 3) },
        &["shards_under_replicated db2"],
    );
}

fn failing_query() -> Details {
    let fault = Fault { kind: Kind::ContinuousQueryFailing, cause: "a query has failed".to_owned() };
    Details { service_problems: Trailing(vec![fault]), ..Details::default() }
}

#[test]
fn service_problem_is_listed_but_delays_no_command() {
    let overview = with_details(cluster("uuu", 3), 2, failing_query());
    assert!(block_on(can_stop(&overview, NodeId(1))).can_stop);
    assert!(block_on(status(&overview, "")).problems.is_empty());
    assert_eq!(super::problems::of_nodes(&overview), []);
    check(overview, &["continuous_query_failing db2"]);
}

#[test]
fn service_problems_follow_the_released_details() {
    type Released = ((Vec<Fault>, Vec<(NodeId, String)>), (Vec<ShardId>, bool));
    let released = Released::default();
    assert_eq!(decode_exact::<Details>(&encode(&released)).map(|it| it.service_problems.0), Ok(Vec::new()));
    assert_eq!(decode_prefix(&encode(&failing_query())), Ok(released));
}

#[test]
fn link_errors_are_classified() {
    let behind = "shards_under_replicated db3";
    check(with_link_error(cluster("uuu", 3), 2, 3, "timed out"), &["broken_link db3,db2"]);
    check(with_report(cluster("uuu", 3), 2, |it| it.unreachable = vec![NodeId(3)]), &["broken_link db3,db2"]);
    check(with_report(cluster("uud", 3), 2, |it| it.unreachable.clear()), &["broken_link db3,db1", behind]);
    check(
        with_link_error(cluster("uud", 3), 2, 3, HandshakeError::Secret),
        &["connection_rejected db3", behind],
    );
    check(with_link_error(cluster("uud", 3), 2, 3, HandshakeError::Clock), &["clock_skew db3", behind]);
    check(
        with_link_error(cluster("uud", 3), 2, 3, HandshakeError::Starting),
        &["node_unreachable db3", behind],
    );
}

#[test]
fn only_a_node_that_responds_is_said_to_be_running() {
    let responds = &problems(&with_link_error(cluster("uuu", 3), 2, 3, "timed out"), "")[0];
    assert!(responds.cause.starts_with("node db3 is running"), "{responds:?}");
    let silent = &problems(&with_report(cluster("uud", 3), 2, |it| it.unreachable.clear()), "")[0];
    assert!(silent.cause.starts_with("node db3 was running seconds ago"), "{silent:?}");
    assert!(silent.next_step.starts_with("unless it has just stopped"), "{silent:?}");
}

#[test]
fn error_has_the_address_unless_that_is_the_name() {
    for (address, expected) in [
        ("db3:8088", "node db3 is unreachable (db3:8088: refused)"),
        ("db1:9088", "node db1:9088 is unreachable (refused)"),
    ] {
        let mut overview = with_link_error(cluster("uud", 3), 1, 3, format!("{address}: refused"));
        Arc::make_mut(&mut overview.meta).nodes[2].tcp_address = address.to_owned();
        assert_eq!(problems(&overview, "")[0].cause, expected);
    }
}

#[test]
fn wiped_node_is_recognized_by_its_successor() {
    let mut overview = cluster("udu", 3);
    Arc::make_mut(&mut overview.meta).nodes[2].tcp_address = "db2:8088".to_owned();
    let found = problems(&with_link_error(overview, 1, 2, HandshakeError::Node), "");
    assert!(found[0].next_step.contains("cluster remove 2"), "{found:?}");
}

#[test]
fn connection_errors_of_rustls_are_about_credentials() {
    use rustls::{AlertDescription, CertificateError, Error, InvalidMessage};
    for error in [
        Error::InvalidCertificate(CertificateError::Expired),
        Error::AlertReceived(AlertDescription::UnknownCA),
        Error::InvalidMessage(InvalidMessage::InvalidContentType),
    ] {
        assert!(crate::cluster::error_text::is_about_credentials(&error.to_string()), "{error}");
    }
}

#[test]
fn unavailable_statistics_are_not_critical() {
    let found = problems(&cluster("uud", 1), "d");
    assert_eq!(Vec::from_iter(found.iter().map(|it| it.severity.name())), ["warning"; 2]);
}

#[test]
fn no_next_step_gives_up_a_node() {
    for step in Kind::ALL.iter().map(|kind| kind.next_step()) {
        assert!(
            !["cluster recover", "cluster remove", "DROP SERVER"].iter().any(|it| step.contains(it)),
            "{step}"
        );
    }
}

#[test]
fn manual_lists_every_kind() {
    let manual = include_str!("../../../../docs/monitoring.md");
    for kind in Kind::ALL {
        assert!(manual.contains(&format!("| `{}` | {} |", kind.name(), kind.severity().name())), "{kind:?}");
    }
}

#[test]
fn report_details_are_optional() {
    let faults = vec![Fault { kind: Kind::DiskFailed, cause: "core 0".to_owned() }];
    let mut report = NodeReport { problem: Some("core 0: disk full".to_owned()), ..NodeReport::default() };
    let decoded =
        |report: &NodeReport| decode_exact::<NodeReport>(&encode(report)).map(|it| it.faults()[0].kind);
    assert_eq!(decoded(&report), Ok(Kind::DiskFull));
    report.details.0 = Some(Details { faults, ..Details::default() });
    assert_eq!(decoded(&report), Ok(Kind::DiskFailed));
}

#[test]
fn kind_of_a_later_release_is_listed_as_unknown() {
    let fault = decode_exact::<Fault>(&encode(&("disk_slow".to_owned(), "core 0".to_owned())));
    assert_eq!(fault, Ok(Fault { kind: Kind::Unknown, cause: "core 0 (disk_slow)".to_owned() }));
}

#[test]
fn name_matches_only_one_member() {
    let name = |addresses: [&str; 2]| {
        let mut meta = (*cluster("uu", 1).meta).clone();
        meta.nodes.iter_mut().zip(addresses).for_each(|(node, it)| node.tcp_address = it.to_owned());
        node_name(&meta, NodeId(1))
    };
    assert_eq!([["a:1", "b:1"], ["a:1", "a:2"], ["a:1", "a:1"]].map(name), ["a", "a:1", "1"]);
}

#[test]
fn refused_command_names_its_node() {
    let message = MetaError::DeletePending(NodeId(2)).with_node_name(&cluster("uu", 1).meta);
    assert!(message.starts_with("node db2 is still applying"), "{message}");
}

#[test]
fn adjacent_ranges_are_merged_and_the_rest_is_counted() {
    let summarize = |starts: &[i64]| {
        let mut ranges = Ranges::default();
        starts.iter().for_each(|&start| ranges.add("d", "p", TimeRange { start, end: start + 1 }));
        let problem = ranges.attach_to(Kind::DataLoss.problem(Vec::new(), String::new()));
        (problem.ranges.len(), problem.ranges[0].end, problem.omitted_ranges)
    };
    assert_eq!(summarize(&[1, 0, 1, 5]), (2, 2, 0));
    assert_eq!(summarize(&Vec::from_iter((0..50).step_by(2))), (20, 1, 5));
}

#[test]
fn only_lasting_problems_are_logged() {
    let (mut log, found) = (ProblemLog::default(), problems(&cluster("f", 1), ""));
    let ended = Event::Ended("disk_full".to_owned(), "db1".to_owned());
    for (seconds, listed, expected) in [
        (0, 1, None),
        (4, 0, None),
        (5, 1, None),
        (10, 1, Some(Event::Lasted(&found[0]))),
        (15, 1, None),
        (20, 0, Some(ended)),
    ] {
        assert_eq!(log.update(&found[..listed], seconds * 1_000_000_000), Vec::from_iter(expected));
    }
}

#[test]
fn wrong_clock_is_a_warning_even_beside_a_loss() {
    let with_reports = |causes: &[LossCause]| {
        let mut overview = cluster("uuu", 3);
        let (meta, shards) = (Arc::make_mut(&mut overview.meta), vec![ShardId(1)]);
        let index = meta.index;
        for &cause in causes {
            let report = Command::ReportLoss { node: NodeId(2), cause, shards: shards.clone(), now: 5 };
            apply(meta, &report).expect("failed to apply the command");
        }
        meta.index = index;
        overview
    };
    check(with_reports(&[LossCause::WrongClock]), &["wrong_clock db2"]);
    check(with_reports(&[LossCause::WrongClock, LossCause::LostWal]), &["data_loss db2", "wrong_clock db2"]);
    let problem = &problems(&with_reports(&[LossCause::WrongClock]), "")[0];
    assert!(problem.severity == Severity::Warning && !Kind::is_worth_waiting_for(problem));
}
