//! Tests that a prune keeps the last copy of what the server has lost.

use std::fs;
use std::process::Command;

use crate::clustering::cluster_commands::{wait_for_answer, write_series};
use crate::support::Node;
use crate::support::points::{assert_points, execute, node_with, points, write};
use crate::support::repository::{Fault, Repository, Run};

/// Backs up and prunes. Returns the ID of the new snapshot.
#[track_caller]
fn nightly(repository: &Repository, node: &Node, flags: &str) -> String {
    let id = repository.snapshot(node, flags);
    repository.run("backup prune -keep-last 1").succeeds();
    id
}

#[test]
fn last_copy_of_an_abandoned_shard_stays_until_it_is_released() {
    let node = Node::start_member("");
    let mut dead = Node::start_member(&node.bind_address);
    execute(&node, "CREATE DATABASE d WITH REPLICATION 1; CREATE DATABASE other");
    write_series(&node, "d");
    // Only the backup to `early` sees the reports, and it is of another database.
    let (early, late) = (Repository::new(), Repository::new());
    let before = [&early, &late].map(|repository| repository.snapshot(&node, "-db d"));
    dead.kill();
    wait_for_answer(&node, &format!("remove {} -force", dead.bind_address), 0, "removed node");
    assert!(points(&node, "d").len() < 60);
    write(&node, "d", &[&Vec::from_iter((0..60).map(|host| format!("m,h={host} v=2 1"))).join("\n")]);
    let after = nightly(&early, &node, "-db other");
    execute(&node, "DROP LOSS ALL");
    // The first snapshot after the loss is removed after the next backup, or before it.
    early.snapshot(&node, "-db d");
    early.run(&format!("backup prune -snapshot {after}")).succeeds();
    late.run(&format!("backup prune -snapshot {}", nightly(&late, &node, "-db d"))).succeeds();

    for (repository, before, cause) in
        [(&early, &before[0], "lost shard"), (&late, &before[1], "does not list")]
    {
        let [_, newest] = [(); 2].map(|()| nightly(repository, &node, "-db d"));
        assert_eq!(repository.ids(), [before.clone(), newest]);
        assert!(repository.list().iter().map(|it| it["before_loss"].is_string()).eq([true, false]));
        repository.run("backup list").succeeds().prints("before a loss");
        repository.run("backup prune -keep-last 1").succeeds().prints(cause).prints("restore -host");
        repository.restore(&node, "-dry-run").succeeds().prints(&format!("follows snapshot {before}"));
        repository.restore(&node, &format!("-snapshot {before} -database d -skip-expired")).succeeds();
        assert_eq!(points(&node, "d").len(), 120);
        repository.run(&format!("backup prune -snapshot {before}")).succeeds().prints("the last copy");
        let newest = nightly(repository, &node, "-db d");
        assert_eq!(repository.ids(), [newest]);
    }
}

#[test]
fn abandoned_shard_comes_back_from_its_last_readable_copy() {
    let (node, repository) = (Node::start_member(""), Repository::new());
    let mut dead = Node::start_member(&node.bind_address);
    execute(&node, "CREATE DATABASE d WITH REPLICATION 1");
    write_series(&node, "d");
    let (first, shared) = (repository.snapshot(&node, "-db d"), repository.files("tsm"));
    write(&node, "d", &[&Vec::from_iter((0..60).map(|host| format!("m,h={host} v=2 1"))).join("\n")]);
    repository.snapshot(&node, "-db d");
    let newer = repository.files("tsm").into_iter().filter(|path| !shared.contains(path));
    newer.for_each(|path| Fault::FlipEarly.apply(&path));
    dead.kill();
    wait_for_answer(&node, &format!("remove {} -force", dead.bind_address), 0, "removed node");
    repository.backup(&node, "-db d").fails_with("CORRUPT");
    repository.run("backup prune -keep-last 1").succeeds().prints(&format!("keep snapshot {first}"));

    repository.restore(&node, "-fill-gaps").fails_with("the server has lost shard").prints(&first);
    assert_eq!(points(&node, "d").iter().filter(|line| line.ends_with(" 0")).count(), 60);
}

#[test]
fn last_snapshot_before_a_rollback_of_the_whole_server_stays() {
    let (mut node, repository) = (node_with(&["m v=1 1"]), Repository::new());
    let (root, image) = (node.data_root().to_owned(), repository.sibling("image"));
    node.stop();
    Run::of(Command::new("cp").arg("-a").args([&root, &image])).succeeds();
    node.restart();
    write(&node, "d", &["m v=2 100"]);
    let before = repository.snapshot(&node, "");
    node.stop();
    fs::remove_dir_all(&root).expect("failed to remove the directories");
    Run::of(Command::new("cp").arg("-a").args([&image, &root])).succeeds();
    node.restart();
    let after = nightly(&repository, &node, "");
    // The only evidence becomes unreadable, and the metadata index catches up.
    for extension in ["snapshot", "copy"] {
        Fault::Truncate.apply(&repository.files(extension)[1]);
    }
    (0..10).for_each(|n| _ = node.client().query("d", &format!("CREATE DATABASE d{n}")));
    repository.backup(&node, "").fails_with("(unreadable snapshot)");
    repository.run(&format!("backup prune -snapshot {after}")).succeeds();
    nightly(&repository, &node, "");
    repository.restore(&node, &format!("-snapshot {before}")).succeeds();
    assert_points(&node, "d", &["m v=1 1", "m v=2 100"]);
}
