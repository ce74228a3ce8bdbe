//! Tests online backup and restore.

use std::fs;
use std::path::Path;
use std::process::{Command, Output};
use std::time::Duration;

use crate::clustering::cluster::three_nodes;
use crate::durability::kill::seed;
use crate::oracle::random::env_number;
use crate::support::{Load, Node, wait_until};
use crate::tools::foreign_files::{path_str, read_tree, stderr_of_failure};

/// Builds a `tidemarkd` command that uses the node's directories.
pub fn command(node: &Node, arguments: &[&str]) -> Command {
    let dir = node.data_root();
    let mut command = Command::new(env!("CARGO_BIN_EXE_tidemarkd"));
    command
        .args(arguments)
        .current_dir(dir)
        .env("TIDEMARK_META_DIR", dir.join("meta"))
        .env("TIDEMARK_DATA_DIR", dir.join("data"))
        .env("TIDEMARK_DATA_WAL_DIR", dir.join("wal"));
    command
}

/// Runs a `tidemarkd` command to completion.
pub fn tidemarkd(node: &Node, arguments: &[&str]) -> Output {
    command(node, arguments).output().expect("failed to run the command")
}

/// Asserts that a command succeeded and returns its standard output.
pub fn stdout_of_success(output: &Output) -> String {
    let (out, err) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    assert!(output.status.success(), "{out}{err}");
    out.into_owned()
}

/// Returns one point for each hour in `from..to` (hours since the Unix epoch), spread over 50 series.
fn lines(from: i64, to: i64) -> String {
    let line = |at: i64| format!("m,host=h{} v={at},n={at}i {}\n", at % 50, at * 3_600_000_000_000);
    (from..to).map(line).collect()
}

fn count_files(dir: &Path) -> usize {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    entries.map(|path| if path.is_dir() { count_files(&path) } else { 1 }).sum()
}

#[test]
fn backup_restores_under_a_new_name_and_shard_count() {
    let node = Node::start("[engine]\ncores = 2");
    let client = node.client();
    client.query("", "CREATE DATABASE d");
    client.query(
        "",
        "CREATE RETENTION POLICY \"a b\" ON d DURATION INF REPLICATION 1 SHARD DURATION 1d DEFAULT",
    );
    client.query("", "CREATE USER u WITH PASSWORD 'secret' WITH ALL PRIVILEGES");
    assert_eq!(client.write("db=d", &lines(0, 300)).status, 204);
    let dir = tempfile::tempdir().expect("failed to create a temporary directory");
    let (backup_path, address) = (dir.path().to_str().expect("invalid UTF-8"), client.address.as_str());
    stdout_of_success(&tidemarkd(&node, &["backup", "-host", address, backup_path]));
    let before = count_files(dir.path());
    assert_eq!(client.write("db=d", &lines(290, 330)).status, 204);
    client.query("d", "DELETE FROM m WHERE host = 'h7'");
    stdout_of_success(&tidemarkd(&node, &["backup", "-host", address, backup_path]));
    assert!(count_files(dir.path()) > before);

    let count = |node: &Node, database: &str| node.client().query(database, "SELECT count(n), sum(v) FROM m");
    let expected = count(&node, "d");
    assert!(expected.contains("[0,323,"), "{expected}");
    // Restore into the same server under another name.
    stdout_of_success(&tidemarkd(
        &node,
        &["restore", "-host", address, "-db", "d", "-newdb", "e", backup_path],
    ));
    assert_eq!(count(&node, "e"), expected);
    assert_eq!(count(&node, "d"), expected);

    // Round-trip through InfluxDB's portable format.
    let portable = tempfile::tempdir().expect("failed to create a temporary directory");
    let portable_path = portable.path().to_str().expect("invalid UTF-8");
    stdout_of_success(&tidemarkd(
        &node,
        &["backup", "-portable", "-db", "d", "-host", address, portable_path],
    ));
    let mut portable_node = Node::start("");
    portable_node.stop();
    stdout_of_success(&tidemarkd(&portable_node, &["import-influxdb", portable_path]));
    portable_node.restart();
    assert_eq!(count(&portable_node, "d"), expected);

    let mut restored_node = Node::start("[engine]\ncores = 1");
    restored_node.stop();
    let config = restored_node.data_root().join("one-core");
    fs::write(&config, "[engine]\ncores = 1\n").expect("failed to write the file");
    stdout_of_success(&tidemarkd(
        &restored_node,
        &["restore", "-config", config.to_str().expect("invalid UTF-8"), backup_path],
    ));
    restored_node.restart();
    assert_eq!(count(&restored_node, "d"), expected);
    assert!(restored_node.client().query("", "SHOW USERS").contains(r#"["u",true]"#));
    let policies = restored_node.client().query("d", "SHOW RETENTION POLICIES");
    assert!(policies.contains(r#"["a b","0s","24h0m0s",1,true]"#), "{policies}");
}

#[test]
fn restore_rejects_corrupt_metadata() {
    let node = Node::start("");
    let client = node.client();
    client.query("", "CREATE DATABASE d");
    assert_eq!(client.write("db=d", &lines(0, 100)).status, 204);
    let dir = tempfile::tempdir().expect("failed to create a temporary directory");
    let (backup_path, address) = (dir.path().to_str().expect("invalid UTF-8"), client.address.as_str());
    stdout_of_success(&tidemarkd(&node, &["backup", "-host", address, backup_path]));
    let copies = Vec::from_iter(read_tree(&dir.path().join("snapshots")).into_keys());
    copies.iter().for_each(|path| fs::write(path, b"?").expect("failed to write the file"));
    let output = tidemarkd(&node, &["restore", "-host", address, "-db", "d", "-newdb", "e", backup_path]);
    let error = stderr_of_failure(&output);
    assert!(copies.iter().all(|path| error.contains(path_str(path))), "{error}");
}

#[test]
fn backup_and_import_routes_reject_cross_origin_requests() {
    let node = Node::start("");
    let status = |method: &str, path: &str, headers: &[(&str, &str)]| {
        node.client().request(method, path, headers, b"").status
    };
    assert_eq!(status("GET", "/move/catalogue", &[]), 200);
    let cross_origin = [("Origin", "http://example.org")];
    assert_eq!(status("GET", "/move/catalogue", &cross_origin), 403);
    assert_eq!(status("POST", "/move/file?group=1&shard=1&node=1&name=1", &cross_origin), 403);
    assert_eq!(status("POST", "/move/file?group=1&shard=1&node=1&name=1", &[]), 404);
}

/// Repeatedly backs up a server under write load into one directory. Each backup is restored into a new
/// server and compared point by point.
#[test]
fn backup_under_load_contains_all_acknowledged_points() {
    let rounds = env_number("TIDEMARK_BACKUP_ROUNDS", 2);
    let node = Node::start("[engine]\ncores = 2");
    let client = node.client();
    client.query("", "CREATE DATABASE db");
    let dir = tempfile::tempdir().expect("failed to create a temporary directory");
    let backup_path = dir.path().to_str().expect("invalid UTF-8");
    let mut load = Load::new(seed("TIDEMARK_BACKUP_SEED"));
    for round in 1..=rounds {
        load.run(&client, || std::thread::sleep(Duration::from_millis(700)));
        let before = load.acknowledged();
        load.begin_backup();
        load.run(&client, || {
            _ = stdout_of_success(&tidemarkd(&node, &["backup", "-host", &client.address, backup_path]))
        });
        let mut restored_node = Node::start("[engine]\ncores = 1");
        restored_node.stop();
        stdout_of_success(&tidemarkd(&restored_node, &["restore", backup_path]));
        restored_node.restart();
        load.check_backup(&restored_node.client(), &format!("round {round}"));
        println!(
            "round {round}: {before} batches acknowledged before the backup, {} after",
            load.acknowledged()
        );
    }
}

/// Returns per-host aggregates of both databases, for comparing servers.
fn sums(node: &Node) -> String {
    let client = node.client();
    ["one", "two"]
        .map(|database| client.query(database, "SELECT count(n), sum(v) FROM m GROUP BY host"))
        .concat()
}

#[test]
fn cluster_backup_restores_into_a_different_cluster_size() {
    let nodes = three_nodes();
    nodes[0]
        .client()
        .query("", "CREATE DATABASE one WITH REPLICATION 1; CREATE DATABASE two WITH REPLICATION 2");
    for (database, node) in [("one", &nodes[1]), ("two", &nodes[2])] {
        // At consistency level `one`, the other replicas may not have the write yet when the backup starts.
        assert_eq!(
            node.client().write(&format!("db={database}&consistency=one"), &lines(0, 400)).status,
            204
        );
    }
    nodes[0].client().query("two", "DELETE FROM m WHERE host = 'h7'");
    let dir = tempfile::tempdir().expect("failed to create a temporary directory");
    let backup_path = dir.path().to_str().expect("invalid UTF-8");
    stdout_of_success(&tidemarkd(&nodes[2], &["backup", "-host", &nodes[2].client().address, backup_path]));
    let expected = sums(&nodes[0]);
    assert!(expected.contains("\"h7\"") && expected.matches("\"h8\"").count() == 2, "{expected}");
    let verify_output = stdout_of_success(&tidemarkd(&nodes[2], &["inspect", "verify", backup_path]));
    assert!(verify_output.contains("no corruption found"), "{verify_output}");
    // A second backup through another node downloads nothing.
    let second_output = stdout_of_success(&tidemarkd(
        &nodes[0],
        &["backup", "-host", &nodes[0].client().address, backup_path],
    ));
    assert!(second_output.contains("downloaded 0 bytes"), "{second_output}");

    // Restore into one stopped node, then restore that node's backup into a running two-node cluster.
    let mut standalone = Node::start("[engine]\ncores = 2");
    standalone.stop();
    stdout_of_success(&tidemarkd(&standalone, &["restore", backup_path]));
    standalone.restart();
    assert_eq!(sums(&standalone), expected);
    let second_dir = tempfile::tempdir().expect("failed to create a temporary directory");
    let backup_path = second_dir.path().to_str().expect("invalid UTF-8");
    stdout_of_success(&tidemarkd(
        &standalone,
        &["backup", "-host", &standalone.client().address, backup_path],
    ));
    let first = Node::start_member("");
    let second = Node::start_member(&first.bind_address);
    stdout_of_success(&tidemarkd(&second, &["restore", "-host", &second.client().address, backup_path]));
    assert_eq!(sums(&first), expected);
    assert_eq!(sums(&second), expected);

    // Exporting one node of a cluster fails and suggests exporting a backup instead. Exporting the backup
    // yields all data.
    let [mut node, ..] = nodes;
    node.stop();
    let out = second_dir.path().join("out");
    let out = out.to_str().expect("path is not UTF-8");
    let rejected = tidemarkd(&node, &["export-influxdb", out]);
    assert!(String::from_utf8_lossy(&rejected.stderr).contains("use -backup"));
    let exported = stdout_of_success(&tidemarkd(&node, &["export-influxdb", "-backup", backup_path, out]));
    assert!(exported.contains("two.autogen: 784 values"), "{exported}");
}

#[test]
fn restore_keeps_the_progress_of_an_existing_continuous_query() {
    let mut node = Node::start("[engine]\ncores = 1\n[continuous_queries]\nrun-interval = \"100ms\"");
    let client = node.client();
    client.query("", "CREATE DATABASE d");
    let select = "SELECT mean(v) INTO n FROM m GROUP BY time(1s)";
    client.query("", &format!("CREATE CONTINUOUS QUERY q ON d BEGIN {select} END"));
    let progress = || client.query("", "SHOW DIAGNOSTICS FOR 'continuous_queries'");
    wait_until("the query has run", || progress().contains("\"q\""));
    stdout_of_success(&tidemarkd(&node, &["backup", "-host", &client.address, "backup"]));
    let progress_at_backup = progress();
    wait_until("the query has run again", || progress() != progress_at_backup);
    node.stop();
    node.configuration = "[engine]\ncores = 1\n[continuous_queries]\nenabled = false".to_owned();
    node.restart();
    let before = progress();
    stdout_of_success(&tidemarkd(&node, &["restore", "-host", &client.address, "backup"]));
    assert_eq!(progress(), before);
}

#[test]
fn restore_skips_a_subscription_that_points_at_the_target() {
    let [source, target] = [(); 2].map(|()| Node::start("[engine]\ncores = 1"));
    let [source_address, target_address] = [&source, &target].map(|node| node.client().address);
    source.client().query("", "CREATE DATABASE d");
    for (name, address) in [("to_source", &source_address), ("to_target", &target_address)] {
        let statement =
            format!("CREATE SUBSCRIPTION {name} ON d.autogen DESTINATIONS ALL 'http://{address}'");
        source.client().query("", &statement);
    }
    let path = source.data_root().join("backup");
    let path = path.to_str().expect("invalid UTF-8");
    stdout_of_success(&tidemarkd(&source, &["backup", "-host", &source_address, path]));
    let arguments = ["restore", "-host", &target_address, "-subscriptions", "create", path];
    let output = stdout_of_success(&tidemarkd(&target, &arguments));
    let subscriptions = target.client().query("", "SHOW SUBSCRIPTIONS");
    assert!(subscriptions.contains("to_source") && !subscriptions.contains("to_target"), "{subscriptions}");
    assert!(output.contains("left out: subscription to_target"), "{output}");
}
