//! Tests that a cluster written by an earlier release opens, and applies its pending hints and deletes.
//!
//! `tests/released/cluster/make` describes the data. The tests check every node's own files, because a query
//! may read another replica.

use std::path::{Path, PathBuf};
use std::process::Command;

use crate::backups::backup::stdout_of_success;
use crate::clustering::cluster::all_nodes_up;
use crate::protocols::{prometheus_markers, prometheus_read};
use crate::support::points::{QUIET, execute};
use crate::support::repository::{Repository, unpack_released};
use crate::support::{Node, free_port, wait_until};

/// The points of each host, as (time, value), once all hints and the delete are applied.
const REPLICATED: &[(u64, u64)] = &[(10, 2), (20, 1), (50, 4), (70, 3)];
const SINGLE: &[(u64, u64)] = &[(10, 1), (20, 5)];
const HOSTS: u64 = 12;

const SUCCESS: &str = r#"{"statement_id":0}"#;

/// The archived hints are far older than the default `max-age`, so it is raised to 200 years.
const CONFIGURATION: &str = "[engine]\ncores = 2\n[hinted-handoff]\nmax-age = \"1752000h\"";

/// Points a `tidemarkd` command at the directories of one unpacked node.
pub fn use_directories<'a>(command: &'a mut Command, node_dir: &Path) -> &'a mut Command {
    command
        .env("TIDEMARK_META_DIR", node_dir.join("meta"))
        .env("TIDEMARK_DATA_DIR", node_dir.join("data"))
        .env_remove("TIDEMARK_DATA_WAL_DIR")
}

/// Unpacks an archive and returns the directory of each node.
fn unpack(version: &str, into: &Path) -> [PathBuf; 3] {
    unpack_released(&format!("cluster/{version}"), into);
    ["1", "2", "3"].map(|name| into.join(name))
}

/// Starts the nodes concurrently, on new addresses.
fn start(node_dirs: &[PathBuf; 3]) -> [Node; 3] {
    start_some(node_dirs, [(); 3].map(|()| free_port()), [0, 1, 2])
}

fn start_some<const N: usize>(node_dirs: &[PathBuf; 3], ports: [u16; 3], indexes: [usize; N]) -> [Node; N] {
    let join = &ports.map(|port| format!("127.0.0.1:{port}")).join(",");
    std::thread::scope(|scope| {
        let threads = indexes.map(|index| {
            let node_dir = node_dirs[index].clone();
            let prepare = move |command: &mut Command| _ = use_directories(command, &node_dir);
            scope
                .spawn(move || Node::start_member_at("127.0.0.1", ports[index], join, CONFIGURATION, prepare))
        });
        threads.map(|thread| thread.join().expect("the node failed to start"))
    })
}

/// Returns the sum of a metric over all nodes and cores.
fn metric(nodes: &[Node], name: &str) -> f64 {
    let metrics: String =
        nodes.iter().map(|node| node.client().request("GET", "/metrics", &[], b"").body).collect();
    let samples = metrics.lines().filter(|line| line.split(['{', ' ']).next() == Some(name));
    let values = samples.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok());
    values.reduce(|sum, value| sum + value).unwrap_or_else(|| panic!("metric {name} not found"))
}

fn wait_until_recovered(nodes: &[Node; 3]) {
    let rows: Vec<String> =
        REPLICATED.iter().map(|(time, value)| format!("[{time},{HOSTS},{}]", value * HOSTS)).collect();
    let expected = format!("\"values\":[{}]}}]}}]}}", rows.join(","));
    let statement =
        "SELECT count(v), sum(v) FROM m WHERE time >= 0 AND time < 100 GROUP BY time(10ns) fill(none)";
    wait_until("no hints are queued", || metric(nodes, "tidemark_hint_bytes") == 0.0);
    wait_until("every node returns all points without a warning", || {
        let is_complete = |node: &Node| node.client().query("replicated", statement).contains(&expected);
        all_nodes_up(nodes) && nodes.iter().all(is_complete)
    });
}

/// Returns the line protocol of a database in the files of a stopped node.
fn export(node_dir: &Path, database: &str) -> String {
    let mut command = Command::new(env!("CARGO_BIN_EXE_tidemarkd"));
    use_directories(&mut command, node_dir).args(["inspect", "export", "-db", database]);
    stdout_of_success(&command.current_dir(node_dir).output().expect("failed to run the command"))
}

/// Returns the sorted lines of the measurement `m` in the files of these stopped nodes.
fn stored_lines(node_dirs: &[PathBuf], database: &str) -> Vec<String> {
    let exports: String = node_dirs.iter().map(|node_dir| export(node_dir, database)).collect();
    let mut lines: Vec<String> =
        exports.lines().filter(|line| line.starts_with("m,")).map(str::to_owned).collect();
    lines.sort();
    lines
}

fn expected_lines(points: &[(u64, u64)]) -> Vec<String> {
    let of_host = |host| points.iter().map(move |(time, value)| format!("m,host=h{host} v={value}i {time}"));
    let mut lines: Vec<String> = (0..HOSTS).flat_map(of_host).collect();
    lines.sort();
    lines
}

/// Runs the cluster until it has recovered and `check_node` has passed on each node, and stops it. Checks the
/// databases that all archives have.
fn recover(node_dirs: &[PathBuf; 3], check_node: impl Fn(&Node)) {
    let mut nodes = start(node_dirs);
    wait_until_recovered(&nodes);
    nodes.iter().for_each(check_node);
    assert!(metric(&nodes, "tidemark_hint_points_sent_total") > 0.0);
    assert_eq!(metric(&nodes, "tidemark_hints_dropped_total"), 0.0);
    nodes.iter_mut().for_each(|node| _ = node.stop());
    for (index, node) in node_dirs.chunks(1).enumerate() {
        assert_eq!(stored_lines(node, "replicated"), expected_lines(REPLICATED), "node {}", index + 1);
    }
    assert_eq!(stored_lines(node_dirs, "single"), expected_lines(SINGLE));
}

#[test]
fn released_cluster_applies_its_pending_hints_and_delete() {
    let dir = tempfile::tempdir().expect("failed to create a temporary directory");
    recover(&unpack("7031218", dir.path()), |_| {});
}

#[test]
fn released_cluster_applies_its_pending_renames_and_field_drop() {
    let dir = tempfile::tempdir().expect("failed to create a temporary directory");
    recover_with_schema_changes(&unpack("b23b4cde", dir.path()));
}

#[test]
fn released_cluster_applies_its_pending_delete_by_pattern() {
    let dir = tempfile::tempdir().expect("failed to create a temporary directory");
    let node_dirs = unpack("992af534", dir.path());
    assert!(export(&node_dirs[2], "replicated").contains("job_1 "), "node 3 has applied the delete");
    recover_with_schema_changes(&node_dirs);
    for node_dir in &node_dirs {
        let lines = export(node_dir, "replicated");
        assert!(lines.contains("kept v=1i 10") && !lines.contains("job_"), "{node_dir:?}: {lines}");
    }
}

/// Like [`recover`], and checks the renamed databases and their dropped fields.
fn recover_with_schema_changes(node_dirs: &[PathBuf; 3]) {
    recover(node_dirs, |node| {
        let check = |statement, expected| node.client().query_until("third", statement, expected);
        check("SHOW DATABASES", r#"[["replicated"],["single"],["third"],["second"]]"#);
        check("SHOW FIELD KEYS", r#"[["late","boolean"],["v","integer"]]"#);
        check("SELECT count(*) FROM raw.m", "[[0,12,36]]");
    });
    let mut renamed = expected_lines(&[(10, 1), (20, 2), (30, 3)]);
    renamed.extend((0..HOSTS).map(|host| format!("m,host=h{host} late=true 40")));
    renamed.sort();
    for node in node_dirs.chunks(1) {
        assert_eq!(stored_lines(node, "third"), renamed, "{node:?}");
        assert_eq!(stored_lines(node, "second"), expected_lines(&[(50, 5)]), "{node:?}");
    }
}

#[test]
fn tokens_append_and_durable_subscriptions_wait_for_the_last_upgrade() {
    let dir = tempfile::tempdir().expect("failed to create a temporary directory");
    let (node_dirs, ports) = (unpack("992af534", dir.path()), [(); 3].map(|()| free_port()));
    let upgraded = start_some(&node_dirs, ports, [0, 1]);
    let check = |statement, expected| upgraded[0].client().query_until("", statement, expected);
    let (create, grant) = ("CREATE TOKEN t FOR device", "GRANT APPEND ON replicated TO device");
    check("CREATE USER device WITH PASSWORD 'x'", SUCCESS);
    assert!(!check(create, "upgrade them first").contains("may exist"));
    check(grant, "upgrade them first");
    let subscribe =
        "CREATE SUBSCRIPTION up ON replicated.autogen DESTINATIONS ALL 'http://127.0.0.1' DURABLE";
    check(subscribe, "upgrade them first");
    check("SHOW USER USAGE", "only this node is counted");
    let _last = start_some(&node_dirs, ports, [2]);
    check(grant, SUCCESS);
    wait_until("all nodes are up", || {
        upgraded[0].client().query("", "SHOW SERVERS").matches("\"up\"").count() == 6
    });
    check(create, "tmk_");
}

#[test]
fn prometheus_is_served_as_before_until_the_last_upgrade() {
    let dir = tempfile::tempdir().expect("failed to create a temporary directory");
    let (node_dirs, ports) = (unpack("992af534", dir.path()), [(); 3].map(|()| free_port()));
    let upgraded = start_some(&node_dirs, ports, [0, 1]);
    prometheus_read::check_before_the_last_upgrade(&upgraded[0].client(), "replicated");
}

#[test]
fn restore_plans_without_markers_until_the_last_upgrade() {
    let (source, repository) = (Node::start(QUIET), Repository::new());
    execute(&source, "CREATE DATABASE d");
    prometheus_markers::write(&source, "d", prometheus_markers::SAMPLES);
    repository.snapshot(&source, "");
    let dir = tempfile::tempdir().expect("failed to create a temporary directory");
    let (node_dirs, ports) = (unpack("992af534", dir.path()), [(); 3].map(|()| free_port()));
    let upgraded = start_some(&node_dirs, ports, [0, 1]);
    let (client, note) = (upgraded[0].client(), "not finite are not restored");
    client.query_until("", "CREATE USER device WITH PASSWORD 'x'", SUCCESS);
    // Every shard group has a replica on the node that is down, so only the plan can succeed.
    repository.restore(&upgraded[0], "-db d -dry-run").prints(note);
    let _last = start_some(&node_dirs, ports, [2]);
    client.query_until("", "GRANT APPEND ON replicated TO device", SUCCESS);
    wait_until("all nodes are up", || client.query("", "SHOW SERVERS").matches("\"up\"").count() == 6);
    let text = repository.restore(&upgraded[0], "-db d -dry-run").succeeds().text;
    assert!(!text.contains(note), "{text}");
}

#[test]
fn continuous_query_with_newer_syntax_waits_for_the_last_upgrade() {
    let cases = [
        ("last(v)", "m", "fill(carry, 1h)", true),
        ("2 * time_weighted_mean(v, 1h)", "m", "", true),
        ("last(v)", "m", "HAVING time_weighted_mean(v, 1h) > 0", true),
        ("last(v)", "m", "ORDER BY host::tag", true),
        ("sum(last)", "(SELECT last(v) FROM m GROUP BY time(1m) fill(carry, 1h))", "", true),
        ("last(v)", "m", "fill(carry) ORDER BY host", false),
        ("time_weighted_mean(v)", "m", "", false),
        ("sum(CASE v WHEN 1 THEN 2 END)", "m", "", false),
    ];
    let dir = tempfile::tempdir().expect("failed to create a temporary directory");
    let (node_dirs, ports) = (unpack("b23b4cde", dir.path()), [(); 3].map(|()| free_port()));
    let upgraded = start_some(&node_dirs, ports, [0, 1]);
    let check = |newer_response| {
        for (at, (field, source, clauses, is_newer)) in cases.into_iter().enumerate() {
            let select = format!("SELECT {field} INTO n FROM {source} GROUP BY time(1h), host {clauses}");
            let create = format!("CREATE CONTINUOUS QUERY q{at} ON replicated BEGIN {select} END");
            upgraded[0].client().query_until("", &create, if is_newer { newer_response } else { SUCCESS });
        }
    };
    check("upgrade them first");
    let _last = start_some(&node_dirs, ports, [2]);
    check(SUCCESS);
}
