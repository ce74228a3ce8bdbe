//! Field types are evicted without being forgotten, and nothing outlives its shard group.

use crate::support::{Node, free_port, wait_until};

const CONFIGURATION: &str = "[engine]\ncores = 2\nmemory = \"128m\"\n[monitor]\nstore-enabled = false\n\
    [retention]\ncheck-interval = \"100ms\"";

/// Each group has 0.6 MB of field names, so a core keeps the types of about six.
const GROUPS: usize = 16;

/// Returns a line for each group and each of four series.
fn lines(value: &str) -> String {
    (0..4 * GROUPS).map(|at| format!("m,h={} v={value} {}\n", at % 4, at / 4 * 3600)).collect()
}

fn fill(node: &Node) {
    let write = |lines: &str| assert_eq!(node.client().write("db=db&precision=s", lines).status, 204);
    node.client().query("", "CREATE DATABASE db WITH REPLICATION 1 SHARD DURATION 1h NAME raw");
    write(&lines("1"));
    let fields = Vec::from_iter((0..10).map(|at| format!("{}{at}=1", "f".repeat(60_000)))).join(",");
    (0..GROUPS).for_each(|group| write(&format!("wide {fields} {}", group * 3600)));
}

fn check_conflicts(node: &Node) {
    let body = lines("true");
    let reply = node.client().request("POST", "/api/v3/write_lp?db=db&precision=s", &[], body.as_bytes());
    assert_eq!(reply.body.matches("already exists as type float").count(), 4 * GROUPS, "{}", reply.body);
    let reply = node.client().write("db=db&precision=s", &(lines("2") + &body));
    assert!(reply.body.contains(&format!("dropped={}", 4 * GROUPS)), "{}", reply.body);
    let stored = node.client().query("db", "SELECT sum(v) FROM m; SHOW FIELD KEYS FROM m");
    assert!(stored.contains(&format!(",{}]", 8 * GROUPS)) && !stored.contains("boolean"), "{stored}");
}

fn wait_until_empty(node: &Node) {
    wait_until("no group has a directory", || {
        node.data_root().join("data/data").read_dir().expect("failed to list the groups").count() == 0
    });
    wait_until("the index pool is empty", || {
        let metrics = node.client().request("GET", "/metrics", &[], b"").body;
        let used = metrics.lines().filter(|line| line.starts_with("tidemark_index_pool_bytes"));
        used.filter(|line| line.ends_with(" 0")).count() == 2
    });
}

#[test]
fn field_types_survive_eviction_and_end_with_expiry() {
    let mut node = Node::start(CONFIGURATION);
    fill(&node);
    check_conflicts(&node);
    node.kill();
    node.restart();
    check_conflicts(&node);
    node.client().query("", "ALTER RETENTION POLICY raw ON db DURATION 1h");
    wait_until_empty(&node);
}

#[test]
fn field_types_survive_eviction_and_end_with_a_drop_in_a_cluster() {
    let start = |join: &str| Node::start_member_at("127.0.0.1", free_port(), join, CONFIGURATION, |_| {});
    let first = start("");
    let nodes = [start(&first.bind_address), first];
    fill(&nodes[0]);
    nodes.iter().for_each(check_conflicts);
    nodes[0].client().query("", "DROP DATABASE db");
    nodes.iter().for_each(wait_until_empty);
}

/// Fills a shard group with names through the first node, and checks that every node refuses only new ones.
fn check_name_limit(nodes: &[Node]) {
    let write = |node: &Node, lines: &str| node.client().write("db=db&consistency=all", lines);
    nodes[0].client().query("", "CREATE DATABASE db");
    assert_eq!(write(&nodes[0], "m v=1 0").status, 204);
    let fields = Vec::from_iter((0..8).map(|at| format!("{}{at}=1", "f".repeat(60_000)))).join(",");
    let accepted = (0..80).take_while(|at| write(&nodes[0], &format!("wide{at} {fields} 0")).status == 204);
    assert_eq!(accepted.count(), 70);
    for node in nodes {
        let body = "m v=2 1\nm new=1 2\nnew v=1 3\nm v=true 4";
        let reply = write(node, body).body;
        assert!(reply.contains("too many measurement") && reply.contains("dropped=3"), "{reply}");
        let reply = node.client().request(
            "POST",
            "/api/v3/write_lp?db=db&precision=nanosecond",
            &[],
            body.as_bytes(),
        );
        assert_eq!(reply.body.matches("too many measurement").count(), 2, "{}", reply.body);
        assert!(node.client().query("db", "SELECT sum(v) FROM m").contains(",3]"));
    }
    nodes[0].client().query("db", "DROP MEASUREMENT wide0");
    assert_eq!(write(&nodes[0], "new v=1 3").status, 204);
}

#[test]
fn full_group_refuses_only_new_names() {
    check_name_limit(&[Node::start(CONFIGURATION)]);
}

#[test]
#[ignore = "writes 34 MB of names to two nodes: scripts/test-long overload"]
fn full_group_refuses_only_new_names_in_a_cluster() {
    let start = |join: &str| Node::start_member_at("127.0.0.1", free_port(), join, CONFIGURATION, |_| {});
    let first = start("");
    check_name_limit(&[start(&first.bind_address), first]);
}
