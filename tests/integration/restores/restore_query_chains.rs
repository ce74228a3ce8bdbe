//! Tests restores and imports of continuous queries that read the results of other ones.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use serde_json::Value;

use crate::migration::import_schema_changes::{import, portable_backup};
use crate::support::Node;
use crate::support::points::{execute, node_with};
use crate::support::repository::{Repository, read_tree};

const CREATE_POLICY: &str = "CREATE RETENTION POLICY r ON d DURATION INF REPLICATION 1";

/// Starts a node with the policies `d.autogen`, `d.r` and `e.autogen`. Each query is given as
/// `DATABASE NAME TARGET SOURCE`.
fn node_with_queries(queries: &[&str]) -> Node {
    let node = node_with(&["m v=1 1"]);
    execute(&node, &format!("{CREATE_POLICY}; CREATE DATABASE e"));
    queries.iter().for_each(|query| create_query(&node, query));
    node
}

fn create_query(node: &Node, query: &str) {
    let [database, name, into, from] = Vec::from_iter(query.split(' '))[..] else { panic!("{query}") };
    let select = format!("SELECT sum(v) AS v INTO {into} FROM {from} GROUP BY time(1h)");
    execute(node, &format!("CREATE CONTINUOUS QUERY {name} ON {database} BEGIN {select} END"));
}

/// Returns the names of a database's queries, in the order in which they run.
fn query_names(node: &Node, database: &str) -> String {
    let shown: Value = serde_json::from_str(&execute(node, "SHOW CONTINUOUS QUERIES")).expect("invalid JSON");
    let series = shown["results"][0]["series"].as_array().into_iter().flatten();
    let rows = series.filter(|it| it["name"] == database).filter_map(|it| it["values"].as_array()).flatten();
    Vec::from_iter(rows.filter_map(|row| row[0].as_str())).join(" ")
}

/// Returns a backup of `node` in each format.
fn backups(node: &Node) -> [Repository; 2] {
    let repository = Repository::new();
    repository.snapshot(node, "");
    [repository, portable_backup(node)]
}

#[test]
fn partial_restore_skips_the_readers_of_a_skipped_query() {
    let check = |queries: &[&str], flags: &str, database: &str, expected: &str| {
        let node = node_with_queries(queries);
        for backup in backups(&node) {
            execute(&node, "DROP DATABASE d; DROP DATABASE e; DROP DATABASE copy");
            let run = backup.restore(&node, flags).succeeds().prints("skipped continuous query b of");
            assert_eq!(query_names(&node, database), expected, "{queries:?}: {}", run.text);
            let files = read_tree(&backup.sibling("")).into_keys();
            assert_eq!(files.filter(|it| it.to_string_lossy().contains("catch-up")).count(), 0);
        }
    };
    let chain = ["d a x r.m", "d b y x", "d c z y", "d other w m"];
    check(&chain, "-db d -rp autogen", "d", "other");
    check(&chain, "-db d -rp autogen -newdb copy -newrp s", "copy", "other");
    check(&["d a x e.autogen.m,z", "d b y x", "d c z y"], "-db d", "d", "");
    check(&["e a d.autogen.x m", "d b y x", "d other w m"], "-db d", "d", "other");
    check(&["e a d.autogen.x m", "d b y x", "d other w m"], "-db d -newdb copy", "copy", "other");
    check(&["d a autogen.:MEASUREMENT r.x", "d b y /^x/", "d other w m"], "-db d -rp autogen", "d", "other");
}

#[test]
fn skipped_readers_are_restored_after_their_input() {
    let node = node_with_queries(&["d a x e.autogen.m", "d b y x"]);
    for backup in backups(&node) {
        execute(&node, "DROP DATABASE d; DROP DATABASE e");
        backup.restore(&node, "-db d").succeeds().prints("CREATE CONTINUOUS QUERY b ON d");
        backup.restore(&node, "").succeeds();
        assert_eq!(query_names(&node, "d"), "a b");
    }
}

#[test]
fn reader_is_restored_if_the_server_runs_its_input() {
    let node = node_with_queries(&["e a d.autogen.x m", "d b y x"]);
    for backup in backups(&node) {
        execute(&node, "DROP DATABASE d");
        backup.restore(&node, "-db d").succeeds();
        assert_eq!(query_names(&node, "d"), "b");
        // The server's query does not write to the copy.
        backup.restore(&node, "-db d -newdb copy").succeeds();
        assert_eq!(query_names(&node, "copy"), "");
    }
}

#[test]
fn reader_waits_if_the_server_has_redefined_its_input() {
    let node = node_with_queries(&["d a x m", "d b y x"]);
    for backup in backups(&node) {
        for (into, code, expected) in [("elsewhere", 1, "a"), ("x", 0, "a b")] {
            execute(&node, "DROP DATABASE d; CREATE DATABASE d");
            create_query(&node, &format!("d a {into} n"));
            let run = backup.restore(&node, "");
            assert_eq!((run.code, query_names(&node, "d")), (Some(code), expected.into()), "{}", run.text);
        }
    }
}

#[test]
fn restore_notes_a_reader_that_is_older_than_its_input() {
    let node = node_with_queries(&["d a x m", "d b y x"]);
    let backup = portable_backup(&node);
    execute(&node, "DROP CONTINUOUS QUERY a ON d");
    backup.restore(&node, "").succeeds().prints("query a of d, but is older");
}

#[test]
fn finish_reports_the_readers_of_a_query_whose_source_was_dropped() {
    let node = node_with_queries(&["d a x e.autogen.m", "d b y x", "d other w m"]);
    let backup = portable_backup(&node);
    execute(&node, "DROP DATABASE d; DROP DATABASE e");
    import(&backup, &node, "").succeeds();
    execute(&node, "DROP DATABASE e");
    import(&backup, &node, "-finish").fails_with("MISSING: continuous query b of d");
    assert_eq!(query_names(&node, "d"), "other");
    create_query(&node, "d b y x");
    import(&backup, &node, "-finish").succeeds();
}

#[test]
fn query_that_was_broken_in_the_source_holds_back_no_other() {
    let node = node_with_queries(&["d a x e.autogen.m", "d b r.:MEASUREMENT /.*/"]);
    execute(&node, "DROP DATABASE e");
    for backup in backups(&node) {
        for flags in ["", "-db d"] {
            execute(&node, "DROP DATABASE d");
            backup.restore(&node, flags).succeeds();
            assert!(query_names(&node, "d").ends_with('b'), "{flags}");
        }
    }
}

#[test]
fn query_of_a_newer_snapshot_waits_for_a_database_that_the_full_one_lacks() {
    let (node, repository) = (node_with_queries(&[]), Repository::new());
    execute(&node, "DROP DATABASE e");
    repository.snapshot(&node, "");
    execute(&node, "CREATE DATABASE e");
    for (name, into, from) in [("a", "x", "e.autogen.m"), ("b", "y", "x")] {
        let select = format!("SELECT sum(v) AS v INTO {into} FROM {from} GROUP BY time(1s)");
        execute(&node, &format!("CREATE CONTINUOUS QUERY {name} ON d BEGIN {select} END"));
    }
    repository.snapshot(&node, "-db d");
    let missed = SystemTime::now().duration_since(UNIX_EPOCH).expect("the clock is before 1970");
    execute(&node, "DROP DATABASE d; DROP DATABASE e");
    for _ in 0..2 {
        repository.restore(&node, "").fails_with("MISSING: continuous query a of d: it uses e.autogen");
        assert_eq!(query_names(&node, "d"), "");
    }
    execute(&node, "CREATE DATABASE e");
    node.client().write("db=e", &format!("m v=7 {}", missed.as_nanos()));
    // The window of that point must have ended.
    std::thread::sleep(Duration::from_secs(1));
    repository.restore(&node, "").succeeds();
    assert_eq!(query_names(&node, "d"), "a b");
    assert!(execute(&node, "SELECT v FROM d.autogen.y").contains(",7]"));
}

#[test]
fn policy_renamed_after_a_snapshot_does_not_make_its_query_broken() {
    let (node, repository) = (node_with_queries(&["d a x e.autogen.m", "d b y x"]), Repository::new());
    repository.snapshot(&node, "-db d");
    execute(&node, "ALTER RETENTION POLICY autogen ON e RENAME TO s");
    repository.snapshot(&node, "-db e");
    execute(&node, "DROP DATABASE d; DROP DATABASE e");
    repository.restore(&node, "").succeeds().prints("skipped continuous query b of d");
    assert_eq!(query_names(&node, "d"), "");
}

#[test]
fn mixed_snapshots_tell_a_dropped_input_from_a_renamed_one() {
    for (change, flags, code, expected) in [
        ("DROP RETENTION POLICY autogen ON e", "-db e", 0, "a b"),
        ("ALTER DATABASE e RENAME TO f", "-db d", 1, ""),
        ("ALTER RETENTION POLICY autogen ON e RENAME TO s", "-db d", 1, ""),
        ("ALTER RETENTION POLICY autogen ON e RENAME TO s", "-db e", 0, "a b"),
        ("DROP DATABASE e", "-db d", 0, "a b"),
    ] {
        let (node, repository) = (node_with_queries(&["d a x e.autogen.m", "d b y x"]), Repository::new());
        repository.snapshot(&node, "");
        execute(&node, change);
        repository.snapshot(&node, flags);
        execute(&node, "DROP DATABASE d; DROP DATABASE e; DROP DATABASE f");
        let run = repository.restore(&node, "");
        assert_eq!((run.code, query_names(&node, "d")), (Some(code), expected.into()), "{}", run.text);
        assert_eq!(run.text.contains("cannot run until"), change.starts_with("DROP RET"), "{}", run.text);
    }
}

#[test]
fn query_that_only_gets_a_warning_is_restored() {
    let node = node_with_queries(&[]);
    let select = "SELECT rate(mean(v)) INTO x FROM m GROUP BY time(1h)";
    let response = execute(&node, &format!("CREATE CONTINUOUS QUERY a ON d BEGIN {select} END"));
    assert!(response.contains("this query cannot run: expected field argument"), "{response}");
    for backup in backups(&node) {
        execute(&node, "DROP DATABASE d");
        backup.restore(&node, "").succeeds();
        assert_eq!(query_names(&node, "d"), "a");
    }
}

#[test]
fn snapshot_of_one_database_shows_which_of_its_policies_were_dropped() {
    let (node, repository) = (node_with_queries(&["d a x r.m", "d b y x"]), Repository::new());
    execute(&node, "DROP RETENTION POLICY r ON d");
    repository.snapshot(&node, "-db d");
    execute(&node, "DROP DATABASE d");
    repository.restore(&node, "").succeeds();
    assert_eq!(query_names(&node, "d"), "b");
}

#[test]
fn finish_keeps_the_points_that_a_missing_query_needs() {
    let node = node_with_queries(&["d a e.autogen.x r.m"]);
    execute(&node, "ALTER RETENTION POLICY r ON d DURATION 100d");
    execute(&node, "CREATE RETENTION POLICY unread ON d DURATION 200d REPLICATION 1");
    create_query(&node, "e b y x");
    let backup = portable_backup(&node);
    execute(&node, "DROP DATABASE d; DROP DATABASE e");
    import(&backup, &node, "").succeeds();
    execute(&node, "DROP RETENTION POLICY autogen ON e");
    let has_policy = |row: &str| execute(&node, "SHOW RETENTION POLICIES ON d").contains(row);
    let run = import(&backup, &node, "-finish").fails_with("d.r keeps an infinite duration, because a cont");
    assert_eq!(run.text.matches("ALTER RETENTION POLICY r").count(), 1, "{}", run.text);
    assert!(has_policy(r#"["r","0s""#) && has_policy(r#"["unread","4800h"#));
    execute(&node, "CREATE RETENTION POLICY autogen ON e DURATION INF REPLICATION 1 DEFAULT");
    import(&backup, &node, "-finish").succeeds();
    assert!(has_policy(r#"["r","2400h"#));
}

#[test]
fn query_of_another_database_does_not_replace_its_namesake() {
    let node = node_with_queries(&["e a d.autogen.x m", "d b y x"]);
    execute(&node, "CREATE DATABASE f");
    create_query(&node, "f a d.autogen.x m");
    for backup in backups(&node) {
        execute(&node, "DROP DATABASE d; DROP DATABASE f");
        backup.restore(&node, "-db d").succeeds().prints("continuous query a of f");
        assert_eq!(query_names(&node, "d"), "");
    }
}

#[test]
fn only_the_readers_of_a_failed_query_wait_for_it() {
    let node = node_with_queries(&["d a autogen.:MEASUREMENT r.x", "d b y x", "d other w m"]);
    let backup = portable_backup(&node);
    execute(&node, "DROP DATABASE d");
    import(&backup, &node, "").succeeds();
    execute(&node, "DROP RETENTION POLICY r ON d");
    import(&backup, &node, "-finish").fails_with("MISSING: continuous query a");
    assert_eq!(query_names(&node, "d"), "other");
    execute(&node, CREATE_POLICY);
    import(&backup, &node, "-finish").succeeds();
    assert_eq!(query_names(&node, "d"), "other a b");
}

#[test]
fn restore_of_one_shard_creates_no_query() {
    let node = node_with_queries(&["d a x m"]);
    for backup in backups(&node) {
        execute(&node, "DROP DATABASE d");
        backup.restore(&node, "-shard 1").succeeds();
        assert_eq!(query_names(&node, "d"), "");
    }
}
