//! Tests imports and portable restores after the source or the target has changed.

use crate::backups::backup::command;
use crate::support::Node;
use crate::support::points::{QUIET, assert_points, execute, node_with, points, write};
use crate::support::repository::{Repository, Run, read_tree};

pub fn portable_backup(node: &Node) -> Repository {
    let backup = Repository::new();
    backup.backup(node, "-portable").succeeds();
    backup
}

pub fn import(backup: &Repository, node: &Node, flags: &str) -> Run {
    backup.run(&format!("import-influxdb -host {} {flags}", node.client().address))
}

#[test]
fn reimport_restores_the_values_that_a_drop_removed() {
    let lines = ["m k=1,v=1 1", "m k=2,v=2 100", "n v=3 300"];
    let node = node_with(&lines);
    let backup = portable_backup(&node);
    for statement in ["DROP FIELD v FROM m", "DROP MEASUREMENT m"] {
        execute(&node, "DROP DATABASE d; CREATE DATABASE d");
        write(&node, "d", &["m v=true 101"]);
        import(&backup, &node, "").fails_with("skipped values");
        execute(&node, statement);
        // A forwarded write creates the fields again.
        write(&node, "d", &["m k=4,v=4 2"]);
        import(&backup, &node, "").fails_with("were not checked");
        import(&backup, &node, "-finish").fails_with("no complete import");
        let text = import(&backup, &node, "-reimport").succeeds().text;
        assert!(!text.contains("skipped values") && !text.contains("changed after"), "{text}");
        assert_points(&node, "d", &[lines[0], lines[1], lines[2], "m k=4,v=4 2"]);
    }
}

#[test]
fn resumed_import_brings_no_deleted_point_back() {
    let node = node_with(&["m k=1 1", "m k=2 2", "m v=3 3"]);
    let mut backup = portable_backup(&node);
    execute(&node, "DROP DATABASE d; CREATE DATABASE d");
    write(&node, "d", &["m v=true 4"]);
    import(&backup, &node, "").fails_with("skipped values");
    execute(&node, "DELETE FROM m WHERE time = 2h");
    import(&backup, &node, "-meta-only").succeeds();
    // Another server's backup has the same shard group id.
    let other = node_with(&["m v=1 1"]);
    execute(&other, "ALTER DATABASE d RENAME TO e");
    let flags = format!("-reimport -work {}", backup.sibling("tidemark-move-in").display());
    import(&portable_backup(&other), &node, &flags).succeeds();
    for name in ["repository", "moved"] {
        std::fs::rename(&backup.path, backup.sibling(name)).expect("failed to move the backup");
        backup.path = backup.sibling(name);
        import(&backup, &node, "").fails_with("skipped values");
        assert_points(&node, "d", &["m k=1 1", "m v=true 4"]);
    }
    execute(&node, "DROP FIELD v FROM m");
    backup.path = backup.sibling("./moved");
    import(&backup, &node, "").fails_with("skipped values");
    assert_points(&node, "d", &["m k=1 1"]);
}

/// An import that skipped a value in the older of its two shard groups. A point of each has been deleted.
struct UnfinishedImport {
    source: Node,
    backup: Repository,
    target: Node,
}

impl UnfinishedImport {
    const LINES: [&str; 5] = ["m k=1 1", "m k=2 2", "m v=3 3", "m k=1 1001", "m k=2 1002"];

    fn new() -> Self {
        let source = node_with(&Self::LINES);
        let (backup, target) = (portable_backup(&source), node_with(&["m v=true 4"]));
        import(&backup, &target, "").fails_with("skipped values");
        execute(&target, "DELETE FROM m WHERE time = 2h; DELETE FROM m WHERE time = 1002h");
        Self { source, backup, target }
    }

    /// Runs every step of another migration in the same work directory.
    fn migrate(&self, backup: &Repository, node: &Node) {
        let work = self.backup.sibling("tidemark-move-in");
        for step in ["-meta-only", "", "-finish"] {
            import(backup, node, &format!("-work {} {step}", work.display())).succeeds();
        }
    }

    #[track_caller]
    fn assert_resume_keeps_deletes(&self) {
        import(&self.backup, &self.target, "").fails_with("skipped values");
        assert_points(&self.target, "d", &["m k=1 1", "m v=true 4", "m k=1 1001"]);
    }
}

#[test]
fn import_into_another_server_keeps_the_progress() {
    let (unfinished, other) = (UnfinishedImport::new(), node_with(&["m k=1 1"]));
    unfinished.migrate(&unfinished.backup, &other);
    assert_eq!(execute(&other, "SELECT * FROM m"), execute(&unfinished.source, "SELECT * FROM m"));
    unfinished.assert_resume_keeps_deletes();
}

#[test]
fn import_of_another_source_keeps_the_progress() {
    let unfinished = UnfinishedImport::new();
    // This server has the same names, shard group ids and time ranges.
    let twin = portable_backup(&node_with(&["m k=1 1", "m k=1 1001"]));
    let newer_group = Repository::new();
    newer_group.backup(&unfinished.source, "-portable -start 1970-02-01T00:00:00Z").succeeds();
    for other in [twin, newer_group] {
        unfinished.migrate(&other, &unfinished.target);
        unfinished.assert_resume_keeps_deletes();
    }
    import(&unfinished.backup, &unfinished.target, "-finish -ignore-missing").succeeds();
}

#[test]
fn import_of_another_server_does_not_complete_an_incomplete_one() {
    let [backup, twin] = ["m v=1 1", "m v=2 2"].map(|line| portable_backup(&node_with(&[line])));
    let node = node_with(&["m v=3 3"]);
    let (archive, aside) = (backup.files("gz").remove(0), backup.sibling("aside"));
    std::fs::rename(&archive, &aside).expect("failed to move the archive");
    import(&backup, &node, "").fails_with("MISSING");
    std::fs::rename(&aside, &archive).expect("failed to move the archive");
    for step in ["", "-finish"] {
        let flags = format!("-work {} {step}", backup.sibling("tidemark-move-in").display());
        import(&twin, &node, &flags).succeeds();
    }
    import(&backup, &node, "-finish").fails_with("no complete import");
}

#[test]
fn changed_source_fails_until_its_values_are_taken_or_declined() {
    let (source, target) = (node_with(&["m v=1 1", "m a=1,b=2 2"]), node_with(&["own v=1 1"]));
    let first = portable_backup(&source);
    let run = |backup: &Repository, flags: &str| {
        import(backup, &target, &format!("-work {} {flags}", first.sibling("work").display()))
    };
    run(&first, "").succeeds();
    write(&source, "d", &["m v=3 3"]);
    run(&portable_backup(&source), "").succeeds();
    write(&source, "d", &["m a=2,b=1 2"]);
    let swapped = portable_backup(&source);
    for _ in 0..2 {
        run(&swapped, "").fails_with("add -replace");
    }
    run(&swapped, "-finish").fails_with("no complete import");
    run(&swapped, "-replace").succeeds();
    assert_points(&target, "d", &["m v=1 1", "m a=2,b=1 2", "m v=3 3", "own v=1 1"]);
    run(&first, "").fails_with("add -replace");
    run(&first, "-ignore-missing").succeeds();
    run(&first, "-finish").succeeds();
    run(&first, "-replace").fails_with("conflict: -finish has run");
}

#[test]
fn stopped_target_notices_a_changed_source_and_can_be_verified() {
    let (source, mut target) = (node_with(&["m v=1 1"]), node_with(&["m v=1 1"]));
    target.stop();
    let run = |flags: &[&str]| {
        let backup = portable_backup(&source);
        Run::of(command(&target, &[&["import-influxdb"], flags].concat()).arg(&backup.path))
    };
    run(&[]).succeeds();
    write(&source, "d", &["m v=2 1"]);
    run(&["-verify"]).fails_with("MISSING");
    run(&[]).fails_with("add -replace");
    run(&["-verify", "-replace"]).succeeds();
    run(&["-verify"]).succeeds();
}

#[test]
fn finish_with_verify_needs_every_value_and_creates_only_new_objects() {
    let (source, target) = (node_with(&["m v=1 1"]), Node::start(QUIET));
    execute(&source, "CREATE USER dropped WITH PASSWORD 'p'");
    let first = portable_backup(&source);
    import(&first, &target, "").succeeds();
    execute(&target, "DROP USER dropped");
    write(&target, "d", &["m v=9 9"]);
    write(&source, "d", &["m v=2 1000"]);
    execute(
        &source,
        "CREATE USER late WITH PASSWORD 'p'; CREATE RETENTION POLICY r ON d DURATION 2d REPLICATION 1",
    );
    let last = portable_backup(&source);
    let run = |flags: &str| {
        import(&last, &target, &format!("-work {} {flags}", first.sibling("tidemark-move-in").display()))
    };
    run("-finish").fails_with("no complete import of 1 shard groups");
    run("-finish -verify").fails_with("nothing was changed");
    assert!(!execute(&target, "SHOW USERS").contains("late"));
    write(&target, "d", &["m v=2 1000"]);
    run("-finish -verify").succeeds().prints("left out: user dropped");
    let metadata = execute(&target, "SHOW USERS; SHOW RETENTION POLICIES");
    assert!(metadata.contains(r#"[["late",false]]"#) && metadata.contains(r#"["r","48h0m0s""#), "{metadata}");
}

#[test]
fn dry_run_and_refusal_change_nothing() {
    let (source, mut target) = (node_with(&["m v=1 1"]), Node::start(QUIET));
    execute(&source, "CREATE RETENTION POLICY r ON d DURATION 2d REPLICATION 1");
    let backup = portable_backup(&source);
    let run =
        import(&backup, &target, "-dry-run").succeeds().prints("create: database d").prints("add: d.autogen");
    run.prints("retention of d.r is paused");
    for flags in ["-finish", "-finish -replace", "-meta-only -replace", "-meta-only -verify"] {
        import(&backup, &target, flags).fails_with("-");
    }
    assert!(
        !backup.sibling("tidemark-move-in").exists() && !execute(&target, "SHOW DATABASES").contains("\"d\"")
    );
    target.stop();
    let before = read_tree(target.data_root());
    Run::of(command(&target, &["import-influxdb", "-dry-run"]).arg(&backup.path))
        .succeeds()
        .prints("stopped");
    assert!(read_tree(target.data_root()) == before, "the dry run changed files");
}

#[test]
fn dry_run_checks_the_source_even_if_the_target_cannot_be_opened() {
    let node = node_with(&["m v=1 1"]);
    let backup = portable_backup(&node);
    // Without `-host`, the server must be stopped.
    let run = || Run::of(command(&node, &["import-influxdb", "-dry-run"]).arg(&backup.path));
    run().succeeds().prints("target: not checked").prints("add: d.autogen");
    std::fs::remove_file(backup.files("gz").remove(0)).expect("failed to remove the archive");
    run().fails_with("MISSING");
}

#[test]
fn dry_run_fails_for_a_wrong_login_or_configuration_and_for_a_step_that_needs_the_target() {
    let (backup, mut node) = (portable_backup(&node_with(&["m v=1 1"])), Node::start("auth-enabled = true"));
    execute(&node, "CREATE USER root WITH PASSWORD 'right' WITH ALL PRIVILEGES");
    import(&backup, &node, "-dry-run -username root -password wrong").fails_with("refused access");
    backup.run("import-influxdb -dry-run -config typo.conf").fails_with("typo.conf");
    let run = format!("import-influxdb -dry-run -host {}", node.client().address);
    node.stop();
    backup.run(&run).succeeds().prints("target: not checked");
    backup.run(&format!("{run} -finish -verify")).fails_with("no HTTP response");
}

#[test]
fn corrupt_state_file_is_reported_and_a_torn_one_resumes() {
    let unfinished = UnfinishedImport::new();
    let path = unfinished.backup.sibling("tidemark-move-in/import.state");
    let mut bytes = std::fs::read(&path).expect("failed to read the file");
    bytes.extend([1; 9]);
    for is_intact in [false, true] {
        bytes[60] ^= 1;
        std::fs::write(&path, &bytes).expect("failed to write the file");
        let expected = if is_intact { "2 tasks were already completed" } else { "import.state is corrupt" };
        import(&unfinished.backup, &unfinished.target, "").fails_with(expected);
    }
    unfinished.assert_resume_keeps_deletes();
}

#[test]
fn rename_stops_only_the_imports_that_use_the_name() {
    let (unfinished, other) = (UnfinishedImport::new(), node_with(&["m v=1 1"]));
    execute(&other, "ALTER DATABASE d RENAME TO e");
    unfinished.migrate(&portable_backup(&other), &unfinished.target);
    execute(&unfinished.target, "ALTER DATABASE e RENAME TO f");
    unfinished.assert_resume_keeps_deletes();
    unfinished.migrate(&portable_backup(&node_with(&["m k=1 1"])), &unfinished.target);
    execute(&unfinished.target, "ALTER DATABASE d RENAME TO g");
    import(&unfinished.backup, &unfinished.target, "").fails_with("d was renamed to g");
    execute(&unfinished.target, "DROP DATABASE g; ALTER DATABASE f RENAME TO d");
    import(&unfinished.backup, &unfinished.target, "").fails_with("e was renamed to d");
}

#[test]
fn resumed_import_neither_repeats_nor_counts_earlier_groups() {
    let node = node_with(&["m v=1 1", "m v=2 1000"]);
    let backup = portable_backup(&node);
    execute(&node, "DROP DATABASE d");
    let (archive, aside) = (backup.files("gz").remove(0), backup.sibling("aside"));
    std::fs::rename(&archive, &aside).expect("failed to move the archive");
    import(&backup, &node, "").fails_with("MISSING");
    execute(&node, "DROP MEASUREMENT m");
    std::fs::rename(&aside, &archive).expect("failed to move the archive");
    let run = import(&backup, &node, "").succeeds().prints("keep: d.autogen: 1 shard groups");
    run.prints("shards: 1 imported").prints("were not checked");
    assert_eq!(points(&node, "d").len(), 1);
    import(&backup, &node, "-verify").fails_with("MISSING");
    // The import has succeeded, so the next one starts afresh.
    import(&backup, &node, "").succeeds().prints("points that were deleted since come back");
    assert_points(&node, "d", &["m v=1 1", "m v=2 1000"]);
}

#[test]
fn portable_restore_after_a_rename_needs_an_explicit_target() {
    let node = node_with(&["m v=1 1"]);
    let backup = portable_backup(&node);
    execute(&node, "ALTER DATABASE d RENAME TO e");
    backup.restore(&node, "-dry-run").fails_with("d seems to have been renamed to e");
    execute(&node, "CREATE DATABASE d; ALTER RETENTION POLICY autogen ON e RENAME TO r");
    backup.restore(&node, "").fails_with("d seems to have been renamed to e");
    backup.restore(&node, "-db d -newdb e").fails_with("d.autogen seems to have been renamed to r");
    assert_points(&node, "d", &[]);
    for flags in ["-db d -newdb d", "-db d -newdb d", "-db d -rp autogen -newdb e -newrp r"] {
        backup.restore(&node, flags).succeeds();
    }
    assert_points(&node, "d", &["m v=1 1"]);
}

#[test]
fn import_detects_a_rename_until_it_is_finished() {
    let node = node_with(&["m v=1 1"]);
    let backup = portable_backup(&node);
    for (step, next) in [("-meta-only", ""), ("", "-finish")] {
        import(&backup, &node, step).succeeds();
        execute(&node, "ALTER DATABASE d RENAME TO e");
        import(&backup, &node, next).fails_with("d was renamed to e");
        execute(&node, "ALTER DATABASE e RENAME TO d");
    }
}

#[test]
fn finish_leaves_out_what_was_dropped_after_the_import() {
    let node = node_with(&["m v=1 1"]);
    execute(&node, "CREATE CONTINUOUS QUERY c ON d BEGIN SELECT sum(v) INTO o FROM m GROUP BY time(1h) END");
    let backup = portable_backup(&node);
    execute(&node, "DROP DATABASE d");
    import(&backup, &node, "").succeeds();
    execute(&node, "DROP RETENTION POLICY autogen ON d");
    import(&backup, &node, "-finish").fails_with("MISSING: continuous query c");
    import(&backup, &node, "-finish -ignore-missing").succeeds().prints("left out: continuous query c");
    execute(&node, "DROP DATABASE d");
    import(&backup, &node, "-finish").succeeds().prints("left out: database d");
    // The earlier import is no evidence for a new policy of the same name.
    import(&backup, &node, "-meta-only").succeeds();
    import(&backup, &node, "-finish").fails_with("no complete import");
}

#[test]
fn portable_restore_spares_a_database_that_took_the_name() {
    let node = node_with(&["m v=1 1"]);
    execute(&node, "CREATE DATABASE e");
    write(&node, "e", &["m v=2 2"]);
    let backup = portable_backup(&node);
    execute(&node, "DROP DATABASE d; ALTER DATABASE e RENAME TO d");
    backup.restore(&node, "-db d").fails_with("-database d -newdb NAME");
    backup.restore(&node, "-db d -newdb z").succeeds();
    assert_points(&node, "d", &["m v=2 2"]);
}

#[test]
fn hiding_the_values_of_another_shard_group_is_noted() {
    let node = node_with(&["m v=1 1"]);
    let backup = portable_backup(&node);
    execute(&node, "DROP FIELD v FROM m");
    write(&node, "d", &["m v=true 1000"]);
    backup.restore(&node, "").succeeds().prints("select those with v::TYPE");
    assert!(execute(&node, "SELECT v::boolean FROM m").contains("true"));
}
