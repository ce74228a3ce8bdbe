//! Query results are unchanged by a clean or unclean restart, even with a different core count.

use std::path::Path;

use crate::support::Node;

const QUERY: &str = "SELECT count(v), sum(v), min(v), max(v) FROM m GROUP BY host";

fn write_and_query(node: &Node) -> String {
    let client = node.client();
    client.query("", "CREATE DATABASE db");
    for batch in 0..20i64 {
        let lines: String = (0..100)
            .map(|at| {
                format!("m,host=h{} v={}i {}\n", at % 10, at * batch, (batch * 100 + at) * 3_600_000_000_000)
            })
            .collect();
        assert_eq!(client.write("db=db", &lines).status, 204);
    }
    client.query("db", QUERY)
}

#[test]
fn clean_restart_preserves_data() {
    let mut node = Node::start("");
    let before = write_and_query(&node);
    node.stop();
    node.restart();
    assert_eq!(node.client().query("db", QUERY), before);
}

#[test]
fn restart_with_different_core_count_preserves_data() {
    let mut node = Node::start("[engine]\ncores = 2\n");
    let before = write_and_query(&node);
    for cores in [1, 2, 3, 1] {
        node.kill();
        node.configuration = format!("[engine]\ncores = {cores}\n");
        node.restart();
        let metrics = node.client().request("GET", "/metrics", &[], b"").body;
        assert_eq!(metrics.matches("tidemark_shards{core=").count(), cores, "cores that report metrics");
        assert_eq!(node.client().query("db", QUERY), before, "{cores} cores");
        let line = format!("extra,cores={cores} v=1 {cores}");
        assert_eq!(node.client().write("db=db", &line).status, 204);
    }
    assert!(node.client().query("db", "SELECT count(v) FROM extra GROUP BY cores").contains("\"2\""));
}

/// A follower's metadata may be older than its data, so it must not delete shard groups that the metadata
/// does not list. The test simulates this by restoring an old copy of the meta directory.
#[test]
fn unknown_shard_group_survives_until_metadata_catches_up() {
    let mut node = Node::start("[engine]\ncores = 2\n");
    let before = write_and_query(&node);
    node.stop();
    let (meta, older) = (node.data_root().join("meta"), node.data_root().join("older"));
    copy_dir(&meta, &older);
    node.restart();
    let lines: String = (0..50).map(|at| format!("late,host=h{at} v={at}i 1700000000000000000\n")).collect();
    assert_eq!(node.client().write("db=db", &lines).status, 204);
    let late_sum = node.client().query("db", "SELECT sum(v) FROM late");
    node.kill();
    let newer = node.data_root().join("newer");
    std::fs::rename(&meta, &newer).expect("failed to move the current metadata");
    std::fs::rename(&older, &meta).expect("failed to install the old metadata");
    node.restart();
    assert_eq!(node.client().query("db", QUERY), before);
    node.stop();
    std::fs::remove_dir_all(&meta).expect("failed to remove the directory");
    std::fs::rename(&newer, &meta).expect("failed to restore the current metadata");
    node.configuration = "[engine]\ncores = 3\n".to_owned();
    node.restart();
    assert_eq!(node.client().query("db", "SELECT sum(v) FROM late"), late_sum);
    assert_eq!(node.client().query("db", QUERY), before);
}

fn copy_dir(from: &Path, to: &Path) {
    std::fs::create_dir(to).expect("failed to create the directory");
    for entry in std::fs::read_dir(from).expect("failed to list the directory").flatten() {
        let target = to.join(entry.file_name());
        match entry.path().is_dir() {
            true => copy_dir(&entry.path(), &target),
            false => drop(std::fs::copy(entry.path(), target).expect("failed to copy the file")),
        }
    }
}
