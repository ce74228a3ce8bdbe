//! Tests `tidemarkd backup prune`. The calendar rules have unit tests.

use std::fs;
use std::os::unix::fs::symlink;

use crate::support::Node;
use crate::support::points::{assert_points, execute, node_with, write};
use crate::support::repository::{Fault, Repository, path_str};
use crate::tools::foreign_files::{assert_unchanged, create_user_file};

/// Returns two snapshots. They share the file of `d`, and only the first has the file of `emptied`.
fn two_snapshots() -> (Node, Repository, [String; 2]) {
    let (node, repository) = (node_with(&["m v=1 1"]), Repository::new());
    execute(&node, "CREATE DATABASE emptied");
    write(&node, "emptied", &["m v=2 2"]);
    let first = repository.snapshot(&node, "");
    execute(&node, "DROP SHARD 2");
    let second = repository.snapshot(&node, "");
    (node, repository, [first, second])
}

#[test]
fn prune_dry_run_changes_nothing() {
    let (_node, repository, [first, _]) = two_snapshots();
    let before = repository.tree();
    for flags in ["-keep-last 1", &format!("-snapshot {first}")] {
        let run = repository.run(&format!("backup prune -dry-run {flags}")).succeeds();
        run.prints(&format!("would remove snapshot {first}")).prints("would remove 1 snapshots and 1 files");
        assert_eq!(repository.tree(), before);
    }
}

#[test]
fn prune_removes_only_its_own_unneeded_files() {
    let (node, repository, [_, second]) = two_snapshots();
    let [shared, unneeded] = <[_; 2]>::try_from(repository.files("tsm")).expect("expected two files");
    let names =
        ["backup.log", "files/a.part", "files/photos/a.tsm", "snapshots/a.snapshot", "data/1/1/manifest"];
    let mut user_files = Vec::from(names.map(|name| repository.path.join(name)));
    user_files.push(unneeded.with_file_name("000000001.tsm"));
    // Behind the link, this file has a key that the repository could have used.
    user_files.push(repository.sibling("outside/1").join(unneeded.file_name().expect("no file name")));
    let user_files = Vec::from_iter(user_files.into_iter().map(create_user_file));
    symlink(repository.sibling("outside"), repository.path.join("files/999"))
        .expect("failed to create the link");

    let run = repository.run("backup prune -keep-last 1 -delete-unlisted");
    run.succeeds().prints("removed 1 snapshots and 1 files");
    assert_eq!(repository.ids(), [second]);
    assert_eq!([shared.exists(), unneeded.exists()], [true, false]);
    user_files.iter().for_each(|path| assert_unchanged(path));
    repository.restore(&node, "-db d -newdb e").succeeds();
    assert_points(&node, "e", &["m v=1 1"]);
}

#[test]
fn files_of_a_lost_snapshot_are_deleted_only_on_request() {
    let (node, repository, _) = two_snapshots();
    let files = repository.files("tsm");
    fs::remove_dir_all(repository.path.join("snapshots")).expect("failed to remove the snapshots");
    let [_, newest] = [(); 2].map(|()| repository.snapshot(&node, ""));
    repository.run("backup prune -keep-last 1").succeeds().prints("note: kept 1 files");
    assert_eq!(repository.files("tsm"), files);
    repository.run("backup prune -delete-unlisted").succeeds().prints("removed 0 snapshots and 1 files");
    assert_eq!((repository.ids(), repository.files("tsm")), (vec![newest], files[..1].to_vec()));
}

#[test]
fn next_prune_finishes_an_interrupted_one() {
    for is_by_id in [false, true] {
        let (_node, repository, [first, second]) = two_snapshots();
        let (path, files) = (repository.files("snapshot").remove(0), repository.files("tsm"));
        Fault::Remove.apply(&path.with_extension("copy"));
        fs::rename(&path, path.with_extension("pruned")).expect("failed to rename the snapshot");
        let flags = if is_by_id { format!("-snapshot {first}") } else { "-keep-last 1".to_owned() };
        repository.run(&format!("backup prune {flags}")).succeeds().prints("0 snapshots and 1 files");
        assert_eq!((repository.ids(), repository.files("tsm")), (vec![second], files[..1].to_vec()));
        assert!(repository.files("pruned").is_empty());
    }
}

#[test]
fn interrupted_prune_is_not_finished_if_a_kept_snapshot_lacks_a_file() {
    let (_node, repository, [first, _]) = two_snapshots();
    let (path, files) = (repository.files("snapshot").remove(0), repository.files("tsm"));
    Fault::Remove.apply(&path.with_extension("copy"));
    fs::rename(&path, path.with_extension("pruned")).expect("failed to rename the snapshot");
    Fault::Remove.apply(&files[0]);
    for flags in [
        "-keep-last 1".to_owned(),
        format!("-snapshot {first}"),
        format!("-snapshot {first} -delete-unlisted"),
    ] {
        repository.run(&format!("backup prune {flags}")).fails_with("nothing was removed");
        assert_eq!(repository.files("tsm"), files[1..]);
    }
}

#[test]
fn corrupt_record_of_an_interrupted_prune_protects_every_file() {
    let (node, repository, [_, second]) = two_snapshots();
    let (path, files) = (repository.files("snapshot").remove(0), repository.files("tsm"));
    execute(&node, "DROP DATABASE d");
    repository.snapshot(&node, "");
    Fault::Remove.apply(&path.with_extension("copy"));
    Fault::FlipEarly.apply(&path);
    fs::rename(&path, path.with_extension("pruned")).expect("failed to rename the snapshot");
    repository.run(&format!("backup prune -snapshot {second}")).fails_with("no file is deleted");
    assert_eq!(repository.files("tsm"), files);
    // Only the corrupt record lists the second file.
    repository.run("backup prune -keep-last 1").succeeds().prints("note: kept 1 files");
    assert_eq!(repository.files("tsm"), files[1..]);
}

#[test]
fn repository_without_snapshots_is_emptied_only_on_request() {
    let (_node, repository, _) = two_snapshots();
    fs::remove_dir_all(repository.path.join("snapshots")).expect("failed to remove the snapshots");
    repository.run("backup prune -keep-last 1 -delete-unlisted").fails_with("has no snapshots");
    repository.run("backup prune -delete-unlisted").succeeds().prints("0 snapshots and 2 files");
}

#[test]
fn prune_keeps_the_newest_snapshot_of_each_scope() {
    let (node, repository, [_, full]) = two_snapshots();
    let [_, scoped] = [(); 2].map(|()| repository.snapshot(&node, "-db d"));
    repository.run("backup prune -keep-last 1").succeeds();
    assert_eq!(repository.ids(), [full, scoped]);
}

#[test]
fn prune_keeps_the_last_snapshot_before_a_drop() {
    for (statement, rules) in [
        ("DROP DATABASE d", "-keep-daily 7 -keep-weekly 4 -keep-monthly 6"),
        ("DROP DATABASE d; CREATE DATABASE d", "-keep-last 1"),
        ("DROP RETENTION POLICY autogen ON d", "-keep-monthly 1"),
    ] {
        let (node, repository) = (node_with(&["m v=1 1"]), Repository::new());
        let before = repository.snapshot(&node, "");
        execute(&node, statement);
        for _ in 0..3 {
            repository.snapshot(&node, "");
            let run = repository.run(&format!("backup prune {rules}")).succeeds();
            run.prints(&format!("keep snapshot {before}"))
                .prints("the last one before the drop of d.autogen");
        }
        repository.restore(&node, "-database d").succeeds();
        assert_points(&node, "d", &["m v=1 1"]);
    }
}

#[test]
fn restore_names_the_kept_snapshot_if_a_client_has_created_the_database_again() {
    let (node, repository) = (node_with(&["m v=1 1"]), Repository::new());
    let before = repository.snapshot(&node, "");
    execute(&node, "DROP DATABASE d; CREATE DATABASE d");
    write(&node, "d", &["m v=2 2"]);
    repository.snapshot(&node, "");
    repository.run("backup prune -keep-daily 7").succeeds();
    repository.restore(&node, "-database d").succeeds().prints(&format!("-snapshot {before}"));
    repository.restore(&node, &format!("-database d -snapshot {before}")).succeeds();
    assert_points(&node, "d", &["m v=1 1", "m v=2 2"]);
}

#[test]
fn keep_within_keeps_the_snapshot_before_a_delete() {
    let (node, repository) = (node_with(&["m v=1 1"]), Repository::new());
    let before = repository.snapshot(&node, "");
    execute(&node, "DELETE FROM m");
    let after = repository.snapshot(&node, "");
    repository.run("backup prune -keep-within 2d").succeeds().prints("): within");
    assert_eq!(repository.ids(), [before, after]);
}

#[test]
fn prune_refuses_without_a_valid_rule() {
    let (_node, repository, [first, _]) = two_snapshots();
    let before = repository.tree();
    for (flags, expected) in [
        ("", "nothing would be kept"),
        ("-keep-last 0", "nothing would be kept"),
        ("-keep-within 0d", "nothing would be kept"),
        ("-keep-last 1 -keep-within 6m", "expected hours, days or weeks"),
        (&format!("-keep-within 1d -snapshot {first}"), "cannot be used with"),
        ("-keep-last 0 -delete-unlisted", "nothing would be kept"),
        (&format!("-keep-last 1 -snapshot {first}"), "cannot be used with"),
        (&format!("-snapshot {}", &first[..1]), "has no snapshot"),
    ] {
        repository.run(&format!("backup prune {flags}")).fails_with(expected);
        assert_eq!(repository.tree(), before, "{flags}");
    }
}

#[test]
fn prune_deletes_no_file_while_a_snapshot_is_unreadable() {
    let (_node, repository, [first, second]) = two_snapshots();
    for extension in ["snapshot", "copy"] {
        Fault::FlipEarly.apply(&repository.files(extension)[1]);
    }
    let (before, files) = (repository.tree(), repository.files("tsm"));
    repository.run("backup prune -keep-last 1").fails_with(&format!("-snapshot {second}"));
    assert_eq!(repository.tree(), before);
    repository.run(&format!("backup prune -snapshot {first}")).fails_with("no file is deleted");
    repository.run("backup prune -delete-unlisted").fails_with("no file is deleted");
    assert_eq!(repository.files("tsm"), files);
    repository.run(&format!("backup prune -snapshot {second}")).succeeds();
    repository.run(&format!("backup prune -snapshot {first}")).succeeds();
    assert!(repository.files("tsm").is_empty());
}

#[test]
fn prune_refuses_if_a_kept_snapshot_lacks_a_file() {
    let (_node, repository, _) = two_snapshots();
    let shared = repository.files("tsm").remove(0);
    for fault in [Fault::Truncate, Fault::Remove] {
        fault.apply(&shared);
        let before = repository.tree();
        for flags in ["-keep-last 1", "-delete-unlisted"] {
            repository.run(&format!("backup prune {flags}")).fails_with(path_str(&shared));
        }
        assert_eq!(repository.tree(), before);
    }
}

#[test]
fn backup_and_prune_refuse_files_that_another_repository_may_share() {
    let (node, repository, _) = two_snapshots();
    let (files, disk) = (repository.path.join("files"), repository.sibling("disk"));
    fs::rename(&files, &disk).expect("failed to move the directory");
    symlink(&disk, &files).expect("failed to create the link");
    let before = repository.tree();
    repository.backup(&node, "").fails_with("symbolic link");
    repository.run("backup prune -keep-last 1").fails_with("symbolic link");
    assert_eq!(repository.tree(), before);
}

#[test]
fn two_corrupt_records_of_an_interrupted_prune_are_removed_in_turn() {
    let (node, repository, [first, second]) = two_snapshots();
    let paths = repository.files("snapshot");
    repository.snapshot(&node, "");
    for path in paths {
        Fault::Remove.apply(&path.with_extension("copy"));
        Fault::FlipEarly.apply(&path);
        fs::rename(&path, path.with_extension("pruned")).expect("failed to rename the snapshot");
    }
    repository.run(&format!("backup prune -snapshot {first}")).fails_with(&format!("snapshot {second}"));
    repository.run(&format!("backup prune -snapshot {second}")).succeeds();
    assert!(repository.files("pruned").is_empty());
}
