//! On a node with many cores, a request involves only the cores that own its shards.

use crate::clustering::cluster::all_nodes_up;
use crate::support::{Client, Node, free_port, wait_until};

const CORES: u64 = 12;
const REQUESTS: u64 = 12;

const STATEMENTS: [&str; 6] = [
    "SELECT max(v) FROM m WHERE host = 'h1'",
    "SHOW MEASUREMENTS",
    "SHOW FIELD KEYS FROM m",
    "SHOW TAG KEYS FROM m",
    "SHOW TAG VALUES FROM m WITH KEY = host",
    "SHOW SERIES FROM m",
];

fn configuration(cores: u64) -> String {
    format!("[engine]\ncores = {cores}\nmemory = \"{}m\"\nshards-per-node = 1\n", 64 * cores)
}

fn write(client: &Client) {
    let lines: String = (0..50).map(|host| format!("m,host=h{host} v=1 1\n")).collect();
    let reply = client.write("db=db&consistency=one", &lines);
    assert_eq!(reply.status, 204, "{}", reply.body);
}

fn messages_so_far(client: &Client) -> u64 {
    let metrics = client.request("GET", "/metrics", &[], b"").body;
    let names = ["tidemark_mailbox_requests_total{", "tidemark_cross_core_scans_total{"];
    let lines = metrics.lines().filter(|line| names.iter().any(|name| line.starts_with(name)));
    lines.filter_map(|line| line.rsplit(' ').next()?.parse::<u64>().ok()).sum()
}

/// Checks that `request` reaches fewer than half of the cores. The count includes two messages per core for
/// reading the metrics, and is repeated if background tasks have added too many.
fn check_no_fan_out(client: &Client, name: &str, request: impl Fn()) {
    wait_until(&format!("{name} reaches few cores"), || {
        let before = messages_so_far(client);
        (0..REQUESTS).for_each(|_| request());
        messages_so_far(client) - before <= REQUESTS * CORES / 2
    });
}

/// Checks a database that has one shard on the node.
fn check_narrow_database(client: &Client) {
    // Each request has its own connection, so most cores coordinate one of these.
    (0..CORES).for_each(|_| write(client));
    check_no_fan_out(client, "a write", || write(client));
    for statement in STATEMENTS {
        check_no_fan_out(client, statement, || assert!(client.query("db", statement).contains("values")));
    }
}

#[test]
fn requests_reach_only_the_cores_of_their_shards() {
    let node = Node::start(&configuration(CORES));
    node.client().query("", "CREATE DATABASE db");
    check_narrow_database(&node.client());
}

#[test]
fn requests_reach_only_the_cores_of_their_shards_while_a_replica_is_down() {
    let start = |join: &str, cores| {
        Node::start_member_at("127.0.0.1", free_port(), join, &configuration(cores), |_| {})
    };
    let large = start("", CORES);
    let client = large.client();
    let mut nodes = [start(&large.bind_address, 1), start(&large.bind_address, 1), large];
    wait_until("all nodes are up", || all_nodes_up(&nodes));
    client.query("", "CREATE DATABASE db WITH REPLICATION 3");
    write(&client);
    nodes[0].kill();
    check_narrow_database(&client);
}

#[test]
fn largest_write_to_one_shard_does_not_shrink_with_more_cores() {
    let node = Node::start(&format!("{}[data]\ncache-max-memory-size = \"1m\"\n", configuration(4)));
    node.client().query("", "CREATE DATABASE db");
    let lines: String = (0..50).map(|time| format!("m s=\"{}\" {time}\n", "x".repeat(10_000))).collect();
    assert_eq!(node.client().write("db=db", &lines).status, 204);
}
