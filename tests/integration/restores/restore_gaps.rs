//! Tests restores and exports of a shard that lacks one of its files.

use std::fs;
use std::path::{Path, PathBuf};

use crate::clustering::cluster::three_nodes;
use crate::clustering::cluster_commands::wait_for_answer;
use crate::support::points::{QUIET, assert_points, execute, node_with, write};
use crate::support::repository::{Fault, Repository, Run, find_files, path_str};
use crate::support::{Node, free_port, wait_until};

/// Writes the lines and takes a snapshot. Returns the repository's new file.
fn add_file(node: &Node, repository: &Repository, lines: &[&str]) -> PathBuf {
    let before = repository.files("tsm");
    write(node, "d", lines);
    repository.snapshot(node, "");
    repository.files("tsm").into_iter().find(|path| !before.contains(path)).expect("no new file")
}

/// Flushes the point `m v=3 2` until a shard with `files` files has enough for a compaction, and awaits it.
fn compact_with_more_files(node: &mut Node, files: usize) {
    for _ in files..8 {
        add_file(node, &Repository::new(), &["m v=3 2"]);
    }
    // The server keeps the files of a recent backup until it restarts.
    node.stop();
    node.restart();
    wait_until("the files are merged", || find_files(node.data_root(), "tsm").len() == 1);
}

fn back_up_and_lose_new_files(node: &Node, repository: &Repository) {
    let before = repository.files("tsm");
    repository.snapshot(node, "");
    for path in repository.files("tsm").iter().filter(|path| !before.contains(path)) {
        Fault::Remove.apply(path);
    }
}

fn file_with(directory: &Path, bytes: &[u8]) -> PathBuf {
    let mut files = find_files(directory, "tsm").into_iter();
    files.find(|path| fs::read(path).is_ok_and(|it| it == bytes)).expect("no such file")
}

/// Removes the server's file that `copy` was made from, and takes an incomplete snapshot.
fn back_up_without_file(node: &Node, repository: &Repository, copy: &Path) {
    let original = file_with(node.data_root(), &fs::read(copy).expect("failed to read the file"));
    // Without the copy, a backup cannot replace the server's file.
    let aside = repository.sibling("aside");
    fs::rename(copy, &aside).expect("failed to move the file");
    Fault::Remove.apply(&original);
    repository.backup(node, "").fails_with("is incomplete");
    fs::rename(&aside, copy).expect("failed to move the file");
}

#[test]
fn lost_file_costs_only_its_own_points() {
    let (node, repository) = (node_with(&[]), Repository::new());
    add_file(&node, &repository, &["m v=1 1", "m v=1 2"]);
    let lost = add_file(&node, &repository, &["m v=2 2"]);
    add_file(&node, &repository, &["m v=3 3"]);
    Fault::FlipEarly.apply(&lost);

    let missing =
        "1 rows from 1970-01-01T02:00:00Z to 1970-01-01T02:00:00Z are missing, and values that they";
    repository.restore(&node, "-newdb e").fails_with(path_str(&lost)).prints(missing);
    assert_points(&node, "e", &["m v=1 1", "m v=1 2", "m v=3 3"]);
    // The outdated value must not overwrite the server's.
    repository.restore(&node, "-replace").fails_with("replaces none");
    assert_points(&node, "d", &["m v=1 1", "m v=2 2", "m v=3 3"]);
    let export = Run::of(repository.command("export-influxdb -backup").arg(repository.sibling("out")));
    export.fails_with(missing).prints("d.autogen: 3 values");
}

#[test]
fn fill_gaps_puts_an_older_snapshot_under_the_intact_files() {
    let (mut node, repository) = (node_with(&[]), Repository::new());
    add_file(&node, &repository, &["m v=1 1", "m v=1 2", "m v=1 3"]);
    let old = repository.ids().remove(0);
    // Replacing all points in one file stands for a compaction.
    execute(&node, "DELETE FROM m");
    node.stop();
    node.restart();
    let lost = add_file(&node, &repository, &["m v=1 1", "m v=1 2", "m v=2 4"]);
    add_file(&node, &repository, &["m v=3 2"]);
    Fault::Remove.apply(&lost);

    repository.restore(&node, "-newdb e").fails_with("-fill-gaps adds the shard");
    assert_points(&node, "e", &["m v=3 2"]);
    let filled = format!("snapshot {old} fills the gap");
    repository.restore(&node, "-fill-gaps -newdb f").fails_with(&filled);
    assert_points(&node, "f", &["m v=1 1", "m v=3 2", "m v=1 3"]);
    repository.run("inspect export -fill-gaps -db d").fails_with(&filled).prints("m v=3 ").prints("m v=1 ");
}

#[test]
fn fill_gaps_adds_a_shard_whose_node_was_down_during_the_backup() {
    let ([first, _second, mut third], repository) = (three_nodes(), Repository::new());
    execute(&first, "CREATE DATABASE d WITH REPLICATION 1");
    let lines = String::from_iter((0..50).map(|series| format!("m,s={series} v=1 1\n")));
    assert_eq!(first.client().write("db=d&consistency=all", &lines).status, 204);
    repository.snapshot(&first, "");
    third.kill();
    repository.backup(&first, "-skip-errors").fails_with("1 shards are missing");

    let (target, newest) = (node_with(&[]), repository.ids().remove(1));
    repository
        .restore(&target, &format!("-snapshot {newest} -fill-gaps -newdb e"))
        .fails_with("fills the gap");
    let count = target.client().query("e", "SELECT count(v) FROM m");
    assert!(count.contains(",50]]"), "{count}");
}

#[test]
fn fill_gaps_keeps_a_point_that_was_deleted_in_the_older_snapshot_and_then_restored() {
    let (node, original, repository) = (node_with(&[]), Repository::new(), Repository::new());
    add_file(&node, &original, &["m v=1 1", "m v=1 2"]);
    execute(&node, "DELETE FROM m WHERE time = 1h");
    repository.snapshot(&node, "");
    original.restore(&node, "").succeeds();
    write(&node, "d", &["m v=9 9"]);
    back_up_and_lose_new_files(&node, &repository);

    repository.restore(&node, "-fill-gaps -newdb e").fails_with("fills the gap");
    assert_points(&node, "e", &["m v=1 1", "m v=1 2"]);
}

#[test]
fn fill_gaps_keeps_a_restored_file_over_the_values_that_it_replaced() {
    let (node, repository, other) = (node_with(&[]), Repository::new(), Repository::new());
    add_file(&node, &repository, &["m v=1 1"]);
    other.snapshot(&node, "");
    add_file(&node, &other, &["m v=2 1"]);
    repository.restore(&node, "-replace").succeeds();
    other.snapshot(&node, "");
    let lost = add_file(&node, &other, &["m v=3 3"]);
    repository.snapshot(&node, "");
    Fault::Remove.apply(&repository.path.join(lost.strip_prefix(&other.path).expect("another directory")));

    repository.restore(&node, "-fill-gaps -newdb e").fails_with("fills the gap");
    assert_points(&node, "e", &["m v=1 1"]);
}

#[test]
fn fill_gaps_keeps_a_restored_file_on_top_when_the_files_before_it_are_lost() {
    let (mut node, original, repository) = (node_with(&[]), Repository::new(), Repository::new());
    add_file(&node, &original, &["m v=1 1"]);
    write(&node, "d", &["m v=2 1"]);
    repository.snapshot(&node, "");
    compact_with_more_files(&mut node, 2);
    original.restore(&node, "-replace").succeeds();
    back_up_and_lose_new_files(&node, &repository);

    repository.restore(&node, "-fill-gaps -newdb e").fails_with("fills the gap");
    assert_points(&node, "e", &["m v=1 1"]);
}

#[test]
fn fill_gaps_brings_back_an_overwrite_that_the_server_has_lost() {
    let (node, repository) = (node_with(&[]), Repository::new());
    add_file(&node, &repository, &["m v=1 1", "m v=1 2"]);
    let copy = add_file(&node, &repository, &["m v=2 1"]);
    back_up_without_file(&node, &repository, &copy);

    repository.restore(&node, "-fill-gaps -newdb e").fails_with("fills the gap");
    assert_points(&node, "e", &["m v=2 1", "m v=1 2"]);
}

#[test]
fn fill_gaps_brings_back_a_lost_overwrite_of_a_row_that_has_a_version() {
    let start = |join_address| Node::start_member_at("127.0.0.1", free_port(), join_address, QUIET, |_| {});
    let (node, repository) = (start(""), Repository::new());
    let mut peer = start(&node.bind_address);
    wait_for_answer(&node, "status", 0, "healthy: 2 nodes");
    execute(&node, "CREATE DATABASE d WITH REPLICATION 2");
    write(&node, "d", &["m v=0 0"]);
    // Rows keep their versions while a replica lacks them.
    peer.stop();
    let write_and_back_up = |lines: &str| {
        assert_eq!(node.client().write("db=d&precision=h&consistency=one", lines).status, 204);
        repository.snapshot(&node, "");
    };
    write_and_back_up("m v=1 1\nm v=1 2");
    write_and_back_up("m v=2 1");
    let overwrite = find_files(node.data_root(), "tsm").pop().expect("no file");
    let copy = file_with(&repository.path, &fs::read(overwrite).expect("failed to read the file"));
    back_up_without_file(&node, &repository, &copy);

    let target = node_with(&[]);
    repository.restore(&target, "-fill-gaps -newdb e").fails_with("fills the gap");
    assert_points(&target, "e", &["m v=0 0", "m v=2 1", "m v=1 2"]);
}

#[test]
fn fill_gaps_brings_back_a_lost_overwrite_from_a_replica_with_lower_file_numbers() {
    let start = |join_address| Node::start_member_at("127.0.0.1", free_port(), join_address, QUIET, |_| {});
    let (mut original, repository) = (start(""), Repository::new());
    execute(&original, "CREATE DATABASE d WITH REPLICATION 2");
    add_file(&original, &Repository::new(), &["m v=1 1"]);
    compact_with_more_files(&mut original, 1);
    add_file(&original, &Repository::new(), &["m v=2 1"]);
    let mut copy = start(&original.bind_address);
    let overwrite = fs::read(&find_files(original.data_root(), "tsm")[1]).expect("failed to read the file");
    wait_for_answer(&copy, "status", 0, "healthy: 2 nodes");
    original.stop();
    repository.snapshot(&copy, "");
    original.restart();
    Repository::new().snapshot(&original, "");
    copy.stop();
    back_up_without_file(&original, &repository, &file_with(&repository.path, &overwrite));

    let target = node_with(&[]);
    repository.restore(&target, "-fill-gaps -newdb e").fails_with("fills the gap");
    assert_points(&target, "e", &["m v=2 1", "m v=3 2"]);
}

#[test]
fn fill_gaps_brings_back_a_lost_overwrite_of_a_file_that_was_restored_under_it() {
    let (mut node, repository) = (node_with(&[]), Repository::new());
    let (original, other) = (Repository::new(), Repository::new());
    add_file(&node_with(&[]), &other, &["m v=9 9"]);
    add_file(&node, &original, &["m v=1 1"]);
    add_file(&node, &repository, &["m v=2 1"]);
    compact_with_more_files(&mut node, 2);
    original.restore(&node, "").succeeds();
    other.restore(&node, "").succeeds();
    back_up_and_lose_new_files(&node, &repository);

    repository.restore(&node, "-fill-gaps -newdb e").fails_with("fills the gap");
    assert_points(&node, "e", &["m v=2 1"]);
}

#[test]
fn fill_gaps_brings_back_a_lost_overwrite_after_a_restore_added_other_points() {
    let (node, repository, other) = (node_with(&[]), Repository::new(), Repository::new());
    add_file(&node_with(&[]), &other, &["m v=9 9"]);
    add_file(&node, &repository, &["m v=1 1", "m v=1 2"]);
    let copy = add_file(&node, &repository, &["m v=2 1", "m v=2 2"]);
    other.restore(&node, "").succeeds();
    write(&node, "d", &["m v=3 2"]);
    back_up_without_file(&node, &repository, &copy);

    repository.restore(&node, "-fill-gaps -newdb e").fails_with("fills the gap");
    assert_points(&node, "e", &["m v=2 1", "m v=3 2", "m v=9 9"]);
}
