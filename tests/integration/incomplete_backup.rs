//! Tests backups of a cluster with a node down: unavailable shards are reported, and a later run fetches
//! them.

use std::process::Output;

use crate::backup::{printed, tidemarkd};
use crate::cluster::three_nodes;
use crate::support::{Node, wait_until};

fn lines() -> String {
    (0..400).map(|at| format!("m,host=h{} v={at} {at}\n", at % 50)).collect()
}

fn answer(node: &Node, database: &str) -> String {
    node.client().query(database, "SELECT count(v), sum(v) FROM m GROUP BY host")
}

/// Returns the exit code and the combined standard output and error.
fn told(output: &Output) -> (Option<i32>, String) {
    let (out, err) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    (output.status.code(), format!("{out}{err}"))
}

fn restored(place: &str) -> (Node, Option<i32>, String) {
    let mut node = Node::start("[engine]\ncores = 1");
    node.stop();
    let (code, text) = told(&tidemarkd(&node, &["restore", place]));
    node.start_again();
    (node, code, text)
}

#[test]
fn a_backup_without_a_node_names_what_is_missing_and_the_same_command_completes_it() {
    let [first, second, mut third] = three_nodes();
    first
        .client()
        .query("", "CREATE DATABASE one WITH REPLICATION 1; CREATE DATABASE two WITH REPLICATION 2");
    for database in ["one", "two"] {
        let written = first.client().write(&format!("db={database}&consistency=all"), &lines());
        assert_eq!(written.status, 204, "{}", written.body);
    }
    let want = ["one", "two"].map(|database| answer(&first, database));
    third.kill();

    let folder = tempfile::tempdir().expect("a directory");
    let (place, address) = (folder.path().to_str().expect("valid UTF-8"), second.client().address);
    let backup = |more: &[&str], place: &str| {
        told(&tidemarkd(&second, &[&["backup", "-host", &address], more, &[place]].concat()))
    };
    let (code, text) = backup(&[], place);
    assert_eq!(code, Some(1), "{text}");
    assert!(text.contains("note: node 3, ") && text.contains(" is unreachable"), "{text}");
    assert!(text.contains("MISSING: one.autogen, group ") && text.contains(": 1 of 3 shards: "), "{text}");
    assert!(!text.contains("MISSING: two."), "every shard has a live replica: {text}");
    // A database whose shards all have a live replica is backed up completely.
    let other = tempfile::tempdir().expect("a directory");
    let (code, text) = backup(&["-db", "two"], other.path().to_str().expect("valid UTF-8"));
    assert_eq!(code, Some(0), "{text}");

    // Restore recovers the available shards and reports the missing ones.
    let (part, code, text) = restored(place);
    assert_eq!(code, Some(1), "{text}");
    assert!(text.contains("MISSING: one.autogen, group ") && !text.contains("MISSING: two."), "{text}");
    assert_eq!(answer(&part, "two"), want[1]);
    let hosts = answer(&part, "one").matches("\"host\"").count();
    assert!(hosts > 0 && hosts < 50, "{hosts}");

    third.start_again();
    let servers = || second.client().query("", "SHOW SERVERS");
    wait_until("the coordinator sees all nodes as up", || servers().matches("\"up\"").count() == 6);
    let (code, text) = backup(&[], place);
    assert_eq!(code, Some(0), "{text}");
    assert!(!text.contains("MISSING"), "{text}");
    printed(&tidemarkd(&second, &["inspect", "verify", place]));
    let (whole, code, text) = restored(place);
    assert_eq!(code, Some(0), "{text}");
    assert_eq!(["one", "two"].map(|database| answer(&whole, database)), want);
}
