//! A backup saves every file that the server can read, and its cached rows even if it cannot write.

use std::fs;
use std::path::PathBuf;

use crate::support::points::{assert_points, execute, node_with, write};
use crate::support::repository::{Fault, Repository, Run, find_files};
use crate::support::{Node, wait_until};

/// Returns a node whose only shard has one file, which `repository` has too, and that file's path.
fn node_with_file(repository: &Repository) -> (Node, PathBuf) {
    let node = node_with(&["old v=1 1"]);
    repository.snapshot(&node, "");
    let path = find_files(node.data_root(), "tsm").pop().expect("no TSM file");
    (node, path)
}

#[test]
fn bad_file_costs_only_its_own_rows_unless_the_repository_has_it() {
    let earlier = Repository::new();
    let (node, path) = node_with_file(&earlier);
    let content = fs::read(&path).expect("failed to read the file");
    write(&node, "d", &["new v=2 2"]);
    let check = |repository: &Repository, code, expected: &[&str]| {
        let restored = repository.restore(&node, "-db d -newdb e");
        assert_eq!(restored.code, Some(code), "{}", restored.text);
        assert_points(&node, "e", expected);
        execute(&node, "DROP DATABASE e");
    };
    for fault in Fault::ALL {
        fault.apply(&path);
        let new = Repository::new();
        new.backup(&node, "").fails_with("MISSING: d.autogen, group 1 ").prints("1 rows from 1970-01-01T01");
        new.run("backup verify").fails_with("is only partly in the backup");
        check(&new, 1, &["new v=2 2"]);
        earlier.snapshot(&node, "");
        check(&earlier, 0, &["old v=1 1", "new v=2 2"]);
        fs::write(&path, &content).expect("failed to write the file");
    }

    // Unlike a missing file, one that cannot be read is an I/O error.
    Fault::Remove.apply(&path);
    fs::create_dir(&path).expect("failed to create the directory");
    let portable = Repository::new();
    portable.backup(&node, "-portable").fails_with("is only partly in the backup").prints("is incomplete");
    assert_eq!(portable.files("gz").len(), 1);
}

#[test]
fn prune_keeps_partial_snapshots_and_the_complete_one_before_them() {
    let (mut node, repository) = (node_with(&["first v=0 0"]), Repository::new());
    repository.snapshot(&node, "");
    write(&node, "d", &["old v=1 1"]);
    Repository::new().snapshot(&node, "");
    node.stop();
    Fault::FlipLast.apply(&find_files(node.data_root(), "tsm")[1]);
    node.restart();
    // A shard is exported even after the server has found the corruption.
    wait_until("the server reports the corrupt file", || {
        node.client().query("d", "SELECT * FROM old");
        execute(&node, "SHOW LOSS").contains("corrupt file")
    });
    write(&node, "d", &["new v=2 2"]);
    for _ in 0..2 {
        repository.backup(&node, "").fails_with("is only partly in the backup");
    }
    repository.run("backup prune -keep-last 1").succeeds().prints("3 snapshots remain");
    repository.restore(&node, "-db d -newdb e").fails_with("MISSING: ");
    assert_points(&node, "e", &["first v=0 0", "new v=2 2"]);
}

#[test]
fn backup_has_the_cached_rows_of_a_server_that_cannot_flush() {
    let repository = Repository::new();
    let (node, path) = node_with_file(&repository);
    let obstacle = path.with_file_name("000000002.tsm.tmp");
    fs::create_dir(&obstacle).expect("failed to create the directory");
    for line in ["old v=10 1", "new v=2 2"] {
        write(&node, "d", &[line]);
        repository.snapshot(&node, "");
    }
    assert_eq!(find_files(node.data_root(), "tsm"), [path]);
    repository.restore(&node, "-db d -newdb e").succeeds();
    assert_points(&node, "e", &["old v=10 1", "new v=2 2"]);

    // The files that were only in memory are not taken for lost ones.
    fs::remove_dir(obstacle).expect("failed to remove the directory");
    let Run { text, .. } = repository.backup(&node, "").succeeds();
    assert!(!text.contains("lost"), "{text}");
}
