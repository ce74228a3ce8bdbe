//! Tests that shards follow the nodes, their zones and the replication factor.

use serde_json::Value;

use crate::clustering::cluster_commands::{cluster, write_series};
use crate::support::points::{QUIET, execute, points, write};
use crate::support::repository::Repository;
use crate::support::{Node, free_port, wait_until};

fn node_in_zone(join_address: &str, zone: &str) -> Node {
    let configuration = format!("[engine]\ncores = 1\nshards-per-node = 6\n[nodes]\nzone = {zone:?}\n");
    Node::start_member_at("127.0.0.1", free_port(), join_address, &configuration, |_| {})
}

#[track_caller]
fn wait_for_shards(via: &Node, expected: [u64; 3]) {
    wait_until(&format!("the nodes have {expected:?} shards"), || {
        let status: Value = serde_json::from_str(&cluster(via, "status -json").text).expect("invalid JSON");
        status["moving"]["count"] == 0 && (0..3).all(|at| status["nodes"][at]["shards"] == expected[at])
    });
}

#[test]
fn shards_follow_zones_and_the_replication_factor() {
    let first = node_in_zone("", "west");
    execute(&first, "CREATE DATABASE d WITH REPLICATION 2");
    write_series(&first, "d");
    cluster(&first, "rebalance pause").succeeds();
    let second = node_in_zone(&first.bind_address, "west");
    wait_until("the second node has replicas", || cluster(&first, "status").code == Some(0));
    let third = node_in_zone(&first.bind_address, "east");
    cluster(&third, "status").prints("rebalancing is paused").prints("west");
    wait_for_shards(&third, [6, 6, 0]);

    cluster(&second, "rebalance resume").succeeds();
    wait_for_shards(&third, [3, 3, 6]);
    execute(&first, "ALTER RETENTION POLICY autogen ON d REPLICATION 1");
    wait_for_shards(&third, [2, 2, 2]);
    assert_eq!(points(&second, "d").len(), 60);
    assert_eq!(first.client().request("POST", "/cluster/rebalance?action=stop", &[], b"").status, 400);
}

#[test]
fn pause_stops_slow_copies_and_removes_their_files() {
    let first = node_in_zone("", "");
    execute(&first, "CREATE DATABASE d WITH REPLICATION 1");
    write_series(&first, "d");
    let configuration = "[engine]\ncores = 1\n[nodes]\nmove-rate = 1\n";
    let second = Node::start_member_at("127.0.0.1", free_port(), &first.bind_address, configuration, |_| {});
    let status =
        || -> Value { serde_json::from_str(&cluster(&first, "status -json").text).expect("invalid JSON") };
    wait_until("two copies are running", || status()["copies"][1].is_object());
    cluster(&first, "rebalance pause").succeeds();
    wait_until("the copies and their files are gone", || {
        let list = |path| std::fs::read_dir(path).into_iter().flatten().flatten().map(|entry| entry.path());
        let shards = list(second.data_root().join("data/data"))
            .flat_map(list)
            .filter(|path| !path.ends_with("fields"));
        let status = status();
        status["copies"][0].is_null()
            && status["moving"]["count"] == 0
            && status["nodes"][1]["shards"] == shards.count()
    });
    assert_eq!(points(&second, "d").len(), 60);
    assert!(!second.log().contains("failed to copy"));
}

#[test]
fn restore_after_a_delete_does_not_wait_for_slow_copies() {
    let (first, repository) = (node_in_zone("", ""), Repository::new());
    execute(&first, "CREATE DATABASE d WITH REPLICATION 1");
    write_series(&first, "d");
    let snapshot = repository.snapshot(&first, "");
    cluster(&first, "rebalance pause").succeeds();
    let configuration = "[engine]\ncores = 1\n[nodes]\nmove-rate = 1\n";
    let second = Node::start_member_at("127.0.0.1", free_port(), &first.bind_address, configuration, |_| {});
    first.client().query("d", "DELETE FROM m WHERE h = '7'");
    assert_eq!(points(&second, "d").len(), 59);
    // A backup waits until the watermark has passed the delete.
    repository.backup(&first, "").succeeds();
    execute(&first, "ALTER RETENTION POLICY autogen ON d REPLICATION 2");
    first.client().query_until("d", "SHOW SHARDS", "copying");
    repository.restore(&first, &format!("-snapshot {snapshot}")).succeeds();
    assert_eq!(points(&second, "d").len(), 60);
}

#[test]
fn restore_reaches_a_copy_that_began_right_after_a_delete() {
    let start = |join_address: &str, settings: &str| {
        Node::start_member_at("127.0.0.1", free_port(), join_address, &format!("{QUIET}\n{settings}"), |_| {})
    };
    let (first, repository) = (start("", ""), Repository::new());
    execute(&first, "CREATE DATABASE d WITH REPLICATION 1");
    write_series(&first, "d");
    // These take about ten seconds to copy.
    let lines = (1..=2_500).map(|at| format!("pad v={} {at}\n", f64::from(at).sin()));
    assert_eq!(first.client().write("db=d", &String::from_iter(lines)).status, 204);
    repository.snapshot(&first, "");
    write(&first, "d", &["m,h=7 v=2 1"]);
    cluster(&first, "rebalance pause").succeeds();
    let second = start(&first.bind_address, "[nodes]\nmove-rate = 2048");
    execute(&first, "DELETE FROM m WHERE h = '7'; ALTER RETENTION POLICY autogen ON d REPLICATION 2");
    wait_until("the copy is running", || cluster(&first, "status -json").text.contains("seconds_left"));
    repository.restore(&first, "").succeeds();
    assert!(!second.log().contains("now has a copy"), "the restore has waited for the copy");

    cluster(&second, "decommission 1").succeeds();
    assert_eq!(points(&second, "d").len(), 2_560);
    assert!(!execute(&second, "SHOW LOSS").contains("values"));
}
