//! Tests imports and portable restores into a server on which objects were renamed or dropped.

use std::path::Path;

use tidemark_engine::model::binary::decode_exact;

use crate::support::Node;
use crate::support::points::{assert_points, execute, node_with, write};
use crate::support::repository::{Repository, Run, path_str, read_tree};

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
        import(&backup, &node, "").fails_with("values were gone");
        let text = import(&backup, &node, "-reimport").succeeds().text;
        assert!(!text.contains("skipped values") && !text.contains("source changed"), "{text}");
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
    import(&portable_backup(&other), &node, &flags).succeeds().prints("was kept");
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
    import(&unfinished.backup, &unfinished.target, "-finish").succeeds();
    assert!(!unfinished.backup.sibling("tidemark-move-in").exists());
}

/// Rewrites the records and skipped values in `work` as release 7031218 wrote them.
fn downgrade_records(work: &Path) {
    type Record = ((u64, Vec<((Vec<u8>, u64), (u64, u64))>), ((Vec<String>, Vec<String>), (u64, bool)));
    for (path, mut bytes) in read_tree(work) {
        let Some(extension @ ("record" | "txt")) = path.extension().and_then(|it| it.to_str()) else {
            continue;
        };
        if extension == "record" {
            let length = (0..bytes.len()).find(|length| decode_exact::<Record>(&bytes[..*length]).is_ok());
            bytes.truncate(length.expect("invalid record"));
        } else {
            let text = String::from_utf8_lossy(&bytes).replace("field type conflict", "of another type");
            bytes = text.replace("on the target", "here").into_bytes();
        }
        let (name, _) = path_str(&path).rsplit_once('-').expect("the name has no server id");
        std::fs::write(format!("{name}.{extension}"), bytes).expect("failed to write the file");
        std::fs::remove_file(&path).expect("failed to remove the file");
    }
}

#[test]
fn groups_that_an_earlier_release_imported_are_checked_but_not_repeated() {
    let mut unfinished = UnfinishedImport::new();
    let work = unfinished.backup.sibling("tidemark-move-in");
    for path in ["repository", "./repository"] {
        downgrade_records(&work);
        unfinished.backup.path = unfinished.backup.sibling(path);
        unfinished.assert_resume_keeps_deletes();
    }
    // With another path, nothing proves that the records are from this source.
    import(&unfinished.backup, &unfinished.target, "-finish").succeeds().prints("was kept");
    let mut unfinished = UnfinishedImport::new();
    let work = unfinished.backup.sibling("tidemark-move-in");
    downgrade_records(&work);
    for path in ["./repository", "repository"] {
        unfinished.backup.path = unfinished.backup.sibling(path);
        unfinished.assert_resume_keeps_deletes();
    }
    import(&unfinished.backup, &unfinished.target, "-finish").succeeds();
    assert!(!work.exists());
    let unfinished = UnfinishedImport::new();
    downgrade_records(&unfinished.backup.sibling("tidemark-move-in"));
    execute(&unfinished.target, "DROP FIELD k FROM m");
    import(&unfinished.backup, &unfinished.target, "").fails_with("values were gone");
    assert_points(&unfinished.target, "d", &["m v=true 4"]);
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
    import(&backup, &node, "-finish").fails_with("the last import of this source");
}

#[test]
fn records_of_an_earlier_release_stay_with_their_source() {
    let unfinished = UnfinishedImport::new();
    let work = unfinished.backup.sibling("tidemark-move-in");
    downgrade_records(&work);
    let twin = portable_backup(&node_with(&["m k=1 1", "m k=1 1001"]));
    let run = |step: &str| import(&twin, &unfinished.target, &format!("-work {} {step}", work.display()));
    run("-finish").succeeds().prints("(databases: d)");
    run("").fails_with("does not match this source");
    run("-reimport").succeeds();
    unfinished.assert_resume_keeps_deletes();
}

#[test]
fn server_with_the_same_values_leaves_the_records_of_an_earlier_release() {
    let unfinished = UnfinishedImport::new();
    let work = unfinished.backup.sibling("tidemark-move-in");
    downgrade_records(&work);
    let twin = portable_backup(&node_with(&UnfinishedImport::LINES));
    let run = |step: &str| import(&twin, &unfinished.target, &format!("-work {} {step}", work.display()));
    run("").fails_with("skipped values");
    run("-finish").succeeds();
    unfinished.assert_resume_keeps_deletes();
}

#[test]
fn record_of_an_earlier_release_outlasts_a_corrupt_copy() {
    let mut unfinished = UnfinishedImport::new();
    let work = unfinished.backup.sibling("tidemark-move-in");
    downgrade_records(&work);
    let originals = read_tree(&work);
    unfinished.backup.path = unfinished.backup.sibling("./repository");
    unfinished.assert_resume_keeps_deletes();
    let mut copies = read_tree(&work);
    copies.retain(|path, _| path_str(path).ends_with(".record") && !originals.contains_key(path));
    copies.keys().for_each(|path| std::fs::write(path, "").expect("failed to empty the record"));
    unfinished.backup.path = unfinished.backup.sibling("repository");
    import(&unfinished.backup, &unfinished.target, "").fails_with("is corrupt");
    copies.keys().for_each(|path| std::fs::remove_file(path).expect("failed to remove the record"));
    unfinished.assert_resume_keeps_deletes();
}

#[test]
fn server_with_other_field_names_leaves_the_records_of_an_earlier_release() {
    let unfinished = UnfinishedImport::new();
    let work = unfinished.backup.sibling("tidemark-move-in");
    downgrade_records(&work);
    let twin = portable_backup(&node_with(&["m j=1 1", "m j=2 2", "m v=3 3", "m j=1 1001", "m j=2 1002"]));
    let run = |step: &str| import(&twin, &unfinished.target, &format!("-work {} {step}", work.display()));
    run("").fails_with("values were gone");
    run("-reimport").fails_with("skipped values");
    execute(&unfinished.target, "DROP FIELD j FROM m");
    unfinished.assert_resume_keeps_deletes();
}

#[test]
fn finish_needs_a_flag_if_a_record_of_an_earlier_release_suggests_a_rename() {
    let (unfinished, other) = (UnfinishedImport::new(), node_with(&["m v=1 1"]));
    execute(&other, "ALTER DATABASE d RENAME TO e");
    let (backup, work) = (portable_backup(&other), unfinished.backup.sibling("tidemark-move-in"));
    import(&backup, &unfinished.target, "").succeeds();
    downgrade_records(&work);
    let finish =
        |flag: &str| import(&backup, &unfinished.target, &format!("-finish -work {} {flag}", work.display()));
    finish("").fails_with("so add -ignore-missing");
    finish("-ignore-missing").succeeds().prints("suggests that e.autogen");
}

#[test]
fn copied_records_stop_neither_another_source_nor_a_reimport() {
    let (mut unfinished, other) = (UnfinishedImport::new(), node_with(&["m v=1 1"]));
    let work = unfinished.backup.sibling("tidemark-move-in");
    downgrade_records(&work);
    unfinished.backup.path = unfinished.backup.sibling("./repository");
    unfinished.assert_resume_keeps_deletes();
    execute(&other, "ALTER DATABASE d RENAME TO e");
    unfinished.migrate(&portable_backup(&other), &unfinished.target);
    execute(&unfinished.target, "DROP DATABASE e; DROP FIELD v FROM m");
    for step in ["-reimport", "-finish"] {
        import(&unfinished.backup, &unfinished.target, step).succeeds();
    }
    assert_points(&unfinished.target, "d", &UnfinishedImport::LINES);
}

#[test]
fn repeating_a_group_of_an_earlier_release_is_noted() {
    for (flag, note) in [("-ignore-missing", "repeat any delete"), ("-reimport", "are not updated")] {
        let UnfinishedImport { source, backup, target } = UnfinishedImport::new();
        let work = backup.sibling("tidemark-move-in");
        downgrade_records(&work);
        write(&source, "d", &["m k=5 1001"]);
        import(&portable_backup(&source), &target, &format!("-work {} {flag}", work.display()))
            .fails_with(note);
    }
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
fn import_of_an_earlier_release_does_not_resume_after_a_rename() {
    let mut unfinished = UnfinishedImport::new();
    let work = unfinished.backup.sibling("tidemark-move-in");
    downgrade_records(&work);
    std::fs::remove_file(work.join("target-names")).expect("failed to remove the file");
    execute(&unfinished.target, "ALTER DATABASE d RENAME TO e");
    for (path, is_certain) in [("repository", true), ("./repository", false)] {
        unfinished.backup.path = unfinished.backup.sibling(path);
        let run = import(&unfinished.backup, &unfinished.target, "").fails_with("renamed to e.autogen");
        assert_eq!(run.text.contains("another -work"), !is_certain, "{}", run.text);
    }
    // One unchanged archive is enough to prove the rename.
    unfinished.backup.path = unfinished.backup.sibling("repository");
    for archive in unfinished.backup.files("gz") {
        let file = std::fs::File::open(archive).expect("failed to open the archive");
        let modified = file.metadata().and_then(|it| it.modified()).expect("failed to read the time");
        file.set_modified(std::time::UNIX_EPOCH).expect("failed to set the time");
        import(&unfinished.backup, &unfinished.target, "").fails_with("was renamed to e.autogen during");
        file.set_modified(modified).expect("failed to set the time");
    }
    let mut records = read_tree(&work);
    records.retain(|path, _| path_str(path).ends_with(".record"));
    records.keys().for_each(|path| std::fs::write(path, "").expect("failed to empty the record"));
    import(&unfinished.backup, &unfinished.target, "").fails_with("renamed to e.autogen");
    records.iter().for_each(|(path, bytes)| std::fs::write(path, bytes).expect("failed to write the record"));
    execute(&unfinished.target, "ALTER DATABASE e RENAME TO d");
    unfinished.assert_resume_keeps_deletes();
}

#[test]
fn resumed_import_reports_deleted_values_until_they_are_accepted() {
    let node = node_with(&["m v=1 1", "m v=2 1000"]);
    let mut backup = portable_backup(&node);
    execute(&node, "DROP DATABASE d");
    let (archive, aside) = (backup.files("gz").remove(0), backup.sibling("aside"));
    std::fs::rename(&archive, &aside).expect("failed to move the archive");
    import(&backup, &node, "").fails_with("MISSING");
    execute(&node, "DROP MEASUREMENT m");
    std::fs::rename(&aside, &archive).expect("failed to move the archive");
    import(&backup, &node, "").fails_with("add -ignore-missing to accept that");
    execute(&node, "DROP MEASUREMENT m");
    backup.path = backup.sibling("./repository");
    import(&backup, &node, "-ignore-missing").succeeds().prints("complete, except for");
    assert_points(&node, "d", &[]);
    write(&node, "d", &["m v=true 1"]);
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
fn rename_is_detected_after_losing_the_target_file_and_using_another_server() {
    let [node, other] = [(); 2].map(|()| node_with(&["m v=1 1"]));
    let backup = portable_backup(&node);
    import(&backup, &node, "").succeeds();
    std::fs::remove_file(backup.sibling("tidemark-move-in/target")).expect("failed to remove the file");
    import(&backup, &other, "").succeeds();
    execute(&node, "ALTER DATABASE d RENAME TO e");
    import(&backup, &node, "").fails_with("d was renamed to e");
}

#[test]
fn finish_needs_each_database_and_policy_that_was_not_dropped() {
    let node = node_with(&["m v=1 1"]);
    let backup = portable_backup(&node);
    execute(&node, "ALTER RETENTION POLICY autogen ON d RENAME TO r");
    // A dropped policy of the same name in another database does not count.
    let other = node_with(&["m v=1 1"]);
    execute(&other, "ALTER DATABASE d RENAME TO c");
    let flags = format!("-work {}", backup.sibling("tidemark-move-in").display());
    import(&portable_backup(&other), &node, &flags).succeeds();
    execute(&node, "DROP DATABASE c");
    import(&backup, &node, "-finish").fails_with("lacks retention policy d.autogen");
    import(&backup, &node, "-finish -ignore-missing").succeeds();
    execute(&node, "ALTER DATABASE d RENAME TO e");
    for flags in ["-finish", "-finish -ignore-missing"] {
        import(&backup, &node, flags).fails_with("lacks database d");
    }
    for statement in ["DROP RETENTION POLICY autogen ON d", "DROP DATABASE d"] {
        import(&backup, &node, "").succeeds();
        execute(&node, statement);
        import(&backup, &node, "-finish").succeeds();
    }
}

#[test]
fn finish_reports_a_query_whose_database_or_policy_was_dropped() {
    let node = node_with(&["m v=1 1"]);
    execute(&node, "CREATE CONTINUOUS QUERY c ON d BEGIN SELECT sum(v) INTO o FROM m GROUP BY time(1h) END");
    let backup = portable_backup(&node);
    execute(&node, "DROP DATABASE d");
    for statement in ["DROP RETENTION POLICY autogen ON d", "DROP DATABASE d"] {
        import(&backup, &node, "").succeeds();
        execute(&node, statement);
        import(&backup, &node, "-finish").fails_with("MISSING: continuous query c");
    }
}

#[test]
fn finish_reports_a_renamed_policy_that_stays_paused() {
    let node = node_with(&["m v=1 1"]);
    execute(&node, "CREATE RETENTION POLICY r ON d DURATION 30d REPLICATION 1");
    let backup = portable_backup(&node);
    execute(&node, "DROP DATABASE d");
    import(&backup, &node, "-meta-only").succeeds();
    execute(&node, "ALTER DATABASE d RENAME TO e");
    let work = backup.sibling("tidemark-move-in");
    std::fs::remove_file(work.join("target-names")).expect("failed to remove the file");
    import(&backup, &node, "").succeeds();
    let statement = "ALTER RETENTION POLICY r ON e DURATION 720h0m0s";
    import(&backup, &node, "-finish").succeeds().prints(statement);
    std::fs::write(work.join("paused-durations"), "").expect("failed to empty the file");
    import(&backup, &node, "-finish").succeeds().prints("<the source's duration>");
    execute(&node, statement);
    import(&backup, &node, "-finish").succeeds();
    assert!(!work.exists());
}

#[test]
fn portable_restore_spares_a_database_that_took_the_name() {
    let node = node_with(&["m v=1 1"]);
    execute(&node, "CREATE DATABASE e");
    write(&node, "e", &["m v=2 2"]);
    let backup = portable_backup(&node);
    execute(&node, "DROP DATABASE d; ALTER DATABASE e RENAME TO d");
    backup.restore(&node, "-db d").fails_with("-db d -newdb NAME");
    backup.restore(&node, "-db d -newdb z").succeeds();
    assert_points(&node, "d", &["m v=2 2"]);
}

#[test]
fn hiding_the_values_of_another_shard_group_is_noted() {
    let node = node_with(&["m v=1 1"]);
    let backup = portable_backup(&node);
    execute(&node, "DROP FIELD v FROM m");
    write(&node, "d", &["m v=true 1000"]);
    backup.restore(&node, "").succeeds().prints("read field v of m as float");
    assert!(execute(&node, "SELECT v::boolean FROM m").contains("true"));
}
