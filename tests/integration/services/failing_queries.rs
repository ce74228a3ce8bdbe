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

#[test]
fn retry_does_not_replace_results_whose_points_have_expired() {
    let node = node_with_conflict(MANUAL_RUNS, "1m");
    let client = node.client();
    let now = SystemTime::now().duration_since(UNIX_EPOCH).expect("clock is before 1970").as_nanos() as i64;
    let minute = now / MINUTE - 300;
    client.write("db=db", &format!("a v=1 {0}\nb v=2 {0}\nb v=3 {1}", minute * MINUTE, minute * MINUTE + 1));
    run_query_at(&client, "cq", (minute + 1) * MINUTE);
    client.query("db", &format!("DELETE FROM autogen.b WHERE time = {}", minute * MINUTE));
    client.query("", "ALTER RETENTION POLICY autogen ON db DURATION 1h SHARD DURATION 1h");
    run_query_at(&client, "cq", now);
    assert_eq!(windows(&client, "long.b"), [(minute, 5.0)]);
    assert!(!problems(&client).contains(KIND));
}
