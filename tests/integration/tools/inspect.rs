//! Tests `tidemarkd inspect` on stopped servers.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use futures_lite::future::block_on;
use tidemark_engine::data::{BatchBuilder, ShardGroupId, ShardId};
use tidemark_engine::disk::blocking::BlockingDisk;
use tidemark_engine::wal::{Entry, WalOptions, WalReplay};
use tidemark_meta::directory_kind::VERSIONS_MARKER;
use tidemark_model::point::put_value;
use tidemark_model::{FieldType, Value, series_key};

use crate::backups::backup::{stdout_of_success, tidemarkd};
use crate::support::Node;
use crate::support::points::node_with;

/// Writes two policies and two weeks of data, with several field types, deletes and overwrites. Field `f` has
/// a different type in each week.
fn write_sample_data(node: &Node) {
    let client = node.client();
    client.query("", "CREATE DATABASE d");
    client.query("", "CREATE RETENTION POLICY \"a b\" ON d DURATION INF REPLICATION 1 SHARD DURATION 1d");
    let week = 7 * 86_400_000_000_000i64;
    let lines: String = (0..40i64)
        .map(|at| format!("m,host=h{} v={at}.5,n={at}i,s=\"a \\\"{at}\",b=true {at}\n", at % 4))
        .collect();
    assert_eq!(client.write("db=d", &lines).status, 204);
    assert_eq!(
        client.write("db=d", &format!("m,host=h1 v=-1 1\nm f=1i 7\nm f=\"text\" {}", week + 7)).status,
        204
    );
    assert_eq!(client.write("db=d&rp=a+b", "odd\\ name,k\\,=\\=x v=1 5").status, 204);
    client.query("d", "DELETE FROM m WHERE host = 'h2'");
}

fn collect_files(dir: &Path, out: &mut Vec<PathBuf>) {
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        match entry.path() {
            path if path.is_dir() => collect_files(&path, out),
            path => out.push(path),
        }
    }
}

/// Runs the shell against a node.
fn tidemark(node: &Node, arguments: &[&str]) -> Output {
    let address = node.client().address;
    let (host, port) = address.rsplit_once(':').expect("address has no port");
    let mut command = Command::new(env!("CARGO_BIN_EXE_tidemark"));
    command.args(["-host", host, "-port", port]).args(arguments).output().expect("failed to run the command")
}

/// Returns the lines of an export, sorted.
fn sorted(text: &str) -> Vec<&str> {
    let mut lines: Vec<&str> = text.lines().collect();
    lines.sort_unstable();
    lines
}

#[test]
fn inspect_reports_and_exports_a_stopped_server() {
    let mut node = Node::start("[engine]\ncores = 2");
    write_sample_data(&node);
    let from_server = stdout_of_success(&tidemark(&node, &["-export"]));
    let rejected = tidemarkd(&node, &["inspect"]);
    assert!(String::from_utf8_lossy(&rejected.stderr).contains("a server is running on"));

    // After a kill, some rows exist only in the WAL.
    node.kill();
    assert_export_round_trips(&node, &from_server);
    node.restart();
    node.stop();
    assert_export_round_trips(&node, &from_server);

    let before = contents(node.data_root());
    let report = stdout_of_success(&tidemarkd(&node, &["inspect"]));
    assert!(report.contains("data directory of one node, 1 databases, 0 users"), "{report}");
    assert!(report.contains("  d.autogen\n") && report.contains("  d.a b\n"), "{report}");
    let measurements =
        stdout_of_success(&tidemarkd(&node, &["inspect", "report", "-measurements", "-db", "d"]));
    assert!(measurements.contains("d.a b.odd name"), "{measurements}");
    let verify_output = stdout_of_success(&tidemarkd(&node, &["inspect", "verify"]));
    assert!(verify_output.contains("no corruption found"), "{verify_output}");
    assert!(contents(node.data_root()) == before, "inspect modified the data directory");
}

/// The killed server's WAL contains rows that were rejected for a type conflict, as well as overwrites and
/// deletes of data that is already in TSM files.
#[test]
fn export_of_a_killed_server_matches_its_query_results() {
    let mut node = Node::start("[engine]\ncores = 2");
    let client = node.client();
    client.query("", "CREATE DATABASE d");
    let for_all_hosts =
        |fields: &str| (0..20).map(|host| format!("m,host=h{host} {fields}\n")).collect::<String>();
    assert_eq!(
        client.write("db=d", &[for_all_hosts("v=1,w=1 1"), for_all_hosts("v=1,w=1 2")].concat()).status,
        204
    );
    node.stop();
    node.restart();
    // The restart flushed the points above. The following writes exist only in the WAL.
    assert_eq!(
        client
            .write("db=d", &[for_all_hosts("v=2 1"), for_all_hosts("v=3 1"), for_all_hosts("w=4 3")].concat())
            .status,
        204
    );
    assert_eq!(client.write("db=d", "m,host=h0 f=1i 1").status, 204);
    assert_eq!(client.write("db=d", &for_all_hosts("f=\"refused\" 5")).status, 400);
    assert_eq!(client.write("db=d", &for_all_hosts("f=2i 6")).status, 204);
    client.query("d", "DELETE FROM m WHERE host = 'h3' AND time <= 2");
    assert_eq!(client.write("db=d", "m,host=h3 v=5 2").status, 204);
    let from_server = stdout_of_success(&tidemark(&node, &["-export"]));
    assert!(from_server.contains("m,host=h4 v=3,w=1 1\n") && from_server.contains("m,host=h3 v=5 2\n"));
    node.kill();
    let before = contents(node.data_root());
    assert_export_round_trips(&node, &from_server);
    assert!(contents(node.data_root()) == before, "inspect modified the data directory");
    node.restart();
    assert_eq!(sorted(&stdout_of_success(&tidemark(&node, &["-export"]))), sorted(&from_server));
}

/// Asserts that importing the stopped node's export into a new node reproduces `from_server`.
fn assert_export_round_trips(node: &Node, from_server: &str) {
    let export_file = node.data_root().join("saved.gz");
    let path = export_file.to_str().expect("invalid UTF-8");
    stdout_of_success(&tidemarkd(node, &["inspect", "export", "-path", path, "-compressed"]));
    let other = Node::start("");
    stdout_of_success(&tidemark(&other, &["-import", "-path", path, "-compressed"]));
    assert_eq!(sorted(&stdout_of_success(&tidemark(&other, &["-export"]))), sorted(from_server));
    fs::remove_file(export_file).expect("failed to remove the file");
}

fn contents(dir: &Path) -> Vec<(PathBuf, Vec<u8>)> {
    let mut paths = Vec::new();
    collect_files(dir, &mut paths);
    paths.sort();
    paths.into_iter().map(|path| (path.clone(), fs::read(&path).expect("failed to read the file"))).collect()
}

#[test]
fn corruption_is_located_and_the_rest_is_exported() {
    let mut node = Node::start("[engine]\ncores = 1");
    let client = node.client();
    client.query("", "CREATE DATABASE d");
    // Write enough points per series that the blocks are not inlined in the index.
    let lines: String = (0..6_000)
        .map(|at| format!("m,host=h{} v={} {}\n", at % 3, f64::from(at * 7919 % 1000) / 7.0, at / 3))
        .collect();
    assert_eq!(client.write("db=d", &lines).status, 204);
    node.stop();
    let full_export = stdout_of_success(&tidemarkd(&node, &["inspect", "export"]));
    let mut paths = Vec::new();
    collect_files(&node.data_root().join("data/data"), &mut paths);
    let path = paths.iter().find(|path| path.extension().is_some_and(|extension| extension == "tsm"));
    let path = path.expect("no TSM file found");
    let mut bytes = fs::read(path).expect("failed to read the file");
    // Flip a bit in the data of the first block.
    bytes[200] ^= 1;
    fs::write(path, &bytes).expect("failed to write the file");

    let verified = tidemarkd(&node, &["inspect", "verify"]);
    let stderr = String::from_utf8_lossy(&verified.stderr);
    assert_eq!(verified.status.code(), Some(1), "{stderr}");
    assert!(stderr.contains(&format!("corrupt: {} at byte", path.display())), "{stderr}");
    let partial_export = tidemarkd(&node, &["inspect", "export"]);
    assert_eq!(partial_export.status.code(), Some(1));
    let partial_export = String::from_utf8_lossy(&partial_export.stdout);
    let (partial_export, full_export) = (partial_export.lines().count(), full_export.lines().count());
    assert!(
        partial_export < full_export && partial_export > full_export / 2,
        "{partial_export} of {full_export} lines"
    );

    let dumped =
        stdout_of_success(&tidemarkd(&node, &["inspect", "dump", path.to_str().expect("invalid UTF-8")]));
    assert!(dumped.contains("m,host=h2\n") && dumped.contains("v (float): "), "{dumped}");
}

/// Adds a WAL that writes one point of the first shard with each of these HLC timestamps as its value.
async fn add_wal(data_dir: &Path, timestamps: [u64; 2]) -> tidemark_engine::Result<()> {
    let replay = WalReplay::open(BlockingDisk::new(data_dir), 99, WalOptions::default()).await?;
    let (wal, _) = replay.finish(0).await?;
    for timestamp in timestamps {
        let (mut builder, mut values) = (BatchBuilder::new(), Vec::new());
        let layout = builder.add_layout(b"m", [(FieldType::Integer, &b"v"[..])].into_iter());
        let series = builder.add_series(series_key::hash(b"m"), b"m");
        put_value(&mut values, &Value::Integer(timestamp as i64));
        builder.add_row(series, layout, 7, &values);
        let batch = builder.finish(timestamp, 1);
        wal.append(&[Entry::Write { shard: ShardId(1), group: ShardGroupId(1), batch: batch.as_bytes() }])
            .await?;
    }
    Ok(())
}

#[test]
fn export_of_a_last_node_orders_its_wal_by_version() {
    let mut node = node_with(&["m v=1i 1"]);
    node.kill();
    let (data_dir, older) = (node.data_root().join("data"), 1 << 62);
    block_on(add_wal(&data_dir, [older + 1, older])).expect("failed to write the WAL");
    let check = |expected: u64| {
        let export = stdout_of_success(&tidemarkd(&node, &["inspect", "export"]));
        assert!(export.contains(&format!("m v={expected}i 7\n")), "{export}");
    };
    check(older);
    fs::create_dir(data_dir.join(VERSIONS_MARKER)).expect("failed to create the marker");
    check(older + 1);
}
