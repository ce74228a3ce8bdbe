//! A durable subscription gives up only the points that its destination calls invalid.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use serde_json::Value;

use crate::support::edge::{self, backlog, drain, url, wait_for_error};
use crate::support::points::{QUIET, assert_points, execute, node_with, write};
use crate::support::{Node, Receiver, free_port, wait_until};

fn local_url(port: u16) -> String {
    format!("http://127.0.0.1:{port}")
}

fn alter(node: &Node, url: &str) {
    execute(node, &format!("ALTER SUBSCRIPTION up ON d.autogen DESTINATIONS ALL '{url}'"));
}

fn empty_node(http_settings: &str) -> Node {
    let node = Node::start(&format!("{http_settings}\n{QUIET}"));
    execute(&node, "CREATE DATABASE d");
    node
}

#[test]
fn wrong_token_discards_nothing_and_can_be_replaced() {
    let mut center = empty_node("");
    execute(&center, "CREATE USER root WITH PASSWORD 'p' WITH ALL PRIVILEGES");
    execute(&center, "CREATE USER site WITH PASSWORD 'site-password'; GRANT APPEND ON d TO site");
    let response: Value =
        serde_json::from_str(&execute(&center, "CREATE TOKEN t FOR site")).expect("no JSON");
    let token = response["results"][0]["series"][0]["values"][0][0].as_str().expect("no token");
    center.stop();
    center.configuration = format!("auth-enabled = true\n{QUIET}");
    center.restart();

    let with = |credentials: &str| format!("http://{credentials}@{}", center.client().address);
    let edge = edge::start(2, "", &[with("wrong-token")]);
    write(&edge, "d", &["m v=1 1", "m v=2 2"]);
    wait_for_error(&edge, "401");
    assert_eq!(backlog(&edge)[0]["points"], 2);
    alter(&edge, &with(token));
    assert_eq!(drain(&edge), [2, 0, 0]);
    alter(&edge, &with("site:site-password"));
    write(&edge, "d", &["m v=3 1"]);
    assert_eq!(drain(&edge), [3, 0, 0]);

    let stored = center.client().request("GET", "/query?u=root&p=p&db=d&q=SELECT+sum(v)+FROM+m", &[], b"");
    assert!(stored.body.contains(",5]"), "{}", stored.body);
    let shown = format!("{}{:?}", edge.log(), backlog(&edge));
    assert!(["wrong-token", token, "site-password"].iter().all(|secret| !shown.contains(secret)), "{shown}");
}

#[test]
fn missing_database_or_policy_and_a_wrong_parameter_discard_nothing() {
    let center = Node::start(QUIET);
    let edge = edge::start(1, "", &[url(&center) + "?db=site&rp=raw&consistency=most"]);
    write(&edge, "d", &["m v=1 1", "m v=2 2", "m v=3 1"]);
    wait_for_error(&edge, "database not found");
    execute(&center, "CREATE DATABASE site");
    wait_for_error(&edge, "invalid consistency level");
    alter(&edge, &(url(&center) + "?db=site&rp=raw"));
    wait_for_error(&edge, "retention policy not found");
    execute(&center, "CREATE RETENTION POLICY raw ON site DURATION INF REPLICATION 1 DEFAULT");
    assert_eq!(drain(&edge), [3, 0, 0]);
    assert_points(&center, "site", &["m v=3 1", "m v=2 2"]);
}

#[test]
fn every_endpoint_rejects_only_the_conflicting_points() {
    for path in ["/write", "/api/v2/write", "/api/v3/write_lp"] {
        let center = node_with(&["taken w=\"text\" 1"]);
        let edge = edge::start(1, "", &[url(&center) + path]);
        write(&edge, "d", &["m v=1 1", "taken w=1 2", "taken w=2 3", "m s=\"a\nb\" 2"]);
        assert_eq!(drain(&edge), [2, 0, 2], "{path}");
        assert_points(&center, "d", &["m v=1 1", "m s=\"a\\nb\" 2", "taken w=\"text\" 1"]);
        assert!(edge.log().contains("field type conflict"), "{path}: {}", edge.log());
    }
}

#[test]
fn server_identifies_itself_to_a_durable_subscription() {
    let node = node_with(&["m v=1 1"]);
    let reply = node.client().request("POST", "/write?db=d", &[("X-Tidemark-Durable", "true")], b"m v=1i 2");
    assert_eq!((reply.status, reply.header("x-tidemark-durable")), (400, Some("true")));
}

#[test]
fn requests_shrink_to_a_body_limit_that_only_one_line_exceeds() {
    let center = empty_node("max-body-size = 20000");
    let edge = edge::start(1, "", &[url(&center)]);
    let lines = |times: std::ops::Range<u32>| String::from_iter(times.map(|time| format!("m v=1 {time}\n")));
    edge::write(
        &edge,
        &format!("{}m s=\"{}\" 1\n{}", lines(0..9000), "x".repeat(30_000), lines(9000..20_000)),
    );
    assert_eq!(drain(&edge), [20_000, 0, 1]);
    assert!(execute(&center, "SELECT count(v) FROM m").contains(",20000]"));
}

#[test]
fn oversized_last_line_is_rejected_and_logged_with_its_queue() {
    let center = empty_node("max-body-size = 20000");
    let edge = edge::start(1, "", &[url(&center)]);
    edge::write(&edge, &format!("m v=1 1\nm s=\"{}\" 2", "x".repeat(30_000)));
    assert_eq!(drain(&edge), [1, 0, 1]);
    for text in ["subscriber rejected points", "a subscription dropped points"] {
        wait_until(text, || edge.log().contains(text));
        let log = edge.log();
        let line = log.lines().find(|line| line.contains(text)).expect("no log line");
        assert!(["database=", "autogen", url(&center).as_str()].iter().all(|it| line.contains(it)), "{line}");
    }
}

#[test]
fn catch_all_response_discards_nothing() {
    let edge = edge::start(1, "", &[local_url(Receiver::start(200).port)]);
    edge::write(&edge, "m v=1 1");
    wait_for_error(&edge, "expected 204");
    assert_eq!(backlog(&edge)[0]["points"], 1);
}

#[test]
fn unknown_parameter_causes_a_warning() {
    let (node, url) = (empty_node(""), local_url(Receiver::start(204).port));
    let warns = |verb: &str, query: &str, end: &str| {
        let statement = format!("{verb} SUBSCRIPTION up ON d.autogen DESTINATIONS ALL '{url}?{query}' {end}");
        execute(&node, &statement).contains("parameter 2 of destination 1 is unknown")
    };
    assert!(warns("CREATE", "rp=r&database=typo", "DURABLE"));
    assert!(warns("ALTER", "rp=r&database=typo", ""));
    assert!(!warns("ALTER", "rp=r&db=d", ""));
}

#[test]
fn server_that_refuses_whole_requests_gets_the_valid_lines_in_order() {
    let accepted = Arc::new(Mutex::new(Vec::new()));
    let bodies = Arc::clone(&accepted);
    let receiver = Receiver::start_responding(move |body| {
        if body.contains("bad") {
            return 400;
        }
        bodies.lock().expect("lock poisoned").extend(body.lines().map(str::to_owned));
        204
    });
    let edge = edge::start(1, "", &[local_url(receiver.port)]);
    let name = |time: u32| if time % 100 == 50 { "bad" } else { "good" };
    let mut lines = Vec::from_iter((0..10_000).map(|time| format!("{} v=1 {time}", name(time))));
    edge::write(&edge, &lines.join("\n"));
    // With a pause of 100 ms between requests, this would time out.
    assert_eq!(drain(&edge), [9900, 0, 100]);
    lines.retain(|line| line.starts_with("good"));
    // Lines that were sent ahead as witnesses are repeated in their turn.
    let accepted = accepted.lock().expect("lock poisoned");
    let mut arrivals = accepted.iter();
    assert!(lines.iter().all(|line| arrivals.any(|arrived| arrived == line)));
    assert_eq!(accepted.len(), 9900 + 100);
}

#[test]
fn servers_in_a_ring_keep_each_write_once() {
    for (count, path) in [(2, ""), (2, "/api/v3/write_lp"), (3, "/api/v2/write")] {
        let nodes = Vec::from_iter((0..count).map(|_| empty_node("")));
        (0..count).for_each(|at| edge::subscribe(&nodes[at], &[url(&nodes[(at + 1) % count]) + path]));
        for value in 1..=20 {
            (0..count).for_each(|at| write(&nodes[at], "d", &[&format!("m,origin={at} v={value} 1")]));
        }
        // A write has come full circle after one pass per node.
        (0..count).for_each(|_| nodes.iter().for_each(|node| _ = drain(node)));
        let expected = Vec::from_iter((0..count).map(|at| format!("m,origin={at} v=20 1")));
        for node in &nodes {
            assert_points(node, "d", &Vec::from_iter(expected.iter().map(String::as_str)));
            assert_eq!(drain(node), [20 * count as u64, 0, 0], "{path}");
        }
    }
}

#[test]
fn subscription_to_its_own_cluster_keeps_its_points() {
    let node = empty_node("");
    execute(&node, "CREATE DATABASE other");
    edge::subscribe(&node, &[url(&node) + "?db=other"]);
    write(&node, "d", &["m v=1 1"]);
    wait_for_error(&node, "own cluster ID");
    assert_eq!(backlog(&node)[0]["points"], 1);
}

#[test]
fn point_that_has_passed_too_many_clusters_is_rejected_unsent() {
    let receiver = Receiver::start(204);
    let edge = edge::start(1, "", &[local_url(receiver.port)]);
    let path = Vec::from_iter((1..=16).map(|id| format!("{id:x}"))).join(",");
    let reply =
        edge.client().request("POST", "/write?db=d", &[("X-Tidemark-Forwarded-By", &path)], b"m v=1 1");
    assert_eq!(reply.status, 204);
    edge::write(&edge, "m v=2 2");
    assert_eq!(drain(&edge), [1, 0, 1]);
    assert_eq!(receiver.requests()[0].body, "m v=2 2\n");
}

#[test]
fn backlog_waits_for_a_trusted_certificate() {
    let receiver = Receiver::start_tls(204);
    let mut edge = edge::start(1, "", &[format!("https://127.0.0.1:{}", receiver.port)]);
    edge::write(&edge, "m v=1 1");
    wait_for_error(&edge, "certificate");
    edge.stop();
    edge.configuration += "\n[subscriber]\ninsecure-skip-verify = true";
    edge.restart();
    assert_eq!(drain(&edge), [1, 0, 0]);
    assert_eq!(receiver.requests()[0].body, "m v=1 1\n");
}

#[test]
fn sixteen_lagging_destinations_share_little_memory() {
    let is_up = Arc::new(AtomicBool::new(false));
    let start = |_| {
        let is_up = Arc::clone(&is_up);
        local_url(
            Receiver::start_responding(move |_| if is_up.load(Ordering::SeqCst) { 204 } else { 503 }).port,
        )
    };
    // Half of them never recover.
    let failing =
        (0..8).map(|at| local_url(if at % 2 == 0 { free_port() } else { Receiver::start(503).port }));
    let urls = Vec::from_iter(failing.chain((0..8).map(start)));
    let edge = edge::start(1, "memory = \"64m\"", &urls);
    for first in (0..100_000_u64).step_by(5000) {
        let line = |time: u64| format!("m v={}i {time}\n", time.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 1);
        edge::write(&edge, &String::from_iter((first..first + 5000).map(line)));
    }
    is_up.store(true, Ordering::SeqCst);
    wait_until("eight destinations have caught up", || {
        backlog(&edge).iter().filter(|row| row["sent"] == 100_000).count() == 8
    });
}
