//! Tests that a backup directory of release 0.1.1 works as a repository with one snapshot.

use std::fs;
use std::os::unix::fs::symlink;

use crate::support::Node;
use crate::support::points::{QUIET, assert_points, execute, node_with};
use crate::support::repository::{RELEASED_ID, Repository, read_tree};
use crate::tools::foreign_files::{assert_unchanged, create_user_file};

/// The points of database `d` in the backup.
pub const RELEASED_POINTS: &[&str] =
    &["m,host=a v=1 1", "m,host=a v=20 2", "m,host=a v=100 100", "m,host=c v=5 5", "n s=\"text\" 4"];

#[test]
fn released_backup_lists_verifies_and_restores() {
    let (mut node, repository) = (Node::start(QUIET), Repository::released());
    let before = repository.tree();
    assert_eq!(repository.ids(), [RELEASED_ID]);
    repository.run("backup verify").succeeds().prints("1 of 1 snapshots ok, 3 files");
    repository.run("inspect verify").succeeds();
    repository.run("inspect export").succeeds().prints("m,host=a v=20 7200000000000\n");
    node.stop();
    repository.restore_stopped(&node, "").succeeds();
    node.restart();
    assert_points(&node, "d", RELEASED_POINTS);
    let metadata = execute(&node, "SHOW GRANTS FOR u; SHOW CONTINUOUS QUERIES");
    assert!(metadata.contains(r#"["d","READ"]"#) && metadata.contains("QUERY q ON d"), "{metadata}");
    assert_eq!(repository.tree(), before);
}

#[test]
fn backup_leaves_a_released_backup_unchanged() {
    let (node, repository) = (node_with(&["m v=7 1"]), Repository::released());
    create_user_file(repository.path.join("backup.log"));
    let before = repository.tree();
    let id = repository.snapshot(&node, "");
    repository.assert_has(&before);
    assert_eq!(repository.ids(), [RELEASED_ID, &id]);
    repository.restore(&node, &format!("-snapshot {RELEASED_ID} -newdb old")).succeeds();
    repository.restore(&node, "-newdb new").succeeds();
    assert_points(&node, "old", RELEASED_POINTS);
    assert_points(&node, "new", &["m v=7 1"]);
}

#[test]
fn backup_keeps_the_shards_of_an_interrupted_released_backup() {
    let (node, repository) = (node_with(&["m v=7 1"]), Repository::released());
    fs::remove_file(repository.path.join("catalogue")).expect("failed to remove the file");
    let before = repository.tree();
    let [_, second] = [(); 2].map(|()| repository.snapshot(&node, ""));
    repository.run("backup prune -keep-last 1").succeeds();
    assert_eq!(repository.ids(), [second]);
    repository.assert_has(&before);
}

#[test]
fn prune_removes_a_released_backup_but_no_foreign_file() {
    let (node, repository) = (node_with(&["m v=7 1"]), Repository::released());
    let released = repository.tree();
    // The last one is a shard that the backup's metadata does not list.
    let user_files = ["backup.log", "data/photos/a.jpg", "data/1/1/notes", "data/9/9/000000001.tsm"]
        .map(|name| create_user_file(repository.path.join(name)));
    let id = repository.snapshot(&node, "");
    // The rules keep the last snapshot of a cluster.
    repository.run("backup prune -keep-last 1").succeeds();
    repository.run(&format!("backup prune -dry-run -snapshot {RELEASED_ID}")).succeeds().prints(" 5 files");
    repository.assert_has(&released);

    repository.run(&format!("backup prune -snapshot {RELEASED_ID}")).succeeds().prints(" 5 files");
    assert_eq!(repository.ids(), [id]);
    assert!(!released.keys().any(|path| path.exists()), "{:?}", repository.tree().keys());
    user_files.iter().for_each(|path| assert_unchanged(path));
    repository.run("backup verify").succeeds();
}

#[test]
fn interrupted_prune_of_a_released_backup_keeps_the_last_usable_files() {
    let (node, repository) = (node_with(&["m v=7 1"]), Repository::released());
    let id = repository.snapshot(&node, "");
    let (metadata, files) = (repository.path.join("catalogue"), repository.path.join("files"));
    fs::rename(&metadata, metadata.with_extension("pruned")).expect("failed to rename the metadata");
    fs::rename(&files, repository.sibling("files")).expect("failed to move the files");
    repository.run("backup prune -keep-last 1").fails_with("nothing was removed");
    repository.run(&format!("backup prune -snapshot {id}")).succeeds().prints(" 0 files");
    repository.run(&format!("backup prune -snapshot {RELEASED_ID}")).succeeds().prints(" 5 files");
}

#[test]
fn linked_data_directory_is_pruned_unless_it_belongs_to_another() {
    let (node, repository, other) = (node_with(&["m v=7 1"]), Repository::released(), Repository::released());
    let (link, disk) = (repository.path.join("data"), repository.sibling("disk"));
    fs::rename(&link, &disk).expect("failed to move the directory");
    let user_file = create_user_file(disk.join("lost+found/1"));
    symlink(&disk, &link).expect("failed to create the link");
    repository.snapshot(&node, "");
    repository.run("backup verify").succeeds().prints("2 of 2 snapshots ok");

    let prune_through = |target: &_| {
        fs::remove_file(&link).and_then(|()| symlink(target, &link)).expect("failed to change the link");
        repository.run(&format!("backup prune -snapshot {RELEASED_ID}"))
    };
    for target in [other.path.join("data"), node.data_root().join("data/data")] {
        let before = read_tree(&target);
        prune_through(&target).fails_with("a server or another backup");
        assert_eq!(read_tree(&target), before);
    }
    prune_through(&disk).succeeds();
    assert_eq!(Vec::from_iter(read_tree(&disk).into_keys()), [user_file]);
}
