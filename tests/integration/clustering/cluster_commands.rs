//! Tests `tidemarkd cluster`, and the warnings about databases with one replica.

use std::process::Command;

use serde_json::Value;

use crate::clustering::cluster::{three_nodes, wait_for_three_voters};
use crate::support::points::{execute, node_with, points, write};
use crate::support::repository::{Run, find_files};
use crate::support::{Node, wait_until};

pub fn cluster(via: &Node, arguments: &str) -> Run {
    let mut command = Command::new(env!("CARGO_BIN_EXE_tidemarkd"));
    Run::of(command.arg("cluster").args(arguments.split(' ')).arg(format!("-host={}", via.client().address)))
}

#[track_caller]
pub fn wait_for_answer(via: &Node, arguments: &str, code: i32, text: &str) {
    wait_until(&format!("`{arguments}` exits with {code} and prints {text:?}"), || {
        let run = cluster(via, arguments);
        println!("{arguments}: {}", run.text);
        run.code == Some(code) && run.text.contains(text)
    });
}

/// Writes 60 series, which reach every shard.
pub fn write_series(node: &Node, database: &str) {
    let lines = Vec::from_iter((0..60).map(|host| format!("m,h={host} v=1 0")));
    write(node, database, &[&lines.join("\n")]);
}

#[test]
fn status_and_can_stop_follow_an_outage() {
    let [first, mut second, mut third] = three_nodes();
    execute(&first, "CREATE DATABASE d WITH REPLICATION 3");
    write_series(&first, "d");
    wait_for_answer(&second, "can-stop 1", 0, "node 1 can be stopped");
    let name = &first.bind_address;
    wait_for_answer(&second, &format!("can-stop {name}"), 0, &format!("node {name} can be stopped"));
    wait_for_answer(&third, "status", 0, "healthy: 3 nodes");

    third.kill();
    assert_eq!(cluster(&second, "can-stop 1").prints("not a majority").code, Some(2));
    let status: Value = serde_json::from_str(&cluster(&first, "status -json").text).expect("invalid JSON");
    assert_eq!(status["nodes"][2]["state"], "unreachable");
    assert!(status["under_replicated"]["count"].as_u64() > Some(0), "{status}");
    assert!(status["nodes"][1]["free_bytes"].as_u64() > Some(0), "{status}");

    second.kill();
    assert_eq!(cluster(&first, "status").prints("a majority of the voters is unreachable").code, Some(2));
    let hosts = format!("-host={},{}", second.client().address, first.client().address);
    let listed = Run::of(Command::new(env!("CARGO_BIN_EXE_tidemarkd")).args(["cluster", "status", &hosts]));
    assert_eq!(listed.prints("a majority of the voters is unreachable").code, Some(2));
    wait_for_answer(&first, &format!("remove {} -force", third.bind_address), 1, "no leader");
    second.restart();
    third.restart();
    wait_for_answer(&second, "can-stop 1", 0, "can be stopped");
}

#[test]
fn status_leads_to_the_removal_of_a_stopped_node() {
    let first = Node::start_member("");
    let mut stray = Node::start_member(&first.bind_address);
    wait_for_answer(&first, "status", 0, "healthy: 2 nodes");
    stray.stop();
    let command = format!("remove -dry-run {}", stray.bind_address);
    wait_for_answer(&first, "status", 2, &format!("`tidemarkd cluster {command}`"));
    wait_for_answer(&first, &command, 0, "can be removed");
}

#[test]
fn node_with_only_replicas_is_removed_only_by_force() {
    let [first, second, mut third] = three_nodes();
    wait_for_three_voters([&first, &second, &third]);
    execute(&first, "CREATE DATABASE d WITH REPLICATION 1; CREATE DATABASE kept WITH REPLICATION 2");
    ["d", "kept"].iter().for_each(|database| write_series(&first, database));
    execute(&first, "DELETE FROM m WHERE h = '0'");
    let remove = format!("remove {}", third.bind_address);
    cluster(&first, &format!("{remove} -force")).fails_with("is running");

    third.stop();
    let files = find_files(third.data_root(), "tsm");
    wait_for_answer(&first, &remove, 2, "-force accepts");
    let route = format!("/cluster/remove?node={}", third.bind_address);
    assert_eq!(first.client().request("POST", &route, &[], b"").status, 409);
    cluster(&first, &format!("{remove} -force -dry-run")).succeeds().prints("was not removed");
    cluster(&second, &format!("{remove} -force")).succeeds().prints("removed node");
    let loss: Value = serde_json::from_str(&execute(&first, "SHOW LOSS")).expect("invalid JSON");
    let rows = loss["results"][0]["series"][0]["values"].as_array().expect("no rows");
    let lost = rows.iter().find(|row| row[7] == "lost shard").expect("no lost shard");
    assert_eq!(rows.iter().filter(|row| row[3] == lost[3]).count(), 1, "{loss}");

    wait_for_answer(&first, "status", 0, "see the problems above: 2 nodes");
    assert!(!cluster(&first, "status").prints("[data_loss, critical]").text.contains("healthy"));
    assert!((1..59).contains(&points(&first, "d").len()));
    write_series(&second, "d");
    assert_eq!([points(&first, "d").len(), points(&first, "kept").len()], [60, 60]);
    third.spawn();
    wait_until("the node learns of its removal", || third.log().contains("removed"));
    assert!(!files.is_empty() && files.iter().all(|file| file.exists()));
}

#[test]
fn removal_needs_force_if_a_replica_has_missed_the_last_writes() {
    let [first, mut second, mut third] = three_nodes();
    execute(&first, "CREATE DATABASE d WITH REPLICATION 2");
    write_series(&first, "d");
    wait_for_answer(&first, "can-stop 1", 0, "can be stopped");
    wait_for_answer(&first, "status", 0, "healthy");
    second.stop();
    wait_for_answer(&first, &format!("remove {} -dry-run", second.bind_address), 0, "can be removed");
    third.stop();
    second.restart();
    wait_until("the node counts as current", || {
        cluster(&first, "status -json").text.matches("\"up\"").count() == 2
    });
    wait_for_answer(&first, &format!("remove {}", third.bind_address), 2, "may lack its last writes");
}

#[test]
fn repair_replaces_a_missing_file() {
    let first = Node::start_member("");
    let mut second = Node::start_member(&first.bind_address);
    execute(&first, "CREATE DATABASE d WITH REPLICATION 2");
    write_series(&first, "d");
    cluster(&second, "repair").succeeds().prints("(0 repaired, 0 failed)");
    second.stop();
    second.restart();
    std::fs::remove_file(&find_files(second.data_root(), "tsm")[0]).expect("failed to remove a file");
    cluster(&first, "repair -json").succeeds().prints(r#""repaired": 1"#);
    assert_eq!(points(&second, "d").len(), 60);
}

#[test]
fn repair_checks_its_selection_and_lists_a_corrupt_only_replica() {
    let mut node = node_with(&["m v=1 0"]);
    execute(&node, "CREATE DATABASE empty");
    node.stop();
    node.restart();
    cluster(&node, "repair -shard 1").succeeds().prints("verified 1 of 1 shard (");
    for file in find_files(node.data_root(), "tsm") {
        std::fs::write(file, "garbage").expect("failed to overwrite a file");
    }
    let failed = cluster(&node, "repair").prints("the only replica has a corrupt file");
    assert_eq!(failed.prints(" failed)\nrepair incomplete: ").code, Some(2));
    cluster(&node, "repair -database empty").succeeds().prints("0 of 0 shards");
    cluster(&node, "repair -database empty -shard 1").fails_with("has no shard 1");
    cluster(&node, "repair -database other").fails_with("database not found");
    for query in ["shard=x", "shard=999", "cursor=1-2", "db="] {
        assert_eq!(node.client().request("POST", &format!("/cluster/repair?{query}"), &[], b"").status, 400);
    }
}

#[test]
fn node_that_is_shutting_down_is_not_healthy() {
    let node = Node::start("shutdown-drain-period = \"1m\"");
    node.signal(libc::SIGTERM);
    wait_for_answer(&node, "status", 2, "this node is shutting down [stopping, warning]");
}

#[test]
fn one_replica_is_reported_once_there_is_a_cluster() {
    let first = Node::start_member("");
    assert!(!execute(&first, "CREATE DATABASE d WITH REPLICATION 1").contains("messages"));
    let second = Node::start_member(&first.bind_address);
    let advice = "ALTER RETENTION POLICY autogen ON d REPLICATION 2";
    wait_until("the warning is logged", || first.log().contains(advice));
    cluster(&second, "status").prints(r#""autogen" of "d" has one replica"#);
    for (statement, has_warning) in [
        ("CREATE DATABASE d", true),
        (advice, false),
        ("CREATE DATABASE e", false),
        ("CREATE RETENTION POLICY p ON d DURATION 1d REPLICATION 1", true),
        ("ALTER RETENTION POLICY autogen ON e REPLICATION 1", true),
    ] {
        assert_eq!(execute(&second, statement).contains("has one replica"), has_warning, "{statement}");
    }
}

#[test]
fn standalone_server_is_healthy_but_needed() {
    let node = node_with(&["m v=1 0"]);
    cluster(&node, "status").succeeds().prints("voter,leader").prints("healthy: 1 node,");
    assert_eq!(cluster(&node, "can-stop 1").prints("no other replica").code, Some(2));
    cluster(&node, "can-stop 7").fails_with("its node ids are 1");
    cluster(&node, "stop 1").fails_with("status, can-stop");
    let origin = [("Origin", "http://other.example")];
    assert_eq!(node.client().request("POST", "/cluster/remove?node=1", &origin, b"").status, 403);
}

#[test]
fn cluster_commands_need_an_administrator() {
    let node = Node::start("auth-enabled = true");
    execute(&node, "CREATE USER root WITH PASSWORD 'secret' WITH ALL PRIVILEGES");
    for command in ["status", "can-stop 1", "remove 1", "decommission 1", "repair"] {
        cluster(&node, command).fails_with("refused access");
    }
    assert_eq!(node.client().request("POST", "/cluster/repair", &[], b"").status, 401);
    cluster(&node, "status -username root -password secret").succeeds();
}
