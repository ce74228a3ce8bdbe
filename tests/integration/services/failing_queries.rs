//! A continuous query whose points are refused stores the others, retries, and is listed as a problem.

use std::time::{SystemTime, UNIX_EPOCH};

use super::continuous_query::{MANUAL_RUNS, MINUTE, create_query, run_query_at, windows};
use crate::support::{Client, Node, wait_until};

const KIND: &str = "continuous_query_failing";

/// Creates a query that downsamples `a` and `b`. The target of `a` has another type.
fn node_with_conflict(configuration: &str, interval: &str) -> Node {
    let node = Node::start(configuration);
    let client = node.client();
    client.query("", "CREATE DATABASE db");
    client.query("", "CREATE RETENTION POLICY long ON db DURATION INF REPLICATION 1 SHARD DURATION 9000w");
    assert_eq!(client.write("db=db&rp=long", "a sum=true 0").status, 204);
    create_query(
        &client,
        &format!("SELECT sum(v) INTO long.:MEASUREMENT FROM /.*/ GROUP BY time({interval})"),
    );
    node
}

fn problems(client: &Client) -> String {
    client.query("", "SHOW PROBLEMS")
}

#[test]
fn conflict_stops_no_other_measurement_and_is_a_problem_until_a_retry_succeeds() {
    let mut node = node_with_conflict(MANUAL_RUNS, "1m");
    let client = node.client();
    client.write("db=db", &format!("a v=1 {MINUTE}\nb v=2 {MINUTE}"));
    assert!(!problems(&client).contains(KIND));
    run_query_at(&client, "cq", 2 * MINUTE);
    assert_eq!(windows(&client, "long.b"), [(1, 2.0)]);
    let listed = problems(&client);
    assert!(listed.contains("1 continuous query is failing") && !listed.contains("conflict"), "{listed}");
    wait_until("the metric shows the problem", || {
        let metrics = client.request("GET", "/metrics", &[], b"").body;
        metrics.lines().any(|line| line.contains(KIND) && line.ends_with(" 1"))
    });

    node.stop();
    node.restart();
    let client = node.client();
    wait_until("the problem is listed again", || problems(&client).contains(KIND));
    client.query("db", "DELETE FROM long.a");
    run_query_at(&client, "cq", 3 * MINUTE);
    assert_eq!(windows(&client, "long.a"), [(1, 1.0)]);
    assert!(!problems(&client).contains(KIND));
}

#[test]
fn dropping_a_failing_query_ends_its_problem() {
    let node = node_with_conflict("[continuous_queries]\nrun-interval = \"100ms\"\n", "1s");
    let client = node.client();
    client.write("db=db", "a v=1");
    wait_until("the problem is listed", || problems(&client).contains(KIND));
    client.query("", "DROP CONTINUOUS QUERY cq ON db");
    wait_until("the problem has ended", || !problems(&client).contains(KIND));
}

#[test]
fn conflict_in_every_window_does_not_delay_a_long_backlog() {
    let node = node_with_conflict(MANUAL_RUNS, "1m");
    let client = node.client();
    client.query("", "DROP CONTINUOUS QUERY cq ON db");
    let point = |minute: i64| format!("a v=1 {0}\nb v=1 {0}\n", minute * MINUTE);
    client.write("db=db", &String::from_iter((0..3_500).map(point)));
    let select = "SELECT sum(v) INTO long.:MEASUREMENT FROM /.*/ GROUP BY time(1m)";
    client.query(
        "",
        &format!("CREATE CONTINUOUS QUERY long ON db RESAMPLE EVERY 1m FOR 3500m BEGIN {select} END"),
    );
    run_query_at(&client, "long", 3_500 * MINUTE);
    assert_eq!(windows(&client, "long.b").len(), 3_500);
}

/// Runs `select` over four hours with a point each in `b`, and with `a` as a number and then as a string.
/// Then lets the first two hours expire. Returns the node and the window's start in minutes.
fn fail_and_expire(select: &str, target: &str) -> (Node, i64) {
    let node = Node::start(&format!("{MANUAL_RUNS}\n[retention]\ncheck-interval = \"100ms\"\n"));
    let client = node.client();
    client.query("", "CREATE DATABASE db WITH SHARD DURATION 1h");
    client.query("", "CREATE RETENTION POLICY long ON db DURATION INF REPLICATION 1 SHARD DURATION 9000w");
    assert_eq!(client.write("db=db&rp=long", target).status, 204);
    create_query(&client, select);
    let now = SystemTime::now().duration_since(UNIX_EPOCH).expect("clock is before 1970").as_nanos() as i64;
    let start = (now / MINUTE / 240 - 2) * 240;
    let time = |hour: i64| (start + 60 * hour) * MINUTE;
    let mut lines = String::from_iter((0..4).map(|hour| format!("b v=1 {}\n", time(hour))));
    lines += &format!("a v=1 {}\na v=\"on\" {}", time(2), time(3));
    assert_eq!(client.write("db=db", &lines).status, 204);
    run_query_at(&client, "cq", time(4));
    assert_eq!(windows(&client, "long.b"), [(start, 4.0)]);
    let minutes = now / MINUTE - start - 150;
    client.query("", &format!("ALTER RETENTION POLICY autogen ON db DURATION {minutes}m"));
    wait_until("two hours have expired", || windows(&client, "b").len() == 2);
    assert!(problems(&client).contains(KIND));
    (node, start)
}

#[test]
fn retry_after_a_skipped_measurement_keeps_results_whose_points_have_expired() {
    let select = "SELECT count(*) INTO long.:MEASUREMENT FROM /.*/ GROUP BY time(4h), h AS host";
    let (node, start) = fail_and_expire(select, "other v=1 0");
    run_query_at(&node.client(), "cq", 0);
    assert_eq!(windows(&node.client(), "long.b"), [(start, 4.0)]);
}

#[test]
fn retry_of_a_partly_expired_window_adds_only_the_missing_results() {
    let select = "SELECT sum(v) INTO long.:MEASUREMENT FROM /.*/ GROUP BY time(4h)";
    let (node, start) = fail_and_expire(select, "a sum=true 0");
    let client = node.client();
    client.query("db", "DELETE FROM long.a");
    run_query_at(&client, "cq", 0);
    assert_eq!(windows(&client, "long.a"), [(start, 1.0)]);
    assert_eq!(windows(&client, "long.b"), [(start, 4.0)]);
    assert!(!problems(&client).contains(KIND));
}

#[test]
fn retry_replaces_results_if_no_point_has_expired() {
    const WEEK_MINUTES: i64 = 7 * 24 * 60;
    let node = node_with_conflict(MANUAL_RUNS, "1w");
    let client = node.client();
    // The window starts before the policy's cutoff, but has no points there.
    client.query("", "ALTER RETENTION POLICY autogen ON db DURATION 2h SHARD DURATION 1h");
    let now = SystemTime::now().duration_since(UNIX_EPOCH).expect("clock is before 1970").as_nanos() as i64;
    let (time, start) = (now / MINUTE * MINUTE, now / MINUTE / WEEK_MINUTES * WEEK_MINUTES);
    client.write("db=db", &format!("a v=1 {time}\nb v=1 {time}"));
    run_query_at(&client, "cq", (start + WEEK_MINUTES) * MINUTE);
    assert_eq!(windows(&client, "long.b"), [(start, 1.0)]);
    client.write("db=db", &format!("b v=100 {}", time + 1));
    run_query_at(&client, "cq", 0);
    assert_eq!(windows(&client, "long.b"), [(start, 101.0)]);
}
