//! Tests backups of a cluster with a node down: unavailable shards are reported, and a later run fetches
//! them.

use std::process::Output;

use crate::backups::backup::{stdout_of_success, tidemarkd};
use crate::clustering::cluster::three_nodes;
use crate::support::{Node, wait_until};

fn lines() -> String {
    (0..400).map(|at| format!("m,host=h{} v={at} {at}\n", at % 50)).collect()
}

fn aggregates(node: &Node, database: &str) -> String {
    node.client().query(database, "SELECT count(v), sum(v) FROM m GROUP BY host")
}

/// Returns the exit code and the combined standard output and error.
fn code_and_output(output: &Output) -> (Option<i32>, String) {
    let (out, err) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    (output.status.code(), format!("{out}{err}"))
}

fn restore_into_new_node(backup_path: &str) -> (Node, Option<i32>, String) {
    let mut node = Node::start("[engine]\ncores = 1");
    node.stop();
    let (code, text) = code_and_output(&tidemarkd(&node, &["restore", backup_path]));
    node.restart();
    (node, code, text)
}

#[test]
fn incomplete_backup_reports_missing_shards_and_resumes() {
    let [first, second, mut third] = three_nodes();
    first
        .client()
        .query("", "CREATE DATABASE one WITH REPLICATION 1; CREATE DATABASE two WITH REPLICATION 2");
    for database in ["one", "two"] {
        let written = first.client().write(&format!("db={database}&consistency=all"), &lines());
        assert_eq!(written.status, 204, "{}", written.body);
    }
    let expected = ["one", "two"].map(|database| aggregates(&first, database));
    third.kill();

    let dir = tempfile::tempdir().expect("failed to create a temporary directory");
    let (backup_path, address) = (dir.path().to_str().expect("invalid UTF-8"), second.client().address);
    let backup = |flags: &[&str], backup_path: &str| {
        code_and_output(&tidemarkd(
            &second,
            &[&["backup", "-host", &address], flags, &[backup_path]].concat(),
        ))
    };
    let (code, text) = backup(&[], backup_path);
    assert_eq!(code, Some(1), "{text}");
    assert!(text.contains("note: node 3, ") && text.contains(" is unreachable"), "{text}");
    assert!(text.contains("MISSING: one.autogen, group ") && text.contains("1 shards are missing"), "{text}");
    assert!(!text.contains("MISSING: two."), "every shard has a live replica: {text}");
    // A database whose shards all have a live replica is backed up completely.
    let other = tempfile::tempdir().expect("failed to create a temporary directory");
    let (code, text) = backup(&["-db", "two"], other.path().to_str().expect("invalid UTF-8"));
    assert_eq!(code, Some(0), "{text}");

    // Restore recovers the available shards and reports the missing ones.
    let (partial_node, code, text) = restore_into_new_node(backup_path);
    assert_eq!(code, Some(1), "{text}");
    assert!(text.contains("MISSING: one.autogen from ") && !text.contains("MISSING: two."), "{text}");
    assert_eq!(aggregates(&partial_node, "two"), expected[1]);
    let hosts = aggregates(&partial_node, "one").matches("\"host\"").count();
    assert!(hosts > 0 && hosts < 50, "{hosts}");

    third.restart();
    let servers = || second.client().query("", "SHOW SERVERS");
    wait_until("the coordinator sees all nodes as up", || servers().matches("\"up\"").count() == 6);
    let (code, text) = backup(&[], backup_path);
    assert_eq!(code, Some(0), "{text}");
    assert!(!text.contains("MISSING"), "{text}");
    stdout_of_success(&tidemarkd(&second, &["inspect", "verify", backup_path]));
    let (complete_node, code, text) = restore_into_new_node(backup_path);
    assert_eq!(code, Some(0), "{text}");
    assert_eq!(["one", "two"].map(|database| aggregates(&complete_node, database)), expected);
}
