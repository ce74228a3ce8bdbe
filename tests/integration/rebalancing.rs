//! Tests that shards follow the nodes, their zones and the replication factor.

use serde_json::Value;

use crate::cluster_commands::{cluster, write_series};
use crate::support::points::{execute, points};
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
