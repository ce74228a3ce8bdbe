//! Tests `restore` of backups in InfluxDB's formats.

use std::fs;

use crate::backups::backup::{stdout_of_success, tidemarkd};
use crate::migration::import_metadata::{assert_shows, continuous_query, full_metadata};
use crate::migration::import_sources::{ALL_VALUES, Format, TIME, create_source, metadata, values};
use crate::migration::move_in::WEEK;
use crate::support::Node;
use crate::support::points::{assert_points, execute, node_with, write};
use crate::support::repository::{Fault, Repository, find_files};
use crate::tools::foreign_files::{ONE_CORE, backup, node_with_point, read_tree, stderr_of_failure};

/// Restores the directory `source` into the running node.
fn restore(node: &Node, flags: &str) -> std::process::Output {
    let arguments = format!("restore -host {} {flags} source", node.client().address);
    tidemarkd(node, &Vec::from_iter(arguments.split_whitespace()))
}

#[test]
fn restore_selects_and_renames() {
    let node = Node::start(ONE_CORE);
    let mut metadata = full_metadata();
    let select = "SELECT max(v) INTO d.month.n FROM d.autogen.m GROUP BY time(1d)";
    metadata.databases[0].continuous_queries.push(continuous_query("daily", select));
    for format in [Format::Portable, Format::Legacy] {
        create_source(&node.data_root().join("source"), format, &metadata);
        let check = |flags: &str, database: &str, expected: &str| {
            node.client().query("", &format!("DROP DATABASE {database}"));
            let output = stdout_of_success(&restore(&node, flags));
            assert_eq!(values(&node, database), expected, "{flags}: {output}");
            output
        };
        check("", "d", ALL_VALUES);
        assert_shows(&node, "SHOW RETENTION POLICIES ON d", r#"["month","672h0m0s""#);
        check("-newdb e", "e", ALL_VALUES);
        assert_shows(&node, "SHOW CONTINUOUS QUERIES", "INTO e.month.n FROM e.autogen.m");
        assert_shows(&node, "SHOW GRANTS FOR u", r#"["e","READ"]"#);
        check("-db d -rp autogen -newdb f -newrp raw", "f", ALL_VALUES);
        assert_shows(&node, "SHOW RETENTION POLICIES ON f", r#"[["raw","0s","168h0m0s",1,true]]"#);
        let output = check("-shard 2", "d", &format!("[[{WEEK},40]]"));
        assert!(output.contains("left out: continuous query daily of d"), "{output}");
    }
    for (flags, error) in [
        ("-db x", "nothing in database x"),
        ("-db d -rp x", "nothing in database d, retention policy x"),
        ("-shard 9", "no shard 9"),
        ("-newrp x", "requires -rp"),
    ] {
        assert!(stderr_of_failure(&restore(&node, flags)).contains(error), "{flags}");
    }
}

#[test]
fn legacy_backup_without_archives_needs_ignore_missing() {
    let node = Node::start(ONE_CORE);
    let source = node.data_root().join("source");
    create_source(&source, Format::Legacy, &full_metadata());
    for name in ["d.autogen.00001.00", "d.autogen.00002.00"] {
        fs::remove_file(source.join(name)).expect("failed to remove the archive");
    }
    for flags in ["", "-db d"] {
        let output = restore(&node, flags);
        let is_named = String::from_utf8_lossy(&output.stdout).contains("d.autogen.00001.00 does not exist");
        assert!(output.status.code() == Some(1) && is_named, "{flags}: {output:?}");
        stdout_of_success(&restore(&node, &format!("{flags} -ignore-missing")));
    }
}

#[test]
fn second_restore_does_not_trust_the_first() {
    let node = Node::start(ONE_CORE);
    let source = node.data_root().join("source");
    create_source(&source, Format::Portable, &metadata());
    // An incomplete import leaves its progress in the work directory.
    fs::remove_file(source.join(format!("{TIME}.s2.tar.gz"))).expect("failed to remove the file");
    let address = node.client().address;
    stderr_of_failure(&tidemarkd(&node, &["import-influxdb", "-host", &address, "-work", "work", "source"]));
    for change in ["DELETE FROM m", "DROP MEASUREMENT m", "DROP DATABASE d"] {
        node.client().query("d", change);
        let output = restore(&node, "-work work");
        assert!(String::from_utf8_lossy(&output.stdout).contains("s2.tar.gz"), "{output:?}");
        stderr_of_failure(&output);
        assert_eq!(values(&node, "d"), "[[1,10],[3,31]]", "{change}");
    }
}

#[test]
fn restore_refuses_data_that_would_expire_at_once() {
    let node = Node::start(ONE_CORE);
    let mut metadata = metadata();
    // Only the first shard group has expired.
    let age = chrono::Utc::now().timestamp() * 1_000_000_000 - WEEK;
    metadata.databases[0].policies[0].duration = age - WEEK / 2;
    create_source(&node.data_root().join("source"), Format::Portable, &metadata);
    let error = stderr_of_failure(&restore(&node, ""));
    stdout_of_success(&restore(&node, "-skip-expired -dry-run"));
    assert!(values(&node, "d").contains("database not found"));
    stdout_of_success(&restore(&node, "-skip-expired"));
    assert_eq!(values(&node, "d"), format!("[[{WEEK},40]]"));
    // Each refusal ends with statements that make the restore succeed.
    for (error, preparation) in
        [(stderr_of_failure(&restore(&node, "")), "SHOW USERS"), (error, "DROP DATABASE d")]
    {
        node.client()
            .query("", &format!("{preparation}; {}", error.rsplit("first run: ").next().unwrap_or_default()));
        stdout_of_success(&restore(&node, ""));
        assert_eq!(values(&node, "d"), ALL_VALUES, "{error}");
    }
}

#[test]
fn flags_that_need_a_repository_are_rejected() {
    let node = Node::start(ONE_CORE);
    create_source(&node.data_root().join("source"), Format::Portable, &metadata());
    for flags in ["-measurement m", "-snapshot 0123", "-end 2020-01-01T00:00:00Z"] {
        assert!(stderr_of_failure(&restore(&node, flags)).contains("needs a repository"), "{flags}");
    }
    assert!(values(&node, "d").contains("database not found"));
}

#[test]
fn replace_restores_overwritten_values() {
    let (node, backups) = (node_with(&["m v=1 1"]), Repository::new());
    backups.backup(&node, "-portable").succeeds();
    write(&node, "d", &["m v=2 1", "m v=2 2"]);
    backups.restore(&node, "-replace").succeeds().prints("replace: d.autogen");
    assert_points(&node, "d", &["m v=1 1", "m v=2 2"]);
}

#[test]
fn own_portable_backup_restores_into_a_stopped_server() {
    let mut node = node_with_point();
    let source = node.data_root().join("source");
    stdout_of_success(&backup(&node, &["-portable"], &source));
    // The newest backup no longer has the database.
    node.client().query("", "DROP DATABASE d");
    stdout_of_success(&backup(&node, &["-portable"], &source));
    node.stop();
    let before = read_tree(node.data_root());
    stdout_of_success(&tidemarkd(&node, &["restore", "-db", "d", "-dry-run", "source"]));
    assert!(read_tree(node.data_root()) == before, "the dry run changed files");
    stdout_of_success(&tidemarkd(&node, &["restore", "-db", "d", "source"]));
    node.restart();
    assert_eq!(values(&node, "d"), "[[1,1]]");
}

#[test]
fn portable_backups_of_single_databases_add_up() {
    let (node, backups) = (node_with(&["m v=1 1"]), Repository::new());
    execute(&node, "CREATE DATABASE e");
    write(&node, "e", &["m v=2 1"]);
    for database in ["d", "e"] {
        backups.backup(&node, &format!("-portable -db {database}")).succeeds();
    }
    execute(&node, "DROP DATABASE d; DROP DATABASE e");
    backups.restore(&node, "").succeeds();
    assert_points(&node, "d", &["m v=1 1"]);
    assert_points(&node, "e", &["m v=2 1"]);
}

#[test]
fn older_portable_backup_can_be_selected_and_does_not_block_a_newer_one() {
    let (node, backups) = (node_with(&["m v=1 1"]), Repository::new());
    backups.backup(&node, "-portable").succeeds();
    let manifest = backups.files("manifest").remove(0);
    let name = manifest.file_stem().unwrap_or_default().to_string_lossy();
    let time = chrono::NaiveDateTime::parse_from_str(&name, "%Y%m%dT%H%M%SZ").expect("invalid name");
    execute(&node, "DROP DATABASE d; CREATE DATABASE d");
    write(&node, "d", &["m v=2 2"]);
    backups.backup(&node, "-portable").succeeds();
    backups.restore(&node, "-newdb new").succeeds().prints("restore -time");
    assert_points(&node, "new", &["m v=2 2"]);
    backups.restore(&node, &format!("-newdb old -time {}", time.and_utc().to_rfc3339())).succeeds();
    assert_points(&node, "old", &["m v=1 1"]);

    backups.backup(&node, "-portable -db d").succeeds();
    let mut manifests = backups.files("manifest");
    manifests.sort();
    std::fs::remove_file(&manifests[1]).expect("failed to remove the manifest");
    backups.restore(&node, "-db d -newdb last").succeeds().prints("no manifest lists");
    assert_points(&node, "last", &["m v=2 2"]);
}

#[test]
fn portable_backup_of_one_database_does_not_hide_the_users_of_an_older_one() {
    let (node, backups) = (node_with(&["m v=1 1"]), Repository::new());
    execute(&node, "CREATE USER bob WITH PASSWORD 'secret'; GRANT READ ON d TO bob");
    backups.backup(&node, "-portable").succeeds().prints(" 1 users");
    backups.backup(&node, "-portable -db d").succeeds().prints(" 0 users");
    execute(&node, "DROP USER bob");
    backups.restore(&node, "").succeeds();
    assert_shows(&node, "SHOW GRANTS FOR bob", r#"["d","READ"]"#);

    Fault::Remove.apply(&backups.files("meta")[0]);
    backups.restore(&node, "").fails_with("no users or grants");
    backups.restore(&node, "-db d -newdb e").fails_with("no users or grants");
    assert_points(&node, "e", &["m v=1 1"]);
}

#[test]
fn incomplete_portable_backup_does_not_restore_as_complete() {
    let (mut node, backups) = (node_with(&["m v=1 1"]), Repository::new());
    node.stop();
    let file = find_files(&node.data_root().join("data"), "tsm").remove(0);
    let bytes = fs::read(&file).expect("failed to read the file");
    Fault::FlipEarly.apply(&file);
    node.restart();
    backups.backup(&node, "-portable").fails_with("is incomplete");
    backups.restore(&node, "-newdb e").fails_with("is an incomplete backup");
    backups.restore(&node, "-newdb e -ignore-missing").succeeds().prints("restore complete, except for");

    node.stop();
    fs::write(&file, bytes).expect("failed to write the file");
    node.restart();
    backups.backup(&node, "-portable").succeeds();
    backups.restore(&node, "-db d -newdb f").succeeds();
    assert_points(&node, "f", &["m v=1 1"]);
}

#[test]
fn portable_backups_are_complete_again_after_a_corrupt_shard_is_dropped() {
    let (mut node, backups) = (node_with(&["m v=1 1"]), Repository::new());
    node.stop();
    Fault::FlipEarly.apply(&find_files(&node.data_root().join("data"), "tsm")[0]);
    node.restart();
    backups.backup(&node, "-portable").fails_with("is incomplete");
    execute(&node, "DROP SHARD 1");
    backups.backup(&node, "-portable").succeeds();
    backups.restore(&node, "").succeeds();
}
