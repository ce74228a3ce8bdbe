//! Startup with lost or mixed-up directories. Each test follows the steps that the refusal names.

use std::fs;

use serde_json::Value;

use crate::cluster::{three_nodes, wait_for_three_voters};
use crate::foreign_files::node_with_point;
use crate::support::{Node, free_port, wait_until};

const ALL: [&str; 3] = ["meta", "data", "wal"];

/// Starts the stopped node, and checks that it exits with an error that contains `expected`.
fn assert_refuses(node: &mut Node, expected: &str) {
    let start = node.log().len();
    node.spawn();
    wait_until("the node starts or fails", || {
        [expected, "tidemarkd is ready"].iter().any(|text| node.log()[start..].contains(text))
    });
    assert!(node.log()[start..].contains(expected), "the node started");
    node.wait();
}

/// Moves the directories to a new place, and returns that place.
fn move_aside(node: &Node, names: &[&str]) -> tempfile::TempDir {
    let aside = tempfile::tempdir_in(node.data_root()).expect("failed to create a temporary directory");
    for name in names {
        fs::rename(node.data_root().join(name), aside.path().join(name)).expect("failed to move a directory");
    }
    aside
}

/// Replaces the node's directories with those that were moved aside.
fn move_in(node: &Node, aside: &tempfile::TempDir, names: &[&str]) {
    for name in names {
        let target = node.data_root().join(name);
        let _ = fs::remove_dir_all(&target);
        fs::rename(aside.path().join(name), target).expect("failed to move a directory");
    }
}

fn has_point(node: &Node) -> bool {
    node.client().query("d", "SELECT v FROM m").contains("[[1,1]]")
}

fn cluster_with_point() -> [Node; 3] {
    let nodes = three_nodes();
    wait_for_three_voters(&nodes);
    nodes[0].client().query("", "CREATE DATABASE d WITH REPLICATION 3");
    assert_eq!(nodes[0].client().write("db=d&consistency=all", "m v=1 1").status, 204);
    nodes
}

/// Returns the rows of the statement's first series, and the position of a column.
fn rows(node: &Node, statement: &str, column: &str) -> (Vec<Value>, usize) {
    let reply: Value = serde_json::from_str(&node.client().query("", statement)).expect("invalid JSON");
    let list = |key: &str| reply["results"][0]["series"][0][key].as_array().cloned().unwrap_or_default();
    (list("values"), list("columns").iter().position(|name| name == column).expect("no such column"))
}

fn node_id(node: &Node) -> u64 {
    let (rows, at) = rows(node, "SHOW SERVERS", "tcp_addr");
    let row = rows.iter().find(|row| row[at] == node.bind_address);
    row.and_then(|row| row[0].as_u64()).expect("the node is not listed")
}

fn drop_server(peer: &Node, id: u64) {
    wait_until("the node is removed", || {
        let reply = peer.client().request("POST", &format!("/query?q=DROP+SERVER+{id}"), &[], b"");
        reply.status == 200 && !reply.body.contains("error")
    });
}

#[test]
fn standalone_server_refuses_until_its_directories_are_back() {
    let mut node = node_with_point();
    let cases: [(&[&str], &str); 6] = [
        (&["meta"], "meta.dir has no metadata"),
        (&["data"], "data.dir has none"),
        (&["wal"], "is its disk mounted?"),
        (&["meta", "data"], "found a WAL, but no metadata or data"),
        (&["meta", "wal"], "meta.dir has no metadata"),
        (&["data", "wal"], "data.dir has none"),
    ];
    for (lost, expected) in cases {
        node.kill();
        let aside = move_aside(&node, lost);
        // A refusal must not change the outcome of the next attempt.
        assert_refuses(&mut node, expected);
        assert_refuses(&mut node, expected);
        move_in(&node, &aside, lost);
        node.restart();
        assert!(has_point(&node), "{lost:?}");
    }
}

#[test]
fn standalone_server_can_accept_the_loss_of_its_wal() {
    let mut node = node_with_point();
    node.stop();
    move_aside(&node, &["wal"]);
    assert_refuses(&mut node, "create a directory named 0");
    fs::create_dir(node.data_root().join("wal/0")).expect("failed to create the directory");
    node.restart();
    assert!(has_point(&node));
}

#[test]
fn directories_of_another_server_are_refused() {
    let (mut node, mut other) = (node_with_point(), node_with_point());
    node.kill();
    other.kill();
    for (name, expected) in [("meta", "belong to different nodes"), ("wal", "belongs to another node")] {
        let own = move_aside(&node, &[name]);
        move_in(&node, &move_aside(&other, &[name]), &[name]);
        assert_refuses(&mut node, expected);
        move_in(&node, &own, &[name]);
    }
    node.restart();
    assert!(has_point(&node));
}

#[test]
fn member_without_metadata_recovers_with_join() {
    let [mut first, second, _third] = cluster_with_point();
    let id = node_id(&first);
    first.stop();
    move_aside(&first, &["meta"]);
    assert_refuses(&mut first, "start a cluster node with -join");
    first.join_at(&second.bind_address);
    first.restart();
    wait_until("the node has the point", || has_point(&first));
    assert_eq!((node_id(&first), rows(&first, "SHOW SERVERS", "id").0.len()), (id, 3));
}

#[test]
fn member_that_lost_points_refuses_until_it_is_replaced() {
    let [mut first, mut second, mut third] = cluster_with_point();
    let id = node_id(&third);
    third.kill();
    for lost in [&["data"][..], &["wal"], &["meta", "wal"], &["data", "wal"]] {
        let aside = move_aside(&third, lost);
        assert_refuses(&mut third, &format!("run `DROP SERVER {id}` on another node"));
        move_in(&third, &aside, lost);
    }
    drop_server(&first, id);
    move_aside(&third, &ALL);
    third.restart();
    wait_until("the shard has three replicas again", || {
        let (rows, current) = rows(&third, "SHOW REPLICATION", "current");
        !rows.is_empty() && rows.iter().all(|row| row[current] == 3)
    });
    first.kill();
    second.kill();
    wait_until("the new node serves the point by itself", || has_point(&third));
}

#[test]
fn members_keep_running_when_an_empty_node_starts_first() {
    let [mut first, mut second, mut third] = cluster_with_point();
    for node in [&mut third, &mut second, &mut first] {
        node.stop();
    }
    move_aside(&third, &ALL);
    let start = third.log().len();
    third.spawn();
    wait_until("the empty node tries to join", || third.log()[start..].contains("will retry"));
    first.spawn();
    second.restart();
    wait_until("the first node is ready", || first.log().matches("tidemarkd is ready").count() == 2);
    wait_until("the empty node has joined", || third.log()[start..].contains("tidemarkd is ready"));
    wait_until("the members have the point", || has_point(&first) && has_point(&second));
}

#[test]
fn interrupted_first_join_resumes() {
    let (mut node, port) = (Node::start_member(""), free_port());
    node.stop();
    move_aside(&node, &ALL);
    node.join_at(&format!("127.0.0.1:{port}"));
    node.spawn();
    wait_until("the node tries to join", || node.log().contains("will retry"));
    node.kill();
    let first = Node::start_member_at("127.0.0.1", port, "", "[engine]\ncores = 1", |_| {});
    node.restart();
    assert!(first.client().query("", "SHOW SERVERS").contains(&node.bind_address));
}
