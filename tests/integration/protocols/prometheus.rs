//! Prometheus remote write and remote read.

use prost::Message;

use crate::clustering::cluster::three_nodes;
use crate::support::{Client, Node, encode, wait_until};

#[derive(Clone, PartialEq, Message)]
struct Label {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(string, tag = "2")]
    value: String,
}

#[derive(Clone, PartialEq, Message)]
struct Sample {
    #[prost(double, tag = "1")]
    value: f64,
    #[prost(int64, tag = "2")]
    timestamp: i64,
}

#[derive(Clone, PartialEq, Message)]
struct Series {
    #[prost(message, repeated, tag = "1")]
    labels: Vec<Label>,
    #[prost(message, repeated, tag = "2")]
    samples: Vec<Sample>,
}

/// Serves as both a write request and a query result, which have the same encoding.
#[derive(Clone, PartialEq, Message)]
struct SeriesList {
    #[prost(message, repeated, tag = "1")]
    series: Vec<Series>,
}

#[derive(Clone, PartialEq, Message)]
struct Matcher {
    #[prost(int32, tag = "1")]
    kind: i32,
    #[prost(string, tag = "2")]
    name: String,
    #[prost(string, tag = "3")]
    value: String,
}

#[derive(Clone, PartialEq, Message)]
struct Query {
    #[prost(int64, tag = "1")]
    start_ms: i64,
    #[prost(int64, tag = "2")]
    end_ms: i64,
    #[prost(message, repeated, tag = "3")]
    matchers: Vec<Matcher>,
}

#[derive(Clone, PartialEq, Message)]
struct ReadRequest {
    #[prost(message, repeated, tag = "1")]
    queries: Vec<Query>,
}

#[derive(Clone, PartialEq, Message)]
struct ReadResponse {
    #[prost(message, repeated, tag = "1")]
    results: Vec<SeriesList>,
}

const HEADERS: [(&str, &str); 2] =
    [("Content-Encoding", "snappy"), ("Content-Type", "application/x-protobuf")];

fn series(labels: &[(&str, &str)], samples: &[(i64, f64)]) -> Series {
    Series {
        labels: labels
            .iter()
            .map(|(name, value)| Label { name: name.to_string(), value: value.to_string() })
            .collect(),
        samples: samples.iter().map(|&(timestamp, value)| Sample { value, timestamp }).collect(),
    }
}

fn compressed(message: &impl Message) -> Vec<u8> {
    snap::raw::Encoder::new().compress_vec(&message.encode_to_vec()).expect("failed to compress")
}

fn read(client: &Client, start_ms: i64, end_ms: i64, matchers: &[(i32, &str, &str)]) -> Vec<Series> {
    let matchers =
        matchers.iter().map(|&(kind, name, value)| Matcher { kind, name: name.into(), value: value.into() });
    let request = ReadRequest { queries: vec![Query { start_ms, end_ms, matchers: matchers.collect() }] };
    let reply = client.request_bytes("POST", "/api/v1/prom/read?db=prom", &HEADERS, &compressed(&request));
    assert_eq!(reply.0.status, 200, "{}", reply.0.body);
    assert_eq!(reply.0.header("content-type"), Some("application/x-protobuf"));
    assert_eq!(reply.0.header("content-encoding"), Some("snappy"));
    let bytes = snap::raw::Decoder::new().decompress_vec(&reply.1).expect("failed to decompress");
    ReadResponse::decode(bytes.as_slice()).expect("failed to decode the response").results.remove(0).series
}

#[test]
fn remote_read_joins_compressed_blocks() {
    let node = Node::start("");
    let client = node.client();
    client.query("", "CREATE DATABASE prom");
    let all = [("a", 3), ("b", 9_000), ("c", 3_000), ("d", 3_000), ("e", 1)].map(|(job, count)| {
        series(&[("__name__", "up"), ("job", job)], &Vec::from_iter((0..count).map(|at| (at, at as f64))))
    });
    let request = SeriesList { series: all.into() };
    let written = client.request("POST", "/api/v1/prom/write?db=prom", &HEADERS, &compressed(&request));
    assert_eq!(written.status, 204, "{}", written.body);
    assert!(read(&client, 0, 9_000, &[]) == request.series);
}

#[test]
fn remote_read_fails_if_samples_may_be_missing() {
    let [first, mut second, mut third] = three_nodes();
    let client = first.client();
    client.query("", "CREATE DATABASE prom WITH REPLICATION 3");
    wait_until("all replicas have the sample", || {
        client.write("db=prom&consistency=all", "up value=1 1").status == 204
    });
    let request = ReadRequest { queries: vec![Query { start_ms: 0, end_ms: 1, matchers: Vec::new() }] };
    let send =
        || client.request_bytes("POST", "/api/v1/prom/read?db=prom", &HEADERS, &compressed(&request)).0;
    wait_until("the read succeeds", || send().status == 200);

    // These two could have acknowledged a write at `quorum` on their own.
    second.kill();
    third.kill();
    wait_until("the read fails with the warning", || {
        let reply = send();
        reply.status == 503 && reply.body.contains("rows may be missing")
    });
}

#[test]
fn remote_read_without_the_lease_fails_unless_it_may_be_partial() {
    let mut voter = Node::start_member("");
    let second = Node::start_member(&voter.bind_address);
    let client = second.client();
    client.query("", "CREATE DATABASE prom WITH REPLICATION 2");
    wait_until("both replicas have the sample", || {
        client.write("db=prom&consistency=all", "up value=1 1").status == 204
    });
    let request = ReadRequest { queries: vec![Query { start_ms: 0, end_ms: 1, matchers: Vec::new() }] };
    let send = |parameters: &str| {
        let path = format!("/api/v1/prom/read?db=prom{parameters}");
        client.request_bytes("POST", &path, &HEADERS, &compressed(&request)).0
    };
    wait_until("the read succeeds", || send("").status == 200);

    voter.kill();
    wait_until("the read fails with the warning", || {
        let reply = send("");
        reply.status == 503 && reply.body.contains("(all time)")
    });
    wait_until("the partial read succeeds", || send("&partial=true").status == 200);
}

#[test]
fn remote_read_returns_written_samples_by_matcher() {
    let node = Node::start("");
    let client = node.client();
    client.query("", "CREATE DATABASE prom");
    let up = |instance, samples: &[_]| {
        series(&[("__name__", "up"), ("instance", instance), ("job", "node")], samples)
    };
    let request = SeriesList {
        series: vec![
            up("a:1", &[(1000, 1.0), (2000, 0.0), (3000, f64::NAN)]),
            up("b:1", &[(1000, 1.0), (2500, f64::INFINITY)]),
            series(&[("__name__", "load"), ("instance", "a:1")], &[(1000, 0.25)]),
        ],
    };
    let written = client.request("POST", "/api/v1/prom/write?db=prom", &HEADERS, &compressed(&request));
    assert_eq!(written.status, 204, "{}", written.body);
    assert_eq!(
        client.query("prom", "SELECT * FROM up WHERE instance = 'a:1'"),
        r#"{"results":[{"statement_id":0,"series":[{"name":"up","columns":["time","__name__","instance","job","value"],"values":[[1000000000,"up","a:1","node",1],[2000000000,"up","a:1","node",0]]}]}]}"#
    );
    const EQUAL: i32 = 0;
    const NOT_EQUAL: i32 = 1;
    const MATCHES: i32 = 2;
    const NOT_MATCHES: i32 = 3;
    let name = (EQUAL, "__name__", "up");
    assert_eq!(read(&client, 0, 1500, &[name]), [up("a:1", &[(1000, 1.0)]), up("b:1", &[(1000, 1.0)])]);
    assert_eq!(
        read(&client, 0, 2999, &[name, (NOT_EQUAL, "instance", "b:1")]),
        [up("a:1", &[(1000, 1.0), (2000, 0.0)])]
    );
    // Regular expressions are fully anchored.
    assert_eq!(read(&client, 0, 9000, &[name, (MATCHES, "instance", "a|b")]), []);
    assert_eq!(
        read(&client, 0, 9000, &[name, (NOT_MATCHES, "instance", "a:.*")]),
        [up("b:1", &[(1000, 1.0), (2500, f64::INFINITY)])]
    );
    assert_eq!(
        read(&client, 0, 9000, &[(MATCHES, "__name__", "up|load"), (EQUAL, "instance", "a:1")]).len(),
        2
    );
    // All matchers apply, including multiple matchers on the metric name.
    let all_but_up = [(MATCHES, "__name__", ".+"), (NOT_EQUAL, "__name__", "up")];
    assert_eq!(
        read(&client, 0, 9000, &all_but_up),
        [series(&[("__name__", "load"), ("instance", "a:1")], &[(1000, 0.25)])]
    );
    assert_eq!(read(&client, 0, 9000, &[name, (MATCHES, "__name__", "l.*")]), []);
    assert_eq!(
        read(&client, 0, 9000, &[(MATCHES, "__name__", "up|load"), (NOT_MATCHES, "__name__", "l.*"), name])
            .len(),
        2
    );
    // Measurements written as line protocol are also readable as metrics.
    client.write("db=prom", "plain,host=x value=5 1000000000\n");
    assert_eq!(
        read(&client, 0, 9000, &[(EQUAL, "__name__", "plain")]),
        [series(&[("__name__", "plain"), ("host", "x")], &[(1000, 5.0)])]
    );
}

#[test]
fn invalid_samples_do_not_block_valid_ones() {
    let node = Node::start("");
    let client = node.client();
    client.query("", "CREATE DATABASE prom; CREATE RETENTION POLICY day ON prom DURATION 1d REPLICATION 1");
    let now = std::time::SystemTime::now()
        .duration_since(std::time::UNIX_EPOCH)
        .expect("system time is before 1970");
    let now_ms = now.as_millis() as i64;
    let id = |at: usize| format!("{at:0400}");
    let valid_series = |at: usize| series(&[("__name__", "good"), ("id", &id(at))], &[(now_ms, 1.0)]);
    let mut all_series = vec![
        series(&[("__name__", "x"), ("time", "noon")], &[(now_ms, 1.0)]),
        series(&[("__name__", "disk"), ("volume", "C:\\")], &[(now_ms, 2.0)]),
    ];
    all_series.extend((0..5_000).map(valid_series));
    all_series.push(series(&[("__name__", "good"), ("id", "old")], &[(now_ms - 3 * 86_400_000, 1.0)]));
    let path = "/api/v1/prom/write?db=prom&rp=day";
    let written = client.request("POST", path, &HEADERS, &compressed(&SeriesList { series: all_series }));
    let text = r#"{"error":"partial write: invalid tag key: input tag \"time\" on measurement \"x\" is invalid dropped=2"}"#;
    assert_eq!((written.status, written.body.trim_end()), (400, text));
    assert!(client.query("prom", "SELECT count(value) FROM day.good").contains("[0,5000]"));
    assert!(client.query("prom", "SELECT volume, value FROM day.disk").contains(r#""C:",2]"#));
}

#[test]
fn invalid_requests_are_rejected() {
    let node = Node::start("max-body-size = 100000\n");
    let client = node.client();
    client.query("", "CREATE DATABASE prom");
    let write = |path: &str, body: &[u8]| client.request("POST", path, &HEADERS, body);
    assert_eq!(write("/api/v1/prom/write", b"").status, 400);
    assert_eq!(write("/api/v1/prom/write?db=nope", b"\0").status, 404);
    assert_eq!(write("/api/v1/prom/write?db=prom", b"no snappy at all").status, 400);
    let invalid_protobuf =
        snap::raw::Encoder::new().compress_vec(b"\xff\xff\xff").expect("failed to compress");
    assert_eq!(write("/api/v1/prom/write?db=prom", &invalid_protobuf).status, 400);
    // First a Snappy header that declares 4 GB of output, then a body that decompresses to more than the size
    // limit.
    assert_eq!(write("/api/v1/prom/write?db=prom", b"\xff\xff\xff\xff\x0f\0").status, 413);
    let bomb = snap::raw::Encoder::new().compress_vec(&vec![0; 1 << 20]).expect("failed to compress");
    assert!(bomb.len() < 100_000);
    assert_eq!(write("/api/v1/prom/write?db=prom", &bomb).status, 413);
    let too_many = ReadRequest { queries: vec![Query::default(); 1_001] };
    let reply = client.request("POST", "/api/v1/prom/read?db=prom", &HEADERS, &compressed(&too_many));
    let text = r#"{"error":"a remote read may have 1000 queries at most"}"#;
    assert_eq!((reply.status, reply.body.trim_end()), (400, text));
}

#[test]
fn remote_read_is_authorized_first_and_limited_in_size() {
    let node = Node::start("auth-enabled = true");
    let client = node.client();
    for statement in [
        "CREATE USER root WITH PASSWORD 'x' WITH ALL PRIVILEGES",
        "CREATE USER guest WITH PASSWORD 'x'; CREATE DATABASE prom",
    ] {
        let reply = client.request("POST", &format!("/query?u=root&p=x&q={}", encode(statement)), &[], b"");
        assert_eq!(reply.status, 200, "{}", reply.body);
    }
    assert_eq!(client.write("db=prom&u=root&p=x", "up value=1 0").status, 204);
    let check = |user: &str, kind: i32, count: usize, expected: u16| {
        let matchers = vec![Matcher { kind, name: "a".into(), value: "b".into() }; count];
        let body = compressed(&ReadRequest { queries: vec![Query { matchers, ..Query::default() }] });
        let path = format!("/api/v1/prom/read?db=prom&u={user}&p=x");
        let (reply, _) = client.request_bytes("POST", &path, &HEADERS, &body);
        assert_eq!(reply.status, expected, "{count} matchers of kind {kind} from {user}");
    };
    let (not_equal, matches, invalid) = (1, 2, 9);
    check("root", not_equal, 50_000, 200);
    check("root", not_equal, 50_001, 400);
    check("root", matches, 500, 400);
    check("guest", invalid, 1, 403);
}
