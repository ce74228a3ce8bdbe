//! Tests that data directories written by earlier releases still open and return the same query results.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use serde_json::Value;

use crate::clustering::cluster::without_missing_rows_warning;
use crate::support::{Node, free_port, wait_until, wait_within};

pub(super) fn archives_dir() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/released")
}

/// Starts a node on an unpacked copy of an archived data directory.
fn start_from_archive(archive: &Path, into: &Path, configuration: &str) -> Node {
    Node::start_prepared(configuration, unpack(archive, into))
}

/// Unpacks an archive and returns a function that points a server command at it.
pub(super) fn unpack(archive: &Path, into: &Path) -> impl Fn(&mut Command) + Send + Sync + 'static {
    let unpacked =
        Command::new("tar").arg("-xzf").arg(archive).arg("-C").arg(into).status().expect("failed to run tar");
    assert!(unpacked.success(), "{}", archive.display());
    let data = into.to_owned();
    move |command| {
        command
            .env("TIDEMARK_META_DIR", data.join("meta"))
            .env("TIDEMARK_DATA_DIR", &data)
            .env_remove("TIDEMARK_DATA_WAL_DIR");
    }
}

pub(super) fn check(node: &Node, expected_results: &str, when: &str) {
    check_selected(node, expected_results, when, |_| true);
}

/// Runs the recorded queries that `should_run` selects. `expected_results` alternates between a line of the
/// form `database|statement` and a line with its response. `when` prefixes failure messages.
fn check_selected(node: &Node, expected_results: &str, when: &str, should_run: impl Fn(&str) -> bool) {
    let mut lines = expected_results.lines();
    while let (Some(query), Some(expected)) = (lines.next(), lines.next()) {
        if !should_run(query) {
            continue;
        }
        let (database, statement) = query.split_once('|').expect("expected `database|statement`");
        let actual = node.client().query(database, statement);
        // Just after a node dies, the others may warn that its latest writes could be missing.
        assert_eq!(without_missing_rows_warning(&actual), expected, "{when}: {statement}");
    }
}

/// Opens each archive with its original core count and with others, then writes to it and restarts.
#[test]
fn released_data_directories_return_the_same_results() {
    let mut archives = 0;
    for entry in std::fs::read_dir(archives_dir()).expect("failed to list the directory").flatten() {
        let path = entry.path();
        let Some(name) = path.to_str().and_then(|path| path.strip_suffix(".tar.gz")) else { continue };
        let expected_results =
            std::fs::read_to_string(format!("{name}.answers")).expect("failed to read the expected results");
        for cores in [2, 1, 3] {
            let dir = tempfile::tempdir().expect("failed to create a temporary directory");
            // Disable continuous queries, which would resume and add points that the expected results do not
            // have.
            let configuration = format!("[engine]\ncores = {cores}\n[continuous_queries]\nenabled = false\n");
            let mut node = start_from_archive(&path, dir.path(), &configuration);
            check(&node, &expected_results, &format!("{name}, {cores} cores"));
            assert_eq!(node.client().write("db=two&rp=short", "later v=7 1577836800000000000").status, 204);
            node.kill();
            node.restart();
            check(&node, &expected_results, &format!("{name}, {cores} cores, started again"));
            assert!(
                node.client().query("two", "SELECT v FROM short.later").contains("[1577836800000000000,7]")
            );
            node.stop();
        }
        archives += 1;
    }
    assert!(archives >= 6, "found only {archives} archives");
}

#[test]
fn rows_in_a_released_wal_survive_a_new_type_of_a_dropped_field() {
    let dir = tempfile::tempdir().expect("failed to create a temporary directory");
    let configuration = "[engine]\ncores = 2\n[continuous_queries]\nenabled = false\n";
    let mut node =
        start_from_archive(&archives_dir().join("a2fd99d-killed.tar.gz"), dir.path(), configuration);
    let counts = |node: &Node| node.client().query("one", "SELECT count(truth), count(more) FROM \"all\"");
    let before = counts(&node);
    assert!(!node.client().query("one", "DROP FIELD \"float\" FROM \"all\"").contains("error"));
    assert_eq!(node.client().write("db=one", "all float=true 1577836800000000000").status, 204);
    node.kill();
    node.restart();
    assert_eq!(counts(&node), before);
}

/// Grows a single server to three nodes: two nodes join, and then the replication factor is raised.
#[test]
fn released_server_grows_into_a_cluster_and_fails_over() {
    let dir = tempfile::tempdir().expect("failed to create a temporary directory");
    let prepare = unpack(&archives_dir().join("a2fd99d-killed.tar.gz"), dir.path());
    let expected_results = std::fs::read_to_string(archives_dir().join("a2fd99d-killed.answers"))
        .expect("failed to read the expected results");
    let configuration = "[engine]\ncores = 1\n[continuous_queries]\nenabled = false\n";
    let mut first = Node::start_member_at("127.0.0.1", free_port(), "", configuration, prepare);
    let join = || {
        Node::start_member_at(
            "127.0.0.1",
            free_port(),
            &first.bind_address,
            configuration,
            |_: &mut Command| {},
        )
    };
    let others = [join(), join()];
    for node in &others {
        wait_until("the node sees all members as up", || {
            node.client().query("", "SHOW SERVERS").matches("\"up\"").count() == 6
        });
        check(node, &expected_results, "queried through a joined node");
    }

    for (database, policy) in [("one", "autogen"), ("one", "long"), ("two", "main"), ("two", "short")] {
        let alter = format!("ALTER RETENTION POLICY {policy} ON {database} REPLICATION 3");
        assert!(!others[0].client().query("", &alter).contains("error"), "{alter}");
    }
    let has_three_owners = |shard: &Value| {
        let owners = shard[7].as_str().expect("shard owners are not a string");
        owners.split(',').count() == 3 && !owners.contains("copying")
    };
    let is_fully_replicated = || {
        let response = first.client().query("", "SHOW SHARDS");
        let response: Value = serde_json::from_str(&response).expect("response is not JSON");
        let databases = response["results"][0]["series"].as_array().expect("expected a JSON array");
        databases
            .iter()
            .flat_map(|database| database["values"].as_array().expect("expected a JSON array"))
            .all(has_three_owners)
    };
    // The leader assigns new replicas every few seconds. A new replica starts copying its shard only after
    // all writes that began before the assignment have finished.
    wait_within(Duration::from_secs(60), "all shards have three replicas", is_fully_replicated);
    first.kill();
    for node in &others {
        check_selected(node, &expected_results, "after the first node was killed", |query| {
            !query.contains("POLICIES")
        });
    }
}

#[test]
fn users_of_released_servers_log_in() {
    let dir = tempfile::tempdir().expect("failed to create a temporary directory");
    let node = start_from_archive(
        &archives_dir().join("a2fd99d-stopped.tar.gz"),
        dir.path(),
        "auth-enabled = true\n",
    );
    let status = |user: &str, password: &str, statement: &str| {
        let path = format!("/query?db=one&u={user}&p={password}&q={statement}");
        node.client().request("GET", &path, &[], b"").status
    };
    assert_eq!(status("root", "a+root%27s", "SHOW+USERS"), 200);
    assert_eq!(status("reader", "reads", "SHOW+MEASUREMENTS"), 200);
    assert_eq!(status("reader", "writes", "SHOW+MEASUREMENTS"), 401);
    assert_eq!(status("nobody", "x", "SHOW+MEASUREMENTS"), 401);
}
