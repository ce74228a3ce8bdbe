//! Health checks, cluster metrics, the event log and the drain period.

use std::time::{Duration, Instant};

use crate::clustering::cluster::{three_nodes, wait_for_three_voters};
use crate::clustering::cluster_commands::wait_for_answer;
use crate::support::repository::find_files;
use crate::support::{Client, Node, free_port, wait_until};

/// Returns the statuses of `/ready`, `/ready?for=read` and `/health`.
fn checks(node: &Node) -> [u16; 3] {
    ["/ready", "/ready?for=read", "/health"].map(|path| node.client().request("GET", path, &[], b"").status)
}

/// Returns the value of a series, given without the prefix `tidemark_`, or NaN if it is absent.
fn metric(node: &Node, series: &str) -> f64 {
    let (text, prefix) =
        (node.client().request("GET", "/metrics", &[], b"").body, format!("tidemark_{series} "));
    text.lines().find_map(|line| line.strip_prefix(&prefix)?.parse().ok()).unwrap_or(f64::NAN)
}

fn wait_for_metric(node: &Node, series: &str, condition: impl Fn(f64) -> bool) {
    wait_until(&format!("{series} has the expected value"), || condition(metric(node, series)));
}

fn wait_for_log(node: &Node, message: &str) {
    wait_until(&format!("the log has {message:?}"), || node.log().contains(message));
}

/// Writes enough series to reach every shard.
fn write(node: &Node, database: &str) {
    let lines: String = (0..20).map(|host| format!("m,h=h{host} v=1 1\n")).collect();
    let reply = node.client().write(&format!("db={database}"), &lines);
    assert_eq!(reply.status, 204, "{}", reply.body);
}

#[test]
fn checks_fail_only_while_the_majority_is_lost() {
    let [mut first, mut second, third] = three_nodes();
    wait_for_three_voters([&first, &second, &third]);
    third.client().query("", "CREATE DATABASE one WITH REPLICATION 1; CREATE DATABASE three");
    write(&third, "one");
    write(&third, "three");
    wait_for_log(&first, "a node has joined the cluster");
    wait_for_answer(&third, "status", 0, "healthy");
    assert_eq!((metric(&third, "peers"), metric(&third, "peer_up{peer=\"1\"}")), (2.0, 1.0));

    first.kill();
    write(&third, "three");
    wait_for_metric(&third, r#"problems{kind="node_unreachable",severity="warning"}"#, |count| count == 1.0);
    wait_for_metric(&third, "meta_leader_id", |leader| leader > 1.0);
    for name in ["peer_hints", "peer_hint_bytes", "peer_lag_seconds"] {
        wait_for_metric(&third, &format!("{name}{{peer=\"1\"}}"), |value| value > 0.0);
    }
    let unavailable = metric(&third, "unavailable_shards");
    assert!(unavailable > 0.0 && metric(&third, "under_replicated_shards") > unavailable);
    assert_eq!([checks(&second), checks(&third)], [[200; 3]; 2]);

    second.kill();
    wait_for_log(&third, "lost contact with a majority of the voters");
    wait_until("the checks fail", || checks(&third) == [503; 3]);
    assert_eq!(
        ["healthy", "meta_leader_id", "peer_up{peer=\"1\"}"].map(|name| metric(&third, name)),
        [0.0; 3]
    );

    assert!(third.log().contains("a node is unreachable") && !third.log().contains("cluster recover"));

    second.restart();
    for message in ["a problem has ended: regained contact with a majority", "a leader was elected"] {
        wait_for_log(&third, message);
    }
    wait_until("the checks pass", || checks(&third) == [200; 3]);
}

#[test]
fn second_of_two_nodes_stays_ready_without_the_voter() {
    let mut voter = Node::start_member("");
    voter.client().query("", "CREATE DATABASE d");
    write(&voter, "d");
    let second = Node::start_member(&voter.bind_address);
    voter.client().query("", "ALTER RETENTION POLICY autogen ON d REPLICATION 2");
    wait_for_log(&second, "a replica is now served by this node");
    write(&second, "d");
    wait_until("the checks pass", || checks(&second) == [200; 3]);

    voter.kill();
    wait_for_log(&second, "lost contact with a majority of the voters");
    assert_eq!((checks(&second), metric(&second, "meta_leader_id")), ([200; 3], 0.0));
    write(&second, "d");
}

fn small_node() -> Node {
    let node = Node::start("[monitor]\nstore-enabled = false\n[engine]\ncores = 1\nmemory = \"64m\"");
    node.client().query("", "CREATE DATABASE d");
    node
}

/// Writes 3,000 series that no other `batch` has, and returns whether they were stored.
fn write_new_series(client: &Client, batch: u32) -> bool {
    let line = |at| format!("m,request={batch}-{at:0100} v=1 1\n");
    let reply = client.write("db=d", &String::from_iter((0..3000).map(line)));
    assert!(matches!(reply.status, 204 | 503), "{}", reply.body);
    reply.status == 204
}

#[test]
fn checks_pass_while_writes_wait_for_snapshots() {
    let node = small_node();
    let client = &node.client();
    std::thread::scope(|scope| {
        let load = |first: u32| (first..first + 10).for_each(|batch| _ = write_new_series(client, batch));
        let writers = [0, 10, 20, 30].map(|first| scope.spawn(move || load(first)));
        while !writers.iter().all(|writer| writer.is_finished()) {
            let reply = client.request("GET", "/ready", &[], b"");
            // A busy machine can keep the core from responding.
            assert!(reply.status == 200 || reply.body.contains("not responding"), "{}", reply.body);
            std::thread::sleep(Duration::from_millis(10));
        }
    });
}

#[test]
fn checks_fail_while_writes_wait_for_snapshots_that_fail() {
    let node = small_node();
    let (client, mut batches) = (node.client(), 0..1000);
    let has_snapshot = || metric(&node, r#"snapshots_total{core="0"}"#) > 0.0;
    batches.find(|batch| write_new_series(&client, *batch) && has_snapshot()).expect("no snapshot");
    let file = find_files(node.data_root(), "tsm").remove(0);
    let (shard, aside) = (file.parent().expect("no directory"), node.data_root().join("aside"));
    std::fs::rename(shard, &aside).expect("failed to move the shard");
    batches.find(|batch| !write_new_series(&client, *batch)).expect("no write was refused");
    let cause = || client.request("GET", "/ready", &[], b"").body;
    wait_until("the node gives up", || cause().contains("snapshots are failing or hanging"));
    assert_eq!(checks(&node), [503, 200, 503]);
    std::fs::rename(&aside, shard).expect("failed to move the shard back");
    wait_until("the checks pass", || checks(&node) == [200; 3]);
}

#[test]
fn draining_node_serves_requests_until_a_second_signal() {
    let mut node = Node::start("shutdown-drain-period = \"2m\"");
    node.signal(libc::SIGTERM);
    wait_until("the node is not ready", || checks(&node) == [503, 503, 200]);
    node.client().query("", "CREATE DATABASE d");
    write(&node, "d");
    assert!(node.client().query("d", "SELECT count(v) FROM m").contains(",20]"));
    assert!(node.stop() < Duration::from_secs(60));
}

#[test]
fn shutdown_follows_the_drain_period() {
    let mut node = Node::start("shutdown-drain-period = \"300ms\"");
    assert!(node.stop() >= Duration::from_millis(300));
}

#[test]
fn standalone_server_reports_latency_and_disk_space() {
    let (node, started) = (Node::start(""), Instant::now());
    node.client().query("", "CREATE DATABASE d");
    write(&node, "d");
    node.client().query("d", "SELECT v FROM m");
    assert_eq!(metric(&node, "write_latency_seconds_count"), 1.0);
    assert!(metric(&node, "write_latency_seconds_sum") < started.elapsed().as_secs_f64());
    assert_eq!((metric(&node, "meta_is_leader"), metric(&node, "under_replicated_shards")), (1.0, 0.0));
    wait_for_metric(&node, "query_latency_seconds_count", |count| count > 0.0);
    wait_for_metric(&node, "disk_free_bytes", |bytes| bytes > 0.0);
    assert_eq!(node.client().request("GET", "/metrics?deprecated=maybe", &[], b"").status, 400);
}

fn secret(letter: &str) -> String {
    format!("[engine]\ncores = 1\n[nodes]\nshared-secret = {:?}", letter.repeat(40))
}

#[test]
fn restarted_voter_is_ready_although_its_only_peer_has_a_wrong_secret() {
    let start = |join: &str| Node::start_member_at("127.0.0.1", free_port(), join, &secret("a"), |_| {});
    let mut voter = start("");
    let mut peer = start(&voter.bind_address);
    peer.stop();
    peer.configuration = secret("b");
    peer.restart();
    voter.stop();
    voter.restart();
    wait_until("the checks pass", || checks(&voter) == [200; 3]);
}

#[test]
fn wrong_secret_is_named_by_members_and_by_a_waiting_node() {
    let start = |join: &str| Node::start_member_at("127.0.0.1", free_port(), join, &secret("a"), |_| {});
    let (first, cause) = (start(""), "different secrets (nodes.shared-secret)");
    let (mut member, mut newcomer) = (start(&first.bind_address), start(""));
    for node in [&mut member, &mut newcomer] {
        node.stop();
        node.configuration = secret("b");
    }
    newcomer.join_at(&first.bind_address);
    newcomer.spawn();
    member.restart();
    for via in [&first, &member] {
        wait_for_answer(via, "status", 2, &format!("{cause}) [connection_rejected, warning]"));
    }
    assert_eq!([checks(&first), checks(&member)], [[200; 3], [503; 3]]);
    wait_for_answer(&newcomer, "status", 2, cause);
    assert_eq!(checks(&newcomer), [503; 3]);
    assert_eq!(newcomer.client().request("GET", "/ping", &[], b"").status, 503);
    wait_for_log(&first, "two nodes reject each other");

    let mut first = first;
    first.stop();
    first.configuration = secret("b");
    first.restart();
    wait_for_answer(&newcomer, "status", 0, "healthy: 3 nodes");
}
