//! Tests restores and imports of continuous queries that depend on other queries or retention policies.

use super::catch_up::{assert_total, old_backup};
use crate::migration::import_metadata::continuous_query;
use crate::migration::import_schema_changes::{import, portable_backup};
use crate::support::Node;
use crate::support::points::{execute, node_with, write};
use crate::support::repository::Repository;

fn hourly(field: &str, into: &str, from: &str) -> String {
    format!("SELECT {field} AS v INTO {into} FROM {from} GROUP BY time(1h)")
}

fn has_query(node: &Node, name: &str) -> bool {
    execute(node, "SHOW CONTINUOUS QUERIES").contains(&format!("QUERY {name} ON"))
}

/// Returns a node with the policies `d.autogen`, `d.r` and `e.autogen`, and these queries in `d`.
fn node_with_queries(queries: &[(&str, &str)]) -> Node {
    let node = node_with(&["m v=1 1"]);
    execute(&node, "CREATE RETENTION POLICY r ON d DURATION INF REPLICATION 1; CREATE DATABASE e");
    queries.iter().for_each(|(name, select)| _ = execute(&node, &continuous_query(name, select).query));
    node
}

#[test]
fn chain_is_computed_whatever_the_order_of_creation() {
    let (last, first) = (hourly("cumulative_sum(sum(v))", "z", "e.autogen.y"), hourly("sum(v)", "x", "live"));
    let (node, backup, hour) = old_backup(&[("last", &last), ("first", &first)]);
    // The server already has the query in the middle, and one that cannot be updated.
    let middle = hourly("sum(v)", "y", "d.autogen.x");
    execute(&node, &format!("CREATE DATABASE e; CREATE CONTINUOUS QUERY middle ON e BEGIN {middle} END"));
    execute(&node, &continuous_query("old", &hourly("cumulative_sum(sum(v))", "w", "x")).query);
    write(&node, "d", &[&format!("z v=100 {}", hour + 1)]);
    let run = backup.restore(&node, "").succeeds().prints("continuous query old of d ignores late points");
    assert!(!run.text.contains("middle"), "{}", run.text);
    assert_total(&node, "e..y", 10);
    // As in its scheduled runs, the sum restarts in each window.
    assert_total(&node, "d..z", 108);
}

#[test]
fn only_the_readers_of_a_failing_query_wait_for_it() {
    let (reader, writer) = (hourly("cumulative_sum(sum(v))", "y", "x"), hourly("sum(v)", "x", "text"));
    let other = hourly("sum(v)", "n", "live");
    let (mut node, backup, hour) = old_backup(&[("reader", &reader), ("writer", &writer), ("other", &other)]);
    write(&node, "d", &[&format!("text v=\"text\" {hour}")]);
    backup
        .restore(&node, "")
        .fails_with("query writer of d: ")
        .prints("query reader of d: it reads the results");
    assert_total(&node, "d..n", 10);
    node.kill();
    node.restart();
    execute(&node, "DROP MEASUREMENT text");
    write(&node, "d", &[&format!("text v=7 {hour}")]);
    backup.restore(&node, "").succeeds();
    assert_total(&node, "d..y", 7);
}

#[test]
fn selection_leaves_out_the_queries_that_use_other_parts() {
    let node = node_with_queries(&[("a", &hourly("sum(v)", "x", "r.m")), ("b", &hourly("sum(v)", "y", "m"))]);
    let repository = Repository::new();
    repository.snapshot(&node, "");
    for backup in [repository, portable_backup(&node)] {
        for (flags, expected) in [("-db d -rp autogen", [false, true]), ("-shard 1", [false, false])] {
            execute(&node, "DROP DATABASE d");
            let run = backup.restore(&node, flags).succeeds();
            assert_eq!(["a", "b"].map(|name| has_query(&node, name)), expected, "{}", run.text);
        }
    }
}

#[test]
fn query_that_could_not_run_in_the_source_is_restored_and_holds_back_no_other() {
    let (absent, invalid) = (hourly("sum(v)", "x", "e.autogen.m"), hourly("rate(mean(v))", "x", "m"));
    let node = node_with_queries(&[("a", &absent), ("b", &invalid), ("c", &hourly("sum(v)", "r.y", "/.*/"))]);
    execute(&node, "DROP DATABASE e");
    let backup = portable_backup(&node);
    execute(&node, "DROP DATABASE d");
    backup.restore(&node, "").succeeds().prints("cannot run until e.autogen").prints("this query cannot run");
    assert_eq!(["a", "b", "c"].map(|name| has_query(&node, name)), [true; 3]);
}

#[test]
fn finish_keeps_the_points_that_pending_windows_need() {
    let source = node_with_queries(&[("a", &hourly("sum(v)", "autogen.x", "r.m"))]);
    execute(&source, "ALTER RETENTION POLICY r ON d DURATION 100d");
    execute(&source, "CREATE RETENTION POLICY unread ON d DURATION 200d REPLICATION 1");
    let (backup, mut node) =
        (portable_backup(&source), Node::start("[continuous_queries]\nenabled = false\n"));
    let has_policy = |node: &Node, row: &str| execute(node, "SHOW RETENTION POLICIES ON d").contains(row);
    import(&backup, &node, "").succeeds();
    let run = import(&backup, &node, "-finish").succeeds().prints("retention of d.r stays paused");
    assert!(!run.text.contains("migration finished"), "{}", run.text);
    assert!(has_policy(&node, r#"["r","0s""#) && has_policy(&node, r#"["unread","4800h"#));
    node.stop();
    node.configuration.clear();
    node.restart();
    import(&backup, &node, "-finish").succeeds();
    assert!(has_policy(&node, r#"["r","2400h"#));
}

#[test]
fn finish_keeps_the_points_that_a_missing_query_needs() {
    let node = node_with_queries(&[("a", &hourly("sum(v)", "e.autogen.x", "r.m"))]);
    execute(&node, "ALTER RETENTION POLICY r ON d DURATION 100d");
    let backup = portable_backup(&node);
    execute(&node, "DROP DATABASE d; DROP DATABASE e");
    import(&backup, &node, "").succeeds();
    execute(&node, "DROP RETENTION POLICY autogen ON e");
    let has_policy = |row: &str| execute(&node, "SHOW RETENTION POLICIES ON d").contains(row);
    import(&backup, &node, "-finish").fails_with("MISSING: continuous query a of d: create e.autogen");
    assert!(has_policy(r#"["r","0s""#));
    execute(&node, "CREATE RETENTION POLICY autogen ON e DURATION INF REPLICATION 1 DEFAULT");
    import(&backup, &node, "-finish").succeeds();
    assert!(has_policy(r#"["r","2400h"#) && has_query(&node, "a"));
}
