//! Prometheus samples that are not finite are stored, and only remote read and backups show them.

use prost::Message;

use crate::backups::backup::{stdout_of_success, tidemarkd};
use crate::services::continuous_query::{run_query_at, windows};
use crate::support::points::{QUIET, execute};
use crate::support::repository::{Repository, path_str};
use crate::support::{Client, Node, Receiver, edge, wait_until};
use crate::tools::shell::shell;

const STALE: f64 = f64::from_bits(0x7ff0_0000_0000_0002);
const WEEK_MS: i64 = 7 * 86_400_000;

/// A series key without escapes, and its samples with times in milliseconds.
type Samples<'a> = (&'a str, &'a [(i64, f64)]);

/// The series with only markers sort first, have tags of their own, and lack a tag of the others.
pub const SAMPLES: &[Samples<'static>] = &[
    ("idle,job=a,quantile=0.5", &[(1_000, f64::NAN), (2_000, f64::NAN)]),
    ("m,job=0,quantile=0.5", &[(1_000, f64::NAN), (3_000, f64::NAN)]),
    ("m,job=1,pod=p", &[(2_000, f64::INFINITY)]),
    ("m,job=a,pod=z", &[(1_000, 5.0), (2_000, STALE), (3_000, 2.0), (4_000, STALE)]),
    ("m,job=b,pod=y", &[(500, f64::NEG_INFINITY), (1_000, 5.0), (3_000, 2.0), (WEEK_MS, STALE)]),
    ("m,job=c,pod=x", &[(1_000, 5.0), (2_000, 3.0), (WEEK_MS + 1_000, 4.0)]),
    ("up,job=a", &[(1_000, 1.0), (2_000, STALE)]),
];

const STATEMENTS: &[&str] = &[
    "SELECT * FROM m",
    "SELECT * FROM idle",
    "SELECT * FROM /.*/",
    "SELECT * FROM /.*/ GROUP BY *",
    "SELECT *::field FROM m GROUP BY /./",
    "SELECT /val/ FROM m ORDER BY time DESC LIMIT 2",
    "SELECT value FROM m",
    "SELECT value, quantile FROM m",
    "SELECT value FROM m WHERE quantile = '0.5'",
    "SELECT value FROM m GROUP BY job LIMIT 1 OFFSET 1",
    "SELECT value FROM m GROUP BY * SLIMIT 1",
    "SELECT value FROM m GROUP BY job SLIMIT 1 SOFFSET 1",
    "SELECT value FROM m WHERE time > 6d GROUP BY job SLIMIT 1",
    "SELECT value FROM /.*/ GROUP BY * SLIMIT 2",
    "SELECT count(*), mean(*) FROM /.*/",
    "SELECT first(*), last(*) FROM m GROUP BY *",
    "SELECT last(value) FROM /.*/",
    "SELECT max(value), pod FROM m",
    "SELECT first(value), * FROM m",
    "SELECT top(value, 2), pod FROM m",
    "SELECT count(value) FROM m WHERE time >= 0 AND time < 6s GROUP BY time(1s), *",
    "SELECT mean(value) FROM m WHERE time >= 0 AND time < 6s GROUP BY time(1s), job fill(previous)",
    "SELECT mean(value) FROM m WHERE time < 6s GROUP BY time(100ms), job fill(0)",
    "SELECT derivative(value) FROM m GROUP BY *",
    "SELECT increase(value) FROM m WHERE time >= 0 AND time < 6s GROUP BY time(2s), *",
    "SELECT * FROM (SELECT * FROM m GROUP BY *)",
    "SELECT sum(last) FROM (SELECT last(value) FROM m GROUP BY * SLIMIT 2)",
    "SHOW FIELD KEYS",
    "SHOW FIELD KEY CARDINALITY",
    "SHOW TAG KEYS",
    "SHOW TAG KEYS WHERE job =~ /0|a/",
];

#[derive(Clone, PartialEq, Message)]
struct Label {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(string, tag = "2")]
    value: String,
}

#[derive(Clone, PartialEq, Message)]
struct Sample {
    /// It has the encoding of a double, but compares NaNs.
    #[prost(fixed64, tag = "1")]
    bits: u64,
    #[prost(int64, tag = "2")]
    time_ms: i64,
}

#[derive(Clone, PartialEq, Message)]
struct Series {
    #[prost(message, repeated, tag = "1")]
    labels: Vec<Label>,
    #[prost(message, repeated, tag = "2")]
    samples: Vec<Sample>,
}

/// A write request or a query result.
#[derive(Clone, PartialEq, Message)]
struct SeriesList {
    #[prost(message, repeated, tag = "1")]
    series: Vec<Series>,
}

#[derive(Clone, PartialEq, Message)]
struct Query {
    #[prost(int64, tag = "2")]
    end_ms: i64,
}

#[derive(Clone, PartialEq, Message)]
struct ReadRequest {
    #[prost(message, optional, tag = "1")]
    query: Option<Query>,
}

#[derive(Clone, PartialEq, Message)]
struct ReadResponse {
    #[prost(message, optional, tag = "1")]
    result: Option<SeriesList>,
}

/// Returns the samples that `keep` accepts by key, time and value, without the series that have none.
fn select(all: &[Samples<'_>], keep: impl Fn(&str, i64, f64) -> bool) -> Vec<Series> {
    let series = all.iter().map(|(key, samples)| {
        let labels = format!("__name__={key}");
        let labels = labels.split(',').filter_map(|label| label.split_once('='));
        let samples = samples.iter().filter(|(time_ms, value)| keep(key, *time_ms, *value));
        Series {
            labels: labels.map(|(name, value)| Label { name: name.into(), value: value.into() }).collect(),
            samples: samples.map(|&(time_ms, value)| Sample { bits: value.to_bits(), time_ms }).collect(),
        }
    });
    series.filter(|series| !series.samples.is_empty()).collect()
}

fn post(client: &Client, path: &str, message: &impl Message) -> Vec<u8> {
    let headers = [("Content-Encoding", "snappy"), ("Content-Type", "application/x-protobuf")];
    let body = snap::raw::Encoder::new().compress_vec(&message.encode_to_vec()).expect("failed to compress");
    let (reply, bytes) = client.request_bytes("POST", &format!("/api/v1/prom/{path}"), &headers, &body);
    assert!(matches!(reply.status, 200 | 204), "{}: {}", reply.status, reply.body);
    bytes
}

pub fn write(node: &Node, database: &str, samples: &[Samples<'_>]) {
    let series = select(samples, |_, _, _| true);
    post(&node.client(), &format!("write?db={database}"), &SeriesList { series });
}

/// Checks that remote read returns the [`SAMPLES`] that `keep` accepts.
#[track_caller]
fn assert_stored(node: &Node, database: &str, keep: impl Fn(&str, i64, f64) -> bool) {
    let request = ReadRequest { query: Some(Query { end_ms: 2 * WEEK_MS }) };
    let bytes = post(&node.client(), &format!("read?db={database}"), &request);
    let bytes = snap::raw::Decoder::new().decompress_vec(&bytes).expect("failed to decompress");
    let response = ReadResponse::decode(bytes.as_slice()).expect("failed to decode the response");
    assert_eq!(response.result.unwrap_or_default().series, select(SAMPLES, keep));
}

/// Starts a node with the [`SAMPLES`] in the database `d`, and only the finite ones in `twin`.
fn node_with_twins(configuration: &str) -> Node {
    let node = Node::start(configuration);
    execute(&node, "CREATE DATABASE d; CREATE DATABASE twin");
    write(&node, "d", SAMPLES);
    let series = select(SAMPLES, |_, _, value| value.is_finite());
    post(&node.client(), "write?db=twin", &SeriesList { series });
    node
}

#[track_caller]
fn assert_twins_agree(node: &Node) {
    let client = node.client();
    for statement in STATEMENTS {
        let expected = client.query("twin", statement);
        assert!(!expected.contains("\"error\""), "{statement}: {expected}");
        // Advice can name the database.
        let results = |response: &str| {
            let response: serde_json::Value = serde_json::from_str(response).expect("invalid JSON");
            ["series", "error"].map(|member| response["results"][0][member].clone())
        };
        assert_eq!(results(&client.query("d", statement)), results(&expected), "{statement}");
    }
}

/// A backup writes the caches to files.
fn flush(node: &Node) -> Repository {
    let repository = Repository::new();
    repository.snapshot(node, "");
    repository
}

fn points(export: &str) -> Vec<&str> {
    let lines = export.lines().skip_while(|line| *line != "# DML");
    let mut lines = Vec::from_iter(lines.filter(|line| !line.starts_with('#')));
    lines.sort_unstable();
    lines
}

#[test]
fn markers_change_no_query_result() {
    for configuration in [QUIET, "[engine]\ncores = 2"] {
        let mut node = node_with_twins(configuration);
        assert_stored(&node, "d", |_, _, _| true);
        assert_twins_agree(&node);
        flush(&node);
        assert_twins_agree(&node);
        node.stop();
        node.restart();
        assert_twins_agree(&node);
        assert_stored(&node, "d", |_, _, _| true);
    }
}

#[test]
fn series_appears_with_its_first_value_and_leaves_with_its_last() {
    for is_flushed in [false, true] {
        let node = node_with_twins(QUIET);
        // This caches the schemas.
        assert_twins_agree(&node);
        for database in ["d", "twin"] {
            write(&node, database, &[("m,job=0,quantile=0.5", &[(2_000, 7.0)])]);
        }
        assert!(execute(&node, "SELECT * FROM m").contains("quantile"));
        assert_twins_agree(&node);
        if is_flushed {
            flush(&node);
        }
        execute(&node, "DELETE FROM m WHERE time = 2s");
        node.client().query("twin", "DELETE FROM m WHERE time = 2s");
        assert!(!execute(&node, "SELECT * FROM m").contains("quantile"));
        assert_twins_agree(&node);
    }
}

#[test]
fn deletes_remove_markers() {
    type Keep = fn(&str, i64, f64) -> bool;
    let cases: [(&str, Keep); 7] = [
        ("DELETE WHERE time >= 2s", |_, time_ms, _| time_ms < 2_000),
        ("DELETE FROM /^i/", |key, _, _| !key.starts_with("idle")),
        ("DROP SERIES WHERE quantile = '0.5'", |key, _, _| !key.contains("quantile")),
        ("DROP MEASUREMENT idle", |key, _, _| !key.starts_with("idle")),
        ("DROP FIELD value FROM idle", |key, _, _| !key.starts_with("idle")),
        ("DROP FIELD value FROM m", |key, _, _| !key.starts_with("m,")),
        ("DROP FIELD other FROM m", |_, _, _| true),
    ];
    for is_flushed in [false, true] {
        let node = Node::start(QUIET);
        for (statement, keep) in cases {
            execute(&node, "CREATE DATABASE d");
            write(&node, "d", SAMPLES);
            if is_flushed {
                flush(&node);
            }
            execute(&node, statement);
            assert_stored(&node, "d", keep);
            execute(&node, "DROP DATABASE d");
        }
    }
}

#[test]
fn subscriptions_leave_markers_out() {
    let (plain, durable) = (Receiver::start(204), Receiver::start(204));
    let url = |receiver: &Receiver| format!("http://127.0.0.1:{}", receiver.port);
    let node = edge::start(1, "", &[url(&durable)]);
    execute(&node, &format!("CREATE SUBSCRIPTION plain ON d.autogen DESTINATIONS ALL '{}'", url(&plain)));
    // A plain subscription starts in the background.
    wait_until("the subscription is active", || {
        edge::write(&node, "typed value=1i 1");
        !plain.requests().is_empty()
    });
    write(&node, "d", &[("idle", &[(1, f64::NAN)])]);
    write(&node, "d", &[("up", &[(1, STALE), (2, 1.0), (3, f64::INFINITY), (4, 0.5)])]);
    assert_eq!(edge::drain(&node)[1..], [0, 0]);
    for receiver in [plain, durable] {
        let lines = || {
            let text = String::from_iter(receiver.requests().into_iter().map(|request| request.body));
            Vec::from_iter(text.lines().filter(|line| !line.starts_with("typed")).map(str::to_owned))
        };
        wait_until("the last sample has arrived", || lines().len() >= 2);
        assert_eq!(lines(), ["up,__name__=up value=1 2000000", "up,__name__=up value=0.5 4000000"]);
    }
}

#[test]
fn late_marker_does_not_rerun_a_continuous_query() {
    let node = Node::start("[continuous_queries]\nrun-interval = \"1h\"\n");
    let (client, minute_ms) = (node.client(), 60_000);
    let query = "SELECT mean(value) INTO n FROM m GROUP BY time(1m)";
    execute(&node, &format!("CREATE DATABASE db; CREATE CONTINUOUS QUERY cq ON db BEGIN {query} END"));
    write(&node, "db", &[("m", &[(10 * minute_ms, 1.0)])]);
    run_query_at(&client, "cq", 11 * minute_ms * 1_000_000);
    // Computing the window again would overwrite this.
    assert_eq!(client.write("db=db&precision=m", "n mean=9 10").status, 204);
    write(&node, "db", &[("m", &[(10 * minute_ms + 1, STALE), (4 * minute_ms, 2.0)])]);
    run_query_at(&client, "cq", 12 * minute_ms * 1_000_000);
    assert_eq!(windows(&client, "n"), [(4, 2.0), (10, 9.0)]);
}

#[test]
fn exports_leave_markers_out() {
    let mut node = node_with_twins(QUIET);
    let [online, expected] = ["d", "twin"].map(|database| shell(&node, &["-export", "-database", database]));
    assert_eq!((online.status, points(&online.out)), (0, points(&expected.out)), "{}", online.err);
    assert_eq!(points(&expected.out).len(), 8);

    let portable = Repository::new();
    portable.backup(&node, "-portable -db d").succeeds();
    let mut imported = Node::start(QUIET);
    imported.stop();
    stdout_of_success(&tidemarkd(&imported, &["import-influxdb", path_str(&portable.path)]));
    imported.restart();
    assert_stored(&imported, "d", |_, _, value| value.is_finite());

    node.stop();
    let [offline, expected] =
        ["d", "twin"].map(|name| stdout_of_success(&tidemarkd(&node, &["inspect", "export", "-db", name])));
    assert_eq!((points(&offline), points(&offline).len()), (points(&expected), 8));
}

#[test]
fn restore_keeps_markers() {
    let node = node_with_twins(QUIET);
    let repository = flush(&node);
    repository.restore(&node, "-db d -newdb whole").succeeds();
    assert_stored(&node, "whole", |_, _, _| true);
    repository.restore(&node, "-db d -newdb part -measurement m").succeeds();
    assert_stored(&node, "part", |key, _, _| key.starts_with("m,"));
}
