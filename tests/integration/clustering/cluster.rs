//! Tests of a three-node cluster of real processes, including node failures and restarts.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use crate::durability::kill::seed;
use crate::oracle::Random;
use crate::support::{Client, Load, Node, free_port, load, wait_until};

const COUNT: &str = "SELECT count(v), sum(u) FROM m";

/// Shard group duration, in seconds.
const WEEK: u64 = 7 * 86_400;

pub fn three_nodes() -> [Node; 3] {
    let first = Node::start_member("");
    let join_address = first.bind_address.clone();
    let nodes = [first, Node::start_member(&join_address), Node::start_member(&join_address)];
    wait_until_caught_up(&nodes);
    nodes
}

fn wait_until_caught_up(nodes: &[Node; 3]) {
    wait_until("all nodes have caught up", || all_nodes_up(nodes));
}

/// Waits until each of these nodes reports three Raft voters. The cluster then survives the loss of any node.
pub fn wait_for_three_voters<'a>(nodes: impl IntoIterator<Item = &'a Node>) {
    for node in nodes {
        wait_until("the cluster has three voters", || {
            let metrics = node.client().request("GET", "/metrics", &[], b"").body;
            metrics.lines().any(|line| line.starts_with("tidemark_meta_voters{") && line.ends_with(" 3"))
        });
    }
}

/// Returns whether every node reports all nodes as up to date, which means that queries read from local
/// replicas. SHOW SERVERS lists each of the three nodes twice: as a data node and as a meta node.
pub fn all_nodes_up(nodes: &[Node; 3]) -> bool {
    nodes.iter().all(|node| node.client().query("", "SHOW SERVERS").matches("\"up\"").count() == 6)
}

/// Returns 100 points for each of 20 series, which is enough series to reach every shard. The timestamps are
/// `from..from + 100`, in seconds.
fn lines(from: u64) -> String {
    (from..from + 100)
        .flat_map(|at| (0..20).map(move |host| format!("m,h=h{host} v={at},u={at}i {at}\n")))
        .collect()
}

fn write(node: &Node, consistency: &str, lines: &str) -> u16 {
    node.client().write(&format!("db=d&precision=s&consistency={consistency}"), lines).status
}

/// Asserts that every node counts `points` points.
fn assert_point_count(nodes: &[&Node], points: u64) {
    for node in nodes {
        let response = node.client().query("d", COUNT);
        assert!(response.contains(&format!(",{points},")), "expected {points} points, got {response}");
    }
}

#[test]
fn nodes_agree_during_and_after_an_outage() {
    let [first, mut second, third] = three_nodes();
    first.client().query("", "CREATE DATABASE d WITH REPLICATION 2");
    assert_eq!(write(&third, "all", &lines(0)), 204);
    assert_point_count(&[&first, &second, &third], 2_000);

    second.kill();
    assert_point_count(&[&first, &third], 2_000);
    let servers = || third.client().query("", "SHOW SERVERS");
    wait_until("the killed node is listed as unreachable", || {
        let servers = servers();
        servers.matches("\"silent for ").count() == 2 && servers.matches(",true]").count() == 2
    });
    assert_eq!(write(&first, "one", &lines(100)), 204);
    let status = write(&third, "all", &lines(200));
    assert_eq!(status, 503, "a replica is down");
    // Live replicas still store the failed write, but the response does not wait for them.
    for node in [&first, &third] {
        wait_until("the live replicas have the write", || node.client().query("d", COUNT).contains(",6000,"));
    }

    second.restart();
    let has_recovered = || second.client().query("d", COUNT).contains(",6000,");
    let elapsed = wait_until("the restarted node has all points", has_recovered);
    assert!(elapsed < Duration::from_secs(20), "{elapsed:?}");
    assert_point_count(&[&first, &second, &third], 6_000);
    wait_until("all nodes are listed as up", || servers().matches("\"up\"").count() == 6);
    assert_eq!(servers().matches("\"leader\"").count(), 1, "{}", servers());
}

/// Queries whose results are compared between a single node and a cluster.
const QUERIES: [&str; 24] = [
    "SELECT count(f), mean(f), sum(i), min(f), max(i), spread(f) FROM m",
    "SELECT count(s), count(b), count(distinct(s)) FROM m",
    "SELECT mean(f), stddev(f), median(f), mode(i), percentile(f, 90) FROM m \
     GROUP BY time(1h) fill(previous)",
    "SELECT first(f), last(i) FROM m GROUP BY h",
    "SELECT last(f), s FROM m GROUP BY h",
    "SELECT top(f, h, 5) FROM m",
    "SELECT bottom(i, 7) FROM m",
    "SELECT * FROM m LIMIT 50 OFFSET 20",
    "SELECT f FROM m WHERE h = 'h7' ORDER BY time DESC LIMIT 30",
    "SELECT f, i FROM m WHERE f > 990 AND b = true",
    "SELECT derivative(mean(f), 1m) FROM m GROUP BY time(30m), h LIMIT 3 SLIMIT 2 SOFFSET 1",
    "SELECT moving_average(max(f), 3), cumulative_sum(max(f)) FROM m GROUP BY time(2h)",
    "SELECT max(a) FROM (SELECT mean(f) AS a FROM m GROUP BY h)",
    "SELECT count(f) + sum(i) FROM m, other GROUP BY r",
    "SELECT integral(f) FROM m WHERE h =~ /h1./ GROUP BY h",
    "SHOW MEASUREMENTS",
    "SHOW SERIES LIMIT 30",
    "SHOW FIELD KEYS",
    "SHOW TAG KEYS",
    "SHOW TAG VALUES WITH KEY IN (h, r)",
    "SHOW SERIES CARDINALITY",
    "SHOW MEASUREMENT EXACT CARDINALITY",
    "SHOW TAG VALUES EXACT CARDINALITY WITH KEY = h",
    "SHOW RETENTION POLICIES ON e",
];

/// Returns several weeks of points for 20 series, with fields of every type.
fn mixed_lines() -> String {
    let line = |at: u64| {
        let (host, time) = (at % 20, 1_600_000_000 + at * 1_200);
        format!(
            "m,h=h{host},r=r{} f={}.25,i={}i,s=\"text {}\",b={} {time}\nother,r=r{host} f={at} {time}\n",
            host % 3,
            at * 7_919 % 1_000,
            at * 104_729 % 1_000,
            at % 5,
            at.is_multiple_of(2)
        )
    };
    (0..2_000).map(line).collect()
}

/// Returns the results of all `QUERIES`, without the missing rows warning. That warning appears briefly
/// after a node dies, because the other nodes cannot confirm that they have received its last writes.
fn query_results(node: &Node) -> Vec<String> {
    let responses = QUERIES.iter().map(|query| node.client().query("d", query));
    responses.map(|response| without_missing_rows_warning(&response)).collect()
}

/// Removes the warnings that appear when each replica of a shard is down or missing recent writes.
pub fn without_missing_rows_warning(response: &str) -> String {
    const START: &str = ",\"messages\":[{\"level\":\"warning\",\"text\":\"recently written rows may be \
        missing: no replica has caught up yet (";
    let mut parts = response.split(START);
    let head = parts.next();
    let tails = parts.map(|part| part.split_once(")\"}]").expect("the warning has no time range").1);
    head.into_iter().chain(tails).collect()
}

#[test]
fn cluster_matches_a_single_node_with_any_node_down() {
    let standalone = Node::start("[engine]\ncores = 1");
    let mut nodes = three_nodes();
    for (node, replicas) in [(&standalone, 1), (&nodes[0], 2)] {
        node.client().query("", &format!("CREATE DATABASE d WITH REPLICATION {replicas}"));
        node.client().query("", "CREATE DATABASE e WITH REPLICATION 1");
        assert_eq!(write(node, "all", &mixed_lines()), 204);
    }
    let expected = query_results(&standalone);
    assert!(expected.iter().all(|response| response.contains("\"series\"")), "{expected:#?}");
    let check = |node: &Node, when: &str| {
        for ((query, expected), actual) in QUERIES.iter().zip(&expected).zip(query_results(node)) {
            assert_eq!(actual, *expected, "{when}: {query}");
        }
    };
    nodes.iter().for_each(|node| check(node, "all nodes up"));
    for down_index in 0..3 {
        nodes[down_index].kill();
        for (at, node) in nodes.iter().enumerate().filter(|(at, _)| *at != down_index) {
            check(node, &format!("node {} is down, querying node {}", down_index + 1, at + 1));
        }
        nodes[down_index].restart();
        check(&nodes[down_index], "after the restart");
        wait_until_caught_up(&nodes);
    }
}

#[test]
fn ddl_is_visible_cluster_wide_and_survives_leader_loss() {
    let [mut first, second, third] = three_nodes();
    first.client().query("", "CREATE DATABASE d");
    assert_eq!(write(&second, "one", &lines(0)), 204, "the second node sees the database immediately");
    wait_for_three_voters([&first, &second, &third]);
    first.kill();
    wait_until("the remaining nodes commit without the leader", || {
        second.client().query("", "CREATE DATABASE e");
        second.client().query("", "SHOW DATABASES").contains("[\"e\"]")
    });
    wait_until("the third node sees the new database", || {
        third.client().query("", "SHOW DATABASES").contains("[\"e\"]")
    });
    first.restart();
    wait_until("the restarted node sees the new database", || {
        first.client().query("", "SHOW DATABASES").contains("[\"e\"]")
    });
}

#[test]
fn listener_uses_its_configured_consistency_level() {
    let ports = [("quorum", free_port()), ("all", free_port())];
    let [mut first, second, mut third] = three_nodes();
    first.client().query("", "CREATE DATABASE d WITH REPLICATION 3");
    first.stop();
    for (level, port) in ports {
        first.configuration += &format!(
            "\n[[opentsdb]]\nenabled = true\nbind-address = \"127.0.0.1:{port}\"\ndatabase = \"d\"\n\
             consistency-level = \"{level}\""
        );
    }
    first.restart();
    let put = |(_, port): (&str, u16)| {
        let point = br#"{"metric":"m","timestamp":1500000000,"value":2,"tags":{"h":"a"}}"#;
        Client { address: format!("127.0.0.1:{port}") }.request("POST", "/api/put", &[], point).status
    };
    wait_until("writes succeed at both consistency levels", || ports.map(put) == [204, 204]);
    third.kill();
    assert_eq!(ports.map(put), [204, 503]);
    second.client().query_until("d", "SELECT value FROM m", ",2]]");
}

#[test]
fn joining_node_fails_to_start_if_its_rpc_port_is_in_use() {
    let occupied = std::net::TcpListener::bind("127.0.0.1:0").expect("failed to bind a socket");
    let address = occupied.local_addr().expect("failed to get the local address").to_string();
    let error = Node::join_error(&address, "127.0.0.1:1");
    let expected = format!("cannot join the cluster: failed to listen on bind-address {address}");
    assert!(error.contains(&expected), "{error}");
}

#[test]
fn majority_recovers_from_full_outage_with_a_new_address() {
    let mut nodes = three_nodes();
    nodes[0].client().query("", "CREATE DATABASE d WITH REPLICATION 3");
    assert_eq!(write(&nodes[2], "all", &lines(0)), 204);
    wait_for_three_voters(&nodes);
    nodes.iter_mut().for_each(Node::kill);
    nodes[2].bind_address = format!("127.0.0.1:{}", free_port());
    nodes[0].restart();
    nodes[2].restart();
    wait_until("a quorum write succeeds", || write(&nodes[2], "quorum", &lines(100)) == 204);
    wait_until("a metadata change commits", || {
        !nodes[0].client().query("", "CREATE DATABASE e").contains("error")
    });
    assert_point_count(&[&nodes[0], &nodes[2]], 4_000);
    nodes[1].restart();
    assert_point_count(&[&nodes[1]], 4_000);
}

#[test]
fn nodes_reconnect_after_all_addresses_change() {
    let mut nodes = three_nodes();
    nodes[0].client().query("", "CREATE DATABASE d WITH REPLICATION 1");
    assert_eq!(write(&nodes[2], "all", &lines(0)), 204);
    wait_for_three_voters(&nodes);
    for node in &mut nodes {
        node.kill();
        node.bind_address = format!("127.0.0.1:{}", free_port());
    }
    let join_addresses = nodes.each_ref().map(|node| node.bind_address.as_str()).join(",");
    for node in &mut nodes {
        node.join_at(&join_addresses);
        node.restart();
    }
    wait_until_caught_up(&nodes);
    assert_eq!(write(&nodes[1], "all", &lines(WEEK)), 204);
    assert_point_count(&nodes.each_ref(), 4_000);
}

/// Also tests a rolling upgrade if `TIDEMARK_BINARY` points to an earlier release.
#[test]
fn rolling_restart_fails_no_requests() {
    let mut nodes = three_nodes();
    nodes[0].client().query("", "CREATE DATABASE d WITH REPLICATION 3");
    let batches = AtomicU64::new(0);
    // The first node restarts last, because it is the only voter until the others have been promoted.
    for node_index in (0..3).rev() {
        let others = [1, 2].map(|next| nodes[(node_index + next) % 3].client());
        std::thread::scope(|scope| {
            let restart = scope.spawn(|| {
                nodes[node_index].stop();
                nodes[node_index].upgrade();
                // Wait for five more batches, so that at least one of them starts a new shard group.
                let target_batches = batches.load(Relaxed) + 5;
                wait_until("writes succeed while the node is down", || {
                    batches.load(Relaxed) >= target_batches
                });
                nodes[node_index].restart();
                wait_until_caught_up(&nodes);
                wait_for_three_voters(&nodes[node_index..]);
            });
            for client in others.iter().cycle().take_while(|_| !restart.is_finished()) {
                // Every fourth batch starts a new shard group.
                let reply = client
                    .write("db=d&precision=s&consistency=quorum", &lines(batches.load(Relaxed) * WEEK / 4));
                assert_eq!(reply.status, 204, "node {} restarts: {}", node_index + 1, reply.body);
                batches.fetch_add(1, Relaxed);
                let response = client.query("d", COUNT);
                assert!(!response.contains("error"), "node {} restarts: {response}", node_index + 1);
            }
        });
    }
    let expected_count = format!(",{},", batches.into_inner() * 2_000);
    for node in &nodes {
        wait_until("the node has every point", || node.client().query("d", COUNT).contains(&expected_count));
    }
}

#[test]
fn deletes_during_an_outage_apply_after_restart() {
    let [first, mut second, third] = three_nodes();
    first.client().query("", "CREATE DATABASE d WITH REPLICATION 3");
    first.client().query("", "CREATE DATABASE gone WITH REPLICATION 3");
    assert_eq!(write(&first, "all", &lines(0)), 204);
    wait_for_three_voters([&first, &second, &third]);
    second.kill();
    third.client().query("d", "DELETE FROM m WHERE h = 'h3'");
    third.client().query("", "DROP DATABASE gone");
    assert_point_count(&[&first, &third], 1_900);
    second.restart();
    assert_point_count(&[&second], 1_900);
    assert!(!second.client().query("", "SHOW DATABASES").contains("gone"));
}

#[test]
fn quorum_writes_survive_rolling_kills() {
    let seed = seed("TIDEMARK_KILL_SEED");
    let (mut random, mut nodes) = (Random::new(seed), three_nodes());
    nodes[0].client().query("", "CREATE DATABASE db WITH REPLICATION 3");
    let clients = nodes.each_ref().map(Node::client);
    wait_for_three_voters(&nodes);
    let mut load = Load::new(seed).for_cluster();
    load.run_on(&clients, |load| {
        for node in &mut nodes {
            load.wait_for_acknowledgments(5 + random.below(20));
            node.kill();
            load.wait_for_acknowledgments(5 + random.below(30));
            node.restart();
        }
    });
    let stored = || clients.each_ref().map(load::read_all);
    wait_until("all replicas are equal", || stored().windows(2).all(|pair| pair[0] == pair[1]));
    clients.iter().for_each(|client| load.check(client, &format!("nodes were killed, seed {seed}")));
    assert!(load.acknowledged() > 10, "only {} batches were acknowledged", load.acknowledged());
}

#[test]
fn removed_node_that_resumes_is_not_ready_and_refuses_clients() {
    let nodes = three_nodes();
    wait_for_three_voters(&nodes);
    let [first, _, third] = &nodes;
    first.client().query("", "CREATE DATABASE d");
    assert_eq!(write(third, "all", &lines(0)), 204);
    third.signal(libc::SIGSTOP);
    wait_until("the node is removed", || !first.client().query("", "DROP SERVER 3").contains("error"));
    third.signal(libc::SIGCONT);
    let status = |path: &str| third.client().request("GET", path, &[], b"").status;
    wait_until("the removed node is not ready", || status("/ready") == 503);
    for path in ["/ready?for=read", "/health", "/query?q=SHOW+DATABASES"] {
        assert_eq!(status(path), 503, "{path}");
    }
    assert_eq!(write(third, "any", &lines(100)), 503);
}
