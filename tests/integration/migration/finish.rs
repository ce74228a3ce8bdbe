//! Tests what `import-influxdb -finish` proves by itself, without `-verify`.

use std::fs::File;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tidemark_engine::data::ColumnData;

use super::import_metadata::{assert_shows, continuous_query};
use super::import_schema_changes::{import, portable_backup};
use super::import_sources::{metadata, write_file};
use super::move_in::{WEEK, group, write_tsm};
use crate::support::Node;
use crate::support::points::{QUIET, execute, node_with, write};
use crate::support::repository::Repository;

const HOUR: i64 = 3_600_000_000_000;

#[test]
fn finish_without_its_work_directory_needs_every_value() {
    let (source, target) = (node_with(&["m v=1 1", "m v=2 1000"]), Node::start(QUIET));
    execute(&source, &continuous_query("q", "SELECT sum(v) INTO n FROM m GROUP BY time(1h)").query);
    execute(&source, "CREATE USER dropped WITH PASSWORD 'p'");
    let backup = portable_backup(&source);
    import(&backup, &target, "-meta-only -work lost").succeeds();
    import(&backup, &target, "-finish").fails_with("2 missing");
    import(&backup, &target, "-work lost").succeeds();
    write(&target, "d", &["m v=3 1", "m v=4 2000"]);
    import(&backup, &target, "-finish").fails_with("1 different");
    assert!(!execute(&target, "SHOW CONTINUOUS QUERIES").contains("QUERY q"));
    write(&target, "d", &["m v=1 1"]);
    execute(&target, "DROP USER dropped");
    import(&backup, &target, "-finish")
        .succeeds()
        .prints("has all 2 values")
        .prints("left out: user dropped");
    assert_shows(&target, "SHOW CONTINUOUS QUERIES", "QUERY q");
    for flags in ["-finish", "-finish -verify", "-finish -ignore-missing"] {
        import(&backup, &target, flags).succeeds().prints("left out: user dropped");
    }
    assert!(!execute(&target, "SHOW USERS").contains("dropped"));
}

#[test]
fn finish_compares_only_the_groups_that_were_not_imported() {
    let (source, target) = (node_with(&["m v=1 1", "gone v=1 1"]), Node::start(QUIET));
    let first = portable_backup(&source);
    import(&first, &target, "").succeeds();
    execute(&target, "DROP MEASUREMENT gone");
    write(&source, "d", &["m v=2 1000"]);
    let flags = format!("-finish -work {}", first.sibling("tidemark-move-in").display());
    let last = portable_backup(&source);
    import(&last, &target, &flags).fails_with("1 missing");
    write(&target, "d", &["m v=2 1000"]);
    import(&last, &target, &flags).succeeds();
}

#[test]
fn finish_after_skipped_values_succeeds_only_once_they_are_stored() {
    let (backup, target) = (portable_backup(&node_with(&["m v=1 1"])), node_with(&["m v=true 2"]));
    import(&backup, &target, "").fails_with("skipped values");
    import(&backup, &target, "-finish").fails_with("1 missing");
    execute(&target, "DROP MEASUREMENT m");
    import(&backup, &target, "-finish").fails_with("1 missing");
    write(&target, "d", &["m v=1 1"]);
    import(&backup, &target, "-finish").succeeds();
}

/// Returns an imported directory whose query computes open windows of `hours`, and the hour in which it has a
/// point and stopped, which is `age` hours ago.
fn import_open_windows(hours: i64, age: i64) -> (Repository, Node, i64) {
    let (source, mut metadata, target) = (Repository::new(), metadata(), node_with(&[]));
    let hour = chrono::Utc::now().timestamp() / 3_600 - age;
    // A window starts at that hour.
    let select = format!("SELECT sum(v) AS v INTO n FROM m GROUP BY time({hours}h, {}h)", hour % hours);
    let mut query = continuous_query("q", &select);
    query.query = query.query.replace(" BEGIN", " RESAMPLE EVERY 1s BEGIN");
    metadata.databases[0].continuous_queries.push(query);
    metadata.databases[0].policies[0].groups = vec![group(1, hour * HOUR - WEEK / 2)];
    write_file(&source.path.join("meta/meta.db"), &metadata.to_bytes());
    let path = source.path.join("data/d/autogen/1/000000001-000000001.tsm");
    write_tsm(&path, &[("m#!~#v", vec![hour * HOUR], ColumnData::Float(vec![7.0]))]);
    let stopped = UNIX_EPOCH + Duration::from_secs(hour as u64 * 3_600 + 1_800);
    File::open(path).and_then(|file| file.set_modified(stopped)).expect("failed to set the time");
    import(&source, &target, "").succeeds();
    write(&target, "d", &[&format!("n v=100 {hour}")]);
    (source, target, hour)
}

#[test]
fn finish_recomputes_a_partial_result_only_from_verified_input() {
    let (source, target, hour) = import_open_windows(1, 3);
    execute(&target, "DELETE FROM m");
    import(&source, &target, "-finish").fails_with("1 missing");
    // This result is newer than the files' values, so they are only a recent copy of older files.
    let copy = File::open(source.files("tsm").remove(0));
    copy.and_then(|file| file.set_modified(SystemTime::now())).expect("failed to set the time");
    write(&target, "d", &[&format!("m v=7 {hour}"), &format!("n v=5 {}", hour + 1)]);
    import(&source, &target, "-finish").fails_with("computes open windows");
    assert_shows(&target, "SELECT sum(v) FROM d..n", ",105]]");
    execute(&target, &format!("DELETE FROM n WHERE time > {hour}h"));
    import(&source, &target, "-finish").succeeds();
    assert_shows(&target, "SELECT sum(v) FROM d..n", ",7]]");
}

#[test]
fn finish_leaves_the_result_of_a_window_that_is_still_open_to_the_query() {
    let (source, target, _) = import_open_windows(24, 3);
    // Nothing can be compared.
    write_file(&source.path.join("data/d/autogen/1/000000001-000000001.tsm"), b"corrupt");
    import(&source, &target, "-finish").succeeds();
    target.client().query_until("d", "SELECT sum(v) FROM n", ",7]]");
}

#[test]
fn finish_leaves_out_a_query_whose_input_database_was_dropped() {
    let (source, target) = (node_with(&["m v=1 1"]), Node::start(QUIET));
    execute(&source, "CREATE DATABASE e");
    execute(&source, &continuous_query("q", "SELECT sum(v) INTO n FROM e.autogen.m GROUP BY time(1h)").query);
    let backup = portable_backup(&source);
    import(&backup, &target, "").succeeds();
    execute(&target, "DROP DATABASE e");
    import(&backup, &target, "-finish").succeeds().prints("left out: continuous query q of d");
}
