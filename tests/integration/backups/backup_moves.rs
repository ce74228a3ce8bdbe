//! Tests backups of a shard that changes owners.

use std::sync::{Arc, Once};

use crate::clustering::cluster_commands::cluster;
use crate::support::points::{QUIET, assert_points, execute, write};
use crate::support::repository::{Repository, find_files};
use crate::support::{Node, free_port, proxy, wait_until};

/// Returns two nodes, and a backup of the only shard, which is on the first.
fn pair_with_backup() -> (Node, Node, Repository) {
    let start = |join_address| Node::start_member_at("127.0.0.1", free_port(), join_address, QUIET, |_| {});
    let (first, repository) = (start(""), Repository::new());
    execute(&first, "CREATE DATABASE d WITH REPLICATION 1");
    // A compaction uses up file numbers, so that a copy has other numbers.
    write(&first, "d", &["old v=1 1"]);
    repository.snapshot(&first, "");
    execute(&first, "DELETE WHERE time < 100h");
    write(&first, "d", &["m v=1 1"]);
    repository.snapshot(&first, "");
    wait_until("the two files are compacted", || find_files(first.data_root(), "tsm").len() > 2);
    repository.snapshot(&first, "");
    cluster(&first, "rebalance pause").succeeds();
    let second = start(&first.bind_address);
    (first, second, repository)
}

#[test]
fn backup_follows_a_shard_that_moves_during_its_download() {
    let (_first, second, repository) = pair_with_backup();
    write(&second, "d", &["m v=2 2"]);
    let (second, once) = (Arc::new(second), Once::new());
    // The proxy outlives the test, and must not keep the node running.
    let via = Arc::downgrade(&second);
    let address = proxy::start(second.client().address.to_string(), move |request| {
        if let Some(via) = via.upgrade().filter(|_| request.starts_with(b"GET /move/file?")) {
            once.call_once(|| _ = cluster(&via, "decommission 1").succeeds());
        }
    });
    let run = repository.run(&format!("backup -skip-errors -host {address}")).succeeds();
    assert!(!run.text.contains("retrying"), "{}", run.text);
    assert!(!find_files(second.data_root(), "tsm").is_empty(), "the shard has not moved");
    execute(&second, "DROP DATABASE d");
    repository.restore(&second, "").succeeds();
    assert_points(&second, "d", &["m v=1 1", "m v=2 2"]);
}

#[test]
fn lost_shard_stays_missing_after_a_move() {
    let (mut first, second, repository) = pair_with_backup();
    first.stop();
    std::fs::remove_dir_all(first.data_root().join("data/data")).expect("failed to remove the shards");
    first.restart();
    repository.backup(&first, "").fails_with("has lost files");
    cluster(&second, "decommission 1").succeeds();
    repository.backup(&second, "").fails_with("has lost files");
}
