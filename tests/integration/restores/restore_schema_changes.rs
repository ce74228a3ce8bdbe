//! Tests backups and restores across renames and `DROP FIELD`.

use crate::support::points::{assert_points, execute, node_with, write};
use crate::support::repository::{Repository, Run};

#[test]
fn restore_spares_a_database_that_was_renamed_aside() {
    let (node, repository) = (node_with(&["m v=1 1"]), Repository::new());
    repository.snapshot(&node, "");
    write(&node, "d", &["m v=2 1"]);
    execute(&node, "ALTER DATABASE d RENAME TO e");
    for _ in 0..2 {
        repository.restore(&node, "-replace").fails_with("either -newdb d or -newdb e");
        repository.restore(&node, "-replace -db d -newdb d").succeeds();
        assert_points(&node, "d", &["m v=1 1"]);
        assert_points(&node, "e", &["m v=2 1"]);
    }
}

#[test]
fn discarded_database_stays_out_of_the_promoted_one() {
    let (node, repository) = (node_with(&["m v=1 1"]), Repository::new());
    execute(&node, "CREATE DATABASE e");
    write(&node, "e", &["m v=2 1"]);
    repository.snapshot(&node, "");
    execute(&node, "DROP DATABASE d; ALTER DATABASE e RENAME TO d");
    repository.restore(&node, "-replace").fails_with("-database d -newdb NAME");
    assert_points(&node, "d", &["m v=2 1"]);

    execute(&node, "DROP MEASUREMENT m");
    repository.snapshot(&node, "");
    repository.restore(&node, "-db d -measurement m").succeeds();
    assert_points(&node, "d", &["m v=2 1"]);
}

#[test]
fn data_that_is_left_out_across_a_rename_is_noted() {
    let (node, repository) = (node_with(&["m v=1 1"]), Repository::new());
    execute(&node, "CREATE RETENTION POLICY r ON d DURATION INF REPLICATION 1");
    assert_eq!(node.client().write("db=d&rp=r", "m v=2 2").status, 204);
    let old = repository.snapshot(&node, "");
    execute(&node, "DROP RETENTION POLICY r ON d; ALTER DATABASE d RENAME TO e; CREATE DATABASE d");
    repository.backup(&node, "-db d").succeeds().prints("d.autogen was renamed to e.autogen");
    let new = repository.snapshot(&node, "");
    let note = format!("d.autogen in snapshot {old} is named e.autogen in snapshot {new}");
    repository.restore(&node, "-db d").succeeds().prints(&note);
    repository.restore(&node, "-db e").succeeds().prints("points of e.r (select it there as d.r)");
}

#[test]
fn restore_does_not_hide_the_new_type_of_a_dropped_field() {
    // The new value is in the same shard group, or in another one.
    for line in ["m v=true 2", "m v=true 1000"] {
        let (node, repository) = (node_with(&["m k=1,v=1 1"]), Repository::new());
        let old = format!("-snapshot {}", repository.snapshot(&node, ""));
        execute(&node, "DROP FIELD v FROM m");
        repository.snapshot(&node, "");
        write(&node, "d", &[line]);
        repository.restore(&node, &old).fails_with("DROP FIELD v FROM m");
        // The newer snapshot has the floats only under a tombstone.
        repository.restore(&node, "").succeeds();
        assert!(execute(&node, "SELECT v FROM m").contains("true"));
        execute(&node, "DROP FIELD v FROM m");
        repository.restore(&node, &old).succeeds();
        assert_points(&node, "d", &["m k=1,v=1 1"]);
    }
}

#[test]
fn type_conflict_holds_back_only_its_field() {
    for is_stopped in [false, true] {
        let (mut node, repository) = (node_with(&["m k=1,v=1 1", "m v=2 2", "n w=3 1"]), Repository::new());
        repository.snapshot(&node, "");
        execute(&node, "DROP MEASUREMENT m; DROP MEASUREMENT n");
        write(&node, "d", &["m v=true 1000"]);
        if is_stopped {
            node.stop();
            repository.restore_stopped(&node, "").fails_with("MISSING: d.autogen: field v of m");
            node.restart();
        } else {
            for flags in ["-dry-run", ""] {
                repository.restore(&node, flags).fails_with("MISSING: d.autogen: field v of m");
            }
        }
        assert_points(&node, "d", &["m k=1 1", "m v=true 1000", "n w=3 1"]);
    }
}

#[test]
fn export_has_the_new_type_of_a_dropped_field() {
    let (node, repository) = (node_with(&["m k=1,v=1 1"]), Repository::new());
    repository.snapshot(&node, "");
    execute(&node, "DROP FIELD v FROM m");
    write(&node, "d", &["m v=true 2"]);
    repository.snapshot(&node, "");
    let export = Run::of(repository.command("export-influxdb -backup").arg(repository.sibling("out")));
    export.succeeds().prints("d.autogen: 2 values");
}

#[test]
fn measurement_of_a_replaced_database_needs_a_snapshot_and_a_target() {
    let (node, repository) = (node_with(&["m v=1 1"]), Repository::new());
    let old = repository.snapshot(&node, "");
    for statement in ["CREATE DATABASE e", "DROP DATABASE d; ALTER DATABASE e RENAME TO d"] {
        execute(&node, statement);
        repository.snapshot(&node, "");
    }
    repository.restore(&node, "-measurement m").fails_with("-database d -newdb NAME");
    let flags = "-db d -measurement m -newdb z";
    repository.restore(&node, flags).fails_with("with -snapshot");
    repository.restore(&node, &format!("{flags} -snapshot {old}")).succeeds();
    assert_points(&node, "z", &["m v=1 1"]);
}
