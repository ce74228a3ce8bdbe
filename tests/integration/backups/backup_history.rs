//! Tests that a backup only adds to its repository, and repairs what it finds corrupt.

use std::fs;
use std::sync::{Mutex, mpsc};
use std::time::Duration;

use crate::oracle::Random;
use crate::support::points::{QUIET, assert_points, execute, node_with, points, write};
use crate::support::repository::{Fault, Repository, Run, find_files, path_str};
use crate::support::{Node, free_port, proxy, wait_until};

/// One point in each of two shard groups.
const POINTS: &[&str] = &["m v=1 1", "m v=2 100"];

#[test]
fn backup_after_a_drop_or_with_another_scope_removes_nothing() {
    let (node, repository) = (node_with(POINTS), Repository::new());
    execute(&node, "CREATE DATABASE e; CREATE RETENTION POLICY r ON d DURATION INF REPLICATION 1");
    let mut ids = vec![repository.snapshot(&node, "")];
    for (statement, flags) in [
        ("SHOW DATABASES", "-db e"),
        ("SHOW DATABASES", "-rp r"),
        ("SHOW DATABASES", "-start 2030-01-01T00:00:00Z"),
        ("DROP DATABASE d", ""),
    ] {
        execute(&node, statement);
        let before = repository.tree();
        ids.push(repository.snapshot(&node, flags));
        repository.assert_has(&before);
    }
    assert_eq!(repository.ids(), ids);
    let snapshots = repository.list();
    assert_eq!([&snapshots[1]["database"], &snapshots[2]["retention_policy"]], ["e", "r"]);
    assert_eq!(snapshots[3]["start"], "2030-01-01T00:00:00Z");
    assert!(snapshots[0]["database"].is_null() && snapshots[0]["complete"] == true, "{snapshots:?}");
    repository.run("backup verify").succeeds().prints("5 of 5 snapshots ok");
    repository.restore(&node, &format!("-snapshot {}", ids[0])).succeeds();
    assert_points(&node, "d", POINTS);
}

#[test]
fn backup_of_another_server_keeps_shards_with_the_same_ids() {
    let (node, other, repository) = (node_with(&["m v=1 1"]), node_with(&["m v=2 1"]), Repository::new());
    let (first, before) = (repository.snapshot(&node, ""), repository.tree());
    let second = repository.snapshot(&other, "");
    repository.assert_has(&before);
    repository.run("backup prune -keep-last 1").succeeds();
    repository.restore(&node, &format!("-snapshot {first} -newdb first")).succeeds();
    repository.restore(&node, &format!("-snapshot {second} -newdb second")).succeeds();
    assert_points(&node, "first", &["m v=1 1"]);
    assert_points(&node, "second", &["m v=2 1"]);
}

#[test]
fn unchanged_files_are_shared_and_not_downloaded() {
    let (node, repository) = (node_with(POINTS), Repository::new());
    repository.snapshot(&node, "");
    let first = repository.files("tsm");
    repository.backup(&node, "").succeeds().prints("downloaded 0 bytes");
    assert_eq!(repository.files("tsm"), first);

    write(&node, "d", &["m v=3 300"]);
    let run = repository.backup(&node, "").succeeds();
    let added = Vec::from_iter(repository.files("tsm").into_iter().filter(|path| !first.contains(path)));
    assert_eq!(added.len(), 1);
    run.prints(&format!("downloaded {} bytes", repository.tree()[&added[0]].len()));
}

#[test]
fn killed_backup_keeps_earlier_snapshots_and_resumes() {
    const CHUNK_BYTES: u64 = 1 << 20;
    let (node, repository) = (node_with(POINTS), Repository::new());
    let (first, before) = (repository.snapshot(&node, ""), repository.tree());
    // Random digits compress to half, so the new file is between one and two chunks long.
    let mut random = Random::new(1);
    let mut digits = || String::from_iter((0..200).map(|_| format!("{:016x}", random.next())));
    let lines = Vec::from_iter((0..900).map(|id| format!("large,id={id} s=\"{}\" 300", digits())));
    write(&node, "d", &[&lines.join("\n")]);

    // At this rate, the backup sleeps for days after its first chunk.
    let slow = repository.spawn(&format!("backup -host {} -rate 1", node.client().address));
    wait_until("the first chunk is downloaded", || {
        repository.files("part").iter().any(|path| fs::metadata(path).is_ok_and(|it| it.len() == CHUNK_BYTES))
    });
    repository.backup(&node, "").fails_with("in use by another process");
    repository.run("backup prune -keep-last 1").fails_with("in use by another process");
    repository.restore(&node, "-newdb during").succeeds();
    assert_points(&node, "during", POINTS);
    execute(&node, "DROP DATABASE during");
    drop(slow);

    repository.assert_has(&before);
    assert_eq!(repository.ids(), [first]);
    repository.run("backup verify").succeeds();
    let resumed = repository.backup(&node, "").succeeds();
    let largest = repository.tree().values().map(Vec::len).max().expect("no files") as u64;
    resumed.prints(&format!("downloaded {} KB", (largest - CHUNK_BYTES) / 1_000));
    assert!(repository.files("part").is_empty());
    repository.restore(&node, "-newdb after").succeeds();
    assert!(points(&node, "after") == points(&node, "d"));
}

#[test]
fn backup_reuses_the_files_of_a_run_that_saved_no_snapshot() {
    let (node, repository) = (node_with(POINTS), Repository::new());
    repository.snapshot(&node, "");
    fs::remove_dir_all(repository.path.join("snapshots")).expect("failed to remove the directory");
    repository.restore(&node, "").fails_with("has no snapshots");
    repository.backup(&node, "").succeeds().prints("downloaded 0 bytes");
    repository.run("backup verify").succeeds();
}

#[test]
fn prune_is_refused_while_a_restore_reads() {
    let (node, repository) = (node_with(POINTS), Repository::new());
    let id = repository.snapshot(&node, "");
    // The proxy holds the restore's first upload until `resume` is dropped.
    let ((arrive, arrived), (resume, resumed)) = (mpsc::channel(), mpsc::channel::<()>());
    let resumed = Mutex::new(resumed);
    let address = proxy::start(node.client().address, move |request| {
        if request.starts_with(b"POST /move/file") {
            let _ = arrive.send(());
            let _ = resumed.lock().expect("the lock is poisoned").recv();
        }
    });
    let mut restore = repository.spawn(&format!("restore -host {address} -newdb e"));
    arrived.recv_timeout(Duration::from_secs(60)).expect("the restore uploaded nothing");
    repository.run(&format!("backup prune -snapshot {id}")).fails_with("in use by another process");
    drop(resume);
    assert!(restore.0.wait().expect("failed to wait for the restore").success());
    assert_points(&node, "e", POINTS);
    repository.run(&format!("backup prune -snapshot {id}")).succeeds();
}

#[test]
fn backup_repairs_files_and_copies_of_snapshots() {
    let (node, repository) = (node_with(POINTS), Repository::new());
    repository.snapshot(&node, "");
    let before = repository.tree();
    for path in ["tsm", "snapshot", "copy"].map(|extension| repository.files(extension).remove(0)) {
        for fault in Fault::ALL {
            fault.apply(&path);
            repository.backup(&node, "").succeeds().prints(&format!("note: {}", path_str(&path)));
            repository.assert_has(&before);
        }
    }
    repository.run("backup verify").succeeds();
}

#[test]
fn backup_fails_for_a_file_that_it_cannot_repair() {
    let (node, repository) = (node_with(POINTS), Repository::new());
    let (damaged, path) = (repository.snapshot(&node, ""), repository.files("tsm").remove(0));
    Fault::FlipEarly.apply(&path);
    execute(&node, "DROP DATABASE d");
    for runs in 1..=2 {
        repository.backup(&node, "").fails_with(&format!("CORRUPT: {}", path_str(&path))).prints(&damaged);
        assert_eq!(repository.ids().len(), 1 + runs, "the new snapshot is saved");
    }
    repository.run(&format!("backup prune -snapshot {damaged}")).succeeds();
    repository.snapshot(&node, "");
}

#[test]
fn backup_keeps_and_reports_a_snapshot_that_it_cannot_read() {
    let (node, repository) = (node_with(POINTS), Repository::new());
    let damaged = repository.snapshot(&node, "");
    for extension in ["snapshot", "copy"] {
        Fault::Truncate.apply(&repository.files(extension)[0]);
    }
    let before = repository.tree();
    repository.backup(&node, "").fails_with(&format!("prune -snapshot {damaged}"));
    repository.assert_has(&before);
    repository.run("backup list").fails_with(&format!("CORRUPT: snapshot {damaged}"));
}

#[test]
fn backup_takes_a_corrupt_shard_from_the_other_replica() {
    let first = Node::start_member_at("127.0.0.1", free_port(), "", QUIET, |_| {});
    let second = Node::start_member(&first.bind_address);
    execute(&first, "CREATE DATABASE d WITH REPLICATION 2");
    wait_until("both replicas accept a write", || {
        first.client().write("db=d&precision=h&consistency=all", POINTS[0]).status == 204
    });
    // A backup flushes only the replica that it reads, and the next one prefers the same replica.
    Repository::new().snapshot(&first, "-db d");
    let files = [&first, &second].map(|node| find_files(node.data_root(), "tsm")).concat();
    assert_eq!(files.len(), 1, "{files:?}");
    Fault::FlipEarly.apply(&files[0]);

    let repository = Repository::new();
    repository.snapshot(&first, "-db d");
    repository.restore(&first, "-newdb e").succeeds();
    assert_points(&first, "e", &POINTS[..1]);
}

#[test]
fn backup_of_a_corrupt_server_file_is_incomplete() {
    let (node, repository) = (node_with(POINTS), Repository::new());
    Repository::new().snapshot(&node, "");
    Fault::FlipEarly.apply(&find_files(node.data_root(), "tsm")[0]);
    for flags in ["", "-skip-errors"] {
        repository.backup(&node, flags).fails_with("MISSING: d.autogen, group 1 ").prints("1 of 2 shards");
    }
    assert!(repository.list().iter().all(|snapshot| snapshot["complete"] == false));
    repository.run("backup verify").fails_with("MISSING: d.autogen, group 1 ");
    repository.restore(&node, "-newdb e").fails_with("MISSING: e.autogen from ");
    assert_points(&node, "e", &POINTS[1..]);
}

#[test]
fn exports_of_an_incomplete_snapshot_fail() {
    let (node, repository) = (node_with(POINTS), Repository::new());
    Repository::new().snapshot(&node, "");
    Fault::FlipEarly.apply(&find_files(node.data_root(), "tsm")[0]);
    repository.backup(&node, "").fails_with("is incomplete");
    Run::of(repository.command("export-influxdb -backup").arg("out"))
        .fails_with("MISSING: d.autogen, group 1 ");
    repository.run("inspect export").fails_with("m v=2 ");
}

#[test]
fn drop_during_a_backup_makes_its_snapshot_incomplete() {
    let (node, repository) = (node_with(&["m v=1 1", "m v=2 1000", "m v=3 2000"]), Repository::new());
    // At this rate, each of the three files takes about a second.
    let mut slow = repository.spawn(&format!("backup -host {} -rate 4k", node.client().address));
    wait_until("the first file is downloaded", || {
        repository.files("part").iter().any(|path| path.starts_with(repository.path.join("files")))
    });
    execute(&node, "DROP DATABASE d");
    assert!(!slow.0.wait().expect("failed to wait for the backup").success());
    repository.run("backup list").succeeds().prints("incomplete");
    repository.restore(&node, "").fails_with("it was dropped during the backup");
}

#[test]
fn shard_that_the_server_has_lost_is_not_backed_up_as_empty() {
    let (mut node, repository) = (node_with(&["m v=1 1"]), Repository::new());
    let first = repository.snapshot(&node, "");
    node.stop();
    fs::remove_dir_all(node.data_root().join("data/data/1/1")).expect("failed to remove the shard");
    node.restart();
    for _ in 0..2 {
        repository.backup(&node, "").fails_with("the server has lost files");
    }
    repository.run("backup prune -keep-last 1").succeeds();
    repository.restore(&node, "").fails_with(&format!("-snapshot {first}"));
    repository.restore(&node, &format!("-snapshot {first}")).succeeds();
    assert_points(&node, "d", &["m v=1 1"]);
    let restored = repository.snapshot(&node, "");
    // A new write must not hide the loss.
    node.stop();
    fs::remove_dir_all(node.data_root().join("data/data/1/1")).expect("failed to remove the shard");
    node.restart();
    write(&node, "d", &["m v=2 2"]);
    repository.backup(&node, "").fails_with("the server has lost files");
    repository.snapshot(&node, "");
    for _ in 0..2 {
        repository.run("backup prune -keep-last 1").succeeds().prints("may have the last copy");
    }
    repository.restore(&node, "-dry-run").succeeds().prints(&format!("add -snapshot {restored}"));
    repository.restore(&node, &format!("-snapshot {restored}")).succeeds();
    assert_points(&node, "d", &["m v=1 1", "m v=2 2"]);
}

#[test]
fn file_that_cannot_be_read_is_not_called_corrupt() {
    let (node, repository) = (node_with(&["m v=1 1"]), Repository::new());
    repository.snapshot(&node, "");
    execute(&node, "DROP DATABASE d");
    // Unlike a mode, a loop of links also stops root.
    let file = repository.files("tsm").remove(0);
    fs::remove_file(&file).expect("failed to remove the file");
    repository.run("backup verify").fails_with(&format!("MISSING: {}", path_str(&file)));
    std::os::unix::fs::symlink(&file, &file).expect("failed to create the link");
    let output = repository.backup(&node, "").fails_with("when it can be read").prints("UNREADABLE: ").text;
    assert!(!output.contains("CORRUPT") && !output.contains("prune"), "{output}");
}
