//! Tests which snapshots, points and metadata a restore selects.

use crate::support::points::{QUIET, assert_points, execute, node_with, write};
use crate::support::repository::{Fault, Repository, read_tree};
use crate::support::{Node, wait_until};

const POINTS: &[&str] = &["m v=1 1", "m v=2 2", "m v=3 3", "m v=100 100", "n v=4 2"];

/// Selects hour 2 alone.
const HOUR_2: &str = "-start 1970-01-01T02:00:00Z -end 1970-01-01T03:00:00Z";

#[test]
fn restore_takes_the_newest_snapshot_that_has_the_data() {
    let (node, repository) = (node_with(&["m v=-1 2", "n v=-1 2"]), Repository::new());
    repository.snapshot(&node, "");
    write(&node, "d", POINTS);
    for (statement, flags) in [
        ("DROP DATABASE d", ""),
        ("DROP DATABASE d", "-db d"),
        ("DROP MEASUREMENT n", "-measurement n"),
        ("DELETE WHERE time >= 2h AND time < 3h", HOUR_2),
    ] {
        let newest_with_data = repository.snapshot(&node, "");
        execute(&node, statement);
        repository.snapshot(&node, "");
        repository.restore(&node, flags).succeeds().prints(&format!(", snapshot {newest_with_data}"));
        assert_points(&node, "d", POINTS);
    }
}

#[test]
fn restore_selects_a_snapshot_by_id_or_time() {
    let (node, repository) = (node_with(&["m v=0 1"]), Repository::new());
    let versions = ["m v=1 1", "m v=2 1", "m v=3 1"];
    let ids = versions.map(|line| {
        write(&node, "d", &[line]);
        repository.snapshot(&node, "")
    });
    let time = repository.list()[1]["time"].as_str().expect("no time").to_owned();
    let flags = [format!("-snapshot {}", &ids[0][..6]), format!("-time {time}"), String::new()];
    for (at, flags) in flags.iter().enumerate() {
        repository.restore(&node, &format!("{flags} -newdb e{at}")).succeeds();
        assert_points(&node, &format!("e{at}"), &[versions[at]]);
    }
    let databases = execute(&node, "SHOW DATABASES");
    for (flags, expected) in [
        ("-time 2001-01-01T00:00:00Z", "no snapshot is as old as"),
        ("-snapshot absent", "has no snapshot"),
        (&flags.join(" "), "give only one"),
        ("-db typo", "has no database \"typo\"; if it was dropped, choose an earlier snapshot"),
        ("-db d -rp typo", "has no retention policy"),
        ("-measurement typo", "has no points"),
        (HOUR_2, "has no points"),
        ("-shard 99", "has no shard"),
    ] {
        repository.restore(&node, &format!("{flags} -newdb f")).fails_with(expected);
    }
    assert_eq!(execute(&node, "SHOW DATABASES"), databases);
}

#[test]
fn restore_selects_exact_points() {
    let (node, repository) = (node_with(POINTS), Repository::new());
    repository.snapshot(&node, "");
    let check = |database: &str, flags: &str, expected: &[&str]| {
        repository.restore(&node, &format!("{flags} -newdb {database}")).succeeds();
        assert_points(&node, database, expected);
    };
    check("one_measurement", "-measurement n", &["n v=4 2"]);
    check("range", HOUR_2, &["m v=2 2", "n v=4 2"]);
    check("both", &format!("-measurement m {HOUR_2}"), &["m v=2 2"]);
    check("late", "-start 1970-01-01T02:00:00.000000001Z", &["m v=3 3", "m v=100 100"]);
    check("one_shard", "-shard 2", &["m v=100 100"]);
    check("online", "-online", POINTS);
    check("one_policy", "-db d -rp autogen -newrp renamed", POINTS);
    assert!(execute(&node, "SHOW RETENTION POLICIES ON one_policy").contains("renamed"));
}

#[test]
fn backup_flags_of_influxdb_select_shard_groups() {
    let node = node_with(&["m v=1 1", "m v=2 100", "m v=3 300"]);
    let check = |database: &str, flags: &str, expected: &[&str]| {
        let repository = Repository::new();
        repository.snapshot(&node, &format!("-database d {flags}"));
        repository.restore(&node, &format!("-newdb {database}")).succeeds();
        assert_points(&node, database, expected);
    };
    check("one_shard", "-retention autogen -shard 2", &["m v=2 100"]);
    check("since", "-since 1970-01-06T00:00:00Z", &["m v=2 100", "m v=3 300"]);
    check("before", "-skip-errors -end 1970-01-05T00:00:00Z", &["m v=1 1"]);

    let repository = Repository::new();
    repository.snapshot(&node, "");
    repository.restore(&node, "-newdb ambiguous").fails_with("-newdb requires -database");
}

#[test]
fn older_snapshots_supply_what_a_scoped_one_lacks() {
    let (node, repository) = (node_with(&["m v=1 1", "m v=2 100", "m v=3 101"]), Repository::new());
    execute(&node, "CREATE DATABASE e; CREATE USER u WITH PASSWORD 'secret'");
    write(&node, "e", &["m v=4 1"]);
    repository.snapshot(&node, "");
    // The newer snapshot covers this shard group, so the deleted point must not come back.
    write(&node, "d", &["m v=20 100"]);
    execute(&node, "DELETE FROM m WHERE time = 101h");
    repository.snapshot(&node, "-db d -start 1970-01-05T00:00:00Z");

    execute(&node, "DROP DATABASE d; DROP DATABASE e; DROP USER u");
    repository.restore(&node, "").succeeds();
    assert_points(&node, "d", &["m v=1 1", "m v=20 100"]);
    assert_points(&node, "e", &["m v=4 1"]);
    assert!(execute(&node, "SHOW USERS").contains(r#"["u",false]"#));
}

#[test]
fn restore_brings_back_policies_queries_and_grants() {
    let node = node_with(&["m v=1 1"]);
    execute(&node, "CREATE RETENTION POLICY r ON d DURATION INF REPLICATION 3 SHARD DURATION 1d DEFAULT");
    execute(&node, "CREATE CONTINUOUS QUERY q ON d BEGIN SELECT mean(v) INTO n FROM m GROUP BY time(1h) END");
    execute(&node, "CREATE USER u WITH PASSWORD 'secret'; GRANT WRITE ON d TO u");
    let metadata = |node: &Node| {
        execute(node, "SHOW RETENTION POLICIES ON d; SHOW CONTINUOUS QUERIES; SHOW GRANTS FOR u")
    };
    let (expected, full, scoped) = (metadata(&node), Repository::new(), Repository::new());
    assert!(expected.contains(r#"["r","0s","24h0m0s",3,true]"#), "{expected}");
    full.snapshot(&node, "");
    scoped.snapshot(&node, "-db d");
    for (repository, flags) in [(&full, ""), (&full, "-db d"), (&scoped, ""), (&scoped, "-db d")] {
        execute(&node, "DROP DATABASE d");
        repository.restore(&node, flags).succeeds();
        assert_eq!(metadata(&node), expected, "{flags}");
    }
    let mut new = Node::start(QUIET);
    new.stop();
    full.restore_stopped(&new, "").succeeds();
    new.restart();
    assert_eq!(metadata(&new), expected);
}

#[test]
fn statements_in_a_refusal_keep_several_policies_and_the_default() {
    let (node, repository) = (node_with(&["m v=1 1"]), Repository::new());
    for name in ["a", "b"] {
        execute(
            &node,
            &format!("CREATE RETENTION POLICY {name} ON d DURATION INF REPLICATION 1 SHARD DURATION 2d"),
        );
        assert_eq!(node.client().write(&format!("db=d&rp={name}"), "m v=1 1").status, 204);
    }
    let policies = execute(&node, "SHOW RETENTION POLICIES");
    execute(&node, "ALTER RETENTION POLICY a ON d DURATION 4w; ALTER RETENTION POLICY b ON d DURATION 4w");
    repository.snapshot(&node, "");
    execute(&node, "DROP DATABASE d");
    let refusal = repository.restore(&node, "").fails_with("d.a, d.b").text;
    execute(&node, refusal.rsplit("first run: ").next().unwrap_or_default());
    repository.restore(&node, "").succeeds();
    assert_eq!(execute(&node, "SHOW RETENTION POLICIES"), policies);
}

#[test]
fn restore_refuses_points_that_retention_would_delete() {
    let recent = format!("m v=2 {}", chrono::Utc::now().timestamp() / 3_600);
    let lines = ["m v=1 1", &recent];
    let (node, repository) = (node_with(&lines), Repository::new());
    // The server deletes the old shard group only at its next retention check, in 30 minutes.
    execute(&node, "ALTER RETENTION POLICY autogen ON d DURATION 4w REPLICATION 2");
    repository.snapshot(&node, "");
    let state = || node.client().query("d", "SHOW DATABASES; SHOW SHARD GROUPS; SHOW RETENTION POLICIES");
    for (setup, way_out) in [
        ("DROP DATABASE d", "CREATE DATABASE"),
        ("DROP RETENTION POLICY autogen ON d", "CREATE RETENTION POLICY"),
        ("DROP MEASUREMENT m; ALTER RETENTION POLICY autogen ON d DURATION 4w", "ALTER RETENTION POLICY"),
    ] {
        execute(&node, setup);
        let before = state();
        repository.restore(&node, "-dry-run").fails_with(way_out);
        let refusal = repository.restore(&node, "").fails_with(way_out).prints("-skip-expired").text;
        assert_eq!(state(), before);
        let statement = refusal.lines().find_map(|line| line.split_once("first run: "));
        execute(&node, statement.expect("no statement").1);
        repository.restore(&node, "").succeeds();
        assert_points(&node, "d", &lines);
        let policies = execute(&node, "SHOW RETENTION POLICIES");
        assert!(policies.contains(r#"["autogen","0s","168h0m0s",2,true]"#), "{policies}");
    }
    repository
        .restore(&node, "-skip-expired -newdb e")
        .succeeds()
        .prints("left out: 1 shard groups of e.autogen from 1969");
    assert_points(&node, "e", &[&recent]);
}

#[test]
fn restore_dry_run_changes_nothing() {
    let (mut node, repository) = (node_with(POINTS), Repository::new());
    repository.snapshot(&node, "");
    execute(&node, "DROP MEASUREMENT m");
    let state = |node: &Node| execute(node, "SHOW DATABASES; SHOW SHARDS; SELECT * FROM /.*/");
    let (before, backup) = (state(&node), repository.tree());
    let cases = ["-dry-run", "-dry-run -newdb e"];
    for flags in cases {
        repository.restore(&node, flags).succeeds().prints("add: 2 shard groups");
        assert_eq!(state(&node), before, "{flags}");
    }
    node.stop();
    let files = read_tree(node.data_root());
    for flags in cases {
        let run = repository.restore_stopped(&node, flags).succeeds().prints("add: 2 shard groups");
        assert_eq!(run.text.contains("create: "), flags.contains("-newdb"), "{}", run.text);
        assert!(read_tree(node.data_root()) == files, "{flags}");
    }
    assert_eq!(repository.tree(), backup);
}

#[test]
fn restore_names_the_snapshot_with_data_that_the_newest_lacks() {
    let (node, repository) = (node_with(&["m v=1 1"]), Repository::new());
    let old = repository.snapshot(&node, "");
    execute(&node, "DROP DATABASE d; CREATE DATABASE d");
    write(&node, "d", &["m v=2 2"]);
    repository.snapshot(&node, "");
    repository
        .restore(&node, "")
        .succeeds()
        .prints("has points of d.autogen")
        .prints(&format!("-snapshot {old}"));
}

#[test]
fn older_snapshot_does_not_supply_what_was_dropped_before_a_limited_one() {
    let (node, repository) = (node_with(&["m v=1 1"]), Repository::new());
    execute(&node, "CREATE DATABASE gone");
    write(&node, "gone", &["m v=1 1"]);
    repository.snapshot(&node, "");
    execute(&node, "DROP DATABASE gone; DROP DATABASE d; CREATE DATABASE d");
    write(&node, "d", &["m v=2 1000"]);
    repository.snapshot(&node, "-since 1970-02-01T00:00:00Z");
    repository.restore(&node, "").succeeds().prints("has points of d.autogen, gone.autogen");
    assert_points(&node, "d", &["m v=2 1000"]);
    assert!(!execute(&node, "SHOW DATABASES").contains("gone"));
}

#[test]
fn whole_restore_keeps_a_continuous_query_whose_policy_was_dropped() {
    let (node, repository) = (node_with(&[]), Repository::new());
    execute(&node, "CREATE CONTINUOUS QUERY q ON d BEGIN SELECT max(v) INTO n FROM m GROUP BY time(1h) END");
    execute(&node, "DROP RETENTION POLICY autogen ON d");
    let queries = execute(&node, "SHOW CONTINUOUS QUERIES");
    repository.snapshot(&node, "");
    execute(&node, "DROP DATABASE d");
    repository.restore(&node, "").succeeds().prints("cannot run until d.autogen exists");
    assert_eq!(execute(&node, "SHOW CONTINUOUS QUERIES"), queries);
}

#[test]
fn restore_neither_recomputes_nor_opens_up_an_existing_database() {
    let (node, repository) = (node_with(&[]), Repository::new());
    execute(&node, "CREATE DATABASE sums; CREATE USER u WITH PASSWORD 'secret'; GRANT READ ON d TO u");
    execute(
        &node,
        "CREATE CONTINUOUS QUERY q ON d RESAMPLE EVERY 1s FOR 3s BEGIN SELECT sum(v) AS v \
         INTO sums.autogen.n FROM m GROUP BY time(1s) END",
    );
    let second = chrono::Utc::now().timestamp();
    let write_now = |database: &str, line: &str| {
        assert_eq!(
            node.client().write(&format!("db={database}&precision=s"), &format!("{line} {second}")).status,
            204
        );
    };
    let sum = || node.client().query("sums", &format!("SELECT v FROM n WHERE time = {second}s"));
    write_now("d", "m v=1");
    wait_until("the query has run", || sum().contains(",1]"));
    repository.snapshot(&node, "");
    execute(&node, "DROP DATABASE d");
    write_now("sums", "n v=101");
    // From then on, the query's regular runs no longer cover that window.
    wait_until("the window is out of range", || chrono::Utc::now().timestamp() > second + 4);
    repository.restore(&node, "-db d").succeeds();
    assert!(sum().contains(",101]"), "{}", sum());
    repository
        .restore(&node, "-db d -newdb sums")
        .succeeds()
        .prints("left out: the privilege of user u on sums");
    assert!(!execute(&node, "SHOW GRANTS FOR u").contains("sums"));
}

#[test]
fn rerun_computes_the_windows_that_a_continuous_query_has_missed() {
    let (node, repository) = (node_with(&[]), Repository::new());
    execute(
        &node,
        "CREATE CONTINUOUS QUERY q ON d BEGIN SELECT sum(v) AS v INTO n FROM m GROUP BY time(1s) END",
    );
    // This one writes to the same measurement throughout.
    execute(
        &node,
        "CREATE CONTINUOUS QUERY r ON d BEGIN SELECT max(v) AS w INTO n FROM m GROUP BY time(1s) END",
    );
    let write_at = |second: i64, value: i64| {
        assert_eq!(node.client().write("db=d&precision=s", &format!("m v={value} {second}")).status, 204);
    };
    let sums = || node.client().query("d", "SELECT v FROM n");
    write_at(chrono::Utc::now().timestamp(), 1);
    wait_until("the query has run", || sums().contains(",1]"));
    repository.snapshot(&node, "");
    // A restore that is killed before it creates the query leaves the same state.
    execute(&node, "DROP CONTINUOUS QUERY q ON d");
    let second = chrono::Utc::now().timestamp() + 1;
    write_at(second, 7);
    wait_until("the window is out of range", || chrono::Utc::now().timestamp() > second + 2);
    let path = repository.files("tsm").remove(0);
    Fault::FlipEarly.apply(&path);
    repository.restore(&node, "").fails_with("q of d: points that it reads are missing");
    Fault::FlipEarly.apply(&path);
    repository.restore(&node, "").succeeds();
    assert!(sums().contains(",7]"), "{}", sums());
}

#[test]
fn portable_restore_completes_the_window_that_was_open_at_the_backup() {
    let (node, backup) = (node_with(&[]), Repository::new());
    let select = "SELECT sum(v) AS v INTO sums.autogen.n FROM m GROUP BY time(8s)";
    execute(&node, "CREATE DATABASE sums");
    execute(&node, &format!("CREATE CONTINUOUS QUERY q ON d RESAMPLE EVERY 1s BEGIN {select} END"));
    let start = (chrono::Utc::now().timestamp() / 8 + 1) * 8;
    let write_at = |second: i64| {
        assert_eq!(node.client().write("db=d&precision=s", &format!("m v=1 {second}")).status, 204);
    };
    let sums = || node.client().query("sums", "SELECT v FROM n");
    write_at(start);
    wait_until("the window has a partial result", || sums().contains(",1]"));
    backup.backup(&node, "-portable").succeeds();
    execute(&node, "DROP DATABASE d; DROP DATABASE sums; CREATE DATABASE d");
    write_at(start + 1);
    wait_until("the window is out of range", || chrono::Utc::now().timestamp() > start + 9);
    backup.restore(&node, "-portable").succeeds();
    assert!(sums().contains(",2]"), "{}", sums());
}

#[test]
fn dropped_shard_is_restored_from_a_snapshot_that_has_it() {
    let (node, repository) = (Node::start(&QUIET.replace("cores = 1", "cores = 2")), Repository::new());
    let lines = Vec::from_iter((10..30).map(|host| format!("m,host={host} v=1 1")));
    let lines = Vec::from_iter(lines.iter().map(String::as_str));
    execute(&node, "CREATE DATABASE d; CREATE USER gone WITH PASSWORD 'secret'");
    write(&node, "d", &lines);
    let first = repository.snapshot(&node, "");
    execute(&node, "DROP SHARD 1; DROP USER gone");
    repository.snapshot(&node, "");
    repository.restore(&node, "").succeeds().prints(&format!("add -snapshot {first}"));
    repository.restore(&node, "-shard 1").succeeds();
    assert_points(&node, "d", &lines);
    repository.restore(&node, &format!("-measurement m -snapshot {first}")).succeeds();
    assert!(!execute(&node, "SHOW USERS").contains("gone"));
}

#[test]
fn newer_snapshot_of_one_database_counts_even_without_points() {
    let (node, repository) = (node_with(&["m v=1 1"]), Repository::new());
    repository.snapshot(&node, "");
    execute(&node, "DROP MEASUREMENT m; CREATE DATABASE z");
    for flags in ["-db d", "-db z"] {
        repository.snapshot(&node, flags);
    }
    execute(&node, "DROP DATABASE z");
    repository.restore(&node, "").succeeds();
    assert_points(&node, "d", &[]);
    assert!(execute(&node, "SHOW DATABASES").contains(r#"["z"]"#));
}

#[test]
fn restore_follows_renames_field_drops_and_write_limits() {
    let (node, repository) = (node_with(&["m f=5,v=1 1"]), Repository::new());
    // The first snapshot flushes the field, so that the second one needs a tombstone.
    repository.snapshot(&node, "");
    execute(&node, "DROP FIELD f FROM m");
    repository.snapshot(&node, "");
    execute(&node, "ALTER DATABASE d RENAME TO e; ALTER RETENTION POLICY autogen ON e RENAME TO r");
    execute(&node, "ALTER RETENTION POLICY r ON e FUTURE LIMIT 1h; CREATE DATABASE d");
    write(&node, "e", &["m v=2 1000"]);
    write(&node, "d", &["m v=3 1000"]);
    let policies = execute(&node, "SHOW RETENTION POLICIES ON e");
    repository.snapshot(&node, "-since 1970-02-01T00:00:00Z");

    execute(&node, "DROP DATABASE d; DROP DATABASE e");
    repository.restore(&node, "").succeeds();
    assert_points(&node, "e", &["m v=1 1", "m v=2 1000"]);
    assert_points(&node, "d", &["m v=3 1000"]);
    assert_eq!(execute(&node, "SHOW RETENTION POLICIES ON e"), policies);
    write(&node, "e", &["m f=true 1"]);
}
